//! Rebuilding the hub's state, a page at a time: first the ids that detect duplicate envelopes (the *seen-set*) from
//! the routing log, then everything else from the journal. Before that, this node takes both streams over in the store,
//! so that no write of a former owner can land after they have been read.

use super::directory::Directory;
use super::edge::{Agent, EdgeId, Edges};
use super::journal::{Journal, page_summary};
use super::outbox::{Entry, Source};
use super::records::{
    self, Change, JOURNAL, READ_BYTES_MAX, READ_RECORDS_MAX, ROUTING_LOG, Record, Route, Row,
};
use super::{Hub, Phase, Purpose};
use crate::core::{Answer, Effects, Now, Request, invariant};
use drover_media::time::WallTime;
use drover_storage::StoreError;
use std::mem;

/// The steps of loading the hub from the store, in order. `from` is the next record to read. `logged` is the journal
/// position up to which routes have been copied from the journal to the routing log.
#[derive(Clone, Copy)]
pub(super) enum Step {
    TakeLog,
    TakeJournal,
    Log { from: u64, logged: u64 },
    Journal { from: u64, logged: u64 },
}

impl Hub {
    pub(super) fn load(&mut self, fx: &mut dyn Effects) {
        self.clear();
        self.phase = Phase::Loading;
        self.request(Step::TakeLog, fx);
    }

    /// Frees the state. No store request may be outstanding.
    pub(super) fn clear(&mut self) {
        // Batch numbers must not restart, because a closing connection may still hold replies that are sent only once
        // the batch with their number has ended. `skip` ends the open batch and discards its contents.
        let mut commits = mem::take(&mut self.journal.commits);
        commits.skip();
        self.journal = Journal {
            commits,
            ..Journal::default()
        };
        self.phase = Phase::Unloaded;
        self.edges = Edges::default();
        self.directory = Directory::default();
    }

    fn request(&mut self, step: Step, fx: &mut dyn Effects) {
        let read = |stream, from| Request::Read {
            stream,
            from,
            records_max: READ_RECORDS_MAX,
            bytes_max: READ_BYTES_MAX,
        };
        let Some(generation) = self.generation else { return };
        let request = match step {
            Step::TakeLog => Request::Take(records::realm(), ROUTING_LOG, generation),
            Step::TakeJournal => Request::Take(records::realm(), JOURNAL, generation),
            Step::Log { from, .. } => read(ROUTING_LOG, from),
            Step::Journal { from, .. } => read(JOURNAL, from),
        };
        self.pending_requests.request(Purpose::Load(step), request, fx);
    }

    pub(super) fn loaded(&mut self, now: Now, step: Step, answer: Answer, fx: &mut dyn Effects) {
        if self.stopping {
            self.phase = Phase::Unloaded;
            return;
        }
        match self.advance(now, step, answer) {
            Ok(Some(next)) => self.request(next, fx),
            Ok(None) => {
                self.bound_cursors();
                self.phase = Phase::Serving;
                self.metrics.ready.set(1);
                for conn in self.sessions.ids() {
                    self.challenge(conn);
                }
            }
            Err(error) => {
                self.phase = Phase::Unloaded;
                if let Some(suppressed) = self.warnings.due(now.mono) {
                    tracing::error!(%error, suppressed, "the federation hub could not be loaded; retrying");
                }
            }
        }
    }

    /// Fixes how much each edge can have received before this load, and stores that bound where the journal lacks it.
    ///
    /// The store may have been rolled back, so that new entries reuse numbers that an edge has seen. Without the stored
    /// bound, the next load would count those entries as sent, and the edge's cursor would acknowledge them.
    fn bound_cursors(&mut self) {
        for id in self.edges.ids() {
            let outbox = &mut self.edges[id].outbox;
            let numbering = &mut outbox.numbering;
            outbox.sent_before_load = numbering.sent_max.unwrap_or(numbering.last);

            if numbering.sent_max.is_none() {
                numbering.sent_max = Some(outbox.sent_before_load);
                self.save_numbering(id);
            }
        }
    }

