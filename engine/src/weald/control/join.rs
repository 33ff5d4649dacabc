//! JOIN: redeems an invite, and needs no authentication (docs/protocol/invites.md).
//!
//! A reservation has three stages: count the attempt durably, hash the code off the shard, and, if it matches, refund the
//! attempt and reserve a seat. A token allows 5 wrong codes per source and 25 in all, which count for 15 minutes. With
//! the seat the device gets a *grant*, which admits it for a limited time although it is not in the access set. All
//! refusals about the invite, including those limits, use one error code, so a client cannot tell their reasons apart.
//! The workspace's limit on devices uses it too. Only temporary failures, a read-only relay, the workspace's state and
//! other limits, and the connection's JOIN rate have their own.

use super::bundles::{read_bundles, read_record};
use super::seats::{CommitScope, Park, seat_request};
use super::{Control, Notice, join_refused};
use crate::core::Cause;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::{ControlResponse, Origin, ResponseBody};
use crate::weald::context::{Context, Operation};
use crate::weald::ids::RealmIdx;
use crate::weald::limits::{CODE_COOLDOWN_MS, CODE_TRIES_PER_SOURCE, CODE_TRIES_PER_TOKEN, RESERVATION_MS};
use crate::weald::metrics::Limit;
use crate::weald::realm::code::CodeCheck;
use crate::weald::realm::records::{Attempt, Grant, Invite, Seat};
use crate::weald::realm::{Admission, Realm, records};
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_storage::control::Write;
use drover_wire::id::{EntryHash, GroupId, Hash, Nonce, PublicKey, Token};
use drover_wire::weald::error::Code;
use drover_wire::weald::invite::canonical_code;
use drover_wire::weald::join;
use drover_wire::weald::join::Response;

/// A JOIN request to reserve a seat. It is carried through all three stages: counting the attempt, hashing the code,
/// and taking the seat.
#[derive(Clone, Debug)]
pub(crate) struct Reserve {
    pub(crate) origin: Origin,
    token: Token,
    nonce: Nonce,
    device_hash: EntryHash,
    /// The salted hash of the client's source address.
    source: [u8; 32],
    /// The code in canonical form; `None` if it is malformed.
    code: Option<[u8; 12]>,
}

/// A request for a seat that waits while the invite code in it is being hashed.
#[derive(Clone)]
pub(crate) struct CodeAttempt(Reserve);

impl CodeAttempt {
    /// Continues with the result of the hash: a code that matches goes on to take a seat, and any other is refused.
    pub(crate) fn checked(self, realm: RealmIdx, matches: bool, cx: &mut Context<'_, Control>) {
        if matches {
            cx.enqueue(realm, TakeSeat(self.0));
        } else {
            cx.respond(self.0.origin, Err(join_refused(Cause::WrongCode)));
        }
    }

    /// Gives up on a code that was not hashed because the queue of hashes is full. The attempt, which was counted as a
    /// wrong code in advance, is taken back, and the client is told to retry.
    pub(crate) fn unchecked(self, realm: RealmIdx, cx: &mut Context<'_, Control>) {
        cx.enqueue(realm, Refund(self.0));
    }
}

/// An attempt at an invite's code, while its count is being committed. Every attempt is counted as a wrong code before
/// the code is checked, so that no guess goes uncounted. A right code takes the count back.
pub(crate) struct CountedAttempt {
    pub(crate) reserve: Reserve,
    attempt: Attempt,
    /// The hashed client addresses whose attempts at this invite have expired. The commit that counts this attempt
    /// also deletes their records.
    expired_sources: Vec<[u8; 32]>,
    /// Whether the attempt is within the limits, so that its code is checked.
    is_within_limits: bool,
}

/// The decision on a seat and the records that it changes, applied to memory after the commit.
pub(crate) struct SeatDecision {
    pub(crate) reserve: Reserve,
    attempt: Option<Attempt>,
    invite: Option<Invite>,
    /// The invite's expired reservations that are released, and the new seat.
    seats: Vec<(Nonce, Seat)>,
    grant: Option<Grant>,
    /// When the reservation expires, or why the device gets no seat.
    answer: Result<u64, Cause>,
}

/// Whether the request stores anything.
pub(crate) fn writes(request: &join::Request<'_>) -> bool {
    matches!(
        request,
        join::Request::Reserve { .. } | join::Request::Commit { .. } | join::Request::Park { .. }
    )
}

