//! What a workspace has used, as counted in memory.

use super::records;
use super::refusals::Refusals;
use crate::core::ConnId;
use bytes::Bytes;
use drover_media::Calls;
use drover_storage::{Generation, StoreError};
use drover_wire::id::CallId;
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
}

/// The engine reads totals from the store, and combines them.
impl Totals {
    pub(crate) fn stored(record: Option<Bytes>) -> Result<Self, StoreError> {
        record.map_or(Ok(Self::default()), |bytes| records::get(&bytes))
    }

    /// Applies `each` to every pair of counts, and keeps the later time of activity.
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
        }
    }
}

/// The methods of [`Totals`] that are not promised.
pub trait TotalsExt {
    /// The label of each limit, and how often it has refused the workspace's clients.
    fn refusals(&self) -> impl Iterator<Item = (&'static str, u64)> + use<Self>;
}

impl TotalsExt for Totals {
    fn refusals(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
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
    /// The last save has failed.
    pub(crate) has_failed: bool,
    /// The workspace is being deleted, so nothing is saved any more.
    pub(crate) is_closed: bool,
    /// The workspace's open calls.
    pub(crate) calls: Vec<CallId>,
    /// How many of the open calls had at least two participants at `calls_counted_ms`.
    pub(crate) talking: u64,
    /// When the calls were last counted, on the monotonic clock.
    pub(crate) calls_counted_ms: u64,
}

impl Meter {
    /// Counts a frame from one of the workspace's connections.
    #[inline]
    pub(crate) fn received(&mut self, bytes: usize, wall_ms: u64) {
        self.counted.bytes_in += bytes as u64;
        self.counted.last_active_ms = wall_ms;
    }

    /// The workspace's totals: those read from the store, plus the usage in `counted`. `None` until the stored ones
    /// have been read under `generation`, which is that of the workspace's cluster slot.
    pub(crate) fn totals(&self, generation: Generation) -> Option<Totals> {
        let (_, base) = self.base.filter(|(read_under, _)| *read_under == generation)?;
        Some(base.combine(self.counted, u64::saturating_add))
    }

    /// The usage that has been counted since the last save. A save whose outcome is unknown counts as done.
    pub(crate) fn unsubmitted(&self) -> Totals {
        self.counted.combine(self.submitted, u64::saturating_sub)
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        !self.is_closed && (self.has_failed || self.counted != self.submitted)
    }

    /// Adds the call time since the previous count to the usage, and updates the list of open calls and the number of
    /// those with at least two participants. `joined` is a call that has just been joined.
    pub(crate) fn count_calls(&mut self, calls: &Calls<ConnId>, mono_ms: u64, joined: Option<CallId>) {
        self.counted.call_ms += self.talking * mono_ms.saturating_sub(self.calls_counted_ms);

        self.calls
            .retain(|call| Some(*call) != joined && !calls.participants(*call).is_empty());
        self.calls.extend(joined);

        let talking = self.calls.iter().filter(|call| calls.active(mono_ms, **call) > 1);
        self.talking = talking.count() as u64;
        self.calls_counted_ms = mono_ms;
    }

    /// The workspace's open calls that are not idle.
    pub(crate) fn active_calls(&self, calls: &Calls<ConnId>, mono_ms: u64) -> impl Iterator<Item = CallId> {
        self.calls
            .iter()
            .copied()
            .filter(move |call| calls.active(mono_ms, *call) > 0)
    }

    /// Counts bytes that were queued for the workspace's connections.
    #[inline]
    pub(crate) fn sent(&mut self, bytes: usize) {
        self.counted.bytes_out += bytes as u64;
    }
}
