//! The totals and the time series of what viewers have seen. All times count from the beginning of the measured window.

use super::flows::{self, Flow};
use super::freezes::Stay;
use crate::figure;
use crate::figure::Figure;
use crate::figure::combine::picture_quantiles;
use crate::figure::inflight::{Latencies, as_buckets, latencies, record};
use crate::scenario::media::plan::Path;
use crate::server::measure::Pictures;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The most videos that get a time series each.
const FLOWS_MAX: usize = 12;

/// The pictures that were due in one stretch of time, counted once for each viewer.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Slot {
    expected: u64,
    shown: u64,
    latency_max_ns: u64,
    /// The time within this stretch for which screens were frozen.
    frozen_ns: u64,
    /// The pictures that have left their senders, each counted only once, and the sum of their waits until then.
    #[serde(default)]
    left: u64,
    #[serde(default)]
    waited_ns: u64,
}

/// The mean wait of the pictures of these slots at their senders. It is no number if none has left.
fn mean_wait_ms(slots: &[Slot]) -> f64 {
    let waited_ns: f64 = slots.iter().map(|slot| slot.waited_ns as f64).sum();
    waited_ns / 1e6 / slots.iter().map(|slot| slot.left).sum::<u64>() as f64
}

/// The sums over some pairs of a viewer and a sender.
#[derive(Clone, Serialize, Deserialize)]
struct Totals {
    expected: u64,
    #[serde(with = "as_buckets")]
    latencies: Latencies,
    watched_ns: f64,
    frozen_ns: f64,
    age_ns_ns: f64,
}

impl Totals {
    fn new() -> Self {
        Self {
            expected: 0,
            latencies: latencies(),
            watched_ns: 0.0,
            frozen_ns: 0.0,
            age_ns_ns: 0.0,
        }
    }

    fn add(&mut self, other: &Self) {
        self.expected += other.expected;
        self.latencies += &other.latencies;
        self.watched_ns += other.watched_ns;
        self.frozen_ns += other.frozen_ns;
        self.age_ns_ns += other.age_ns_ns;
    }

    fn shown_percent(&self) -> f64 {
        100.0 * self.latencies.len() as f64 / self.expected as f64
    }

    fn frozen_percent(&self) -> f64 {
        100.0 * self.frozen_ns / self.watched_ns.max(1.0)
    }
}

/// What the viewers of one or more threads have seen in a run.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::scenario::media) struct Seen {
    length_ns: u64,
    slot_ns: u64,
    slots: Vec<Slot>,
    /// The pairs of a viewer and a sender.
    pub(super) screens: u64,
    /// The index is a [`Path`].
    by_path: [Totals; 2],
    worst_frozen_percent: f64,
    /// The videos whose senders adapt.
    #[serde(default)]
    pub(in crate::scenario::media) flows: Vec<Flow>,
    #[serde(skip)]
    is_cut_short: bool,
}

impl Seen {
    pub(super) fn new(length_ns: u64) -> Self {
        let slot_ns = flows::slot_ns(length_ns);
        Self {
            length_ns,
            slot_ns,
            slots: vec![Slot::default(); length_ns.div_ceil(slot_ns).max(1) as usize],
            screens: 0,
            by_path: [Totals::new(), Totals::new()],
            worst_frozen_percent: 0.0,
            flows: Vec::new(),
            is_cut_short: false,
        }
    }

    fn slot(&mut self, at_ns: u64) -> &mut Slot {
        let last = self.slots.len() - 1;
        &mut self.slots[last.min((at_ns / self.slot_ns) as usize)]
    }

    /// Counts a picture that was sent to so many viewers on each [`Path`].
    pub(super) fn expect(&mut self, due_ns: u64, viewers: [usize; 2]) {
        for (path, viewers) in viewers.into_iter().enumerate() {
            self.slot(due_ns).expected += viewers as u64;
            self.by_path[path].expected += viewers as u64;
        }
    }

