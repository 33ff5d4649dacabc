//! Weald in the process.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`blob`] | the object store, with its endpoints and operator routes |
//! | [`quic`] | the QUIC listeners, and plain WebSocket beside TLS |
//! | [`ringer`] | push notifications |
//! | [`workspace`] | creating workspaces, and the invite banner |
//! | [`gap`] | what has to stand between a link and the listener |
//! | [`handoff`] | the page that serves a sealed invite |
//! | [`inspect`] | queries about workspaces |

pub(crate) mod blob;
pub(crate) mod gap;
pub(crate) mod handoff;
pub(crate) mod inspect;
pub(crate) mod quic;
pub(crate) mod ringer;
pub(crate) mod workspace;
