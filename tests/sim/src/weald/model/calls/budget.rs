//! The model of a connection's CALL and MEDIA rate limits (docs/protocol/calls.md). A window begins with the first
//! frame after the previous window, by the wall clock, and also ends if the clock is set back before its start. A frame
//! that these limits refuse is not charged; one that a later check refuses is.

use drover_wire::id::CallId;
use std::collections::BTreeMap;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60_000;
/// The limit on a connection's MEDIA payloads in a minute, in bytes.
const BYTES_PER_MINUTE: u64 = 1_048_576;
/// The limit on the frames of one stream in a second.
const FRAMES_PER_SECOND: u64 = 60;
/// The limit on the streams that a connection uses at a time.
const STREAMS_MAX: usize = 32;

/// A rate limit window: its start, and the amount used.
#[derive(Clone, Copy, Debug)]
struct Window {
    began_ms: u64,
    spent: u64,
}

/// The window that is in force at `wall_ms`: the given one, or a new one if that has ended.
fn current(window: Option<Window>, length_ms: u64, wall_ms: u64) -> Window {
    window
        .filter(|w| (w.began_ms..w.began_ms + length_ms).contains(&wall_ms))
        .unwrap_or(Window {
            began_ms: wall_ms,
            spent: 0,
        })
}

/// A limit on frames per minute.
#[derive(Default)]
pub(super) struct Minute(Option<Window>);

impl Minute {
    /// Charges a frame. Returns whether it is within the limit.
    pub(super) fn takes(&mut self, wall_ms: u64, limit: u32) -> bool {
        let mut window = current(self.0, MINUTE_MS, wall_ms);
        if window.spent >= u64::from(limit) {
            return false;
        }
        window.spent += 1;
        self.0 = Some(window);
        true
    }
}

/// One connection's MEDIA limits.
#[derive(Default)]
pub(super) struct MediaBudget {
    minute: Option<Window>,
    streams: BTreeMap<(CallId, [u8; 4]), Window>,
    refused_ms: Option<u64>,
}

impl MediaBudget {
    /// Charges a frame. Returns whether it is within the limits on bytes, streams and each stream's frames.
    pub(super) fn takes(&mut self, wall_ms: u64, call_id: CallId, stream: [u8; 4], ct_bytes: usize) -> bool {
        let mut minute = current(self.minute, MINUTE_MS, wall_ms);
        minute.spent += ct_bytes as u64;
        if minute.spent > BYTES_PER_MINUTE {
            return false;
        }

        self.streams
            .retain(|_, w| (w.began_ms..w.began_ms + SECOND_MS).contains(&wall_ms));
        let is_new = !self.streams.contains_key(&(call_id, stream));
        if is_new && self.streams.len() == STREAMS_MAX {
            return false;
        }

        let second = self.streams.entry((call_id, stream)).or_insert(Window {
            began_ms: wall_ms,
            spent: 0,
        });
        if second.spent == FRAMES_PER_SECOND {
            return false;
        }

        second.spent += 1;
        self.minute = Some(minute);
        true
    }

    /// Whether the relay sends an ERROR for a MEDIA frame that it refuses now, for a rate limit or because the sender
    /// is not in the call. It sends at most one a second, so this records the time if it returns `true`.
    pub(super) fn may_refuse(&mut self, wall_ms: u64) -> bool {
        let silent = self
            .refused_ms
            .is_some_and(|at_ms| (at_ms..at_ms + SECOND_MS).contains(&wall_ms));
        if !silent {
            self.refused_ms = Some(wall_ms);
        }
        !silent
    }
}
