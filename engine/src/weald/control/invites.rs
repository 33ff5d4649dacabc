//! INVITE: the answers to invite administration, and the list of a workspace's invites (docs/protocol/invites.md).

use crate::core::outbox::Outbound;
use crate::weald::message;
use crate::weald::realm::Realm;
use crate::weald::realm::records::{Invite, InviteState};
use drover_media::time::WallTime;
use drover_wire::id::Token;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::invite_admin::{RefreshAnswer, Response, State, Summary};

pub(crate) fn invite_frame(response: &Response<'_>) -> Outbound {
    let body = response.encode();
    message::frame(&Frame::Invite { body: &body })
}

/// The answer to an INVITE refresh.
pub(crate) fn refresh_frame(answer: RefreshAnswer) -> Outbound {
    let body = answer.encode();
    message::frame(&Frame::Invite { body: &body })
}

/// Lists live, unexpired invites, oldest first, except the bootstrap invite.
pub(crate) fn list(realm: &Realm, wall: WallTime) -> Vec<Summary> {
    let mut live: Vec<(&Token, &Invite)> = realm
        .invites
        .iter()
        .filter(|(_, i)| {
            i.state == InviteState::Live && wall < WallTime::from_ms(i.expires_ms) && !i.bootstrap
        })
        .collect();
    live.sort_by_key(|(token, invite)| (invite.stored_ms, **token));

    live.into_iter()
        .map(|(token, invite)| Summary {
            token: *token,
            issued_at_ms: invite.stored_ms,
            expires_ms: invite.expires_ms,
            remaining: invite.remaining,
            seats: invite.uses,
            scope_count: invite.scope_count() as u16,
            state: State::Live,
        })
        .collect()
}
