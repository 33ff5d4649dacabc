//! The Weald client. The crate root exports and lists the public modules; [`session`] holds the protocol state of a
//! [`client::Client`], without I/O.

pub mod access;
#[cfg(feature = "bare")]
pub mod bare;
pub mod blob;
pub mod call;
pub mod client;
pub mod connection;
pub(crate) mod envelope;
pub mod events;
pub mod founding;
mod holdings;
pub mod invites;
pub mod joining;
pub mod keys;
pub mod payload;
pub mod recon;
pub mod retention;
mod session;
pub mod store;
mod uplink;
pub mod wake;
