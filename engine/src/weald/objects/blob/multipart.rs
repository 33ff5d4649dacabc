//! The BLOB requests Part, Complete and Abort, for uploads above 64 MiB.
//!
//! Put opens the upload. Part returns a signed URL for one numbered part, and extends the reservation. Complete checks
//! that the named parts exist and add up to the reserved size, and joins them into the object. Abort deletes the parts
//! and, unless the object is claimed or stored, its reservation. A repeated Complete or Abort gets the same answer.

use super::deletion::lock_unmarked;
use super::task::{Running, Step, StepResult, UNAVAILABLE};
use crate::core::Cause;
use crate::weald::realm::ledger::{LIFETIME_MS, Object, Upload, UploadState};
use crate::weald::realm::records;
use crate::weald::refusal::Refusal;
use drover_storage::RealmId;
use drover_storage::blob::{Access, Job, Output, PART_BYTES, UploadId};
use drover_wire::id::Hash;
use drover_wire::weald::blob::Response;
use drover_wire::weald::error::Code;

const UNKNOWN_UPLOAD: Refusal = Refusal::malformed(Cause::MultipartUnknown);
const INVALID_PARTS: Refusal = Refusal::malformed(Cause::MultipartPartsInvalid);
/// The bytes at the start of an upload's id that are random. The rest are two checksums of them; see `tagged`.
const RANDOM_BYTES: usize = 10;
const CHECKSUM_BYTES: usize = 3;

/// A new id in the form of a version 4 UUID.
pub(super) fn new_id(cx: &Running<'_>) -> Result<UploadId, Refusal> {
    let (secret, nonce) = cx.env().challenges.next();
    let random = Hash::of(&[b"upload", secret, &nonce.to_be_bytes()]);
    let mut id: [u8; 16] = std::array::from_fn(|at| random.0[at]);
    id[6] = id[6] & 0x0f | 0x40; // the UUID's version
    id[8] = id[8] & 0x3f | 0x80; // the UUID's variant
    Ok(tagged(UploadId(id), &cx.realm.id))
}

/// Overwrites the last six bytes of an id with two checksums of the first ten: one plain, one that includes the
/// workspace. A shard can then tell another workspace's id from an unknown one without asking other shards. The
/// checksums are used only to select the error code, and to shorten the search for an upload's workspace.
pub(super) fn tagged(UploadId(mut id): UploadId, realm: &RealmId) -> UploadId {
    let (random, tag) = id.split_at_mut(RANDOM_BYTES);
    let (plain, of_workspace) = tag.split_at_mut(CHECKSUM_BYTES);
    plain.copy_from_slice(&Hash::of(&[random]).0[..CHECKSUM_BYTES]);
    of_workspace.copy_from_slice(&Hash::of(&[random, realm.0.as_bytes()]).0[..CHECKSUM_BYTES]);
    UploadId(id)
}

/// The upload's record. An id that was issued to another workspace is denied, and any other unknown one is malformed.
fn find(cx: &Running<'_>, id: UploadId) -> Result<Upload, Refusal> {
    let own = tagged(id, &cx.realm.id);
    let plain_end = RANDOM_BYTES + CHECKSUM_BYTES;
    let is_foreign = own != id && own.0[..plain_end] == id.0[..plain_end];
    match cx.ledger().uploads.get(&id) {
        Some(upload) => Ok(upload.clone()),
        None if is_foreign => Err(Refusal::denied(Cause::MultipartUnknown)),
        None => Err(UNKNOWN_UPLOAD),
    }
}

/// Locks the upload's object, and calls `then` with the records of the upload and of the object. The object is `None`
/// if it no longer belongs to the upload.
fn with_upload(
    id: UploadId,
    then: impl FnOnce(Running<'_>, Upload, Option<Object>) -> StepResult + Send + 'static,
) -> Step {
    Box::new(move |cx| {
        let key = find(&cx, id)?.object();
        let locked = move |cx: Running<'_>| {
            let upload = find(&cx, id)?;
            let object = cx
                .ledger()
                .objects
                .get(&key)
                .filter(|object| object.upload == Some(id.0))
                .copied();
            then(cx, upload, object)
        };
        lock_unmarked(cx, [key].into(), Box::new(locked))
    })
}

