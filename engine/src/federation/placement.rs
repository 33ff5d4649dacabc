//! The hub in a cluster. The node that owns the first cluster slot serves it, and every other node forwards the hub's
//! connections there before their first frame.

use super::commit::BatchFate;
use super::{Hub, PROTOCOL, Phase, records};
use crate::core::{Cause, ConnId, Destination, Effects, Migration, Now, codec};
use drover_media::time::MonoTime;
use drover_storage::cluster::{Owner, Slot};
use drover_wire::federation::close;
use minicbor::{Decode, Encode};

/// The largest encoded [`Forwarded`] that is accepted. It leaves room for fields of later releases.
pub(super) const SESSION_BYTES_MAX: usize = 4 << 10;

/// The session state that is sent with a connection that is forwarded to the hub's node. It is empty, because the
/// connection is forwarded before its first frame.
#[derive(Encode, Decode)]
pub(super) struct Forwarded {}

impl Hub {
    fn owner(&self) -> Owner {
        self.placement.owner_of(|| Slot::FIRST)
    }

    /// Whether this shard may take connections for the hub, and load it.
    pub(super) fn is_open(&self) -> bool {
        self.phase != Phase::OtherShard
            && self.generation.is_some()
            && !self.stopping
            && !self.placement.is_lapsed()
    }

    /// Hands a new connection to the hub: opens it here, moves it to the hub's shard, or forwards it to the hub's node.
    /// It is closed if the hub is stopping, or if this node has lapsed (its cluster heartbeat is overdue).
    pub(super) fn route(&mut self, now: Now, conn: ConnId, fx: &mut dyn Effects) {
        match self.owner() {
            _ if self.placement.is_lapsed() => {
                self.close_now(conn, close::INTERNAL, Cause::NodeNotServing, fx)
            }
            Owner::Here(_) if self.phase == Phase::OtherShard => {
                fx.migrate(conn, self.config.home(), Migration::new(PROTOCOL, Box::new(())))
            }
            Owner::Here(_) if self.stopping => {
                self.close_now(conn, close::INTERNAL, Cause::TenantReloaded, fx)
            }
            Owner::Here(_) => self.open(now, conn),
            _ => fx.forward(
                conn,
                Destination::owner(&records::realm()),
                codec::encode(&Forwarded {}),
            ),
        }
    }

    /// Stops the hub if its owner or generation has changed. Runs on the hub's shard after each change of the placement.
    pub(super) fn follow_placement(&mut self, now: Now) {
        let owner = self.owner();
        self.metrics
            .elsewhere
            .set((!matches!(owner, Owner::Here(_))).into());
        self.metrics
            .has_peers
            .set(self.placement.peers().next().is_some().into());

        // The condition is also true if the hub does not run here. Stopping then has nothing to close, and
        // `finish_stopping` adopts the generation if the slot has just come to this node.
        if self.generation.map(Owner::Here) != Some(owner) {
            self.stopping = true;
            self.metrics.ready.set(0);
            // Only an orderly handover, during which the slot has no owner, is announced as a shutdown. The loop below
            // does not affect the connections that `say_bye` is closing already.
            let is_handing_over = owner == Owner::Nobody && !self.placement.is_lapsed();
            if is_handing_over {
                self.say_bye(now);
            }
            for conn in self.sessions.ids() {
                self.close(now, conn, close::INTERNAL, Cause::TenantReloaded);
            }
            self.refuse_open_batch(now);
            self.finish_stopping();
        }

        // While this node is lapsed, deliveries and the loading of the hub are suspended. A lapse may just have ended,
        // so both are tried again now. The sweep starts the load, and is therefore made due at once.
        self.writable.extend(self.sessions.ids());
        if self.phase == Phase::Unloaded {
            self.sweep_at = MonoTime::ZERO;
        }
    }

    /// Discards the batch that a stopping hub has not submitted, and refuses the requests that wait for it. Does
    /// nothing until the commit in flight has ended.
    pub(super) fn refuse_open_batch(&mut self, now: Now) {
        if self.phase == Phase::Serving && self.journal.commits.in_flight().is_none() {
            let last_durable = self.journal.commits.done();
            self.journal.commits.skip();
            self.fail_replies(now, last_durable, BatchFate::NotCommitted);
            self.phase = Phase::Unloaded;
        }
    }

    /// Once a stopping hub has no connection and no store request left, frees its memory. If this node owns the hub's
    /// slot, the next sweep loads the hub again, under the slot's current generation (the fencing token for writes).
    pub(super) fn finish_stopping(&mut self) {
        if self.phase != Phase::Unloaded
            || !self.pending_requests.is_empty()
            || self.sessions.iter().next().is_some()
        {
            return;
        }

        self.clear();
        self.stopping = false;
        self.failed_at = None;
        self.sweep_at = MonoTime::ZERO;
        self.generation = match self.owner() {
            Owner::Here(generation) => Some(generation),
            _ => None,
        };

        self.metrics.ready.set(0);
        for edge in self.metrics.edges().values() {
            edge.outbox_count.set(0);
            edge.outbox_bytes.set(0);
        }
    }
}
