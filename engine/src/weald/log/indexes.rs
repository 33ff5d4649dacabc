//! Brings a stream's head, its index or one page of the index into memory.
//!
//! An index lists the sequence numbers and ids of a stream's records, and the *head* is the highest number. Its *pages*
//! can be evicted one by one. An index is read one page per store request ([`loading`]), so a long history delays only
//! the frames that need it, and only a few are read at a time ([`turns`]). Older ids move to files ([`filing`]), and
//! [`memory`] keeps the rest within the budget.

pub(super) mod filing;
mod loading;
pub(super) mod memory;
pub(super) mod turns;

use super::{Log, Pending};
use crate::core::index::{Evicted, Index};
use crate::core::{Answer, ConnId, Effects, Request, RequestId};
use crate::weald::connection::Member;
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::realm::group::{IndexRead, Loaded, Need};
use bytes::Bytes;
use drover_storage::StoreError;
use drover_storage::ids::{Job, Output};
use drover_storage::stream::Kind;
use loading::{Loading, Progress};
use std::sync::atomic::Ordering::Relaxed;

/// How long an index's pages stay cached after a RECON or the check for a duplicate record has needed them.
const CACHED_MS: u64 = 600_000;

/// An index read that has ended.
pub(crate) struct FinishedRead {
    /// The connections that have waited for the read.
    pub(crate) waiters: Vec<ConnId>,
    pub(crate) has_succeeded: bool,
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
        let look_up = |index: &Index| Ok(index.is_complete());
        let is_complete = self.with_index(member, (group, Kind::ENVELOPES), message, env, fx, look_up);
        if is_complete == Some(false) {
            // If a DROP is running, the older records are loaded only after it has ended. It could otherwise delete
            // some of them between their read and their addition to the index.
            if !self.drops.wait_for_end(group, member.conn) {
                self.wait_for(member, group, Kind::ENVELOPES, Need::Older, env, fx);
            }
            member.session.park(message);
        }

        self.groups[group].cached_until = env.now.mono + CACHED_MS;
        for read in &mut self.groups[group].reads {
            read.is_for_scan |= read.kind == Kind::ENVELOPES;
        }
        is_complete == Some(true)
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
        state.used_at = env.now.mono;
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

    /// Makes the connection a waiter of the store read for `need`, and starts that read unless it is running.
    /// [`Log::index_read`] returns the waiters when it ends.
    pub(crate) fn wait_for(
        &mut self,
        member: &mut Member<'_>,
        group: GroupIdx,
        kind: Kind,
        need: Need,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        if let Some(read) = self.groups[group].read(kind, need) {
            if !read.waiters.contains(&member.conn) {
                read.waiters.push(member.conn);
            }
            return;
        }

        let stream = self.groups[group].stream_name(kind);
        let max = page_items(env);
        let request = match (need, env.directory.id_files.get()) {
            // If several nodes share the store, `Take` also ensures that no append of the stream's previous owner lands
            // after the number was read.
            (Need::Head, _) if env.placement.is_shared() => {
                Request::Take(member.realm.id.clone(), stream, member.realm.generation)
            }
            (Need::Head, _) => Request::Head(stream),
            (Need::Index, Some(files)) => Request::Ids(files.task(Job::Open(stream))),
            (Need::Page(Evicted(from)), _) => Request::Index { stream, from, max },
            _ => {
                let mut turn = None;
                let (request_id, step) = self.request_page(group, kind, 0, &mut turn, env, fx);
                self.turns.carry(turn, request_id);
                self.groups[group].reads.push(IndexRead {
                    waiters: vec![member.conn],
                    step,
                    ..IndexRead::new(kind, need, request_id)
                });
                return;
            }
        };
        let request_id = self.request_index(group, request, fx);
        self.groups[group].reads.push(IndexRead {
            waiters: vec![member.conn],
            ..IndexRead::new(kind, need, request_id)
        });
    }

    /// Requests `max` entries of a stream's index, from the sequence number `from` on.
    fn read_entries(
        &mut self,
        group: GroupIdx,
        kind: Kind,
        from: u64,
        max: usize,
        fx: &mut dyn Effects,
    ) -> RequestId {
        let stream = self.groups[group].stream_name(kind);
        self.request_index(group, Request::Index { stream, from, max }, fx)
    }

    /// Queues a read whose answer goes to [`Self::index_read`].
    fn request_index(&mut self, group: GroupIdx, request: Request, fx: &mut dyn Effects) -> RequestId {
        let request_id = self.pending_requests.issue(Pending::Index { group });
        self.store_queue
            .submit(self.groups[group].realm, request_id, request, fx);
        request_id
    }

