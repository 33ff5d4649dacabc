//! Chaos tests: the real program over failing disks, limits and signals. It must lose nothing acknowledged and must
//! report the cause.
#![expect(clippy::unwrap_used)]

mod damage;
mod descriptors;
mod exports;
mod forbidden;
mod freeze;
mod full;
mod hostile;
mod keeper;
mod kill;
mod ledger;
mod machine;
mod roots_files;
mod shares;
mod skald;
mod starts;
mod sync;
mod threads;
