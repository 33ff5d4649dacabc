//! The control store, which holds the control records, the directory and the log's manifest.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `state` | the open database and the health flags |
//! | `open` | checking and opening the database |
//! | `groups` | each realm's group ids, in memory |
//! | `name_counts` | the number of each realm's other names, in memory |
//! | `reserve` | which commits may use how much of a disk that is nearly full |
//! | `readers` | the reader threads |
//! | `committer` | the writer thread |
//! | `recovery` | the committer's recovery after a failed write |
//! | `switch` | the committer's part of a rewrite |
//! | `fjall_control` | starting and ending the threads, and queueing requests for them |
//! | `rewrite` | replacing the database with a copy of its live records |

mod committer;
pub(crate) mod fjall_control;
pub(crate) mod groups;
mod name_counts;
pub(crate) mod open;
pub(crate) mod readers;
mod recovery;
mod reserve;
pub(crate) mod rewrite;
mod state;
mod switch;