    /// Takes the store's answer to an index read. A whole index takes one answer per page. After a read's last answer,
    /// returns its waiters and whether it has succeeded. `restored_seq` is the lowest number for a new envelope after
    /// an import of the realm, and otherwise 0.
    pub(crate) fn index_read(
        &mut self,
        request_id: RequestId,
        group: GroupIdx,
        answer: Answer,
        restored_seq: u64,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Option<FinishedRead> {
        if let Answer::Index(Ok(entries)) = &answer {
            env.directory
                .index_counts
                .entries_read
                .fetch_add(entries.len() as u64, Relaxed);
        }

        let state = &mut self.groups[group];
        let mut turn = self.turns.answered(request_id);
        // The read is gone if the realm was dropped meanwhile.
        let Some(at) = state.reads.iter().position(|read| read.request_id == request_id) else {
            self.end_turn(turn, env, fx);
            return None;
        };
        let mut read = state.reads.swap_remove(at);

        // On a shared store, only the request for the head takes the stream over. If its outcome is unknown, the stream
        // may have a newer owner, so the realm is dropped from memory.
        if env.placement.is_shared() && matches!(answer, Answer::Head(Err(StoreError::Unknown))) {
            self.broken.push(state.realm);
        }

        let progress = match (read.need, answer, state.stream(read.kind)) {
            (Need::Page(page), Answer::Index(Ok(entries)), Loaded::Warm(index)) => {
                let is_whole = index.fill(page, &entries)
                    || index.fill(
                        page,
                        &self.drops.with_deletions_in_flight(group, read.kind, entries),
                    );
                // An evicted page was needed again, so the periodic sweep spares the group's pages for a while.
                state.cached_until = env.now.mono + CACHED_MS;
                if is_whole {
                    Progress::Done
                } else {
                    // The store has returned the page without some of the records that the index lists.
                    self.distrust_index(group, read.kind, env);
                    Progress::Failed
                }
            }
            (Need::Filing, Answer::Ids(Output::Add(result)), _) => {
                self.filed(group, read.kind, result, env);
                Progress::Done
            }
            (Need::Page(_) | Need::Filing, ..) => Progress::Failed,
            // Another read has loaded the index meanwhile, so this answer is not needed, even if it is an error.
            (Need::Head | Need::Index, _, Loaded::Warm(_)) => Progress::Done,
            (Need::Head, Answer::Head(Ok(head)), loaded) => {
                *loaded = Loaded::Head(head);
                Progress::Done
            }
            // A program that embeds the engine and has no paged reads sends the whole index even in answer to a
            // request for the head.
            (Need::Head | Need::Index | Need::Older, answer, _) => {
                let loading = Loading {
                    log: self,
                    group,
                    read: &mut read,
                    turn: &mut turn,
                    epoch: env.config.first_seq.max(restored_seq),
                    env,
                    fx,
                };
                loading.advance(answer)
            }
        };

        if let Progress::Asked(request_id) = progress {
            read.request_id = request_id;
            self.turns.carry(turn, request_id);
            self.groups[group].reads.push(read);
            return None;
        }
        self.end_turn(turn, env, fx);
        Some(FinishedRead {
            waiters: read.waiters,
            has_succeeded: matches!(progress, Progress::Done),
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

    /// Whether the connection's frame has to wait, because the stream's id files are lost.
    #[inline]
    pub(super) fn waits_for_files(
        &mut self,
        conn: ConnId,
        group: GroupIdx,
        kind: Kind,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        let index = self.groups[group].stream(kind).index();
        index.is_some_and(Index::has_lost_files) && self.rebuild_files(conn, group, kind, env, fx)
    }

    /// Rebuilds lost id files by loading the index anew, once it is in no other use. Returns whether the connection's
    /// frame has to wait.
    #[cold]
    fn rebuild_files(
        &mut self,
        conn: ConnId,
        group_idx: GroupIdx,
        kind: Kind,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> bool {
        let group = &mut self.groups[group_idx];
        let is_settled = group.stream(kind).index().is_some_and(Index::is_settled);
        if !is_settled || !group.reads.is_empty() || self.drops.is_running(group_idx) {
            self.awaiting_rebuild.push(conn);
            return true;
        }

        // A disk that loses the new files too must not keep the frame waiting for ever.
        let is_lost_again = std::mem::replace(&mut group.has_lost_files, true);
        let loaded = group.stream(kind);
        *loaded = Loaded::Head(loaded.head());

        let Some(request_id) = self.discard_files(group_idx, kind, env, fx) else {
            return false;
        };
        self.groups[group_idx].reads.push(IndexRead {
            waiters: vec![conn],
            may_file: !is_lost_again,
            ..IndexRead::new(kind, Need::Index, request_id)
        });
        true
    }

    /// Has a stream's id files erased, as a step of a load. Returns `None` if the relay has no id files.
    fn discard_files(
        &mut self,
        group: GroupIdx,
        kind: Kind,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> Option<RequestId> {
        let files = env.directory.id_files.get()?;
        env.directory.index_counts.rebuilds.fetch_add(1, Relaxed);
        let job = Job::Erase(self.groups[group].stream_name(kind));
        Some(self.write_files(group, files, job, fx))
    }
}

/// Items per index page, chosen so that loading a page takes about as long as one step of a RECON answer.
fn page_items(env: &Env) -> usize {
    env.config.recon_piece_items.clamp(4, 1 << 16)
}