    /// Counts a picture whose last piece has left its sender.
    pub(super) fn leave(&mut self, due_ns: u64, waited_ns: u64) {
        let slot = self.slot(due_ns);
        slot.left += 1;
        slot.waited_ns += waited_ns;
    }

    /// Counts a picture that one viewer can show.
    pub(super) fn show(&mut self, path: Path, due_ns: u64, latency_ns: u64) {
        record(&mut self.by_path[path as usize].latencies, latency_ns, 1);
        let slot = self.slot(due_ns);
        slot.shown += 1;
        slot.latency_max_ns = slot.latency_max_ns.max(latency_ns);
    }

    /// Counts a picture's stay on a screen. `first_ns` is the time on that screen at which the first slot begins.
    pub(super) fn add(&mut self, path: Path, stay: Stay, first_ns: u64) {
        let totals = &mut self.by_path[path as usize];
        totals.watched_ns += stay.length_ns as f64;
        totals.age_ns_ns += stay.age_ns_ns;
        totals.frozen_ns += (stay.frozen_ns.end - stay.frozen_ns.start) as f64;

        let mut from_ns = stay.frozen_ns.start.saturating_sub(first_ns);
        let to_ns = stay.frozen_ns.end.saturating_sub(first_ns);
        while from_ns < to_ns {
            let until_ns = to_ns.min((from_ns + 1).next_multiple_of(self.slot_ns));
            self.slot(from_ns).frozen_ns += until_ns - from_ns;
            from_ns = until_ns;
        }
    }

    /// Notes the totals of one viewer's screens.
    pub(super) fn note_viewer(&mut self, frozen_ns: u64, watched_ns: u64) {
        let percent = 100.0 * frozen_ns as f64 / watched_ns.max(1) as f64;
        self.worst_frozen_percent = self.worst_frozen_percent.max(percent);
    }

    /// Adds what another thread's viewers have seen in the same run.
    pub(in crate::scenario::media) fn with(mut self, other: Self) -> Self {
        for (slot, other) in self.slots.iter_mut().zip(other.slots) {
            slot.expected += other.expected;
            slot.shown += other.shown;
            slot.frozen_ns += other.frozen_ns;
            slot.left += other.left;
            slot.waited_ns += other.waited_ns;
            slot.latency_max_ns = slot.latency_max_ns.max(other.latency_max_ns);
        }
        for (totals, other) in self.by_path.iter_mut().zip(&other.by_path) {
            totals.add(other);
        }
        self.screens += other.screens;
        self.flows.extend(other.flows);
        self.worst_frozen_percent = self.worst_frozen_percent.max(other.worst_frozen_percent);
        self
    }

    /// Keeps only the whole slots before the run was cut short. The pictures that were still on their way cannot be told from
    /// lost ones, so there is no score for what was shown or frozen.
    pub(in crate::scenario::media) fn cut_short(&mut self, at_ns: u64) {
        self.slots.truncate((at_ns / self.slot_ns) as usize);
        self.length_ns = self.length_ns.min(self.slots.len() as u64 * self.slot_ns);
        self.is_cut_short = true;
    }

    fn all(&self) -> Totals {
        let mut all = self.by_path[Path::Good as usize].clone();
        all.add(&self.by_path[Path::Bad as usize]);
        all
    }

    /// The run's figures. If no key frame was due in it, the count of pictures is 0, and they have no score.
    pub(in crate::scenario::media) fn figures(&self) -> Vec<(Figure, f64)> {
        let all = self.all();
        let mut figures = vec![(figure::PICTURES_EXPECTED, all.expected as f64)];
        figures.extend(self.rates(0..self.length_ns));
        figures.extend(flows::fairness(&self.flows, self.length_ns).map(|index| (figure::JAIN_INDEX, index)));
        if all.expected == 0 || self.is_cut_short {
            return figures;
        }

        figures.extend([
            (figure::PICTURES_SHOWN_PERCENT, all.shown_percent()),
            (figure::FROZEN_PERCENT, all.frozen_percent()),
            (figure::WORST_FROZEN_PERCENT, self.worst_frozen_percent),
            (
                figure::PICTURE_AGE_MS,
                all.age_ns_ns / all.watched_ns.max(1.0) / 1e6,
            ),
        ]);
        figures.extend(picture_quantiles(&all.latencies));

        if self.by_path[Path::Bad as usize].expected > 0 {
            figures.extend(self.figures_by_path());
        }
        figures
    }

