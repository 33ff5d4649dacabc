//! Controls (BLOB form 6), which name each epoch's retention key, and resolutions (form 11), which end the freeze that
//! two conflicting controls cause.
//!
//! A control must follow from that of the previous epoch; the one for epoch 0 must come from a device in the access set.
//! A repeat is acknowledged. A different valid control for an epoch that already has one is refused; unless that is epoch
//! 0, it also *freezes* the group, which then refuses new envelopes and DROP. A resolution must be signed with the key of
//! the accepted or of a conflicting control of the epoch that it names.

use super::{Change, Kind, RetentionRequest, read_chain, store_change};
use crate::core::Cause;
use crate::weald::context::Context;
use crate::weald::objects::blob::answer_blob;
use crate::weald::objects::blob::task::Objects;
use crate::weald::realm::retention::{ChainPosition, Retention, control_key};
use crate::weald::realm::{Admission, Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_storage::StoreError;
use drover_wire::weald::blob::Response;
use drover_wire::weald::error::Detail;
use drover_wire::weald::retention::{Control, Resolution};

/// Decodes a control record that the store has returned. Only controls that were accepted are read, so a missing one
/// means corruption.
fn stored(value: Option<&Option<Bytes>>) -> Result<Control, StoreError> {
    let bytes = value.and_then(Option::as_ref).ok_or(StoreError::Damaged)?;
    Control::decode(bytes).map_err(|_| StoreError::Damaged)
}

pub(super) fn start_control(realm: &Realm, pending: Box<RetentionRequest>, cx: &mut Context<'_, Objects>) {
    let wall = cx.now.wall;
    let Kind::Control(control) = &pending.kind else {
        return; // the caller has already matched the kind
    };

    // The control for epoch 0 is self-signed, so only a device in the access set may send it. The temporary admission
    // of an invited device is not enough. Later controls are authorized by the previous epoch's key.
    if control.epoch == 0 {
        let (admission, _) = realm.admits(&pending.device, wall);
        if admission != Admission::InSet {
            let refusal = Refusal::denied(Cause::RetentionNotAuthorized);
            answer_blob(pending.origin, Err(refusal), cx);
            return;
        }
    }

    let newest = realm.retention(&pending.group).and_then(|r| r.control.clone());
    let newest = match newest {
        Some(newest) if control.epoch <= newest.epoch => newest,
        newest => {
            // The epoch has no control yet, so this one has to follow the newest.
            let accepted = None;
            decide_control(realm, &pending, control, accepted, newest.as_ref(), cx);
            return;
        }
    };

    // The epoch already has a control. That one is needed for comparison, and the previous epoch's for validation. But
    // the newest control is in memory, and an exact repeat of it needs no validation. `control_read` works out from
    // the epoch which of the two were read.
    let is_newest = control.epoch == newest.epoch;
    let mut keys = Vec::new();
    if !is_newest {
        keys.push(control_key(&pending.group, control.epoch));
    }
    if let Some(before) = control.epoch.checked_sub(1)
        && newest != *control
    {
        keys.push(control_key(&pending.group, before));
    }
    if keys.is_empty() {
        let before = None;
        decide_control(realm, &pending, control, Some(&newest), before, cx);
    } else {
        read_chain(realm, keys, pending, cx);
    }
}

/// Continues [`start_control`] once the store has returned `values`. These are, in order, the accepted control of
/// `control.epoch` and that of the epoch before. The former is omitted for the newest epoch, whose control is in
/// memory, and the latter for epoch 0.
pub(super) fn control_read(
    realm: &Realm,
    pending: &RetentionRequest,
    control: &Control,
    values: &[Option<Bytes>],
    cx: &mut Context<'_, Objects>,
) {
    let newest = realm
        .retention(&pending.group)
        .and_then(|chain| chain.control.clone());

    let mut values = values.iter();
    let accepted = match newest {
        Some(newest) if newest.epoch == control.epoch => Ok(newest),
        _ => stored(values.next()),
    };
    let before = match control.epoch {
        0 => Ok(None),
        _ => stored(values.next()).map(Some),
    };

    match (accepted, before) {
        (Ok(accepted), Ok(before)) => {
            decide_control(realm, pending, control, Some(&accepted), before.as_ref(), cx);
        }
        _ => answer_blob(pending.origin, Err(Refusal::STORE_UNAVAILABLE), cx),
    }
}

/// Validates a control, the record that names an epoch's retention key, and acknowledges, stores or refuses it. A valid
/// one that conflicts with the accepted one also freezes the group. `accepted` and `before` are the accepted controls
/// of its epoch and of the previous one. A second control for epoch 0 counts as invalid, so it freezes nothing.
fn decide_control(
    realm: &Realm,
    pending: &RetentionRequest,
    control: &Control,
    accepted: Option<&Control>,
    before: Option<&Control>,
    cx: &mut Context<'_, Objects>,
) {
    let wall = cx.now.wall;
    let current = realm.retention(&pending.group).cloned().unwrap_or_default();
    let ack = Ok(Response::Ack(control.digest()));
    match Retention::validate_control(control, accepted, before) {
        Err(code) => answer_blob(
            pending.origin,
            Err(Refusal::of(code, Cause::RetentionRecordInvalid)),
            cx,
        ),
        Ok(ChainPosition::Repeated) => answer_blob(pending.origin, ack, cx),
        Ok(ChainPosition::Next) => {
            let mut next = current;
            next.control = Some(control.clone());
            let mut change = Change::of(pending, next, ack);
            let key = control_key(&pending.group, control.epoch);
            change.record = Some(records::put_raw(key, control.encode()));
            store_change(realm, change, cx);
        }
        Ok(ChainPosition::Conflicting) => {
            let mut next = current.clone();
            next.freeze(control, wall);
            let frozen = Err(next.frozen_refusal());
            // Nothing changes if the group is frozen already, and the conflict is known or the list of them is full.
            if next == current {
                answer_blob(pending.origin, frozen, cx);
            } else {
                store_change(realm, Change::of(pending, next, frozen), cx);
            }
        }
    }
}

pub(super) fn start_resolution(realm: &Realm, pending: Box<RetentionRequest>, cx: &mut Context<'_, Objects>) {
    let Kind::Resolution(resolution) = &pending.kind else {
        return;
    };
    if !resolution.verifies() {
        let refusal = Refusal::malformed(Cause::RetentionRecordInvalid);
        answer_blob(pending.origin, Err(refusal), cx);
        return;
    }

    let chain = realm.retention(&pending.group);
    let newest = chain.and_then(|r| r.control.as_ref());
    let is_entitled = chain.is_some_and(|r| r.is_conflicting(resolution.epoch, &resolution.verifier))
        || newest.is_some_and(|c| c.epoch == resolution.epoch && c.verifier == resolution.verifier);
    let is_older = newest.is_some_and(|newest| resolution.epoch < newest.epoch);
    if is_older && !is_entitled {
        // The signer may be the verifier that the older epoch's control names, but only the newest control is in
        // memory.
        let keys = vec![control_key(&pending.group, resolution.epoch)];
        read_chain(realm, keys, pending, cx);
    } else {
        resolution_validated(realm, &pending, is_entitled, cx);
    }
}

pub(super) fn resolution_read(
    realm: &Realm,
    pending: &RetentionRequest,
    resolution: &Resolution,
    values: &[Option<Bytes>],
    cx: &mut Context<'_, Objects>,
) {
    match stored(values.first()) {
        Ok(control) => {
            resolution_validated(realm, pending, control.verifier == resolution.verifier, cx);
        }
        Err(_) => answer_blob(pending.origin, Err(Refusal::STORE_UNAVAILABLE), cx),
    }
}

/// Ends the group's freeze, or refuses the resolution unless `is_entitled`. The flag is true if any control of the
/// epoch, whether accepted or conflicting, names the key that signed the resolution.
fn resolution_validated(
    realm: &Realm,
    pending: &RetentionRequest,
    is_entitled: bool,
    cx: &mut Context<'_, Objects>,
) {
    if !is_entitled {
        let refusal =
            Refusal::denied(Cause::RetentionNotAuthorized).with(Detail::Word("unknown_retention_verifier"));
        answer_blob(pending.origin, Err(refusal), cx);
        return;
    }

    let mut next = realm.retention(&pending.group).cloned().unwrap_or_default();
    if next.frozen.is_none() {
        answer_blob(pending.origin, Ok(Response::Resolved), cx);
        return;
    }
    next.frozen = None;
    store_change(realm, Change::of(pending, next, Ok(Response::Resolved)), cx);
}
