//! Sends a connection's packets at the rate that its congestion controller states.
//!
//! quinn-proto writes `Controller::metrics().pacing_rate` to qlog, but paces by the window alone. So while a connection is
//! ahead of its rate, the library is shown a window of zero. It then still sends probes, and acknowledgements if it has
//! nothing else to send.
//!
//! With data waiting, the library sends an acknowledgement only in a packet with that data. Such a packet may therefore
//! leave ahead of the rate, once the acknowledgement has waited for as long as the peer was promised.
//!
//! A connection that keeps receiving may thus send 460 kbit/s even if its rate is lower. The rate never
//! speeds a connection up, because the window still applies, and so does quinn's own pacing at 1.25 windows
//! per round trip.

use super::hooks::with_window_max;
use crate::front_end::quic::tuning::Congestion;
use quinn_proto::{Connection, FrameStats, Transmit};
use std::time::{Duration, Instant};

/// A connection may send in one burst what its rate allows in this time. Timers count in milliseconds and fire up to
/// 2 ms late, and the burst makes up for that.
const BURST: Duration = Duration::from_millis(2);
/// The longest wait for the next packet, so that even a very low pacing rate does not silence a connection.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The `max_ack_delay` that quinn announces.
pub(crate) const ACK_DELAY_MAX: Duration = Duration::from_millis(25);

/// Keeps one connection to its controller's rate.
#[derive(Default)]
pub struct Pacer {
    /// How many more bytes the pacing rate allowed the connection to send, as of `counted_at`. It is negative while the
    /// connection has sent more than the rate allows.
    credit_bytes: f64,
    counted_at: Option<Instant>,
    /// When the connection may send again, if it has sent more than its pacing rate allows.
    resume_at: Option<Instant>,
    /// The number of ACK frames sent.
    acks_sent: u64,
    /// The value of [`frames_to_acknowledge`] when we last sent an ACK frame.
    frames_acknowledged: u64,
    /// When the frames that arrived since we last sent an ACK frame have to be acknowledged.
    ack_due_at: Option<Instant>,
}

/// Counts the STREAM, DATAGRAM, PING and IMMEDIATE_ACK frames received so far. The peer's progress depends on these
/// being acknowledged in time.
fn frames_to_acknowledge(received: &FrameStats) -> u64 {
    received.stream + received.datagram + received.ping + received.immediate_ack
}

/// The congestion controller's pacing rate in bytes per second. `None` if the controller states no rate, or the
/// connection is in its handshake or closed.
fn bytes_per_s(quic: &Connection) -> Option<f64> {
    // The handshake and the close must be complete within a timeout, so their packets are not paced.
    if quic.is_handshaking() || quic.is_closed() {
        return None;
    }
    let bits_per_s = quic.congestion_state().metrics().pacing_rate?;
    (bits_per_s > 0).then(|| bits_per_s as f64 / 8.0)
}

impl Pacer {
    /// Creates a pacer for a connection that uses this congestion controller, or returns `None` for a built-in
    /// controller. CUBIC and NewReno state no pacing rate, and the rate of quinn's BBR rests on [a wrong
    /// estimate](super::bbr).
    pub fn for_controller(congestion: Congestion) -> Option<Box<Self>> {
        congestion.is_registered().then(Box::default)
    }

    /// When the connection has to be polled for packets again, besides the library's own timers.
    pub fn timeout(&self) -> Option<Instant> {
        let resume_at = self.resume_at?;
        Some(self.ack_due_at.map_or(resume_at, |due_at| due_at.min(resume_at)))
    }

    /// Calls `poll` in place of [`Connection::poll_transmit`], with as many of the `segments` as the rate allows.
    pub fn transmit(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        segments: usize,
        poll: impl FnOnce(&mut Connection, usize) -> Option<Transmit>,
    ) -> Option<Transmit> {
        let Some(bytes_per_s) = bytes_per_s(quic) else {
            *self = Self::default();
            return poll(quic, segments);
        };
        self.earn_credit(now, bytes_per_s);

        let is_ack_due = self.ack_due_at.take_if(|due_at| *due_at <= now).is_some();
        let transmit = if self.credit_bytes >= 0.0 || is_ack_due {
            // One packet may overdraw the credit, which at a low rate never grows to the size of a packet.
            let covered = self.credit_bytes.max(0.0) / f64::from(quic.current_mtu());
            let transmit = poll(quic, segments.min((covered as usize).saturating_add(1)));
            self.credit_bytes -= transmit.as_ref().map_or(0.0, |transmit| transmit.size as f64);
            transmit
        } else {
            // The connection has sent more than its rate allows, so quinn-proto is shown a congestion window of zero.
            // Only acknowledgements and loss probes, which ignore the window, can leave. They are not deducted from
            // `credit_bytes`, or the acknowledgements of a fast incoming transfer could use up a low rate.
            with_window_max(0, || poll(quic, 1))
        };

        // Bound the debt, so that even a very low rate does not silence the connection.
        self.credit_bytes = self.credit_bytes.max(-bytes_per_s * WAIT_MAX.as_secs_f64());
        let is_ahead = self.credit_bytes < 0.0;
        self.resume_at = is_ahead.then(|| now + Duration::from_secs_f64(-self.credit_bytes / bytes_per_s));
        self.note_acknowledgements(quic, now);
        transmit
    }

    fn earn_credit(&mut self, now: Instant, bytes_per_s: f64) {
        let last_counted_at = self.counted_at.replace(now).unwrap_or(now);
        let elapsed = now.saturating_duration_since(last_counted_at);
        let earned_bytes = bytes_per_s * elapsed.as_secs_f64();
        self.credit_bytes = (self.credit_bytes + earned_bytes).min(bytes_per_s * BURST.as_secs_f64());
    }

    fn note_acknowledgements(&mut self, quic: &Connection, now: Instant) {
        let stats = quic.stats();
        let received = frames_to_acknowledge(&stats.frame_rx);
        if stats.frame_tx.acks > self.acks_sent {
            self.acks_sent = stats.frame_tx.acks;
            self.frames_acknowledged = received;
            self.ack_due_at = None;
        } else if received > self.frames_acknowledged {
            self.ack_due_at.get_or_insert(now + ACK_DELAY_MAX);
        }
    }
}
