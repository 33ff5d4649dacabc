//! Checks a BLOB frame against its session, and hands it to [`objects`](crate::weald::objects).

use super::incoming::{Incoming, Unserved};
use super::lookup::uncached;
use crate::core::{Cause, Effects};
use crate::weald::connection::Gate;
use crate::weald::context::Operation;
use crate::weald::ids::RealmIdx;
use crate::weald::limits::CHAIN_PER_MINUTE;
use crate::weald::objects::blob::task::{Objects, Task};
use crate::weald::objects::blob::{multipart, object, task};
use crate::weald::objects::retention::{Kind, RetentionRequest};
use crate::weald::realm::tables::GroupTable;
use crate::weald::refusal::Refusal;
use drover_storage::blob::UploadId;
use drover_wire::id::GroupId;
use drover_wire::weald::blob::Request;
use drover_wire::weald::error::Code;

/// An operation, and the realm in which it is to be queued.
type RealmOperation = (RealmIdx, Box<dyn Operation<Part = Objects>>);

/// The group that a BLOB request names, if any.
fn group_of<'a>(request: &'a Request<'_>) -> Option<&'a GroupId> {
    match request {
        Request::Put { group, .. }
        | Request::Get { group, .. }
        | Request::List { group, .. }
        | Request::Quota { group }
        | Request::Position { group } => Some(group),
        Request::Control(control) => Some(&control.group),
        Request::Manifest(manifest) => Some(&manifest.group),
        Request::Policy(policy) => Some(&policy.group),
        Request::Destruction(destruction) => Some(&destruction.group),
        Request::Resolution(resolution) => Some(&resolution.group),
        _ => None,
    }
}

/// Whether a request only asks for a URL, a listing, the quota or a retention position. It is skipped if its client is
/// gone, since an upload's URL would reserve room, and a download's would be billed.
fn needs_its_answer(request: &Request<'_>) -> bool {
    matches!(
        request,
        Request::Put { .. }
            | Request::Get { .. }
            | Request::MultipartPart { .. }
            | Request::List { .. }
            | Request::Quota { .. }
            | Request::Position { .. }
    )
}

/// Whether a request may store or change anything.
fn writes(request: &Request<'_>) -> bool {
    matches!(
        request,
        Request::Put { .. }
            | Request::MultipartPart { .. }
            | Request::MultipartComplete { .. }
            | Request::MultipartAbort { .. }
            | Request::Control(_)
            | Request::Manifest(_)
            | Request::Policy(_)
            | Request::Destruction(_)
            | Request::Resolution(_)
    )
}

/// Handles a BLOB frame: a retention request, or an [`object_request`].
pub(super) fn blob(
    incoming: &mut Incoming<'_>,
    groups: &mut GroupTable,
    payload: &[u8],
    fx: &dyn Effects,
) -> Result<RealmOperation, Unserved> {
    let request = Request::decode(payload).map_err(Refusal::undecodable)?;
    // A client that is gone can still have requests in the input, but would never read their answers.
    if needs_its_answer(&request) && fx.is_lost(incoming.conn) {
        return Err(Unserved::Ignored);
    }
    if writes(&request) {
        // `Granted` turns away an invited device whose temporary admission has ended.
        incoming.pass(&[Gate::Writable, Gate::Granted])?;
    }

    // In a cluster, the group's owner may not be in memory. The frame then waits until the store has looked it up.
    incoming.require_names(uncached(group_of(&request), incoming.env))?;

    let (group, kind) = match request {
        Request::Control(control) => (control.group, Kind::Control(control)),
        Request::Manifest(manifest) => (manifest.group, Kind::Manifest(manifest)),
        Request::Policy(policy) => (policy.group, Kind::Policy(policy)),
        Request::Destruction(destruction) => (destruction.group, Kind::Destruction(destruction)),
        Request::Resolution(resolution) => (resolution.group, Kind::Resolution(resolution)),
        Request::Position { group } => (group, Kind::Position),
        other => return Ok(object_request(incoming, groups, other)?),
    };

    let group_idx = incoming.authorize(&group, groups).map_err(|refusal| match kind {
        // For these two kinds, the error code does not reveal whether the group is unknown or another workspace's.
        // The other kinds keep the code that `authorize` has chosen.
        Kind::Control(_) | Kind::Resolution(_) => Refusal::denied(refusal.cause),
        _ => refusal,
    })?;
    charge_retention_budget(incoming)?;

    let request = RetentionRequest {
        origin: incoming.origin(),
        group,
        device: incoming.session.device.ok_or(Refusal::NO_WORKSPACE)?,
        kind,
    };
    Ok((groups[group_idx].realm, Box::new(request)))
}

