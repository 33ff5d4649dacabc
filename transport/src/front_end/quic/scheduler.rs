//! Holds back the output of a QUIC connection that takes part in a voice or video call, until it can be sent. Data that
//! has been *handed over* to quinn-proto (the library) can no longer be dropped when it grows too old.
//!
//! | Module | Its part |
//! | --- | --- |
//! | [`datagrams`] | Datagrams wait here, and are handed over about a packet at a time. |
//! | [`budgets`] | From the first MEDIA frame on, streams hand over only what the path carries in a short time. |
//! | [`elastic`], [`path_model`] | Video and downloads hand over only what keeps the queue in the network short. |
//! | [`silence`] | After a probe timeout, nothing is handed over until the peer acknowledges a packet. |
//! | [`slow_path`] | On a very slow path, the congestion window is capped, unless there is video. |
//! | [`video`] | A connection carries video from its first marked frame until long after its last. |
//!
//! Nothing is handed over either while too many bytes are [unconfirmed](Unconfirmed), if they are known to fill a queue
//! in the network. The congestion controller would keep that queue full.

mod budgets;
mod datagrams;
mod elastic;
mod path_model;
mod silence;
mod slow_path;
mod video;

pub(super) use budgets::Class;

use super::quinn_internals::hooks::{Observed, observe, with_window_max};
use super::quinn_internals::round_trip::Acknowledgement;
use super::repeats::Call;
use crate::clock;
use crate::limits::unsent::UnsentLimit;
use budgets::Budgets;
use bytes::Bytes;
use datagrams::Datagrams;
use drover_engine::core::outbox::Outbox;
use drover_media::time::MonoTime;
use drover_media::{Drops, MediaQueue, Reason, Unconfirmed};
use elastic::Elastic;
use quinn_proto::{Connection, PathStats, Transmit};
use silence::Silence;
use slow_path::SlowPath;
use std::mem;
use std::time::{Duration, Instant};
use video::Video;

/// What a stream may pass to quinn-proto now.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    /// The bytes of any kind.
    pub(super) bytes: usize,
    /// The bytes of video and of stored messages. Those are [`elastic`], and never get more.
    pub(super) video_bytes: usize,
    pub(super) stored_bytes: usize,
}

impl Budget {
    /// The budget of a connection without a scheduler.
    pub(super) const UNLIMITED: Self = Self {
        bytes: usize::MAX,
        video_bytes: usize::MAX,
        stored_bytes: usize::MAX,
    };

    /// The bytes that may be taken from a queue of media that begins with `speech_bytes`, and goes on with video.
    pub(super) fn of_media(self, speech_bytes: usize) -> usize {
        self.video_bytes.max(speech_bytes).min(self.bytes)
    }
}

/// Limits how much of a QUIC connection's output is passed to quinn-proto at a time, and queues its datagrams until
/// then. A connection gets a scheduler with its first datagram or MEDIA frame.
pub(super) struct SendScheduler {
    limit: UnsentLimit,
    datagrams: Datagrams,
    /// The datagrams that were dropped since the last [`Self::push`].
    shed_datagrams: Drops,
    budgets: Budgets,
    pub(super) elastic: Elastic,
    silence: Silence,
    slow_path: SlowPath,
    video: Video,
    /// Whether the congestion window is capped if the path proves slow.
    caps_slow_path: bool,
    /// Whether quinn-proto has data that the congestion window or pacing keeps it from sending.
    is_blocked: bool,
    /// The path's statistics when quinn-proto had last built a packet.
    path: PathStats,
}

impl SendScheduler {
    /// A scheduler for a connection that gets a model of its path in a call if `models_path` is set.
    pub(super) fn new(quic: &mut Connection, models_path: bool, now: MonoTime) -> Box<Self> {
        let stats = quic.stats();
        Box::new(Self {
            limit: UnsentLimit::new(now),
            datagrams: Datagrams::new(quic.datagrams().send_buffer_space()),
            shed_datagrams: Drops::NONE,
            budgets: Budgets::unlimited(),
            elastic: Elastic::new(models_path),
            silence: Silence::new(&stats),
            slow_path: SlowPath::default(),
            video: Video::default(),
            caps_slow_path: false,
            is_blocked: false,
            path: stats.path,
        })
    }

