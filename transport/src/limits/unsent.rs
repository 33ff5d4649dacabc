//! How much a connection that carries MEDIA hands to the kernel or the QUIC library at a time. It has no I/O and no clock.
//!
//! Bytes that have been handed over can neither be dropped nor overtaken. So such a connection hands over one *quantum*
//! of its output, and the next only when that has reached the network. The rate at which quanta leave is then the
//! rate of the network path, and a quantum is sized to what the path carries in [`QUANTUM_MS`]. The time that a frame
//! is expected to wait after the hand-over counts towards the age at which it is dropped.
//!
//! A queue beyond the next hop, such as a proxy's buffer, accepts every quantum at once and so hides a slow path.
//! [`Unconfirmed`] detects such queues by pinging the peer, and holds quanta back as well.

use drover_engine::core::outbox::{Capacity, Outbox};
use drover_media::limits::QUEUE_AGE_MS_MAX;
use drover_media::time::MonoTime;
use drover_media::{Drops, MediaQueue, Reason, Unconfirmed};
use std::mem;

/// The time that one quantum (the bytes handed to the kernel or QUIC at a time) should take to reach the network.
const QUANTUM_MS: u64 = 25;
/// The fewest bytes that are handed to the kernel or to QUIC at a time. With less, packet headers would take more than
/// a tenth of a slow path's bandwidth.
const QUANTUM_BYTES_MIN: u64 = 600;
/// How many bytes are handed to the kernel or to QUIC at a time while the network path keeps up. This is enough for
/// the frames that any ordinary call produces in one turn. A high measured rate can raise the amount further.
const QUANTUM_BYTES_USUAL: u64 = 16 << 10;
const QUANTUM_BYTES_MAX: u64 = 256 << 10;
/// The payload bytes that fit in one TCP segment on most paths, allowing for the overhead of TLS.
const SEGMENT_BYTES: u64 = 1360;
/// A buffer of queued messages up to this size is never split between two writes. Any MEDIA frame fits, so that the
/// second part of a frame never has to wait for the next write.
pub(crate) const WHOLE_BYTES_MAX: usize = 1600;
/// The interval over which the rate is measured.
const SAMPLE_MS: u64 = 250;
/// If the outbox's durable (non-MEDIA) messages have made no progress for this long, the queued media gives way to
/// them. Media would otherwise take all the bandwidth of a slow path.
const DURABLE_WAIT_MS: u64 = 500;
/// Once durable (non-MEDIA) messages have waited for [`ANSWER_WAIT_MS`], short ones of up to this many bytes are sent
/// ahead of the queued media. This lets pongs through. A client on a narrow uplink sends more only as its pings are
/// answered, so pongs that are delayed on a slow downlink would make it drop more of its own speech.
const ANSWER_BYTES_MAX: usize = 256;
const ANSWER_WAIT_MS: u64 = 20;
/// Writes of durable messages count as a *download* once they have gone on for this long, without a gap of
/// [`DOWNLOAD_GAP_MS`] and at [`DOWNLOAD_BYTES_PER_MS_MIN`] or more. Chat, and a large message on a wide path, do not.
const DOWNLOAD_MS: u64 = 400;
const DOWNLOAD_GAP_MS: u64 = 250;
const DOWNLOAD_BYTES_PER_MS_MIN: u64 = 16;

/// The latest unbroken series of writes with durable messages.
#[derive(Default)]
struct Transfer {
    began_at: MonoTime,
    last_at: MonoTime,
    bytes: u64,
    is_download: bool,
}

/// Limits how many bytes a connection that carries MEDIA hands to the network at a time, according to the rate at which
/// they are measured to leave.
pub(crate) struct UnsentLimit {
    pub(crate) unconfirmed: Unconfirmed,
    /// What has held the output back since the last attempt to send it, if anything has.
    pub(crate) waits_for: Option<Reason>,
    quantum_bytes: u64,
    /// How long bytes that are handed over now will probably wait before they reach the network.
    wait_ms: u64,
    bytes_per_s: u64,
    /// The path's shortest round-trip time. It is set only for transports whose congestion window counts segments
    /// instead of bytes. Very small writes would waste such a window, so a write may always hold what the path carries
    /// in this time, up to one segment.
    pub(crate) rtt_ms: Option<u64>,
    sample_began_at: MonoTime,
    sample_bytes: u64,
    sample_blocked_ms: u64,
    blocked_since: Option<MonoTime>,
    /// The outbox's free capacity before the last write. If there is more afterwards, durable messages have made progress.
    capacity: Capacity,
    durable_waits_since: Option<MonoTime>,
    transfer: Transfer,
}

