//! The schedule of a sweep over all stored realms of a protocol, which visits each to delete what has expired.
//!
//! One shard in the cluster, the *lister*, lists the realms' names from the store, a page at a time: shard 0 of the
//! node that serves the first cluster slot. It posts to each shard of its own node a *share*, which is the names on the
//! page that the shard owns. For every other name it sends an RPC to the node that owns it. The next page
//! is listed once all have reported.

use super::{Now, Placement};
use drover_media::time::MonoTime;
use drover_storage::Generation;
use drover_storage::cluster::{Owner, Slot};

/// The index of the shard that lists the stored realms for a sweep.
pub(crate) const LISTER: usize = 0;
/// The most sweep requests to other nodes that may be in flight. Each makes another node load one realm.
const CALLS_MAX: usize = 16;
/// A node that takes over the first cluster slot, and with it the listing, starts a sweep after at most this long. It
/// does not start at once, because its clients are reconnecting.
const TAKEOVER_PAUSE_MS: u64 = 300_000;

/// The progress of a sweep over all stored realms. `Name` identifies a realm, and `Cursor` a position in the store's
/// listing.
pub(crate) struct Lister<Name, Cursor> {
    /// Whether this is the shard with the index [`LISTER`], and its node is not shutting down.
    is_lister: bool,
    /// Whether this shard lists realms at present. In a cluster, its node must serve the first slot, and must have
    /// renewed its lease in time (`Placement::is_lapsed`).
    is_active: bool,
    /// The generation under which the node serves the first cluster slot, whose owner does the listing. A change
    /// restarts the listing. It is set only on a shared store.
    generation: Option<Generation>,
    interval_ms: u64,
    /// When the next page is to be listed, on the monotonic clock.
    due_at: MonoTime,
    /// The position in the store's listing after which the next page starts. `None` starts a new sweep.
    after: Option<Cursor>,
    /// The number of unanswered requests within this node: 1 while the store lists a page of realm names, and then one
    /// for each shard that has not finished visiting its share of them.
    local: usize,
    /// The realms of the current page that belong to other nodes, and whose owners have not been asked to sweep them
    /// yet.
    remote: Vec<Name>,
    /// The number of unanswered requests that ask another node to sweep one of its realms.
    calls: usize,
}

impl<Name, Cursor> Lister<Name, Cursor> {
    /// The state of the shard with this index. On the embedded store, the first sweep starts at `first_at`. In a
    /// cluster, `placed` schedules it instead.
    pub(crate) fn new(shard: usize, first_at: MonoTime, interval_ms: u64) -> Self {
        Self {
            is_lister: shard == LISTER,
            is_active: shard == LISTER,
            generation: None,
            interval_ms,
            due_at: first_at,
            after: None,
            local: 0,
            remote: Vec::new(),
            calls: 0,
        }
    }

    /// Updates whether this shard lists the stored realms, which is the task of the node that serves the first cluster
    /// slot. When that slot changes hands, the listing starts over. While the node's lease is overdue, it only pauses.
    pub(crate) fn placed(&mut self, now: Now, placement: &Placement) {
        let generation = match placement.owner_of(|| Slot::FIRST) {
            Owner::Here(generation) if self.is_lister => Some(generation),
            _ => None,
        };
        self.is_active = generation.is_some() && !placement.is_lapsed();

        if std::mem::replace(&mut self.generation, generation) != generation {
            self.remote.clear();
            self.after = None;
            self.due_at = now.mono + self.interval_ms.min(TAKEOVER_PAUSE_MS);
        }
    }

    /// Stops the sweep for good, because the node shuts down.
    pub(crate) fn stop(&mut self) {
        self.is_lister = false;
        self.is_active = false;
    }

    /// The time at which [`Self::next_page`] or [`Self::next_rpc`] has work, if any is scheduled.
    pub(crate) fn next_due(&self) -> Option<MonoTime> {
        if !self.is_active {
            return None;
        }

        if self.remote.is_empty() {
            let is_page_done = self.local + self.calls == 0;
            is_page_done.then_some(self.due_at)
        } else {
            (self.calls < CALLS_MAX).then_some(MonoTime::ZERO)
        }
    }

    /// If a page is to be listed now, returns the cursor after which it starts, which is `None` for the first page.
    /// [`Self::listed`] takes the result.
    pub(crate) fn next_page(&mut self, now: Now) -> Option<Option<Cursor>> {
        let at = self.next_due()?;
        if at > now.mono || !self.remote.is_empty() {
            return None;
        }

        self.local += 1;
        Some(self.after.take())
    }

    /// Records that a page has been listed. `after` is where the next page starts, if there is one. `shares` is the
    /// number of this node's shards that were given realms to visit, and `remote` holds the realms that other nodes
    /// own.
    pub(crate) fn listed(&mut self, now: Now, after: Option<Cursor>, shares: usize, remote: Vec<Name>) {
        self.after = after;
        self.remote = remote;
        self.local += shares;

        // `local` has also counted the store's request for this page, which has now been answered.
        self.share_done(now);
    }

    /// A realm whose owning node is to be asked now to sweep it. Call [`Self::rpc_done`] when that request has ended.
    pub(crate) fn next_rpc(&mut self) -> Option<Name> {
        if !self.is_active || self.calls >= CALLS_MAX {
            return None;
        }

        let name = self.remote.pop()?;
        self.calls += 1;
        Some(name)
    }

    /// Records that a shard has visited its share of the current page's realms.
    pub(crate) fn share_done(&mut self, now: Now) {
        self.local -= 1;
        self.schedule(now);
    }

    /// Records that a sweep request to another node has ended. If it failed, its realm waits for the next sweep.
    pub(crate) fn rpc_done(&mut self, now: Now) {
        self.calls -= 1;
        self.schedule(now);
    }

    /// Schedules the next page: at once within a sweep, and after the interval once the sweep has ended.
    fn schedule(&mut self, now: Now) {
        let pause_ms = if self.after.is_some() { 0 } else { self.interval_ms };
        self.due_at = now.mono + pause_ms;
    }
}
