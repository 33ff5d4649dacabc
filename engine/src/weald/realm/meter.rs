//! What a workspace has used, as counted in memory.

use super::records;
use super::refusals::{RecentRefusals, Refusals};
use crate::core::ConnId;
use bytes::Bytes;
use drover_media::Calls;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::{Generation, StoreError};
use drover_wire::id::CallId;
use hashbrown::HashMap;
use minicbor::{Decode, Encode};

/// What a workspace has used since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct Totals {
    /// Envelopes stored, without duplicates.
    #[n(0)]
    pub envelopes: u64,
    /// Bytes of all frames from the workspace's authenticated connections, and of its uploads to the relay.
    #[n(1)]
    pub bytes_in: u64,
    /// Bytes of the envelopes, handshakes, LIVE, CALL and MEDIA sent to the workspace's connections, and of its
    /// downloads from the relay.
    #[n(2)]
    pub bytes_out: u64,
    /// The time for which the workspace's calls had at least two participants, summed over the calls.
    #[n(3)]
    pub call_ms: u64,
    /// The time of the workspace's last AUTH or frame, Unix milliseconds. 0 if there was none.
    #[n(4)]
    pub last_active_ms: u64,
    #[cbor(n(5), default)]
    pub(crate) refusals: Refusals,
    /// The total length of the objects that the workspace has reserved for upload. The relay does not see uploads to an
    /// S3 bucket, so this serves as their estimate.
    #[cbor(n(6), default)]
    pub url_bytes_in: u64,
    /// Each download URL that is issued adds the length of its object to this total. The relay does not see downloads
    /// from an S3 bucket, so this serves as their estimate.
    #[cbor(n(7), default)]
    pub url_bytes_out: u64,
    /// The size of the workspace's control records when it was last measured, which is a level and not a count.
    /// Measuring reads all those records, so a list of workspaces uses this instead. Releases up to 0.13.0 skip this
    /// field when they read the totals, and drop it when they write them.
    #[n(8)]
    pub(crate) control_bytes: Option<u64>,
}

/// The engine reads totals from the store, and combines them.
impl Totals {
    pub(crate) fn stored(record: Option<Bytes>) -> Result<Self, StoreError> {
        record.map_or(Ok(Self::default()), |bytes| records::get(&bytes))
    }

    /// Applies `each` to every pair of counts, and keeps the later time of activity. The size of the control records is
    /// that of `self`, if it has one.
    pub(crate) fn combine(self, other: Self, each: fn(u64, u64) -> u64) -> Self {
        Self {
            envelopes: each(self.envelopes, other.envelopes),
            bytes_in: each(self.bytes_in, other.bytes_in),
            bytes_out: each(self.bytes_out, other.bytes_out),
            url_bytes_in: each(self.url_bytes_in, other.url_bytes_in),
            url_bytes_out: each(self.url_bytes_out, other.url_bytes_out),
            call_ms: each(self.call_ms, other.call_ms),
            last_active_ms: self.last_active_ms.max(other.last_active_ms),
            refusals: self.refusals.combine(other.refusals, each),
            control_bytes: self.control_bytes.or(other.control_bytes),
        }
    }

    /// The label of each limit, and how often it has refused the workspace's clients.
    pub fn refusals(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        self.refusals.by_label()
    }
}

/// One workspace's usage. It is kept when the realm is dropped from memory.
#[derive(Default)]
pub(crate) struct Meter {
    /// The usage that this shard has counted in memory. The workspace's totals are `base` plus this.
    pub(crate) counted: Totals,
    /// A generation of the workspace's slot, and the totals that were first read from the store in that generation.
    pub(crate) base: Option<(Generation, Totals)>,
    /// The value of `counted` at the last save that may have reached the store.
    pub(crate) submitted: Totals,
    /// Those refusals in `counted` that happened in the last minutes.
    pub(crate) recent_refusals: RecentRefusals,
    /// The last save has failed.
    pub(crate) has_failed: bool,
    /// The workspace is being deleted, so nothing is saved any more.
    pub(crate) is_closed: bool,
    /// The workspace's open calls, and whether each counts in `talking`.
    pub(crate) calls: HashMap<CallId, bool>,
    /// How many of the open calls had at least two participants when they were last counted.
    pub(crate) talking: u64,
    /// When the calls were last counted, on the monotonic clock.
    pub(crate) calls_counted_at: MonoTime,
}

