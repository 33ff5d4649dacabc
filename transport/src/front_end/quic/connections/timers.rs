//! The timers of a shard's connections. Each connection has one, and a sorted list shows which is due first.
//!
//! In a call, nearly every packet puts a connection's timer off. So the connection stays listed under the earlier time,
//! and is moved to its right place only when it has become the first in the list.

use super::{ConnectionKey, Connections};
use std::collections::BTreeSet;
use std::time::Instant;

/// The most connection timers that are run in one turn.
const TIMERS_MAX: usize = 256;

/// One connection's timer.
#[derive(Default)]
pub(super) struct Timer {
    due_ms: Option<u64>,
    /// The time under which the connection is listed in [`Timers`], which is never later than `due_ms`.
    listed_ms: Option<u64>,
}

/// The connections that have a timer, ordered by [`Timer::listed_ms`].
#[derive(Default)]
pub(super) struct Timers {
    listed: BTreeSet<(u64, ConnectionKey)>,
}

impl Timers {
    /// Sets a connection's timer, or stops it if `due_ms` is `None`.
    pub(super) fn set(&mut self, id: ConnectionKey, timer: &mut Timer, due_ms: Option<u64>) {
        timer.due_ms = due_ms;
        if due_ms.unwrap_or(u64::MAX) < timer.listed_ms.unwrap_or(u64::MAX) {
            self.list(id, timer);
        }
    }

    /// Makes a connection's timer due at `latest_ms`, unless it is due earlier.
    pub(super) fn bring_forward(&mut self, id: ConnectionKey, timer: &mut Timer, latest_ms: u64) {
        let due_ms = timer.due_ms.unwrap_or(u64::MAX).min(latest_ms);
        self.set(id, timer, Some(due_ms));
    }

    /// Takes a connection off the list.
    pub(super) fn remove(&mut self, id: ConnectionKey, timer: &Timer) {
        if let Some(at_ms) = timer.listed_ms {
            self.listed.remove(&(at_ms, id));
        }
    }

    /// Lists a connection under the time at which its timer is due.
    fn list(&mut self, id: ConnectionKey, timer: &mut Timer) {
        self.remove(id, timer);
        timer.listed_ms = timer.due_ms;
        if let Some(at_ms) = timer.due_ms {
            self.listed.insert((at_ms, id));
        }
    }
}

impl Connections {
    /// When there is something to do even if no packet arrives.
    pub(crate) fn next_ms(&self) -> Option<u64> {
        self.timers.listed.first().map(|(at_ms, _)| *at_ms)
    }

    /// Runs the timers that are due, up to [`TIMERS_MAX`].
    pub(crate) fn expire(&mut self, now_ms: u64) {
        for _ in 0..TIMERS_MAX {
            let Some(&(_, id)) = self.timers.listed.first().filter(|(at_ms, _)| *at_ms <= now_ms) else {
                return;
            };
            if self.relist_first_timer() {
                continue;
            }

            self.timers.listed.pop_first();
            if let Some(entry) = self.entries.get_mut(id) {
                entry.timer = Timer::default();
            }
            self.with(id, |connection| connection.handle_timeout(Instant::now()));
            self.ready.push_back(id);
        }
    }

    /// Moves the timers that have been put off away from the head of the list, so that the shard does not wake up for them.
    pub(super) fn relist_timers(&mut self) {
        for _ in 0..TIMERS_MAX {
            if !self.relist_first_timer() {
                return;
            }
        }
    }

    /// Moves the first connection in the list to its right place, if its timer has been put off. Returns whether it had
    /// been.
    fn relist_first_timer(&mut self) -> bool {
        let Some(&(_, id)) = self.timers.listed.first() else {
            return false;
        };
        let Some(entry) = self.entries.get_mut(id) else {
            return false;
        };

        let is_put_off = entry.timer.listed_ms != entry.timer.due_ms;
        if is_put_off {
            self.timers.list(id, &mut entry.timer);
        }
        is_put_off
    }
}
