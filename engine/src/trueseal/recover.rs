//! *Dropping* an inbox discards its state in memory, and deletes nothing from the store. That happens when an invariant
//! does not hold, when another node may have written the inbox, when its slot has gone, or when an import *locks* it to
//! write to it from another thread. The inbox is loaded again on its next use, and the relay goes on.
//!
//! A dropped inbox is replaced by a *stand-in*: an empty inbox that looks as if it were loading, so that new work
//! waits. The load starts once the store has answered every request for the old inbox. An earlier load could miss a
//! blob and reuse its id.

use super::inbox::Inbox;
use super::{Pending, TrueSeal};
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Effects, Now, invariant};
use drover_storage::StoreError;
use drover_wire::trueseal::Key;
use std::collections::{BTreeMap, BTreeSet};
use std::mem;

/// Why an inbox's state in memory was discarded.
#[derive(PartialEq, Eq)]
enum DropReason {
    /// The inbox's state in memory may differ from the store.
    Distrusted,
    /// The inbox's cluster slot has left this node, or changed its generation.
    SlotGone,
}

/// Tracks the inboxes whose state in memory was discarded (*dropped*), and what is left to do for them at the end of
/// the turn.
#[derive(Default)]
pub(super) struct Recovery {
    /// The inboxes whose state in memory was discarded. Each is replaced by an empty stand-in that looks as if it were
    /// loading, so that new work waits.
    dropped: BTreeMap<Key, DropReason>,
    /// The inboxes that are kept out of memory while an import writes to them from another thread.
    locked: BTreeSet<Key>,
    /// The sessions of the inboxes that were dropped in this turn.
    sessions: Vec<ConnId>,
    /// Whether an inbox has entered `dropped` or left `locked` since `recover` last ran, so that it has new work.
    is_new: bool,
    /// The broken invariants that are reported at the end of the turn.
    violations: Vec<&'static str>,
}

impl Recovery {
    pub(super) fn is_dropped(&self, key: Key) -> bool {
        self.dropped.contains_key(&key)
    }

    /// Whether the store has answered every request for the inboxes whose cluster slot has left this node.
    pub(super) fn is_settled(&self) -> bool {
        !self
            .dropped
            .values()
            .any(|reason| *reason == DropReason::SlotGone)
    }

    pub(super) fn is_due(&self) -> bool {
        self.is_new || !self.violations.is_empty()
    }

    pub(super) fn release(&mut self, key: Key) {
        self.is_new |= self.locked.remove(&key);
    }

    pub(super) fn report(&mut self, what: &'static str) {
        self.violations.push(what);
    }
}

impl TrueSeal {
    /// Forgets everything about an inbox except who waits for it. Its sessions close at the end of the turn.
    pub(super) fn distrust_inbox(&mut self, key: Key) {
        if self.recovery.is_dropped(key) {
            return;
        }
        let mut stand_in = Inbox::loading(self.slot(key));
        if let Some(old) = self.inboxes.remove(&key) {
            stand_in.waiters = Some(old.waiters.unwrap_or_default());
            self.recovery.sessions.extend(old.sessions);
        }
        self.inboxes.insert(key, stand_in);
        self.recovery.dropped.insert(key, DropReason::Distrusted);
        self.recovery.is_new = true;
    }

