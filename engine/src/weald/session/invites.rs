//! INVITE: checks and dispatches invite administration (docs/protocol/invites.md). Only an authorizer of the current
//! access set may create, list, revoke or refresh invites; any device may ask whether it is one.

use super::control::Next;
use super::incoming::{Incoming, Unserved};
use super::lookup::uncached;
use crate::core::Cause;
use crate::weald::control::create_invite::Creation;
use crate::weald::control::invites::{invite_frame, list, refresh_frame};
use crate::weald::control::orphaned_invites::RevokeOrphans;
use crate::weald::control::refresh_bundle::Refresh;
use crate::weald::control::revoke_invite::Revocation;
use crate::weald::limits::RECORD_INLINE_BYTES;
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{Invite, InviteState};
use crate::weald::realm::tenant_policy::Intent;
use crate::weald::refusal::{FrameTag, Refusal};
use drover_storage::RealmId;
use drover_wire::id::{GroupId, PublicKey, Token};
use drover_wire::weald::error::Code;
use drover_wire::weald::invite::Fault;
use drover_wire::weald::invite::{BUNDLE_BYTES_MAX, Record};
use drover_wire::weald::invite_admin::{RefreshAnswer, Request, Response};

/// Handles INVITE.
pub(super) fn invite(incoming: &Incoming<'_>, body: &[u8]) -> Result<Next, Unserved> {
    let request = Request::decode(body).map_err(Refusal::undecodable)?;
    let session = &incoming.session;
    let origin = incoming.origin();
    let env = incoming.env;
    let (realm_idx, device) = session.realm.zip(session.device).ok_or(Refusal::NO_WORKSPACE)?;
    let realm = incoming.realm.as_deref().ok_or(Refusal::STORE_UNAVAILABLE)?;

    let is_authorizer = realm.is_authorizer(&device);
    // A read-only workspace refuses only the requests that store data, so invites can still be revoked.
    let intent = match request {
        Request::Create { .. } | Request::Refresh { .. } => Intent::Write,
        _ => Intent::Read,
    };
    if let Some(refusal) = realm.tenant_policy.state.refusal(intent) {
        return Err(refusal.into());
    }
    if !is_authorizer && request != Request::Authority {
        return Err(Refusal::denied(Cause::NotAnAdministrator).into());
    }

    Ok(match request {
        Request::Authority => Next::Answer(invite_frame(&Response::Authority(is_authorizer))),
        Request::List => Next::Answer(invite_frame(&Response::List(list(realm, env.now.wall)))),
        Request::Create { record } => Next::Operation(
            realm_idx,
            Box::new(creation(incoming, &realm.id, &device, record)?),
        ),
        Request::Revoke { token } => match Token::from_slice(token).filter(|t| realm.invites.contains_key(t))
        {
            Some(token) => Next::Operation(realm_idx, Box::new(Revocation { origin, token })),
            // An unknown token, or another workspace's, gets the normal response and changes nothing.
            None => Next::Answer(invite_frame(&Response::Revoked { token })),
        },
        Request::RevokeOrphans => Next::Operation(realm_idx, Box::new(RevokeOrphans { origin })),
        Request::Refresh {
            token,
            group,
            epoch,
            ct,
        } => {
            let found = Token::from_slice(token).zip(GroupId::from_slice(group));
            match found {
                Some((token, group)) if (1..=BUNDLE_BYTES_MAX).contains(&ct.len()) => {
                    let refresh = Refresh {
                        origin,
                        token,
                        group,
                        epoch,
                        ct: incoming.message.slice_ref(ct),
                    };
                    Next::Operation(realm_idx, Box::new(refresh))
                }
                _ => Next::Declined(
                    refresh_frame(RefreshAnswer::Refused),
                    FrameTag::INVITE.declined(Cause::InviteInvalid),
                ),
            }
        }
        _ => return Err(Refusal::undecodable(Code::MalformedHeader).into()),
    })
}

/// Validates a create request and builds its operation. A token that another workspace owns is refused here. If this
/// workspace already has the token, the operation accepts the request only as a repeat of the stored record.
fn creation(
    incoming: &Incoming<'_>,
    id: &RealmId,
    device: &PublicKey,
    body: &[u8],
) -> Result<Creation, Unserved> {
    let env = incoming.env;
    let wall = env.now.wall;
    let record = Record::decode(body).map_err(|error| Refusal::of(error, Cause::InviteInvalid))?;
    if record.issuer != *device {
        return Err(Refusal::denied(Cause::InviteInvalid).into());
    }

    // Neither the record's groups nor its token may belong to another workspace. In a cluster, the frame waits until
    // the store has looked up their owners. The record names its workspace by the id of its root group.
    let root = GroupId(record.workspace);
    let mut names = uncached(std::iter::once(&root).chain(&record.scopes), env);
    names.push(token_key(&record.token));
    incoming.require_names(names)?;
    let foreign = std::iter::once(&root)
        .chain(&record.scopes)
        .any(|group| env.directory.group(group).is_some_and(|owner| owner != *id));
    if foreign {
        return Err(Refusal::denied(Cause::GroupOfOtherWorkspace).into());
    }
    let is_bootstrap = false; // only the relay issues bootstrap invites
    record
        .judge(is_bootstrap, wall.as_ms())
        .map_err(|fault| Refusal::plain(fault.code(), cause_of_fault(fault)))?;
    if incoming
        .lookups
        .token_owner(&record.token, env)
        .is_some_and(|owner| owner != *id)
    {
        return Err(Refusal::malformed(Cause::InviteTokenTaken).into());
    }

    let invite = Invite {
        // A large record is left empty here, and stored in a separate partition instead.
        record: if body.len() <= RECORD_INLINE_BYTES {
            body.to_vec()
        } else {
            Vec::new()
        },
        remaining: record.uses,
        state: InviteState::Live,
        bootstrap: false,
        stored_ms: wall.as_ms(),
        expires_ms: record.expires_ms,
        code_hash: record.code_hash.0,
        uses: record.uses,
        scopes: record.scopes.iter().flat_map(|g| g.0).collect(),
        refreshed: Vec::new(),
        issued_epochs: record.bundles.iter().map(|(_, epoch, _)| *epoch).collect(),
        issuer: Some(record.issuer.0),
    };
    Ok(Creation {
        origin: incoming.origin(),
        token: record.token,
        body: incoming.message.slice_ref(body),
        invite,
    })
}

fn cause_of_fault(fault: Fault) -> Cause {
    match fault {
        Fault::Signature => Cause::InviteSignatureInvalid,
        Fault::Expired => Cause::InviteAlreadyExpired,
        _ => Cause::InviteInvalid,
    }
}
