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
//!
//! # A new protocol
//!
//! 1. Write its codec in a folder of `wire/src`, and its decisions in a folder of `engine/src`. There,
//!    implement `Rules` with the next free `Protocol` number, and give its causes a `Topic`. Test it on a
//!    `Host`, as `engine/tests/protocols` does.
//! 2. Give it a file of settings in `src/config/sections`, and list that in `SECTIONS` in
//!    `src/config/table.rs`.
//! 3. Write its `attach` in `src/protocols`, and enter it in `SERVICES` in `src/server/services.rs`.
//! 4. Add it to the reports (`transport/src/metrics/causes.rs` and `src/server/private/connections.rs`), to
//!    the limits (`src/base/limits.rs`), and to what a cluster's nodes compare (`src/server/node.rs` and
//!    `src/server/policy.rs`).
//! 5. To import its tenants one at a time, add a kind of tenant in `src/server/transfer.rs`.

mod disks;
pub(crate) mod federation;
pub(crate) mod service;
pub(crate) mod skald;
pub(crate) mod trueseal;
pub(crate) mod weald;
