//! WAKE: push registrations, and which devices an event wakes (docs/protocol/wake.md). The realm holds the
//! registrations; the directory keeps handles unique.
//!
//! A device registers one opaque *handle*, its address at the push gateway, with the categories of event that it wants
//! and an expiry. It may register 5 times per hour. An event wakes the devices that are in the access set, have an
//! unexpired registration for its category, and have no connection or do not [confirm](crate::weald::realm::receipts)
//! the event.

use super::Control;
use crate::core::Cause;
use crate::core::wake::WakeHandle;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::message;
use crate::weald::realm::records::WakeRow;
use crate::weald::realm::{Admission, Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::control::{ControlBatch, DirectoryKey, DirectoryKind};
use drover_wire::id::EntryHash;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame;
use drover_wire::weald::frame::Frame;

/// The error for a handle that another device has registered.
const HANDLE_TAKEN: Refusal = Refusal::plain(Code::PushHandleMalformed, Cause::WakeHandleTaken);

/// A change to a registration, from queueing until its commit.
#[derive(Clone, Debug)]
pub(crate) enum WakeOp {
    Register {
        origin: Origin,
        entry: EntryHash,
        row: WakeRow,
    },
    Clear {
        origin: Origin,
        entry: EntryHash,
    },
    /// Removes the registration of a handle that the push gateway reported as unknown.
    Forget(WakeHandle),
}

/// A handle's directory key.
pub(crate) fn handle_key(handle: &WakeHandle) -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::WakeHandle,
        name: handle.0.to_vec(),
    }
}

/// Applies a committed change of a registration to memory, and answers the client. `WakeOp::Forget` comes from the push
/// gateway, and gets no answer.
fn wake_committed(realm: &mut Realm, op: WakeOp, cx: &mut Context<'_, Control>) {
    let (origin, answer) = match op {
        WakeOp::Register { origin, entry, row } => {
            realm.wakes.insert(entry, row);
            if realm.registry.contains_key(&entry) && !realm.receipts.is_followed(&entry) {
                realm.receipts.follow(entry);
            }
            let expires_at_ms = row.expires_ms;
            (origin, frame::Wake::Registered { expires_at_ms })
        }
        WakeOp::Clear { origin, entry } => {
            realm.wakes.remove(&entry);
            (origin, frame::Wake::Cleared)
        }
        WakeOp::Forget(handle) => {
            if let Some(entry) = realm.wakes.holder(&handle) {
                realm.wakes.remove(&entry);
            }
            return;
        }
    };
    cx.answer(origin.conn, message::frame(&Frame::Wake(answer)));
}

/// Builds the commit that stores a registration and replaces the device's previous one.
fn register(
    realm: &Realm,
    entry: &EntryHash,
    row: &WakeRow,
    wall: WallTime,
) -> Result<ControlBatch, Refusal> {
    // An access set published while this operation was queued may have removed the device.
    if realm.admits_entry(entry, wall) == Admission::Refused {
        return Err(Refusal::denied(realm.why_not_admitted(entry)));
    }
    let handle = WakeHandle(row.handle);
    if realm.wakes.holder(&handle).is_some_and(|holder| holder != *entry) {
        return Err(HANDLE_TAKEN); // another device of this workspace has the handle
    }

    // Claim the new handle in the directory, and release the one that it replaces. A registration holds its handle
    // there until it is deleted, so a renewal leaves the directory alone.
    let mut directory = Vec::new();
    let earlier = realm.wakes.get(entry).map(|row| WakeHandle(row.handle));
    if earlier != Some(handle) {
        directory.push((handle_key(&handle), Some(Bytes::new())));
        directory.extend(earlier.map(|earlier| (handle_key(&earlier), None)));
    }

    Ok(ControlBatch {
        writes: vec![records::put(records::wake_key(entry), row)],
        directory,
        ..ControlBatch::default()
    })
}

/// Builds the commit that deletes a device's registration and releases its handle.
fn removal(realm: &Realm, entry: &EntryHash) -> ControlBatch {
    let handle = realm.wakes.get(entry).map(|row| WakeHandle(row.handle));
    ControlBatch {
        writes: vec![records::remove(records::wake_key(entry))],
        directory: handle.iter().map(|handle| (handle_key(handle), None)).collect(),
        ..ControlBatch::default()
    }
}

impl Operation for WakeOp {
    type Part = Control;

    fn requester(&self) -> Requester {
        match self {
            Self::Register { origin, .. } | Self::Clear { origin, .. } => {
                Requester::Client(*origin, Code::PushBackpressure)
            }
            Self::Forget(_) => Requester::Background,
        }
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let op = *self;
        let wall = cx.now.wall;
        let batch = match &op {
            WakeOp::Register { origin, entry, row } => match register(realm, entry, row, wall) {
                Ok(batch) => batch,
                Err(refusal) => {
                    cx.refuse(origin.conn, refusal);
                    return;
                }
            },
            // Commit even if nothing is registered, so neither the response nor its timing reveals whether anything was.
            WakeOp::Clear { entry, .. } => removal(realm, entry),
            WakeOp::Forget(handle) => match realm.wakes.holder(handle) {
                Some(entry) => removal(realm, &entry),
                None => return,
            },
        };

        // A conflict in the directory means that another workspace holds the handle.
        let commit = Commit::new(op.requester(), batch).on_conflict(HANDLE_TAKEN);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            wake_committed(realm, op, cx)
        });
    }
}
