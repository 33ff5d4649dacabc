//! The timers of a shard's connections. Each connection has one, and a sorted list shows which is due first.
//!
//! In a call, nearly every packet puts a connection's timer off. So the connection stays listed under the earlier time,
//! and is moved to its right place only when it has become the first in the list.

use super::{ConnectionKey, Connections};
use drover_media::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Instant;

/// The most connection timers that are run in one turn.
const TIMERS_MAX: usize = 256;

/// One connection's timer.
#[derive(Default)]
pub(super) struct Timer {
    due_at: Option<MonoTime>,
    /// The time under which the connection is listed in [`Timers`], which is never later than `due_at`.
    listed_at: Option<MonoTime>,
}

/// The connections that have a timer, ordered by [`Timer::listed_at`].
#[derive(Default)]
pub(super) struct Timers {
    listed: BTreeSet<(MonoTime, ConnectionKey)>,
}

impl Timers {
    /// Sets a connection's timer, or stops it if `due_at` is `None`.
    pub(super) fn set(&mut self, id: ConnectionKey, timer: &mut Timer, due_at: Option<MonoTime>) {
        timer.due_at = due_at;
        if due_at.unwrap_or(MonoTime::MAX) < timer.listed_at.unwrap_or(MonoTime::MAX) {
            self.list(id, timer);
        }
    }

    /// Makes a connection's timer due at `latest`, unless it is due earlier.
    pub(super) fn bring_forward(&mut self, id: ConnectionKey, timer: &mut Timer, latest: MonoTime) {
        let due_at = timer.due_at.unwrap_or(MonoTime::MAX).min(latest);
        self.set(id, timer, Some(due_at));
    }

    /// Takes a connection off the list.
    pub(super) fn remove(&mut self, id: ConnectionKey, timer: &Timer) {
        if let Some(at) = timer.listed_at {
            self.listed.remove(&(at, id));
        }
    }

    /// Lists a connection under the time at which its timer is due.
    fn list(&mut self, id: ConnectionKey, timer: &mut Timer) {
        self.remove(id, timer);
        timer.listed_at = timer.due_at;
        if let Some(at) = timer.due_at {
            self.listed.insert((at, id));
        }
    }
}

impl Connections {
    /// When there is something to do even if no packet arrives.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        self.timers.listed.first().map(|(at, _)| *at)
    }

    /// Runs the timers that are due, up to [`TIMERS_MAX`].
    pub(crate) fn expire(&mut self, now: MonoTime) {
        for _ in 0..TIMERS_MAX {
            let Some(&(_, id)) = self.timers.listed.first().filter(|(at, _)| *at <= now) else {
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

        let is_put_off = entry.timer.listed_at != entry.timer.due_at;
        if is_put_off {
            self.timers.list(id, &mut entry.timer);
        }
        is_put_off
    }
}
