//! Manifests (BLOB form 7) and the query for a group's chain position (form 12).
//!
//! A manifest lists the media objects that a group still uses, and *claims* them, which keeps the collector from
//! deleting them as unused uploads. It must be signed with the group's newest retention key, which a *control* record
//! names, and must follow the latest manifest. A repeat of the latest is acknowledged. An invalid one is refused, and
//! its digest and fault are recorded. The position tells a client what its next control and manifest must follow, and
//! which objects the latest manifest lists.

use super::{Change, RetentionRequest, read_chain, store_change};
use crate::core::Cause;
use crate::weald::context::Context;
use crate::weald::objects::blob::answer_blob;
use crate::weald::objects::blob::task::Objects;
use crate::weald::realm::retention::manifest_key;
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_storage::control::Write;
use drover_wire::weald::blob::{Position, Response};
use drover_wire::weald::retention::{FIRST_SEQUENCE, Manifest};

/// Commits a manifest together with `claims`, the writes that mark its reserved objects as claimed. A manifest may also
/// list objects that nobody reserved.
pub(super) fn start_manifest(
    realm: &Realm,
    pending: &RetentionRequest,
    manifest: &Manifest,
    claims: Vec<Write>,
    cx: &mut Context<'_, Objects>,
) {
    let wall = cx.now.wall;
    let current = realm.retention(&pending.group).cloned().unwrap_or_default();
    let digest = manifest.digest();
    if current.is_latest(&digest) {
        answer_blob(pending.origin, Ok(Response::Ack(digest)), cx);
        return;
    }

    let mut next = current.clone();
    if let Err(fault) = manifest.check(current.control.as_ref(), current.manifest) {
        // The group's state records which manifest was refused and why, unless it has that record already.
        next.refuse(manifest, &digest, fault, wall);
        let refused = Err(Refusal::malformed(Cause::RetentionRecordInvalid));
        if next == current {
            answer_blob(pending.origin, refused, cx);
        } else {
            store_change(realm, Change::of(pending, next, refused), cx);
        }
        return;
    }

    next.manifest = Some((manifest.sequence, digest));
    let mut change = Change::of(pending, next, Ok(Response::Ack(digest)));
    change.claims = claims;
    let key = |sequence| manifest_key(&pending.group, sequence);
    change.record = Some(records::put_raw(key(manifest.sequence), manifest.encode()));
    // Only the latest manifest is used, so the previous one is deleted.
    change.stale = current.manifest.map(|(before, _)| key(before));
    store_change(realm, change, cx);
}

/// Reads the latest manifest for a position query. It runs in the realm's queue, so no newer manifest can delete that
/// one during the read.
pub(super) fn start_position(realm: &Realm, pending: Box<RetentionRequest>, cx: &mut Context<'_, Objects>) {
    match realm.retention(&pending.group).and_then(|r| r.manifest) {
        None => position_read(realm, &pending, &[], cx),
        Some((sequence, _)) => {
            let keys = vec![manifest_key(&pending.group, sequence)];
            read_chain(realm, keys, pending, cx);
        }
    }
}

/// Answers a position query. `values` holds the group's latest manifest as read from the store, if the group has one.
/// If that record is missing or cannot be decoded, the store is at fault.
pub(super) fn position_read(
    realm: &Realm,
    pending: &RetentionRequest,
    values: &[Option<Bytes>],
    cx: &mut Context<'_, Objects>,
) {
    let chain = realm.retention(&pending.group);
    let latest = chain.and_then(|r| r.manifest);
    let blobs = match latest {
        None => Some(Vec::new()),
        Some(_) => values
            .first()
            .and_then(Option::as_ref)
            .and_then(|bytes| Manifest::decode(bytes).ok())
            .map(|manifest| manifest.blobs),
    };

    let answer = match blobs {
        None => Err(Refusal::STORE_UNAVAILABLE),
        Some(blobs) => Ok(Response::Position(Position {
            // The first epoch is 0 too, so it is the absent digest that says that there is no control yet.
            control_epoch: chain.and_then(|r| r.control.as_ref()).map_or(0, |c| c.epoch),
            control_digest: chain.and_then(|r| r.digest()),
            next_sequence: latest.map_or(FIRST_SEQUENCE, |(sequence, _)| sequence.saturating_add(1)),
            prev_manifest: latest.map(|(_, digest)| digest),
            blobs,
        })),
    };
    answer_blob(pending.origin, answer, cx);
}
