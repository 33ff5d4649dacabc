//! Media objects and archives, end to end. The S3 tests need `versitygw` (see docs/media.md) and are skipped without it.
#![allow(missing_docs, clippy::unwrap_used)]

#[path = "blob/archive.rs"]
mod archive;
#[path = "blob/crash.rs"]
mod crash;
#[path = "e2e/relay.rs"]
mod relay;
#[path = "blob/s3.rs"]
mod s3;
#[path = "blob/support.rs"]
mod support;
#[path = "blob/transfers.rs"]
mod transfers;
