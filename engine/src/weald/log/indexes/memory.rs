//! Keeps a shard's indexes within their budget, and frees what has not been needed lately. Cached handshakes get a
//! part of what the indexes leave free, so they never displace one.

use super::CACHED_MS;
use super::filing::Occasion;
use crate::core::index::Index;
use crate::core::{Connections, Effects};
use crate::weald::connection::{Session, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::log::Log;
use crate::weald::realm::group::{Group, Loaded, Need};
use crate::weald::realm::tables::GroupTable;
use drover_media::time::MonoTime;
use drover_storage::stream::Kind;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The two streams of a group.
const KINDS: [Kind; 2] = [Kind::ENVELOPES, Kind::HANDSHAKES];
/// An estimated upper bound of the bytes that a record adds to an index: its entry in a page, and its entry in the
/// table of recent ids.
const RECORD_BYTES: usize = 64;
/// The least number of bytes by which the indexes must grow between two eviction passes. This leaves time to use a page
/// that was just read before it is evicted again.
const SLACK_BYTES_MIN: usize = 1 << 20;
/// How long the most recently used index stays in memory after its last use.
const PINNED_MS: u64 = 10_000;
/// Groups that the periodic sweep visits in one turn. Each takes a few cache misses.
const SWEEP_GROUPS: usize = 1024;

/// Memory used by a shard's indexes, in bytes.
#[derive(Default)]
pub(crate) struct IndexMemory {
    /// The indexes' total size when it was last added up.
    counted: usize,
    /// An estimate of how much the indexes have grown since `counted` was computed.
    grown: usize,
    /// The size of the filters, including those that are being built.
    filters: usize,
    /// The size of the cached handshakes, as the process-wide sum has it.
    handshakes: usize,
    sweep: Sweep,
}

/// The progress of the periodic pass over all groups that evicts unused index pages. It may take several turns.
#[derive(Default)]
struct Sweep {
    /// The number of groups visited so far.
    groups: usize,
    /// The total size of the indexes of the groups that this sweep has visited so far.
    bytes: usize,
    /// The total size of the filters of the groups that this sweep has visited so far.
    filters: usize,
}

/// What one pass of [`Log::evict_indexes`] evicts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    /// All pages but an index's newest.
    Pages,
    /// The indexes of groups that nobody has used lately.
    UnusedIndexes,
    NewestPages,
    /// The recent ids, which move to the id files.
    Ids,
    Filters,
    WholeIndexes,
}

impl Eviction {
    /// The passes, beginning with the one whose loss costs a SEND least.
    const IN_ORDER: [Self; 6] = [
        Self::Pages,
        Self::UnusedIndexes,
        Self::NewestPages,
        Self::Ids,
        Self::Filters,
        Self::WholeIndexes,
    ];
}

impl IndexMemory {
    /// Records the indexes' freshly computed total size, here and in the process-wide sum.
    fn set(&mut self, bytes: usize, env: &Env) {
        env.directory.count_index_bytes(self.counted, bytes);
        self.counted = bytes;
        self.grown = 0;
    }

    /// Corrects the estimate for an index whose size has changed.
    pub(super) fn resized(&mut self, before: usize, after: usize, env: &Env) {
        let estimate = (self.counted + self.grown + after).saturating_sub(before);
        match estimate.checked_sub(self.counted) {
            Some(grown) => self.grown = grown,
            None => self.set(estimate, env),
        }
    }

    /// Whether a quarter of the budget is free.
    pub(super) fn is_ample(&self, env: &Env) -> bool {
        self.counted + self.grown < self.budget(env) / 4 * 3
    }

    /// By how much the filters may grow. They leave a quarter of the budget to recent ids and pages.
    pub(super) fn filter_room(&self, env: &Env) -> usize {
        (self.budget(env) / 4 * 3).saturating_sub(self.filters)
    }

    pub(super) fn reserve_for_filter(&mut self, bytes: usize) {
        self.filters += bytes;
    }

    /// The memory that this shard's indexes may use. If the process has too little for all shards, a shard may take what
    /// the others leave free, and always an equal share. A lone workspace thus loses nothing to idle shards.
    pub(super) fn budget(&self, env: &Env) -> usize {
        let Some(share) = equal_share(env) else {
            return env.config.index_bytes_max;
        };

        let of_others = env
            .directory
            .index_bytes_without_handshakes()
            .saturating_sub(self.counted);
        let left = (share * env.config.shards).saturating_sub(of_others);
        left.clamp(share, env.config.index_bytes_max)
    }

    /// The memory that this shard's cached handshakes may use. It is half of what the indexes leave free, because those
    /// can grow before the next count.
    fn handshake_room(&self, env: &Env) -> usize {
        let mut free = self.budget(env).saturating_sub(self.counted + self.grown);
        if let Some(share) = equal_share(env) {
            let mean = env.directory.index_bytes_without_handshakes() / env.config.shards;
            free = free.min(share.saturating_sub(mean));
        }
        free / 2
    }