impl Meter {
    /// Counts a frame from one of the workspace's connections.
    #[inline]
    pub(crate) fn received(&mut self, bytes: usize, wall: WallTime) {
        self.counted.bytes_in += bytes as u64;
        self.counted.last_active_ms = wall.as_ms();
    }

    /// The workspace's totals: those read from the store, plus the usage in `counted`. `None` until the stored ones
    /// have been read under `generation`, which is that of the workspace's cluster slot.
    pub(crate) fn totals(&self, generation: Generation) -> Option<Totals> {
        let (_, base) = self.base.filter(|(read_under, _)| *read_under == generation)?;
        Some(self.counted.combine(base, u64::saturating_add))
    }

    /// Notes the present size of the workspace's control records, so that the next save stores it.
    pub(crate) fn measured(&mut self, control_bytes: u64, generation: Generation) {
        // Showing a workspace measures it, which must not cause a write after every start. A workspace that nobody has
        // used gets no record of totals, because a restore would keep that record in place of the archive's.
        if let Some(totals) = self.totals(generation)
            && (totals.control_bytes == Some(control_bytes) || totals == Totals::default())
        {
            return;
        }
        self.counted.control_bytes = Some(control_bytes);
    }

    /// The usage that has been counted since the last save. A save whose outcome is unknown counts as done.
    pub(crate) fn unsubmitted(&self) -> Totals {
        self.counted.combine(self.submitted, u64::saturating_sub)
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        !self.is_closed && (self.has_failed || self.counted != self.submitted)
    }

    /// Adds the call time since the previous count to the usage.
    fn count_call_time(&mut self, mono: MonoTime) {
        self.counted.call_ms += self.talking * mono.ms_since(self.calls_counted_at);
        self.calls_counted_at = mono;
    }

    /// Counts the call time so far, and then the participants of one call, which somebody has joined or left.
    pub(crate) fn count_call(&mut self, calls: &Calls<ConnId>, mono: MonoTime, call_id: CallId) {
        self.count_call_time(mono);

        let is_talking = calls.active(mono, call_id) > 1;
        let was_talking = if !is_talking && calls.participants(call_id).is_empty() {
            self.calls.remove(&call_id)
        } else {
            self.calls.insert(call_id, is_talking)
        };
        self.talking -= u64::from(was_talking == Some(true));
        self.talking += u64::from(is_talking);
    }

    /// Counts the call time so far, and then the participants of all calls, which finds those that have become idle.
    pub(crate) fn count_calls(&mut self, calls: &Calls<ConnId>, mono: MonoTime) {
        self.count_call_time(mono);

        self.calls
            .retain(|call_id, _| !calls.participants(*call_id).is_empty());
        self.talking = 0;
        for (call_id, is_talking) in &mut self.calls {
            *is_talking = calls.active(mono, *call_id) > 1;
            self.talking += u64::from(*is_talking);
        }
    }

    /// The workspace's open calls that are not idle.
    pub(crate) fn active_calls(&self, calls: &Calls<ConnId>, mono: MonoTime) -> impl Iterator<Item = CallId> {
        self.calls
            .keys()
            .copied()
            .filter(move |call| calls.active(mono, *call) > 0)
    }

    /// Counts bytes that were queued for the workspace's connections.
    #[inline]
    pub(crate) fn sent(&mut self, bytes: usize) {
        self.counted.bytes_out += bytes as u64;
    }
}
