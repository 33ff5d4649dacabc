//! Group commit for the journal, and its compaction.
//!
//! A store may apply only part of a batch, so each step waits until the previous one is durable: a record is appended, its
//! route is copied to the routing log, a later record makes it obsolete, and only then is it deleted.
//!
//! A *route* says which edge sent an envelope to which, and when. It is one *row* of the routing log, whose records are
//! *pages* of rows. *Garbage* is the obsolete journal records that have not been deleted yet. A *tombstone* is a record
//! that removes an agent, and becomes garbage only once the agent's registration has been deleted.

use super::edge::{Agent, EdgeId};
use super::records::{self, Change, JOURNAL, ROUTING_LOG, Record, Route, Row, append};
use crate::core::Commits;
use crate::core::disk_budget::Reservation;
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::Generation;
use drover_storage::stream::{Append, Delete, Part};
use std::collections::VecDeque;
use std::mem;

/// Once this many routes (rows of the routing log) are only in the journal, the next batch copies them to the routing
/// log without waiting for the periodic sweep.
const FULL_PAGE_ROWS: usize = 1024;
/// The most rows in one page of the routing log. It exceeds `FULL_PAGE_ROWS`, so that a backlog can be caught up.
const PAGE_ROWS_MAX: usize = 4 * FULL_PAGE_ROWS;
/// An estimate of one encoded row's size. It only sets a buffer's initial capacity.
const ROW_BYTES_ESTIMATE: usize = 96;
/// A cutoff time that no page of the routing log is older than, for a compaction that is to prune none.
const PRUNE_NOTHING: WallTime = WallTime::ZERO;
/// The most journal records, and the most pages of the routing log, that one batch deletes.
const DELETES_MAX: usize = 4096;

/// One commit, with what is needed to finish or undo it.
#[derive(Default)]
pub(super) struct Batch {
    appends: Vec<Append>,
    last_position: u64,
    compaction: Option<Compaction>,
    pub(super) disk: Reservation,
    /// The route and journal position of each envelope that was accepted into this batch.
    pub(super) rows: Vec<Row>,
    /// The edges whose outbox numbering (the epoch, and the last and the acknowledged sequence number) is written with
    /// this batch.
    pub(super) renumbered: Vec<EdgeId>,
    /// The changes to the directory of agents, kept so that they can be undone: the edge, the agent's name and its
    /// previous entry.
    pub(super) agents: Vec<(EdgeId, String, Option<Agent>)>,
    /// The edges for which this batch queues a copy of the directory of agents.
    pub(super) directories: Vec<EdgeId>,
    /// The positions of the journal records that are obsolete once the batch is durable.
    pub(super) obsolete: Vec<u64>,
    /// The positions of this batch's records that remove an agent from the directory.
    pub(super) tombstones: Vec<u64>,
}

/// What one batch compacts, as counts of entries at the front of the journal's queues. They are removed from memory
/// once the batch is durable.
struct Compaction {
    /// The routes of `unlogged` that are copied to a new page of the routing log.
    rows: usize,
    /// The journal records that are deleted.
    garbage: usize,
    /// The expired pages that are deleted from the routing log.
    pages: usize,
}

#[derive(Default)]
pub(super) struct Journal {
    pub(super) commits: Commits<Batch>,
    /// The highest position, that is record number, assigned in the journal.
    pub(super) last: u64,
    /// Every record up to this position is durable or was rolled back.
    pub(super) durable: u64,
    /// The routes that are durable in journal records, but have not been copied to the routing log yet.
    pub(super) unlogged: Vec<Row>,
    /// The pages of the routing log, oldest first.
    pub(super) pages: VecDeque<PageSummary>,
    /// The positions of the obsolete journal records, which a compaction will delete.
    pub(super) garbage: Vec<u64>,
    /// The positions of the durable records that remove an agent. Such a tombstone is deleted only after all older
    /// obsolete records. Otherwise a crash could leave the agent's registration without its removal.
    pub(super) tombstones: Vec<u64>,
    /// If set, the next batch compacts the journal, and prunes the pages of the routing log that are older than this
    /// time. The periodic sweep sets it.
    pub(super) compact_before: Option<WallTime>,
}

/// What the hub keeps in memory about a page of the routing log.
pub(super) struct PageSummary {
    /// The page's number in its stream, which is the position of its last row.
    number: u64,
    /// When its newest row was logged.
    newest_at: WallTime,
}

/// Summarizes the page that holds `rows`. Returns `None` if there are no rows.
pub(super) fn page_summary(rows: &[Row]) -> Option<PageSummary> {
    let (last_position, _) = rows.last()?;
    Some(PageSummary {
        number: *last_position,
        newest_at: WallTime::from_ms(rows.iter().map(|(_, route)| route.logged_ms).max()?),
    })
}

