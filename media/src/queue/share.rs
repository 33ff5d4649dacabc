//! Divides a narrow path between video and stored messages. While both wait, each gets half of what voice leaves.
//!
//! Video is written ahead of stored messages, and one that exceeds its path always has more to write. So it is held back
//! whenever it has had more bytes than they have.

use std::mem;

/// Decides when one recipient's video is held back.
#[derive(Debug, Default)]
pub(super) struct Share {
    /// The bytes that have left the queue since the last [`Self::settle`], and those of video among them.
    queue_bytes: i64,
    video_bytes: i64,
    /// The bytes of video less those of stored messages, since both began to wait.
    video_lead_bytes: i64,
    is_video_held: bool,
}

impl Share {
    #[inline]
    pub(super) fn is_video_held(&self) -> bool {
        self.is_video_held
    }

    /// Holds video back until the next [`Self::settle`].
    pub(super) fn hold_video(&mut self) {
        self.is_video_held = true;
    }

    /// Counts bytes that have left the queue, of which `video_bytes` are video.
    #[inline]
    pub(super) fn count(&mut self, bytes: usize, video_bytes: usize) {
        self.queue_bytes += bytes as i64;
        self.video_bytes += video_bytes as i64;
    }

    /// Decides whose turn it is after a write of `written_bytes`. What did not come from the queue was stored messages.
    #[inline]
    pub(super) fn settle(&mut self, written_bytes: usize, do_both_wait: bool) {
        let counted = mem::take(self);
        if do_both_wait {
            let stored_bytes = written_bytes as i64 - counted.queue_bytes;
            self.video_lead_bytes = counted.video_lead_bytes + counted.video_bytes - stored_bytes;
            self.is_video_held = self.video_lead_bytes > 0;
        }
    }
}
