//! What the store keeps in its folder, apart from the log.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `format` | the folder: lock, version, creation |
//! | `marker` | raising the version of an open store |
//! | `tables` | the control store's key layout and fjall settings |
//! | `synced` | the control store's last durable commit, recorded outside the database |

pub(crate) mod format;
pub(crate) mod marker;
pub(crate) mod synced;
pub(crate) mod tables;