    /// Limits from now on how much the streams may pass to quinn-proto at a time. It also lets the stream classes with
    /// a higher priority than `downloads` overtake the data that quinn-proto holds already.
    pub(super) fn limit_streams(&mut self, downloads: Class) {
        self.budgets.limit(downloads);
    }

    /// Undoes `limit_streams`, so that the streams may pass all their data to quinn-proto at once.
    pub(super) fn release_streams(&mut self) {
        self.budgets.release();
        self.elastic = Elastic::new(false);
        self.limit.unconfirmed = Unconfirmed::default();
    }

    pub(super) fn limits_streams(&self) -> bool {
        self.budgets.are_limited()
    }

    /// Caps the congestion window from now on if the path proves slow. That is for media on a stream, where a lost
    /// packet delays the frames behind it.
    pub(super) fn cap_slow_path(&mut self) {
        self.caps_slow_path = true;
    }

    /// Undoes [`Self::cap_slow_path`].
    pub(super) fn uncap_slow_path(&mut self) {
        self.caps_slow_path = false;
        self.slow_path.lift_cap();
    }

    #[cfg(test)]
    pub(super) fn caps_slow_path(&self) -> bool {
        self.caps_slow_path
    }

    /// Notes that a frame of marked video is to be sent. A path that carries video never counts as slow.
    ///
    /// The end of an outage looks like a slow path, and so does a queue that another flow has filled: little is sent,
    /// packets are lost, and the round trip is long. The cap on the congestion window then holds the rate down, and so
    /// confirms itself. A video would stay frozen on a path that can carry it.
    pub(super) fn carry_video(&mut self, quic: &Connection, now: MonoTime) {
        self.video.offer(quic, now);
        self.slow_path.lift_cap();
    }

    /// Whether video waits while the model applies. The congestion window is then not in full use, though it could be.
    pub(super) fn does_video_wait_for_model(&self) -> bool {
        self.video.is_queued() && self.elastic.has_model()
    }

    /// The call that the connection receives at this time, if any.
    pub(super) fn call(&self, now: MonoTime) -> Option<Call> {
        if self.video.is_running(now) {
            Some(Call::Video)
        } else {
            self.limit.unconfirmed.is_in_call(now).then_some(Call::Voice)
        }
    }

    /// The path's statistics after the last packets that [`Self::transmit`] has returned.
    pub(super) fn path(&self) -> &PathStats {
        &self.path
    }

    /// Whether some class of streams has used up its budget, so that its streams may be waiting for a new one.
    pub(super) fn is_spent(&self) -> bool {
        self.budgets.is_spent_from(Class::Media) || self.elastic.is_holding()
    }

    /// Whether output is held back until the peer acknowledges something. An incoming acknowledgement must then be
    /// handled at once.
    pub(super) fn is_shut(&self) -> bool {
        self.wait(false).is_some()
    }

    /// Why the scheduler [holds output back](Self::is_shut), if it does. `is_capped` says whether the cap for slow
    /// paths applies.
    fn wait(&self, is_capped: bool) -> Option<Reason> {
        if self.silence.is_silent() {
            Some(Reason::Outage)
        } else if self.limit.unconfirmed.is_holding() {
            Some(Reason::Unconfirmed)
        } else if self.is_blocked {
            Some(if is_capped {
                Reason::SlowPath
            } else {
                Reason::Window
            })
        } else {
            None
        }
    }

    /// When output that a pause or the model holds back must leave, even if no further frame or packet comes.
    pub(super) fn due_at(&self) -> Option<MonoTime> {
        let pause_due_at = self.limit.unconfirmed.pause_due_at();
        pause_due_at.into_iter().chain(self.elastic.resume_at()).min()
    }

    /// The bytes that streams of this class may pass to quinn-proto now.
    pub(super) fn budget(&self, class: Class) -> Budget {
        let bytes = self.budgets.of(class, &self.limit.unconfirmed);
        Budget {
            bytes,
            video_bytes: bytes.min(self.elastic.video_budget()),
            stored_bytes: bytes.min(self.elastic.stored_budget()),
        }
    }

    /// Notes that a stream of this class has passed bytes to quinn-proto, and whether they are of stored messages.
    pub(super) fn spend(&mut self, class: Class, bytes: usize, is_stored: bool) {
        self.budgets.spend(class, bytes, &mut self.limit);
        self.elastic.spend(bytes, is_stored);
    }

    /// Whether streams that had to wait may write again, since the last call.
    pub(super) fn take_renewed(&mut self) -> bool {
        self.budgets.take_renewed()
    }

