//! INVITE create: stores a signed invite and claims its token.
//!
//! The record must be issued by the requesting device, and may name no group of another workspace. A token is unique on
//! the relay: repeating the stored record of an invite that is neither revoked nor spent succeeds, and any other use of a
//! taken token is refused. So is a new invite while the workspace is at its limit on devices. A large record is first
//! written to a separate partition.

use super::Control;
use super::bundles::{invites_partition, record_key};
use super::invites::invite_frame;
use crate::core::Cause;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::metrics::Limit;
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{Invite, InviteState};
use crate::weald::realm::tenant_policy::too_many_devices;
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
pub(crate) struct Repetition {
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

        // This workspace has the token already, so the request may be a repetition.
        if let Some(existing) = realm.invites.get(&token) {
            let repetition = Repetition {
                origin,
                token,
                body: creation.body,
            };
            if existing.state != InviteState::Live {
                // A spent or revoked invite cannot be repeated. With no stored record to match, the request is refused.
                let no_stored_record = Ok(Vec::new());
                answer_repetition(repetition, no_stored_record, cx);
            } else if !existing.record.is_empty() {
                let stored = Bytes::from(existing.record.clone());
                answer_repetition(repetition, Ok(vec![Some(stored)]), cx);
            } else {
                // `record` is empty if the signed record is too large for it, and is stored separately.
                let partition = invites_partition(&realm.id);
                cx.multi_get(partition, vec![record_key(&token)], move |_, values, cx| {
                    answer_repetition(repetition, values, cx)
                });
            }
            return;
        }
        if cx.directory.token(&token).is_some() {
            cx.refuse(origin.conn, Refusal::malformed(Cause::InviteTokenTaken));
            return;
        }
        if let Some(limit) = realm.reached_device_limit(cx.now.wall) {
            cx.reached(realm.index, Limit::WorkspaceDevices);
            cx.refuse(origin.conn, too_many_devices(limit));
            return;
        }

        if creation.invite.record.is_empty() {
            // The client's signed record is too large to be kept in the relay's `Invite`. It is stored under a separate
            // key before the invite is committed.
            let partition = invites_partition(&realm.id);
            let writes = vec![records::put_raw(record_key(&token), creation.body.clone())];
            let commit = Commit::writes(origin, writes).in_partition(partition);
            cx.commit(realm.index, commit, move |_, realm, cx| {
                commit_invite(realm, creation, cx)
            });
        } else {
            commit_invite(realm, creation, cx);
        }
    }
}

/// Commits the invite and claims its token in the directory. If the signed record is too large to be kept in the
/// invite, the operation's previous commit has written it, and it takes effect only with this commit.
fn commit_invite(realm: &Realm, creation: Box<Creation>, cx: &mut Context<'_, Control>) {
    let batch = ControlBatch {
        writes: vec![records::put(
            records::invite_key(&creation.token),
            &creation.invite,
        )],
        directory: vec![(token_key(&creation.token), Some(Bytes::new()))],
        ..ControlBatch::default()
    };
    // A conflict means that another workspace has claimed the token since the directory was checked.
    let commit = Commit::new(creation.origin, batch).on_conflict(Refusal::malformed(Cause::InviteTokenTaken));
    cx.commit(realm.index, commit, move |_, realm, cx| {
        created(realm, *creation, cx)
    });
}

/// Applies a committed invite to memory, and answers the request.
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
fn answer_repetition(
    repetition: Repetition,
    values: Result<Vec<Option<Bytes>>, StoreError>,
    cx: &mut Context<'_, Control>,
) {
    let conn = repetition.origin.conn;
    let is_same_record = |stored: &Option<Bytes>| stored.as_ref() == Some(&repetition.body);
    match values {
        Ok(values) if values.first().is_some_and(is_same_record) => {
            let token = &repetition.token.0;
            cx.answer(conn, invite_frame(&Response::Created { token }));
        }
        Ok(_) => cx.refuse(conn, Refusal::malformed(Cause::InviteTokenTaken)),
        Err(_) => cx.refuse(conn, Refusal::STORE_UNAVAILABLE),
    }
}
