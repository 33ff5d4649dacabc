//! The Skald relay protocol: one protobuf [`Frame`] per binary WebSocket message.
//!
//! | Item | Purpose |
//! | --- | --- |
//! | [`proto`] | the frame types, generated from `relay.proto`; a test keeps them current |
//! | [`Login`] | a validated `Auth` frame |
//! | [`Sealed`] | a validated `Message` frame that borrows its ciphertext |
//! | [`pipe`] | the MessagePack handshake of the pipe endpoint |

mod login;
pub mod pipe;
mod sealed;

/// The frame types. Protobuf has no fixed-size fields, so lengths are unchecked here.
#[expect(missing_docs, reason = "generated; the schema documents each message")]
pub mod proto {
    include!("skald/relay.generated.rs");
}

pub use login::{Device, Login, Role, challenge_bytes};
pub use proto::relay_frame::Frame;
pub use proto::{Platform, Status};
pub use sealed::Sealed;

use crate::id::PublicKey;
use prost::Message as _;
use sha2::{Digest, Sha256};
use std::fmt;

/// The WebSocket path for agents, clients and pairing devices.
pub const PATH: &str = "/v1/ws";

/// Identifies a Skald namespace, which consists of one agent (the program that owns it) and the client devices that are
/// paired with that agent. `Debug` prints only the first eight hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespaceId(pub [u8; 32]);

impl NamespaceId {
    /// The namespace that belongs to this agent key.
    pub fn of(agent: &PublicKey) -> Self {
        let hash = Sha256::new_with_prefix(b"skald-namespace-v1\0").chain_update(agent);
        Self(hash.finalize().into())
    }
}

impl fmt::Debug for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::hex::encode(&self.0[..4]))
    }
}

/// The code of an `AuthError` or `Error` frame. `Display` gives the text that goes with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error texts describe the variants")]
#[non_exhaustive]
pub enum Code {
    #[error("no login arrived in time")]
    ChallengeTimeout,
    #[error("the signature does not match the challenge")]
    InvalidSignature,
    #[error("this key is not authorized")]
    Unauthorized,
    #[error("no such namespace or member")]
    NotFound,
    #[error("no pairing window is open for this token")]
    PairingClosed,
    #[error("the frame is malformed or not allowed here")]
    BadRequest,
    /// Storage failed during a login. The protocol reports this as `bad_request`.
    #[error("internal")]
    Internal,
    #[error("the frame exceeds the size limit")]
    PayloadTooLarge,
    #[error("too many messages in one minute")]
    RateLimited,
    #[error("the recipient's queue is full")]
    QueueFull,
}

impl Code {
    /// The code on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ChallengeTimeout => "challenge_timeout",
            Self::InvalidSignature => "invalid_signature",
            Self::Unauthorized => "unauthorized",
            Self::NotFound => "not_found",
            Self::PairingClosed => "pairing_closed",
            Self::BadRequest | Self::Internal => "bad_request",
            Self::PayloadTooLarge => "payload_too_large",
            Self::RateLimited => "rate_limited",
            Self::QueueFull => "queue_full",
        }
    }

    /// The frame that reports this code: `Error` after the login, `AuthError` before.
    pub fn frame(self, logged_in: bool) -> Frame {
        let code = self.as_str().to_owned();
        let message = self.to_string();
        if logged_in {
            Frame::Error(proto::Error { code, message })
        } else {
            Frame::AuthError(proto::AuthError { code, message })
        }
    }
}

impl Frame {
    /// Decodes a message. `None` means valid protobuf without a known frame.
    ///
    /// # Errors
    /// [`Code::BadRequest`] if it is not valid protobuf for the schema.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, Code> {
        let decoded = proto::RelayFrame::decode(bytes).map_err(|_| Code::BadRequest)?;
        Ok(decoded.frame)
    }

    /// The encoded frame.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes
    }
}

/// A field of exactly `N` bytes.
///
/// # Errors
/// [`Code::BadRequest`] for any other length.
pub fn fixed<const N: usize>(field: &[u8]) -> Result<[u8; N], Code> {
    field.try_into().map_err(|_| Code::BadRequest)
}