/// Charges the device's per-minute budget for retention requests, which aborts of multipart uploads share.
fn charge_retention_budget(incoming: &mut Incoming<'_>) -> Result<(), Refusal> {
    let wall = incoming.env.now.wall;
    if let Some(device) = incoming.device() {
        if !device.chain.fits(wall, 1, CHAIN_PER_MINUTE) {
            return Err(Refusal::plain(Code::RateLimited, Cause::ObjectRequestRate).after(60));
        }
        device.chain.add(wall, 1);
    }
    Ok(())
}

/// Checks a BLOB request about media objects, and builds its operation. The other BLOB requests are handled in
/// [`retention`](crate::weald::objects::retention).
fn object_request(
    incoming: &mut Incoming<'_>,
    groups: &mut GroupTable,
    request: Request<'_>,
) -> Result<RealmOperation, Refusal> {
    let Incoming { conn, env, .. } = *incoming;
    let session = &incoming.session;
    let (realm_idx, entry) = session.realm.zip(session.entry).ok_or(Refusal::NO_WORKSPACE)?;
    let client = object::Client {
        conn,
        entry,
        device: session.device_idx,
    };

    // A multipart request names no group, only an upload, which is looked for in the connection's own workspace.
    if let Request::Put { group, .. }
    | Request::Get { group, .. }
    | Request::List { group, .. }
    | Request::Quota { group } = &request
    {
        incoming.authorize(group, groups)?;
    }

    // The abort of a multipart upload counts against the device's rate limit for retention requests. All other requests
    // count against its limit for object requests.
    let is_abort = matches!(request, Request::MultipartAbort { .. });
    if is_abort {
        charge_retention_budget(incoming)?;
    }

    let blobs = env
        .directory
        .blobs()
        .ok_or(Refusal::plain(Code::Backpressure, Cause::ObjectStoreUnavailable))?;
    // A multipart request's `session` field is the id of its upload.
    let upload = |id: &[u8]| {
        id.try_into()
            .map(UploadId)
            .map_err(|_| Refusal::malformed(Cause::MultipartUnknown))
    };
    let step: task::Step = match request {
        Request::Put {
            group,
            hash,
            ciphertext_bytes,
            ..
        } => Box::new(move |cx| object::put(cx, (group, hash), ciphertext_bytes)),
        Request::Get { group, hash, .. } => Box::new(move |cx| object::get(cx, client, (group, hash))),
        Request::List { group, .. } => Box::new(move |cx| object::list(cx, group)),
        Request::Quota { .. } => Box::new(object::quota),
        Request::MultipartPart {
            session,
            part_number,
            part_bytes,
        } => multipart::part(upload(session)?, part_number, part_bytes),
        Request::MultipartComplete { session, parts } => {
            // The relay ignores the parts' entity tags.
            multipart::complete(
                upload(session)?,
                parts.iter().map(|(number, _)| *number).collect(),
            )
        }
        Request::MultipartAbort { session } => multipart::abort(upload(session)?),
        // Not reached: the only other requests are about retention, and `blob` does not pass them here.
        _ => return Err(Refusal::malformed(Cause::FrameOnlyForRelay)),
    };

    let realm = incoming.realm.as_deref_mut().ok_or(Refusal::STORE_UNAVAILABLE)?;
    if !is_abort {
        client.budget(realm)?.request(env.now.wall)?;
    }
    let task = Task::new(realm, blobs, env.origin(conn).into());
    Ok((realm_idx, Box::new(task.at(step))))
}
