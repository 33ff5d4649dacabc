//! When the collector may delete an object, provided that the group's latest manifest omits it.
//!
//! | The object | It is due |
//! | --- | --- |
//! | is reserved | a grace period after its last Put, unless it has an open upload with parts |
//! | is claimed | when its destruction says so, or else the group's policy, and never while the group is frozen |
//! | has no record | as if it had been claimed when it was stored |
//!
//! A missing record does not show that an object is unused. The store may have been restored, may be a copy, or may
//! have started empty. So only an operator's setting makes such an object due by its age alone.

use super::task::Running;
use crate::weald::limits::DAY_MS;
use crate::weald::realm::Realm;
use crate::weald::realm::ledger::Key;
use crate::weald::realm::retention::destruction_name;
use drover_media::time::WallTime;
use drover_storage::copied_at_ms;
use drover_wire::weald::retention::{Destruction, Policy};

/// The minimum time from recording a destruction, which is a signed permission to delete an object, to the deletion.
const RECOVERY_MS: u64 = 7 * DAY_MS;

/// Whether the object has a record, and is due.
pub(super) fn is_recorded_due(cx: &Running<'_>, key: Key) -> bool {
    let ledger = cx.ledger();
    let Some(object) = ledger.objects.get(&key) else {
        return false;
    };
    if let Some(claimed_ms) = object.claimed_ms {
        return retention_end(cx.realm, key, WallTime::from_ms(claimed_ms)).is_some_and(|end| cx.wall >= end);
    }

    let is_in_use = ledger
        .open_upload(object)
        .is_some_and(|(_, upload)| !upload.parts.is_empty());
    let grace_ms = cx.task.blobs.unclaimed_grace_ms;
    !is_in_use && cx.wall >= WallTime::from_ms(object.last_put_ms.saturating_add(grace_ms))
}

/// Whether the object has no record, and is due. `stored_at` is the time that the object store reports for it.
pub(super) fn is_unrecorded_due(cx: &Running<'_>, key @ (group, _): Key, stored_at: WallTime) -> bool {
    let ledger = cx.ledger();
    if ledger.objects.contains_key(&key) {
        return false;
    }

    // A group without any object's record is the likeliest to have lost its records, so age alone never counts there.
    if let Some(age_ms) = cx.task.blobs.stray_age_ms
        && cx.wall.ms_since(stored_at) >= age_ms
        && ledger.has_objects_in(group)
    {
        return true;
    }
    retention_end(cx.realm, key, stored_at).is_some_and(|end| cx.wall >= end)
}

/// Whether the object is only reserved, and its last Put precedes the latest restore. A manifest may then have claimed
/// it after the backup was taken.
pub(super) fn may_have_lost_its_claim(cx: &Running<'_>, key: Key) -> bool {
    // An import of the whole relay and a start on a snapshot raise the store's number. An import of one workspace
    // raises that workspace's.
    let restored_ms = copied_at_ms(cx.env().config.first_seq.max(cx.realm.first_seq));
    let reservation = cx.ledger().reservation(key);
    reservation.is_some_and(|reserved| reserved.last_put_ms < restored_ms)
}

/// When the group's retention records allow the deletion of an object that was claimed at `claimed_at`. `None` if it
/// has to be kept.
fn retention_end(realm: &Realm, (group, hash): Key, claimed_at: WallTime) -> Option<WallTime> {
    let chain = realm.retention(&group)?;
    if chain.frozen.is_some() {
        return None;
    }

    let name = destruction_name(Destruction::BLOB, &hash);
    if let Some(destruction) = realm.destructions.get(&(group, name)) {
        let not_before = WallTime::from_ms(destruction.not_before_s.saturating_mul(1000));
        return Some(not_before.max(WallTime::from_ms(destruction.recorded_ms) + RECOVERY_MS));
    }

    let policy = chain.policy.as_ref()?;
    let days = u64::from(policy.media_after_days.max(Policy::MEDIA_DAYS_MIN));
    let not_before = WallTime::from_ms(policy.not_before_s.saturating_mul(1000));
    Some(not_before.max(claimed_at.saturating_add(days * DAY_MS)))
}
