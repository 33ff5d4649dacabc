//! Holds a connection's *elastic* output, which is its video and its downloads, to what the [`PathModel`] allows during a call.
//! Chat and other stored messages count as downloads. Speech and a few short answers never ask the model.

use super::path_model::PathModel;
use crate::clock;
use crate::front_end::quic::quinn_internals::round_trip::Acknowledgement;
use drover_media::time::MonoTime;
use quinn_proto::Connection;
use std::time::Instant;

/// The model is kept for this long after a call's last frame, so that the first words after a pause are in time too.
const KEPT_MS: u64 = 30_000;
/// A [suspended](Elastic::suspend) connection has no model for this long.
const SUSPENDED_MS: u64 = 1_000;
/// Stored messages may always have so many bytes in this time, because speech that fills a path would otherwise keep the
/// model from allowing any chat. That is about 20 kbit/s. With more, a download would keep a slow path from draining.
const RESERVE_BYTES: usize = 400;
const RESERVE_MS: u64 = 150;
/// The most of that reserve that can be saved up.
const RESERVE_BYTES_MAX: usize = 1200;
/// The most bytes of a full packet that are not stream data: its header, its tag, and the head of a STREAM frame.
const PACKET_OVERHEAD_BYTES: usize = 44;

/// The limit on one connection's elastic output.
pub(in crate::front_end::quic) struct Elastic {
    /// `None` outside a call, and until quinn-proto has sent what it held when the call began.
    model: Option<PathModel>,
    /// The connection gets no model before this time.
    barred_until: MonoTime,
    kept_until: MonoTime,
    /// The bytes that may be handed over now.
    budget: usize,
    /// The bytes that were handed over and are in no packet yet, so that the model does not know of them.
    unsent_bytes: usize,
    /// What is left of the [reserve](RESERVE_BYTES), and when it last grew.
    reserve_bytes: usize,
    reserve_grew_at: MonoTime,
    /// Whether the last write has left video queued, and stored messages.
    does_video_wait: bool,
    do_stored_wait: bool,
    /// When the model lets waiting output go on. `None` unless only the model holds it back.
    resume_at: Option<MonoTime>,
}

