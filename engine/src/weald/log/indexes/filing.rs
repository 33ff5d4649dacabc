//! Decides when a stream's ids move from memory to the id files.

use super::page_items;
use crate::core::index::Index;
use crate::core::{Effects, Request, RequestId};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::log::{Log, Pending};
use crate::weald::realm::group::{Group, IndexRead, Loaded, Need};
use drover_storage::ids::{Added, Fault, IdFiles, Job};
use drover_storage::stream::Kind;
use std::sync::atomic::Ordering::Relaxed;

/// How long a shard writes no id files after its disk has failed.
const PAUSE_MS: u64 = 60_000;

/// The occasion on which ids are filed, which determines how many are worth a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// The stream has grown. Large steps keep the cost of merges low.
    Growth,
    /// The periodic sweep, which bounds what has to be read from the store after a restart.
    Sweep,
    /// The indexes exceed their budget.
    Shortage,
    /// The files have been searched, and may deserve a filter now.
    Search,
}

impl Occasion {
    /// The fewest ids that are filed. By default that is 12 288 to 24 576 after growth, 1024 in a sweep, and 64 in a
    /// shortage.
    pub(super) fn records_min(self, group: &Group, env: &Env) -> usize {
        let page = page_items(env);
        match self {
            // Groups that grow at the same rate must not all merge their files at the same time.
            Self::Growth | Self::Search => 3 * page + 3 * page * usize::from(group.id.0[0]) / 256,
            Self::Sweep => page / 4,
            Self::Shortage => page.div_ceil(64),
        }
    }
}

impl Log {
    /// The id files, unless the relay has none or is not writing any now.
    pub(super) fn writable_files<'a>(&self, env: &'a Env) -> Option<&'a IdFiles> {
        if env.draining || env.now.mono < self.filing_paused_until {
            return None;
        }
        env.directory.id_files.get()
    }

    /// Keeps all ids in memory for a while.
    pub(super) fn pause_filing(&mut self, reason: &std::io::ErrorKind, env: &Env) {
        env.directory.index_counts.failed_writes.fetch_add(1, Relaxed);
        if env.now.mono >= self.filing_paused_until {
            self.filing_paused_until = env.now.mono + PAUSE_MS;
            tracing::warn!(%reason, "the folder ids in DROVER_DATA_DIR takes no files, so SENDs to long groups may be slow");
        }
    }

    /// Starts to file a stream's ids, if there are enough for the occasion.
    pub(crate) fn file_if_due(
        &mut self,
        group_idx: GroupIdx,
        kind: Kind,
        occasion: Occasion,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let Some(files) = self.writable_files(env) else {
            return;
        };
        let group = &mut self.groups[group_idx];
        if group.read(kind, Need::Filing).is_some() {
            return;
        }
        let records_min = occasion.records_min(group, env);
        let stream = group.stream_name(kind);
        let Loaded::Warm(index) = group.stream(kind) else {
            return;
        };

        let filter_bytes = || index.filter_to_build(self.index_memory.filter_room(env));
        let is_due =
            index.unfiled() >= records_min || (occasion == Occasion::Search && filter_bytes().is_some());
        if !is_due || index.has_lost_files() {
            return;
        }

        let filter_bytes = filter_bytes();
        if let Some(bytes) = filter_bytes {
            self.index_memory.reserve_for_filter(bytes - index.filter_bytes());
        }
        let job = Job::Add(index.begin_filing(stream, filter_bytes));
        let request_id = self.write_files(group_idx, files, job, fx);
        self.groups[group_idx]
            .reads
            .push(IndexRead::new(kind, Need::Filing, request_id));
    }

    /// Submits a job that changes a group's files. It can take long, so it takes no place in the queue of reads.
    pub(super) fn write_files(
        &mut self,
        group: GroupIdx,
        files: &IdFiles,
        job: Job,
        fx: &mut dyn Effects,
    ) -> RequestId {
        let request_id = self.pending_requests.issue(Pending::Files { group });
        fx.request(request_id, Request::Ids(files.task(job)));
        request_id
    }

    /// Takes the result of the job that [`Self::file_if_due`] has started.
    pub(super) fn filed(&mut self, group_idx: GroupIdx, kind: Kind, result: Result<Added, Fault>, env: &Env) {
        if let Err(Fault::Unwritable(error)) = &result {
            self.pause_filing(error, env);
        }

        let group = &mut self.groups[group_idx];
        let before = group.stream(kind).index().map_or(0, Index::bytes);
        if let Loaded::Warm(index) = group.stream(kind) {
            index.end_filing(result);
        }
        group.evict_unused_pages(env.now.mono);
        let after = group.stream(kind).index().map_or(0, Index::bytes);
        self.index_memory.resized(before, after, env);
    }
}
