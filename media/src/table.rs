//! The process-wide table of call ids and their groups (docs/protocol/calls.md). Opening and closing a call take its
//! lock. Whatever happens within a call only updates its [`LastActivity`].

use crate::activity::LastActivity;
use crate::atomic_time::AtomicTime;
use crate::sources::Sources;
use crate::time::MonoTime;
use drover_wire::id::{CallId, GroupId};
use hashbrown::HashMap;
use std::collections::BTreeSet;
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

/// The ids of one shard's calls that were dropped for being idle. Any shard adds to them, and that shard takes them.
#[derive(Clone, Debug, Default)]
pub(crate) struct DroppedCalls(Arc<Mutex<Vec<CallId>>>);

impl DroppedCalls {
    fn lock(&self) -> MutexGuard<'_, Vec<CallId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn take(&self) -> Vec<CallId> {
        mem::take(&mut self.lock())
    }
}

/// A call's entry in the table.
#[derive(Debug)]
struct CallEntry {
    group: GroupId,
    life: Arc<LastActivity>,
    /// The time under which the call is listed in `Entries::checks`.
    check_at: MonoTime,
    dropped: DroppedCalls,
}

#[derive(Debug, Default)]
struct Entries {
    by_id: HashMap<CallId, CallEntry>,
    /// The earliest time at which each call may be idle. A call that is not is listed again.
    checks: BTreeSet<(MonoTime, CallId)>,
}

/// The open call ids of all shards.
#[derive(Debug, Default)]
pub struct CallTable {
    calls: Mutex<Entries>,
    /// No call is idle before this time. It is written under the lock, and read without.
    next_check: AtomicTime,
    pub(crate) sources: Sources,
    is_uncapped: AtomicBool,
}

impl CallTable {
    /// For experiments: from now on a call takes any number of participants, and a sender's MEDIA is forwarded even if
    /// it exceeds the rate limits. A relay that is bound afterwards also bounds a recipient's queue by bytes, for video.
    pub fn lift_caps(&self) {
        self.is_uncapped.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::lift_caps`] was called.
    pub fn is_uncapped(&self) -> bool {
        self.is_uncapped.load(Ordering::Relaxed)
    }

    fn calls(&self) -> MutexGuard<'_, Entries> {
        // No change can be left half done, so a poisoned table is still consistent.
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of open calls.
    pub fn open(&self) -> usize {
        self.calls().by_id.len()
    }

    /// Drops the idle calls of all shards. If the lock is taken, this does not wait but leaves them to the next join.
    pub(crate) fn try_drop_idle(&self, now: MonoTime) {
        if now < self.next_check.load() {
            return;
        }
        match self.calls.try_lock() {
            Ok(mut calls) => self.drop_idle(&mut calls, now),
            Err(TryLockError::Poisoned(calls)) => self.drop_idle(&mut calls.into_inner(), now),
            Err(TryLockError::WouldBlock) => {}
        }
    }

    fn drop_idle(&self, calls: &mut Entries, now: MonoTime) {
        while let Some(&(check_at, call_id)) = calls.checks.first()
            && check_at <= now
        {
            calls.checks.pop_first();
            let Some(entry) = calls.by_id.get_mut(&call_id) else {
                continue;
            };

            if entry.life.drop_if_idle(now) {
                entry.dropped.lock().push(call_id);
                calls.by_id.remove(&call_id);
            } else {
                entry.check_at = entry.life.idle_at();
                calls.checks.insert((entry.check_at, call_id));
            }
        }

        let next_check = calls
            .checks
            .first()
            .map_or(MonoTime::MAX, |(check_at, _)| *check_at);
        self.next_check.store(next_check);
    }

    /// Opens a call that its group's shard does not have, unless the id is taken or `may_open` refuses. That function is
    /// given the number of open calls. If the call is ever dropped for being idle, its id is added to `dropped`.
    ///
    /// Returns `None` if another group has a call with this id.
    pub(crate) fn insert<E>(
        &self,
        now: MonoTime,
        call_id: CallId,
        group: GroupId,
        dropped: &DroppedCalls,
        may_open: impl FnOnce(usize) -> Result<(), E>,
    ) -> Result<Option<Arc<LastActivity>>, E> {
        let mut calls = self.calls();
        self.drop_idle(&mut calls, now);
        if let Some(entry) = calls.by_id.get(&call_id) {
            debug_assert!(entry.group != group, "a call of a group is on the group's shard");
            return Ok(None);
        }
        may_open(calls.by_id.len())?;

        let life = Arc::new(LastActivity::new(now));
        let check_at = life.idle_at();
        let entry = CallEntry {
            group,
            life: life.clone(),
            check_at,
            dropped: dropped.clone(),
        };
        calls.by_id.insert(call_id, entry);
        calls.checks.insert((check_at, call_id));
        self.next_check.store_if_earlier(check_at);
        Ok(Some(life))
    }

    /// Whether the id is taken by another group's call.
    pub(crate) fn belongs_to_other_group(&self, call_id: CallId, group: GroupId) -> bool {
        self.calls()
            .by_id
            .get(&call_id)
            .is_some_and(|entry| entry.group != group)
    }

    /// Removes the call that `life` belongs to. A newer call that has reused the id is kept.
    pub(crate) fn close(&self, call_id: CallId, life: &Arc<LastActivity>) {
        let Entries { by_id, checks } = &mut *self.calls();
        if let Some(entry) = by_id.get(&call_id)
            && Arc::ptr_eq(&entry.life, life)
        {
            checks.remove(&(entry.check_at, call_id));
            by_id.remove(&call_id);
        }
    }

    /// Whether a participant is connected from `source`, and its call has had a MEDIA frame in the last two seconds.
    pub fn has_media_at(&self, source: &str, now: MonoTime) -> bool {
        self.sources.has_media_at(source, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::IDLE_MS;
    use crate::{Calls, Participant};
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    #[test]
    fn nothing_within_an_open_call_waits_for_the_table() {
        let table = Arc::new(CallTable::default());
        let call_id = CallId([1; 16]);
        let group = GroupId([1; 32]);
        let who = |id: u8| Participant { id, hears: true };
        let mut calls = Calls::new(table.clone());
        calls.join(MonoTime::ZERO, call_id, group, who(1), 8).unwrap();

        let locked = table.calls();
        let (done, is_done) = mpsc::channel();
        let shard = thread::spawn(move || {
            for now in [1, IDLE_MS].map(MonoTime::from_ms) {
                calls.join(now, call_id, group, who(1), 8).unwrap();
                calls.join(now, call_id, group, who(2), 8).unwrap();
                calls.leave(now, call_id, group, 2).unwrap();
            }
            done.send(()).unwrap();
            calls.gone(1);
        });
        is_done.recv_timeout(Duration::from_secs(60)).unwrap();

        drop(locked);
        shard.join().unwrap();
        assert!(
            table.calls().checks.is_empty(),
            "a closed call leaves nothing behind"
        );
    }
}