/// Handles a JOIN in its invite's realm: reads are served at once, and writes are queued as operations.
pub(super) fn serve_join(
    realm: &Realm,
    origin: Origin,
    source: &str,
    body: &[u8],
    cx: &mut Context<'_, Control>,
) {
    let malformed = || -> ControlResponse { Err(join_refused(Cause::JoinMalformed)) };
    match join::Request::decode(body) {
        Some(join::Request::Reserve {
            token,
            code,
            nonce,
            device,
        }) => match reserve(realm, origin, source, token, code, nonce, device) {
            Some(reserve) => cx.enqueue(realm.index, reserve),
            None => cx.respond(origin, malformed()),
        },
        Some(join::Request::Bundles { token, group }) => read_bundles(realm, origin, token, group, cx),
        Some(join::Request::Record { token }) => read_record(realm, origin, token, cx),
        // A seat's holder reports that it has joined one of the invite's groups, which are called its scopes.
        Some(join::Request::Commit {
            token,
            nonce,
            device,
            group,
        }) => match seat_request(realm, origin, token, nonce, device).zip(GroupId::from_slice(group)) {
            Some((seat, group)) => cx.enqueue(realm.index, CommitScope { seat, group }),
            None => cx.respond(origin, malformed()),
        },
        // Parking extends a seat's reservation until its invite expires.
        Some(join::Request::Park { token, nonce, device }) => {
            match seat_request(realm, origin, token, nonce, device) {
                Some(seat) => cx.enqueue(realm.index, Park(seat)),
                None => cx.respond(origin, malformed()),
            }
        }
        None => cx.respond(origin, malformed()),
    }
}

/// Applies a committed attempt to memory, then submits the code for hashing if the limits allow it.
fn attempt_counted(realm: &mut Realm, counted: CountedAttempt, cx: &mut Context<'_, Control>) {
    let CountedAttempt {
        reserve,
        attempt,
        expired_sources,
        is_within_limits,
    } = counted;
    for source in expired_sources {
        realm.attempts.remove(&(reserve.token, source));
    }
    realm.attempts.insert((reserve.token, reserve.source), attempt);

    let code_hash = realm.invites.get(&reserve.token).map(|invite| invite.code_hash);
    let check = match (reserve.code, code_hash) {
        _ if !is_within_limits => Err(Cause::TooManyWrongCodes),
        // `canonical_code` has rejected the code, which counts as an attempt like any wrong code.
        (None, _) => Err(Cause::CodeMalformed),
        (Some(_), None) => Err(Cause::InviteUnknown),
        (Some(code), Some(code_hash)) => Ok(CodeCheck {
            code,
            token: reserve.token.0,
            code_hash,
        }),
    };
    match check {
        Ok(check) => cx.tell(Notice::CheckCode(realm.index, CodeAttempt(reserve), check)),
        Err(cause) => cx.respond(reserve.origin, Err(join_refused(cause))),
    }
}

/// Applies the committed refund of an attempt to memory. The code was never checked, because the queue of hashes was
/// full, so the client is told to retry.
fn refunded(realm: &mut Realm, reserve: &Reserve, attempt: Attempt, cx: &mut Context<'_, Control>) {
    realm.attempts.insert((reserve.token, reserve.source), attempt);
    cx.respond(
        reserve.origin,
        Err(Refusal::plain(Code::Backpressure, Cause::TooManyCodeChecks)),
    );
}

/// Applies a committed decision on a seat to memory, and answers the client.
fn apply_seat(realm: &mut Realm, decision: SeatDecision, cx: &mut Context<'_, Control>) {
    let SeatDecision {
        reserve,
        attempt,
        invite,
        seats,
        grant,
        answer,
    } = decision;

    if let Some(attempt) = attempt {
        realm.attempts.insert((reserve.token, reserve.source), attempt);
    }
    if let Some(invite) = invite {
        realm.invites.insert(reserve.token, invite);
    }
    for (nonce, seat) in seats {
        realm.seats.insert((reserve.token, nonce), seat);
    }
    if let Some(grant) = grant {
        realm.grants.insert(reserve.device_hash, grant);
    }
    // A seat on the bootstrap invite makes its device a founder, so the directory's list of founders may have changed.
    realm.note_founders(&cx.directory, cx.now.wall);

    let answer = match answer {
        Ok(expires_at_ms) => Ok(ResponseBody::Join(Response::Reserved { expires_at_ms }.encode())),
        Err(cause) => Err(join_refused(cause)),
    };
    cx.respond(reserve.origin, answer);
}

/// Parses the fields of a reservation; `None` if the token, the nonce or the device has the wrong length.
fn reserve(
    realm: &Realm,
    origin: Origin,
    source: &str,
    token: &[u8],
    code: &str,
    nonce: &[u8],
    device: &[u8],
) -> Option<Reserve> {
    let source = if source.is_empty() { "unknown" } else { source };
    Some(Reserve {
        origin,
        token: Token::from_slice(token)?,
        nonce: Nonce::from_slice(nonce)?,
        device_hash: EntryHash::of(&PublicKey::from_slice(device)?, &realm.salt),
        source: Hash::of(&[source.as_bytes(), &realm.salt.0]).0,
        code: canonical_code(code),
    })
}