    /// The mean rates of the videos that adapt and their wait in the pacer, over whole slots. If there are several videos, each
    /// gets its own rates too.
    fn rates(&self, span_ns: Range<u64>) -> Vec<(Figure, f64)> {
        let mut figures = Vec::new();
        if let Some([target, delivered]) = flows::mean_rates(&self.flows, span_ns.clone()) {
            let slots = (span_ns.start / self.slot_ns) as usize..span_ns.end.div_ceil(self.slot_ns) as usize;
            figures.extend([
                (figure::PACER_WAIT_MS, mean_wait_ms(&self.slots[slots])),
                (figure::TARGET_KBIT_PER_S, target),
                (figure::VIDEO_KBIT_PER_S, delivered),
            ]);
        }
        if !(2..=FLOWS_MAX).contains(&self.flows.len()) {
            return figures;
        }

        for flow in &self.flows {
            if let Some([target, delivered]) = flows::mean_rates(std::slice::from_ref(flow), span_ns.clone())
            {
                figures.push((figure::VIDEO_N_TARGET_KBIT_PER_S.of(flow.number), target));
                figures.push((figure::VIDEO_N_DELIVERED_KBIT_PER_S.of(flow.number), delivered));
            }
        }
        figures
    }

    fn figures_by_path(&self) -> Vec<(Figure, f64)> {
        let names = [
            [
                figure::GOOD_SHOWN_PERCENT,
                figure::GOOD_FROZEN_PERCENT,
                figure::GOOD_PICTURE_P99_MS,
            ],
            [
                figure::BAD_SHOWN_PERCENT,
                figure::BAD_FROZEN_PERCENT,
                figure::BAD_PICTURE_P99_MS,
            ],
        ];
        let mut figures = Vec::new();
        for (totals, [shown, frozen, p99]) in self.by_path.iter().zip(names) {
            if totals.expected > 0 {
                figures.extend([(shown, totals.shown_percent()), (frozen, totals.frozen_percent())]);
            }
            if !totals.latencies.is_empty() {
                figures.push((p99, totals.latencies.value_at_quantile(0.99) as f64 / 1e6));
            }
        }
        figures
    }

    /// The latencies and the time series, for the report.
    pub(in crate::scenario::media) fn into_pictures(self) -> Pictures {
        let mut samples = Vec::new();
        for (number, slot) in (1..).zip(&self.slots) {
            // The window may end within its last slot.
            let rates = self.rates((number - 1) * self.slot_ns..self.length_ns.min(number * self.slot_ns));
            if slot.expected == 0 && slot.frozen_ns == 0 && rates.is_empty() {
                continue;
            }

            let mut figures = rates;
            if !self.is_cut_short {
                // Without any picture due, the share is no number, and is left out.
                let shown_percent = 100.0 * slot.shown as f64 / slot.expected as f64;
                let frozen_s = slot.frozen_ns as f64 / 1e9 / self.screens as f64;
                figures.extend([
                    (figure::PICTURES_SHOWN_PERCENT, shown_percent),
                    (figure::FROZEN_S, frozen_s),
                ]);
            }
            if slot.shown > 0 {
                figures.push((figure::PICTURE_MAX_MS, slot.latency_max_ns as f64 / 1e6));
            }

            let mut sample = figure::by_key(figures);
            sample.insert("at_s".into(), (number * self.slot_ns) as f64 / 1e9);
            samples.push(sample);
        }

        Pictures {
            latencies: self.all().latencies,
            samples,
            lines: None,
        }
    }
}
