//! Holds back the output of a QUIC connection that takes part in a voice or video call, until it can be sent. Data that
//! has been *handed over* to quinn-proto (the library) can no longer be dropped when it grows too old.
//!
//! Datagrams wait here, and are handed over about a packet at a time. From the first MEDIA frame on, the streams may
//! hand over one [portion](crate::limits::unsent), which is what the path carries in a short time, whenever the library
//! has sent everything.
//!
//! After a probe timeout, nothing is handed over until the peer acknowledges a packet: the data might have to wait for
//! the next probe, and probes come at ever longer intervals. Nothing is handed over either while too many bytes are
//! *unconfirmed*, which means that the peer has not answered a ping sent after them. That shows a queue in the network,
//! which the congestion controller would fill.

use super::window_floor::{observe, with_window_max};
use crate::clock;
use crate::limits::unsent::UnsentLimit;
use bytes::Bytes;
use drover_media::internal::Unconfirmed;
use drover_media::limits::LANE_AGE_MS_MAX;
use quinn_proto::{Connection, Transmit};
use std::collections::VecDeque;
use std::mem;
use std::time::{Duration, Instant};

/// The most bytes of datagrams that quinn-proto holds at a time. They fill more than one packet, but fit in the two
/// probe packets that QUIC sends after a probe timeout.
const HANDED_BYTES_MAX: usize = 2000;
/// What higher-priority streams send is also deducted from the allowance of each lower [`Class`]. So that media cannot
/// starve the other streams, that deduction leaves at least 1/`RESERVED_SHARE` of a full allowance. A full allowance,
/// or *portion*, is what the path carries in a short time.
const RESERVED_SHARE: usize = 8;
/// Output is held back while too many sent bytes still await the peer's confirmation. A download can use up that limit
/// alone, which must not silence a voice call. Streams of a higher [`Class`] than the download may therefore exceed the
/// limit by as much as the download has sent, but by no more than this.
const CREDIT_BYTES_MAX: usize = 4096;

/// A path can count as slow only if it carries less than this rate, lost packets included. The gate bounds the bytes in
/// flight on a slow path. Such a path holds very few packets, and a congestion controller counts in full-sized packets,
/// so it would keep overflowing the path's queue. Media on a stream would then wait for one retransmission after
/// another.
const SLOW_BYTES_PER_S: u64 = 40_000;
/// Two packet losses within this time show that a slow path's queue has overflowed. A loss counts only if the queueing
/// delay is at least [`SLOW_QUEUE_MS`].
const OVERFLOW_MS: u64 = 500;
/// How long a path counts as slow after its queue has overflowed. Meanwhile streams hand quinn-proto only small
/// portions, and the bytes in flight are bounded. The bound is what the path carries in a round trip plus
/// [`SLOW_FLIGHT_MS`], and at least [`SLOW_FLIGHT_BYTES_MIN`].
const SLOW_FOR_MS: u64 = 5_000;
/// The queueing delay from which a loss counts as an overflow of the path.
const SLOW_QUEUE_MS: u64 = 40;
/// A slow path may have as many bytes in flight as it carries in a round trip plus this time, which covers a delayed
/// acknowledgement.
const SLOW_FLIGHT_MS: u64 = 70;
/// The lowest bound on the bytes in flight on a slow path.
const SLOW_FLIGHT_BYTES_MIN: u64 = 700;
/// With more bytes than this in flight, the peer acknowledges at once, so no margin for a delayed acknowledgement is
/// needed. Above this size, the bound on a slow path's bytes in flight therefore uses [`SLOW_QUEUE_MS`] in place of the
/// longer [`SLOW_FLIGHT_MS`], which would overflow a short queue.
const PROMPT_ACK_BYTES: u64 = 1600;
/// The time after an overflow in which its lost packets are sent again. The tighter bound that [`PROMPT_ACK_BYTES`]
/// describes begins only afterwards.
const REPAIR_MS: u64 = 2_000;

/// The kinds of stream, from the highest priority to the lowest. All streams of a class share one allowance of bytes
/// that they may pass to quinn-proto.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Class {
    Media,
    Control,
    Groups,
}

