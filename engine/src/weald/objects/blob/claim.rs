//! Prepares a manifest's claims. A manifest lists the objects that a group uses. Each of them that is only *reserved*
//! (announced by a Put) becomes *claimed*, and is then no longer deleted as an unused upload. The manifest is refused if
//! such an object is larger than its reservation, or if a listed object is being deleted.
//!
//! In a bucket, an upload first arrives under a temporary key. It is claimed only once it has been moved to the
//! object's final name, where no upload URL can replace it.

use super::deletion::lock_unmarked;
use super::task::{Objects, Running, StepResult, Task, UNAVAILABLE};
use crate::core::Cause;
use crate::weald::context::Context;
use crate::weald::context::origin::Origin;
use crate::weald::realm::Realm;
use crate::weald::realm::ledger::{Key, Object};
use crate::weald::realm::object_store::UnmovedUploads;
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_storage::blob::Output;
use drover_storage::control::Write;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::error::Code;
use std::collections::BTreeSet;

type WithClaims = Box<dyn FnOnce(&mut Realm, Vec<Write>, &mut Context<'_, Objects>) + Send>;

impl Objects {
    /// Checks that no reserved object in `named` is larger than its reservation, then calls `then`, in the realm's queue,
    /// with the writes that claim them. The caller must commit these together with the manifest.
    pub(crate) fn prepare_claims(
        &mut self,
        realm: &mut Realm,
        origin: Origin,
        named: BTreeSet<(GroupId, Hash)>,
        cx: &mut Context<'_, Self>,
        then: impl FnOnce(&mut Realm, Vec<Write>, &mut Context<'_, Self>) + Send + 'static,
    ) {
        let Some(blobs) = cx.directory.blobs() else {
            then(realm, Vec::new(), cx);
            return;
        };
        Task::new(realm, blobs, origin.into()).run(self, realm, cx, |cx| {
            claim(cx, named, Round::First, Box::new(then))
        });
    }
}

/// Which attempt this is to claim a manifest's objects. Only the first waits for uploads to be moved to their final
/// names, so that the request cannot repeat for ever.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    First,
    AfterMoves,
}

/// Locks the named objects and compares their reservations with the object store. The request is refused if one of them
/// is marked for deletion. If an upload is still under its temporary key, the first round releases the lock, waits for
/// the move to the final name, and starts again; the second round refuses the request.
fn claim(cx: Running<'_>, named: BTreeSet<Key>, round: Round, then: WithClaims) -> StepResult {
    let keys = named.clone();
    let check = move |cx: Running<'_>| {
        let ledger = cx.ledger();
        let reserved: Vec<_> = named
            .iter()
            .filter_map(|key| Some((*key, ledger.reservation(*key)?)))
            .collect();
        let names: Vec<_> = reserved
            .iter()
            .map(|(key, _)| cx.name(*key))
            .collect::<Result<_, _>>()?;

        cx.look_up(
            names.clone(),
            UnmovedUploads::Report,
            move |cx, output| match output {
                Output::Lengths(lengths) => {
                    let claims = claim_records(reserved, lengths, cx.wall)?;
                    // This ends the task. The objects stay locked until `then` returns.
                    cx.hand_back(|realm, cx| then(realm, claims, cx))
                }
                // With `UnmovedUploads::Report`, `Done` in place of the lengths means that an upload is unmoved.
                Output::Done if round == Round::First => {
                    // A move is a copy, so in a full bucket it fails until room is made, which can take days. The
                    // collector deletes unclaimed objects after a grace period, so that period restarts each time that
                    // the client sends its manifest.
                    let mut renewals = Vec::with_capacity(reserved.len());
                    for (key, mut object) in reserved {
                        object.last_put_ms = cx.wall.as_ms();
                        renewals.push(object.record(key));
                    }
                    cx.commit(renewals, move |cx| {
                        cx.await_moves(names, move |cx| claim(cx, named, Round::AfterMoves, then))
                    })
                }
                _ => Err(UNAVAILABLE),
            },
        )
    };
    lock_unmarked(cx, keys, Box::new(check))
}

/// The writes that turn reservations into claims. `lengths` has each object's length in the object store, or `None`
/// if it is absent.
fn claim_records(
    reserved: Vec<(Key, Object)>,
    lengths: Vec<Option<u64>>,
    wall: WallTime,
) -> Result<Vec<Write>, Refusal> {
    let mut claims = Vec::new();
    for ((key, mut object), length) in reserved.into_iter().zip(lengths) {
        if length.is_some_and(|length| length > object.bytes) {
            return Err(Refusal::plain(Code::HashMismatch, Cause::ObjectSizeChanged));
        }
        object.claimed_ms = Some(wall.as_ms());
        object.was_stored = Some(length == Some(object.bytes));
        claims.push(object.record(key));
    }
    Ok(claims)
}
