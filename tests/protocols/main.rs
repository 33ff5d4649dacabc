//! Skald, TrueSeal, the federation hub and the QUIC front end. Many of these tests wait for a timer, so they share a program.
#![expect(clippy::unwrap_used)]

mod federation;
mod libraries;
mod quic;
mod skald;
mod trueseal;