/// Limits how much of a QUIC connection's output is passed to quinn-proto at a time, and queues its datagrams until
/// then. A connection gets a gate with its first datagram or MEDIA frame.
pub(super) struct Gate {
    pub(super) limit: UnsentLimit,
    /// The datagrams that wait, each with the time at which it was queued.
    datagrams: VecDeque<(u64, Bytes)>,
    datagram_bytes: usize,
    /// The free space in quinn-proto's datagram buffer when that buffer is empty. It is also the limit on
    /// `datagram_bytes`.
    buffer_bytes: usize,
    /// The number of datagrams that were dropped since the last [`Self::take_shed`].
    shed: usize,
    /// The bytes that the streams of each [`Class`] may still pass to quinn-proto. `None` while the streams are not
    /// limited.
    allowances: Option<[usize; 3]>,
    /// Media travels on a stream, where a lost packet delays the frames behind it.
    pub(super) has_stream_media: bool,
    /// The number of highest-priority classes that may overtake an earlier download. When the limit on the streams
    /// begins, quinn-proto may still hold much of a download. Allowances are normally renewed only after it has sent
    /// everything, but these classes get theirs renewed whenever packets leave. `None` once quinn-proto has sent
    /// everything.
    overtaking: Option<usize>,
    /// Set when stream data was passed to quinn-proto, until it has built the next packet.
    awaits_packet: bool,
    /// Set when streams that had to wait may write again. The link clears it, and reports the connection as writable.
    pub(super) is_renewed: bool,
    /// Whether quinn-proto has data that the congestion window or pacing keeps it from sending.
    is_blocked: bool,
    /// Set when a probe timeout has made quinn-proto send a probe, until the peer acknowledges a packet. No new output
    /// is passed on meanwhile.
    is_silent: bool,
    counts: Counts,
    /// Whether, at the last check, output was held back because the peer had not confirmed enough of the earlier
    /// output.
    was_holding: bool,
    /// The highest-priority class that may carry a download: `Groups` if the connection has group streams, and
    /// otherwise `Control`.
    downloads: Class,
    /// The bytes by which the classes above `downloads` may currently exceed the limit on unconfirmed output. See
    /// [`CREDIT_BYTES_MAX`].
    credit_bytes: usize,
    /// When a packet was last lost while the round-trip time showed a queue on the path.
    lost_at_ms: Option<u64>,
    /// The time until which the path counts as [slow](SLOW_BYTES_PER_S).
    slow_until_ms: u64,
    slow_since_ms: u64,
}

/// A snapshot of a connection's packet and frame counters. Comparing two shows what was sent or lost in between.
struct Counts {
    /// The number of ack-eliciting frames sent, counting only the kinds that a probe packet may consist of.
    eliciting_frames: u64,
    mtu_probes: u64,
    lost_packets: u64,
}

impl Counts {
    fn of(quic: &Connection) -> Self {
        let stats = quic.stats();
        let sent = stats.frame_tx;
        Self {
            eliciting_frames: sent.stream + sent.datagram + sent.ping + sent.immediate_ack,
            mtu_probes: stats.path.sent_plpmtud_probes,
            lost_packets: stats.path.lost_packets,
        }
    }
}

/// The memory that a waiting datagram takes.
fn cost(datagram: &Bytes) -> usize {
    size_of::<(u64, Bytes)>() + datagram.len()
}

impl Gate {
    pub(super) fn new(quic: &mut Connection, now_ms: u64) -> Box<Self> {
        Box::new(Self {
            limit: UnsentLimit::new(now_ms),
            datagrams: VecDeque::new(),
            datagram_bytes: 0,
            buffer_bytes: quic.datagrams().send_buffer_space(),
            shed: 0,
            allowances: None,
            has_stream_media: false,
            overtaking: None,
            awaits_packet: false,
            is_renewed: false,
            is_blocked: false,
            is_silent: false,
            counts: Counts::of(quic),
            was_holding: false,
            downloads: Class::Groups,
            credit_bytes: 0,
            lost_at_ms: None,
            slow_until_ms: 0,
            slow_since_ms: 0,
        })
    }

