//! The collector's media step in one workspace: unfinished deletions, stale multipart uploads, then group by group the
//! objects that are due. It handles one page per turn. An object is deleted before its record, so a failure leaves the
//! record for the next pass.
//!
//! A pass that lists the object store also examines the objects that have no record. It lists each group that has an
//! object's record, a policy or a destruction. Whatever the group's latest manifest lists is kept, even if it is
//! [due](super::due).

use super::deletion::{delete, sweep_marks};
use super::due::{is_recorded_due, is_unrecorded_due, may_have_lost_its_claim};
use super::task::{Notice, Objects, Running, Step, StepResult, Task, UNAVAILABLE};
use crate::core::{Answer, Request};
use crate::weald::context::Context;
use crate::weald::context::operation::Requester;
use crate::weald::limits::DAY_MS;
use crate::weald::realm::collected::Collected;
use crate::weald::realm::ledger::{Key, LIFETIME_MS, Object, Upload, UploadState, first_key, last_key};
use crate::weald::realm::object_store::Blobs;
use crate::weald::realm::retention::{chains_partition, manifest_key};
use crate::weald::realm::sweep::Sweep;
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_storage::blob;
use drover_storage::blob::{Job, ObjectName, Output, UploadId};
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::retention::Manifest;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

/// Objects or uploads examined in one turn.
const PAGE: usize = 256;

/// Tells whether an object may be deleted now, provided that the latest manifest omits it.
type IsDue = Box<dyn Fn(&Running<'_>, Key) -> bool + Send>;

impl Objects {
    /// Starts to delete the workspace's stored objects that are due. This is one step of the collector's sweep, and
    /// begins as the realm's running operation. With `lists_objects`, it also looks for objects that have no record.
    pub(crate) fn collect(
        &mut self,
        realm: &mut Realm,
        blobs: Arc<Blobs>,
        lists_objects: bool,
        cx: &mut Context<'_, Self>,
    ) {
        let mut task = Task::new(realm, blobs, Requester::Collector(Sweep::Blobs));
        task.lists_objects = lists_objects;
        if lists_objects {
            task.groups_with_deletions = realm.groups_with_deletions();
        }
        task.run(self, realm, cx, |cx| {
            sweep_marks(cx, Unbounded, Box::new(|cx| sweep_uploads(cx, Unbounded)))
        });
    }
}

/// Whether the collector has work on a multipart upload. An upload that is still open, or still has parts, is due when
/// it expires. Of any other upload only the record is left, which is due a day after the expiry.
fn is_upload_due(upload: &Upload, wall: WallTime) -> bool {
    let is_cleared = upload.state != UploadState::Open && upload.parts.is_empty();
    let kept_ms = if is_cleared { DAY_MS } else { 0 };
    wall > WallTime::from_ms(upload.expires_ms + kept_ms)
}

/// Deletes the parts of expired multipart uploads, page by page. Then goes on to delete each group's due objects.
fn sweep_uploads(cx: Running<'_>, from: Bound<UploadId>) -> StepResult {
    let wall = cx.wall;
    let page = cx.ledger().uploads.range((from, Unbounded)).take(PAGE);
    let Some((&last, _)) = page.clone().last() else {
        return next_group(cx, None);
    };
    let (ids, keys): (Vec<_>, _) = page
        .filter(|(_, upload)| is_upload_due(upload, wall))
        .map(|(id, upload)| (*id, upload.object()))
        .unzip();

    let delete_parts = move |cx: Running<'_>| {
        // Check again: another task may have changed the records while this one waited for the lock.
        let mut due = Vec::new();
        for id in ids {
            if let Some(upload) = cx.ledger().uploads.get(&id)
                && is_upload_due(upload, wall)
            {
                due.push((id, upload.clone()));
            }
        }

        // The job spares an upload that is receiving bytes right now, and reports `false` for it.
        let job = Job::DeleteIdleParts(due.iter().map(|(id, _)| *id).collect());
        cx.job(job, move |cx, output| match output {
            Output::Deleted(deleted) => end_uploads(cx, due, deleted, last),
            _ => Err(UNAVAILABLE),
        })
    };
    cx.lock(keys, Box::new(delete_parts))
}

