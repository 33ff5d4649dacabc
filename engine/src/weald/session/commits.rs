//! Acts on the outcome of a write batch: tells subscribers, absent devices, running DROPs and the writers, in that
//! order.

use super::Sessions;
use crate::core::{Cause, CloseHow, CloseReason, ConnId, Effects, invariant};
use crate::weald::connection::Queued;
use crate::weald::ids::GroupIdx;
use crate::weald::log::fanout;
use crate::weald::log::ingest::{Batch, NewHandshake};
use crate::weald::realm::tables::GroupTable;
use crate::weald::refusal::Refusal;
use crate::weald::{Waiter, Weald, message};
use drover_storage::StoreError;
use drover_wire::weald::error::Code;

impl Weald {
    /// Handles the store's answer to the batch in flight, which has one outcome for each realm.
    pub(crate) fn batch_done(&mut self, outcomes: &[Result<(), StoreError>], fx: &mut dyn Effects) {
        let durable_to = self.log.ingest.done();
        let Some(end) = self.log.end_batch(outcomes, &self.env) else {
            invariant::violated("an outcome without a batch");
            return;
        };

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
            self.batch_committed(batch, fx);
        }

        for realm in end.unknown {
            self.drop_realm(realm, fx);
        }
        if end.retries_deletions {
            self.log
                .submit_batch(&mut self.realms, &self.loads, &self.env, fx);
        }
        self.load_deferred(fx);
    }

    /// Delivers a durable batch, wakes absent devices, advances its DROPs, and acknowledges its writers.
    fn batch_committed(&mut self, batch: Batch, fx: &mut dyn Effects) {
        let records = self.log.mark_durable(&batch, &self.env);

        for handshake in &batch.handshakes {
            self.deliver_handshake(handshake, fx);
        }
        for run in &batch.runs {
            let group = &mut self.log.groups[run.group];
            let meter = self.tenants.meter(group.realm);
            meter.counted.envelopes += run.items.len() as u64;
            meter.sent(fanout::deliver(group, run, &self.env, fx));
        }
        for &(realm, envelopes) in &batch.orphaned_envelopes {
            self.tenants.meter(realm).counted.envelopes += envelopes;
            self.env.metrics.envelopes_accepted.add(envelopes);
        }
        self.log.indexes_grew(records, &self.sessions.table, &self.env);

        // A realm that has left memory during the commit is loaded again, so that its absent devices can be woken.
        for (realm, category) in self.log.wakes_after(&batch, &self.env) {
            let id = self.realms[realm].id.clone();
            self.when_loaded(&id, Waiter::Wake(category), fx);
        }

        for part in &batch.parts {
            self.log.part_deleted(part, &self.env);
            self.answer_drops(fx);
        }

        for (conn, _) in batch.waiting {
            self.flush_replies(conn, fx);
        }
        for (conn, _) in self.log.ingest.skip_duplicates() {
            self.flush_replies(conn, fx);
        }
    }

    /// Sends a committed HANDSHAKE to its group. If it neither fits a subscriber's outbox nor may wait among its
    /// replies, that connection is closed: a handshake cannot be skipped, so the client must subscribe again and get
    /// all of them.
    fn deliver_handshake(&mut self, handshake: &NewHandshake, fx: &mut dyn Effects) {
        let group = &mut self.log.groups[handshake.group];
        let meter = self.tenants.meter(group.realm);
        let without_room = fanout::deliver_handshake(meter, group, handshake, &self.env, fx);

        for conn in without_room {
            let Some((mut member, log, env)) = self.member(conn) else {
                continue;
            };
            if fanout::hold_live(&mut member, &mut log.groups[handshake.group], handshake, env) {
                self.flush_replies(conn, fx);
            } else {
                self.detach(conn);
                fx.internal_close(conn, CloseHow::Flush, CloseReason::SlowReader, Cause::SlowReader);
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
            fx.internal_refused(conn, refusal.for_operator());
        }

        self.flush_replies(conn, fx);
    }
}

impl Sessions {
    /// Called after HANDSHAKEs of these groups, which had waited among the connection's replies, were sent. Resumes
    /// live delivery for each group that has no more of them waiting.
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