impl UnsentLimit {
    pub(crate) fn new(now: MonoTime) -> Self {
        Self {
            unconfirmed: Unconfirmed::default(),
            waits_for: None,
            quantum_bytes: QUANTUM_BYTES_USUAL,
            wait_ms: 0,
            bytes_per_s: 0,
            rtt_ms: None,
            sample_began_at: now,
            sample_bytes: 0,
            sample_blocked_ms: 0,
            blocked_since: None,
            capacity: Capacity::ALL,
            durable_waits_since: None,
            transfer: Transfer::default(),
        }
    }

    pub(crate) fn quantum_bytes(&self) -> usize {
        self.quantum_bytes as usize
    }

    /// The rate at which bytes have recently reached the network.
    pub(crate) fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }

    /// Reduces the bytes handed to the kernel or to QUIC at a time to the minimum. This is for a network path that is
    /// known to be slow before any write has had to wait.
    pub(crate) fn shrink(&mut self) {
        self.quantum_bytes = QUANTUM_BYTES_MIN;
    }

    /// Records that `bytes` have left for the network. `is_blocked` says that further output is waiting for the path.
    pub(crate) fn sent(&mut self, bytes: usize, is_blocked: bool, now: MonoTime) {
        // A pause for a check says nothing about the path.
        let is_blocked = is_blocked && !self.unconfirmed.is_pausing();
        if let Some(since) = mem::replace(&mut self.blocked_since, is_blocked.then_some(now)) {
            self.sample_blocked_ms += now.ms_since(since);
        }

        let elapsed_ms = now.ms_since(self.sample_began_at);
        if elapsed_ms >= SAMPLE_MS {
            self.end_sample(elapsed_ms);
            self.sample_began_at = now;
        }
        self.sample_bytes += bytes as u64;

        // The bytes of the unfinished sample are a lower bound on the rate. If that rate allows more bytes per write
        // than `quantum_bytes`, raise it at once.
        let proven_bytes = (self.sample_bytes * QUANTUM_MS / SAMPLE_MS).min(QUANTUM_BYTES_MAX);
        self.quantum_bytes = self.quantum_bytes.max(proven_bytes);
    }

    /// Ends a measuring interval. From the bytes that were sent in it, computes the path's rate, how many bytes to hand
    /// over at a time, and how long new bytes will probably wait.
    fn end_sample(&mut self, elapsed_ms: u64) {
        // The rate at most halves, because one stall for a retransmission says little about the path.
        self.bytes_per_s = (mem::take(&mut self.sample_bytes) * 1000 / elapsed_ms).max(self.bytes_per_s / 2);
        let bytes_in = |ms: u64| self.bytes_per_s * ms / 1000;

        let is_narrow = mem::take(&mut self.sample_blocked_ms) >= elapsed_ms / 2;
        let least_bytes = if is_narrow {
            // TCP's congestion window counts segments, so short ones carry fewer bytes per round trip. With a long
            // round trip, the next sample would then measure an even lower rate.
            bytes_in(self.rtt_ms.unwrap_or(0)).clamp(QUANTUM_BYTES_MIN, SEGMENT_BYTES)
        } else {
            (2 * self.quantum_bytes).min(QUANTUM_BYTES_USUAL)
        };
        self.quantum_bytes = bytes_in(QUANTUM_MS).clamp(least_bytes, QUANTUM_BYTES_MAX);

        // A new frame may wait behind two earlier writes of `quantum_bytes`: one in the kernel, and one that TLS has
        // encrypted but the socket has not taken yet.
        let wait_ms = (2 * 1000 * self.quantum_bytes / self.bytes_per_s.max(1)).min(QUEUE_AGE_MS_MAX / 2);
        self.wait_ms = if is_narrow { wait_ms } else { 0 };
    }

    /// When bytes that are handed over now will probably reach the network.
    pub(crate) fn departs_at(&self, now: MonoTime) -> MonoTime {
        now + self.wait_ms
    }

    /// Notes frames that a queue has dropped, and blames those that grew too old on what they [waited for](Self::waits_for).
    #[inline]
    pub(crate) fn note_shed(&mut self, shed: &mut Drops, now: MonoTime) {
        self.unconfirmed.note_shed(shed.total(), now);
        if let Some(wait) = self.waits_for {
            shed.blame(wait);
        }
    }

    /// Drops the frames of `media_queue` that would be too old when they reach the network.
    pub(crate) fn expire(&mut self, media_queue: &mut MediaQueue, now: MonoTime) -> Drops {
        let mut shed = media_queue.expire(self.departs_at(now));
        self.note_shed(&mut shed, now);
        self.unconfirmed
            .note_video_wait(media_queue.video_wait_ms(now), now);
        shed
    }

    /// [Expires](Self::expire) the outbox's MEDIA frames, or has them give way if durable messages have waited too long.
    /// Returns the frames that were dropped.
    pub(crate) fn before_write(&mut self, outbox: &mut Outbox, now: MonoTime) -> Drops {
        self.sent(0, self.blocked_since.is_some(), now);
        if outbox.has_media() || outbox.has_video() {
            self.unconfirmed.note_media(now);
        }
        self.unconfirmed.advance(now);

        self.capacity = outbox.capacity();
        let waited_ms = now.ms_since(self.durable_waits_since.unwrap_or(now));
        if waited_ms >= ANSWER_WAIT_MS && outbox.has_media() && !self.unconfirmed.is_holding() {
            outbox.advance_short_runs(ANSWER_BYTES_MAX);
        }

        if waited_ms >= DURABLE_WAIT_MS && outbox.capacity() == self.capacity {
            return outbox.give_way();
        }
        outbox
            .media_queue()
            .map_or(Drops::NONE, |media_queue| self.expire(media_queue, now))
    }

    /// Whether the outbox held durable messages at [`Self::before_write`].
    pub(crate) fn had_durable(&self) -> bool {
        self.capacity != Capacity::ALL
    }

    /// Records a write of `bytes` for which durable messages were waiting, and reports a [download](DOWNLOAD_MS).
    pub(crate) fn wrote_durable(&mut self, bytes: usize, now: MonoTime) {
        if bytes == 0 {
            return;
        }
        let transfer = &mut self.transfer;
        if now > transfer.last_at + DOWNLOAD_GAP_MS {
            *transfer = Transfer {
                began_at: now,
                ..Transfer::default()
            };
        }
        transfer.last_at = now;
        transfer.bytes += bytes as u64;

        // Only the latest stretch is judged, so that hours of chat do not hide a download, nor the reverse.
        let elapsed_ms = now.ms_since(transfer.began_at);
        if elapsed_ms >= DOWNLOAD_MS {
            transfer.is_download = mem::take(&mut transfer.bytes) >= elapsed_ms * DOWNLOAD_BYTES_PER_MS_MIN;
            transfer.began_at = now;
        }
        if transfer.is_download {
            self.unconfirmed.note_download(now);
        }
    }

    /// Notes whether the outbox's durable (non-MEDIA) messages are stalled: some are queued, and they have freed no
    /// capacity since [`Self::before_write`].
    pub(crate) fn after_write(&mut self, outbox: &Outbox, now: MonoTime) {
        let capacity = outbox.capacity();
        if capacity == Capacity::ALL
            || capacity.messages > self.capacity.messages
            || capacity.cost > self.capacity.cost
        {
            self.durable_waits_since = None;
        } else {
            self.durable_waits_since.get_or_insert(now);
        }
    }
}