    /// Limits from now on how much the streams may pass to quinn-proto at a time. The classes with a higher priority
    /// than `downloads` are sent before whatever quinn-proto holds already.
    pub(super) fn limit_streams(&mut self, downloads: Class) {
        if self.allowances.is_none() {
            self.allowances = Some([0; 3]);
            self.overtaking = Some(downloads as usize);
            self.downloads = downloads;
        }
    }

    /// Ends the limit on the streams, so that they may pass all their data to quinn-proto.
    pub(super) fn release_streams(&mut self) {
        self.allowances = None;
        self.overtaking = None;
        self.limit.unconfirmed = Unconfirmed::default();
    }

    pub(super) fn limits_streams(&self) -> bool {
        self.allowances.is_some()
    }

    /// Whether some class of streams has used up its allowance, so that its streams may be waiting for a new one.
    pub(super) fn is_spent(&self) -> bool {
        self.allowances.is_some_and(|allowances| allowances.contains(&0))
    }

    /// Whether output is held back until the peer acknowledges something. An incoming acknowledgement must then be
    /// handled at once.
    pub(super) fn is_shut(&self) -> bool {
        self.is_blocked || self.is_silent || self.limit.unconfirmed.is_holding()
    }

    /// The bytes that streams of this class may pass to quinn-proto now.
    pub(super) fn allowance(&self, class: Class) -> usize {
        self.allowances
            .map_or(usize::MAX, |allowances| allowances[class as usize])
            .min(self.unconfirmed_allowance(class))
    }

    /// The bytes that this class may send under the limit on output whose arrival the peer has not confirmed. Once that
    /// limit is used up, a class with a higher priority than `downloads` may still send `credit_bytes`.
    fn unconfirmed_allowance(&self, class: Class) -> usize {
        match self.limit.unconfirmed.allowance() {
            0 if class < self.downloads => self.credit_bytes,
            allowance => allowance,
        }
    }

    /// Counts bytes that were passed to quinn-proto as not yet confirmed by the peer. If `class` may carry a download,
    /// the bytes are added to `credit_bytes`. If it has a higher priority and the limit on unconfirmed output is
    /// reached, they are deducted from `credit_bytes`.
    fn note_unconfirmed(&mut self, class: Class, bytes: usize) {
        if class >= self.downloads {
            self.credit_bytes = (self.credit_bytes + bytes).min(CREDIT_BYTES_MAX);
        } else if self.limit.unconfirmed.is_holding() {
            self.credit_bytes = self.credit_bytes.saturating_sub(bytes);
        }
        self.limit.unconfirmed.sent(bytes);
    }

    /// Deducts bytes that were passed to quinn-proto from the allowance of `class`, and from those of the classes with
    /// a lower priority.
    pub(super) fn spend(&mut self, class: Class, bytes: usize) {
        self.note_unconfirmed(class, bytes);

        let reserved = self.limit.portion_bytes() / RESERVED_SHARE;
        if let Some([own, lower @ ..]) = self.allowances.as_mut().map(|all| &mut all[class as usize..]) {
            *own = own.saturating_sub(bytes);
            for allowance in lower {
                *allowance = allowance.saturating_sub(bytes).max(reserved.min(*allowance));
            }
            self.awaits_packet |= bytes > 0;
        }
    }

    /// Queues a datagram. The oldest are dropped if too many wait.
    pub(super) fn push(&mut self, quic: &mut Connection, datagram: Bytes, now_ms: u64) {
        self.datagram_bytes += cost(&datagram);
        self.datagrams.push_back((now_ms, datagram));
        while self.datagram_bytes > self.buffer_bytes && self.pop().is_some() {
            self.shed += 1;
        }

        self.expire(now_ms);
        self.probe_if_silent(quic);
    }

    /// Queues a PING if the peer has not answered since a probe timeout. The gate holds back new output in that state.
    /// The PING is sent instead of that output, so that the relay notices just as early when the path works again.
    pub(super) fn probe_if_silent(&self, quic: &mut Connection) {
        if self.is_silent {
            quic.ping();
        }
    }

    /// How many datagrams were dropped since the last call.
    pub(super) fn take_shed(&mut self) -> usize {
        mem::take(&mut self.shed)
    }

    fn pop(&mut self) -> Option<Bytes> {
        let (_, datagram) = self.datagrams.pop_front()?;
        self.datagram_bytes -= cost(&datagram);
        Some(datagram)
    }

