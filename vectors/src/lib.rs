//! Conformance tests: the test vectors and scripts in `weald/` that every Weald implementation must agree with, and the
//! runner that checks any relay by its URL. This crate's README.md describes the data files.
//!
//! **Nothing in this crate is promised:** any of its items may change with any release.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`runner`] | [`conform`]: runs all scripts against one relay |
//! | [`report`] | results as a table, JSON or JUnit |
//! | [`skald`] | the vectors and the runner of the Skald protocol |
//! | [`script`] | the parser of script files |
//! | [`frames`] | frames by name and field, from `weald/schema.json` |
//! | [`values`] | the notation of values, byte expressions and patterns |
//! | [`cbor`], [`hex`] | codecs that share no code with `wire` |
//! | [`run`](mod@run) | the state of one test run: its workspaces, and keys, groups and ids derived from names |
//! | `interpret`, `connection` | the execution of one script, and its connections |
//! | `founding` | creation of the workspace that all scripts share, and of an optional second one |
//! | `error` | why a run could not start |

#![forbid(unsafe_code)]
#![cfg_attr(test, expect(clippy::unwrap_used))]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod cbor;
mod connection;
mod error;
mod founding;
pub mod frames;
pub mod hex;
mod interpret;
pub mod report;
pub mod run;
pub mod runner;
pub mod script;
pub mod skald;
pub mod values;

pub use connection::{Stop, Target};
pub use founding::Invite;
pub use frames::Form;
pub use report::{Counts, Mode, Report, Verdict};
pub use runner::{ANSWER_TIMEOUT, Error, Options, conform};
