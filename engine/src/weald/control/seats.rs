//! JOIN commit and park, for a device that has reserved a seat (docs/protocol/invites.md). A commit records that it
//! joined one of the invite's groups ("scopes"), and the last one consumes the seat. Parking extends the reservation
//! until the invite expires. Consuming or parking a seat extends the device's *grant*, its admission outside the access
//! set, to the invite's expiry too, unless it was voided. The invite is *spent* once it has no seat left that is free or
//! reserved. Both requests can be repeated, but a consumed seat cannot be parked.

use super::bundles::delete_bundles;
use super::{Control, join_refused};
use crate::core::Cause;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::{Origin, ResponseBody};
use crate::weald::context::{Context, Operation};
use crate::weald::realm::records::{Grant, Invite, InviteState, Seat};
use crate::weald::realm::{Realm, records};
use drover_media::time::WallTime;
use drover_storage::control::Write;
use drover_wire::id::{EntryHash, GroupId, Hash, Nonce, PublicKey, Token};
use drover_wire::weald::join::Response;

/// A device and the seat that it claims to hold.
#[derive(Clone, Debug)]
pub(crate) struct SeatRequest {
    pub(crate) origin: Origin,
    token: Token,
    nonce: Nonce,
    device_hash: EntryHash,
}

/// A queued request to record that a seat's holder joined one of the invite's groups.
#[derive(Clone, Debug)]
pub(crate) struct CommitScope {
    pub(crate) seat: SeatRequest,
    pub(crate) group: GroupId,
}

/// A `CommitScope` request whose writes are at the store. `consumed` is set if the device has now joined all of the
/// invite's groups, which uses its seat up.
#[derive(Debug)]
pub(crate) struct PendingScope {
    pub(crate) commit: CommitScope,
    consumed: Option<Consumption>,
}

/// The records that change when a seat is consumed.
#[derive(Debug)]
struct Consumption {
    seat: Seat,
    grant: Option<Grant>,
    /// The invite marked as spent, if this was its last seat.
    spent: Option<Invite>,
}

/// A `Park` request whose writes are at the store. Parking extends a seat's reservation until the invite expires.
#[derive(Debug)]
pub(crate) struct PendingParking {
    pub(crate) request: SeatRequest,
    seat: Seat,
    grant: Option<Grant>,
}

/// Parses the fields that identify a seat; `None` if one has the wrong length.
pub(super) fn seat_request(
    realm: &Realm,
    origin: Origin,
    token: &[u8],
    nonce: &[u8],
    device: &[u8],
) -> Option<SeatRequest> {
    Some(SeatRequest {
        origin,
        token: Token::from_slice(token)?,
        nonce: Nonce::from_slice(nonce)?,
        device_hash: EntryHash::of(&PublicKey::from_slice(device)?, &realm.salt),
    })
}

/// The hash that acknowledges JOIN's commit step: `H("weald invite scope-commit v1" ‖ token ‖ nonce ‖ group)`.
fn receipt(commit: &CommitScope) -> Hash {
    Hash::of(&[
        b"weald invite scope-commit v1",
        &commit.seat.token.0,
        &commit.seat.nonce.0,
        &commit.group.0,
    ])
}

/// The request's seat and its invite, if the device still holds the seat and the invite is neither expired nor revoked.
fn held<'a>(realm: &'a Realm, request: &SeatRequest, wall: WallTime) -> Option<(&'a Seat, &'a Invite)> {
    let seat = realm.seats.get(&(request.token, request.nonce))?;
    let invite = realm.invites.get(&request.token)?;

    let open = match invite.state {
        InviteState::Live => true,
        // A client may repeat its JOIN commit, even the one that spent the invite, so a consumed seat still counts as
        // held.
        InviteState::Spent => seat.consumed,
        InviteState::Revoked => false,
    };
    let holds = !seat.released
        && open
        && seat.device_hash == request.device_hash.0
        && wall < WallTime::from_ms(invite.expires_ms)
        && (seat.consumed || wall < WallTime::from_ms(seat.expires_ms));
    holds.then_some((seat, invite))
}