    /// The total size of the indexes at which eviction stops. It is a sixteenth below their budget, so that they can
    /// grow before the next eviction.
    fn target_bytes(&self, env: &Env) -> usize {
        let budget = self.budget(env);
        budget - budget / 16
    }
}

/// A shard's part of the process's memory for indexes, if that is less than the shard's own limit.
fn equal_share(env: &Env) -> Option<usize> {
    let share = env.config.all_index_bytes_max? / env.config.shards.max(1);
    (share < env.config.index_bytes_max).then_some(share)
}

impl Group {
    fn index_bytes(&self) -> usize {
        let partial = self.reads.iter().filter_map(|read| read.partial.as_deref());
        let loaded = [&self.envelopes, &self.handshakes]
            .into_iter()
            .filter_map(Loaded::index);
        loaded.chain(partial).map(Index::bytes).sum()
    }

    fn filter_bytes(&self) -> usize {
        let loaded = [&self.envelopes, &self.handshakes]
            .into_iter()
            .filter_map(Loaded::index);
        loaded.map(Index::filter_bytes).sum()
    }

    /// Evicts the filters of a group that nobody has used lately, to leave their room to busy groups.
    fn evict_unused_filters(&mut self, now: MonoTime) {
        if now < self.used_at + CACHED_MS {
            return;
        }
        for kind in KINDS {
            if let Loaded::Warm(index) = self.stream(kind) {
                index.evict_filter();
            }
        }
    }

    /// Evicts the index pages that nobody has needed lately. New envelopes are accepted without them.
    pub(super) fn evict_unused_pages(&mut self, now: MonoTime) {
        if self.cached_until > now || !self.reads.is_empty() {
            return;
        }
        for loaded in [&mut self.envelopes, &mut self.handshakes] {
            if let Loaded::Warm(index) = loaded {
                index.evict_all();
            }
        }
    }
}

impl GroupTable {
    /// Puts `by_age`, which is sorted by last use, into the order of eviction. Groups that nobody has used lately are
    /// evicted first. The rest are ordered by how much index memory their workspace has, the most first, so that one
    /// workspace's scans do not evict the indexes of another.
    fn sort_by_share(&self, by_age: &mut [(MonoTime, GroupIdx)], now: MonoTime) {
        let unused = by_age.partition_point(|(used_at, _)| *used_at + CACHED_MS <= now);
        let in_use = &mut by_age[unused..];

        let mut held: BTreeMap<RealmIdx, usize> = BTreeMap::new();
        for (_, group_idx) in &*in_use {
            let group = &self[*group_idx];
            *held.entry(group.realm).or_default() += group.index_bytes();
        }
        in_use.sort_by_cached_key(|(_, group_idx)| Reverse(held[&self[*group_idx].realm]));
    }
}

impl Log {
    /// Keeps a durable handshake in memory, if the group's earlier ones are there and the indexes leave room.
    pub(crate) fn cache_handshake(&mut self, group: GroupIdx, seq: u64, message: &[u8], env: &Env) {
        let room = self.index_memory.handshake_room(env);
        self.groups.cache_handshake(group, seq, message, room);
    }

    /// Evicts the cached handshakes for which the indexes leave no room, and counts the others.
    fn fit_handshakes(&mut self, env: &Env) {
        self.groups
            .shrink_handshakes(self.index_memory.handshake_room(env));

        let bytes = self.groups.handshake_bytes();
        let before = std::mem::replace(&mut self.index_memory.handshakes, bytes);
        if before != bytes {
            env.directory.count_handshake_bytes(before, bytes);
        }
    }

    /// Adds `records` new or newly read records to the estimate of the indexes' size. Evicts pages or indexes if the
    /// estimate exceeds their budget and has grown enough since the size was last added up.
    pub(crate) fn indexes_grew(
        &mut self,
        records: usize,
        sessions: &Connections<Session>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        self.index_memory.grown += records * RECORD_BYTES;
        self.fit_handshakes(env);

        let IndexMemory { counted, grown, .. } = &self.index_memory;
        let budget = self.index_memory.budget(env);
        let is_over_budget = counted + grown > budget && *grown > budget / 32;
        // Other shards see only the memory that has been counted. Without regular counts, all shards would take the
        // same free memory.
        let is_count_due = equal_share(env).is_some_and(|share| *grown > share / 4);
        if *grown > SLACK_BYTES_MIN && (is_over_budget || is_count_due) {
            self.evict_indexes(sessions, env, fx);
        }
    }

