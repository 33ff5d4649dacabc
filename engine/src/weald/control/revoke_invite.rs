//! INVITE revoke: ends an invite. One commit replaces it with a tombstone, releases its unused seats, and voids the grant
//! (the temporary admission) of every device that took a seat. These devices are then disconnected; one that is in the
//! access set by now can connect again. Revoking twice succeeds and changes nothing.

use super::bundles::delete_bundles;
use super::invites::invite_frame;
use super::{Control, Notice};
use crate::core::event::ConnId;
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
#[derive(Debug)]
pub(crate) struct PendingRevocation {
    pub(crate) origin: Origin,
    token: Token,
    invite: Invite,
    seats: Vec<(Nonce, Seat)>,
    grants: Vec<(EntryHash, Grant)>,
}

impl Operation for Revocation {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let revocation = *self;
        let Revocation { origin, token } = revocation;
        let Some(invite) = realm
            .invites
            .get(&token)
            .filter(|i| i.state != InviteState::Revoked)
        else {
            // An unknown token gets the same answer as a revoked one (docs/protocol/invites.md).
            cx.answer(origin.conn, invite_frame(&Response::Revoked { token: &token.0 }));
            return;
        };

        // Keep a tombstone without the code hash, the signed record and the list of refreshed bundles.
        let tombstone = Invite {
            state: InviteState::Revoked,
            remaining: 0,
            record: Vec::new(),
            code_hash: [0; 32],
            refreshed: Vec::new(),
            ..invite.clone()
        };

        // Release the seats that are still reserved.
        let of_token = realm.seats.iter().filter(|((t, _), _)| *t == token);
        let seats: Vec<(Nonce, Seat)> = of_token
            .clone()
            .filter(|(_, s)| !s.consumed && !s.released)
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

        // Void the grant (temporary admission) of every device that took a seat, even if it has finished joining. A
        // grant that is void already keeps its recorded reason.
        let mut hashes: Vec<EntryHash> = of_token.map(|(_, s)| EntryHash(s.device_hash)).collect();
        hashes.sort_unstable();
        hashes.dedup();
        let grants: Vec<(EntryHash, Grant)> = hashes
            .iter()
            .filter_map(|hash| Some((*hash, *realm.grants.get(hash)?)))
            .map(|(hash, grant)| {
                (
                    hash,
                    Grant {
                        voided: grant.voided.or(Some(VoidReason::Revoked)),
                        ..grant
                    },
                )
            })
            .collect();

        let mut writes = vec![records::put(records::invite_key(&token), &tombstone)];
        for (nonce, seat) in &seats {
            writes.push(records::put(records::seat_key(&token, nonce), seat));
        }
        for (hash, grant) in &grants {
            writes.push(records::put(records::grant_key(hash), grant));
        }

        let pending = PendingRevocation {
            origin,
            token,
            invite: tombstone,
            seats,
            grants,
        };
        // A revocation only overwrites existing records, so it is exempt from the workspace's limits.
        let commit = Commit::writes(origin, writes).exempt();
        cx.commit(realm.index, commit, move |_, realm, cx| {
            apply_revocation(realm, pending, cx)
        });
    }
}

/// Applies a committed revocation to memory, answers it, and disconnects the devices whose grants it has voided.
fn apply_revocation(realm: &mut Realm, pending: PendingRevocation, cx: &mut Context<'_, Control>) {
    let PendingRevocation {
        origin,
        token,
        invite,
        seats,
        grants,
    } = pending;

    let ended_invite = realm.invites.insert(token, invite);
    for (nonce, seat) in seats {
        realm.seats.insert((token, nonce), seat);
    }
    let mut evicted: Vec<ConnId> = Vec::new();
    for (hash, grant) in grants {
        realm.grants.insert(hash, grant);
        evicted.extend(realm.registry.get(&hash).into_iter().flatten());
    }

    cx.answer(origin.conn, invite_frame(&Response::Revoked { token: &token.0 }));
    if let Some(invite) = ended_invite {
        delete_bundles(realm, &token, &invite, cx);
    }
    // If the revoker is among them, it is recognised by `origin`, and gets its answer before it is closed.
    for conn in evicted {
        cx.tell(Notice::Evict(conn, origin));
    }
}
