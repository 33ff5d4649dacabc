//! Submitting a batch, finishing or undoing it, and unloading the hub, which is one realm, when its state in memory
//! cannot be trusted.

use super::edge::EdgeId;
use super::journal::Batch;
use super::records::Change;
use super::session::Reply;
use super::submit::submit_error;
use super::{Hub, Phase, Purpose};
use crate::core::{Cause, Effects, Now, Request, invariant};
use drover_storage::StoreError;
use drover_wire::federation::{Code, Frame, close};

/// What is known about batches that did not become durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BatchFate {
    /// The store holds none of the batches' records.
    NotCommitted,
    /// The store may hold some or all of the batches' records, so the hub's memory cannot be trusted.
    Unknown,
}

impl Hub {
    /// Schedules the numbering of an edge's outbox (its epoch, and its last and acknowledged sequence numbers) to be
    /// stored with the open batch.
    pub(super) fn save_numbering(&mut self, id: EdgeId) {
        let batch = self.journal.commits.open_number();
        if std::mem::replace(&mut self.edges[id].numbered_in, batch) != batch {
            self.journal.commits.open.renumbered.push(id);
        }
    }

    pub(super) fn can_commit(&self) -> bool {
        self.phase == Phase::Serving
            && !self.backing_off
            && !self.stopping
            && self.journal.commits.in_flight().is_none()
    }

    /// If the hub may commit, submits the open batch to the store. It first adds the copies of the agent directory that
    /// are due to edges, and a record for each outbox whose epoch or sequence numbers have to be stored.
    pub(super) fn commit(&mut self, now: Now, fx: &mut dyn Effects) {
        let Some(generation) = self.generation else {
            return;
        };
        if !self.can_commit() {
            return;
        }

        self.publish_directory(now);
        for id in self.journal.commits.open.renumbered.clone() {
            let edge = &mut self.edges[id];
            let change = Change::Number {
                edge: &edge.name,
                numbering: edge.outbox.numbering,
            };
            // `released` holds the journal positions of removed entries and of earlier numbering records. A load needs
            // those records to recover the numbering only until this batch has stored it. `releasing` counts them, so
            // that `committed` can then have them deleted.
            edge.outbox.releasing = edge.outbox.released.len();

            // The new record will itself be obsolete once the numbering is stored again. It joins `released` only after
            // `releasing` was counted, so that it outlives this batch.
            let no_routing_log_row = None;
            let (position, _bytes) = self.journal.push(no_routing_log_row, Some(change));
            edge.outbox.released.push(position);
        }

        if let Some(part) = self.journal.submit(generation) {
            self.pending_requests
                .request(Purpose::Commit, Request::Append(vec![part]), fx);
        }
    }

    /// Takes the store's answer to the batch in flight.
    pub(super) fn committed(&mut self, now: Now, outcome: Result<(), StoreError>) {
        let Some(mut batch) = self.journal.commits.finish() else {
            self.broken(now, "an outcome without a batch");
            return;
        };

        // The connections that waited for the batch now have something to send: its replies, or refusals if it failed.
        self.writable.append(&mut self.awaiting_commit);
        // This gauge is the hub's reported readiness. `commit_failed` makes sure that another commit follows a failure.
        self.metrics.ready.set(outcome.is_ok().into());
        if let Err(error) = outcome {
            self.commit_failed(now, batch, error);
            return;
        }

        for rows in batch
            .rows
            .chunk_by(|(_, a), (_, b)| a.origin_edge == b.origin_edge)
        {
            let (_, route) = &rows[0];
            let origin = self.edges.intern(&route.origin_edge, &self.metrics);
            self.edges[origin].metrics.accepted.add(rows.len() as u64);
        }

        // These outboxes' epochs and sequence numbers are durable now, so a load no longer needs older records to
        // recover them. Those are the first `releasing` positions in `released`, as `commit` counted for this batch.
        for id in &batch.renumbered {
            let outbox = &mut self.edges[*id].outbox;
            if outbox.releasing > outbox.released.len() {
                self.broken(now, "a batch released more records than its outbox holds");
                return;
            }
            batch.obsolete.extend(outbox.released.drain(..outbox.releasing));
        }

        if let Err(what) = self.journal.committed(batch) {
            self.broken(now, what);
        }
    }