/// Explains why `held` finds no seat (a reserved use of an invite) for the request.
fn why_not_held(realm: &Realm, request: &SeatRequest, wall: WallTime) -> Cause {
    if realm.live_invite(&request.token, wall).is_none() {
        return realm.why_not_live(&request.token, wall);
    }

    match realm.seats.get(&(request.token, request.nonce)) {
        Some(seat) if seat.device_hash == request.device_hash.0 && !seat.consumed => Cause::SeatExpired,
        _ => Cause::SeatNotHeld,
    }
}

/// The device's grant (its temporary admission), extended to at least `expires_ms`. `None` if the grant was voided, as
/// by a revocation or the device's removal: a later JOIN request must not admit the device again.
fn extended_grant(realm: &Realm, device: &EntryHash, expires_ms: u64, wall: WallTime) -> Option<Grant> {
    let existing = realm.grants.get(device);
    if existing.is_some_and(|g| g.voided.is_some()) {
        return None;
    }
    let longest = existing
        .filter(|g| g.is_live(wall))
        .map_or(expires_ms, |g| g.expires_ms.max(expires_ms));
    let seen_version = existing.and_then(|g| g.seen_version);
    Some(Grant {
        expires_ms: longest,
        seen_version,
        voided: None,
    })
}

/// The records that change when the request's seat is consumed. The invite is spent if no other seat is free or reserved.
fn consume(
    realm: &Realm,
    request: &SeatRequest,
    seat: &Seat,
    invite: &Invite,
    wall: WallTime,
) -> Consumption {
    let is_another_reserved = realm.seats.iter().any(|((token, nonce), other)| {
        *token == request.token && *nonce != request.nonce && !other.consumed && !other.released
    });
    let spent = (invite.remaining == 0 && !is_another_reserved).then(|| Invite {
        state: InviteState::Spent,
        record: Vec::new(),
        refreshed: Vec::new(),
        ..invite.clone()
    });

    Consumption {
        seat: Seat {
            consumed: true,
            ..*seat
        },
        grant: extended_grant(realm, &request.device_hash, invite.expires_ms, wall),
        spent,
    }
}

/// Applies a stored `CommitScope` to memory: the seat's holder has joined one of the invite's groups (a scope). Answers
/// the request, and deletes the invite's bundles if the invite is now spent.
fn apply_scope(realm: &mut Realm, pending: PendingScope, cx: &mut Context<'_, Control>) {
    let PendingScope { commit, consumed } = pending;
    let SeatRequest { token, nonce, .. } = commit.seat;

    realm.commits.insert((token, nonce, commit.group));
    let mut ended_invite = None;
    if let Some(Consumption { seat, grant, spent }) = consumed {
        realm.seats.insert((token, nonce), seat);
        if let Some(grant) = grant {
            realm.grants.insert(commit.seat.device_hash, grant);
        }
        if let Some(invite) = spent {
            ended_invite = realm.invites.insert(token, invite);
        }
    }

    let receipt = receipt(&commit);
    let answer = Ok(ResponseBody::Join(Response::Committed { receipt }.encode()));
    cx.respond(commit.seat.origin, answer);

    if let Some(invite) = ended_invite {
        delete_bundles(realm, &token, &invite, cx);
    }
}

/// Applies a stored `Park` request to memory, so that the seat expires with its invite. Tells the client the new
/// expiry.
fn apply_parking(realm: &mut Realm, pending: PendingParking, cx: &mut Context<'_, Control>) {
    let PendingParking { request, seat, grant } = pending;
    realm.seats.insert((request.token, request.nonce), seat);
    if let Some(grant) = grant {
        realm.grants.insert(request.device_hash, grant);
    }
    realm.note_founders(&cx.directory, cx.now.wall); // the seat may be a founder's

    let answer = Ok(ResponseBody::Join(
        Response::Parked {
            expires_at_ms: seat.expires_ms,
        }
        .encode(),
    ));
    cx.respond(request.origin, answer);
}