    /// Applies the store's answer to `step`. Returns the next step, or `None` once the hub is loaded.
    fn advance(&mut self, now: Now, step: Step, answer: Answer) -> Result<Option<Step>, StoreError> {
        match (step, answer) {
            (Step::TakeLog, Answer::Head(head)) => {
                self.journal.last = head?.unwrap_or(0);
                Ok(Some(Step::TakeJournal))
            }
            (Step::TakeJournal, Answer::Head(head)) => {
                // The previous step stored the routing log's highest number in `journal.last`.
                let logged = self.journal.last;

                // New positions must be at least the store's `first_seq`. They must also exceed `logged`, because a
                // load assumes that the routes at journal positions up to it are in the routing log already.
                let last = head?.unwrap_or(0).max(logged).max(self.config.first_seq - 1);
                self.journal.last = last;
                self.journal.durable = last;
                // The agent directory's revision is the position of its latest change, but that record may have been
                // deleted. Starting at `last` keeps the revision from going backwards.
                self.directory.revision = last;
                Ok(Some(Step::Log { from: 0, logged }))
            }
            (Step::Log { logged, .. }, Answer::Read(pages)) => {
                // `next` stays at the journal only if the answer has no pages, which marks the end of the routing log.
                let mut next = Step::Journal { from: 0, logged };
                for page in pages? {
                    let rows: Vec<Row> = records::decode(&page.bytes)?;
                    self.journal.pages.extend(page_summary(&rows));
                    for (_, route) in &rows {
                        self.remember(now, route);
                    }
                    next = Step::Log {
                        from: page.seq + 1,
                        logged,
                    };
                }
                Ok(Some(next))
            }
            (Step::Journal { logged, .. }, Answer::Read(page)) => {
                // An empty answer marks the end of the journal, and of the load.
                let mut next = None;
                for stored in page? {
                    self.load_record(now, stored.seq, &stored.bytes, logged)?;
                    next = Some(Step::Journal {
                        from: stored.seq + 1,
                        logged,
                    });
                }
                Ok(next)
            }
            _ => {
                // `loaded` does this after every error, but in a debug build `violated` panics first.
                self.phase = Phase::Unloaded;
                invariant::violated("the answer to a load has the wrong type");
                Err(StoreError::Unknown)
            }
        }
    }

    /// Applies the journal record at `position`. The routes up to position `logged` are known from the routing log already.
    fn load_record(&mut self, now: Now, position: u64, bytes: &[u8], logged: u64) -> Result<(), StoreError> {
        let Record {
            route,
            change,
            restored,
        } = records::decode(bytes)?;
        let origin = route
            .as_ref()
            .map(|route| self.edges.intern(&route.origin_edge, &self.metrics));

        if restored {
            self.void_epochs(position);
        } else {
            self.replay(position, origin, change)?;
        }

        if let Some(route) = route
            && position > logged
        {
            self.remember(now, &route);
            self.journal.unlogged.push((position, route));
        }
        Ok(())
    }

    /// Applies the journal record at `position`, which says that a backup was imported. Each edge's outbox is numbered
    /// anew (a new epoch) when the edge next connects.
    fn void_epochs(&mut self, position: u64) {
        for id in self.edges.ids() {
            self.edges[id].outbox.numbering.first_seq = u64::MAX;
            self.save_numbering(id);
        }
        self.journal.commits.open.obsolete.push(position);
    }

    /// Adds the id of a route's envelope to its origin's `seen` set, so that a repeat is recognised as a duplicate. An
    /// expired route is skipped.
    fn remember(&mut self, now: Now, route: &Route) {
        if route.logged_ms > self.seen_since(now).as_ms() {
            let origin = self.edges.intern(&route.origin_edge, &self.metrics);
            self.edges[origin].seen.insert(route.event_id, route.logged_ms);
        }
    }

    /// Applies the change of the journal record at `position` to its edge. A record without a change is obsolete, and
    /// is queued for deletion.
    fn replay(
        &mut self,
        position: u64,
        origin: Option<EdgeId>,
        change: Option<Change>,
    ) -> Result<(), StoreError> {
        let Some(change) = change else {
            self.journal.garbage.push(position);
            return Ok(());
        };

        let (Change::Enqueue { edge, .. } | Change::Number { edge, .. } | Change::Agent { edge, .. }) =
            change;
        let id = self.edges.intern(edge, &self.metrics);
        let edge = &mut self.edges[id];

        match change {
            Change::Enqueue {
                seq,
                at_ms,
                envelope,
                hint,
                replaces,
                ..
            } => {
                if let Some(index) = replaces.and_then(|position| edge.outbox.find(position)) {
                    // This adds the replaced entry's position to `released`.
                    edge.outbox.remove(index);
                }
                // Only the hub's own events have a `hint`, which is their kind. Any other entry has a route, which
                // names its origin.
                let source = hint
                    .map(Source::Hub)
                    .or(origin.map(Source::Edge))
                    .ok_or(StoreError::Damaged)?;
                edge.outbox.push(Entry {
                    seq,
                    position,
                    source,
                    at: WallTime::from_ms(at_ms),
                    bytes: envelope.len() as u64,
                    record: None,
                });
            }
            Change::Number { numbering, .. } => {
                edge.outbox.numbering = numbering;
                edge.outbox.acknowledge(numbering.acked);
                // This record makes the removed entries and the previous numbering record obsolete. It is itself needed
                // until the next numbering record, so it waits in `released`.
                self.journal.garbage.append(&mut edge.outbox.released);
                edge.outbox.released.push(position);
            }
            Change::Agent { name, listing, .. } => {
                let previous = edge.set_agent(
                    name,
                    listing.map(|listing| Agent {
                        position,
                        listing: listing.into(),
                    }),
                );
                if let Some(previous) = previous {
                    self.journal.garbage.push(previous.position);
                }
                // A removal is not garbage yet, because it must outlast the registration that it cancels.
                if listing.is_none() {
                    self.journal.tombstones.push(position);
                }
            }
        }
        Ok(())
    }
}