    /// Unloads the hub and reports that the invariant `what` does not hold.
    pub(super) fn broken(&mut self, now: Now, what: &'static str) {
        self.drop_realm(now);
        invariant::violated(what);
    }

    /// Closes every connection and has the hub loaded again from the store.
    pub(super) fn drop_realm(&mut self, now: Now) {
        let last_durable = self.journal.commits.done();
        self.journal.commits.finish();
        self.journal.commits.skip();
        self.metrics.ready.set(0);
        self.fail_replies(now, last_durable, BatchFate::Unknown);
    }

    /// Undoes a failed batch, and the open batch that was built on it. After an unknown outcome, `fail_replies` unloads
    /// the hub, and a later tick loads it again.
    fn commit_failed(&mut self, now: Now, batch: Batch, error: StoreError) {
        self.metrics.commit_failures.add(1);
        self.failed_at = Some(now.mono);
        self.backing_off = true;
        if let Some(suppressed) = self.warnings.due(now.mono) {
            tracing::error!(%error, suppressed, "the federation hub could not commit");
        }

        // `done` counts the failed batch already, and `skip` ends the open batch without submitting it.
        let last_durable_batch = self.journal.commits.done() - 1;
        let open_batch = self.journal.commits.skip();
        for batch in [open_batch, batch] {
            self.undo(batch);
        }
        for id in self.edges.ids() {
            self.edges[id].outbox.roll_back(self.journal.durable);
        }

        // An empty record gives the next commit something to write, so that the hub becomes ready again once the store
        // works, even if no edge sends anything.
        let no_routing_log_row = None;
        let no_change = None;
        self.journal.push(no_routing_log_row, no_change);

        let fate = if error == StoreError::NotCommitted {
            BatchFate::NotCommitted
        } else {
            BatchFate::Unknown
        };
        self.fail_replies(now, last_durable_batch, fate);
    }

    /// Replaces the replies that wait for a batch after `last_durable` with refusals. If the fate of those batches is
    /// unknown, it also closes every connection and marks the hub as unloaded.
    pub(super) fn fail_replies(&mut self, now: Now, last_durable: u64, fate: BatchFate) {
        let unknown = fate == BatchFate::Unknown;
        // The refusals wait for no batch, so the waiting connections can be flushed in this turn.
        self.writable.append(&mut self.awaiting_commit);
        let retry_after_ms = None;
        let code = if unknown {
            Code::Internal
        } else {
            Code::Unavailable
        };

        // On a full disk, a returning edge still gets its outbox, although `sent_max` could not be removed. At worst, a
        // restart before the next commit starts a new epoch, and the edge drops the repeats. In a cluster, a failed
        // commit often precedes a takeover, so the edge has to come back later.
        let serves_reads = !unknown && !self.placement.is_shared();

        for conn in self.sessions.ids() {
            let Some(session) = self.sessions.get_mut(conn) else {
                continue;
            };
            let mut fatal = unknown;
            session.replies.fail_after(last_durable, |reply| match reply {
                Reply::Ack { id, event_id, .. } => {
                    submit_error(id, Some(&event_id.to_string()), code.into(), retry_after_ms)
                }
                Reply::Welcome {
                    is_epoch_known: true, ..
                } if serves_reads => reply.clone(),
                Reply::Welcome { .. } => {
                    // The handshake cannot complete without its welcome.
                    fatal = true;
                    Reply::Other(Frame::error(code).to_string())
                }
                Reply::Refused(..) | Reply::Other(_) => reply.clone(),
            });
            if fatal {
                self.close(now, conn, close::INTERNAL, Cause::StoreUnavailable);
            }
        }

        if unknown {
            self.phase = Phase::Unloaded;
        }
    }

    /// Reverts what a batch that was not committed has changed in memory. The caller removes its outbox entries, with
    /// `Outbox::roll_back`.
    fn undo(&mut self, batch: Batch) {
        for (_, route) in batch.rows.iter().rev() {
            let origin = self.edges.intern(&route.origin_edge, &self.metrics);
            self.edges[origin].seen.undo(&route.event_id);
            self.edges[origin].metrics.refused.add(1);
        }
        for (id, name, previous) in batch.agents.into_iter().rev() {
            self.edges[id].set_agent(&name, previous);
        }
        for id in batch.directories {
            self.mark_directory_outdated(id);
        }
        for id in batch.renumbered {
            self.save_numbering(id);
        }
    }
}
