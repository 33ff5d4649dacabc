//! Stops marking packets for ECN on a path that drops marked packets (RFC 9000, section 13.4.2).
//!
//! quinn-proto marks from the first packet, and stops only when an ACK shows that the marks did not arrive. A path that
//! drops every marked packet produces no ACK, at the start of a connection or after its route has changed.

use quinn_proto::Connection;
use std::time::{Duration, Instant};

/// If an expected ACK takes this long, the connection stops marking its packets for ECN. The time is below a
/// handshake's first probe timeout, so the first retransmission is unmarked. If marking stops needlessly, the
/// connection only loses the benefit of ECN.
const ACK_TIMEOUT: Duration = Duration::from_millis(500);

/// Decides whether one connection's packets are marked for ECN (Explicit Congestion Notification).
pub(super) struct EcnFallback {
    /// When the connection's statistics are read next. That happens at most once per [`ACK_TIMEOUT`].
    next_sample: Instant,
    /// The ACK frames that had been received at the last sample.
    acks: u64,
    /// How many frames that call for an ACK had been sent when the statistics were last read.
    ack_eliciting: u64,
    /// An ACK was outstanding at the last sample.
    awaits_ack: bool,
    has_stopped: bool,
}

impl EcnFallback {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next_sample: now,
            acks: 0,
            ack_eliciting: 0,
            awaits_ack: false,
            has_stopped: false,
        }
    }

    /// Whether the packets that `quic` has just built keep their ECN mark. The answer turns `false` for good if, at
    /// any point in the connection, an ACK is outstanding and no ACK at all arrives for `ACK_TIMEOUT`.
    pub(super) fn may_mark(&mut self, quic: &Connection, now: Instant) -> bool {
        if now >= self.next_sample && !self.has_stopped {
            let stats = quic.stats();
            let acks = stats.frame_rx.acks;
            let sent = stats.frame_tx;
            let ack_eliciting = sent.crypto + sent.stream + sent.datagram + sent.ping + sent.immediate_ack;

            let is_silent = acks == self.acks;
            self.has_stopped = is_silent && self.awaits_ack;
            // Until the client's first ACK, expect one even if nothing ack-eliciting was sent yet. The relay's
            // handshake data follows its first packet at once, and would otherwise be noticed only a sample later.
            self.awaits_ack = is_silent && (acks == 0 || ack_eliciting > self.ack_eliciting);

            self.acks = acks;
            self.ack_eliciting = ack_eliciting;
            self.next_sample = now + ACK_TIMEOUT;
        }
        !self.has_stopped
    }
}
