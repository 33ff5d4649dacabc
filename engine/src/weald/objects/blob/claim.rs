//! Prepares a manifest's claims. A manifest lists the objects that a group uses. Each of them that is only *reserved*
//! (announced by a Put) becomes *claimed*, and is then no longer deleted as an unused upload. The manifest is refused if
//! such an object is larger than its reservation, or if a listed object is being deleted.
//!
//! In a bucket, an upload is claimed only once it has been moved to its name, where no upload URL can replace it.

use super::deletion::lock_unmarked;
use super::task::{Objects, Running, StepResult, Task, UNAVAILABLE};
use crate::core::Cause;
use crate::weald::context::Context;
use crate::weald::context::origin::Origin;
use crate::weald::realm::Realm;
use crate::weald::realm::ledger::{Key, Object};
use crate::weald::realm::object_store::Unmoved;
use crate::weald::refusal::Refusal;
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
            return then(realm, Vec::new(), cx);
        };
        Task::new(realm, blobs, origin.into())
            .run(self, realm, cx, |cx| claim(cx, named, true, Box::new(then)));
    }
}

/// If it `may_wait` for uploads to be moved, it does so without a lock, and then starts again.
fn claim(cx: Running<'_>, named: BTreeSet<Key>, may_wait: bool, then: WithClaims) -> StepResult {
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
        cx.look_up(names.clone(), Unmoved::Report, move |cx, output| match output {
            Output::Lengths(lengths) => {
                let mut claims = Vec::new();
                for ((key, mut object), length) in reserved.into_iter().zip(lengths) {
                    if length > Some(object.bytes) {
                        return Err(Refusal::plain(Code::HashMismatch, Cause::ObjectSizeChanged));
                    }
                    object.claimed_ms = Some(cx.wall_ms);
                    object.was_stored = Some(length == Some(object.bytes));
                    claims.push(object.record(key));
                }
                cx.hand_back(|realm, cx| then(realm, claims, cx))
            }
            Output::Done if may_wait => {
                // A bucket can stay full for days. The grace period restarts, so that the collector does not delete what
                // a client keeps trying to claim.
                let last_put_ms = cx.wall_ms;
                let renew = |(key, object)| {
                    Object {
                        last_put_ms,
                        ..object
                    }
                    .record(key)
                };
                cx.commit(reserved.into_iter().map(renew).collect(), move |cx| {
                    cx.await_moves(names, move |cx| claim(cx, named, false, then))
                })
            }
            _ => Err(UNAVAILABLE),
        })
    };
    lock_unmarked(cx, keys, Box::new(check))
}