    /// Drops the datagrams that would be too old by the time they left.
    fn expire(&mut self, now_ms: u64) {
        let departure_ms = self.limit.departure_ms(now_ms);
        while self
            .datagrams
            .front()
            .is_some_and(|(at_ms, _)| at_ms + LANE_AGE_MS_MAX < departure_ms)
        {
            self.pop();
            self.shed += 1;
        }
    }

    /// Passes about one packet's worth of waiting datagrams to quinn-proto. Returns whether any left the queue.
    fn hand_over(&mut self, quic: &mut Connection, now_ms: u64) -> bool {
        self.expire(now_ms);
        if self.unconfirmed_allowance(Class::Media) == 0 {
            return false;
        }

        let bytes_max = self.limit.portion_bytes().min(HANDED_BYTES_MAX);
        let waiting_before = self.datagrams.len();
        while let Some((_, next)) = self.datagrams.front() {
            let held = self
                .buffer_bytes
                .saturating_sub(quic.datagrams().send_buffer_space());
            if held > 0 && held + next.len() > bytes_max {
                break;
            }

            self.note_unconfirmed(Class::Media, next.len());
            let Some(datagram) = self.pop() else { break };
            // Sending fails if the path's MTU has shrunk since the datagram was queued.
            if quic.datagrams().send(datagram, true).is_err() {
                self.shed += 1;
            }
        }
        self.datagrams.len() < waiting_before
    }

    /// Runs `handle`, which gives quinn-proto a received packet, and updates the gate with what that packet
    /// acknowledged.
    pub(super) fn receive(&mut self, handle: impl FnOnce()) {
        let ((), seen) = observe(handle);
        self.is_silent &= !seen.has_acknowledged;

        let unconfirmed = &mut self.limit.unconfirmed;
        if unconfirmed.awaits_answer()
            && let Some(packet) = seen.acknowledged
        {
            unconfirmed.answer_until(clock::mono_ms(packet.sent), clock::mono_ms(packet.at));
        }
    }

    /// Queues a PING if one is due, whose acknowledgement will confirm that the output before it has arrived. Called
    /// before any output is passed to quinn-proto.
    pub(super) fn ask_for_confirmation(&mut self, quic: &mut Connection, now_ms: u64) {
        let unconfirmed = &mut self.limit.unconfirmed;
        unconfirmed.advance(now_ms);
        if unconfirmed.wants_ping(now_ms) {
            quic.ping();
            unconfirmed.pinged(0, now_ms);
        }

        let is_holding = unconfirmed.is_holding();
        self.is_renewed |= self.was_holding && !is_holding;
        self.was_holding = is_holding;
    }