/// The leading bytes of `pieces`, up to `bytes_max` in all. A piece of at most [`WHOLE_BYTES_MAX`] is never split: if it
/// comes first, it is taken whole even beyond `bytes_max`, unless `bytes_max` is 0.
pub(crate) fn quantum<'a>(
    pieces: impl Iterator<Item = &'a [u8]>,
    bytes_max: usize,
) -> impl Iterator<Item = &'a [u8]> {
    let mut left = bytes_max;
    pieces.map_while(move |piece| {
        let len = match piece.len() {
            len if len <= left => len,
            len if len > WHOLE_BYTES_MAX => left,
            len if left == bytes_max && left > 0 => len,
            _ => 0,
        };
        left = left.saturating_sub(piece.len());
        (len > 0).then(|| &piece[..len])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use drover_engine::Inbound;
    use drover_engine::core::outbox::{Outbound, cost};
    use std::collections::VecDeque;

    fn framed(payload: &[u8]) -> Outbound {
        let (bytes, _) = Inbound::from(Bytes::copy_from_slice(payload)).into_framed();
        Outbound {
            cost: cost(bytes.len()) as u32,
            messages: 1,
            bytes,
        }
    }

    /// What has reached the network.
    #[derive(Default)]
    struct Sent {
        /// Of each frame, after the first second.
        ages_ms: Vec<u64>,
        durable_bytes: usize,
        bytes: usize,
    }

    /// Ten seconds of a call with 200 B every `gap_ms`, on a socket that takes a write only when it has sent the last.
    fn call(bytes_per_ms: usize, gap_ms: u64, durable_bytes: Option<usize>) -> Sent {
        let (mut limit, mut outbox, mut sent) = (
            UnsentLimit::new(MonoTime::ZERO),
            Outbox::default(),
            Sent::default(),
        );
        let (mut socket, mut wire) = (VecDeque::new(), Vec::new());
        for now_ms in 0..10_000_u64 {
            let now = MonoTime::from_ms(now_ms);
            if now_ms % gap_ms == 0 {
                outbox.push_media(now, framed(&now_ms.to_be_bytes().repeat(25)).bytes);
            }
            while durable_bytes.is_some_and(|bytes| outbox.push(framed(&vec![0; bytes]))) {}
            for _ in 0..bytes_per_ms {
                if !socket.is_empty() && !outbox.is_empty() {
                    limit.sent(0, true, now);
                }
                if socket.is_empty() && !outbox.is_empty() {
                    limit.before_write(&mut outbox, now);
                    socket.extend(quantum(outbox.pieces(), limit.quantum_bytes()).flatten().copied());
                    outbox.advance(socket.len());
                    limit.sent(socket.len(), false, now);
                    limit.after_write(&outbox, now);
                }
                wire.extend(socket.pop_front());
                if wire.len() > 4 && wire.len() == 4 + usize::from(u16::from_be_bytes([wire[2], wire[3]])) {
                    sent.bytes += wire.len();
                    match wire.len() {
                        204 if now_ms < 1000 => {}
                        204 => sent
                            .ages_ms
                            .push(now_ms - u64::from_be_bytes(wire[4..12].try_into().unwrap())),
                        len => sent.durable_bytes += len,
                    }
                    wire.clear();
                }
            }
        }
        sent
    }

    #[test]
    fn a_narrow_path_is_full_of_frames_that_are_young() {
        for (bytes_per_ms, gap_ms) in [(7, 20), (30, 5), (150, 1)] {
            let sent = call(bytes_per_ms, gap_ms, None);
            let oldest_ms = sent.ages_ms.iter().max().unwrap();
            assert!(*oldest_ms <= QUEUE_AGE_MS_MAX, "{bytes_per_ms}: {oldest_ms}");
            assert!(
                sent.bytes > bytes_per_ms * 9_500,
                "{bytes_per_ms}: {}",
                sent.bytes
            );
        }
    }

    #[test]
    fn a_replay_takes_the_rest_of_the_path_and_costs_the_call_no_frame() {
        let sent = call(250, 20, Some(28_000));
        assert!(sent.ages_ms.len() >= 440, "{}", sent.ages_ms.len());
        assert!(sent.ages_ms.iter().all(|age_ms| *age_ms <= QUEUE_AGE_MS_MAX));
        assert!(sent.durable_bytes > 2_300_000, "{}", sent.durable_bytes);
    }

    #[test]
    fn durable_messages_advance_beside_a_call_that_exceeds_the_path() {
        let sent = call(30, 2, Some(300));
        assert!(sent.durable_bytes >= 15 * 300, "{}", sent.durable_bytes);
        assert!(sent.durable_bytes < sent.bytes / 4, "{}", sent.durable_bytes);
    }

    #[test]
    fn a_short_answer_that_has_waited_goes_before_media_and_costs_no_frame() {
        let (mut limit, mut outbox) = (UnsentLimit::new(MonoTime::ZERO), Outbox::default());
        outbox.push_media(MonoTime::ZERO, framed(&[1; 200]).bytes);
        outbox.push(framed(&[2; 10]));
        outbox.push(framed(&[3; 1000]));
        let mut order_at = |now| {
            assert_eq!(limit.before_write(&mut outbox, now), Drops::NONE);
            limit.after_write(&outbox, now);
            Vec::from_iter(outbox.pieces().map(|piece| piece[5]))
        };
        assert_eq!(order_at(MonoTime::ZERO), [1, 2, 3]);
        assert_eq!(order_at(MonoTime::from_ms(ANSWER_WAIT_MS)), [2, 1, 3]);
    }

    #[test]
    fn the_quantum_follows_the_path_down_and_up() {
        let mut limit = UnsentLimit::new(MonoTime::ZERO);
        let mut run = |times_ms: std::ops::Range<u64>, bytes, is_blocked| {
            times_ms
                .map(MonoTime::from_ms)
                .for_each(|now| limit.sent(bytes, is_blocked, now));
            (limit.quantum_bytes, limit.wait_ms)
        };
        assert_eq!(run(0..1000, 10, false), (QUANTUM_BYTES_USUAL, 0));
        assert_eq!(run(1000..2000, 200, true), (5000, 50));
        assert_eq!(run(2000..5000, 0, true), (QUANTUM_BYTES_MIN, 100));
        assert_eq!(run(5000..7000, 10, false), (QUANTUM_BYTES_USUAL, 0));
        assert_eq!(run(7000..7100, 100_000, true).0, QUANTUM_BYTES_MAX);
    }

    #[test]
    fn a_quantum_splits_only_long_pieces_and_skips_none() {
        let lens = |pieces: &[usize], bytes_max| {
            let pieces = pieces.iter().map(|len| &[0_u8; 5000][..*len]);
            let mut taken = quantum(pieces, bytes_max).map(<[u8]>::len);
            let lens = Vec::from_iter(&mut taken);
            assert_eq!(taken.next(), None);
            lens
        };
        assert_eq!(lens(&[200, 200, 300, 10], 600), [200, 200]);
        assert_eq!(lens(&[1500, 10], 600), [1500]);
        assert!(lens(&[200, 10], 0).is_empty());
        assert_eq!(lens(&[200, 5000, 10], 600), [200, 400]);
        assert_eq!(lens(&[200, 5000, 10], usize::MAX), [200, 5000, 10]);
    }

    /// Whether writes of durable messages, of so many bytes at this interval for a second, limit a sender whose pings
    /// are late.
    fn limits(bytes: usize, gap_ms: usize) -> bool {
        let mut limit = UnsentLimit::new(MonoTime::ZERO);
        limit.unconfirmed.pinged(0, MonoTime::ZERO);
        limit.unconfirmed.answer_oldest(MonoTime::from_ms(40));
        limit.unconfirmed.pinged(0, MonoTime::from_ms(500));
        for now in (1000..2000).step_by(gap_ms).map(MonoTime::from_ms) {
            limit.unconfirmed.note_media(now);
            limit.wrote_durable(bytes, now);
        }
        limit.unconfirmed.is_holding()
    }

    #[test]
    fn a_late_answer_limits_a_download_but_neither_chat_nor_single_messages() {
        assert!(limits(1400, 20));
        assert!(!limits(500, 50));
        assert!(!limits(300_000, 400));
    }
}
