//! INVITE revoke: ends an invite. One commit replaces it with a tombstone, releases its unused seats, and voids the grant
//! (the temporary admission) of every device that took a seat. These devices are then disconnected; one that is in the
//! access set by now can connect again. Revoking twice succeeds and changes nothing.

use super::bundles::delete_bundles;
use super::invites::invite_frame;
use super::{Control, Notice};
use crate::core::event::ConnId;
use crate::core::outbox::Outbound;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::realm::records::{Grant, Invite, InviteState, Seat, VoidReason};
use crate::weald::realm::{Realm, records};
use drover_wire::id::{EntryHash, Nonce, Token};
use drover_wire::weald::invite_admin::Response;

/// A queued request to revoke an invite.
#[derive(Debug)]
pub(crate) struct Revocation {
    pub(crate) origin: Origin,
    pub(crate) token: Token,
}

/// The records that a revocation changes, applied to memory after the commit.
#[derive(Debug, Default)]
struct Changes {
    tombstones: Vec<(Token, Invite)>,
    seats: Vec<((Token, Nonce), Seat)>,
    grants: Vec<(EntryHash, Grant)>,
}

impl Operation for Revocation {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let Revocation { origin, token } = *self;
        let answer = invite_frame(&Response::Revoked { token: &token.0 });
        revoke(realm, origin, &[token], answer, cx);
    }
}

/// Revokes invites in one commit, and then sends `answer`. Tokens that are unknown or already revoked are skipped.
pub(super) fn revoke(
    realm: &Realm,
    origin: Origin,
    tokens: &[Token],
    answer: Outbound,
    cx: &mut Context<'_, Control>,
) {
    let changes = changes(realm, tokens);
    if changes.tombstones.is_empty() {
        cx.answer(origin.conn, answer);
        return;
    }

    let mut writes = Vec::new();
    for (token, tombstone) in &changes.tombstones {
        writes.push(records::put(records::invite_key(token), tombstone));
    }
    for ((token, nonce), seat) in &changes.seats {
        writes.push(records::put(records::seat_key(token, nonce), seat));
    }
    for (hash, grant) in &changes.grants {
        writes.push(records::put(records::grant_key(hash), grant));
    }

    // A revocation only overwrites existing records, so it is exempt from the workspace's limits.
    let commit = Commit::writes(origin, writes).exempt();
    cx.commit(realm.index, commit, move |_, realm, cx| {
        cx.answer(origin.conn, answer);
        apply(realm, origin, changes, cx);
    });
}

/// Computes the records that revoking these invites changes.
fn changes(realm: &Realm, tokens: &[Token]) -> Changes {
    let mut changes = Changes::default();
    let mut devices = Vec::new();
    for token in tokens {
        let invite = realm.invites.get(token);
        let Some(invite) = invite.filter(|invite| invite.state != InviteState::Revoked) else {
            continue;
        };

        // Keep a tombstone without the code hash, the signed record, its issuer and the list of refreshed bundles.
        let tombstone = Invite {
            state: InviteState::Revoked,
            remaining: 0,
            record: Vec::new(),
            code_hash: [0; 32],
            refreshed: Vec::new(),
            issuer: None,
            ..invite.clone()
        };
        changes.tombstones.push((*token, tombstone));

        // Release the seats that are still reserved.
        for (key, seat) in realm.seats.iter().filter(|((of, _), _)| of == token) {
            devices.push(EntryHash(seat.device_hash));
            if !seat.consumed && !seat.released {
                let released = Seat {
                    released: true,
                    ..*seat
                };
                changes.seats.push((*key, released));
            }
        }
    }

    // Void the grant (temporary admission) of every device that took a seat, even if it has finished joining. A grant
    // that is void already keeps its recorded reason.
    devices.sort_unstable();
    devices.dedup();
    for device in devices {
        if let Some(grant) = realm.grants.get(&device) {
            let voided = grant.voided.or(Some(VoidReason::Revoked));
            changes.grants.push((device, Grant { voided, ..*grant }));
        }
    }
    changes
}

/// Applies a committed revocation to memory, and disconnects the devices whose grants it has voided.
fn apply(realm: &mut Realm, origin: Origin, changes: Changes, cx: &mut Context<'_, Control>) {
    for (token, tombstone) in changes.tombstones {
        if let Some(invite) = realm.invites.insert(token, tombstone) {
            delete_bundles(realm, &token, &invite, cx);
        }
    }
    realm.seats.extend(changes.seats);

    let mut evicted: Vec<ConnId> = Vec::new();
    for (hash, grant) in changes.grants {
        realm.grants.insert(hash, grant);
        evicted.extend(realm.registry.get(&hash).into_iter().flatten());
    }
    // If the revoker is among them, it is recognised by `origin`, and gets its answer before it is closed.
    for conn in evicted {
        cx.tell(Notice::Evict(conn, origin));
    }
}
