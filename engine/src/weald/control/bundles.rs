//! Reads and deletes an invite's signed record and sealed bundles (docs/protocol/invites.md). Large records and refreshed
//! bundles are in a separate partition, which is not loaded with the realm.
//!
//! A *bundle* is ciphertext for one group of an invite, which the joining device fetches. It either came with the record,
//! or was uploaded later by a *refresh*. An unknown, expired, spent or revoked invite gets an empty answer, not an error.

use super::Control;
use crate::core::Cause;
use crate::weald::context::origin::{Origin, ResponseBody};
use crate::weald::context::{Context, Part};
use crate::weald::realm::records::{Invite, Refreshed};
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::{Partition, RealmId, StoreError};
use drover_wire::id::{GroupId, Token};
use drover_wire::weald::invite::Record;
use drover_wire::weald::join::{Bundle, Response};

/// A JOIN bundles request whose ciphertexts are being read.
#[derive(Debug)]
pub(crate) struct BundleRead {
    origin: Origin,
    group: GroupId,
    /// The invite's record, if it is small enough to be kept in memory.
    record: Option<Vec<u8>>,
    /// When the invite was stored, which counts as the upload time of the bundles in its record.
    stored_at: WallTime,
    /// The group's bundles that were uploaded after the invite was created, in the order of the store request's keys.
    refreshed: Vec<Refreshed>,
}

/// One bundle of the requested group, with its upload time. The answer lists the newest upload first.
struct Upload<'a> {
    uploaded_ms: u64,
    epoch: u64,
    ct: &'a [u8],
}

/// The partition of a realm's large invite records and refreshed bundles.
pub(crate) fn invites_partition(realm: &RealmId) -> Partition {
    Partition::new(realm.clone(), "invites")
}

/// The storage key of an invite's record.
pub(crate) fn record_key(token: &Token) -> Vec<u8> {
    records::key(b"record/", &[&token.0])
}

/// The storage key of a refreshed bundle.
pub(crate) fn bundle_key(token: &Token, group: &[u8; 32], epoch: u64) -> Vec<u8> {
    records::key(b"bundle/", &[&token.0, group, &epoch.to_be_bytes()])
}

/// Serves a JOIN that asks for an invite's bundles for one group.
pub(super) fn read_bundles(
    realm: &Realm,
    origin: Origin,
    token: &[u8],
    group: &[u8],
    cx: &mut Context<'_, Control>,
) {
    let wall = cx.now.wall;
    let live = Token::from_slice(token).and_then(|t| Some((t, realm.live_invite(&t, wall)?)));
    let found = live
        .zip(GroupId::from_slice(group))
        .filter(|((_, invite), g)| invite.has_scope(&g.0));
    let Some(((token, invite), group)) = found else {
        let cause = match live {
            Some(_) => Cause::GroupNotInInvite,
            None => why_no_invite(realm, token, wall),
        };
        let answer = Ok(ResponseBody::EmptyJoin(
            Response::Bundles(Vec::new()).encode(),
            cause,
        ));
        cx.respond(origin, answer);
        return;
    };

    // The keys of the refreshed bundles come first. The key of the invite's signed record follows, unless that record
    // is in memory. `bundles_read` relies on this order.
    let refreshed: Vec<Refreshed> = invite
        .refreshed
        .iter()
        .filter(|r| r.group == group.0)
        .copied()
        .collect();
    let mut keys: Vec<Vec<u8>> = refreshed
        .iter()
        .map(|r| bundle_key(&token, &r.group, r.epoch))
        .collect();
    let record = (!invite.record.is_empty()).then(|| invite.record.clone());
    if record.is_none() {
        keys.push(record_key(&token));
    }

    let read = BundleRead {
        origin,
        group,
        record,
        stored_at: WallTime::from_ms(invite.stored_ms),
        refreshed,
    };
    let partition = invites_partition(&realm.id);
    cx.multi_get(partition, keys, move |_, values, cx| {
        bundles_read(&read, values, cx)
    });
}

