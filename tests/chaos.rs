//! Chaos tests: the real program over failing disks, limits and signals. It must lose nothing acknowledged and must
//! report the cause.
#![allow(missing_docs, clippy::unwrap_used)]

#[path = "chaos/damage.rs"]
mod damage;
#[path = "chaos/descriptors.rs"]
mod descriptors;
#[path = "chaos/faults.rs"]
mod faults;
#[path = "chaos/forbidden.rs"]
mod forbidden;
#[path = "chaos/freeze.rs"]
mod freeze;
#[path = "chaos/full.rs"]
mod full;
#[path = "chaos/keeper.rs"]
mod keeper;
#[path = "chaos/kill.rs"]
mod kill;
#[path = "chaos/ledger.rs"]
mod ledger;
#[path = "e2e/relay.rs"]
mod relay;
#[path = "chaos/shares.rs"]
mod shares;
#[path = "chaos/skald.rs"]
mod skald;
#[path = "chaos/sync.rs"]
mod sync;
