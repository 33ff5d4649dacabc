//! The BLOB requests Put, Get, List and Quota.
//!
//! Put says that the object exists, or reserves its size against the quota and returns a signed upload URL; above one
//! part's size it opens a multipart upload instead. Get returns a signed download URL, and charges the object's size to
//! the device's daily limit. List names a group's objects, up to a maximum. Quota reports the workspace's usage and
//! limit.

use super::deletion::lock_unmarked;
use super::task::{Notice, Running, StepResult, UNAVAILABLE, require_room};
use super::{OBJECT_BYTES_MAX, multipart};
use crate::core::{Cause, ConnId};
use crate::weald::ids::DeviceIdx;
use crate::weald::realm::Realm;
use crate::weald::realm::ledger::{Budget, Key, LIFETIME_MS, Object, Upload};
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_storage::blob::{Access, Job, ObjectName, Output, PART_BYTES, URL_LIFETIME_S};
use drover_wire::id::{EntryHash, GroupId, Hash};
use drover_wire::weald::access::LIST_MAX;
use drover_wire::weald::blob::Response;
use drover_wire::weald::error::Code;

pub(crate) fn put(cx: Running<'_>, key: Key, bytes: u64) -> StepResult {
    if !(1..=OBJECT_BYTES_MAX).contains(&bytes) {
        return Err(Refusal::plain(Code::EnvelopeTooLarge, Cause::ObjectSizeInvalid));
    }

    let name = cx.name(key)?;
    let look = move |cx: Running<'_>| {
        cx.lengths(vec![name], move |cx, lengths| match lengths[..] {
            [None] => reserve(cx, key, bytes),
            _ => exists(cx, key),
        })
    };
    lock_unmarked(cx, [key].into(), Box::new(look))
}

/// Answers a Put for an object that is already stored. If no manifest has claimed it yet, the grace period before the
/// collector deletes it restarts, because the client is about to list it in one. Its quota usage does not change.
fn exists(cx: Running<'_>, key: Key) -> StepResult {
    let renewed = cx.ledger().reservation(key).map(|reserved| Object {
        last_put_ms: cx.wall.as_ms(),
        ..reserved
    });
    let writes = renewed.iter().map(|object| object.record(key)).collect();
    cx.commit(writes, |cx| cx.answer(Response::Exists))
}

/// Makes or renews the reservation of an object that the object store does not have. Such an object can be claimed
/// already, if it was lost or a manifest listed it before its upload. It then becomes a mere reservation again, and the
/// next manifest that lists it checks the size of the new upload.
fn reserve(cx: Running<'_>, key: Key, bytes: u64) -> StepResult {
    let ledger = cx.ledger();
    let reserved = ledger.reservation(key);
    if reserved.is_some_and(|reserved| reserved.bytes != bytes) {
        return Err(Refusal::malformed(Cause::ObjectSizeChanged));
    }
    // A claimed object has no reservation, so its size may change. But an earlier upload URL that is still valid must
    // not store bytes that the quota would not count. So the object may neither shrink, nor change to a multipart
    // upload, whose Abort removes the record. The quota is the workspace's own, or else the relay's default.
    let evades_quota = |before: &Object| {
        let becomes_multipart = before.bytes <= PART_BYTES && bytes > PART_BYTES;
        (before.bytes > bytes || becomes_multipart) && cx.wall <= WallTime::from_ms(before.expires_ms)
    };
    if ledger.objects.get(&key).is_some_and(evades_quota) && ledger.limit(cx.task.blobs.limit()).is_some() {
        return Err(Refusal::plain(Code::Backpressure, Cause::ObjectSizeChanged));
    }

    // What a broken upload of the former size has left would be outside the quota if the record shrinks or is aborted.
    let is_resized = ledger
        .objects
        .get(&key)
        .is_some_and(|before| before.bytes != bytes);
    if is_resized {
        let job = Job::DeletePartials(vec![cx.name(key)?]);
        return cx.job(job, move |cx, output| match output {
            Output::Deleted(_) => commit_reservation(cx, key, bytes),
            _ => Err(UNAVAILABLE),
        });
    }
    commit_reservation(cx, key, bytes)
}

