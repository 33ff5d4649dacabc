//! Flow control for the audio that a call sends to the relay (docs/reference/media.md).

use std::time::Instant;

use drover_media::internal::Unconfirmed;
use drover_wire::weald::frame::{Frame, Wake};

/// Tracks the media that a call has sent and that may still be on its way to the relay. The answer to a ping confirms
/// that everything before the ping has arrived. WAKE queries serve as the pings, because every transport carries them.
pub(crate) struct Uplink {
    pub(crate) unconfirmed: Unconfirmed,
    began: Instant,
}

impl Uplink {
    pub(crate) fn new() -> Box<Self> {
        Box::new(Self {
            unconfirmed: Unconfirmed::default(),
            began: Instant::now(),
        })
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Returns whether the frame answers one of the pings, and records the answer if so. The pings are WAKE queries.
    /// Answers come in order, so a WAKE query that the caller sent after the pings still gets its own answer.
    pub(crate) fn take_answer(&mut self, frame: &Frame<'_>) -> bool {
        let is_answer =
            self.unconfirmed.awaits_answer() && matches!(frame, Frame::Wake(Wake::Capability { .. }));
        if is_answer {
            self.unconfirmed.answer_oldest(self.now_ms());
        }
        is_answer
    }
}
