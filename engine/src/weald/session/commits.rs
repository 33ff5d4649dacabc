//! Acts on the outcome of a write batch: tells subscribers, absent devices, running DROPs and the writers, in that
//! order.

use super::Sessions;
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Effects, PipelineId, invariant};
use crate::weald::connection::Queued;
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::log::fanout;
use crate::weald::log::ingest::{Batch, NewHandshake};
use crate::weald::realm::tables::GroupTable;
use crate::weald::refusal::Refusal;
use crate::weald::{Waiter, Weald, message};
use drover_storage::StoreError;
use drover_wire::weald::error::Code;

impl Weald {
    /// Handles the store's answer to a pipeline's batch in flight, which has one outcome for each realm.
    pub(crate) fn batch_done(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        outcomes: &[Result<(), StoreError>],
        fx: &mut dyn Effects,
    ) {
        // This is the number of the batch before the one in flight, so it must be read before `end_batch` advances it.
        // A reply that waits for a batch after `durable_to` fails if its records are lost.
        let durable_to = self.log.ingest.done(pipeline);
        let Some(end) = self.log.end_batch(pipeline, outcomes, &self.env) else {
            invariant::violated("an outcome without a batch");
            return;
        };

        // A realm whose commit has failed loses its records both in this batch and in the open one that follows it.
        for lost in end.lost {
            // A record with an unknown outcome may be stored. Its writer's retry is then a duplicate, which wakes
            // nobody, so absent devices are woken now.
            for (realm_idx, category) in self.log.wakes_after(&lost, &self.env) {
                if end.unknown.contains(&realm_idx)
                    && let Some(realm) = self.realms.get_mut(realm_idx)
                {
                    self.realtime.announce(realm, category, &self.env, fx);
                }
            }
            self.log
                .roll_back(&lost, &mut self.realms, end.retries_deletions, &self.env);
            self.answer_drops(fx);
            for (conn, _) in lost.waiting {
                self.fail_waiting(conn, durable_to, fx);
            }
        }

        if let Some(batch) = end.committed {
            self.batch_committed(pipeline, batch, durable_to, fx);
        }

        // These realms' records may or may not have been stored, so the realms leave memory and are read again on their
        // next use.
        for realm in end.unknown {
            self.drop_realm(realm, fx);
        }
        // A full disk may have refused the batch only because of its appends, so the deletions of its DROPs are
        // submitted again at once.
        if end.retries_deletions {
            self.log
                .submit_batches(&mut self.realms, &self.loads, &self.env, fx);
        }

        // After a takeover, thousands of loads may be deferred. So a realm's own commit has them checked again only if
        // that realm's load was waiting for a batch.
        let may_free_a_load = match pipeline {
            PipelineId::Common => true,
            PipelineId::Own(realm) => self.loads.io[realm].after_batch > durable_to,
        };
        if may_free_a_load {
            self.load_deferred(fx);
        }
    }

