//! The API of releases that had no [`Variant`] yet, kept so that programs written for them still work. It supports only
//! sessions with the `TSEAL` prefix or without a prefix, and behaves as it did in those releases.

use super::accept::{Acceptor, Rejected, Responder};
use super::noise::{Channel, Handshake, NoiseError, Role};
use super::variant::{Heartbeats, Refusal};
use super::{Key, Port, Reason, Request, Variant};
use bytes::BytesMut;

/// The prefix of [`Variant::Tseal`].
pub const PREFIX: &[u8] = Variant::Tseal.prefix();
/// The default of the setting `DROVER_TRUESEAL_WRITE_DEADLINE`, which limits how long a write to a device may make no
/// progress. It is kept for users of the earlier API.
pub const WRITE_STALL: &str = "30s";

/// A [`Variant`] other than [`Variant::Tsp`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// [`Variant::Tseal`].
    Versioned,
    /// [`Variant::Unversioned`].
    Unversioned,
}

impl From<Dialect> for Variant {
    fn from(dialect: Dialect) -> Self {
        match dialect {
            Dialect::Versioned => Self::Tseal,
            Dialect::Unversioned => Self::Unversioned,
        }
    }
}

impl Dialect {
    /// The dialect of a connection that starts with this byte.
    pub fn detect(first_byte: u8, allow_unversioned: bool) -> Self {
        match first_byte {
            0 if allow_unversioned => Self::Unversioned,
            _ => Self::Versioned,
        }
    }

    /// See [`Variant::prefix`].
    pub fn prefix(self) -> &'static [u8] {
        Variant::from(self).prefix()
    }

    /// See [`Variant::allows_trailing_bytes`].
    pub fn allows_trailing_bytes(self) -> bool {
        Variant::from(self).allows_trailing_bytes()
    }

    /// See [`Variant::refusal`].
    pub fn refusal(self, reason: Reason) -> Refusal {
        Variant::from(self).refusal(reason)
    }

    /// See [`Variant::heartbeats`].
    pub fn heartbeats(self, now_ms: u64, interval_ms: u64) -> Heartbeats {
        Variant::from(self).heartbeats(now_ms, interval_ms)
    }
}

/// A completed handshake, as [`Acceptor::read`] returns it. It is kept for programs written for earlier
/// releases; the current API has [`Established`](super::accept::Established) instead.
pub struct Accepted {
    /// The session's ciphers.
    pub channel: Channel,
    /// [`Dialect::Versioned`] if the connection began with a version prefix, and otherwise [`Dialect::Unversioned`].
    pub dialect: Dialect,
    /// The static key with which the device authenticated. It is `None` on the push port, where devices are anonymous.
    pub device: Option<Key>,
}

impl Acceptor {
    /// Like [`Acceptor::advance`], but rejects a connection of [`Variant::Tsp`] as unsupported, because [`Dialect`] has
    /// no value for it.
    ///
    /// # Errors
    /// As soon as the input can no longer lead to a session.
    pub fn read(
        &mut self,
        responder: &Responder,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
    ) -> Result<Option<Accepted>, Rejected> {
        if self.0.is_none() && input.starts_with(b"TSP") {
            return Err(Rejected::Unsupported);
        }
        Ok(self.advance(responder, input, out)?.map(|session| Accepted {
            channel: session.channel,
            dialect: match session.variant {
                Variant::Unversioned => Dialect::Unversioned,
                _ => Dialect::Versioned,
            },
            device: session.device,
        }))
    }
}

impl Handshake {
    /// Like [`Handshake::new`], but a device also writes the version prefix to `out`, ahead of its first handshake
    /// message.
    ///
    /// # Errors
    /// If `role` is [`Role::Pusher`] and the relay's key is a low-order point.
    pub fn start(role: Role<'_>, dialect: Dialect, out: &mut Vec<u8>) -> Result<Self, NoiseError> {
        Self::start_with(role, dialect, None, out)
    }

    #[doc(hidden)]
    pub fn start_with(
        role: Role<'_>,
        dialect: Dialect,
        ephemeral: Option<&[u8; 32]>,
        out: &mut Vec<u8>,
    ) -> Result<Self, NoiseError> {
        if !matches!(role, Role::Relay(..)) {
            out.extend_from_slice(dialect.prefix());
        }
        Self::with_ephemeral(role, dialect.into(), ephemeral, out)
    }
}

impl<'a> Request<'a> {
    /// See [`Request::parse`].
    ///
    /// # Errors
    /// The reason to refuse the frame with.
    pub fn decode(frame: &'a [u8], port: Port, dialect: Dialect) -> Result<Self, Reason> {
        Self::parse(frame, port, dialect.into())
    }
}
