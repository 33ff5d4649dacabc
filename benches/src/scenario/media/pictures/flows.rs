//! The rates of each video whose sender adapts. All times count from the beginning of the measured window.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The most samples in a run's time series.
const SLOTS_MAX: u64 = 100;
/// The shortest time that a sample covers, which is a few pictures.
const SLOT_NS_MIN: u64 = 100_000_000;

/// The time that each sample covers in a window of this length.
pub(super) fn slot_ns(length_ns: u64) -> u64 {
    length_ns.div_ceil(SLOTS_MAX).max(SLOT_NS_MIN)
}

/// One video in one stretch of time.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Slot {
    /// The pictures that were made, and the sum of their target rates.
    pictures: u64,
    target_sum: f64,
    /// The bytes that arrived at all viewers in this stretch, whenever they were due.
    delivered_bytes: u64,
}

/// One video over time.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::scenario::media) struct Flow {
    /// Its number among the videos of all calls, from 1.
    pub(super) number: usize,
    viewers: usize,
    /// From its start until the end of the window.
    lasts_ns: Range<u64>,
    slots: Vec<Slot>,
}

impl Flow {
    pub(in crate::scenario::media) fn new(number: usize, viewers: usize, lasts_ns: Range<u64>) -> Self {
        let slots = lasts_ns.end.div_ceil(slot_ns(lasts_ns.end));
        Self {
            number,
            viewers,
            lasts_ns,
            slots: vec![Slot::default(); slots as usize],
        }
    }

    /// `None` after the end of the window.
    fn slot(&mut self, at_ns: u64) -> Option<&mut Slot> {
        let index = at_ns / slot_ns(self.lasts_ns.end);
        self.lasts_ns
            .contains(&at_ns)
            .then(|| &mut self.slots[index as usize])
    }

    /// Notes the target rate of a picture.
    pub(in crate::scenario::media) fn aim(&mut self, due_ns: u64, bits_per_s: f64) {
        if let Some(slot) = self.slot(due_ns) {
            slot.pictures += 1;
            slot.target_sum += bits_per_s;
        }
    }

    /// Notes a piece that has reached one viewer.
    pub(in crate::scenario::media) fn deliver(&mut self, at_ns: u64, bytes: usize) {
        if let Some(slot) = self.slot(at_ns) {
            slot.delivered_bytes += bytes as u64;
        }
    }
}

/// The mean target rate and the mean delivered rate of these videos in kbit/s, over whole slots. A video counts from its start on.
/// `None` if no picture was made.
pub(super) fn mean_rates(flows: &[Flow], span_ns: Range<u64>) -> Option<[f64; 2]> {
    let mut sum = Slot::default();
    let mut watched_ns = 0.0;
    for flow in flows {
        let slot_ns = slot_ns(flow.lasts_ns.end);
        for slot in &flow.slots[(span_ns.start / slot_ns) as usize..span_ns.end.div_ceil(slot_ns) as usize] {
            sum.pictures += slot.pictures;
            sum.target_sum += slot.target_sum;
            sum.delivered_bytes += slot.delivered_bytes;
        }
        let lasted_ns = span_ns.end.saturating_sub(span_ns.start.max(flow.lasts_ns.start));
        watched_ns += lasted_ns as f64 * flow.viewers as f64;
    }

    let target = sum.target_sum / sum.pictures as f64 / 1e3;
    let delivered = 8e6 * sum.delivered_bytes as f64 / watched_ns;
    (sum.pictures > 0).then_some([target, delivered])
}

/// Jain's fairness index of the videos' delivered rates until `ends_ns`. It is 1 if all are equal, and 1/n if one of n gets
/// everything. Only the time since the last start counts, because until then the others have had that video's share too.
///
/// `None` unless several videos have run together.
pub(super) fn fairness(flows: &[Flow], ends_ns: u64) -> Option<f64> {
    let last = flows.iter().max_by_key(|flow| flow.lasts_ns.start)?;
    let from_ns = last.lasts_ns.start.next_multiple_of(slot_ns(last.lasts_ns.end));
    if flows.len() < 2 || from_ns >= ends_ns {
        return None;
    }

    let mut sum = 0.0;
    let mut squares = 0.0;
    for flow in flows {
        let [_, delivered] = mean_rates(std::slice::from_ref(flow), from_ns..ends_ns)?;
        sum += delivered;
        squares += delivered * delivered;
    }
    (sum > 0.0).then(|| sum * sum / (flows.len() as f64 * squares))
}
