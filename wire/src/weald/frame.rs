//! Weald's 25 frames in their usual encoding as CBOR arrays, the *array form* (docs/protocol/frames.md). Decoding
//! borrows from the message; encoding appends to the caller's buffer.

mod decode;
mod encode;
mod list;

use std::fmt;
use std::num::NonZeroU64;

pub use decode::is_register_url;
pub(crate) use decode::offer;
pub use encode::{encode_refusal, push_head};
pub use list::{BytesList, BytesListBuf, List32, List32Buf};

use crate::cbor;
use crate::id::{CallId, GroupId, Hash, PublicKey, Signature};
use crate::weald::error::{Code, Refusal};

/// The largest frame in either direction: 1 MiB + 4096.
pub const FRAME_BYTES_MAX: usize = 1_052_672;
/// The largest WAKE frame.
pub const WAKE_BYTES_MAX: usize = 1024;
/// The length limit, in bytes, of the URL in [`Wake::Capability`], at which a client registers for push notifications.
pub const REGISTER_URL_BYTES_MAX: usize = 512;
/// The newest protocol version this relay speaks.
pub const PROTOCOL_VERSION: u16 = 4;

/// The tags of the frames. A frame is `[tag, body]`.
mod tag {
    pub(super) const CONNECT: u64 = 1;
    pub(super) const CONNECT_ACK: u64 = 2;
    pub(super) const AUTH_CHALLENGE: u64 = 3;
    pub(super) const AUTH: u64 = 4;
    pub(super) const AUTH_ACK: u64 = 5;
    pub(super) const ACCESS: u64 = 6;
    pub(super) const SUB: u64 = 7;
    pub(super) const SUB_ACK: u64 = 8;
    pub(super) const RECON: u64 = 9;
    pub(super) const PUSH: u64 = 10;
    pub(super) const SEND: u64 = 11;
    pub(super) const SEND_ACK: u64 = 12;
    pub(super) const BLOB: u64 = 13;
    pub(super) const BYE: u64 = 14;
    pub(super) const ERROR: u64 = 15;
    pub(super) const WRAP: u64 = 16;
    pub(super) const HANDSHAKE: u64 = 17;
    pub(super) const JOIN: u64 = 18;
    pub(super) const DROP: u64 = 19;
    pub(super) const INVITE: u64 = 20;
    pub(super) const LIVE: u64 = 21;
    pub(super) const KEYS: u64 = 22;
    pub(super) const CALL: u64 = 23;
    pub(super) const MEDIA: u64 = 24;
    pub(super) const WAKE: u64 = 25;
}

/// The numbers of the forms of KEYS, whose body is `[form, fields]`.
mod keys_form {
    pub(super) const PUBLISH: u8 = 1;
    pub(super) const PUBLISHED: u8 = 2;
    pub(super) const FETCH: u8 = 3;
    pub(super) const BUNDLES: u8 = 4;
    pub(super) const NONE: u8 = 5;
}

/// The numbers of the forms of WAKE, whose body is `[form, fields]`.
mod wake_form {
    pub(super) const REGISTER: u64 = 1;
    pub(super) const REGISTERED: u64 = 2;
    pub(super) const CLEAR: u64 = 3;
    pub(super) const CLEARED: u64 = 4;
    pub(super) const QUERY: u64 = 5;
    pub(super) const CAPABILITY: u64 = 6;
}

/// Why a message could not be decoded, and whether that closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DecodeError {
    /// The error to send to the peer.
    pub refusal: Refusal,
    /// Whether the socket closes after the ERROR.
    pub closes: bool,
}

impl DecodeError {
    pub(crate) const fn closing(refusal: Refusal) -> Self {
        Self {
            refusal,
            closes: true,
        }
    }
}

impl From<Code> for DecodeError {
    fn from(code: Code) -> Self {
        Self {
            refusal: Refusal::plain(code),
            closes: false,
        }
    }
}

impl From<cbor::Error> for DecodeError {
    fn from(error: cbor::Error) -> Self {
        Code::from(error).into()
    }
}

