//! Checks and protects the control store's files before fjall opens them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `errors` | the errors with which a database is refused |
//! | `contents` | checks of the counts that fjall trusts before it verifies a checksum |
//! | `audit` | checks for damage that fjall would miss or silently truncate |
//! | `guard` | restoring the files that fjall deletes during a failed open |

pub(crate) mod audit;
mod contents;
pub(crate) mod errors;
pub(crate) mod guard;
