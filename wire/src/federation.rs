//! Federation Event Envelope v1: signed JSON events that edges exchange through a hub.
//!
//! | Item | Purpose |
//! | --- | --- |
//! | [`json`] | the strict JSON scanner and the canonical form |
//! | [`Envelope`], [`Draft`] | validating, verifying and signing an envelope |
//! | [`body`] | the body schema of each event type |
//! | [`Frame`] | the messages between an edge and its hub |
//! | [`Identity`], [`Trust`], [`Handshake`] | key files, trust files and mutual authentication |
//! | [`Code`], [`Fault`], [`close`] | error codes, their explanations, and close codes |
//! | [`SeenSet`] | duplicate detection with a retention period |
//! | [`text`] | UUIDs, timestamps and hex |

pub mod body;
mod code;
mod envelope;
mod fault;
mod frame;
mod identity;
pub mod json;
mod seen;
pub mod text;
mod trust;

pub use code::{Code, close};
pub use envelope::{Draft, Envelope};
pub use fault::Fault;
pub use frame::{Cursor, Frame, FrameError, Limits};
pub use identity::{FileError, Handshake, Identity, PublicKey, Role, is_name};
pub use seen::SeenSet;
pub use text::Uuid;
pub use trust::{Peer, Trust};

/// The path of the hub's WebSocket endpoint.
pub const PATH: &str = "/federation/v1";
/// The required WebSocket subprotocol.
pub const SUBPROTOCOL: &str = "federation-envelope.v1";
/// The ALPN name over QUIC.
pub const ALPN: &[u8] = b"fed-env/1";
/// The reserved `target_edge` of an envelope that is meant for the hub itself (its control plane), and not for an edge.
pub const CONTROL_PLANE: &str = "hub";
/// The highest frame size limit that a hub can be configured with.
pub const FRAME_BYTES_MAX: usize = 4 << 20;
