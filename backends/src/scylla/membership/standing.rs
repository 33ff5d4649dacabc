//! Whether this node should own slots at present, and which others may get some.
//!
//! A node *stands back* while it is cut off from the [core](super::reach), or is read-only beside a writable one. It then
//! sets its own weight in the map to 0, which nodes of every release respect, and hands all its slots over.

use super::Node;
use super::map::StoredMap;
use super::reach::{Peer, Reach};
use super::report::Report;
use super::rows::Rows;
use drover_storage::cluster::{Member, NodeId, SLOTS};
use std::collections::BTreeSet;

/// Once the members and their weights have been unchanged for this long, slots with connections are moved without an
/// operator's request, until every member owns its share of the slots. Idle slots move without this wait.
const STEADY_MS: u64 = 30_000;

/// Whether this node should own slots, and which others may be given some. Both follow from what the members report in
/// their rows: which links they have, and whether they are read-only.
#[derive(Default)]
pub(super) struct Standing {
    reach: Reach,
    /// Since when this node has been outside the core, the set of members that all have links to each other. `None` if
    /// it is inside, or if there is no core.
    outside_since_ms: Option<u64>,
    pub(super) is_cut_off: bool,
    /// Whether this node gives up its slots because it is read-only and a writable member can take them.
    pub(super) yields_to_writers: bool,
    /// The members and their weights, as they have been since `steady_since_ms`.
    weights: Vec<(NodeId, u8)>,
    steady_since_ms: u64,
    /// The differing settings that were logged already, each as the other member's id and the setting's name.
    differences: BTreeSet<(NodeId, String)>,
}

/// A member, with its report if it makes one.
struct ReportingMember<'a> {
    member: &'a Member,
    report: Option<Report<'a>>,
}

impl ReportingMember<'_> {
    fn is_read_only(&self) -> bool {
        self.report.as_ref().is_some_and(|report| report.is_read_only)
    }

    fn wants_slots(&self, map: &StoredMap) -> bool {
        // A member sets its weight in the map to 0 while it is cut off or read-only. Whether it may own slots again is
        // judged from this answer, so the answer uses the configured weight, which the member reports in its row.
        let weight = match &self.report {
            Some(report) => report.weight,
            None => self.member.weight,
        };
        weight > 0 && !map.draining.contains(&self.member.id)
    }
}

impl Standing {
    /// Decides from the members' rows whether this node should own slots, and sets its weight in `next` to 0 if it
    /// should not. `next` must list `me` and no fenced member.
    pub(super) fn assess(
        &mut self,
        node: &Node,
        me: NodeId,
        next: &mut StoredMap,
        rows: &Rows,
        is_suspect: impl Fn(NodeId) -> bool,
    ) {
        let now_ms = node.cql.time.boot_ms();
        let report = |id| Report::decode(&rows.unfenced(id)?.settings);
        let members = Vec::from_iter(next.map.members.iter().map(|member| ReportingMember {
            member,
            report: report(member.id),
        }));
        let slots = |it: &ReportingMember<'_>| next.slots_of(Some(it.member.id)).len();
        let is_writer = |member: &ReportingMember<'_>| member.wants_slots(next) && !member.is_read_only();

        let beating = members.iter().filter(|it| !is_suspect(it.member.id));
        let peers = Vec::from_iter(beating.map(|it| Peer {
            id: it.member.id,
            links: it.report.as_ref().map(|report| &report.links[..]),
            is_taker: it.wants_slots(next),
            slots: slots(it),
        }));
        let free_slots = next.slots_of(None).len();
        let owned_slots = SLOTS - free_slots;
        self.reach = Reach::of(&peers, owned_slots);

        // A read-only node gives up its slots only if a writable member can take them. If there is a core (a set of
        // members that all have links to each other), the writable member must be in it (`is_reached`).
        let is_usable = |id| !self.reach.has_core || self.is_reached(id);
        let has_writer = members.iter().any(|it| is_writer(it) && is_usable(it.member.id));

        // This node counts as outside the core only if there is a core and its own beats succeed: its lease is valid,
        // and its row has changed within half a lease. Without beats, the links listed in its row are out of date, and
        // the other members will fence it unless the beats resume.
        let is_judged = self.reach.has_core && node.cql.has_lease() && !is_suspect(me);
        let is_outside = is_judged && !self.is_reached(me);
        self.outside_since_ms = is_outside.then(|| self.outside_since_ms.unwrap_or(now_ms));
        self.judge_cut_off(node, me, next, rows, now_ms);

        let yields_to_writers = has_writer && node.policy.load().is_read_only;
        if yields_to_writers && !self.yields_to_writers {
            tracing::warn!(
                "this node is read-only, but another is writable and accepts the writes of its clients: set WEALD_RELAY_WRITE_MODE on all nodes"
            );
        }
        self.yields_to_writers = yields_to_writers;

        // A writable node reports that it is still joining while a read-only member owns slots, because that member
        // would refuse the writes of this node's clients.
        let awaits_slots = members.iter().any(|it| it.member.id == me && is_writer(it))
            && members.iter().any(|it| it.is_read_only() && slots(it) > 0);
        node.progress.send_modify(|it| {
            it.is_cut_off = self.is_cut_off;
            it.awaits_slots = awaits_slots;
        });
        self.compare_policies(node, me, &members);

        let weight = if self.stands_back() {
            0
        } else {
            node.options.weight
        };
        next.set_weight(me, weight);
        let weights = Vec::from_iter(next.map.members.iter().map(|it| (it.id, next.weight(it))));
        // New weights change the members' shares, so busy slots wait for `STEADY_MS` again before they move unasked.
        if weights != self.weights {
            self.weights = weights;
            self.steady_since_ms = now_ms;
        }
    }

