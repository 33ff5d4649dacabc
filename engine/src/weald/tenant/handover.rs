//! Passes usage that this node cannot save to the node that serves the workspace.
//!
//! Once this node has stopped serving a slot, the store refuses its writes for that slot. So the usage that was unsaved
//! at the stop has to go to the next owner, and so does what the requests in flight add afterwards. The owner would
//! count a repeated message twice, so one is repeated only if it certainly did not arrive.

use super::Tenants;
use crate::core::{Destination, RpcError};
use crate::weald::context::Context;
use crate::weald::context::rpc::Rpc;
use crate::weald::ids::RealmIdx;
use crate::weald::realm::Realm;
use crate::weald::realm::meter::Totals;
use crate::weald::realm::tenant_policy::State;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::{Owner, Slot};
use std::collections::BTreeMap;

/// The most attempts to send usage to the node that serves its workspace. Each tries for a second to reach that node,
/// so together they take five seconds, which is as long as a shard may take to shut down.
const ATTEMPTS_MAX: u32 = 5;

/// A shard's usage on its way to other nodes.
#[derive(Default)]
pub(crate) struct Handovers {
    /// Realms that this node has stopped serving. Their unanswered store requests may still add to their usage.
    settling: Vec<RealmIdx>,
    /// Usage that cannot be sent until some node serves its workspace again.
    unsent: Vec<(RealmId, Totals)>,
    /// For each slot, the number of usage reports to its owner that have not been answered yet.
    under_way: BTreeMap<Slot, usize>,
}

impl Tenants {
    /// Moves the unsaved usage of a realm that this node has stopped serving to the list that goes to its next owner.
    /// Its meter starts afresh, in case the realm returns to this node.
    pub(crate) fn stop_meter(&mut self, realm_idx: RealmIdx) {
        self.set_aside(realm_idx);
        self.handovers.settling.push(realm_idx);
    }

    /// Sends the new owners any usage that was counted after this node stopped serving their realms. Such usage arises
    /// because a batch that was in flight at that moment is still acknowledged. Call this once the store has answered
    /// all requests of those realms.
    pub(crate) fn hand_over_late_totals(&mut self, cx: &mut Context<'_, Self>) {
        for realm_idx in std::mem::take(&mut self.handovers.settling) {
            if cx.is_elsewhere(&self.accounts[realm_idx].id) {
                self.set_aside(realm_idx);
            }
        }
        self.hand_over_totals(cx);
    }

    fn set_aside(&mut self, realm_idx: RealmIdx) {
        let meter = std::mem::take(self.meter(realm_idx));
        if self.saves.is_wanted && meter.is_unsaved() {
            let id = self.accounts[realm_idx].id.clone();
            self.handovers.unsent.push((id, meter.unsubmitted()));
        }
    }

    /// Sends what was used here to the node that serves the workspace, as soon as there is one.
    pub(crate) fn send_to_owner(&mut self, id: RealmId, used: Totals, cx: &mut Context<'_, Self>) {
        self.attempt_handover(id, used, 1, cx);
    }

    /// Sends the usage that is waiting in `unsent` to the nodes that now own its workspaces. Usage of a workspace
    /// without an owner keeps waiting.
    pub(crate) fn hand_over_totals(&mut self, cx: &mut Context<'_, Self>) {
        for (id, used) in std::mem::take(&mut self.handovers.unsent) {
            self.send_to_owner(id, used, cx);
        }
    }

    /// Sends `used` to the node that serves the workspace. If none does, it waits for `hand_over_totals`, which is
    /// called when the placement changes. `attempt` counts from 1.
    fn attempt_handover(&mut self, id: RealmId, used: Totals, attempt: u32, cx: &mut Context<'_, Self>) {
        let slot = Slot::of(&id);
        match cx.placement.owner_of(|| slot) {
            Owner::Nobody => {
                self.handovers.unsent.push((id, used));
                return;
            }
            // This node owns the slot again. Add the usage directly, because an RPC, even to itself, needs the links
            // between nodes, and a node without a cluster secret has none.
            Owner::Here(_) => {
                cx.tell(super::Notice::Used(id, used));
                return;
            }
            Owner::There(_) => {}
        }

        // The shard reports the slot as busy until the RPC has ended.
        *self.handovers.under_way.entry(slot).or_default() += 1;
        let name = id.0.clone();
        let rpc = Rpc::Used {
            realm: &name,
            totals: used,
        };
        cx.send_rpc(Destination::owner(&id), &rpc, move |tenants, reply, cx| {
            tenants.handovers.call_ended(slot);
            if reply == Err(RpcError::NotDelivered) && attempt < ATTEMPTS_MAX {
                tenants.attempt_handover(id, used, attempt + 1, cx);
            } else if reply.is_err() {
                tracing::debug!("some usage may not have reached a workspace's owner");
            }
        });
    }

    /// The slots whose owners have not yet confirmed usage that was sent to them.
    pub(crate) fn slots_with_handovers(&self) -> impl Iterator<Item = Slot> {
        self.handovers.under_way.keys().copied()
    }

    /// Adds usage that this shard did not count itself to a loaded realm's meter. It comes from the node that served
    /// the realm before, or from uploads and downloads of objects, which do not pass through the realm's connections.
    pub(crate) fn take_over_totals(&mut self, realm: &Realm, totals: Totals, mono: MonoTime) {
        if realm.tenant_policy.state != State::Deleting {
            let meter = self.meter(realm.index);
            meter.counted = meter.counted.combine(totals, u64::saturating_add);
            meter.recent_refusals.add(totals.refusals, mono);
        }
    }
}

impl Handovers {
    fn call_ended(&mut self, slot: Slot) {
        let open_calls = self.under_way.remove(&slot).unwrap_or(0);
        if open_calls > 1 {
            self.under_way.insert(slot, open_calls - 1);
        }
    }
}
