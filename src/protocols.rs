//! The code that attaches each protocol to the process: its listeners, routes and metrics. The protocols' logic is in
//! `drover_engine`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`service`] | the interface between a protocol and the process |
//! | [`disks`] | measuring the free disk space that the protocols share |
//! | [`weald`] | Weald's object store, push notifications, workspaces and further listeners |
//! | [`skald`] | Skald's routes and push notifications |
//! | [`trueseal`] | TrueSeal's ports and key |
//! | [`federation`] | the federation hub |

mod disks;
pub(crate) mod federation;
pub(crate) mod service;
pub(crate) mod skald;
pub(crate) mod trueseal;
pub(crate) mod weald;