    /// Delivers a durable batch, wakes absent devices, continues the DROPs whose deletions were in the batch, and
    /// acknowledges the batch's writers. `previous_batch` is the number of the pipeline's batch before this one.
    fn batch_committed(
        &mut self,
        pipeline: PipelineId<RealmIdx>,
        batch: Batch,
        previous_batch: u64,
        fx: &mut dyn Effects,
    ) {
        let records = self.log.mark_durable(&batch, &self.env);

        for handshake in &batch.handshakes {
            self.deliver_handshake(handshake, previous_batch, fx);
        }
        for run in &batch.runs {
            let group = &mut self.log.groups[run.group];
            let meter = self.tenants.meter(group.realm);
            meter.counted.envelopes += run.items.len() as u64;
            meter.sent(fanout::deliver(group, run, &self.env, fx));
        }
        // The realms of these envelopes left memory during the commit, so they have no subscribers to deliver to.
        for &(realm, envelopes) in &batch.orphaned_envelopes {
            self.tenants.meter(realm).counted.envelopes += envelopes;
            self.env.metrics.envelopes_accepted.add(envelopes);
        }
        // This evicts index pages if the new records have taken the indexes over their memory budget.
        self.log
            .indexes_grew(records, &self.sessions.table, &self.env, fx);
        self.log.file_grown(&batch, &self.env, fx);

        // A realm that has left memory during the commit is loaded again, so that its absent devices can be woken.
        for (realm, category) in self.log.wakes_after(&batch, &self.env) {
            let id = self.realms[realm].id.clone();
            self.when_loaded(&id, Waiter::Wake(category), fx);
        }

        // A part is what this batch has deleted for one DROP.
        for part in &batch.parts {
            let group = &self.log.groups[part.group];
            self.collector
                .tallies
                .forget_group(&self.realms[group.realm].id, &group.id);
            self.log.part_deleted(part, &self.env, fx);
            self.answer_drops(fx);
        }

        for (conn, _) in batch.waiting {
            self.flush_replies(conn, fx);
        }
        // If the open batch holds only duplicates of what has just become durable, it needs no commit, and its writers
        // are acknowledged too.
        for (conn, _) in self.log.ingest.skip_duplicates(pipeline) {
            self.flush_replies(conn, fx);
        }
    }

    /// Sends a committed HANDSHAKE to its group. If a subscriber cannot take it yet, `fanout::hold_live` decides whether
    /// the frame may wait among that connection's replies. If not, the connection is closed: a handshake cannot be
    /// skipped, so the client must subscribe again and get all of them.
    fn deliver_handshake(&mut self, handshake: &NewHandshake, previous_batch: u64, fx: &mut dyn Effects) {
        let group = &mut self.log.groups[handshake.group];
        let meter = self.tenants.meter(group.realm);
        let not_reached =
            fanout::deliver_handshake(meter, group, handshake, &self.sessions.table, &self.env, fx);

        for conn in not_reached {
            let Some((mut member, log, env)) = self.member(conn) else {
                continue;
            };
            let group = &mut log.groups[handshake.group];
            if fanout::hold_live(&mut member, group, handshake, previous_batch, env) {
                // The batch's further acknowledgements must wait, or they could overtake its next HANDSHAKE.
                self.flush_replies_up_to(conn, previous_batch, fx);
            } else {
                self.detach(conn);
                fx.close(conn, CloseHow::Flush, CloseReason::SlowReader, Cause::SlowReader);
            }
        }
    }

    /// Replaces the connection's replies that wait for a batch after `durable_to` with `retry/backpressure`.
    pub(crate) fn fail_waiting(&mut self, conn: ConnId, durable_to: u64, fx: &mut dyn Effects) {
        let refusal = self.sessions.jitter.apply(Refusal::STORE_UNAVAILABLE);
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };

        let map = session.map;
        let mut errors = 0;
        session.replies.fail_after(durable_to, |_| {
            errors += 1;
            Queued::Ready(message::refusal(&refusal, map))
        });
        for _ in 0..errors {
            self.env.metrics.count_error(Code::Backpressure);
            fx.refused(conn, refusal.for_operator());
        }

        self.flush_replies(conn, fx);
    }
}

impl Sessions {
    /// Resumes live delivery to the connection for each group in `released` that has no more HANDSHAKEs among the
    /// connection's queued replies. Live delivery is held while one is queued, so that nothing overtakes it.
    pub(crate) fn release_live(&self, conn: ConnId, released: &[GroupIdx], groups: &mut GroupTable) {
        for &group_idx in released {
            let waits = |owed: &Queued| matches!(owed, Queued::Live { group, .. } if *group == group_idx);
            let is_free = self.get(conn).is_some_and(|s| !s.replies.iter().any(waits));
            if let Some(subscriber) = groups[group_idx].subscriber(conn)
                && is_free
            {
                subscriber.held = false;
            }
        }
    }
}
