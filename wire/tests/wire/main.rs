//! Tests of the wire formats, with one module per topic. Each test is named after the rule that it checks.
#![expect(clippy::unwrap_used)] // A test that can't go on should stop.

mod access;
mod allocations;
mod blobs;
mod boundaries;
mod cbor;
mod drops;
mod envelopes;
mod federation;
mod frames;
mod generated;
mod invite_admin;
mod invites;
mod map_recon;
mod map_refusals;
mod maps;
mod properties;
mod recon;
mod retention;
mod support;
mod wake;
mod wraps;
