//! The results of a collector pass (docs/reference/monitoring.md). They hold only counts, never identifiers.

use crate::weald::metrics::Metrics;
use drover_media::time::WallTime;
use minicbor::{Decode, Encode};
use std::ops::AddAssign;

/// Envelopes older than the configured retention window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Overdue {
    /// The number of envelopes that are still stored although they are older than the retention window.
    #[n(0)]
    pub envelopes: u64,
    /// The number of workspaces that have overdue envelopes.
    #[n(1)]
    pub workspaces: u64,
    /// Whole days since the oldest overdue envelope was received.
    #[n(2)]
    pub oldest_days: u64,
}

/// The counts of one pass of the collector, which deletes expired records and media.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Collected {
    /// The number of groups whose media objects the pass examined.
    #[n(0)]
    pub scopes: u64,
    /// Objects deleted.
    #[n(1)]
    pub blobs_deleted: u64,
    /// Recorded size of the deleted objects. One without a record counts as 0.
    #[n(2)]
    pub bytes_released: u64,
    /// Expired multipart uploads that were aborted.
    #[n(3)]
    pub multipart_aborted: u64,
    /// Expired wake registrations.
    #[n(4)]
    pub push_handles_dropped: u64,
    /// Superseded wraps (group secrets encrypted for recovery) that were deleted after 30 days.
    #[n(5)]
    pub recovery_wraps_dropped: u64,
    /// Sealed bootstrap invites that were deleted because they had expired.
    #[n(6)]
    pub handoffs_dropped: u64,
    /// Key packages deleted after 90 days.
    #[n(7)]
    pub key_packages_expired: u64,
    /// Seats released because their reservation expired.
    #[n(8)]
    pub invite_seats_released: u64,
    /// Invites that expired.
    #[n(9)]
    pub invites_expired: u64,
    /// Listings of the object store: one for each group with media, a policy or a destruction.
    #[n(10)]
    pub storage_listings: u64,
    /// Whether the collector's pass should have listed the object store, but did not because the restore marker was
    /// set. After a restore, that marker keeps the collector from deleting the objects that have no record.
    #[n(11)]
    pub storage_listing_suppressed: bool,
    /// Envelopes older than the retention window. They are counted, not deleted.
    #[n(12)]
    pub retention_overdue: Overdue,
    /// Steps that failed. The next pass retries them.
    #[n(13)]
    pub steps_failed: u64,
    /// The size of the objects without a record that the listings found, including any that the pass then deleted. `None`
    /// if the pass did not list the object store.
    #[n(14)]
    pub unrecorded_bytes: Option<u64>,
}

impl Collected {
    /// Only the counts of what was deleted or changed. The other counts are set to zero, because a second sweep of the
    /// same workspaces would report them again.
    pub(crate) fn deletions(self) -> Self {
        Self {
            scopes: 0,
            storage_listings: 0,
            retention_overdue: Overdue::default(),
            steps_failed: 0,
            unrecorded_bytes: None,
            ..self
        }
    }
}

/// Adds to a count. The sum saturates, because counts also come from other nodes.
fn add(sum: &mut u64, more: u64) {
    *sum = sum.saturating_add(more);
}

impl AddAssign for Overdue {
    fn add_assign(&mut self, other: Self) {
        add(&mut self.envelopes, other.envelopes);
        add(&mut self.workspaces, other.workspaces);
        self.oldest_days = self.oldest_days.max(other.oldest_days);
    }
}

impl AddAssign for Collected {
    fn add_assign(&mut self, other: Self) {
        add(&mut self.scopes, other.scopes);
        add(&mut self.blobs_deleted, other.blobs_deleted);
        add(&mut self.bytes_released, other.bytes_released);
        add(&mut self.multipart_aborted, other.multipart_aborted);
        add(&mut self.push_handles_dropped, other.push_handles_dropped);
        add(&mut self.recovery_wraps_dropped, other.recovery_wraps_dropped);
        add(&mut self.handoffs_dropped, other.handoffs_dropped);
        add(&mut self.key_packages_expired, other.key_packages_expired);
        add(&mut self.invite_seats_released, other.invite_seats_released);
        add(&mut self.invites_expired, other.invites_expired);
        add(&mut self.storage_listings, other.storage_listings);
        self.storage_listing_suppressed |= other.storage_listing_suppressed;
        self.retention_overdue += other.retention_overdue;
        add(&mut self.steps_failed, other.steps_failed);
        if let Some(bytes) = other.unrecorded_bytes {
            add(self.unrecorded_bytes.get_or_insert(0), bytes);
        }
    }
}

impl Metrics {
    /// Adds a collector pass's results to the metrics, and records its time if no step failed.
    pub(crate) fn collected(&self, sum: &Collected, wall: WallTime) {
        if sum.steps_failed == 0 {
            self.collector_passed_ms.set(wall.as_ms());
        }
        self.collected_handles.add(sum.push_handles_dropped);
        self.collected_prior_wraps.add(sum.recovery_wraps_dropped);
        self.collected_handoffs.add(sum.handoffs_dropped);
        self.collected_key_packages.add(sum.key_packages_expired);
        self.collected_reservations.add(sum.invite_seats_released);
        self.collected_invites.add(sum.invites_expired);
    }
}
