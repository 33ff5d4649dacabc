//! Inboxes are loaded on first use and unloaded when idle, so memory follows the traffic and not the store.

use super::commit::{RETRY_MS, change};
use super::inbox::{Inbox, Waiter};
use super::index::stream;
use super::placement::realm_of;
use super::push::RefusedPush;
use super::{Pending, Timer, TrueSeal};
use crate::core::{Cause, CloseHow, CloseReason, Effects, Now, PipelineId, Request};
use drover_media::time::MonoTime;
use drover_storage::cluster::Slot;
use drover_storage::log::IndexEntry;
use drover_storage::{Generation, StoreError};
use drover_wire::trueseal::{Key, Reason};

const INDEX_PAGE: usize = 4096;

impl TrueSeal {
    /// Returns the inbox, and starts loading it if it is not in memory. This node must own the inbox's cluster slot.
    pub(super) fn inbox(&mut self, key: Key, fx: &mut dyn Effects) -> &mut Inbox {
        self.inboxes.entry(key).or_insert_with(|| {
            // On the embedded store no other node can have written the inbox, so reading its head is enough. Only a
            // shared store needs `Take`, which shuts out a former owner's writes and requires the realm's name.
            let mut slot = Slot::FIRST;
            let mut request = Request::Head(stream(key));
            if self.placement.is_shared() {
                let realm = realm_of(key);
                slot = Slot::of(&realm);
                let generation = Self::generation(&self.placement, slot);
                debug_assert!(generation.is_some(), "an inbox of another node is loaded");
                request = Request::Take(realm, stream(key), generation.unwrap_or(Generation::FIRST));
            }
            self.pending_requests.request(Pending::Load(key), request, fx);
            Inbox::loading(slot)
        })
    }

    pub(super) fn is_loaded(&self, key: Key) -> bool {
        self.inboxes.get(&key).is_some_and(|inbox| inbox.is_loaded())
    }

    /// Keeps `waiter` until the inbox is loaded, and starts the load if necessary. The inbox must not be loaded yet.
    pub(super) fn wait(&mut self, key: Key, waiter: Waiter, fx: &mut dyn Effects) {
        self.inbox(key, fx)
            .waiters
            .as_mut()
            .expect("the inbox is loading")
            .push(waiter);
    }

    pub(super) fn head_loaded(
        &mut self,
        now: Now,
        key: Key,
        head: Result<Option<u64>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        match head {
            Ok(Some(head)) => {
                let inbox = self.inbox(key, fx);
                inbox.head = head;
                inbox.durable = head;
                self.read_index(key, 0, fx);
            }
            Ok(None) => self.loaded(now, key, fx),
            Err(error) => self.load_failed(now, key, error, fx),
        }
    }

    fn read_index(&mut self, key: Key, from: u64, fx: &mut dyn Effects) {
        self.pending_requests.request(
            Pending::Load(key),
            Request::Index {
                stream: stream(key),
                from,
                max: INDEX_PAGE,
            },
            fx,
        );
    }

    /// Takes a page of an inbox's index, and reads the next one or finishes the load.
    pub(super) fn index_loaded(
        &mut self,
        now: Now,
        key: Key,
        page: Result<Vec<IndexEntry>, StoreError>,
        fx: &mut dyn Effects,
    ) {
        let page = match page {
            Ok(page) => page,
            Err(error) => {
                self.load_failed(now, key, error, fx);
                return;
            }
        };

        let Inbox { index, head, .. } = self.inbox(key, fx);
        if page
            .first()
            .is_some_and(|entry| (entry.seq, entry.id) == super::transfer::UNFINISHED)
        {
            // An import writes this marker first and deletes it last, so it has crashed. A commit deletes its blobs.
            index.deletions.push(0..=*head);
            self.loaded(now, key, fx);
            return;
        }

        for entry in &page {
            index.push(entry.into());
        }
        // A full page may be followed by another.
        match page.get(INDEX_PAGE - 1) {
            Some(last) => self.read_index(key, last.seq + 1, fx),
            None => self.loaded(now, key, fx),
        }
    }

    /// Marks the inbox as loaded, and serves what has waited for it.
    fn loaded(&mut self, now: Now, key: Key, fx: &mut dyn Effects) {
        let mut visits = Vec::new();
        for waiter in self.inbox(key, fx).waiters.take().into_iter().flatten() {
            match waiter {
                Waiter::Push(push) => self.admit(now, push, fx),
                Waiter::Ack(id) => self.acknowledge(key, id, fx),
                Waiter::Sweep(caller) => visits.push(caller),
            }
        }

        self.notify(key, &[]);
        self.maintain(now, key);
        for caller in visits {
            self.visited(now, caller, fx);
        }
    }

    fn load_failed(&mut self, now: Now, key: Key, error: StoreError, fx: &mut dyn Effects) {
        self.store_failed(now, error);
        if let Some(inbox) = self.inboxes.remove(&key) {
            self.turn_away(now, *inbox, fx);
        }
    }

    /// Closes the sessions of an inbox that has been removed from `inboxes`, and refuses what waited for it.
    pub(super) fn turn_away(&mut self, now: Now, inbox: Inbox, fx: &mut dyn Effects) {
        for conn in inbox.sessions {
            self.close(
                now,
                conn,
                CloseHow::Evict,
                CloseReason::Shutdown,
                Cause::StoreUnavailable,
                fx,
            );
        }
        for waiter in inbox.waiters.into_iter().flatten() {
            match waiter {
                Waiter::Push(push) => self.answer(
                    push.origin,
                    Err(RefusedPush::new(Reason::UNAVAILABLE, Cause::StoreUnavailable)),
                ),
                // The acknowledgement is dropped, so its blob will be delivered again.
                Waiter::Ack(_) => {}
                Waiter::Sweep(caller) => self.visited(now, caller, fx),
            }
        }
    }

    pub(super) fn inbox_due(&mut self, now: Now, at: MonoTime, key: Key) {
        if let Some(inbox) = self.inboxes.get_mut(&key)
            && inbox.armed_at.take_if(|armed| *armed == at).is_some()
        {
            self.maintain(now, key);
        }
    }

    /// Deletes what has expired, retries deletions, and unloads the inbox if nothing needs it.
    pub(super) fn maintain(&mut self, now: Now, key: Key) {
        let Some(inbox) = self.inboxes.get_mut(&key).filter(|inbox| inbox.waiters.is_none()) else {
            return;
        };

        self.metrics.expired.add(inbox.index.expire(now.wall));
        if !inbox.index.deletions.is_empty() {
            change(&mut self.commits, &self.placement, key, inbox);
        }

        if !inbox.sessions.is_empty() {
            return;
        }
        let until = inbox.needed_until();
        if until <= now.mono && inbox.batch <= self.commits.done(PipelineId::of(key, &self.placement)) {
            self.inboxes.remove(&key);
        } else {
            self.timers.arm(
                &mut inbox.armed_at,
                until.max(now.mono + RETRY_MS),
                Timer::Inbox(key),
            );
        }
    }
}
