//! The membership's counters and gauges.

use super::Progress;
use super::map::StoredMap;
use crate::scylla::connection::metrics::Counter;
use drover_common::prometheus::{Page, counter, gauge};
use drover_storage::cluster::{NodeId, Owner, Slot, View};

/// The membership's counters. [`Metrics::add_to`] describes each of them.
#[derive(Default)]
pub(super) struct Metrics {
    pub(super) fences: Counter,
    pub(super) rejoins: Counter,
    taken_over: Counter,
    handed_over: Counter,
}

impl Metrics {
    /// Counts the slots that this node has gained or lost between two maps that it has adopted. Counting at each write
    /// of the map would miss the writes that applied although their outcome was unknown.
    pub(super) fn count_moves(&self, old: &StoredMap, new: &StoredMap, me: NodeId) {
        for slot in Slot::all() {
            match (old.assignment(slot).node, new.assignment(slot).node) {
                (Some(from), Some(to)) if to == me && !new.has(from) => self.taken_over.add(1),
                (Some(from), Some(to)) if from == me && to != me => self.handed_over.add(1),
                _ => {}
            }
        }
    }

    pub(super) fn add_to(&self, page: &mut Page, view: Option<&View>, is_lapsed: bool, progress: &Progress) {
        let served = |view: &View| {
            Slot::all()
                .filter(|slot| matches!(view.owner(*slot), Owner::Here(_)))
                .count()
        };

        #[rustfmt::skip]
        page.add([
            gauge("drover_cluster_members", view.map_or(0, |view| view.map.members.len()), "Nodes in the map."),
            gauge("drover_cluster_slots", view.map_or(0, served), "Slots that this node serves."),
            gauge("drover_cluster_map_version", view.map_or(0, |view| view.map.version), "The version of the map that this node follows."),
            gauge("drover_cluster_lapsed", is_lapsed, "1 while this node has no valid lease."),
            gauge("drover_cluster_cut_off", progress.is_cut_off, "1 while this node takes no slots because it lacks links with the others."),
            gauge("drover_cluster_settings_differing", progress.settings_differing, "Rules and limits for which another member has a different value."),
            counter("drover_cluster_fences_total", self.fences.get(), "Other nodes that this node has fenced."),
            counter("drover_cluster_rejoins_total", self.rejoins.get(), "Times that this node was fenced and started over under a new id."),
            counter("drover_cluster_slots_taken_over_total", self.taken_over.get(), "Slots received from nodes that were fenced or left."),
            counter("drover_cluster_slots_handed_over_total", self.handed_over.get(), "Slots given to other nodes."),
        ]);
    }
}
