//! The model of one connection's media queue (invariant 4 of the architecture). It holds at most 64 frames, drops the
//! oldest first, sends none older than 200 ms, and waits only for a partly written message.

use std::collections::VecDeque;

const FRAMES_MAX: usize = 64;
const AGE_MS_MAX: u64 = 200;

/// The expected media queue of one connection.
#[derive(Default)]
pub(super) struct MediaQueue {
    /// The frames with their times, oldest first.
    frames: VecDeque<(u64, Vec<u8>)>,
    /// Whether the first frame is partly written, so that it cannot be dropped.
    begun: bool,
}

/// A broken rule, and what was observed.
type Broken = (&'static str, String);

impl MediaQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// The number of frames at the front that cannot be dropped: the partly written one, if there is one.
    fn pinned(&self) -> usize {
        if self.begun { 1 } else { 0 }
    }

    /// Adds a frame. Returns how many older frames are dropped, because they have expired or the queue is full.
    pub(super) fn push(&mut self, mono_ms: u64, message: &[u8]) -> usize {
        let mut gone = self.expire(mono_ms);
        if self.frames.len() == FRAMES_MAX {
            self.frames.remove(self.pinned());
            gone += 1;
        }
        self.frames.push_back((mono_ms, message.to_vec()));
        gone
    }

    /// Drops the frames that are too old, and returns their number.
    pub(super) fn expire(&mut self, mono_ms: u64) -> usize {
        let before = self.frames.len();
        // A partly written first frame stays, whatever its age.
        let mut is_pinned = self.begun;
        self.frames
            .retain(|(queued_ms, _)| std::mem::take(&mut is_pinned) || mono_ms - queued_ms <= AGE_MS_MAX);
        before - self.frames.len()
    }

    /// Drops everything except a partly written frame.
    pub(super) fn clear(&mut self) {
        self.frames.truncate(self.pinned());
    }

    /// Checks the message whose first byte is being written to the socket. If it is MEDIA, `media` holds it, and it
    /// must be the oldest queued frame and not too old. Any other message is passed as `None`, and only while the queue
    /// is not empty. It has then overtaken the waiting media, which is an error.
    pub(super) fn start(&mut self, mono_ms: u64, media: Option<&[u8]>) -> Result<(), Broken> {
        let Some(message) = media else {
            return Err((
                "MEDIA waits for the rest of one message and nothing else",
                format!("something durable is written, {} frames wait", self.frames.len()),
            ));
        };
        match self.frames.front() {
            Some((queued_ms, _)) if mono_ms - queued_ms > AGE_MS_MAX => Err((
                "no MEDIA is sent that is too old",
                format!("it was queued {} ms ago", mono_ms - queued_ms),
            )),
            Some((_, first)) if first == message => {
                self.begun = true;
                Ok(())
            }
            _ => Err((
                "MEDIA is written as it was queued",
                format!("another frame was first of {}", self.frames.len()),
            )),
        }
    }

    /// The message that was started last is fully written.
    pub(super) fn finish(&mut self) {
        if std::mem::take(&mut self.begun) {
            self.frames.pop_front();
        }
    }
}
