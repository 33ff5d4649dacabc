//! The host's state, its starts and its clocks.

mod clients;
mod nodes;
mod requests;
mod turn;

pub use requests::{Hold, StoreUse};

use crate::conn::Phase;
use crate::outside::Outside;
use crate::store::Store;
use drover_engine::{Event, Now, Rules, Shard};
use drover_engine::{MonoTime, WallTime};
use std::collections::HashSet;
use std::sync::Arc;

/// The wall clock when a host begins.
pub const EPOCH: WallTime = WallTime::from_ms(EPOCH_MS);
/// [`EPOCH`] as frames and records carry it.
pub const EPOCH_MS: u64 = 1_700_000_000_000;

/// Shards, connections and a store under a test's control. Where a method takes a shard without a node, shards are
/// numbered through all nodes.
pub struct Host {
    pub now: Now,
    pub store: Arc<Store>,
    /// Holds messages between shards until the test delivers them.
    pub hold_letters: bool,
    /// The newest letter of a shard is delivered first.
    pub newest_letter_first: bool,
    /// Frames one connection may have read in one turn.
    pub reads_per_turn: usize,
    /// If set, the result of every one-time code check, which then skips hashing.
    pub code_verdict: Option<bool>,
    shards: Vec<Shard>,
    out: Outside,
    held: HashSet<Hold>,
    /// One entry for each node.
    store_use: Vec<StoreUse>,
}

/// A shard that serves one protocol.
pub fn shard_with(rules: impl Rules + 'static) -> Shard {
    let mut shard = Shard::default();
    shard.add(Box::new(rules));
    shard
}

impl Host {
    /// A single relay, which counts as node 0. The store may already hold data.
    pub fn new(store: Store, shards: Vec<Shard>) -> Self {
        Self {
            now: Now {
                mono: MonoTime::from_ms(1_000),
                wall: EPOCH,
            },
            store: Arc::new(store),
            hold_letters: false,
            newest_letter_first: false,
            reads_per_turn: usize::MAX,
            code_verdict: None,
            out: Outside::new(1, shards.len()),
            shards,
            held: HashSet::new(),
            store_use: vec![StoreUse::default()],
        }
    }

    /// The process dies, and these shards start on the same store. Connections and requests not yet run are lost.
    pub fn restart_as(&mut self, shards: Vec<Shard>) {
        let mut conns = std::mem::take(&mut self.out.conns);
        for conn in &mut conns {
            conn.phase = Phase::Gone;
        }
        self.out = Outside::new(1, shards.len());
        self.out.conns = conns;
        self.shards = shards;
        self.held.clear();
    }

    /// Begins a shutdown.
    pub fn drain(&mut self) {
        for shard in 0..self.shards.len() {
            self.handle(shard, Event::Drain);
        }
        self.pump();
    }

    pub fn drained(&self) -> bool {
        self.shards.iter().all(Shard::drained)
    }

    /// The earliest deadline of any shard's timers, on the monotonic clock.
    pub fn next_wake(&self) -> Option<MonoTime> {
        self.shards.iter().filter_map(Shard::next_wake).min()
    }

    /// Advances both clocks and fires each timer at its deadline.
    pub fn advance(&mut self, ms: u64) {
        let end = self.now.mono + ms;
        self.pump();
        while self.now.mono < end {
            let next = self.next_wake().unwrap_or(end).min(end);
            self.jump(next - self.now.mono);
        }
    }

    /// Advances both clocks in one step, so the timers within it fire late. That is much quicker than
    /// [`Host::advance`] over days.
    pub fn jump(&mut self, ms: u64) {
        self.now.mono += ms;
        self.now.wall += ms;
        self.pump();
    }

    /// Moves the wall clock alone.
    pub fn set_wall(&mut self, wall: WallTime) {
        self.now.wall = wall;
    }
}