impl Journal {
    /// Adds a record to the open batch. Returns its position and its bytes.
    pub(super) fn push(&mut self, route: Option<Route>, change: Option<Change>) -> (u64, Bytes) {
        let envelope_bytes = match change {
            Some(Change::Enqueue { envelope, .. }) => envelope.len(),
            _ => 0,
        };
        let record = Record {
            route,
            change,
            restored: false,
        };
        let bytes = records::encode(&record, envelope_bytes + 192);

        self.last += 1;
        let batch = &mut self.commits.open;
        let mut appended = append(JOURNAL, self.last, bytes.clone());
        // Backups tell a clone of the disk by its messages, so only an envelope from one edge to another counts as one.
        if matches!(record.change, Some(Change::Enqueue { hint: None, .. })) {
            appended.id = Append::JOURNAL_MESSAGE_ID;
        }
        batch.appends.push(appended);
        if let Some(route) = record.route {
            batch.rows.push((self.last, route));
        }
        if record.change.is_none() {
            batch.obsolete.push(self.last);
        }
        (self.last, bytes)
    }

    /// Whether every change is durable.
    pub(super) fn is_idle(&self) -> bool {
        let open = &self.commits.open;
        self.commits.in_flight().is_none() && open.appends.is_empty() && open.renumbered.is_empty()
    }

    /// Puts the open batch in flight, and returns what to write. Returns `None` if there is nothing to write, or if
    /// another batch is still in flight.
    pub(super) fn submit(&mut self, generation: Generation) -> Option<Part> {
        if self.commits.in_flight().is_some() {
            return None;
        }

        // Only a compaction copies routes to the routing log, so one also starts once there are enough for a full page.
        let full_page = self.unlogged.len() >= FULL_PAGE_ROWS;
        let prune_before = self.compact_before.take().or(full_page.then_some(PRUNE_NOTHING));
        if prune_before.is_none() && self.is_idle() {
            return None;
        }

        let mut part = Part::new(records::realm(), generation);
        part.appends = mem::take(&mut self.commits.open.appends);
        let compaction = prune_before.map(|before| self.compact(before, &mut part));
        if part.is_empty() {
            return None;
        }

        let batch = self.commits.submit()?;
        batch.last_position = self.last;
        batch.compaction = compaction;
        Some(part)
    }

    /// Adds a compaction to `part`: it copies routes to a new page of the routing log, deletes obsolete records, and prunes
    /// the pages older than `before`. The journal's queues shrink only in [`Self::committed`].
    fn compact(&mut self, before: WallTime, part: &mut Part) -> Compaction {
        let rows = &self.unlogged[..self.unlogged.len().min(PAGE_ROWS_MAX)];
        if let Some((position, _)) = rows.last() {
            part.appends.push(append(
                ROUTING_LOG,
                *position,
                records::encode(rows, rows.len() * ROW_BYTES_ESTIMATE),
            ));
        }

        // A tombstone must outlast the registration that it cancels, or a load would bring the agent back. That
        // registration is certain to be deleted once no garbage is older than the tombstone.
        let oldest = self.garbage.iter().min().copied().unwrap_or(u64::MAX);
        self.garbage
            .extend(self.tombstones.extract_if(.., |position| *position < oldest));
        self.garbage.sort_unstable();

        // An obsolete journal record holds the only copy of its route until that is durable in the routing log, so
        // deleting stops at the first route that is not.
        let first_unlogged = rows.first().map_or(u64::MAX, |(position, _)| *position);
        let garbage = self
            .garbage
            .partition_point(|position| *position < first_unlogged)
            .min(DELETES_MAX);
        let runs = self.garbage[..garbage].chunk_by(|a, b| b - a <= 1);
        part.deletes
            .extend(runs.map(|run| Delete::Range(JOURNAL, run[0]..=run[run.len() - 1])));

        let pages = self
            .pages
            .iter()
            .take(DELETES_MAX)
            .take_while(|page| page.newest_at < before)
            .count();
        if pages > 0 {
            part.deletes
                .push(Delete::Range(ROUTING_LOG, 0..=self.pages[pages - 1].number));
        }

        Compaction {
            rows: rows.len(),
            garbage,
            pages,
        }
    }

    /// Accounts for a batch that is now durable. Fails if the batch's `Compaction` counts more entries than the
    /// journal's queues hold, which is a bug.
    pub(super) fn committed(&mut self, batch: Batch) -> Result<(), &'static str> {
        self.durable = batch.last_position;

        if let Some(done) = batch.compaction {
            if done.pages > self.pages.len()
                || done.rows > self.unlogged.len()
                || done.garbage > self.garbage.len()
            {
                return Err("a batch compacted more than the journal holds");
            }

            // The compaction has deleted the routing log's expired pages, and appended one with the copied routes.
            self.pages.drain(..done.pages);
            self.pages.extend(page_summary(&self.unlogged[..done.rows]));
            self.unlogged.drain(..done.rows);
            self.garbage.drain(..done.garbage);

            // More garbage may be left. Setting any cutoff time makes the next batch compact too.
            if done.garbage == DELETES_MAX {
                self.compact_before.get_or_insert(PRUNE_NOTHING);
            }
        }

        self.unlogged.extend(batch.rows);
        self.garbage.extend(batch.obsolete);
        self.tombstones.extend(batch.tombstones);
        Ok(())
    }
}
