//! The restore marker, as the shards set and use it, and the stored time by which listing passes come due.
//!
//! After a restore, the object store may hold objects that the restored records do not know. The *restore marker* is a
//! stored count of the collector's listing passes that must leave such objects alone; each listing pass uses up one.

use super::task::Objects;
use crate::core::{Answer, Request};
use crate::weald::context::{Context, Part, Reply};
use crate::weald::realm::records;
use drover_storage::cluster::Slot;
use drover_storage::control::{Check, ControlBatch, Outcome, Write};
use drover_storage::{Partition, RealmId};

/// The default count at which the restore marker starts. After a restore, this many of the collector's passes that
/// would list the object store leave objects without a record alone.
pub const RESTORE_MARKER_PASSES: u64 = 4;
pub(super) const MARKER: &[u8] = b"restore-marker";
/// The key of the record that says since when the next listing pass has been awaited.
pub(crate) const WAITING_SINCE: &[u8] = b"listing-waits-since";

/// The partition of [`WAITING_SINCE`]. It is in the first slot, whose owner starts the scheduled passes, because only a
/// slot's owner may write there.
pub(crate) fn listing_partition() -> Partition {
    let mut candidates = (0_u64..).map(|number| RealmId(format!("collector:{number}").into()));
    let found = candidates.find(|candidate| Slot::of(candidate) == Slot::FIRST);
    Partition::main(found.expect("the candidates do not end"))
}

/// The realm that holds the restore marker. In a cluster only its owner may write it.
pub fn restore_marker_realm() -> RealmId {
    RealmId("collector".into())
}

pub(super) fn marker_partition() -> Partition {
    Partition::main(restore_marker_realm())
}

pub(super) fn marker(passes: u64) -> Write {
    match passes {
        0 => records::remove(MARKER.to_vec()),
        _ => records::put(MARKER.to_vec(), &passes),
    }
}

pub(super) fn batch(write: Write) -> ControlBatch {
    ControlBatch {
        writes: vec![write],
        ..ControlBatch::default()
    }
}

pub(crate) fn commit_restore_marker(passes: u64, reply: Reply<()>, cx: &mut Context<'_, Objects>) {
    commit_unloaded(restore_marker_realm(), marker(passes), reply, cx);
}

/// Commits one write to a realm that has no workspace to load: the restore marker's realm, or that of a workspace which
/// does not exist yet. Does nothing unless this node serves the realm. Calls `applied` only on success.
pub(crate) fn commit_unloaded<P: Part>(
    realm: RealmId,
    write: Write,
    applied: Reply<()>,
    cx: &mut Context<'_, P>,
) {
    let Some(generation) = cx.serving(&realm) else {
        return;
    };
    let request = Request::Commit(Partition::main(realm), generation, batch(write));
    cx.ask(request, move |_, answer, cx| {
        if matches!(answer, Answer::Commit(Ok(Outcome::Applied))) {
            cx.reply(applied, ());
        }
    });
}

/// Decrements the restore marker, and tells `then` whether it was set, that is, above zero. If so, this pass must keep
/// objects that have no record. An unreadable marker counts as set. Only the node that owns [`restore_marker_realm`]
/// decrements it.
pub(crate) fn spend_restore_marker<P: Part>(
    cx: &mut Context<'_, P>,
    then: impl FnOnce(&mut P, bool, &mut Context<'_, P>) + Send + 'static,
) {
    cx.ask(
        Request::Get(marker_partition(), MARKER.to_vec()),
        move |part, answer, cx| {
            if let Answer::Get(Ok(Some(stored))) = &answer
                && let Ok(passes) = records::get::<u64>(stored)
                && !cx.config.read_only
                && let Some(generation) = cx.serving(&restore_marker_realm())
            {
                let mut batch = batch(marker(passes.saturating_sub(1)));
                batch.checks.push(Check::Equals(MARKER.to_vec(), stored.clone()));
                let request = Request::Commit(marker_partition(), generation, batch);
                cx.ask(request, move |part, _, cx| then(part, true, cx));
                return;
            }
            let may_be_set = !matches!(answer, Answer::Get(Ok(None)));
            then(part, may_be_set, cx);
        },
    );
}
