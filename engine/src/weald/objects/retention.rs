//! Retention records: validated as control operations, and acknowledged once durable (docs/protocol/retention.md).
//!
//! A group's retention chain consists of controls, which name the retention key of each epoch, and manifests, which list
//! the objects in use. The realm's main partition has one state record per group. The full controls and the latest
//! manifest are in a second partition, the chain partition. They are written first, and take effect only when the state
//! record refers to them.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `control` | controls, and resolutions of their conflicts |
//! | `manifest` | manifests and the position query |
//! | `threshold` | policies and destructions |

mod control;
mod manifest;
mod threshold;

use super::blob::answer_blob;
use super::blob::task::Objects;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::retention::{Destruction as StoredDestruction, Retention, chains_partition};
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use control::{control_read, resolution_read, start_control, start_resolution};
use drover_storage::control::{Check, ControlBatch, Write};
use drover_wire::id::{GroupId, Hash, PublicKey};
use drover_wire::weald::blob::Response;
use drover_wire::weald::retention::{Control, Destruction, Manifest, Policy, Resolution};
use manifest::{position_read, start_manifest, start_position};
use threshold::{start_destruction, start_policy};

/// The kinds of retention request.
#[derive(Debug)]
pub(crate) enum Kind {
    Control(Control),
    Manifest(Manifest),
    Policy(Policy),
    Destruction(Destruction),
    Resolution(Resolution),
    Position,
}

/// A retention request that is queued or waiting for records to be read.
#[derive(Debug)]
pub(crate) struct RetentionRequest {
    pub(crate) origin: Origin,

    pub(crate) group: GroupId,
    /// The device that sent the request.
    pub(crate) device: PublicKey,
    pub(crate) kind: Kind,
}

/// A change to a group's retention state that is being stored.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) origin: Origin,
    group: GroupId,
    /// The state after the change.
    next: Retention,
    /// A destruction (a signed permission to delete one target later) to record in the same commit, with its name.
    destruction: Option<(Hash, StoredDestruction)>,
    /// The full control or manifest. It is written to the retention chain's own partition before the state is
    /// committed.
    record: Option<Write>,
    /// The key of a chain record that the change supersedes, deleted afterwards.
    stale: Option<Vec<u8>>,
    /// If the change stores a manifest: the writes that mark its reserved objects as claimed, that is, in use.
    claims: Vec<Write>,
    answer: Result<Response<'static>, Refusal>,
}

impl Change {
    /// A change that only sets the state of the request's group to `next`. The client gets `answer` once that is
    /// durable.
    fn of(
        pending: &RetentionRequest,
        next: Retention,
        answer: Result<Response<'static>, Refusal>,
    ) -> Box<Self> {
        Box::new(Self {
            origin: pending.origin,
            group: pending.group,
            next,
            destruction: None,
            record: None,
            stale: None,
            claims: Vec::new(),
            answer,
        })
    }
}

/// Continues a request once its records have been read from the chain partition.
fn retention_read(
    realm: &Realm,
    pending: Box<RetentionRequest>,
    values: &[Option<Bytes>],
    cx: &mut Context<'_, Objects>,
) {
    match &pending.kind {
        Kind::Control(control) => control_read(realm, &pending, control, values, cx),
        Kind::Resolution(resolution) => {
            resolution_read(realm, &pending, resolution, values, cx);
        }
        Kind::Position => position_read(realm, &pending, values, cx),
        // These requests never call `read_chain`, so no answer arrives for them.
        Kind::Manifest(_) | Kind::Policy(_) | Kind::Destruction(_) => {}
    }
}

/// Writes the chain record, if there is one, then commits the group's retention state.
fn store_change(realm: &Realm, mut change: Box<Change>, cx: &mut Context<'_, Objects>) {
    if let Some(write) = change.record.take() {
        let partition = chains_partition(&realm.id);
        let commit = Commit::writes(change.origin, vec![write]).in_partition(partition);
        let commit = commit.for_purpose(Purpose::Retention);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            commit_change(realm, change, cx)
        });
    } else {
        commit_change(realm, change, cx);
    }
}

