//! The sweep loads each stored inbox in turn, which deletes its expired blobs. The [`Lister`] lists the inboxes a page
//! at a time, and posts to each shard those that it owns (its *share*). The shard visits them a few at a time.

use super::inbox::Waiter;
use super::{Config, Pending, TrueSeal};
use crate::core::lister::{LISTER, Lister};
use crate::core::{Caller, Effects, Now, Request};
use drover_media::time::MonoTime;
use drover_storage::StoreError;
use drover_storage::stream::{Kind, Listed, Stream};
use drover_wire::trueseal::Key;

/// On the embedded store the first sweep starts this early, so that a relay that restarts often still sweeps.
const FIRST_SWEEP_MS: u64 = 60_000;
const LIST_PAGE: usize = 256;
/// The most inboxes that a shard loads at once. Waking the store's thread and the shard costs more than reading a small
/// inbox, and loads that run together share that cost.
const VISITS_MAX: usize = 32;

/// What shards tell each other about a sweep.
pub(super) enum SweepNote {
    /// Inboxes that the receiving shard is to check for expired blobs. They come from one page of the store's listing.
    Share(Vec<Key>),
    /// The sending shard has visited all inboxes that it was given.
    Done,
}

/// One shard's progress in the sweep for expired blobs.
pub(super) struct Sweep {
    pub(super) lister: Lister<Key, Stream>,
    /// The inboxes that this shard was given for the sweep, and has yet to visit.
    inboxes: Vec<Key>,
    /// The number of inboxes that were taken from `inboxes` and are still being loaded.
    visits: usize,
}

impl Sweep {
    pub(super) fn new(shard: usize, config: &Config) -> Self {
        let interval_ms = config.reap_interval_ms;
        Self {
            lister: Lister::new(
                shard,
                MonoTime::from_ms(interval_ms.min(FIRST_SWEEP_MS)),
                interval_ms,
            ),
            inboxes: Vec::new(),
            visits: 0,
        }
    }
}

impl TrueSeal {
    /// Lists the next page of stored inboxes if that is due. Then asks other nodes to sweep the listed inboxes that
    /// they own, as far as the lister allows further RPCs.
    pub(super) fn advance_listing(&mut self, now: Now, fx: &mut dyn Effects) {
        if let Some(after) = self.sweep.lister.next_page(now) {
            let request = Request::Streams {
                kind: Kind::INBOX,
                after,
                max: LIST_PAGE,
            };
            self.pending_requests.request(Pending::Sweep, request, fx);
        }
        while let Some(key) = self.sweep.lister.next_rpc() {
            self.call_sweep(key, fx);
        }
    }

    /// Divides a page of the listing among the shards and the other nodes. A failure ends this sweep.
    pub(super) fn sweep_listed(&mut self, now: Now, page: Result<Vec<Listed>, StoreError>) {
        if let Err(error) = &page {
            self.store_failed(now, *error);
        }
        // A failure is treated as an empty page, which is the last one.
        let page = page.unwrap_or_default();

        let mut shares = vec![Vec::new(); self.config.shards];
        let mut remote = Vec::new();
        for listed in page.iter().filter(|listed| !listed.is_empty) {
            let key = Key(listed.stream.key);
            if self.owns(key) {
                shares[self.config.shard_of(key)].push(key);
            } else {
                remote.push(key);
            }
        }

        // The lister waits for a `SweepNote::Done` from each shard that gets a share.
        let mut shards_told = 0;
        for (message, share) in self.outgoing.iter_mut().zip(shares) {
            if !share.is_empty() {
                shards_told += 1;
                message.sweep.push(SweepNote::Share(share));
            }
        }

        // Only a full page can be followed by another.
        let after = page.get(LIST_PAGE - 1).map(|last| last.stream);
        self.sweep.lister.listed(now, after, shards_told, remote);
    }

    pub(super) fn sweep_note(&mut self, now: Now, note: SweepNote, fx: &mut dyn Effects) {
        match note {
            SweepNote::Share(inboxes) => {
                self.sweep.inboxes = inboxes;
                self.continue_share(now, fx);
            }
            SweepNote::Done => self.sweep.lister.share_done(now),
        }
    }

    /// Deletes an inbox's expired blobs, loading the inbox if necessary. `caller` is the node that asked for this, or
    /// `None` for this node's own sweep. Returns whether the visit is over; otherwise [`Self::visited`] is called after
    /// the load.
    pub(super) fn visit(&mut self, now: Now, key: Key, caller: Option<Caller>, fx: &mut dyn Effects) -> bool {
        if self.draining || !self.serves(key) {
            return true;
        }
        let is_loaded = self.is_loaded(key);
        if is_loaded {
            self.maintain(now, key);
        } else {
            self.wait(key, Waiter::Sweep(caller), fx);
        }
        is_loaded
    }

    pub(super) fn visited(&mut self, now: Now, caller: Option<Caller>, fx: &mut dyn Effects) {
        match caller {
            Some(caller) => self.replies.push((caller, Ok(()))),
            None => {
                self.sweep.visits -= 1;
                self.continue_share(now, fx);
            }
        }
    }

    fn continue_share(&mut self, now: Now, fx: &mut dyn Effects) {
        while self.sweep.visits < VISITS_MAX
            && let Some(key) = self.sweep.inboxes.pop()
        {
            let is_over = self.visit(now, key, None, fx);
            if !is_over {
                self.sweep.visits += 1;
            }
        }
        if self.sweep.visits == 0 {
            self.outgoing[LISTER].sweep.push(SweepNote::Done);
        }
    }
}