    /// Decides whether this node is cut off from the other members, and logs when that verdict changes.
    fn judge_cut_off(&mut self, node: &Node, me: NodeId, next: &StoredMap, rows: &Rows, now_ms: u64) {
        // The node counts as cut off only once it has been outside the core for the longest lease of any member. By
        // then even the member that renews its row least often has had time to report a new link to this node.
        let leases = next.ids().filter_map(|id| rows.unfenced(id));
        let lease_ms = leases.map(|row| row.lease_ms as u64).max().unwrap_or(0);

        let was_cut_off = node.progress.borrow().is_cut_off;
        self.is_cut_off = if !was_cut_off {
            self.outside_since_ms
                .is_some_and(|since_ms| now_ms >= since_ms + lease_ms)
        } else if self.reach.has_core {
            !self.is_reached(me)
        } else {
            next.takers().any(|id| id != me)
        };

        if self.is_cut_off && !was_cut_off {
            tracing::warn!(
                "this node lacks links with the others, so it gives up its slots and is not ready: check the UDP port and DROVER_NODE_ADVERTISE"
            );
        } else if was_cut_off && !self.is_cut_off {
            tracing::info!("this node takes slots and clients again");
        }
    }

    /// Compares this node's policy with each other member's. Logs each difference once, and updates the count of
    /// differing settings for the metrics.
    fn compare_policies(&mut self, node: &Node, me: NodeId, members: &[ReportingMember<'_>]) {
        let policy = node.policy.load();
        let mut differences = BTreeSet::new();
        for ReportingMember { member, report } in members.iter().filter(|it| it.member.id != me) {
            let names = report.iter().flat_map(|report| policy.differences(report));
            differences.extend(names.map(|name| (member.id, name.to_owned())));
        }

        for (id, name) in differences.difference(&self.differences) {
            tracing::warn!(node = %id, "{name} differs from that of another node: each realm gets the value of its owner");
        }

        let names = BTreeSet::from_iter(differences.iter().map(|(_, name)| name));
        node.progress
            .send_modify(|it| it.settings_differing = names.len());
        self.differences = differences;
    }

    /// Whether the others reach this member, so that it may get slots.
    pub(super) fn is_reached(&self, node: NodeId) -> bool {
        self.reach.reached.contains(&node)
    }

    pub(super) fn stands_back(&self) -> bool {
        self.is_cut_off || self.yields_to_writers
    }

    /// Whether the members and their weights have been unchanged for so long that slots with connections may move
    /// without an operator's request.
    pub(super) fn is_steady(&self, now_ms: u64) -> bool {
        now_ms >= self.steady_since_ms + STEADY_MS
    }
}
