//! What the workers of a run are told, and what they report. A worker is a thread of this machine or of another.

use super::calls::Counts;
use super::listener::Heard;
use super::pictures::Seen;
use crate::base::error::Error;
use crate::client::call::Drops;
use crate::client::connection::copies::Copies;
use crate::figure::generator::Generator;
use crate::figure::inflight::{Latencies, as_buckets, latencies};
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;

/// One run of a crew.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Run {
    /// The number of calls on all machines together.
    pub(super) calls: usize,
    /// The measured time.
    pub(super) length_ns: u64,
    pub(super) seed: u64,
}

/// Flags that control the workers.
#[derive(Default)]
pub(super) struct Signals {
    is_measuring: AtomicBool,
    is_abandoned: AtomicBool,
}

impl Signals {
    pub(super) fn begin_measuring(&self) {
        self.is_measuring.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_measuring(&self) -> bool {
        self.is_measuring.load(Ordering::Relaxed)
    }

    /// Ends the run for all workers.
    pub(super) fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(super) fn goes_on(&self) -> bool {
        !self.is_abandoned.load(Ordering::Relaxed)
    }
}

/// A report of one second of a run. The latencies of the last report include those of frames that arrived after the
/// measured time.
#[derive(Serialize, Deserialize)]
pub(super) struct Second {
    pub(super) at_ns: u64,
    /// The frames that have arrived in the window so far.
    pub(super) delivered: u64,
    /// The latencies of this second alone.
    #[serde(with = "as_buckets")]
    pub(super) latencies: Latencies,
}

/// A worker's final results.
#[derive(Serialize, Deserialize)]
pub(super) struct Outcome {
    /// The number of the worker's machine, which the lead fills in. Its own is 0.
    #[serde(skip)]
    pub(super) machine: usize,
    pub(super) ran_ns: u64,
    pub(super) waited_ns: u64,
    pub(super) counts: Counts,
    /// How late each frame was sent.
    #[serde(with = "as_buckets")]
    pub(super) late: Latencies,
    /// The latencies of the whole run.
    #[serde(with = "as_buckets")]
    pub(super) latencies: Latencies,
    /// The shortest latency, or `u64::MAX` if no frame has arrived.
    pub(super) fastest_ns: u64,
    pub(super) heard: Vec<Heard>,
    /// What the viewers saw, if the traffic has key frames.
    pub(super) seen: Option<Seen>,
    pub(super) drops: Drops,
    pub(super) copies: Copies,
    /// The error that ended the worker's run early.
    #[serde(skip)]
    pub(super) error: Option<Error>,
}

impl Outcome {
    /// The outcome of a generator whose results were lost.
    pub(super) fn failed(error: Error) -> Self {
        Self {
            machine: 0,
            ran_ns: 0,
            waited_ns: 0,
            counts: Counts::default(),
            late: latencies(),
            latencies: latencies(),
            fastest_ns: u64::MAX,
            heard: Vec::new(),
            seen: None,
            drops: Drops::default(),
            copies: Copies::default(),
            error: Some(error),
        }
    }
}

/// Adds up the outcomes of each machine, which are adjacent. The result is empty if there is only one machine.
pub(super) fn each_generator(outcomes: &[Outcome], is_round_trip: bool) -> Vec<Generator> {
    if outcomes.iter().all(|outcome| outcome.machine == 0) {
        return Vec::new();
    }

    let ms = |all: &Latencies, quantile| all.value_at_quantile(quantile) as f64 / 1e6;
    let ways = if is_round_trip { 2.0 } else { 1.0 };
    let of_machine = |own: &[Outcome]| {
        let sum =
            |count: fn(&Counts) -> u64| own.iter().map(|outcome| count(&outcome.counts)).sum::<u64>() as f64;
        let late = own.iter().fold(latencies(), |all, outcome| all + &outcome.late);
        let taken = own
            .iter()
            .fold(latencies(), |all, outcome| all + &outcome.latencies);
        let due = sum(|counts| counts.sent + counts.unsent);
        Generator {
            number: own[0].machine + 1,
            sent_share: 1.0 - sum(|counts| counts.unsent) / due.max(1.0),
            late_p99_ms: ms(&late, 0.99),
            late_max_ms: ms(&late, 1.0),
            refused: sum(|counts| counts.refused),
            p99_ms: ms(&taken, 0.99) / ways,
            lost_percent: 100.0 * sum(|counts| counts.missing) / sum(|counts| counts.expected).max(1.0),
        }
    };
    outcomes
        .chunk_by(|a, b| a.machine == b.machine)
        .map(of_machine)
        .collect()
}

/// Passes the sum of the workers' reports of each second to `take`, until all workers have ended.
pub(super) fn each_second(
    reports: &[Receiver<Second>],
    mut take: impl FnMut(Second) -> Result<(), Error>,
) -> Result<(), Error> {
    // A worker that has ended keeps its last count.
    let mut delivered = vec![0; reports.len()];
    loop {
        let mut at_ns = None;
        let mut all_latencies = latencies();
        for (reports, delivered) in reports.iter().zip(&mut delivered) {
            if let Ok(second) = reports.recv() {
                at_ns = at_ns.max(Some(second.at_ns));
                *delivered = second.delivered;
                all_latencies += &second.latencies;
            }
        }

        let Some(at_ns) = at_ns else { return Ok(()) };
        take(Second {
            at_ns,
            delivered: delivered.iter().sum(),
            latencies: all_latencies,
        })?;
    }
}
