//! Bytes to types and back for the protocols Drover speaks. Pure: no I/O, no clock, no allocation it can avoid.
//!
//! | Module | Story |
//! | --- | --- |
//! | [`cbor`] | the deterministic CBOR subset of docs/protocol/frames.md |
//! | [`id`] | the fixed-width names everything else is built from |
//! | [`text_file`] | keys and certificates as editors save them |
//! | [`ws`] | WebSocket heads of whole data messages (RFC 6455) |
//! | [`quic`] | varints, hello, stream headers and close codes of the QUIC mapping |
//! | [`weald`] | the Weald protocol |
//! | [`skald`] | the Skald protocol |
//! | [`federation`] | the Federation Event Envelope |
//! | [`trueseal`] | the TrueSeal transport |

#![forbid(unsafe_code)]

pub mod cbor;
mod compat;
pub mod federation;
pub mod hex;
pub mod id;
pub mod quic;
pub mod skald;
pub mod text_file;
pub mod trueseal;
pub mod weald;
pub mod ws;

pub use compat::*;