    /// Passes waiting datagrams to quinn-proto if it may take them, and then calls [`Connection::poll_transmit`].
    /// Renews the streams' allowances once quinn-proto has sent everything.
    pub(super) fn transmit(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit> {
        let now_ms = clock::mono_ms(now);
        self.ask_for_confirmation(quic, now_ms);

        // Streams get a new allowance only when quinn-proto has sent everything, which a steady supply of datagrams
        // would prevent for ever. So pass on no datagrams while streams wait for an allowance. There are two
        // exceptions: quinn-proto is still sending an earlier download (`overtaking`), or output is held back because
        // the peer has not confirmed enough of it (`was_holding`).
        let do_streams_wait = self.is_spent() && self.overtaking.is_none() && !self.was_holding;
        if !self.is_silent && !do_streams_wait {
            self.hand_over(quic, now_ms);
        }

        loop {
            let window_max = self.window_max(quic, now_ms);
            let (transmit, seen) =
                observe(|| with_window_max(window_max, || quic.poll_transmit(now, segments, buffer)));
            self.is_blocked = transmit.is_none() && seen.has_asked_window;
            let bytes = transmit.as_ref().map_or(0, |transmit| transmit.size);
            self.limit.sent(bytes, self.is_shut(), now_ms);

            if transmit.is_some() {
                self.note_packets(quic, bytes, seen.has_asked_window, now_ms);
                return transmit;
            }
            if self.is_shut() || self.awaits_packet {
                return None;
            }

            // quinn-proto has sent everything, so every class of streams gets its full allowance again.
            self.overtaking = None;
            self.renew(usize::MAX, usize::MAX);
            if !self.hand_over(quic, now_ms) {
                return None;
            }
        }
    }

    /// The bound on the congestion window, which only a slow path has.
    fn window_max(&self, quic: &Connection, now_ms: u64) -> u64 {
        if now_ms >= self.slow_until_ms {
            return u64::MAX;
        }

        let round_trip_ms = quic.min_rtt().as_millis() as u64;
        let bytes_with = |extra_ms: u64| self.limit.bytes_per_s() * (round_trip_ms + extra_ms) / 1000;
        let least = bytes_with(SLOW_FLIGHT_MS).clamp(SLOW_FLIGHT_BYTES_MIN, PROMPT_ACK_BYTES);
        let is_repairing = now_ms < self.slow_since_ms + REPAIR_MS;
        let extra_ms = if is_repairing {
            SLOW_FLIGHT_MS
        } else {
            SLOW_QUEUE_MS
        };
        let flight = bytes_with(extra_ms).max(least);

        // Add one MTU, because quinn-proto sends nothing unless the window has room for a full packet.
        flight + u64::from(quic.current_mtu())
    }

    /// Decides from the newly lost `packets` and the queueing delay whether the path counts as slow.
    fn note_losses(&mut self, quic: &Connection, packets: u64, now_ms: u64) {
        let is_slow = now_ms < self.slow_until_ms;
        if packets == 0 && !is_slow {
            return;
        }
        let do_packets_queue = quic.rtt() >= quic.min_rtt() + Duration::from_millis(SLOW_QUEUE_MS);
        if !do_packets_queue {
            return;
        }

        if is_slow && self.limit.bytes_per_s() < SLOW_BYTES_PER_S {
            // Packets still wait in the path's queue, which would overflow as soon as the congestion window was no
            // longer bounded. So keep treating the path as slow.
            self.slow_until_ms = now_ms + SLOW_FOR_MS;
        }
        if packets == 0 {
            return;
        }

        let is_repeated = self
            .lost_at_ms
            .replace(now_ms)
            .is_some_and(|at_ms| now_ms < at_ms + OVERFLOW_MS);
        if (packets > 1 || is_repeated)
            && self.has_stream_media
            && self.limit.bytes_per_s() < SLOW_BYTES_PER_S
        {
            if !is_slow {
                self.slow_since_ms = now_ms;
            }
            self.slow_until_ms = now_ms + SLOW_FOR_MS;
            self.limit.shrink();
        }
    }

    /// Updates the gate after the library has built packets of `bytes` in all.
    fn note_packets(&mut self, quic: &Connection, bytes: usize, has_asked_window: bool, now_ms: u64) {
        let before = mem::replace(&mut self.counts, Counts::of(quic));

        // Detect a probe timeout. quinn-proto consults the congestion window before it sends frames that call for an
        // ACK, except in a probe packet. So such frames without that check show a probe. Probes of the path's MTU skip
        // the check too, but are no sign of a timeout, and are excluded.
        self.is_silent |= !has_asked_window
            && self.counts.eliciting_frames > before.eliciting_frames
            && self.counts.mtu_probes == before.mtu_probes;
        self.note_losses(quic, self.counts.lost_packets - before.lost_packets, now_ms);
        self.awaits_packet = false;

        if self.is_silent
            && let Some(allowances) = &mut self.allowances
        {
            *allowances = [0; 3];
        }
        if !self.is_silent
            && let Some(classes) = self.overtaking
        {
            // The classes that overtake an earlier download may write half as many bytes as were just sent, so that
            // they build no queue of their own in quinn-proto.
            self.renew(classes, bytes / 2);
        }
    }

    /// Adds `bytes` to the allowance of each of the `classes` highest-priority classes. No allowance grows beyond one
    /// *portion*, which is what the path carries in a short time.
    fn renew(&mut self, classes: usize, bytes: usize) {
        for allowance in self.allowances.iter_mut().flatten().take(classes) {
            self.is_renewed |= *allowance == 0;
            *allowance = allowance.saturating_add(bytes).min(self.limit.portion_bytes());
        }
    }
}
