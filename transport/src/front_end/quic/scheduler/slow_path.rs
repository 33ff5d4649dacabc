//! Recognises a very slow network path, and caps the congestion window on it.

use drover_media::time::MonoTime;
use quinn_proto::Connection;
use std::time::Duration;

/// A network path can count as slow only if it carries less than this rate, lost packets included.
///
/// Such a path has room for very few packets in flight, and a congestion controller counts in full-sized packets.
/// Unless the scheduler capped the window, the controller would keep overflowing the path's queue, and media on a stream
/// would wait for one retransmission after another.
const SLOW_BYTES_PER_S: u64 = 40_000;
/// Two packet losses within this time show that a slow path's queue has overflowed. A loss counts only if the queueing
/// delay is at least [`SLOW_QUEUE_MS`].
const OVERFLOW_MS: u64 = 500;
/// How long a path counts as slow after its queue has overflowed. Meanwhile streams hand quinn-proto only small
/// quanta, and the bytes in flight are bounded. The bound is what the path carries in a round trip plus
/// [`SLOW_FLIGHT_MS`], and at least [`SLOW_FLIGHT_BYTES_MIN`].
const SLOW_FOR_MS: u64 = 5_000;
/// At or above this queueing delay, a lost packet is blamed on a full queue in the network and not on random loss.
const SLOW_QUEUE_MS: u64 = 40;
/// A slow path may have as many bytes in flight as it carries in a round trip plus this time, which covers a delayed
/// acknowledgement.
const SLOW_FLIGHT_MS: u64 = 70;
/// The cap on the bytes in flight on a slow network path is never lower than this.
const SLOW_FLIGHT_BYTES_MIN: u64 = 700;
/// With more bytes than this in flight, which is three small packets, the path stays busy while the peer delays an
/// acknowledgement. Where the cap on a slow path's bytes in flight exceeds this size, it is therefore computed with
/// [`SLOW_QUEUE_MS`]. The longer [`SLOW_FLIGHT_MS`] would overflow the network's queue if that is short.
const AMPLE_FLIGHT_BYTES: u64 = 2000;
/// The time allowed for retransmitting lost packets after a path has begun to count as slow. Meanwhile the cap on the
/// bytes in flight keeps the wider margin of `SLOW_FLIGHT_MS`, even above [`AMPLE_FLIGHT_BYTES`].
const REPAIR_MS: u64 = 2_000;

/// Decides whether one connection's path counts as [slow](SLOW_BYTES_PER_S). The parameter `bytes_per_s` of its methods
/// is the rate at which the connection's output has recently left.
#[derive(Default)]
pub(super) struct SlowPath {
    /// When a packet was last lost while the round-trip time showed a queue on the path.
    lost_at: Option<MonoTime>,
    /// The time until which the path counts as slow.
    until: MonoTime,
    since: MonoTime,
}

impl SlowPath {
    /// The cap on the congestion window while the path counts as slow, and `u64::MAX` otherwise.
    pub(super) fn window_max(&self, quic: &Connection, bytes_per_s: u64, now: MonoTime) -> u64 {
        if now >= self.until {
            return u64::MAX;
        }

        let round_trip_ms = quic.min_rtt().as_millis() as u64;
        let bytes_with = |extra_ms: u64| bytes_per_s * (round_trip_ms + extra_ms) / 1000;
        let least = bytes_with(SLOW_FLIGHT_MS).clamp(SLOW_FLIGHT_BYTES_MIN, AMPLE_FLIGHT_BYTES);
        let is_repairing = now < self.since + REPAIR_MS;
        let extra_ms = if is_repairing {
            SLOW_FLIGHT_MS
        } else {
            SLOW_QUEUE_MS
        };
        let flight = bytes_with(extra_ms).max(least);

        // Add one MTU, because quinn-proto sends nothing unless the window has room for a full packet.
        flight + u64::from(quic.current_mtu())
    }

    /// Notes so many newly lost `packets`, which may be none. Returns whether they show that the queue of a path with a
    /// slow rate has overflowed.
    pub(super) fn note_losses(
        &mut self,
        quic: &Connection,
        packets: u64,
        bytes_per_s: u64,
        now: MonoTime,
    ) -> bool {
        let is_slow = now < self.until;
        if packets == 0 && !is_slow {
            return false;
        }
        let do_packets_queue = quic.rtt() >= quic.min_rtt() + Duration::from_millis(SLOW_QUEUE_MS);
        if !do_packets_queue {
            return false;
        }

        let has_slow_rate = bytes_per_s < SLOW_BYTES_PER_S;
        if is_slow && has_slow_rate {
            // Packets still wait in the path's queue, which would overflow if the cap were lifted.
            self.until = now + SLOW_FOR_MS;
        }
        if packets == 0 {
            return false;
        }

        // A single loss may be random, but two within `OVERFLOW_MS` show that the path's queue has overflowed.
        let is_repeated = self.lost_at.replace(now).is_some_and(|at| now < at + OVERFLOW_MS);
        (packets > 1 || is_repeated) && has_slow_rate
    }

    /// Begins or prolongs the time for which the path counts as slow.
    pub(super) fn cap(&mut self, now: MonoTime) {
        if now >= self.until {
            self.since = now;
        }
        self.until = now + SLOW_FOR_MS;
    }

    /// Ends the time for which the path counts as slow.
    pub(super) fn lift_cap(&mut self) {
        self.until = MonoTime::ZERO;
    }
}