impl Elastic {
    /// A limit that holds nothing back yet, and never does unless it `is_enabled`.
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            model: None,
            barred_until: if is_enabled { MonoTime::ZERO } else { MonoTime::MAX },
            kept_until: MonoTime::ZERO,
            budget: usize::MAX,
            unsent_bytes: 0,
            reserve_bytes: 0,
            reserve_grew_at: MonoTime::ZERO,
            does_video_wait: false,
            do_stored_wait: false,
            resume_at: None,
        }
    }

    pub(in crate::front_end::quic) fn has_model(&self) -> bool {
        self.model.is_some()
    }

    /// The bytes of video that may be handed over now.
    pub(super) fn video_budget(&self) -> usize {
        self.budget
    }

    /// The bytes of stored messages that may be handed over now.
    pub(super) fn stored_budget(&self) -> usize {
        self.budget.max(self.reserve_bytes)
    }

    /// Whether elastic output waits, and has no budget.
    pub(in crate::front_end::quic) fn is_holding(&self) -> bool {
        (self.does_video_wait && self.budget == 0) || (self.do_stored_wait && self.stored_budget() == 0)
    }

    /// When the connection has to write again, even if no acknowledgement comes.
    pub(in crate::front_end::quic) fn resume_at(&self) -> Option<MonoTime> {
        self.resume_at
    }

    /// Drops the model, because the path has changed. The next one starts afresh.
    pub(in crate::front_end::quic) fn forget_path(&mut self) {
        self.model = None;
    }

    /// Drops the model for a moment, because the shard is saturated. Acknowledgements that it reads late look like a
    /// queue, and the model's timers would add to its load.
    pub(in crate::front_end::quic) fn suspend(&mut self, now: MonoTime) {
        self.model = None;
        self.barred_until = self.barred_until.max(now + SUSPENDED_MS);
    }

    /// Asks the model for the budget before a write.
    pub(super) fn refresh(&mut self, quic: &Connection, now: MonoTime) {
        let Some(model) = &self.model else {
            self.budget = usize::MAX;
            return;
        };

        // Only whole packets are handed over, or each small budget would cost a packet's header.
        let packet_bytes = usize::from(quic.current_mtu()) - PACKET_OVERHEAD_BYTES;
        let bytes = model.budget(clock::instant(now));
        let bytes = bytes.saturating_sub(self.unsent_bytes);
        self.budget = bytes.checked_next_multiple_of(packet_bytes).unwrap_or(usize::MAX);

        let periods = now.ms_since(self.reserve_grew_at) / RESERVE_MS;
        self.reserve_grew_at += periods * RESERVE_MS;
        self.reserve_bytes = (self.reserve_bytes + periods as usize * RESERVE_BYTES).min(RESERVE_BYTES_MAX);
    }

    /// Deducts stream data that was handed over. Speech takes its time on the path too.
    pub(super) fn spend(&mut self, bytes: usize, is_stored: bool) {
        if is_stored {
            self.reserve_bytes = self.reserve_bytes.saturating_sub(bytes);
        }
        if self.model.is_some() {
            self.budget = self.budget.saturating_sub(bytes);
            self.unsent_bytes += bytes;
        }
    }

    /// Notes which elastic output a write has left queued.
    pub(super) fn set_waiting(&mut self, does_video_wait: bool, do_stored_wait: bool) {
        self.does_video_wait = does_video_wait;
        self.do_stored_wait = do_stored_wait;
    }

    /// Notes that the connection is about to build packets, which may end in another wait than the model's.
    pub(super) fn before_packets(&mut self, now: Instant) {
        self.resume_at = None;
        if (self.does_video_wait || self.do_stored_wait)
            && let Some(model) = &mut self.model
        {
            model.note_waiting(now);
        }
    }

    /// Notes new packets.
    pub(super) fn note_packets(&mut self, bytes: usize, is_in_flight: bool, now: Instant) {
        self.unsent_bytes = self.unsent_bytes.saturating_sub(bytes);
        if let Some(model) = &mut self.model {
            model.sent(bytes, is_in_flight, now);
        }
    }

    /// Notes packets that were declared lost, which may be none.
    pub(in crate::front_end::quic) fn note_losses(&mut self, bytes: u64) {
        if let Some(model) = &mut self.model {
            model.lost(bytes);
        }
    }

    pub(super) fn note_acknowledgement(&mut self, acknowledgement: Acknowledgement, carries_video: bool) {
        if let Some(model) = &mut self.model {
            model.acknowledged(acknowledgement, carries_video);
        }
    }

    /// Notes that quinn-proto has sent everything, and makes or drops the model. Returns whether waiting output may go on.
    ///
    /// An earlier model could not hold back a download that quinn-proto has taken already. It would see a queue that does
    /// not drain, and stand aside.
    pub(super) fn renew(&mut self, quic: &Connection, is_in_call: bool, now: MonoTime) -> bool {
        self.unsent_bytes = 0;
        if is_in_call {
            self.kept_until = now + KEPT_MS;
        }
        if !(self.barred_until..self.kept_until).contains(&now) {
            self.model = None;
        } else if self.model.is_none() {
            self.model = Some(PathModel::new(quic.min_rtt(), clock::instant(now)));
            self.budget = 0;
        }

        if !self.is_holding() {
            return false;
        }
        let stored_budget = self.stored_budget();
        self.refresh(quic, now);
        if self.is_holding()
            && let Some(model) = &self.model
        {
            // `mono` rounds down, so add one to keep the timer from firing early.
            let opens_at = clock::mono(model.resumes_at()).max(now) + 1;
            self.resume_at = Some(opens_at.min(self.reserve_grew_at + RESERVE_MS));
        }
        self.budget > 0 || (self.do_stored_wait && self.stored_budget() > stored_budget)
    }
}
