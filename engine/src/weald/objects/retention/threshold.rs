//! Retention records that the workspace's authorizers sign jointly: policies (BLOB form 8) and destructions (form 9).
//!
//! A *policy* says after how many days a group's media and text may be deleted, and replaces the previous one. A
//! *destruction* allows the deletion of one target. Each names a time before which it has no effect. This module only
//! validates and stores them; DROP and the collector delete. The relay enforces only the days for media: a DROP does not
//! check the age of what it deletes.

use super::{Change, RetentionRequest, store_change};
use crate::core::Cause;
use crate::weald::context::Context;
use crate::weald::objects::blob::answer_blob;
use crate::weald::objects::blob::task::Objects;
use crate::weald::realm::Realm;
use crate::weald::realm::retention::{Destruction as Stored, destruction_name};
use crate::weald::refusal::Refusal;
use drover_wire::id::PublicKey;
use drover_wire::weald::blob::Response;
use drover_wire::weald::retention::{Destruction, Policy};

/// The authorizers of the current access set.
fn authorizers(realm: &Realm) -> &[PublicKey] {
    realm
        .chain
        .head
        .as_ref()
        .map_or(&[], |head| &head.set.authorizers)
}

/// Handles a request to set a group's policy: stores the policy, acknowledges it as a repeat, or refuses it.
pub(super) fn start_policy(
    realm: &Realm,
    pending: &RetentionRequest,
    policy: &Policy,
    cx: &mut Context<'_, Objects>,
) {
    let current = realm.retention(&pending.group).cloned().unwrap_or_default();
    let ack = Ok(Response::Ack(policy.digest()));
    let active = current.policy.as_ref();

    if policy.media_after_days < Policy::MEDIA_DAYS_MIN {
        let refusal = Refusal::malformed(Cause::RetentionRecordInvalid);
        answer_blob(pending.origin, Err(refusal), cx);
        return;
    }
    // A repeat changes nothing, so its signatures are not checked. They might no longer pass, since the authorizers may
    // have changed and the "not before" time has drawn nearer.
    if active.is_some_and(|active| policy.repeats(active)) {
        answer_blob(pending.origin, ack, cx);
        return;
    }
    if let Err(code) = policy.check_terms(active) {
        let refusal = Refusal::of(code, Cause::RetentionRecordInvalid);
        answer_blob(pending.origin, Err(refusal), cx);
        return;
    }
    if let Err(refused) = policy.authorize(authorizers(realm), cx.now_s()) {
        let refusal = Refusal::of(refused, Cause::RetentionNotAuthorized);
        answer_blob(pending.origin, Err(refusal), cx);
        return;
    }

    // The signatures are never checked again, so only the policy's terms are stored.
    let mut next = current;
    next.policy = Some(Policy {
        authorizers: Vec::new(),
        sigs: Vec::new(),
        ..*policy
    });
    store_change(realm, Change::of(pending, next, ack), cx);
}

/// Records a destruction, which is a signed authorization to delete one target: an object, or the envelopes before a
/// checkpoint. The first one for a target stays in force.
///
/// An exact repeat is acknowledged without checking its authorization again, because that check could fail by now. A
/// sole authorizer's "not before" time must lie well in the future, and it has drawn nearer since the first request.
pub(super) fn start_destruction(
    realm: &Realm,
    pending: &RetentionRequest,
    destruction: &Destruction,
    cx: &mut Context<'_, Objects>,
) {
    let wall = cx.now.wall;
    let current = realm.retention(&pending.group).cloned().unwrap_or_default();
    let digest = destruction.digest();
    let name = destruction_name(&destruction.kind, &destruction.target);
    let ack = Ok(Response::Ack(digest));

    let known = realm.destructions.get(&(pending.group, name)).copied();
    if known.is_some_and(|known| known.digest == digest.0) {
        answer_blob(pending.origin, ack, cx);
        return;
    }
    if let Err(refused) = destruction.authorize(authorizers(realm), cx.now_s()) {
        let refusal = Refusal::of(refused, Cause::RetentionNotAuthorized);
        answer_blob(pending.origin, Err(refusal), cx);
        return;
    }
    // A later destruction of the same target is acknowledged, but the first one's time stays in force
    // (docs/protocol/retention.md).
    if known.is_some() {
        answer_blob(pending.origin, ack, cx);
        return;
    }

    // Every `Change` carries the group's retention state, which a destruction leaves as it is.
    let mut change = Change::of(pending, current, ack);
    let stored = Stored {
        not_before_s: destruction.not_before_s,
        recorded_ms: wall.as_ms(),
        digest: digest.0,
    };
    change.destruction = Some((name, stored));
    store_change(realm, change, cx);
}
