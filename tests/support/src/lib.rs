//! What the program's test suites share.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`relay`] | the relay as a child process |
//! | [`environment`], [`folders`] | variables and folders that suit every machine |
//! | [`http`], [`wait`] | raw HTTP requests, and waiting for an event |
//! | [`proxy`] | a TCP proxy that can be delayed, cut or silenced |
//! | [`login`] | CONNECT and AUTH, for a socket of the test's own |
//! | [`faults`] | control of the failing file layer |
//! | [`handshakes`] | a race of HANDSHAKEs |
//! | [`manual`] | the manual's links and tutorials |
//! | [`memory`] | peak memory against a bound |
//! | [`mount`] | a small disk |
#![expect(missing_docs, clippy::unwrap_used)]

pub mod environment;
pub mod faults;
pub mod handshakes;
pub mod login;
pub mod manual;
pub mod memory;
pub mod mount;
pub mod relay;

// The manifest names this crate only for its features.
use drover_transport as _;

pub use drover_test_features::{folders, http, proxy, runs, wait};