    /// Takes one step of the periodic sweep, which evicts what is unused, files ids, and counts the memory that remains.
    /// Returns whether the sweep has ended.
    pub(crate) fn sweep_indexes(
        &mut self,
        sessions: &Connections<Session>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        let unvisited = self.groups.iter_mut_from(self.index_memory.sweep.groups);
        let step: Vec<GroupIdx> = unvisited
            .map(|(group_idx, _)| group_idx)
            .take(SWEEP_GROUPS)
            .collect();
        for &group_idx in &step {
            let group = &mut self.groups[group_idx];
            group.evict_unused_pages(env.now.mono);
            group.evict_unused_filters(env.now.mono);
            self.groups.evict_unused_handshakes(group_idx, env.now.mono);
            for kind in KINDS {
                self.file_if_due(group_idx, kind, Occasion::Sweep, env, fx);
            }

            let sweep = &mut self.index_memory.sweep;
            sweep.groups += 1;
            sweep.bytes += self.groups[group_idx].index_bytes();
            sweep.filters += self.groups[group_idx].filter_bytes();
        }
        if step.len() == SWEEP_GROUPS {
            return false;
        }

        let Sweep { bytes, filters, .. } = std::mem::take(&mut self.index_memory.sweep);
        self.index_memory.filters = filters;
        if bytes > self.index_memory.target_bytes(env) {
            self.evict_indexes(sessions, env, fx);
        } else {
            self.index_memory.set(bytes, env);
        }
        self.fit_handshakes(env);
        true
    }

    /// Makes the passes of [`Eviction`]. Groups that are long unused go first, then those of the workspaces with
    /// the most index memory ([`GroupTable::sort_by_share`]). Each stream's highest sequence number stays in memory,
    /// and a subscription needs no more than that.
    ///
    /// An index that a request uses may lose its pages, but is not evicted whole. The same holds for the most recently
    /// used index, for `PINNED_MS`. Otherwise a group that alone exceeds the budget would be read again for every SEND.
    fn evict_indexes(&mut self, sessions: &Connections<Session>, env: &Env, fx: &mut dyn Effects) {
        let now = env.now.mono;
        let target = self.index_memory.target_bytes(env);
        let mut total: usize = self.groups.iter().map(|(_, group)| group.index_bytes()).sum();

        let mut by_age: Vec<(MonoTime, GroupIdx)> = Vec::new();
        if total > target {
            let groups = self.groups.iter();
            by_age.extend(groups.map(|(group_idx, group)| (group.used_at, group_idx)));
            by_age.sort_unstable();
        }
        let last_used_at = by_age.last().map_or(MonoTime::ZERO, |(used_at, _)| *used_at);
        // The order by age remains among unused groups, and among the groups of one workspace.
        let mut eviction_order = by_age;
        self.groups.sort_by_share(&mut eviction_order, now);

        // The groups whose index a RECON answer is being computed from.
        let answering = self
            .answering
            .iter()
            .filter_map(|conn| match &sessions.get(*conn)?.waiting {
                Waiting::ReconJob(answer) => Some(answer.group),
                _ => None,
            });
        let answering: BTreeSet<GroupIdx> = answering.collect();

        // The part of `total` that is freed when the writes to the id files end.
        let mut leaving = 0;
        for eviction in Eviction::IN_ORDER {
            for &(used_at, group_idx) in &eviction_order {
                let is_protected_as_last_used = used_at >= last_used_at && now < used_at + PINNED_MS;
                let is_unused = used_at + CACHED_MS <= now;

                for kind in KINDS {
                    let staying = total.saturating_sub(leaving);
                    if staying <= target {
                        break;
                    }
                    if eviction == Eviction::Ids {
                        self.file_if_due(group_idx, kind, Occasion::Shortage, env, fx);
                    }

                    let group = &mut self.groups[group_idx];
                    let is_filing = group.read(kind, Need::Filing).is_some();
                    let is_read = group.reads.iter().any(|read| read.need != Need::Filing)
                        || answering.contains(&group_idx);
                    let loaded = group.stream(kind);
                    let Loaded::Warm(index) = &mut *loaded else {
                        continue;
                    };

                    // A settled index has only committed records, so all of it can be read from the store again. It
                    // still stays during a DROP, because an index that is read again then might list envelopes whose
                    // deletion is in flight.
                    let is_in_use = is_read || is_filing || self.drops.is_running(group_idx);
                    let may_go = index.is_settled() && !is_protected_as_last_used && !is_in_use;
                    // An index with id files is tiny by the last pass, and takes several requests to load again. So it
                    // stays while all indexes together fit into `SLACK_BYTES_MIN`, even if the budget is smaller.
                    let is_spared = index.files().is_some() && staying <= SLACK_BYTES_MIN;

                    let before = index.bytes();
                    match eviction {
                        Eviction::Pages => index.evict_bytes(staying - target),
                        Eviction::UnusedIndexes if may_go && is_unused => {
                            *loaded = Loaded::Head(index.head())
                        }
                        Eviction::NewestPages if !is_read => index.evict_all(),
                        Eviction::Ids if is_filing => leaving += index.unfiled_bytes(),
                        Eviction::Filters => index.evict_filter(),
                        Eviction::WholeIndexes if may_go && !is_spared => {
                            *loaded = Loaded::Head(index.head())
                        }
                        _ => {}
                    }
                    total -= before - loaded.index().map_or(0, Index::bytes);
                }
            }
        }

        // Evicted filters stay in `filters` until the next sweep, so that they are not built again at once.
        self.index_memory.set(total, env);
    }
}