    /// Notes that a MEDIA frame is to be sent, which prolongs the call. Unconfirmed bytes are limited only during a call.
    pub(super) fn note_media(&mut self, now: MonoTime) {
        self.limit.unconfirmed.note_media(now);
    }

    /// [Notes](UnsentLimit::note_shed) MEDIA frames that a queue has dropped.
    pub(super) fn note_shed(&mut self, shed: &mut Drops, now: MonoTime) {
        self.limit.note_shed(shed, now);
    }

    /// Notes that the shard puts off the connection's packets. An earlier wait keeps the blame, since it would go on anyway.
    pub(super) fn note_overload(&mut self) {
        self.limit.waits_for.get_or_insert(Reason::Overload);
    }

    /// Queues a datagram. Returns those that were dropped since the last call, because they were too many or too old.
    pub(super) fn push(&mut self, datagram: Bytes, now: MonoTime) -> Drops {
        self.expire_datagrams(now);
        let displaced = self.datagrams.push(datagram, now);
        self.note_shed_datagrams(Drops::of(Reason::QueueFull, displaced), now);
        mem::take(&mut self.shed_datagrams)
    }

    /// Drops the datagrams that would be too old when they reach the network.
    fn expire_datagrams(&mut self, now: MonoTime) {
        let expired = self.datagrams.expire(self.limit.departs_at(now));
        self.note_shed_datagrams(Drops::of(Reason::TooOld, expired), now);
    }

    fn note_shed_datagrams(&mut self, mut shed: Drops, now: MonoTime) {
        self.limit.note_shed(&mut shed, now);
        self.shed_datagrams += shed;
    }

    /// Passes about one packet's worth of waiting datagrams to quinn-proto. Returns whether any left the queue.
    fn hand_over(&mut self, quic: &mut Connection, now: MonoTime) -> bool {
        self.expire_datagrams(now);
        let quantum_bytes = self.limit.quantum_bytes();
        let unconfirmed = &mut self.limit.unconfirmed;
        if self.budgets.unconfirmed_of(Class::Media, unconfirmed) == 0 {
            return false;
        }

        let mut has_handed_over = false;
        while let Some(bytes) = self
            .datagrams
            .hand_over_one(quic, quantum_bytes, &mut self.shed_datagrams)
        {
            self.budgets.note_unconfirmed(Class::Media, bytes, unconfirmed);
            has_handed_over = true;
        }
        has_handed_over
    }

    /// Prepares a write to the streams. Drops the MEDIA frames of `outbox` and of the media stream's `queue` that would be
    /// too old when they reach the network.
    pub(super) fn before_write(
        &mut self,
        quic: &mut Connection,
        outbox: &mut Outbox,
        queue: Option<&mut MediaQueue>,
        now: MonoTime,
    ) -> Drops {
        let mut shed = self.limit.before_write(outbox, now);
        if let Some(queue) = queue
            && (!queue.is_empty() || queue.has_video())
        {
            self.note_media(now);
            shed += self.limit.expire(queue, now);
        }

        self.ask_for_confirmation(quic, now);
        self.elastic.refresh(quic, now);
        shed
    }

    /// Notes a write of `bytes` to the streams. `did_groups_wait` says whether a group's stream had output before it, and
    /// `do_stored_wait` whether any stream still has stored messages.
    pub(super) fn after_write(
        &mut self,
        outbox: &Outbox,
        queue: Option<&MediaQueue>,
        bytes: usize,
        did_groups_wait: bool,
        do_stored_wait: bool,
        now: MonoTime,
    ) {
        self.video
            .set_queued(outbox.has_video() || queue.is_some_and(MediaQueue::has_video));
        self.elastic.set_waiting(self.video.is_queued(), do_stored_wait);
        if did_groups_wait || self.limit.had_durable() {
            self.limit.wrote_durable(bytes, now);
        }
        self.limit.after_write(outbox, now);
    }

    /// Holds back new output until the peer acknowledges a packet, as after a probe timeout.
    pub(super) fn fall_silent(&mut self) {
        self.silence.begin();
    }