/// Updates the records of the `due` uploads, and continues with the uploads after `last`. `deleted` says for each
/// upload whether its parts were deleted. If they were not, the upload's expiry is postponed. If they were, an open
/// upload is marked as aborted, and the record of an ended upload is removed once it has been expired for a day.
fn end_uploads(
    cx: Running<'_>,
    due: Vec<(UploadId, Upload)>,
    deleted: Vec<bool>,
    last: UploadId,
) -> StepResult {
    let mut writes = Vec::new();
    let mut counts = Collected::default();
    for ((id, mut upload), is_deleted) in due.into_iter().zip(deleted) {
        if !is_deleted {
            // The job spares an upload while a part is still being written, so that transfer gets time to finish.
            upload.expires_ms = (cx.wall + LIFETIME_MS).as_ms();
        } else if upload.state == UploadState::Open {
            upload.state = UploadState::Aborted;
            upload.parts.clear();
            counts.multipart_aborted += 1;
        } else if cx.wall <= WallTime::from_ms(upload.expires_ms + DAY_MS) {
            // While the record exists, a late or repeated request still finds out how the upload ended.
            upload.parts.clear();
        } else {
            writes.push(records::remove(Upload::record_key(id)));
            continue;
        }
        writes.push(upload.record(id));
    }

    cx.commit(writes, move |mut cx| {
        cx.tell(Notice::Collected(counts));
        cx.later(move |cx| sweep_uploads(cx, Excluded(last)))
    })
}

/// Starts to collect the group that follows `after`, or the first group. Ends the media step if there is none, or if
/// the shard is draining.
fn next_group(mut cx: Running<'_>, after: Option<GroupId>) -> StepResult {
    let from = after.map_or(Unbounded, Excluded);
    let mut records = cx.ledger().objects.range((from.map(last_key), Unbounded));
    let with_records = records.next().map(|((group, _), _)| group);
    let with_deletions = cx.task.groups_with_deletions.range((from, Unbounded)).next();

    let group = match with_records.into_iter().chain(with_deletions).min() {
        Some(&group) if !cx.env().draining => group,
        _ => {
            // `Swept` only says that this step has ended, even if a drain has cut it short.
            cx.tell(Notice::Swept(cx.realm.index));
            return Ok(());
        }
    };

    let lists = cx.task.lists_objects;
    cx.tell(Notice::Collected(Collected {
        scopes: 1, // counts the groups that were examined
        storage_listings: if lists { 1 } else { 0 },
        ..Collected::default()
    }));
    if !lists {
        return delete_recorded(cx, group, Included(first_key(group)));
    }

    let list = Job::List(ObjectName::prefix(&cx.realm.id, &group.0), usize::MAX);
    cx.job(list, move |cx, output| match output {
        Output::Objects(listed) => delete_orphans(cx, group, listed),
        _ => Err(UNAVAILABLE),
    })
}

/// Deletes the objects in `listed`, the object store's listing of `group`, that have no record and are due. Then goes on
/// to the group's recorded objects.
fn delete_orphans(mut cx: Running<'_>, group: GroupId, mut listed: Vec<blob::Object>) -> StepResult {
    if listed.is_empty() || cx.env().draining {
        return delete_recorded(cx, group, Included(first_key(group)));
    }

    let page = listed.split_off(listed.len().saturating_sub(PAGE));
    let unrecorded = page.iter().filter(|object| {
        let key = object.name.split().map(|(_, _, hash)| (group, Hash(hash)));
        key.is_some_and(|key| !cx.ledger().objects.contains_key(&key))
    });
    let unrecorded_bytes = Some(unrecorded.fold(0, |sum, object| object.bytes.saturating_add(sum)));
    cx.tell(Notice::Collected(Collected {
        unrecorded_bytes,
        ..Collected::default()
    }));

    let stored_ms: BTreeMap<Key, u64> = page
        .iter()
        .filter_map(|object| {
            let (_, _, hash) = object.name.split()?;
            Some(((group, Hash(hash)), object.modified_ms?))
        })
        .collect();
    let keys = stored_ms.keys().copied().collect();

    let is_due: IsDue =
        Box::new(move |cx, key| is_unrecorded_due(cx, key, WallTime::from_ms(stored_ms[&key])));
    let next_page: Step = Box::new(move |cx| delete_orphans(cx, group, listed));
    delete_due(cx, group, keys, is_due, next_page)
}

