//! The membership's counters and gauges.

use super::Progress;
use super::map::StoredMap;
use crate::scylla::connection::metrics::Counter;
use drover_common::prometheus::Page;
use drover_storage::cluster::{NodeId, Owner, Slot, View};

/// The membership's counters. [`Metrics::render`] describes each of them.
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

    pub(super) fn render(&self, view: Option<&View>, is_lapsed: bool, progress: &Progress) -> Page {
        let mut page = Page::default();
        let served = |view: &View| {
            Slot::all()
                .filter(|slot| matches!(view.owner(*slot), Owner::Here(_)))
                .count()
        };

        for (name, value, help) in [
            (
                "members",
                view.map_or(0, |view| view.map.members.len()),
                "Nodes in the map.",
            ),
            ("slots", view.map_or(0, served), "Slots that this node serves."),
            (
                "map_version",
                view.map_or(0, |view| view.map.version as usize),
                "The version of the map that this node follows.",
            ),
            (
                "lapsed",
                is_lapsed.into(),
                "1 while this node has no valid lease.",
            ),
            (
                "cut_off",
                progress.is_cut_off.into(),
                "1 while this node takes no slots because it lacks links with the others.",
            ),
            (
                "settings_differing",
                progress.settings_differing,
                "Rules and limits for which another member has a different value.",
            ),
        ] {
            page.gauge(&format!("drover_cluster_{name}"), help, value as f64);
        }

        for (name, counter, help) in [
            ("fences", &self.fences, "Other nodes that this node has fenced."),
            (
                "rejoins",
                &self.rejoins,
                "Times that this node was fenced and started over under a new id.",
            ),
            (
                "slots_taken_over",
                &self.taken_over,
                "Slots received from nodes that were fenced or left.",
            ),
            (
                "slots_handed_over",
                &self.handed_over,
                "Slots given to other nodes.",
            ),
        ] {
            page.counter(
                &format!("drover_cluster_{name}_total"),
                help,
                counter.get() as f64,
            );
        }
        page
    }
}
