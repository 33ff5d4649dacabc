//! Flow control for the audio that a call sends to the relay (docs/reference/media.md).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use drover_media::limits::QUEUE_FRAMES_MAX;
use drover_media::{MonoTime, Unconfirmed};
use drover_wire::weald::frame::{Frame, Wake};

/// A pause normally ends with one of the call's next frames. If none has come this long after it was due, the speaker
/// has stopped, and the held frames leave by themselves.
const NEXT_FRAME_MS: u64 = 40;

/// A call's connection is pinged after this much silence. It counts as stalled if the answer is then overdue for as long.
pub(crate) const STALL: Duration = Duration::from_secs(1);

/// What has to happen for a MEDIA frame.
pub(crate) struct Decision {
    /// A ping has to be sent, ahead of any frame.
    pub(crate) is_ping_due: bool,
    pub(crate) is_dropped: bool,
}

/// Tracks the media that a call has sent and that may still be on its way to the relay. The answer to a ping confirms
/// that everything before the ping has arrived. WAKE queries serve as the pings, because every transport carries them.
pub(crate) struct Uplink {
    pub(crate) unconfirmed: Unconfirmed,
    /// The frames that are to be sent. They stay here only during a pause.
    pub(crate) waiting: VecDeque<Bytes>,
    /// When a frame last arrived, or a ping was sent while none was unanswered.
    pub(crate) quiet_since: Instant,
    began: Instant,
}

impl Uplink {
    pub(crate) fn new() -> Box<Self> {
        Box::new(Self {
            unconfirmed: Unconfirmed::for_uplink(),
            waiting: VecDeque::new(),
            quiet_since: Instant::now(),
            began: Instant::now(),
        })
    }

    fn mono_of(&self, time: Instant) -> MonoTime {
        MonoTime::from_ms(time.saturating_duration_since(self.began).as_millis() as u64)
    }

    /// Drops a MEDIA frame or adds it to `waiting`. `last_read` is when a part of a message last came from the relay.
    pub(crate) fn offer(&mut self, frame: Bytes, last_read: Instant) -> Decision {
        let now = Instant::now();
        let mono = self.mono_of(now);
        self.unconfirmed.heard(self.mono_of(last_read));
        self.unconfirmed.note_media(mono);
        self.unconfirmed.advance(mono);

        let is_ping_due = self.unconfirmed.wants_ping(mono);
        if is_ping_due {
            self.pinged(now);
        }

        let is_dropped = if self.unconfirmed.is_pausing() {
            self.waiting.len() >= QUEUE_FRAMES_MAX
        } else {
            self.unconfirmed.is_holding()
        };
        if !is_dropped {
            self.waiting.push_back(frame);
        }
        Decision {
            is_ping_due,
            is_dropped,
        }
    }

    /// Records that a ping is being sent.
    pub(crate) fn pinged(&mut self, now: Instant) {
        if !self.unconfirmed.awaits_answer() {
            self.quiet_since = now;
        }
        self.unconfirmed.pinged(0, self.mono_of(now));
    }

    /// Since when the relay has owed the answer to a ping, and has been silent.
    pub(crate) fn unanswered_since(&self) -> Option<Instant> {
        self.unconfirmed.awaits_answer().then_some(self.quiet_since)
    }

    /// When the waiting frames have to be sent even if no further frame is offered. `None` if none is waiting.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.waiting.front()?;
        let due_ms = self.unconfirmed.pause_due_at().map_or(0, MonoTime::as_ms);
        Some(self.began + Duration::from_millis(due_ms + NEXT_FRAME_MS))
    }

    /// Returns whether the frame answers one of the pings, and records the answer if so. The pings are WAKE queries.
    /// Answers come in order, so a WAKE query that the caller sent after the pings still gets its own answer.
    pub(crate) fn take_answer(&mut self, message: &[u8]) -> bool {
        let now = Instant::now();
        let is_answer = self.unconfirmed.awaits_answer()
            && matches!(Frame::decode(message), Ok(Frame::Wake(Wake::Capability { .. })));

        // The two directions recover from an outage separately, so only an answer ends a stall.
        if is_answer || self.unanswered_since().is_none_or(|since| now < since + STALL) {
            self.quiet_since = now;
        }
        if is_answer {
            self.unconfirmed.answer_oldest(self.mono_of(now));
        }
        is_answer
    }
}
