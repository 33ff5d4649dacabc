//! This crate has the tools that all parts of the relay share, and that belong to no protocol and to no store. It uses
//! none of Drover's other crates.
//!
//! **None of its items is promised.** They may change with any release.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`process`] | threads, their pools, and the process's resources |
//! | [`wake_queue`] | a bounded lock-free queue whose consumer sleeps when it is empty |
//! | [`shares`] | a queue that serves its users in turn |
//! | [`pace`] | the speed of background work |
//! | [`small_file`] | reading a file with a limit on its size |
//! | [`atomic_file`] | replacing or creating a file, so that it is never half written |
//! | [`folder`] | syncing a folder, and the space on its disk |
//! | [`prometheus`] | the text format of metrics |
//! | [`shell`] | quoting a word of a printed command |

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod atomic_file;
pub mod folder;
pub mod pace;
pub mod process;
pub mod prometheus;
pub mod shares;
pub mod shell;
pub mod small_file;
pub mod wake_queue;
