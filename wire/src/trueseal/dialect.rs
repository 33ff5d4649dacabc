//! Compatibility with devices that predate the version prefix. Every rule that differs for them is here.

use super::assigned::{PREFIX, Reason};
use super::frame::Response;

/// Which rules a session follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// The device sent the version prefix.
    Versioned,
    /// The device began with a Noise record.
    Unversioned,
}

/// How a refused frame is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// With this frame.
    Reply(Response<'static>),
    /// Not at all.
    Ignore,
    /// By closing the session.
    Close,
}

impl Dialect {
    /// The dialect of a connection that starts with this byte. The length of a first Noise record starts with 0.
    pub fn detect(first_byte: u8, allow_unversioned: bool) -> Self {
        match first_byte {
            0 if allow_unversioned => Self::Unversioned,
            _ => Self::Versioned,
        }
    }

    /// The bytes before the first Noise record, which are also the prologue.
    pub fn prefix(self) -> &'static [u8] {
        match self {
            Self::Versioned => PREFIX,
            Self::Unversioned => &[],
        }
    }

    /// Whether bytes after a frame's stated length are ignored.
    pub fn allows_trailing_bytes(self) -> bool {
        self == Self::Unversioned
    }

    /// An unversioned device discards its message on any Error, so a temporary refusal must not be one.
    pub fn refusal(self, reason: Reason) -> Refusal {
        match self {
            Self::Versioned => Refusal::Reply(Response::Error(Some(reason))),
            Self::Unversioned if reason.is_temporary() => Refusal::Close,
            Self::Unversioned if reason == Reason::GENERIC => Refusal::Ignore,
            Self::Unversioned => Refusal::Reply(Response::Error(None)),
        }
    }

    /// The relay's heartbeat state for a receive session that begins at `now_ms`.
    pub fn heartbeats(self, now_ms: u64, interval_ms: u64) -> Heartbeats {
        let due_ms = match self {
            Self::Versioned => u64::MAX,
            Self::Unversioned => now_ms + interval_ms,
        };
        Heartbeats {
            due_ms,
            interval_ms,
            unanswered: 0,
        }
    }
}

/// Unversioned devices only echo heartbeats, so the relay starts them and must not echo the echoes.
#[derive(Clone, Copy, Debug)]
pub struct Heartbeats {
    due_ms: u64,
    interval_ms: u64,
    unanswered: u32,
}

impl Heartbeats {
    /// When the relay starts the next one; `u64::MAX` for never.
    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }

    /// Whether the relay must send one now.
    pub fn start(&mut self, now_ms: u64) -> bool {
        let is_due = self.due_ms <= now_ms;
        if is_due {
            self.due_ms = now_ms + self.interval_ms;
            self.unanswered += 1;
        }
        is_due
    }

    /// Counts one from the device; whether the relay must echo it.
    pub fn received(&mut self) -> bool {
        let is_new = self.unanswered == 0;
        self.unanswered = self.unanswered.saturating_sub(1);
        is_new
    }
}
