//! Brings a stream's head, its index or one page of the index into memory, and keeps all indexes within their budget.
//!
//! An index lists the sequence numbers and ids of a stream's records, and the *head* is the highest number. Its *pages*
//! can be evicted one by one; its *filter* stays, and tells for most new ids that they are not duplicates. An index is
//! read one page per store request, so a long history delays only the frames that need it.

use super::{Log, Pending};
use crate::core::index::{Evicted, Index};
use crate::core::internal::Effects;
use crate::core::{Answer, ConnId, Connections, Request, Ticket};
use crate::weald::connection::{Member, Session, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::realm::Realm;
use crate::weald::realm::group::{Group, IndexRead, Loaded, Need};
use crate::weald::realm::tables::GroupTable;
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::stream::{Kind, Stream};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long an index is protected from eviction in two cases. It keeps all its pages for this long after a DROP has
/// asked for them. The most recently used index keeps its duplicate filter for this long after its last use.
const PINNED_MS: u64 = 10_000;
/// How long an index's pages stay cached after a RECON, a DROP or the check for a duplicate record has needed them.
const CACHED_MS: u64 = 600_000;
/// An estimated upper bound of the bytes that a record adds to an index: its entry in a page, and its entry in the
/// filter that detects duplicates.
const RECORD_BYTES: usize = 56;
/// The least number of bytes by which the indexes must grow between two eviction passes. This leaves time to use a page
/// that was just read before it is evicted again.
const SLACK_BYTES_MIN: usize = 1 << 20;
/// Groups that the periodic sweep visits in one turn. Each takes a few cache misses.
const SWEEP_GROUPS: usize = 1024;

/// Memory used by a shard's indexes, in bytes.
#[derive(Default)]
pub(crate) struct IndexMemory {
    /// The indexes' total size when it was last added up.
    counted: usize,
    /// An estimate of how much the indexes have grown since `counted` was computed.
    grown: usize,
    sweep: Sweep,
}

/// The progress of the periodic pass over all groups that evicts unused index pages. It may take several turns.
#[derive(Default)]
struct Sweep {
    /// The number of groups visited so far.
    groups: usize,
    /// The total size of the indexes of the groups that this sweep has visited so far.
    bytes: usize,
}

/// An index read that has ended.
pub(crate) struct FinishedRead {
    /// The connections that have waited for the read.
    pub(crate) waiters: Vec<ConnId>,
    pub(crate) has_succeeded: bool,
}

/// What one pass of [`Log::evict_indexes`] evicts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    Pages,
    WholeIndexes,
}

impl IndexMemory {
    /// Records the indexes' freshly computed total size, here and in the process-wide sum.
    fn set(&mut self, bytes: usize, env: &Env) {
        env.directory.count_index_bytes(self.counted, bytes);
        self.counted = bytes;
        self.grown = 0;
    }
}

/// The total size of the indexes at which eviction stops. It is a sixteenth below their budget, so that they can grow
/// before the next eviction.
fn target_bytes(env: &Env) -> usize {
    let budget = env.config.index_bytes_max;
    budget - budget / 16
}

impl Group {
    fn index_bytes(&self) -> usize {
        let partial = self.reads.iter().filter_map(|read| read.partial.as_deref());
        let loaded = [&self.envelopes, &self.handshakes]
            .into_iter()
            .filter_map(Loaded::index);
        loaded.chain(partial).map(Index::bytes).sum()
    }

