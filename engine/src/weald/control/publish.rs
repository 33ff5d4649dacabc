//! ACCESS: queries a workspace's access state, or publishes its next access set (docs/protocol/access.md).
//!
//! A query returns the salt, and the version and digest of the current set. A publication is validated by
//! [`chain`](crate::weald::realm::chain) and stored in one commit with all that follows from it: changed grants and probations,
//! entries of the transparency log, and the deletion of removed devices' push registrations. Those devices are then
//! disconnected. A workspace's first set first claims the unowned groups named in CONNECT, and also spends the bootstrap
//! invite. A set that removes devices is also accepted from a workspace that is read-only or at its limits.

use super::wake::handle_key;
use super::{Control, Notice};
use crate::core::Cause;
use crate::core::event::ConnId;
use crate::core::wake::WakeHandle;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::{Origin, ResponseBody};
use crate::weald::context::{Context, Operation};
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::chain::{Acceptance, GenesisGate, Head, Probation, Rotation};
use crate::weald::realm::names::group_key;
use crate::weald::realm::records::{Grant, InviteState, Transparency, VoidReason};
use crate::weald::realm::tenant_policy::Intent;
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::RealmId;
use drover_storage::control::{Check, ControlBatch, Write};
use drover_wire::cbor::Writer;
use drover_wire::id::{EntryHash, GroupId, Hash, Nonce, Token};
use drover_wire::weald::access::{AccessSet, AccessState};

/// A queued request to publish an access set.
#[derive(Debug)]
pub(crate) struct Publication {
    pub(crate) origin: Origin,
    body: Bytes,
    set: AccessSet,
    groups: Box<[GroupId]>,
}

/// A publication that passed validation.
#[derive(Debug)]
pub(crate) struct ValidPublication {
    pub(crate) publication: Publication,
    acceptance: Acceptance,
    /// For a workspace's first set: the founder's groups that are being claimed in the directory.
    claiming: Vec<GroupId>,
}

/// A publication whose commit is in flight. It carries the changes that were written, so that the same ones are applied
/// to the `Realm` afterwards. Computing them again could give others, because they depend on the time.
#[derive(Debug)]
pub(crate) struct PendingPublication {
    pub(crate) publication: Publication,
    acceptance: Acceptance,
    changes: Changes,
    /// The time of the decision, recorded for rotations and for redeeming the bootstrap invite.
    wall: WallTime,
}

/// The response to a state query: only the salt and the current set's version and digest.
pub(crate) fn state(realm: &Realm) -> Vec<u8> {
    let head = realm.chain.head.as_ref().map(|h| (h.set.version, h.digest));
    AccessState {
        salt: realm.salt,
        head,
    }
    .encode()
}

/// What a publication changes besides the current set. Computed once, then written, then applied to memory.
#[derive(Debug)]
struct Changes {
    grants: Vec<(EntryHash, Grant)>,
    probations: Vec<(drover_wire::id::PublicKey, Probation)>,
    /// The founder's seat, which the first set consumes.
    seat: Option<(Token, Nonce)>,
    /// New transparency log entries, in order.
    transparency: Vec<Transparency>,
    /// The wake registrations of removed devices, to be deleted.
    wakes: Vec<(EntryHash, WakeHandle)>,
}

/// Decodes an access set, and queues its publication as an operation of the realm.
pub(super) fn enqueue_publication(
    realm: &Realm,
    origin: Origin,
    body: Bytes,
    groups: Box<[GroupId]>,
    cx: &mut Context<'_, Control>,
) {
    match AccessSet::decode(&body) {
        Ok(set) => cx.enqueue(
            realm.index,
            Publication {
                origin,
                body,
                set,
                groups,
            },
        ),
        Err(code) => cx.respond(origin, Err(Refusal::of(code, Cause::AccessSetMalformed))),
    }
}

