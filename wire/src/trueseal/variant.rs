//! The three variants of the transport. Every rule that differs between them is here.

use super::accept::Rejected;
use super::{Key, Reason, Response, VERSION, envelope};

/// Which rules a session follows. A connection's first bytes decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Variant {
    /// TrueSeal's transport version 1. The connection begins with the prefix `TSP`.
    Tsp,
    /// The connection begins with `TSEAL`, a prefix of Drover's own that TrueSeal's devices and relay do not know.
    /// Drover then accepts any bytes as an envelope, without checking the recipient inside it.
    Tseal,
    /// The connection begins directly with a Noise record, because the device is older than the version prefix.
    Unversioned,
}

/// How a refused frame is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The relay replies with this frame.
    Reply(Response<'static>),
    /// The relay does not reply.
    Ignore,
    /// The relay closes the session.
    Close,
}

impl Variant {
    /// The variant of a connection that starts with `input`; `None` until its whole prefix is there.
    ///
    /// # Errors
    /// As soon as the input can no longer become a supported prefix.
    pub fn detect(input: &[u8], allow_unversioned: bool) -> Result<Option<Self>, Rejected> {
        // A first Noise record is shorter than 256 bytes, so its big-endian length begins with a zero.
        if allow_unversioned && input.first() == Some(&0) {
            return Ok(Some(Self::Unversioned));
        }

        for variant in [Self::Tsp, Self::Tseal] {
            if input.starts_with(variant.prefix()) {
                return Ok(Some(variant));
            } else if variant.prefix().starts_with(input) {
                return Ok(None);
            }
        }
        Err(Rejected::Unsupported)
    }

    /// The version prefix that a device sends before its first Noise record. Both sides also use it as the Noise
    /// prologue.
    pub const fn prefix(self) -> &'static [u8] {
        match self {
            Self::Tsp => &[b'T', b'S', b'P', 0, VERSION],
            Self::Tseal => &[b'T', b'S', b'E', b'A', b'L', VERSION],
            Self::Unversioned => &[],
        }
    }

    /// The relay's plaintext reply to the prefix. A device waits for it before it starts the handshake.
    pub const fn prefix_reply(self) -> &'static [u8] {
        match self {
            Self::Tsp => &[1],
            Self::Tseal | Self::Unversioned => &[],
        }
    }

    /// Whether bytes after a frame's stated length, and after the id of a DeliverAck, are ignored.
    pub fn allows_trailing_bytes(self) -> bool {
        self != Self::Tseal
    }

    /// Whether `envelope` may be pushed to `recipient`. [`Variant::Tsp`] requires that the envelope itself names that
    /// recipient; the other variants accept any bytes. The check catches a sender's mistake, not an attack: anybody can
    /// write a matching field, so skipping it costs no security.
    pub fn accepts_envelope(self, recipient: Key, envelope: &[u8]) -> bool {
        self != Self::Tsp || envelope::recipient(envelope) == Some(recipient)
    }

    /// How the relay answers a frame that it refuses for `reason`. An unversioned device discards its message on any
    /// Error frame, so after a temporary failure the relay closes that device's session instead of sending one.
    pub fn refusal(self, reason: Reason) -> Refusal {
        match (self, reason) {
            (Self::Tsp, Reason::GENERIC) => Refusal::Reply(Response::Error(Some(Reason::MALFORMED))),
            (Self::Tsp | Self::Tseal, _) => Refusal::Reply(Response::Error(Some(reason))),
            (Self::Unversioned, Reason::GENERIC) => Refusal::Ignore,
            (Self::Unversioned, _) if reason.is_temporary() => Refusal::Close,
            (Self::Unversioned, _) => Refusal::Reply(Response::Error(None)),
        }
    }

    /// The relay's heartbeat state for a receive session that begins at `now_ms`.
    pub fn heartbeats(self, now_ms: u64, interval_ms: u64) -> Heartbeats {
        let due_ms = match self {
            Self::Tsp | Self::Tseal => u64::MAX,
            Self::Unversioned => now_ms + interval_ms,
        };
        Heartbeats {
            due_ms,
            interval_ms,
            unanswered: 0,
        }
    }
}

/// The relay's heartbeat state for one session on the receive port. A device with a version prefix sends heartbeats,
/// and the relay echoes them. A device of [`Variant::Unversioned`] only echoes, so the relay sends the heartbeats
/// itself, and counts them in order not to echo the device's echoes.
#[derive(Clone, Copy, Debug)]
pub struct Heartbeats {
    due_ms: u64,
    interval_ms: u64,
    /// The number of heartbeats that the relay has started and the device has not echoed yet.
    unanswered: u32,
}

impl Heartbeats {
    /// When the relay starts the next heartbeat; `u64::MAX` for never.
    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }

    /// Returns whether the relay must send a heartbeat now, and if so counts it as sent.
    pub fn start(&mut self, now_ms: u64) -> bool {
        let is_due = self.due_ms <= now_ms;
        if is_due {
            self.due_ms = now_ms + self.interval_ms;
            self.unanswered += 1;
        }
        is_due
    }

    /// Counts a heartbeat from the device, and returns whether the relay must echo it.
    pub fn received(&mut self) -> bool {
        let is_new = self.unanswered == 0;
        self.unanswered = self.unanswered.saturating_sub(1);
        is_new
    }
}
