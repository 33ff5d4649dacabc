//! Checks what a client stores against its workspace's limits (docs/reference/hosting.md), and against its share of a
//! disk that is nearly full (docs/reference/limits.md). Every commit of control records for a client is checked here,
//! and so are the bytes per minute of HANDSHAKEs.

use super::env::Env;
use crate::core::Cause;
use crate::weald::limits::{DISK_ALLOWANCE_BYTES, DISK_SHORT_BYTES};
use crate::weald::metrics::Limit;
use crate::weald::realm::Realm;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::footprint::Sizes;
use crate::weald::realm::tenant_policy::control_limit;
use crate::weald::refusal::Refusal;
use drover_common::shares::{may_take_more, must_leave};
use drover_storage::space::RESERVE_BYTES;
use drover_wire::weald::error::Code;

/// The refusal at a limit on bytes. A request whose `bytes` alone exceed the limit gets no retry time, since waiting does
/// not help it.
pub(crate) fn over_bytes(code: Code, limit: u64, bytes: u64, retry_after_s: u32, cause: Cause) -> Refusal {
    Refusal::number(code, limit, cause).after(if bytes > limit { 0 } else { retry_after_s })
}

/// The bytes that a commit of control records counts against the workspace's limit on incoming bytes per minute.
/// Commits before the first access set count as 0, so that no limit is too low to found a workspace.
fn ingress_of(realm: &Realm, commit: &Sizes) -> u64 {
    let is_founded = realm.chain.head.is_some();
    if is_founded { commit.written() } else { 0 }
}

impl Env {
    /// Checks that `bytes` fit the workspace's limit on incoming bytes in this minute. It does not count them: the
    /// caller adds them to `realm.ingress`.
    pub(crate) fn require_ingress(&self, realm: &Realm, bytes: u64, purpose: Purpose) -> Result<(), Refusal> {
        let own_limit = realm.tenant_policy.ingress_bytes_per_minute;
        let Some(limit) = own_limit.or(self.config.workspace_ingress_bytes_per_minute) else {
            return Ok(());
        };

        let ceiling = limit.saturating_add(purpose.allowance(limit));
        if bytes == 0 || realm.ingress.fits(self.now.wall, bytes, ceiling) {
            return Ok(());
        }

        self.reached(realm.index, Limit::WorkspaceIngress);
        Err(over_bytes(
            Code::GroupIngressLimited,
            limit,
            bytes,
            60,
            Cause::WorkspaceByteRate,
        ))
    }

    /// Checks a commit of control records against the workspace's limits on the size of those records and on incoming
    /// bytes per minute. Every commit is refused until the workspace's stored records have been counted (its
    /// *census*). After that, a commit that does not raise their total size fits even if they are over their limit.
    pub(crate) fn require_control_room(
        &self,
        realm: &mut Realm,
        commit: &Sizes,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        let footprint = &realm.footprint;
        let stored = footprint.bytes(self.directory.group_count(&realm.id));
        let used = stored.ok_or(Refusal::STORE_UNAVAILABLE)? + footprint.pending_bytes;
        let growth = footprint.growth(commit);

        // If the log has a limit, control records get a separate one of that size, and share its error code.
        let log_limit = realm.tenant_policy.log_bytes.or(self.config.max_log_bytes);
        let limit = control_limit(log_limit, self.config.workspace_control_bytes);
        // A write that helps to delete data or to remove a device, as `purpose` tells, may exceed the limit a little.
        if growth > 0 && !realm.allowances.control.fits(used, growth, limit, purpose) {
            self.reached(realm.index, Limit::ControlBytes);
            return Err(Refusal::number(
                Code::LogBudgetExhausted,
                limit,
                Cause::WorkspaceRecordsFull,
            ));
        }

        if growth > 0 {
            self.require_store_share(realm, growth, purpose)?;
        }

        self.require_ingress(realm, ingress_of(realm, commit), purpose)
    }

    /// Whether the embedded store's disk is so full that workspaces are held to their shares of it.
    #[inline]
    pub(crate) fn is_store_short(&self) -> bool {
        self.directory.disk_room.for_store() < DISK_SHORT_BYTES
    }

    /// Checks that the workspace may add `bytes` to the embedded store, whose disk it shares with others. Beyond its
    /// share, it can still store a little in each minute for a purpose other than the ordinary one.
    pub(crate) fn require_store_share(
        &self,
        realm: &mut Realm,
        bytes: u64,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        if !self.is_store_short() {
            return Ok(());
        }

        let control_bytes = realm.footprint.bytes(self.directory.group_count(&realm.id));
        let held_bytes = realm.log_bytes + control_bytes.unwrap_or(0);
        if self.is_within_disk_share(realm, held_bytes, self.directory.disk_room.for_store()) {
            return Ok(());
        }

        let allowance = DISK_ALLOWANCE_BYTES * purpose as u64;
        if purpose != Purpose::Ordinary && realm.allowances.disk.fits(self.now.wall, bytes, allowance) {
            realm.allowances.disk.add(self.now.wall, bytes);
            return Ok(());
        }

        let needed_bytes = RESERVE_BYTES + must_leave(held_bytes).min(DISK_SHORT_BYTES);
        self.directory.disk_room.refusals.note(needed_bytes);
        Err(self.disk_share_taken(realm))
    }

    /// Checks that the workspace may add an object of `bytes` to the blob folder, whose disk it shares with others.
    pub(crate) fn require_object_share(&self, realm: &Realm, bytes: u64) -> Result<(), Refusal> {
        let ledger = &realm.ledger;
        let room_bytes = self.directory.disk_room.for_objects().saturating_sub(bytes);

        // Uploads that are still under way will use up some of `room_bytes`. Finding them takes a pass over the
        // workspace's objects, which is skipped if the disk is not short even with all of the workspace's reservations.
        if room_bytes.saturating_sub(ledger.usage.reserved_bytes) >= DISK_SHORT_BYTES {
            return Ok(());
        }
        let left_bytes = room_bytes.saturating_sub(ledger.uploadable_bytes(self.now.wall));

        // A disk that would be short after all these uploads admits the object only within the workspace's share.
        // The new object counts as held, because a single one can be larger than all the room that is kept for others.
        if left_bytes >= DISK_SHORT_BYTES
            || self.is_within_disk_share(realm, ledger.bytes() + bytes, left_bytes)
        {
            return Ok(());
        }
        Err(self.disk_share_taken(realm))
    }

    /// Whether a workspace that holds `held_bytes` of a disk may take more, if `left_bytes` would remain free. A
    /// workspace that has the relay to itself always may, and `may_take_more` has the rule for the others.
    fn is_within_disk_share(&self, realm: &Realm, held_bytes: u64, left_bytes: u64) -> bool {
        may_take_more(held_bytes, left_bytes) || !self.directory.has_neighbours(&realm.id)
    }

    /// Counts and returns the refusal of a write that exceeds the workspace's share of a disk.
    fn disk_share_taken(&self, realm: &Realm) -> Refusal {
        self.reached(realm.index, Limit::DiskShare);
        Refusal::plain(Code::Backpressure, Cause::DiskShareTaken)
    }

    /// Counts a commit of control records against the workspace's incoming bytes in this minute.
    pub(crate) fn charge_ingress(&self, realm: &mut Realm, commit: &Sizes) {
        let bytes = ingress_of(realm, commit);
        realm.ingress.add(self.now.wall, bytes);
    }
}