/// One frame; slices borrow from the message it was decoded from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)] // The fields are those of docs/protocol/frames.md, by name.
#[non_exhaustive]
pub enum Frame<'a> {
    Connect {
        version: u16,
        groups: List32<'a>,
        sent_at_ms: u64,
    },
    ConnectAck {
        version: u16,
        server_time_ms: u64,
        min_enc: u8,
    },
    AuthChallenge {
        challenge: &'a [u8],
    },
    Auth {
        device_key: PublicKey,
        signature: Signature,
    },
    AuthAck {
        key_packages_remaining: u32,
        write_mode: u8,
        build_digest: &'a [u8],
        access_set: u8,
        min_enc: u8,
    },
    Access {
        body: &'a [u8],
    },
    Sub {
        group: GroupId,
        from_seq: u64,
    },
    /// Drover's longer form of SUB, which replays handshakes only from `first_handshake` on (docs/protocol/session.md).
    ResumeSub {
        group: GroupId,
        from_seq: u64,
        first_handshake: NonZeroU64,
    },
    SubAck {
        group: GroupId,
        head_seq: u64,
    },
    Recon {
        group: GroupId,
        payload: &'a [u8],
    },
    Push {
        envelope: &'a [u8],
    },
    Send {
        envelope: &'a [u8],
    },
    SendAck {
        hash: Hash,
        seq: u64,
    },
    Blob {
        payload: &'a [u8],
    },
    Bye {
        reason: &'a [u8],
    },
    Error {
        code: Code,
        retry_after_s: u32,
        detail: &'a [u8],
    },
    Wrap {
        body: &'a [u8],
    },
    Handshake {
        group: GroupId,
        seq: u64,
        message: &'a [u8],
    },
    Join {
        body: &'a [u8],
    },
    Drop {
        payload: &'a [u8],
    },
    Invite {
        body: &'a [u8],
    },
    Live {
        group: GroupId,
        epoch: u64,
        ct: &'a [u8],
    },
    Keys(Keys<'a>),
    Call {
        call_id: CallId,
        group: GroupId,
        epoch: u64,
        kind: u8,
        body: &'a [u8],
    },
    Media {
        call_id: CallId,
        stream: [u8; 4],
        seq: u64,
        ct: &'a [u8],
    },
    Wake(Wake<'a>),
}

/// The requests and responses of the KEYS frame, with which devices publish and fetch MLS key packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum Keys<'a> {
    Publish { packages: BytesList<'a> },
    Published { remaining: u32 },
    Fetch { device: PublicKey, count: u8 },
    Bundles { packages: BytesList<'a> },
    None,
}

/// The requests and responses of the WAKE frame, with which a device manages its registration for push notifications.
#[derive(Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs)]
pub enum Wake<'a> {
    Register {
        handle: [u8; 16],
        categories: u8,
        expires_at_ms: u64,
    },
    Registered {
        expires_at_ms: u64,
    },
    Clear,
    Cleared,
    Query,
    Capability {
        enabled: bool,
        register_url: &'a str,
    },
}

impl Wake<'_> {
    /// The mask of all kinds of event for which a device can ask to get a push notification: 1 for messages, 2 for
    /// calls and 4 for handshakes.
    pub const CATEGORIES_ALL: u8 = 0x07;
}

// Not derived, because a push handle must never appear in output.
impl fmt::Debug for Wake<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Wake::Register { .. } => "Register",
            Wake::Registered { .. } => "Registered",
            Wake::Clear => "Clear",
            Wake::Cleared => "Cleared",
            Wake::Query => "Query",
            Wake::Capability { .. } => "Capability",
        })
    }
}

impl Frame<'_> {
    /// The frame's permanent tag, 1 to 25.
    pub const fn tag(&self) -> u8 {
        let tag = match self {
            Frame::Connect { .. } => tag::CONNECT,
            Frame::ConnectAck { .. } => tag::CONNECT_ACK,
            Frame::AuthChallenge { .. } => tag::AUTH_CHALLENGE,
            Frame::Auth { .. } => tag::AUTH,
            Frame::AuthAck { .. } => tag::AUTH_ACK,
            Frame::Access { .. } => tag::ACCESS,
            Frame::Sub { .. } | Frame::ResumeSub { .. } => tag::SUB,
            Frame::SubAck { .. } => tag::SUB_ACK,
            Frame::Recon { .. } => tag::RECON,
            Frame::Push { .. } => tag::PUSH,
            Frame::Send { .. } => tag::SEND,
            Frame::SendAck { .. } => tag::SEND_ACK,
            Frame::Blob { .. } => tag::BLOB,
            Frame::Bye { .. } => tag::BYE,
            Frame::Error { .. } => tag::ERROR,
            Frame::Wrap { .. } => tag::WRAP,
            Frame::Handshake { .. } => tag::HANDSHAKE,
            Frame::Join { .. } => tag::JOIN,
            Frame::Drop { .. } => tag::DROP,
            Frame::Invite { .. } => tag::INVITE,
            Frame::Live { .. } => tag::LIVE,
            Frame::Keys(_) => tag::KEYS,
            Frame::Call { .. } => tag::CALL,
            Frame::Media { .. } => tag::MEDIA,
            Frame::Wake(_) => tag::WAKE,
        };
        tag as u8
    }

    /// The frame's name as in docs/protocol/frames.md, for metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Frame::Connect { .. } => "CONNECT",
            Frame::ConnectAck { .. } => "CONNECT_ACK",
            Frame::AuthChallenge { .. } => "AUTH_CHALLENGE",
            Frame::Auth { .. } => "AUTH",
            Frame::AuthAck { .. } => "AUTH_ACK",
            Frame::Access { .. } => "ACCESS",
            Frame::Sub { .. } | Frame::ResumeSub { .. } => "SUB",
            Frame::SubAck { .. } => "SUB_ACK",
            Frame::Recon { .. } => "RECON",
            Frame::Push { .. } => "PUSH",
            Frame::Send { .. } => "SEND",
            Frame::SendAck { .. } => "SEND_ACK",
            Frame::Blob { .. } => "BLOB",
            Frame::Bye { .. } => "BYE",
            Frame::Error { .. } => "ERROR",
            Frame::Wrap { .. } => "WRAP",
            Frame::Handshake { .. } => "HANDSHAKE",
            Frame::Join { .. } => "JOIN",
            Frame::Drop { .. } => "DROP",
            Frame::Invite { .. } => "INVITE",
            Frame::Live { .. } => "LIVE",
            Frame::Keys(_) => "KEYS",
            Frame::Call { .. } => "CALL",
            Frame::Media { .. } => "MEDIA",
            Frame::Wake(_) => "WAKE",
        }
    }
}