impl Operation for CommitScope {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.seat.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let commit = *self;
        let wall = cx.now.wall;
        let CommitScope { seat: request, group } = &commit;
        let Some((seat, invite)) = held(realm, request, wall).filter(|(_, i)| i.has_scope(&group.0)) else {
            let cause = match held(realm, request, wall) {
                Some(_) => Cause::GroupNotInInvite,
                None => why_not_held(realm, request, wall),
            };
            cx.respond(request.origin, Err(join_refused(cause)));
            return;
        };

        let is_repeated = realm.commits.contains(&(request.token, request.nonce, *group));
        let joined_scopes = invite
            .scopes
            .as_chunks()
            .0
            .iter()
            .copied()
            .map(GroupId)
            .filter(|scope| scope == group || realm.commits.contains(&(request.token, request.nonce, *scope)))
            .count();
        let consumes_seat = !seat.consumed && joined_scopes == invite.scope_count();
        if is_repeated && !consumes_seat {
            // There is nothing new to store.
            let receipt = receipt(&commit);
            let answer = Ok(ResponseBody::Join(Response::Committed { receipt }.encode()));
            cx.respond(request.origin, answer);
            return;
        }

        let consumed = consumes_seat.then(|| consume(realm, request, seat, invite, wall));

        let mut writes: Vec<Write> = vec![records::put_raw(
            records::commit_key(&request.token, &request.nonce, group),
            bytes::Bytes::new(),
        )];
        if let Some(consumed) = &consumed {
            writes.push(records::put(
                records::seat_key(&request.token, &request.nonce),
                &consumed.seat,
            ));
            if let Some(grant) = &consumed.grant {
                writes.push(records::put(records::grant_key(&request.device_hash), grant));
            }
            if let Some(spent) = &consumed.spent {
                writes.push(records::put(records::invite_key(&request.token), spent));
            }
        }

        let pending = PendingScope { commit, consumed };
        let commit = Commit::writes(pending.commit.seat.origin, writes);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            apply_scope(realm, pending, cx)
        });
    }
}

/// Extends a seat's reservation until its invite expires.
pub(super) struct Park(pub(super) SeatRequest);

impl Operation for Park {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.0.origin.into()
    }

    /// Requires a live invite and a seat that is reserved, unexpired and not consumed. A repeated request gets the same
    /// response and changes nothing.
    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let request = &self.0;
        let wall = cx.now.wall;
        let found = held(realm, request, wall)
            .filter(|(seat, invite)| seat.is_running(wall) && invite.state == InviteState::Live);
        let Some((seat, invite)) = found else {
            let cause = why_not_held(realm, request, wall);
            cx.respond(request.origin, Err(join_refused(cause)));
            return;
        };

        let is_already_parked = seat.extended;
        if is_already_parked {
            let answer = Ok(ResponseBody::Join(
                Response::Parked {
                    expires_at_ms: seat.expires_ms,
                }
                .encode(),
            ));
            cx.respond(request.origin, answer);
            return;
        }

        let grant = extended_grant(realm, &request.device_hash, invite.expires_ms, wall);
        let seat = Seat {
            expires_ms: invite.expires_ms,
            extended: true,
            ..*seat
        };
        let mut writes = vec![records::put(
            records::seat_key(&request.token, &request.nonce),
            &seat,
        )];
        if let Some(grant) = &grant {
            writes.push(records::put(records::grant_key(&request.device_hash), grant));
        }

        let pending = PendingParking {
            request: request.clone(),
            seat,
            grant,
        };
        let commit = Commit::writes(request.origin, writes);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            apply_parking(realm, pending, cx)
        });
    }
}
