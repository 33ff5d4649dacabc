//! Error codes and close codes.

/// Why an envelope or a frame was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.as_str())]
#[non_exhaustive]
pub enum Code {
    /// The edge exceeded its submit rate.
    RateLimited,
    /// The envelope text exceeds the size limit.
    TooLarge,
    /// The text is not a JSON object, or has a duplicate key, a lone surrogate, an unsupported number or excessive nesting.
    BadJson,
    /// `protocol_version` is neither `1` nor `1.N`.
    UnsupportedVersion,
    /// An unknown top-level key.
    UnknownField,
    /// A required key is absent.
    MissingField,
    /// A field has the wrong type, size or format.
    BadField,
    /// `event_id` is not a lower-case UUIDv7.
    BadEventId,
    /// The signature is neither hex nor padded base64 of 64 bytes.
    BadSignatureEncoding,
    /// `origin_edge` is not the authenticated edge.
    OriginMismatch,
    /// The origin is unknown, revoked or not allowed to send.
    UntrustedOrigin,
    /// The origin's key is outside its validity period.
    ExpiredKey,
    /// The signature does not verify.
    BadSignature,
    /// The target is unknown, revoked, not allowed to receive, or the origin itself.
    UnknownTarget,
    /// The queue of envelopes that the hub keeps for the target edge is full.
    OutboxFull,
    /// The envelope could not be stored now.
    Unavailable,
    /// The envelope may or may not have been stored.
    Internal,
    /// An edge received an envelope addressed to another edge.
    WrongTarget,
    /// The body does not match the schema of its type.
    BadBody,
    /// The envelope's recipient is not one of the agents (local senders and recipients) that the receiving edge exposes
    /// to the federation.
    UnknownRecipient,
    /// The envelope's sender is not one of the agents (local senders and recipients) that the sending edge exposes to
    /// the federation.
    UnknownSender,
    /// The edge's queue of envelopes that the hub has not accepted yet is full.
    QueueFull,
    /// The handshake failed.
    AuthFailed,
    /// A malformed frame.
    BadFrame,
    /// The edge acknowledged a delivery that the hub has not sent.
    BadAck,
    /// An unknown frame type.
    UnknownFrame,
}

impl Code {
    /// The spelling on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RateLimited => "RATE_LIMITED",
            Self::TooLarge => "TOO_LARGE",
            Self::BadJson => "BAD_JSON",
            Self::UnsupportedVersion => "UNSUPPORTED_VERSION",
            Self::UnknownField => "UNKNOWN_FIELD",
            Self::MissingField => "MISSING_FIELD",
            Self::BadField => "BAD_FIELD",
            Self::BadEventId => "BAD_EVENT_ID",
            Self::BadSignatureEncoding => "BAD_SIGNATURE_ENCODING",
            Self::OriginMismatch => "ORIGIN_MISMATCH",
            Self::UntrustedOrigin => "UNTRUSTED_ORIGIN",
            Self::ExpiredKey => "EXPIRED_KEY",
            Self::BadSignature => "BAD_SIGNATURE",
            Self::UnknownTarget => "UNKNOWN_TARGET",
            Self::OutboxFull => "OUTBOX_FULL",
            Self::Unavailable => "UNAVAILABLE",
            Self::Internal => "INTERNAL",
            Self::WrongTarget => "WRONG_TARGET",
            Self::BadBody => "BAD_BODY",
            Self::UnknownRecipient => "UNKNOWN_RECIPIENT",
            Self::UnknownSender => "UNKNOWN_SENDER",
            Self::QueueFull => "QUEUE_FULL",
            Self::AuthFailed => "AUTH_FAILED",
            Self::BadFrame => "BAD_FRAME",
            Self::BadAck => "BAD_ACK",
            Self::UnknownFrame => "UNKNOWN_FRAME",
        }
    }

    /// Whether the same envelope may succeed later.
    pub const fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::RateLimited | Self::OutboxFull | Self::Unavailable | Self::Internal | Self::QueueFull
        )
    }
}

/// WebSocket close codes. QUIC uses the same numbers as application error codes.
pub mod close {
    /// The edge has ended the session with `bye`.
    pub const NORMAL: u16 = 1000;
    /// The sender is shutting down.
    pub const SHUTDOWN: u16 = 1001;
    /// A storage failure.
    pub const INTERNAL: u16 = 1011;
    /// A malformed frame or acknowledgement.
    pub const PROTOCOL: u16 = 4400;
    /// The handshake failed.
    pub const AUTHENTICATION: u16 = 4401;
    /// The peer is no longer trusted.
    pub const REVOKED: u16 = 4403;
    /// The handshake or idle timeout expired.
    pub const TIMEOUT: u16 = 4408;
    /// The same edge opened a newer connection.
    pub const SUPERSEDED: u16 = 4409;
    /// A frame exceeded the size limit.
    pub const TOO_LARGE: u16 = 4413;
    /// The peer has sent too many invalid envelopes.
    pub const FLOODING: u16 = 4429;
}