/// Stores a reservation of `bytes` if there is room for it, and answers with its upload URL or its multipart upload.
fn commit_reservation(cx: Running<'_>, key: Key, bytes: u64) -> StepResult {
    let ledger = cx.ledger();
    require_room(&cx, key, bytes)?;

    // Besides its quota, a workspace is limited to a share of the free disk space. A renewal is exempt from that check,
    // so an interrupted upload can be resumed on a nearly full disk.
    let new_bytes = if ledger.reservation(key).is_none() {
        bytes
    } else {
        0
    };
    if new_bytes > 0 {
        cx.env().require_object_share(cx.realm, new_bytes)?;
    }

    let mut object = Object {
        bytes,
        last_put_ms: cx.wall.as_ms(),
        expires_ms: (cx.wall + LIFETIME_MS).as_ms(),
        claimed_ms: None,
        upload: None,
        was_stored: None, // the next claim records whether the object store has the object
    };
    if bytes <= PART_BYTES {
        let name = cx.name(key)?;
        return cx.commit(vec![object.record(key)], move |mut cx| {
            cx.tell(Notice::Reserved(cx.realm.index, new_bytes));
            cx.answer_url(name, Access::Put(bytes), |url, expires_in_s| Response::Upload {
                url,
                expires_in_s,
            })
        });
    }

    let before = ledger.objects.get(&key).filter(|before| before.bytes == bytes);
    let (id, mut upload) = match before.and_then(|before| ledger.open_upload(before)) {
        Some((id, open)) => (id, open.clone()),
        None => (multipart::new_id(&cx)?, Upload::new(key)),
    };
    object.upload = Some(id.0);
    upload.expires_ms = object.expires_ms;
    cx.commit(vec![object.record(key), upload.record(id)], move |mut cx| {
        cx.tell(Notice::Reserved(cx.realm.index, new_bytes));
        cx.answer(Response::Multipart {
            session: id.0,
            part_bytes: PART_BYTES,
            expires_in_s: URL_LIFETIME_S,
        })
    })
}

pub(crate) fn get(cx: Running<'_>, client: Client, key: Key) -> StepResult {
    let name = cx.name(key)?;
    cx.lengths(vec![name.clone()], move |mut cx, lengths| {
        let [Some(bytes)] = lengths[..] else {
            cx.note_declined(client.conn, Cause::ObjectNotFound);
            return cx.answer(Response::NotFound);
        };

        client.budget(cx.realm)?.download(cx.wall, bytes)?;
        cx.tell(Notice::Downloaded(cx.realm.index, bytes));
        cx.answer_url(name, Access::Get, |url, expires_in_s| Response::Download {
            url,
            expires_in_s,
        })
    })
}

pub(crate) fn list(cx: Running<'_>, group: GroupId) -> StepResult {
    let prefix = ObjectName::prefix(&cx.realm.id, &group.0);
    cx.job(Job::List(prefix, LIST_MAX), move |cx, output| {
        let Output::Objects(listed) = output else {
            return Err(UNAVAILABLE);
        };

        let hashes: Vec<_> = listed
            .iter()
            .filter_map(|object| object.name.split())
            .map(|(_, _, hash)| hash)
            .collect();
        let objects = &cx.ledger().objects;
        let bytes = |hash| objects.get(&(group, Hash(hash))).map_or(0, |object| object.bytes);
        let listing = hashes.iter().map(|hash| (&hash[..], bytes(*hash))).collect();
        cx.answer(Response::Listing(listing))
    })
}

pub(crate) fn quota(cx: Running<'_>) -> StepResult {
    let ledger = cx.ledger();
    let quota = Response::Quota {
        stored_bytes: ledger.usage.stored_bytes,
        reserved_bytes: ledger.usage.reserved_bytes,
        limit_bytes: ledger.limit(cx.task.blobs.limit()),
    };
    cx.answer(quota)
}

/// The connection that has made a request, and its device.
#[derive(Clone, Copy)]
pub(crate) struct Client {
    pub(crate) conn: ConnId,
    pub(crate) entry: EntryHash,
    pub(crate) device: DeviceIdx,
}

impl Client {
    /// The device's counters of requests and downloaded bytes. Fails if the connection has left the realm.
    pub(crate) fn budget(self, realm: &mut Realm) -> Result<&mut Budget, Refusal> {
        let is_connected = realm
            .registry
            .get(&self.entry)
            .is_some_and(|conns| conns.contains(&self.conn));
        match realm.devices.get_mut(self.device) {
            Some(device) if is_connected => Ok(&mut device.blobs),
            _ => Err(Refusal::plain(Code::Backpressure, Cause::ClientLeft)),
        }
    }
}