/// Continues the publication of a workspace's first access set once the store has answered the claim on the founder's
/// groups. Records each group's owner, and commits the set even if an owner is another workspace.
fn founding_groups_claimed(
    realm: &Realm,
    validated: Box<ValidPublication>,
    owners: &[RealmId],
    cx: &mut Context<'_, Control>,
) {
    for (group, owner) in validated.claiming.iter().zip(owners) {
        cx.directory.claimed_group(*group, owner);
    }

    // Validate again: the founder's seat may have expired during the claim, and must be valid at the commit's
    // timestamp.
    match validate_publication(realm, &validated.publication.set, cx.now.wall) {
        Ok(acceptance) => {
            let validated = ValidPublication {
                acceptance,
                ..*validated
            };
            commit_publication(realm, Box::new(validated), cx);
        }
        Err(refusal) => cx.respond(validated.publication.origin, Err(refusal)),
    }
}

/// Validates an access set as the next in the realm's chain. While the bootstrap invite is unredeemed, only a device
/// that holds a seat on it (a reserved use of the invite) may publish the first set.
fn validate_publication(realm: &Realm, set: &AccessSet, wall: WallTime) -> Result<Acceptance, Refusal> {
    let seats: Vec<(EntryHash, WallTime)> = realm.founders(wall).collect();
    let gate = realm.is_unspent().then_some(GenesisGate { reservations: &seats });
    realm.chain.validate(set, &realm.salt, wall, gate)
}

/// Commits a validated access set together with the `Changes` that it causes.
fn commit_publication(realm: &Realm, validated: Box<ValidPublication>, cx: &mut Context<'_, Control>) {
    let wall = cx.now.wall;
    let changes = changes(realm, &validated, wall);
    let ValidPublication {
        publication,
        acceptance,
        ..
    } = *validated;

    // A set that removes devices is also accepted from a workspace that is at its limits.
    let is_removal = acceptance.is_removal(&publication.set, realm.chain.head.as_ref());
    let purpose = if is_removal {
        Purpose::Removal
    } else {
        Purpose::Ordinary
    };

    let pending = Box::new(PendingPublication {
        publication,
        acceptance,
        changes,
        wall,
    });
    let batch = batch(realm, &pending);
    let commit = Commit::new(pending.publication.origin, batch).for_purpose(purpose);
    cx.commit(realm.index, commit, move |_, realm, cx| {
        published(realm, *pending, cx)
    });
}

/// Applies a committed set to memory, responds to the publisher, then disconnects the removed devices.
fn published(realm: &mut Realm, pending: PendingPublication, cx: &mut Context<'_, Control>) {
    let PendingPublication {
        publication,
        acceptance,
        changes,
        wall,
    } = pending;

    realm.grants.extend(changes.grants);
    for (entry, _) in &changes.wakes {
        realm.wakes.remove(entry);
    }
    // The new set may admit a registered device that was not to be woken before.
    realm.wakes.force_scan();

    realm.chain.probations.extend(changes.probations);
    // These recovery keys may not replace themselves (sign a rotation) for `ROTATION_PAUSE_MS` from `wall` on.
    let rotation_paused = acceptance.rotation_paused.iter().map(|key| (*key, wall));
    realm.chain.rotations.extend(rotation_paused);

    // A workspace's first set redeems the bootstrap invite. Memory is updated to mirror what `consume` has stored.
    if let Some((token, nonce)) = changes.seat {
        if let Some(seat) = realm.seats.get_mut(&(token, nonce)) {
            seat.consumed = true;
        }
        if let Some(invite) = realm.invites.get_mut(&token) {
            invite.state = InviteState::Spent;
            invite.remaining = 0;
        }
        if let Some(genesis) = &mut realm.genesis {
            genesis.redeemed_ms = Some(wall.as_ms());
        }
        realm.handoff = None; // the operator's sealed copy of the invite
    }

    for entry in changes.transparency {
        let (next_seq, _) = realm.transparency;
        realm.transparency = (next_seq + 1, Hash(entry.entry_hash));
    }
    realm.chain.head = Some(Head::new(publication.set));
    if !acceptance.removed.is_empty() {
        // The groups remove the device with HANDSHAKE frames. So that a full workspace can do that, those of its
        // authorizers may exceed its limits for a while.
        realm.allowances.removed_at = Some(cx.now.mono);
        realm.note_removed(&acceptance.removed);
    }

    let mut evicted: Vec<ConnId> = Vec::new();
    for entry in &acceptance.removed {
        evicted.extend(realm.registry.get(entry).into_iter().flatten());
    }

    // Once a set exists, the directory must stop listing the holders of bootstrap seats as possible founders.
    realm.note_founders(&cx.directory, cx.now.wall);
    cx.respond(
        publication.origin,
        Ok(ResponseBody::Access(acceptance.digest.0.to_vec())),
    );
    // A publisher that has removed itself is recognised by its origin, and gets the response before it is closed.
    for conn in evicted {
        cx.tell(Notice::Evict(conn, publication.origin));
    }
}

