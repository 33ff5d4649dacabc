//! Drover's extension of INVITE: revokes the *orphaned* invites, whose issuer is no longer an authorizer
//! (docs/protocol/invites.md). A used invite is in no list, so nothing else lets the other authorizers end its grant.
//!
//! The request names no issuer, because an authorizer can appoint a second key that the others never learn of.

use super::Control;
use super::invites::invite_frame;
use super::revoke_invite::revoke;
use crate::weald::context::operation::Requester;
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::realm::records::{Invite, InviteState};
use crate::weald::realm::{Admission, Realm};
use drover_media::time::WallTime;
use drover_wire::id::{EntryHash, PublicKey, Token};
use drover_wire::weald::invite_admin::Response;
use hashbrown::HashSet;

/// How many invites one request revokes. It bounds the commit, since each invite can have 64 seats and grants.
const REVOKED_MAX: usize = 32;

/// An invite that was stored without its issuer counts as orphaned if it lasts longer than this. The usual week is
/// spared, so that the guests who wait during an upgrade of the relay still get in.
const UNKNOWN_ISSUER_LIFE_MS_MAX: u64 = 8 * 24 * 3_600_000;

/// A queued request to revoke the orphaned invites. Its answer says how many are left for the next request.
#[derive(Debug)]
pub(crate) struct RevokeOrphans {
    pub(crate) origin: Origin,
}

impl Operation for RevokeOrphans {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let orphans = orphans_that_admit(realm, cx.now.wall);
        let (revoked, left) = orphans.split_at(orphans.len().min(REVOKED_MAX));

        let answer = invite_frame(&Response::OrphansRevoked {
            left: left.len() as u64,
        });
        revoke(realm, self.origin, revoked, answer, cx);
    }
}

/// The orphaned invites that can still be redeemed, or that admit a device outside the access set, in ascending order.
/// An invite whose guests have all become members is left alone, because revoking it would disconnect them.
fn orphans_that_admit(realm: &Realm, wall: WallTime) -> Vec<Token> {
    let mut with_guests: HashSet<Token> = HashSet::new();
    for ((token, _), seat) in &realm.seats {
        if realm.admits_entry(&EntryHash(seat.device_hash), wall) == Admission::Provisional {
            with_guests.insert(*token);
        }
    }

    let mut orphans = Vec::new();
    for (token, invite) in &realm.invites {
        let admits = with_guests.contains(token) || realm.live_invite(token, wall).is_some();
        if admits && is_orphaned(realm, invite) {
            orphans.push(*token);
        }
    }
    orphans.sort_unstable();
    orphans
}

fn is_orphaned(realm: &Realm, invite: &Invite) -> bool {
    if invite.bootstrap || invite.state == InviteState::Revoked {
        return false;
    }
    match invite.issuer {
        Some(issuer) => !realm.is_authorizer(&PublicKey(issuer)),
        None => invite.expires_ms.saturating_sub(invite.stored_ms) > UNKNOWN_ISSUER_LIFE_MS_MAX,
    }
}