pub(crate) fn part(id: UploadId, number: u32, bytes: u64) -> Step {
    with_upload(id, move |cx, mut upload, object| {
        let key = upload.object();
        let mut object = object.ok_or(UNKNOWN_UPLOAD)?;
        if upload.state != UploadState::Open {
            return Err(UNKNOWN_UPLOAD);
        }

        // A part keeps its size, since the URL issued earlier may still be valid. `upload` is a copy of the record, so
        // a refusal discards the insertion.
        let issued_bytes = upload.parts.insert(number, bytes);
        let is_changed = issued_bytes.is_some_and(|issued| issued != bytes);
        if number == 0 || bytes == 0 || is_changed {
            return Err(INVALID_PARTS);
        }
        // Such a part would not fit the object. Despite its name, the code is used for oversized objects too.
        if u64::from(number) > object.bytes.div_ceil(PART_BYTES) || bytes > PART_BYTES {
            return Err(Refusal::plain(Code::EnvelopeTooLarge, Cause::ObjectSizeInvalid));
        }

        object.expires_ms = (cx.wall + LIFETIME_MS).as_ms();
        upload.expires_ms = object.expires_ms;
        cx.commit(vec![object.record(key), upload.record(id)], move |cx| {
            cx.answer_url(id.part(number), Access::Put(bytes), |url, expires_in_s| {
                Response::PartUpload { url, expires_in_s }
            })
        })
    })
}

pub(crate) fn complete(id: UploadId, mut numbers: Vec<u32>) -> Step {
    with_upload(id, move |cx, upload, object| {
        let object = object.ok_or(UNKNOWN_UPLOAD)?;

        numbers.sort_unstable();
        let are_distinct = numbers.is_sorted_by(|a, b| a < b);
        let are_issued = are_distinct && numbers.iter().all(|number| upload.parts.contains_key(number));
        match upload.state {
            UploadState::Completed => return cx.answer(Response::Completed),
            UploadState::Open if are_issued => {}
            UploadState::Open => return Err(INVALID_PARTS),
            UploadState::Aborted => return Err(UNKNOWN_UPLOAD),
        }

        let names = numbers.iter().map(|number| id.part(*number)).collect();
        cx.lengths(names, move |cx, lengths| {
            let lengths: Vec<u64> = lengths.into_iter().collect::<Option<_>>().ok_or(INVALID_PARTS)?;
            if lengths.iter().sum::<u64>() != object.bytes {
                return Err(Refusal::plain(Code::HashMismatch, Cause::ObjectSizeChanged));
            }
            assemble(cx, id, upload, numbers.into_iter().zip(lengths).collect())
        })
    })
}

/// Joins the parts into the object. They are deleted last, so a retry after any failure still finds them. The collector
/// removes any that are left.
fn assemble(cx: Running<'_>, id: UploadId, mut upload: Upload, parts: Vec<(u32, u64)>) -> StepResult {
    let job = Job::Assemble(id, parts, cx.name(upload.object())?);
    upload.state = UploadState::Completed;
    cx.job(job, move |cx, output| match output {
        Output::Done => cx.commit(vec![upload.record(id)], move |cx| {
            cx.job(Job::DeleteParts(id), |cx, _| cx.answer(Response::Completed))
        }),
        _ => Err(UNAVAILABLE),
    })
}

pub(crate) fn abort(id: UploadId) -> Step {
    with_upload(id, move |cx, mut upload, object| {
        let object = match (upload.state, object) {
            (UploadState::Aborted, _) => return cx.answer(Response::Aborted),
            (UploadState::Open, Some(object)) => object,
            _ => return Err(UNKNOWN_UPLOAD),
        };

        upload.state = UploadState::Aborted;
        let key = upload.object();
        let name = cx.name(key)?;
        cx.lengths(vec![name], move |cx, lengths| {
            // A Complete that failed may have joined the parts already. That object keeps its reservation, without
            // which the quota would not count it and the collector would not delete it.
            let mut writes = vec![upload.record(id)];
            if object.claimed_ms.is_none() && lengths == [None] {
                writes.push(records::remove(Object::record_key(key)));
            }
            cx.job(Job::DeleteParts(id), |cx, output| match output {
                Output::Done => cx.commit(writes, |cx| cx.answer(Response::Aborted)),
                _ => Err(UNAVAILABLE),
            })
        })
    })
}