/// Computes the changes to grants, probations, the founder's seat, the transparency log and wake registrations.
fn changes(realm: &Realm, validated: &ValidPublication, wall: WallTime) -> Changes {
    let acceptance = &validated.acceptance;
    let set = &validated.publication.set;

    let grants = changed_grants(realm, set, acceptance);

    // In a recovery rotation, a recovery key replaces itself and adds a device as an authorizer. That device is on
    // probation, which limits the changes that it may make to the set. A later set ends the probation.
    let mut probations = Vec::new();
    if let Some(rotation) = &acceptance.rotation {
        probations.push((
            rotation.device,
            Probation {
                introduced_version: set.version,
                // `pending` lists the lost devices, which are the only ones that the new device may remove.
                pinned: set.pending.clone(),
                cleared_version: None,
            },
        ));
    }
    for device in &acceptance.cleared {
        if let Some(probation) = realm.chain.probations.get(device) {
            probations.push((
                *device,
                Probation {
                    cleared_version: Some(set.version),
                    ..probation.clone()
                },
            ));
        }
    }

    // Only a workspace's first set has a founder. The founder's seat on the bootstrap invite, whose token `genesis`
    // holds, is now used up. Validation has found that seat unused and unexpired at this same `wall`.
    let genesis = if acceptance.founder.is_some() {
        realm.genesis.as_ref()
    } else {
        None
    };
    let seat = genesis.and_then(|genesis| {
        let token = Token(genesis.token);
        realm
            .seats
            .iter()
            .find(|((t, _), s)| {
                *t == token && s.is_running(wall) && Some(EntryHash(s.device_hash)) == acceptance.founder
            })
            .map(|(key, _)| *key)
    });

    let transparency = transparency(realm, validated, genesis, wall);
    let removed = acceptance.removed.iter();
    let wakes_to_delete =
        removed.filter_map(|entry| Some((*entry, WakeHandle(realm.wakes.get(entry)?.handle))));
    Changes {
        wakes: wakes_to_delete.collect(),
        grants,
        probations,
        seat,
        transparency,
    }
}

/// The grants (temporary admissions of invited devices) that a new set changes. A grant records the version of the
/// first set that lists its device. It is voided when the new set omits a device that an earlier set has listed.
fn changed_grants(realm: &Realm, set: &AccessSet, acceptance: &Acceptance) -> Vec<(EntryHash, Grant)> {
    let mut grants = Vec::new();
    for (hash, grant) in realm.grants.iter().filter(|(_, g)| g.voided.is_none()) {
        let listed = set.entries.binary_search(hash).is_ok();
        if listed && grant.seen_version.is_none() {
            let seen = Grant {
                seen_version: Some(set.version),
                ..*grant
            };
            grants.push((*hash, seen));
        } else if !listed && (grant.seen_version.is_some() || acceptance.removed.contains(hash)) {
            let voided = Grant {
                voided: Some(VoidReason::Superseded),
                ..*grant
            };
            grants.push((*hash, voided));
        }
    }
    grants
}

