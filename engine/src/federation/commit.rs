//! Submitting a batch, finishing or undoing it, and dropping the realm when its state cannot be trusted.

use super::edge::EdgeId;
use super::journal::Batch;
use super::records::Change;
use super::session::Reply;
use super::submit::refusal;
use super::{Hub, Phase, Purpose};
use crate::core::{Cause, Effects, Now, Request, invariant};
use drover_storage::StoreError;
use drover_wire::federation::{Code, Frame, close};

impl Hub {
    /// Has the outbox's numbering written with the open batch.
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

    pub(super) fn commit(&mut self, now: Now, fx: &mut dyn Effects) {
        let Some(generation) = self.generation.filter(|_| self.can_commit()) else {
            return;
        };
        self.publish_directory(now);
        for id in self.journal.commits.open.renumbered.clone() {
            let edge = &mut self.edges[id];
            let change = Change::Number {
                edge: &edge.name,
                numbering: edge.outbox.numbering,
            };
            edge.outbox.releasing = edge.outbox.released.len();
            edge.outbox.released.push(self.journal.push(None, Some(change)).0);
        }
        if let Some(part) = self.journal.submit(generation) {
            self.tickets.ask(Purpose::Commit, Request::Append(vec![part]), fx);
        }
    }

    pub(super) fn committed(&mut self, now: Now, outcome: Result<(), StoreError>) {
        let Some(mut batch) = self.journal.commits.finish() else {
            return self.broken(now, "an outcome without a batch");
        };
        self.writable.append(&mut self.awaiting_commit);
        self.metrics.ready.set(outcome.is_ok().into());
        if let Err(error) = outcome {
            return self.commit_failed(now, batch, error);
        }
        for rows in batch.rows.chunk_by(|a, b| a.1.origin_edge == b.1.origin_edge) {
            let origin = self.edges.intern(&rows[0].1.origin_edge, &self.metrics);
            self.edges[origin].metrics.accepted.add(rows.len() as u64);
        }
        for id in &batch.renumbered {
            let outbox = &mut self.edges[*id].outbox;
            if outbox.releasing > outbox.released.len() {
                return self.broken(now, "a batch released more records than its outbox holds");
            }
            batch.obsolete.extend(outbox.released.drain(..outbox.releasing));
        }
        if let Err(what) = self.journal.committed(batch) {
            self.broken(now, what);
        }
    }

    /// An invariant does not hold.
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
        self.fail_replies(now, last_durable, true);
    }

    /// The open batch was built on the failed one, so both are undone. After an unknown outcome the hub is loaded again.
    fn commit_failed(&mut self, now: Now, batch: Batch, error: StoreError) {
        self.metrics.commit_failures.add(1);
        (self.failed_ms, self.backing_off) = (Some(now.mono_ms), true);
        if let Some(suppressed) = self.warnings.due(now.mono_ms) {
            tracing::error!(%error, suppressed, "the federation hub could not commit");
        }
        let last_durable = self.journal.commits.done() - 1;
        for batch in [self.journal.commits.skip(), batch] {
            self.undo(batch);
        }
        for id in self.edges.ids() {
            self.edges[id].outbox.roll_back(self.journal.durable);
        }
        // An empty record probes the store, so that readiness returns without traffic.
        self.journal.push(None, None);
        self.fail_replies(now, last_durable, error != StoreError::NotCommitted);
    }

    /// Refuses what waits for a batch after `last_durable`. If its outcome is `unknown`, the realm is dropped too.
    pub(super) fn fail_replies(&mut self, now: Now, last_durable: u64, unknown: bool) {
        self.writable.append(&mut self.awaiting_commit);
        let code = if unknown {
            Code::Internal
        } else {
            Code::Unavailable
        };
        for conn in self.sessions.ids() {
            let Some(session) = self.sessions.get_mut(conn) else {
                continue;
            };
            let mut fatal = unknown;
            session.replies.fail_after(last_durable, |reply| match reply {
                Reply::Ack { id, event_id, .. } => refusal(id, Some(&event_id.to_string()), code, None),
                Reply::Welcome(_) => {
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
