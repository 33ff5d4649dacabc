//! The process-wide table of call ids and their groups (docs/protocol/calls.md). Joins and leaves take its lock; MEDIA
//! only updates [`LastActivity`].

use crate::limits::IDLE_MS;
use drover_wire::id::{CallId, GroupId};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The value of [`LastActivity`] for a call that was dropped for being idle.
const DROPPED: u64 = u64::MAX;

/// The time of a call's last activity, in monotonic ms. Only the call's own shard refreshes it. Any shard that handles
/// a join drops an idle call by replacing the time with `DROPPED`, after which the call accepts no frame.
#[derive(Debug)]
pub(crate) struct LastActivity(AtomicU64);

impl LastActivity {
    /// Records activity. Returns `false` if the call has been dropped.
    #[inline]
    pub(crate) fn refresh(&self, mono_ms: u64) -> bool {
        let seen = self.0.load(Ordering::Relaxed);
        if seen == mono_ms {
            return true;
        }

        // The exchange needs no retry: only this shard refreshes the call, so the value can have changed since the load
        // only to `DROPPED`.
        seen != DROPPED
            && (self.0)
                .compare_exchange(seen, mono_ms, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }

    pub(crate) fn is_dropped(&self) -> bool {
        self.0.load(Ordering::Relaxed) == DROPPED
    }

    /// Whether the call has been dropped, or has been idle for so long that the next join of any call would drop it.
    pub(crate) fn is_idle(&self, mono_ms: u64) -> bool {
        let seen = self.0.load(Ordering::Relaxed);
        seen == DROPPED || mono_ms.saturating_sub(seen) >= IDLE_MS
    }

    /// Marks the call as dropped if it has been idle for [`IDLE_MS`]. Returns whether it did so.
    fn drop_if_idle(&self, mono_ms: u64) -> bool {
        let seen = self.0.load(Ordering::Relaxed);
        mono_ms.saturating_sub(seen) >= IDLE_MS
            && (self.0)
                .compare_exchange(seen, DROPPED, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }
}

/// A call's entry in the table.
#[derive(Debug)]
struct CallEntry {
    group: GroupId,
    life: Arc<LastActivity>,
}

/// The result of looking up a call id during a join.
#[derive(Debug)]
pub(crate) enum Lookup {
    /// The id belongs to another group's call.
    OtherGroup,
    /// The call exists.
    Open,
    /// The call did not exist and has now been opened.
    Opened(Arc<LastActivity>),
}

/// The open call ids of all shards.
#[derive(Debug, Default)]
pub struct CallTable {
    calls: Mutex<HashMap<CallId, CallEntry>>,
    is_uncapped: AtomicBool,
}

impl CallTable {
    /// For experiments: from now on a call takes any number of participants, and a sender's MEDIA is forwarded even if
    /// it exceeds the rate limits.
    pub fn lift_caps(&self) {
        self.is_uncapped.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::lift_caps`] was called.
    pub fn is_uncapped(&self) -> bool {
        self.is_uncapped.load(Ordering::Relaxed)
    }

    fn calls(&self) -> MutexGuard<'_, HashMap<CallId, CallEntry>> {
        // Every change is a single insertion or removal, so a poisoned map is still consistent.
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of open calls.
    pub fn open(&self) -> usize {
        self.calls().len()
    }

    /// Does the part of joining a call that concerns all shards, under one lock: drops idle calls and looks up
    /// `call_id`. If the id is free, calls `may_open` with the number of open calls, and opens the call unless that
    /// returns an error.
    pub(crate) fn join<R>(
        &self,
        mono_ms: u64,
        call_id: CallId,
        group: GroupId,
        may_open: impl FnOnce(usize) -> Result<(), R>,
    ) -> Result<Lookup, R> {
        let mut calls = self.calls();
        calls.retain(|_, entry| !entry.life.drop_if_idle(mono_ms));

        let open = calls.len();
        match calls.entry(call_id) {
            Entry::Occupied(entry) if entry.get().group == group => Ok(Lookup::Open),
            Entry::Occupied(_) => Ok(Lookup::OtherGroup),
            Entry::Vacant(vacant) => {
                may_open(open)?;
                let life = Arc::new(LastActivity(AtomicU64::new(mono_ms)));
                vacant.insert(CallEntry {
                    group,
                    life: life.clone(),
                });
                Ok(Lookup::Opened(life))
            }
        }
    }

    /// Whether the id is taken by another group's call.
    pub(crate) fn belongs_to_other_group(&self, call_id: CallId, group: GroupId) -> bool {
        self.calls()
            .get(&call_id)
            .is_some_and(|entry| entry.group != group)
    }

    /// Removes the call that `life` belongs to. A newer call that has reused the id is kept.
    pub(crate) fn close(&self, call_id: CallId, life: &Arc<LastActivity>) {
        if let Entry::Occupied(entry) = self.calls().entry(call_id)
            && Arc::ptr_eq(&entry.get().life, life)
        {
            entry.remove();
        }
    }
}

/// The items that the crate's `internal` module exports. In this public module itself they would be promised.
pub(crate) mod internal {
    use super::*;

    /// The methods of [`CallTable`] that are not promised.
    pub trait CallTableExt {
        /// Whether one of the open calls belongs to `group`.
        fn has_call_in(&self, group: GroupId) -> bool;
    }

    impl CallTableExt for CallTable {
        fn has_call_in(&self, group: GroupId) -> bool {
            self.calls().values().any(|entry| entry.group == group)
        }
    }
}