/// Builds the entries that a new access set adds to the hash-chained transparency log. They record the workspace's
/// founding (genesis), a recovery key's replacement of itself (a rotation), removals, and probations that have ended. A
/// rotation gets no removal entry, because the rotation's entry already says what is removed.
fn transparency(
    realm: &Realm,
    validated: &ValidPublication,
    genesis: Option<&records::Genesis>,
    wall: WallTime,
) -> Vec<Transparency> {
    let acceptance = &validated.acceptance;
    let set = &validated.publication.set;

    // The kind and the encoded body of each entry.
    let mut log: Vec<(&str, Vec<u8>)> = Vec::new();
    if let Some(genesis) = genesis {
        let fingerprint = crate::weald::realm::bootstrap::genesis_fingerprint(&genesis.public_key);
        // `genesis` is passed only for a set that has a founder, so the zeros are never written.
        let founder = acceptance.founder.map_or([0; 32], |e| e.0);
        let mut body = Vec::new();
        let mut w = Writer::new(&mut body);
        w.array(4).bytes(genesis.public_key).bytes(fingerprint);
        w.bytes(set.signer).bytes(founder);
        log.push(("genesis", body));
    }

    // Except for genesis, a log entry's body is the set's version, followed by the public keys or hashed device keys
    // that the event concerns.
    let mut note = |kind, concerned: &[[u8; 32]]| {
        let mut body = Vec::new();
        let mut w = Writer::new(&mut body);
        w.array(1 + concerned.len()).uint(set.version);
        for name in concerned {
            w.bytes(name);
        }
        log.push((kind, body));
    };
    if let Some(rotation) = &acceptance.rotation {
        let Rotation {
            spent,
            successor,
            device,
        } = rotation;
        note("recovery", &[spent.0, successor.0, device.0]);
    } else if !acceptance.removed.is_empty() {
        note(
            "removal",
            &acceptance.removed.iter().map(|e| e.0).collect::<Vec<_>>(),
        );
    }
    if !acceptance.cleared.is_empty() {
        let cleared: Vec<_> = acceptance.cleared.iter().map(|key| key.0).collect();
        note("probation_cleared", &cleared);
    }

    // Each entry's hash covers that of the entry before it. An empty log's last hash is all zeros.
    let (_, Hash(mut prev_hash)) = realm.transparency;
    let mut entries = Vec::with_capacity(log.len());
    for (kind, body) in log {
        let entry_hash = Hash::of(&[&prev_hash, &body]).0;
        entries.push(Transparency {
            kind: kind.to_owned(),
            body,
            prev_hash,
            entry_hash,
            recorded_ms: wall.as_ms(),
        });
        prev_hash = entry_hash;
    }
    entries
}

/// Builds the commit. It is conditional on the stored head version being the one in memory.
fn batch(realm: &Realm, pending: &PendingPublication) -> ControlBatch {
    let PendingPublication {
        publication,
        acceptance,
        changes,
        wall,
    } = pending;
    let set = &publication.set;
    let wall = *wall;

    let head = |version: u64| Bytes::copy_from_slice(&version.to_be_bytes());
    let head_is_unchanged = match &realm.chain.head {
        None => Check::Absent(records::HEAD.to_vec()),
        Some(prior) => Check::Equals(records::HEAD.to_vec(), head(prior.set.version)),
    };
    let mut writes = vec![
        records::put_raw(records::HEAD.to_vec(), head(set.version)),
        records::put_raw(
            records::key(records::SET, &[&set.version.to_be_bytes()]),
            publication.body.clone(),
        ),
    ];

    for (hash, grant) in &changes.grants {
        writes.push(records::put(records::grant_key(hash), grant));
    }
    for (device, probation) in &changes.probations {
        let stored = records::Probation {
            introduced_version: probation.introduced_version,
            pinned: probation.pinned.iter().flat_map(|e| e.0).collect(),
            cleared_version: probation.cleared_version,
        };
        writes.push(records::put(records::probation_key(device), &stored));
    }

    // These recovery keys may not replace themselves (sign a rotation) for `ROTATION_PAUSE_MS`.
    let paused_since = Bytes::copy_from_slice(&wall.as_ms().to_be_bytes());
    let rotation_paused = acceptance.rotation_paused.iter();
    writes.extend(
        rotation_paused.map(|key| records::put_raw(records::rotation_key(key), paused_since.clone())),
    );

    // Only a first set has a `seat`, the founder's reserved use of the bootstrap invite, and it spends that invite.
    if let Some((token, nonce)) = changes.seat {
        writes.extend(consume(realm, &token, &nonce, wall));
    }

    let (next_seq, _) = realm.transparency;
    for (seq, entry) in (next_seq..).zip(&changes.transparency) {
        writes.push(records::put(
            records::key(records::TRANSPARENCY, &[&seq.to_be_bytes()]),
            entry,
        ));
    }

    // A removed device loses its wake registration, and its handle is released in the directory.
    for (entry, _) in &changes.wakes {
        writes.push(records::remove(records::wake_key(entry)));
    }
    let released_handles = changes.wakes.iter().map(|(_, handle)| (handle_key(handle), None));

    ControlBatch {
        checks: vec![head_is_unchanged],
        writes,
        directory: released_handles.collect(),
    }
}