/// Counts a token's unexpired failed attempts over all sources other than `except`.
fn failed_attempts(realm: &Realm, token: &Token, except: Option<&[u8; 32]>, wall: WallTime) -> u32 {
    realm
        .attempts
        .iter()
        .filter(|((t, source), a)| t == token && Some(source) != except && a.is_live(wall))
        .map(|(_, a)| a.failures)
        .sum()
}

/// Takes back the wrong code that was counted for this request in advance. Returns the updated attempt record, of which
/// there is one for each pair of invite and source address.
fn refund(realm: &Realm, reserve: &Reserve) -> Attempt {
    let mut attempt = realm
        .attempts
        .get(&(reserve.token, reserve.source))
        .copied()
        .unwrap_or_default();
    attempt.failures = attempt.failures.saturating_sub(1);
    if attempt.failures < CODE_TRIES_PER_SOURCE {
        attempt.cooldown_until_ms = 0;
    }
    attempt
}

/// Decides whether a request with the correct code gets a seat.
fn seat(realm: &Realm, reserve: Reserve, wall: WallTime) -> SeatDecision {
    // The code was right, so the attempt no longer counts as a wrong code, even if the device gets no seat.
    let attempt = Some(refund(realm, &reserve));
    let refund_only = |reserve: Reserve, answer| SeatDecision {
        reserve,
        attempt,
        invite: None,
        seats: Vec::new(),
        grant: None,
        answer,
    };

    // A grant is voided when its invite is revoked or its device is removed. No other invite admits that device again.
    let existing = realm.grants.get(&reserve.device_hash);
    if existing.is_some_and(|g| g.voided.is_some()) {
        let cause = realm.why_not_admitted(&reserve.device_hash);
        return refund_only(reserve, Err(cause));
    }

    if let Some(seat) = realm.seats.get(&(reserve.token, reserve.nonce)) {
        // A retry with the same nonce gets the same seat. It is refused if the seat belongs to another device or is no
        // longer reserved.
        if seat.device_hash != reserve.device_hash.0 {
            return refund_only(reserve, Err(Cause::SeatNotHeld));
        }
        let answer = if seat.is_reserved(wall) {
            Ok(seat.expires_ms)
        } else {
            Err(Cause::SeatExpired)
        };
        return refund_only(reserve, answer);
    }

    let Some(invite) = realm.live_invite(&reserve.token, wall) else {
        let cause = realm.why_not_live(&reserve.token, wall);
        return refund_only(reserve, Err(cause));
    };
    let mut invite = invite.clone();

    // Release this token's expired reservations, so their seats can be reused.
    let mut seats: Vec<(Nonce, Seat)> = realm
        .seats
        .iter()
        .filter(|((t, _), s)| {
            *t == reserve.token && !s.consumed && !s.released && s.expires_ms <= wall.as_ms()
        })
        .map(|((_, nonce), seat)| {
            (
                *nonce,
                Seat {
                    released: true,
                    ..*seat
                },
            )
        })
        .collect();
    let released = seats.len().min(usize::from(u8::MAX)) as u8;
    invite.remaining = invite.uses.min(invite.remaining.saturating_add(released));
    if invite.remaining == 0 {
        return refund_only(reserve, Err(Cause::InviteUsedUp));
    }

    // A device that is admitted already has its place, even if the limit has been lowered since.
    let needs_place = realm.admits_entry(&reserve.device_hash, wall) == Admission::Refused;
    if needs_place && realm.reached_device_limit(wall).is_some() {
        return refund_only(reserve, Err(Cause::WorkspaceDeviceLimit));
    }

    invite.remaining -= 1;
    let expires_ms = (wall + RESERVATION_MS).as_ms().min(invite.expires_ms);
    seats.push((
        reserve.nonce,
        Seat {
            device_hash: reserve.device_hash.0,
            expires_ms,
            consumed: false,
            released: false,
            extended: false,
        },
    ));

    // If another invite already admits the device for longer, its grant keeps that later expiry.
    let longest = existing
        .filter(|g| g.is_live(wall))
        .map_or(expires_ms, |g| g.expires_ms.max(expires_ms));
    let grant = Some(Grant {
        expires_ms: longest,
        // The next access set that lists the device enters its version here.
        seen_version: None,
        voided: None,
    });
    SeatDecision {
        reserve,
        attempt,
        invite: Some(invite),
        seats,
        grant,
        answer: Ok(expires_ms),
    }
}

