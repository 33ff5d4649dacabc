//! Deletes objects so that no deletion can remove one that was claimed since.
//!
//! Within one process, a task's lock ensures that. But in a cluster, an object store cannot reject the requests of a
//! workspace's former owner, and its deletion may arrive late. So on a shared store a [`Mark`] is committed first, and
//! a marked object can be neither uploaded nor claimed. The task that made a mark removes it once it knows that the
//! object is gone. Any other task that finds the mark cannot know whether the first task's deletion is still on its
//! way. It therefore deletes the object itself, and keeps the mark for another [`REFUSAL_MS`].
//!
//! This is the only rule of a cluster in which the safety of data depends on time.

use super::task::BUSY;
use super::task::{Notice, Running, Step, StepResult, UNAVAILABLE};
use crate::weald::context::operation::Requester;
use crate::weald::realm::collected::Collected;
use crate::weald::realm::ledger::{Key, Mark, Object};
use crate::weald::realm::records;
use drover_storage::blob::{Job, Output};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::ops::Bound::{Excluded, Unbounded};

/// A task may finish deleting an object that another task began to delete. Uploads and claims of the object are then
/// refused for this long, because the other task's delete request may still reach the object store.
const REFUSAL_MS: u64 = 600_000;
/// The most deletion marks that are handled in one commit.
const PAGE: usize = 256;

/// Deletes objects that the task has locked, and then their records.
pub(super) fn delete(cx: Running<'_>, keys: BTreeSet<Key>, then: Step) -> StepResult {
    let marks = if cx.env().placement.is_shared() && cx.task.blobs.may_delete {
        keys.iter().map(|key| Mark::UNFINISHED.record(*key)).collect()
    } else {
        Vec::new()
    };
    cx.commit(marks, |cx| remove(cx, keys, Marker::ThisTask, then))
}

/// Which task began a deletion, by committing its marks. Only that task knows when no delete request is left in flight.
#[derive(Clone, Copy)]
enum Marker {
    ThisTask,
    Another,
}

/// Deletes the objects from the object store, and then the record of each that is gone. An object's deletion mark,
/// which blocks uploads and claims, is removed too if this task made it. If an earlier task made it and did not finish,
/// it is set to expire after [`REFUSAL_MS`]. `then` always runs in a later turn, with the objects unlocked.
fn remove(cx: Running<'_>, keys: BTreeSet<Key>, marker: Marker, then: Step) -> StepResult {
    if keys.is_empty() {
        return cx.later(then);
    }

    let names = keys.iter().map(|key| cx.name(*key)).collect::<Result<_, _>>()?;
    cx.job(Job::Delete(names), move |cx, output| {
        let Output::Deleted(deleted) = output else {
            return Err(UNAVAILABLE);
        };

        let mut counts = Collected::default();
        let ledger = cx.ledger();
        let mut writes = Vec::new();
        for (key, is_deleted) in keys.into_iter().zip(deleted) {
            if !is_deleted {
                // The step counts as failed once, however many objects could not be deleted.
                counts.steps_failed = 1;
                continue;
            }
            counts.blobs_deleted += 1;
            if let Some(object) = ledger.objects.get(&key) {
                counts.bytes_released += object.bytes;
                writes.push(records::remove(Object::record_key(key)));
            }
            if ledger.marks.contains_key(&key) {
                writes.push(match marker {
                    Marker::ThisTask => records::remove(Mark::record_key(key)),
                    // The delete request of the task that made the mark may still reach the object store, where it
                    // would remove a new upload. So uploads and claims stay refused for a while.
                    Marker::Another => Mark::until(cx.wall + REFUSAL_MS).record(key),
                });
            }
        }

        cx.commit(writes, move |mut cx| {
            // A client's task gets here only from `lock_unmarked`, which then refuses it. It has no pass to report to.
            if let Requester::Collector(_) = cx.task.requester {
                cx.tell(Notice::Collected(counts));
            }
            cx.later(then)
        })
    })
}

/// The deletion marks on the objects that the task has locked.
fn locked_marks(cx: &Running<'_>) -> Vec<(Key, Mark)> {
    let marks = cx.ledger().marks.iter();
    let locked = marks.filter(|(key, _)| cx.task.holds(key));
    locked.map(|(key, mark)| (*key, *mark)).collect()
}

/// Deletes up to [`PAGE`] of the objects in `marks` whose deletion another task has begun but not finished.
fn finish(cx: Running<'_>, marks: &[(Key, Mark)], then: Step) -> StepResult {
    let unfinished = marks.iter().filter(|(_, mark)| *mark == Mark::UNFINISHED);
    let keys = unfinished.take(PAGE).map(|(key, _)| *key).collect();
    remove(cx, keys, Marker::Another, then)
}

/// Locks objects for an upload or a claim. The request is refused if one of them has a deletion mark. A mark lasts
/// until its deletion is finished and, if another task had to finish it, for [`REFUSAL_MS`] more.
///
/// Before refusing, this task finishes any unfinished deletion, so that its mark begins to expire. The client would
/// otherwise have to wait for the collector's next pass.
pub(super) fn lock_unmarked(cx: Running<'_>, keys: BTreeSet<Key>, then: Step) -> StepResult {
    let check = |cx: Running<'_>| {
        let marks = locked_marks(&cx);
        if marks.iter().all(|(_, mark)| mark.has_expired(cx.wall)) {
            then(cx)
        } else {
            finish(cx, &marks, Box::new(|_| Err(BUSY)))
        }
    };
    cx.lock(keys, Box::new(check))
}

/// Removes expired deletion marks for the collector, and finishes the deletions that failed or were interrupted.
pub(super) fn sweep_marks(cx: Running<'_>, from: Bound<Key>, then: Step) -> StepResult {
    let page = cx.ledger().marks.range((from, Unbounded)).take(PAGE);
    let keys: BTreeSet<_> = page.map(|(key, _)| *key).collect();
    let Some(&last) = keys.last() else {
        return then(cx);
    };

    let sweep = move |cx: Running<'_>| {
        let marks = locked_marks(&cx);
        let expired = marks.iter().filter(|(_, mark)| mark.has_expired(cx.wall));
        let writes = expired
            .map(|(key, _)| records::remove(Mark::record_key(*key)))
            .collect();
        cx.commit(writes, move |cx| {
            let next_page: Step = Box::new(move |cx| sweep_marks(cx, Excluded(last), then));
            finish(cx, &marks, next_page)
        })
    };
    cx.lock(keys, Box::new(sweep))
}
