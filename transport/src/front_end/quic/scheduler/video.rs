//! Whether a connection carries marked video. That gives it a larger minimum congestion window, and exempts it from the
//! cap for slow paths.

use crate::front_end::quic::quinn_internals::controller;
use drover_media::time::MonoTime;
use quinn_proto::Connection;

/// How often the congestion controller is told of the video. A change of the path replaces the controller.
const REMINDER_MS: u64 = 1000;
/// A video counts as ended once no frame has been offered for this long, and none is queued. That outlasts a sender's
/// outage, at whose end the cap for slow paths would keep the video frozen.
const ENDED_AFTER_MS: u64 = 30_000;
/// A video is *running* for this long after a frame, which covers the retransmissions of its last picture.
const RUNNING_MS: u64 = 2_000;

/// What one connection knows of its video.
#[derive(Default)]
pub(super) struct Video {
    /// When a frame was last offered. `None` while the connection carries no video.
    offered_at: Option<MonoTime>,
    is_queued: bool,
    /// From this time on, the next frame is reported to the congestion controller.
    reminder_at: MonoTime,
}

impl Video {
    pub(super) fn is_carried(&self) -> bool {
        self.offered_at.is_some()
    }

    /// Whether frames wait to be handed over.
    pub(super) fn is_queued(&self) -> bool {
        self.is_queued
    }

    /// Whether frames are coming now.
    pub(super) fn is_running(&self, now: MonoTime) -> bool {
        self.offered_at.is_some_and(|at| now < at + RUNNING_MS)
    }

    /// Notes that a frame is to be sent.
    pub(super) fn offer(&mut self, quic: &Connection, now: MonoTime) {
        self.offered_at = Some(now);
        self.is_queued = true;
        if now >= self.reminder_at {
            self.reminder_at = now + REMINDER_MS;
            controller::set_carries_video(quic, true);
        }
    }

    /// Notes whether a write has left frames queued.
    pub(super) fn set_queued(&mut self, is_queued: bool) {
        self.is_queued = is_queued;
    }

    /// Ends the video when its time has come.
    pub(super) fn advance(&mut self, quic: &Connection, now: MonoTime) {
        if !self.is_queued && self.offered_at.is_some_and(|at| now >= at + ENDED_AFTER_MS) {
            self.offered_at = None;
            controller::set_carries_video(quic, false);
        }
    }
}