impl Operation for Reserve {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    /// Checks the attempt limits and the invite, then commits the attempt as a failure before the code is hashed, so
    /// that concurrent guesses cannot exceed the limits. `TakeSeat` takes the failure back if the code is right.
    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let reserve = *self;
        let wall = cx.now.wall;
        let own = realm
            .attempts
            .get(&(reserve.token, reserve.source))
            .copied()
            .unwrap_or_default();
        let others = failed_attempts(realm, &reserve.token, Some(&reserve.source), wall);

        let obstacle = if realm.live_invite(&reserve.token, wall).is_none() {
            Some(realm.why_not_live(&reserve.token, wall))
        } else if own.cooldown_until_ms > wall.as_ms() {
            Some(Cause::TooManyWrongCodes)
        } else if failed_attempts(realm, &reserve.token, None, wall) >= CODE_TRIES_PER_TOKEN {
            Some(Cause::InviteLocked)
        } else {
            None
        };
        if let Some(cause) = obstacle {
            cx.respond(reserve.origin, Err(join_refused(cause)));
            return;
        }

        // The token's expired attempt records are removed with this commit.
        let expired_sources: Vec<[u8; 32]> = realm
            .attempts
            .iter()
            .filter(|((token, _), a)| *token == reserve.token && !a.is_live(wall))
            .map(|((_, source), _)| *source)
            .collect();

        // Count this attempt. A source without unexpired failures starts a new window.
        let mut attempt = if expired_sources.contains(&reserve.source) || own.failures == 0 {
            Attempt {
                failures: 0,
                window_started_ms: wall.as_ms(),
                cooldown_until_ms: 0,
            }
        } else {
            own
        };
        attempt.failures += 1;
        if attempt.failures >= CODE_TRIES_PER_SOURCE {
            attempt.cooldown_until_ms = (wall + CODE_COOLDOWN_MS).as_ms();
        }
        // The checks above ensure this, unless a cooldown has ended before its window, as after the clock was turned
        // back. Such an attempt is still committed, which starts a new cooldown, but its code is not checked.
        let is_within_limits =
            attempt.failures <= CODE_TRIES_PER_SOURCE && attempt.failures + others <= CODE_TRIES_PER_TOKEN;

        let mut writes: Vec<Write> = expired_sources
            .iter()
            .filter(|s| **s != reserve.source)
            .map(|source| records::remove(records::attempt_key(&reserve.token, source)))
            .collect();
        writes.push(records::put(
            records::attempt_key(&reserve.token, &reserve.source),
            &attempt,
        ));
        let counted = CountedAttempt {
            reserve,
            attempt,
            expired_sources,
            is_within_limits,
        };
        let commit = Commit::writes(counted.reserve.origin, writes);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            attempt_counted(realm, counted, cx)
        });
    }
}

/// The operation that takes back the counted attempt of a code that could not be hashed. The client gets a retryable
/// error.
struct Refund(Reserve);

impl Operation for Refund {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.0.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let reserve = self.0;
        let attempt = refund(realm, &reserve);
        let write = records::put(records::attempt_key(&reserve.token, &reserve.source), &attempt);
        let commit = Commit::writes(reserve.origin, vec![write]).exempt();
        cx.commit(realm.index, commit, move |_, realm, cx| {
            refunded(realm, &reserve, attempt, cx)
        });
    }
}

/// Reserves a seat for a code that matched.
struct TakeSeat(Reserve);

impl Operation for TakeSeat {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.0.origin.into()
    }

    /// Takes back the attempt that was counted as a wrong code. If the device gets a seat, the same commit stores the
    /// seat and the device's grant, and releases the invite's expired reservations.
    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let reserve = self.0;
        let wall = cx.now.wall;
        let decision = seat(realm, reserve, wall);
        if decision.answer == Err(Cause::WorkspaceDeviceLimit) {
            cx.reached(realm.index, Limit::WorkspaceDevices);
        }

        let Reserve {
            origin,
            token,
            device_hash,
            source,
            ..
        } = decision.reserve;

        let mut writes = Vec::new();
        if let Some(attempt) = &decision.attempt {
            writes.push(records::put(records::attempt_key(&token, &source), attempt));
        }
        if let Some(invite) = &decision.invite {
            writes.push(records::put(records::invite_key(&token), invite));
        }
        for (nonce, seat) in &decision.seats {
            writes.push(records::put(records::seat_key(&token, nonce), seat));
        }
        if let Some(grant) = &decision.grant {
            writes.push(records::put(records::grant_key(&device_hash), grant));
        }

        let commit = Commit::writes(origin, writes);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            apply_seat(realm, decision, cx)
        });
    }
}
