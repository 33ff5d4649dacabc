//! Work on a store that no thread has open.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `migrate` | migration from format 1 |
//! | `verification` | checking a closed store without writing to it |
//! | `lost_commits` | rolling a repair's copy of the control store back to its last intact commit |

pub(crate) mod lost_commits;
pub(crate) mod migrate;
pub(crate) mod verification;