    /// Evicts the index pages that nobody has needed lately. The duplicate filter stays, and is enough to accept most
    /// new envelopes.
    fn evict_unused_pages(&mut self, now_ms: u64) {
        if self.cached_until_ms > now_ms || !self.reads.is_empty() {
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
    fn sort_by_share(&self, by_age: &mut [(u64, GroupIdx)], now_ms: u64) {
        let unused = by_age.partition_point(|(used_ms, _)| used_ms + CACHED_MS <= now_ms);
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
    /// Whether the highest sequence number of the group's envelopes or handshakes is in memory. If not, it is requested
    /// from the store, and the frame is parked until it arrives.
    pub(crate) fn has_head(
        &mut self,
        member: &mut Member<'_>,
        group: GroupIdx,
        kind: Kind,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        let is_cold = matches!(self.groups[group].stream(kind), Loaded::Cold);
        if is_cold {
            self.wait_for(member, group, kind, Need::Head, env, fx);
            member.session.park(message);
        }
        !is_cold
    }

    /// Whether the group's envelope index is in memory, for a frame that will scan it. If not, the index is requested
    /// and the frame parked. In both cases the index's pages stay cached for `CACHED_MS`.
    pub(crate) fn has_index(
        &mut self,
        member: &mut Member<'_>,
        group: GroupIdx,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        let found = self.with_index(member, (group, Kind::ENVELOPES), message, env, fx, |_| Ok(()));
        self.groups[group].cached_until_ms = env.now.mono_ms + CACHED_MS;
        for read in &mut self.groups[group].reads {
            read.is_for_scan |= read.kind == Kind::ENVELOPES;
        }
        found.is_some()
    }

    /// Whether the group's envelope index is in memory with all its pages. If not, what is missing is requested and the
    /// frame parked. The pages are exempt from eviction for `PINNED_MS`.
    pub(crate) fn has_all_pages(
        &mut self,
        member: &mut Member<'_>,
        group: GroupIdx,
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        self.groups[group].pinned_until_ms = env.now.mono_ms + PINNED_MS;
        let whole = |index: &Index| index.first_evicted().map_or(Ok(()), Err);
        self.has_index(member, group, message, env, fx)
            && self
                .with_index(member, (group, Kind::ENVELOPES), message, env, fx, whole)
                .is_some()
    }

    /// Looks something up in a stream's index. `None` if the frame was parked until the index or a page is in memory.
    pub(crate) fn with_index<T>(
        &mut self,
        member: &mut Member<'_>,
        (group, kind): (GroupIdx, Kind),
        message: &Bytes,
        env: &Env,
        fx: &mut dyn Effects,
        look_up: impl FnOnce(&Index) -> Result<T, Evicted>,
    ) -> Option<T> {
        let state = &mut self.groups[group];
        state.used_ms = env.now.mono_ms;
        let need = match state.stream(kind).index().map(look_up) {
            Some(Ok(found)) => return Some(found),
            Some(Err(page)) => Need::Page(page),
            // In a cluster the stream's highest sequence number is read before its index, because that request also
            // takes the stream over from the node that owned it before.
            None if env.placement.is_shared() && matches!(state.stream(kind), Loaded::Cold) => Need::Head,
            None => Need::Index,
        };

        self.wait_for(member, group, kind, need, env, fx);
        member.session.park(message);
        None
    }

    /// Makes the connection a waiter of the store read for `need`: the stream's highest sequence number, its index, or
    /// one index page. Starts that read unless it is running. [`Log::index_read`] returns the waiters when it ends.
    pub(crate) fn wait_for(
        &mut self,
        member: &mut Member<'_>,
        group: GroupIdx,
        kind: Kind,
        need: Need,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let reads = &mut self.groups[group].reads;
        match reads
            .iter_mut()
            .find(|read| (read.kind, read.need) == (kind, need))
        {
            Some(read) if read.waiters.contains(&member.conn) => {}
            Some(read) => read.waiters.push(member.conn),
            None => {
                let page_start = match need {
                    Need::Head => None,
                    Need::Index => Some(0),
                    Need::Page(Evicted(from)) => Some(from),
                };
                let ticket = self.request_index(member.realm, group, kind, page_start, env, fx);
                self.groups[group].reads.push(IndexRead {
                    kind,
                    need,
                    ticket,
                    waiters: vec![member.conn],
                    partial: None,
                    is_for_scan: false, // `has_index` sets it if a waiter will go through every page
                });
            }
        }
    }

    /// Requests the index page that starts at sequence number `from`, or only the stream's highest sequence number if
    /// `from` is `None`.
    fn request_index(
        &mut self,
        realm: &Realm,
        group: GroupIdx,
        kind: Kind,
        from: Option<u64>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Ticket {
        let stream = Stream {
            kind,
            key: self.groups[group].id.0,
        };
        let request = match from {
            Some(from) => Request::Index {
                stream,
                from,
                max: page_items(env),
            },
            // If several nodes share the store, `Take` also ensures that no append of the stream's previous owner lands
            // after the number was read.
            None if env.placement.is_shared() => Request::Take(realm.id.clone(), stream, realm.generation),
            None => Request::Head(stream),
        };

        let ticket = self.tickets.issue(Pending::Index { group });
        self.store_queue.submit(realm.index, ticket, request, fx);
        ticket
    }

    /// Takes the store's answer to an index read. A whole index takes one answer per page. After a read's last answer,
    /// returns its waiters and whether it has succeeded. `restored_seq` is the lowest number for a new envelope after
    /// an import of the realm, and otherwise 0.
    pub(crate) fn index_read(
        &mut self,
        ticket: Ticket,
        group: GroupIdx,
        answer: Answer,
        restored_seq: u64,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Option<FinishedRead> {
        let page_items = page_items(env);
        let state = &mut self.groups[group];
        // The read is gone if the realm was dropped meanwhile.
        let at = state.reads.iter().position(|read| read.ticket == ticket)?;
        let mut read = state.reads.swap_remove(at);

        // On a shared store, only the request for the head takes the stream over. If its outcome is unknown, the stream
        // may have a newer owner, so the realm is dropped from memory.
        if env.placement.is_shared() && matches!(answer, Answer::Head(Err(StoreError::Unknown))) {
            self.broken.push(state.realm);
        }

        let refills_page = matches!((read.need, &answer), (Need::Page(_), Answer::Index(Ok(_))));
        let estimated_bytes = self.index_memory.counted + self.index_memory.grown;
        // The pages are kept only for a request that will scan them, and only while a quarter of the index budget is
        // free. That quarter is left for the filter that detects duplicate records, which grows as the remaining pages
        // are read.
        let keeps_pages = read.is_for_scan && estimated_bytes < env.config.index_bytes_max / 4 * 3;

        let has_succeeded = match (read.need, answer, state.stream(read.kind)) {
            (Need::Page(page), Answer::Index(Ok(entries)), Loaded::Warm(index)) => {
                let is_whole = index.fill(page, &entries);
                // An evicted page was needed again, so the periodic sweep spares the group's pages for a while.
                state.cached_until_ms = env.now.mono_ms + CACHED_MS;
                is_whole
            }
            // Another read has loaded the index meanwhile, so this answer is not needed, even if it is an error.
            (Need::Head | Need::Index, _, Loaded::Warm(_)) => true,
            (Need::Head, Answer::Head(Ok(head)), loaded) => {
                *loaded = Loaded::Head(head);
                true
            }
            // Normally this is the next page of an index that is being loaded. But a program that embeds the engine and
            // has no paged reads sends the whole index at once, even in answer to a request for the head.
            (Need::Head | Need::Index, Answer::Index(Ok(entries)), _) => {
                // After a restore or an import, new envelopes must not get numbers that clients have seen.
                let first_seq = if read.kind == Kind::ENVELOPES {
                    env.config.first_seq.max(restored_seq)
                } else {
                    0
                };
                let empty = || Box::new(Index::new(first_seq, page_items, env.secret));
                let mut index = read.partial.take().unwrap_or_else(empty);

                // Skip the entries that the index has already. A full page means that another may follow.
                let known = entries.partition_point(|entry| Some(entry.seq) <= index.head());
                let entries = &entries[known..];
                if entries.len() == page_items
                    && let Some(last) = entries.last()
                {
                    // The store reads the next page while this one is added.
                    let stream = Stream {
                        kind: read.kind,
                        key: state.id.0,
                    };
                    let request = Request::Index {
                        stream,
                        from: last.seq + 1,
                        max: page_items,
                    };
                    read.ticket = self.tickets.issue(Pending::Index { group });
                    self.store_queue.submit(state.realm, read.ticket, request, fx);

                    index.load(entries, keeps_pages);
                    read.partial = Some(index);
                    state.reads.push(read);
                    return None;
                }

                index.load(entries, keeps_pages);
                *state.stream(read.kind) = Loaded::Warm(index);
                true
            }
            _ => false,
        };

        // The store has returned the page without some of the records that the index lists.
        if refills_page && !has_succeeded {
            self.distrust_index(group, read.kind, env);
        }
        Some(FinishedRead {
            waiters: read.waiters,
            has_succeeded,
        })
    }

    /// Handles a record that the index lists but the store lacks. In a cluster, a deletion by the realm's previous
    /// owner can take effect late, so the index is discarded and read again for the next request. It is left as it is
    /// while it has uncommitted records, or the group has an index read or a DROP running.
    pub(crate) fn distrust_index(&mut self, group_idx: GroupIdx, kind: Kind, env: &Env) {
        let group = &mut self.groups[group_idx];
        if env.placement.is_shared() && group.reads.is_empty() && !self.drops.is_running(group_idx) {
            let loaded = group.stream(kind);
            if loaded.index().is_some_and(Index::is_settled) {
                *loaded = Loaded::Head(loaded.head());
            }
        }
    }

    /// Adds `records` new or newly read records to the estimate of the indexes' size. Evicts pages or indexes if the
    /// estimate exceeds `index_bytes_max` and has grown enough since the size was last added up.
    pub(crate) fn indexes_grew(&mut self, records: usize, sessions: &Connections<Session>, env: &Env) {
        self.index_memory.grown += records * RECORD_BYTES;

        let IndexMemory { counted, grown, .. } = &self.index_memory;
        let budget = env.config.index_bytes_max;
        if counted + grown > budget && *grown > SLACK_BYTES_MIN.max(budget / 32) {
            self.evict_indexes(sessions, env);
        }
    }

    /// Takes one step of the periodic sweep, which evicts unused pages and counts the memory that remains. Returns whether the
    /// sweep has ended.
    pub(crate) fn sweep_indexes(&mut self, sessions: &Connections<Session>, env: &Env) -> bool {
        let sweep = &mut self.index_memory.sweep;
        for (visited, (group_idx, group)) in self.groups.iter_mut_from(sweep.groups).enumerate() {
            if visited == SWEEP_GROUPS {
                return false;
            }
            if !self.drops.is_running(group_idx) {
                group.evict_unused_pages(env.now.mono_ms);
            }
            sweep.groups += 1;
            sweep.bytes += group.index_bytes();
        }

        let bytes = std::mem::take(sweep).bytes;
        if bytes > target_bytes(env) {
            self.evict_indexes(sessions, env);
        } else {
            self.index_memory.set(bytes, env);
        }
        true
    }

    /// Evicts index pages, then whole indexes. Groups that are long unused go first, then those of the workspaces with
    /// the most index memory ([`GroupTable::sort_by_share`]). Each stream's highest sequence number stays in memory,
    /// and a subscription needs no more than that.
    ///
    /// An index that a request uses may lose its pages, but is not evicted whole. The same holds for the most recently
    /// used index, for `PINNED_MS`. Otherwise a group that alone exceeds the budget would be read again for every SEND.
    /// Only an index that a DROP has pinned or is using keeps its pages too.
    pub(crate) fn evict_indexes(&mut self, sessions: &Connections<Session>, env: &Env) {
        let now_ms = env.now.mono_ms;
        let target = target_bytes(env);
        let mut total: usize = self.groups.iter().map(|(_, group)| group.index_bytes()).sum();

        let mut by_age: Vec<(u64, GroupIdx)> = Vec::new();
        if total > target {
            let groups = self.groups.iter();
            // A DROP needs all pages of its group's index. It pins them while they are read, and uses them as it runs.
            let unpinned = groups.filter(|(group_idx, group)| {
                group.pinned_until_ms <= now_ms && !self.drops.is_running(*group_idx)
            });
            by_age.extend(unpinned.map(|(group_idx, group)| (group.used_ms, group_idx)));
            by_age.sort_unstable();
        }
        let last_used_ms = by_age.last().map_or(0, |(used_ms, _)| *used_ms);
        // The order by age remains among unused groups, and among the groups of one workspace.
        let mut eviction_order = by_age;
        self.groups.sort_by_share(&mut eviction_order, now_ms);

        // The groups whose index a RECON answer is being computed from.
        let answering = self
            .answering
            .iter()
            .filter_map(|conn| match &sessions.get(*conn)?.waiting {
                Waiting::ReconJob(answer) => Some(answer.group),
                _ => None,
            });
        let answering: BTreeSet<GroupIdx> = answering.collect();

        for eviction in [Eviction::Pages, Eviction::WholeIndexes] {
            for &(used_ms, group_idx) in &eviction_order {
                let group = &mut self.groups[group_idx];
                let is_protected_as_last_used = used_ms >= last_used_ms && now_ms < used_ms + PINNED_MS;
                let is_idle =
                    !is_protected_as_last_used && group.reads.is_empty() && !answering.contains(&group_idx);

                for loaded in [&mut group.envelopes, &mut group.handshakes] {
                    if total <= target {
                        continue;
                    }
                    let Loaded::Warm(index) = &mut *loaded else {
                        continue;
                    };
                    let before = index.bytes();
                    if eviction == Eviction::Pages {
                        index.evict_bytes(total - target);
                    } else if is_idle && index.is_settled() {
                        // A settled index has only committed records, so all of it can be read from the store again.
                        *loaded = Loaded::Head(index.head());
                    }
                    total -= before - loaded.index().map_or(0, Index::bytes);
                }
            }
        }

        self.index_memory.set(total, env);
    }
}

/// Items per index page, chosen so that loading a page takes about as long as one step of a RECON answer.
fn page_items(env: &Env) -> usize {
    env.config.recon_piece_items.clamp(4, 1 << 16)
}
