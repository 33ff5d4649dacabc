//! Notices a probe timeout. From then until the peer acknowledges a packet, the peer counts as *silent*, and nothing is
//! handed over to quinn-proto. The data might have to wait there for the next
//! [probe](crate::front_end::quic::quinn_internals::probes), and would grow old.

use quinn_proto::ConnectionStats;

/// Decides whether one connection's peer is silent.
pub(super) struct Silence {
    is_silent: bool,
    /// The ack-eliciting frames sent so far, counting only the kinds that a probe packet may consist of.
    eliciting_frames: u64,
    mtu_probes: u64,
}

impl Silence {
    pub(super) fn new(stats: &ConnectionStats) -> Self {
        let sent = stats.frame_tx;
        Self {
            is_silent: false,
            eliciting_frames: sent.stream + sent.datagram + sent.ping + sent.immediate_ack,
            mtu_probes: stats.path.sent_plpmtud_probes,
        }
    }

    pub(super) fn is_silent(&self) -> bool {
        self.is_silent
    }

    pub(super) fn begin(&mut self) {
        self.is_silent = true;
    }

    pub(super) fn end(&mut self) {
        self.is_silent = false;
    }

    /// Notes that quinn-proto has built packets. `has_asked_window` says whether it consulted the congestion window.
    pub(super) fn note_packets(&mut self, stats: &ConnectionStats, has_asked_window: bool) {
        let counted = Self::new(stats);

        // Only in a probe packet does quinn-proto send ack-eliciting frames without consulting the congestion window.
        // Probes of the path's MTU are no sign of a timeout, so they are excluded.
        let has_timed_out = !has_asked_window
            && counted.eliciting_frames > self.eliciting_frames
            && counted.mtu_probes == self.mtu_probes;
        *self = Self {
            is_silent: self.is_silent || has_timed_out,
            ..counted
        };
    }
}