/// Commits the group's state record, together with any new permission to delete (`destruction`) and the writes that
/// mark a new manifest's objects as in use (`claims`). The commit is conditional on the stored record still being equal
/// to the state in memory. If it fails, `cx.commit` notifies the client, and memory is left unchanged.
fn commit_change(realm: &Realm, change: Box<Change>, cx: &mut Context<'_, Objects>) {
    let key = records::retention_key(&change.group);
    let stored = realm
        .retention(&change.group)
        .map(|before| before.record(&change.group));
    let is_unchanged = match stored.and_then(|write| write.value) {
        Some(value) => Check::Equals(key, value),
        None => Check::Absent(key),
    };

    let mut batch = ControlBatch {
        checks: vec![is_unchanged],
        writes: vec![change.next.record(&change.group)],
        directory: Vec::new(),
    };
    if let Some((name, destruction)) = &change.destruction {
        let key = records::destruction_key(&change.group, name);
        batch.checks.push(Check::Absent(key.clone()));
        batch.writes.push(records::put(key, destruction));
    }
    batch.writes.extend_from_slice(&change.claims);

    let commit = Commit::new(change.origin, batch).for_purpose(Purpose::Retention);
    cx.commit(realm.index, commit, move |_objects, realm, cx| {
        chain_changed(realm, *change, cx)
    });
}

/// Applies a durable change to memory and responds to the client.
fn chain_changed(realm: &mut Realm, change: Change, cx: &mut Context<'_, Objects>) {
    let was_frozen = realm.frozen_refusal(&change.group).is_some();
    let is_frozen = change.next.frozen.is_some();
    realm.retain(change.group, change.next);
    if was_frozen != is_frozen {
        cx.directory.set_frozen_groups(&realm.id, Some(realm.frozen()));
    }

    realm.ledger.committed(&change.claims);
    if let Some((name, destruction)) = change.destruction {
        realm.destructions.insert((change.group, name), destruction);
    }

    if let Some(key) = change.stale {
        let partition = chains_partition(&realm.id);
        cx.discard(realm.index, partition, vec![records::remove(key)]);
    }
    answer_blob(change.origin, change.answer, cx);
}

impl Operation for RetentionRequest {
    type Part = Objects;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, objects: &mut Objects, realm: &mut Realm, cx: &mut Context<'_, Objects>) {
        let pending = self;
        match &pending.kind {
            Kind::Control(_) => start_control(realm, pending, cx),
            Kind::Resolution(_) => start_resolution(realm, pending, cx),
            Kind::Manifest(manifest) => {
                let named = manifest
                    .blobs
                    .iter()
                    .map(|hash| (manifest.group, *hash))
                    .collect();
                objects.prepare_claims(realm, pending.origin, named, cx, move |realm, claims, cx| {
                    if let Kind::Manifest(manifest) = &pending.kind {
                        start_manifest(realm, &pending, manifest, claims, cx);
                    }
                });
            }
            Kind::Position => start_position(realm, pending, cx),
            Kind::Policy(policy) => start_policy(realm, &pending, policy, cx),
            Kind::Destruction(destruction) => start_destruction(realm, &pending, destruction, cx),
        }
    }
}

/// Reads records from the chain partition. The realm's other operations wait meanwhile.
pub(crate) fn read_chain(
    realm: &Realm,
    keys: Vec<Vec<u8>>,
    pending: Box<RetentionRequest>,
    cx: &mut Context<'_, Objects>,
) {
    let partition = chains_partition(&realm.id);
    cx.read_records(
        realm.index,
        pending.origin,
        partition,
        keys,
        |_, realm, values, cx| retention_read(realm, pending, &values, cx),
    );
}
