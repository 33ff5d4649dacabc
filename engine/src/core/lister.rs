//! The schedule of a sweep over all stored realms of a protocol.
//!
//! One shard in the cluster lists the names, a page at a time: shard 0 of the node that serves the first slot. It mails
//! each shard of its own node a share of the page, and calls the owner of every other name. The next page is listed once
//! all have reported.

use super::{Now, Placement};
use drover_storage::Generation;
use drover_storage::cluster::{Owner, Slot};

/// The index of the shard that lists.
pub(crate) const LISTER: usize = 0;
/// The most calls in flight. Each makes another node load one realm.
const CALLS_MAX: usize = 16;
/// A node that takes over starts a sweep after at most this long. Not at once, because its clients are reconnecting.
const TAKEOVER_PAUSE_MS: u64 = 300_000;

/// A sweep's position. `Name` identifies a realm, and `Cursor` a place in the store's listing.
pub(crate) struct Lister<Name, Cursor> {
    /// Whether this is the shard with the index [`LISTER`], and its node is not shutting down.
    is_lister: bool,
    /// Whether this shard lists at present. On a shared store, its node must serve the first slot and not have lapsed.
    is_active: bool,
    /// The generation under which the node serves the first slot. It is set only on a shared store.
    generation: Option<Generation>,
    interval_ms: u64,
    /// When the next page is to be listed, on the monotonic clock.
    due_ms: u64,
    /// The place after which the next page starts. `None` starts a new sweep.
    after: Option<Cursor>,
    /// The number of unanswered requests on this node: the listing of a page, or the shards' shares of it.
    local: usize,
    /// Names of the page that other nodes have not been asked about.
    remote: Vec<Name>,
    /// The number of calls in flight.
    calls: usize,
}

impl<Name, Cursor> Lister<Name, Cursor> {
    /// The state of the shard with this index. On the embedded store, the first sweep starts at `first_ms`.
    pub(crate) fn new(shard: usize, first_ms: u64, interval_ms: u64) -> Self {
        Self {
            is_lister: shard == LISTER,
            is_active: shard == LISTER,
            generation: None,
            interval_ms,
            due_ms: first_ms,
            after: None,
            local: 0,
            remote: Vec::new(),
            calls: 0,
        }
    }

    /// Follows the first slot. Its new owner starts the listing over, and a lapse only pauses it.
    pub(crate) fn placed(&mut self, now: Now, placement: &Placement) {
        let generation = match placement.owner_of(|| Slot::FIRST) {
            Owner::Here(generation) if self.is_lister => Some(generation),
            _ => None,
        };
        self.is_active = generation.is_some() && !placement.is_lapsed();

        if std::mem::replace(&mut self.generation, generation) != generation {
            self.remote.clear();
            self.after = None;
            self.due_ms = now.mono_ms + self.interval_ms.min(TAKEOVER_PAUSE_MS);
        }
    }

    /// Stops the sweep for good, because the node shuts down.
    pub(crate) fn stop(&mut self) {
        self.is_lister = false;
        self.is_active = false;
    }

    /// The time at which [`Self::next_page`] or [`Self::next_call`] has work, if any is scheduled.
    pub(crate) fn next_ms(&self) -> Option<u64> {
        if !self.is_active {
            return None;
        }

        if self.remote.is_empty() {
            let is_page_done = self.local + self.calls == 0;
            is_page_done.then_some(self.due_ms)
        } else {
            (self.calls < CALLS_MAX).then_some(0)
        }
    }

    /// If a page is to be listed now, returns the cursor after which it starts, which is `None` for the first page.
    /// [`Self::listed`] takes the result.
    pub(crate) fn next_page(&mut self, now: Now) -> Option<Option<Cursor>> {
        let at_ms = self.next_ms()?;
        if at_ms > now.mono_ms || !self.remote.is_empty() {
            return None;
        }

        self.local += 1;
        Some(self.after.take())
    }

    /// Takes a page: where the next one starts if there is one, how many shares were mailed, and the other nodes' names.
    pub(crate) fn listed(&mut self, now: Now, after: Option<Cursor>, shares: usize, remote: Vec<Name>) {
        self.after = after;
        self.remote = remote;
        self.local += shares;
        // The listing itself was counted like a share.
        self.share_done(now);
    }

    /// A name whose owner is to be called now. [`Self::call_done`] takes the outcome.
    pub(crate) fn next_call(&mut self) -> Option<Name> {
        if !self.is_active || self.calls >= CALLS_MAX {
            return None;
        }

        let name = self.remote.pop()?;
        self.calls += 1;
        Some(name)
    }

    /// A shard has visited its share.
    pub(crate) fn share_done(&mut self, now: Now) {
        self.local -= 1;
        self.schedule(now);
    }

    /// A call has ended. If it failed, its realm waits for the next sweep.
    pub(crate) fn call_done(&mut self, now: Now) {
        self.calls -= 1;
        self.schedule(now);
    }

    /// Schedules the next page: at once within a sweep, and after the interval once the sweep has ended.
    fn schedule(&mut self, now: Now) {
        let pause_ms = if self.after.is_some() { 0 } else { self.interval_ms };
        self.due_ms = now.mono_ms + pause_ms;
    }
}
