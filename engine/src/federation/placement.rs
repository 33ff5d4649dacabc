//! The hub in a cluster. It is in the first slot, and every other node forwards its connections before their first frame.

use super::commit::BatchFate;
use super::{Hub, PROTOCOL, Phase, records};
use crate::core::{Cause, ConnId, Destination, Effects, Migration, Now, codec};
use drover_storage::cluster::{Owner, Slot};
use drover_wire::federation::close;
use minicbor::{Decode, Encode};

/// The largest encoded [`Forwarded`] that is accepted. It leaves room for fields of later releases.
pub(super) const SESSION_BYTES_MAX: usize = 4 << 10;

/// A forwarded connection. It has no state yet.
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

    /// Takes a new connection of this node to the hub.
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

        if self.generation.map(Owner::Here) != Some(owner) {
            self.stopping = true;
            self.metrics.ready.set(0);
            if owner == Owner::Nobody && !self.placement.is_lapsed() {
                self.say_bye(now);
            }
            for conn in self.sessions.ids() {
                self.close(now, conn, close::INTERNAL, Cause::TenantReloaded);
            }
            self.refuse_open_batch(now);
            self.finish_stopping();
        }

        // Deliveries and the load have waited if the node was lapsed.
        self.writable.extend(self.sessions.ids());
        if self.phase == Phase::Unloaded {
            self.sweep_ms = 0;
        }
    }

    /// Refuses what waits for the open batch of a stopping hub, once the commit in flight has ended.
    pub(super) fn refuse_open_batch(&mut self, now: Now) {
        if self.phase == Phase::Serving && self.journal.commits.in_flight().is_none() {
            let last_durable = self.journal.commits.done();
            self.journal.commits.skip();
            self.fail_replies(now, last_durable, BatchFate::NotCommitted);
            self.phase = Phase::Unloaded;
        }
    }

    /// Frees the memory of a stopping hub and adopts the new generation, if any, once nothing of the old one is left.
    pub(super) fn finish_stopping(&mut self) {
        if self.phase != Phase::Unloaded || !self.tickets.is_empty() || self.sessions.iter().next().is_some()
        {
            return;
        }

        self.clear();
        self.stopping = false;
        self.failed_ms = None;
        self.sweep_ms = 0;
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
