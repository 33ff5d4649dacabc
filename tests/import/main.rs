//! `drover import` and `drover export`, with real processes.
#![expect(clippy::unwrap_used)]

mod adding;
mod advice;
mod chains;
mod clones;
mod copies;
mod forms;
mod increments;
mod interrupted;
mod live;
mod model;
mod moves;
mod refusals;
mod repeating;
mod repository;
mod setup;
#[cfg(feature = "sqlite")]
mod sqlite;
#[cfg(feature = "sqlite")]
mod surroundings;
mod switching;
mod tenants;
mod wealdrelay;