    /// Discards the state of an inbox for which the invariant `what` does not hold. Even its list of sessions may be
    /// wrong, so the sessions to close are searched for among all of the shard's.
    pub(super) fn drop_inbox(&mut self, key: Key, what: &'static str) {
        if self.recovery.is_dropped(key) {
            return;
        }
        self.distrust_inbox(key);
        let receivers = self.sessions.iter().filter(|(_, session)| {
            session
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.key == key)
        });
        self.recovery.sessions.extend(receivers.map(|(conn, _)| conn));
        self.recovery.report(what);
    }

    /// Discards the state of an inbox whose cluster slot has left this node or changed its generation. Pushes in the
    /// commit in flight still get that commit's outcome.
    pub(super) fn stop_inbox(&mut self, now: Now, key: Key, fx: &mut dyn Effects) {
        let Some(inbox) = self.inboxes.get_mut(&key) else {
            return;
        };
        let old = mem::replace(inbox, Inbox::loading(inbox.slot));
        self.recovery.dropped.insert(key, DropReason::SlotGone);
        self.recovery.is_new = true;
        self.turn_away(now, *old, fx);
    }

    /// Keeps an inbox out of memory, so that another thread can write to it. Its sessions close, and new work waits.
    /// Returns `false`, and does nothing, while a change or a load of the inbox is under way.
    pub(super) fn lock_inbox(&mut self, now: Now, key: Key, fx: &mut dyn Effects) -> bool {
        // Locking discards the inbox's state in memory, which a change or a load that is under way still needs.
        if self.in_use().contains(&key) {
            return false;
        }
        self.distrust_inbox(key);
        self.recovery.locked.insert(key);
        self.recover(now, fx);
        true
    }

    /// Treats a request whose answer is of the wrong kind or size as one with an unknown outcome.
    pub(super) fn unexpected_answer(&mut self, now: Now, pending: Option<Pending>, fx: &mut dyn Effects) {
        const WHAT: &str = "an answer of another shape than its request";
        let error = StoreError::Unknown;
        match pending {
            Some(Pending::Commit(pipeline)) => {
                let keys: Vec<_> = self
                    .commits
                    .in_flight(pipeline)
                    .into_iter()
                    .flatten()
                    .map(|change| change.key)
                    .collect();
                for key in &keys {
                    self.drop_inbox(*key, WHAT);
                }
                self.committed(now, pipeline, vec![Err(error); keys.len()]);
                // `drop_inbox` has reported the broken invariant already, so the report below is skipped.
                return;
            }
            Some(Pending::Load(key)) => self.head_loaded(now, key, Err(error), fx),
            Some(Pending::Page(conn, seqs)) => self.page_read(now, conn, seqs, Err(error), fx),
            Some(Pending::Sweep) => self.sweep_listed(now, Err(error)),
            // The store is never given these request ids, so there is no store request to fail.
            Some(Pending::RemotePush(..) | Pending::RemoteSweep) | None => {}
        }
        self.recovery.report(WHAT);
    }

    /// Closes the sessions of the inboxes whose state in memory was discarded, and reloads those that are ready and
    /// needed. Then passes the broken invariants that were noted to `invariant::violated`.
    pub(super) fn recover(&mut self, now: Now, fx: &mut dyn Effects) {
        self.recovery.is_new = false;
        for conn in mem::take(&mut self.recovery.sessions) {
            if self.sessions.get(conn).is_some() {
                self.close(
                    now,
                    conn,
                    CloseHow::Evict,
                    CloseReason::Shutdown,
                    Cause::TenantReloaded,
                    fx,
                );
            }
        }

        if !self.recovery.dropped.is_empty() {
            self.replace_stand_ins(now, fx);
        }

        // The violations are reported last, since that panics in a debug build.
        for what in mem::take(&mut self.recovery.violations) {
            invariant::violated(what);
        }
    }

    /// The inboxes that have a change or a load under way.
    fn in_use(&self) -> BTreeSet<Key> {
        let changes = self.commits.batches().flatten();
        let loads = self
            .pending_requests
            .values()
            .filter_map(|pending| match pending {
                Pending::Load(key) => Some(*key),
                _ => None,
            });
        changes.map(|change| change.key).chain(loads).collect()
    }

    /// Replaces each dropped inbox's empty stand-in, once it is safe to load that inbox again.
    ///
    /// A load must wait while the store still works on the old inbox, or an import writes to it, since it could miss a blob.
    /// Afterwards, the sessions and requests that wait at the stand-in move to the reloaded inbox. If this node no longer
    /// serves the inbox, they are turned away.
    fn replace_stand_ins(&mut self, now: Now, fx: &mut dyn Effects) {
        let mut in_use = self.in_use();
        in_use.extend(&self.recovery.locked);
        let unused = self.recovery.dropped.keys().filter(|key| !in_use.contains(key));
        for key in Vec::from_iter(unused.copied()) {
            self.recovery.dropped.remove(&key);
            let Some(stand_in) = self.inboxes.remove(&key) else {
                continue;
            };

            let is_wanted =
                !stand_in.sessions.is_empty() || stand_in.waiters.iter().flatten().next().is_some();
            if is_wanted && self.serves(key) {
                let inbox = self.inbox(key, fx);
                inbox.waiters = stand_in.waiters;
                inbox.sessions = stand_in.sessions;
            } else {
                self.turn_away(now, *stand_in, fx);
            }
        }
    }
}

#[cfg(test)]
mod tests;
