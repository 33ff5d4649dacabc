//! Media objects and archives, end to end. The tests in `s3` need `versitygw` (see docs/internals/testing.md) and are ignored by default.
#![expect(clippy::unwrap_used)]

mod archive;
mod backups;
mod calls;
mod crash;
mod damage;
mod double;
mod drill;
mod incoming;
mod names;
mod orphans;
mod places;
mod providers;
mod records;
mod s3;
mod shared;
mod support;
mod transfers;
