//! Keeps each realm's [footprint](crate::weald::realm::footprint), the size of its stored control records. Every commit
//! of such records is noted on its way to the store. When the total is first needed, a *census* reads the stored
//! records to measure them.

use crate::core::{Answer, Effects, Request};
use crate::weald::ids::RealmIdx;
use crate::weald::realm::footprint::{Census, Sizes};
use crate::weald::realm::tables::RealmTable;
use crate::weald::realm::tenant_policy::State;
use crate::weald::tenant::census::{Cursor, is_counted};
use crate::weald::{Then, Waiter, Weald};
use drover_storage::StoreError;
use drover_storage::control::Outcome;
use std::collections::BTreeMap;

/// The realms whose stored control records are being read to measure their size (a *census*), each with the callbacks
/// that wait for it.
pub(crate) type Censuses = BTreeMap<RealmIdx, Vec<Then<bool>>>;

/// A commit of control records that the store has not answered yet, with the sizes that it will add to its realm's
/// total.
pub(super) struct Submitted {
    pub(super) realm: RealmIdx,
    sizes: Sizes,
    /// The bytes that were set aside for the commit in the footprint's `pending_bytes`.
    growth: u64,
}

impl Submitted {
    /// If `request` commits control records that count against a workspace's limit, reserves their growth in the
    /// realm's total until [`Self::end`]. Returns `None` for any other request.
    pub(super) fn note(request: &Request, realms: &mut RealmTable<Waiter>) -> Option<Self> {
        let Request::Commit(partition, _, batch) = request else {
            return None;
        };
        let realm = realms.find(&partition.realm)?;
        if !is_counted(partition) {
            return None;
        }

        let sizes = Sizes::of(partition, &batch.writes);
        let mut growth = 0;
        if let Some(loaded) = realms.get_mut(realm) {
            growth = loaded.footprint.growth(&sizes);
            loaded.footprint.pending_bytes += growth;
        }
        Some(Self { realm, sizes, growth })
    }

    /// Releases the bytes that were set aside for the commit, and updates the realm's record sizes according to the
    /// store's answer. If the realm was loaded anew meanwhile, its new footprint is updated, which may lack those
    /// bytes.
    pub(super) fn end(self, answer: &Answer, realms: &mut RealmTable<Waiter>) {
        let Some(realm) = realms.get_mut(self.realm) else {
            return;
        };

        let footprint = &mut realm.footprint;
        footprint.pending_bytes = footprint.pending_bytes.saturating_sub(self.growth);
        match answer {
            Answer::Commit(Ok(Outcome::Applied)) => footprint.committed(self.sizes),
            Answer::Commit(Ok(Outcome::Refused) | Err(StoreError::NotCommitted)) => {}
            // The commit may or may not have been applied, so the records' total size is unknown and has to be measured
            // again.
            _ => footprint.forget(),
        }
    }
}

impl Weald {
    /// Measures the stored control records of a realm that [needs](RealmTable::needs_census) this *census*, and tells
    /// `then` whether it has succeeded. For a realm that is being deleted, it fails.
    pub(crate) fn after_census(
        &mut self,
        realm_idx: RealmIdx,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, bool, &mut dyn Effects) + Send + 'static,
    ) {
        let waiters = self.censuses.entry(realm_idx).or_default();
        waiters.push(Box::new(then));
        // Later waiters share the census that the first one has begun.
        if waiters.len() == 1 {
            self.begin_census(realm_idx, fx);
        }
    }

    /// Passes the size of a realm's control records, if it is known, to the meter that saves it with the usage totals.
    pub(super) fn meter_footprint(&mut self, realm_idx: RealmIdx) {
        if let Some(realm) = self.realms.get(realm_idx)
            && let Some(bytes) = realm.footprint.bytes(self.env.directory.group_count(&realm.id))
        {
            self.tenants.meter(realm_idx).measured(bytes, realm.generation);
        }
    }

    fn begin_census(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        let realm = self.realms.get_mut(realm_idx);
        let Some(realm) = realm.filter(|realm| realm.tenant_policy.state != State::Deleting) else {
            self.end_census(realm_idx, Census::NotBegun, fx);
            return;
        };

        realm.footprint.census = Census::Running;
        let cursor = Cursor::new(realm);
        self.continue_census(realm_idx, cursor, fx);
    }

    /// Reads the next page of the realm's control records and adds up their sizes, or ends the census if there is none.
    fn continue_census(&mut self, realm_idx: RealmIdx, mut cursor: Cursor, fx: &mut dyn Effects) {
        let Some((partition, from, bytes_max)) = cursor.next_scan() else {
            self.end_census(realm_idx, Census::Complete, fx);
            return;
        };

        let request = Request::Scan {
            partition,
            from,
            bytes_max,
        };
        self.pending.read(request, fx, move |weald, answer, fx| {
            let footprint = weald.realms.get_mut(realm_idx).map(|realm| &mut realm.footprint);
            let Some(footprint) = footprint.filter(|footprint| footprint.census == Census::Running) else {
                // The realm has left memory, or the sizes counted so far were discarded. The census starts over, or
                // fails if the realm is not loaded.
                weald.begin_census(realm_idx, fx);
                return;
            };

            // A draining shard gives up the census as if the read had failed. `advance` returns every error but
            // `Damaged`, for which it skips the rest of the partition.
            let page = match answer {
                Answer::Load(page) if !weald.env.draining => page,
                _ => Err(StoreError::NotCommitted),
            };
            match cursor.advance(page, footprint) {
                Ok(()) => weald.continue_census(realm_idx, cursor, fx),
                // The waiters are told of the failure, and the next request that needs the total begins a new census.
                Err(_) => weald.end_census(realm_idx, Census::NotBegun, fx),
            }
        });
    }

    /// Records how the measuring of a realm's control records has ended, and tells those who wait for it. `census` is
    /// `NotBegun` after a failure.
    fn end_census(&mut self, realm_idx: RealmIdx, census: Census, fx: &mut dyn Effects) {
        if let Some(realm) = self.realms.get_mut(realm_idx) {
            realm.footprint.census = census;
        }
        self.meter_footprint(realm_idx);

        for then in self.censuses.remove(&realm_idx).unwrap_or_default() {
            then(self, census == Census::Complete, fx);
        }
    }
}
