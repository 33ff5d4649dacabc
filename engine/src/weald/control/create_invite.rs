//! INVITE create: stores a signed invite and claims its token.
//!
//! The record must be issued by the requesting device, and may name no group of another workspace. A token is unique on
//! the relay: repeating the stored record of an invite that is neither revoked nor spent succeeds, and any other use of a
//! taken token is refused. A large record is first written to a separate partition.

use super::Control;
use super::bundles::{invites_partition, record_key};
use super::invites::invite_frame;
use crate::core::Cause;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{Invite, InviteState};
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::control::ControlBatch;
use drover_wire::id::Token;
use drover_wire::weald::invite_admin::Response;

/// An invite being created.
#[derive(Debug)]
pub(crate) struct Creation {
    pub(crate) origin: Origin,
    pub(crate) token: Token,
    pub(crate) body: Bytes,
    pub(crate) invite: Invite,
}

/// A create request for a token that is already taken. It succeeds only if it repeats the stored record.
#[derive(Debug)]
pub(crate) struct Recreated {
    origin: Origin,
    token: Token,
    body: Bytes,
}

impl Operation for Creation {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let creation = self;
        let Creation { origin, token, .. } = *creation;
        if let Some(existing) = realm.invites.get(&token) {
            let recreated = Recreated {
                origin,
                token,
                body: creation.body,
            };
            if existing.state != InviteState::Live {
                return recreated_read(recreated, Ok(Vec::new()), cx);
            }
            if !existing.record.is_empty() {
                let stored = Bytes::from(existing.record.clone());
                return recreated_read(recreated, Ok(vec![Some(stored)]), cx);
            }
            let partition = invites_partition(&realm.id);
            return cx.multi_get(partition, vec![record_key(&token)], move |_, values, cx| {
                recreated_read(recreated, values, cx)
            });
        }
        if cx.directory.token(&token).is_some() {
            return recreated_read(
                Recreated {
                    origin,
                    token,
                    body: creation.body,
                },
                Ok(Vec::new()),
                cx,
            );
        }
        if creation.invite.record.is_empty() {
            let partition = invites_partition(&realm.id);
            let writes = vec![records::put_raw(record_key(&token), creation.body.clone())];
            let commit = Commit::writes(origin, writes).in_partition(partition);
            return cx.commit(realm.index, commit, move |_, realm, cx| {
                commit_invite(realm, creation, cx)
            });
        }
        commit_invite(realm, creation, cx);
    }
}

/// Commits the invite and claims its token. A record too large to be inlined was written by the operation's previous
/// commit, and takes effect only with this one.
fn commit_invite(realm: &Realm, creation: Box<Creation>, cx: &mut Context<'_, Control>) {
    let batch = ControlBatch {
        writes: vec![records::put(
            records::invite_key(&creation.token),
            &creation.invite,
        )],
        directory: vec![(token_key(&creation.token), Some(Bytes::new()))],
        ..ControlBatch::default()
    };
    // Another workspace may claim the token concurrently.
    let commit = Commit::new(creation.origin, batch).on_conflict(Refusal::malformed(Cause::InviteTokenTaken));
    cx.commit(realm.index, commit, move |_, realm, cx| {
        created(realm, *creation, cx)
    });
}

fn created(realm: &mut Realm, creation: Creation, cx: &mut Context<'_, Control>) {
    realm.invites.insert(creation.token, creation.invite);
    cx.directory.claimed_token(creation.token, &realm.id);
    cx.answer(
        creation.origin.conn,
        invite_frame(&Response::Created {
            token: &creation.token.0,
        }),
    );
}

/// Acknowledges a create request that repeats the stored record, and refuses any other record with that token.
fn recreated_read(
    recreated: Recreated,
    values: Result<Vec<Option<Bytes>>, StoreError>,
    cx: &mut Context<'_, Control>,
) {
    let conn = recreated.origin.conn;
    match values {
        Ok(values)
            if values
                .first()
                .is_some_and(|v| v.as_ref() == Some(&recreated.body)) =>
        {
            cx.answer(
                conn,
                invite_frame(&Response::Created {
                    token: &recreated.token.0,
                }),
            );
        }
        Ok(_) => cx.refuse(conn, Refusal::malformed(Cause::InviteTokenTaken)),
        Err(_) => cx.refuse(conn, Refusal::STORE_UNAVAILABLE),
    }
}