/// Deletes the group's recorded objects that are due, page by page.
fn delete_recorded(cx: Running<'_>, group: GroupId, from: Bound<Key>) -> StepResult {
    let page = cx
        .ledger()
        .objects
        .range((from, Included(last_key(group))))
        .take(PAGE);
    let mut keys: BTreeSet<_> = page.map(|(key, _)| *key).collect();
    let last = match keys.last() {
        Some(&last) if !cx.env().draining => last,
        _ => return next_group(cx, Some(group)),
    };

    let next_page: Step = Box::new(move |cx| delete_recorded(cx, group, Excluded(last)));
    keys.retain(|key| is_recorded_due(&cx, *key));
    let mut reserved = Vec::from_iter(keys.iter().copied());
    reserved.retain(|key| cx.ledger().reservation(*key).is_some());
    if reserved.is_empty() {
        return delete_due(cx, group, keys, Box::new(is_recorded_due), next_page);
    }

    // A reservation stays while its upload is arriving, since the upload would be refused without it.
    let names = reserved
        .iter()
        .map(|key| cx.name(*key))
        .collect::<Result<_, _>>()?;
    cx.job(Job::DeletePartials(names), move |cx, output| {
        let Output::Deleted(are_idle) = output else {
            return Err(UNAVAILABLE);
        };
        for (key, is_idle) in reserved.iter().zip(are_idle) {
            if !is_idle {
                keys.remove(key);
            }
        }
        delete_due(cx, group, keys, Box::new(is_recorded_due), next_page)
    })
}

/// Deletes those of `keys` that are due and that the group's latest manifest does not name.
fn delete_due(
    cx: Running<'_>,
    group: GroupId,
    mut keys: BTreeSet<Key>,
    is_due: IsDue,
    then: Step,
) -> StepResult {
    // An object that is still marked as being deleted is left to `sweep_marks`.
    let marks = &cx.ledger().marks;
    keys.retain(|key| is_due(&cx, *key) && !marks.contains_key(key));
    if keys.is_empty() {
        return cx.later(then);
    }

    let locked = keys.clone();
    let check = move |cx: Running<'_>| {
        // Check again: another task may have changed the records while this one waited for the lock. No mark can
        // have appeared, because only the collector makes them.
        keys.retain(|key| is_due(&cx, *key));

        let realm = &*cx.realm;
        let Some((sequence, _)) = realm.retention(&group).and_then(|chain| chain.manifest) else {
            return delete_or_forget(cx, keys, then);
        };
        let request = Request::Get(chains_partition(&realm.id), manifest_key(&group, sequence));
        cx.read(request, move |cx, answer| {
            let Answer::Get(Ok(Some(manifest))) = answer else {
                return Err(UNAVAILABLE);
            };
            // The relay encoded this manifest itself, so it is damaged if it does not decode. Any error only fails the
            // collector's step, and no client sees which it was.
            let manifest = Manifest::decode(&manifest).map_err(|_| Refusal::STORE_UNAVAILABLE)?;
            for hash in manifest.blobs {
                keys.remove(&(group, hash));
            }
            delete_or_forget(cx, keys, then)
        })
    };
    cx.lock(locked, Box::new(check))
}

/// Deletes these objects, which are due and locked. One whose claim a restore may have lost stays in the object store,
/// and loses only its reservation.
fn delete_or_forget(cx: Running<'_>, keys: BTreeSet<Key>, then: Step) -> StepResult {
    let (kept, unused): (BTreeSet<_>, _) = keys
        .into_iter()
        .partition(|key| may_have_lost_its_claim(&cx, *key));
    let removals = kept
        .into_iter()
        .map(|key| records::remove(Object::record_key(key)))
        .collect();
    cx.commit(removals, |cx| delete(cx, unused, then))
}