/// Responds with the group's bundles: those in the invite's record, and the refreshed ones that the store has read.
fn bundles_read(
    read: &BundleRead,
    values: Result<Vec<Option<Bytes>>, StoreError>,
    cx: &mut Context<'_, Control>,
) {
    let Ok(values) = values else {
        cx.respond(read.origin, Err(Refusal::STORE_UNAVAILABLE));
        return;
    };

    // A record that is not in memory was read as one more key after the refreshed bundles. If it is missing or damaged,
    // the refreshed bundles are still sent.
    let stored = read
        .record
        .as_deref()
        .or_else(|| values.get(read.refreshed.len())?.as_deref());
    let record = stored.and_then(|bytes| Record::decode(bytes).ok());
    let issued = record
        .iter()
        .flat_map(|r| &r.bundles)
        .filter(|(g, _, _)| *g == read.group);
    let mut uploads: Vec<Upload<'_>> = issued
        .map(|(_, epoch, ct)| Upload {
            uploaded_ms: read.stored_at.as_ms(),
            epoch: *epoch,
            ct: ct.as_slice(),
        })
        .collect();
    for (refreshed, ct) in read.refreshed.iter().zip(&values) {
        if let Some(ct) = ct.as_deref() {
            uploads.push(Upload {
                uploaded_ms: refreshed.uploaded_ms,
                epoch: refreshed.epoch,
                ct,
            });
        }
    }

    // Newest upload first, then the higher epoch.
    uploads.sort_by_key(|upload| std::cmp::Reverse((upload.uploaded_ms, upload.epoch)));
    let bundles = uploads
        .into_iter()
        .map(|upload| Bundle {
            group: read.group,
            epoch: upload.epoch,
            ct: upload.ct,
        })
        .collect();
    cx.respond(
        read.origin,
        Ok(ResponseBody::Join(Response::Bundles(bundles).encode())),
    );
}

/// Serves a JOIN that asks for an invite's signed record. A record of more than `RECORD_INLINE_BYTES` is read from the
/// store, and any other is in memory.
pub(super) fn read_record(realm: &Realm, origin: Origin, token: &[u8], cx: &mut Context<'_, Control>) {
    let wall = cx.now.wall;
    let live = Token::from_slice(token).and_then(|t| Some((t, realm.live_invite(&t, wall)?)));
    match live {
        // An empty `record` means that the record is too large to be kept in the invite.
        Some((token, invite)) if invite.record.is_empty() => {
            let partition = invites_partition(&realm.id);
            cx.multi_get(partition, vec![record_key(&token)], move |_, values, cx| {
                record_read(origin, values, cx)
            });
        }
        None => {
            let empty = Response::Record { record: &[] }.encode();
            cx.respond(
                origin,
                Ok(ResponseBody::EmptyJoin(empty, why_no_invite(realm, token, wall))),
            );
        }
        Some((_, invite)) => {
            let record = &invite.record;
            let answer = Ok(ResponseBody::Join(Response::Record { record }.encode()));
            cx.respond(origin, answer);
        }
    }
}

/// Why the token of a request leads to no live invite.
fn why_no_invite(realm: &Realm, token: &[u8], wall: WallTime) -> Cause {
    Token::from_slice(token).map_or(Cause::JoinMalformed, |token| realm.why_not_live(&token, wall))
}

/// Responds with an invite's signed record, once the store has read it. On a shared store a failed read may be due to a
/// failover, so the client is told to retry. On the embedded store it gives an empty record, as for an unknown invite
/// (docs/protocol/invites.md).
fn record_read(
    origin: Origin,
    values: Result<Vec<Option<Bytes>>, StoreError>,
    cx: &mut Context<'_, Control>,
) {
    if values.is_err() && cx.placement.is_shared() {
        cx.respond(origin, Err(Refusal::STORE_UNAVAILABLE));
        return;
    }

    let record = values
        .ok()
        .and_then(|mut v| v.pop().flatten())
        .unwrap_or_default();
    cx.respond(
        origin,
        Ok(ResponseBody::Join(Response::Record { record: &record }.encode())),
    );
}

/// Deletes the record and bundles of a spent, expired or revoked invite. A failure only wastes their space.
pub(crate) fn delete_bundles(realm: &Realm, token: &Token, invite: &Invite, cx: &mut Context<'_, impl Part>) {
    let partition = invites_partition(&realm.id);
    let mut writes = vec![records::remove(record_key(token))];
    writes.extend(
        invite
            .refreshed
            .iter()
            .map(|r| records::remove(bundle_key(token, &r.group, r.epoch))),
    );
    cx.discard(realm.index, partition, writes);
}