    /// Updates the scheduler with what a received packet has acknowledged, and the smoothed round trips before and after it.
    pub(super) fn receive(&mut self, seen: Observed, round_trip_before: Duration, round_trip: Duration) {
        if seen.has_acknowledged {
            self.silence.end();
        }
        if let Some(acknowledgement) = Acknowledgement::of(seen, round_trip_before, round_trip) {
            self.elastic
                .note_acknowledgement(acknowledgement, self.video.is_carried());
        }
        // quinn-proto looks for losses after it has reported the bytes in flight.
        self.elastic.note_losses(seen.lost_bytes);

        let unconfirmed = &mut self.limit.unconfirmed;
        if unconfirmed.awaits_answer()
            && let Some(packet) = seen.acknowledged
        {
            unconfirmed.answer_until(clock::mono(packet.sent), clock::mono(packet.at));
        }
    }

    /// Queues a PING if one is due, whose acknowledgement will confirm that the output before it has arrived. Called
    /// before any output is passed to quinn-proto.
    fn ask_for_confirmation(&mut self, quic: &mut Connection, now: MonoTime) {
        let unconfirmed = &mut self.limit.unconfirmed;
        unconfirmed.advance(now);
        if unconfirmed.wants_ping(now) {
            quic.ping();
            unconfirmed.pinged(0, now);
        }
        self.budgets.note_holding(unconfirmed.is_holding());
    }

    /// Passes waiting datagrams to quinn-proto, unless the peer is silent or streams are due to go first, and then
    /// calls [`Connection::poll_transmit`]. Once quinn-proto has sent everything, the streams may pass it more data.
    pub(super) fn transmit(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit> {
        let mono = clock::mono(now);
        self.video.advance(quic, mono);
        self.elastic.before_packets(now);
        self.ask_for_confirmation(quic, mono);

        // Streams get a new budget only when quinn-proto has sent everything, which a steady supply of datagrams
        // would prevent for ever. So datagrams pause for streams that wait for one, but voice does not pause for video.
        let first_class = if self.video.is_carried() {
            Class::Control
        } else {
            Class::Media
        };
        if !self.silence.is_silent() && !self.budgets.awaits_renewal_from(first_class) {
            self.hand_over(quic, mono);
        }

        loop {
            let window_max = self.slow_path.window_max(quic, self.limit.bytes_per_s(), mono);
            // quinn-proto owns the congestion controller, so these two wrappers reach it through a thread-local.
            let (transmit, seen) =
                observe(|| with_window_max(window_max, || quic.poll_transmit(now, segments, buffer)));
            // quinn-proto asks for the congestion window only if it has data to send. If it asked and built no packet,
            // the window or pacing holds that data back.
            self.is_blocked = transmit.is_none() && seen.has_asked_window;
            let bytes = transmit.as_ref().map_or(0, |transmit| transmit.size);
            // `limit` measures the path's rate and how long output is blocked, so it is told even if nothing was sent.
            self.limit.sent(bytes, self.is_shut(), mono);
            self.limit.waits_for = self.wait(window_max < u64::MAX);

            if transmit.is_some() {
                self.note_packets(quic, bytes, seen.has_asked_window, now, mono);
                return transmit;
            }
            if self.is_shut() || self.budgets.awaits_packet() {
                return None;
            }

            // quinn-proto has sent everything.
            self.budgets.renew(self.limit.quantum_bytes());
            if self
                .elastic
                .renew(quic, self.limit.unconfirmed.is_in_call(mono), mono)
            {
                self.budgets.note_renewed();
            }
            if !self.hand_over(quic, mono) {
                return None;
            }
        }
    }

    /// Checks for a probe timeout and for losses, and adjusts the budgets, after quinn-proto has built packets of
    /// `bytes` in all. `has_asked_window` says whether it consulted the congestion window for them.
    fn note_packets(
        &mut self,
        quic: &Connection,
        bytes: usize,
        has_asked_window: bool,
        now: Instant,
        mono: MonoTime,
    ) {
        let stats = quic.stats();
        self.silence.note_packets(&stats, has_asked_window);

        let lost = stats.path.lost_packets - self.path.lost_packets;
        self.path = stats.path;
        self.elastic.note_packets(bytes, has_asked_window, now);

        let has_overflowed = self
            .slow_path
            .note_losses(quic, lost, self.limit.bytes_per_s(), mono);
        if has_overflowed && self.caps_slow_path && !self.video.is_carried() {
            self.slow_path.cap(mono);
            self.limit.shrink();
        }

        if self.silence.is_silent() {
            self.budgets.withdraw();
        } else {
            self.budgets.note_packets(bytes, self.limit.quantum_bytes());
        }
    }
}