/// The writes that complete a workspace's founding: they use up the founder's seat, mark the bootstrap invite as spent
/// and the genesis key as redeemed, and delete the invite's sealed copy for the operator.
fn consume(realm: &Realm, token: &Token, nonce: &Nonce, wall: WallTime) -> Vec<Write> {
    let mut writes = Vec::new();
    if let Some(seat) = realm.seats.get(&(*token, *nonce)) {
        writes.push(records::put(
            records::seat_key(token, nonce),
            &records::Seat {
                consumed: true,
                ..*seat
            },
        ));
    }
    if let Some(invite) = realm.invites.get(token) {
        let spent = records::Invite {
            state: InviteState::Spent,
            remaining: 0,
            ..invite.clone()
        };
        writes.push(records::put(records::invite_key(token), &spent));
    }
    if let Some(genesis) = &realm.genesis {
        let redeemed = records::Genesis {
            redeemed_ms: Some(wall.as_ms()),
            ..genesis.clone()
        };
        writes.push(records::put(records::GENESIS.to_vec(), &redeemed));
    }
    if realm.handoff.is_some() {
        writes.push(records::remove(records::HANDOFF.to_vec()));
    }
    writes
}

impl Operation for Publication {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let publication = *self;
        let acceptance = match validate_publication(realm, &publication.set, cx.now.wall) {
            Ok(acceptance) => acceptance,
            Err(refusal) => {
                cx.respond(publication.origin, Err(refusal));
                return;
            }
        };

        // A read-only workspace may still remove devices.
        let is_removal = acceptance.is_removal(&publication.set, realm.chain.head.as_ref());
        let intent = if is_removal { Intent::Read } else { Intent::Write };
        if let Some(refusal) = realm.tenant_policy.state.refusal(intent) {
            cx.respond(publication.origin, Err(refusal));
            return;
        }

        let is_first_set = realm.chain.head.is_none();
        let claiming = if is_first_set {
            // The time only throttles the warning that the workspace has too many groups.
            realm.unclaimed(&publication.groups, &cx.directory, cx.now.mono)
        } else {
            Vec::new()
        };
        let validated = Box::new(ValidPublication {
            publication,
            acceptance,
            claiming,
        });
        if validated.claiming.is_empty() {
            commit_publication(realm, validated, cx);
            return;
        }

        // Claim the founder's groups before committing the first set. A crash in between leaves them claimed by this
        // unfounded workspace, so a retry can still use them.
        let keys = validated.claiming.iter().map(group_key).collect();
        cx.claim(
            realm,
            validated.publication.origin,
            keys,
            move |_, realm, owners, cx| founding_groups_claimed(realm, validated, &owners, cx),
        );
    }
}
