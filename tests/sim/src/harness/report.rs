//! Runs many seeds, and shrinks a failure: looks for the run with the fewest clients, actions and faults that still
//! reproduces it.

use crate::coverage::Coverage;
use crate::plan::{Fault, Feature, Plan, Seed};
use crate::trace::Text;
use std::any::Any;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule, in a few words. Shrinking looks for a smaller run that breaks the same one.
    pub rule: &'static str,
    /// What was observed.
    pub what: String,
}

/// The result of one run.
#[derive(Debug)]
pub struct Summary {
    /// The number of events.
    pub happened: u64,
    /// The situations that occurred.
    pub coverage: Coverage,
    /// The hash of the trace.
    pub hash: u64,
    /// The first broken rule.
    pub violation: Option<Violation>,
    /// The lines of the trace, if the caller asked for text.
    pub lines: Vec<String>,
}

/// Runs one seed of any protocol, with or without the text of its trace.
pub type Runner<'a> = &'a (dyn Fn(&Seed, Text) -> Summary + Sync);

/// How many seeds `shrink` tries for each way of making a run smaller. If none of them reproduces the failure, that way
/// is given up.
const TRIES: u64 = 12;

/// Calls `run` with its log lines captured, and reports a panic as a broken rule.
pub(crate) fn guarded(run: impl FnOnce() -> Summary) -> Summary {
    let ran = catch_unwind(AssertUnwindSafe(|| crate::log::captured(run)));
    ran.unwrap_or_else(|panic| Summary {
        happened: 0,
        coverage: Coverage::default(),
        hash: 0,
        violation: Some(Violation {
            rule: "nothing panics",
            what: panic_text(&*panic),
        }),
        lines: Vec::new(),
    })
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a message".to_owned())
}

/// The combined result of many runs.
#[derive(Debug, Default)]
pub struct Totals {
    /// The number of seeds that ran.
    pub seeds: u64,
    /// The situations that occurred in all runs together.
    pub coverage: Coverage,
    /// The lowest seed that failed, with what it broke.
    pub failed: Option<(u64, Violation)>,
}

/// Runs these seeds on `threads` threads, up to the first that fails. The restrictions of `like` apply to all of them.
pub fn run_all(seeds: Range<u64>, threads: usize, like: &Seed, run: Runner<'_>) -> Totals {
    let next = AtomicU64::new(seeds.start);
    let over = AtomicBool::new(false);
    let totals = Mutex::new(Totals::default());

    let work = || {
        while !over.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= seeds.end {
                break;
            }
            let seed = Seed {
                seed: number,
                ..like.clone()
            };
            let summary = run(&seed, Text::Dropped);

            let mut totals = totals.lock().unwrap_or_else(PoisonError::into_inner);
            totals.seeds += 1;
            totals.coverage.merge(&summary.coverage);
            if let Some(violation) = summary.violation {
                over.store(true, Ordering::Relaxed);
                if totals.failed.as_ref().is_none_or(|(lowest, _)| number < *lowest) {
                    totals.failed = Some((number, violation));
                }
            }
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(work);
        }
    });
    totals.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Looks for the smallest run that breaks the same rule as `seed`, with fewer clients, actions and faults. Every
/// restriction changes the run's random choices, so each is tried with several seeds.
pub fn shrink(seed: &Seed, rule: &str, run: Runner<'_>) -> Seed {
    let fails = |candidate: &Seed| {
        // Any seed that breaks the rule will do, so after the current one come the fixed seeds 1, 2 and so on.
        let mut tries = (0..TRIES).map(|n| Seed {
            seed: if n == 0 { candidate.seed } else { n },
            ..candidate.clone()
        });
        tries.find(|seed| run(seed, Text::Dropped).violation.is_some_and(|v| v.rule == rule))
    };

    let mut smallest = seed.clone();
    loop {
        let before = smallest.clone();
        let plan = Plan::draw(&smallest);
        for fault in Fault::ALL {
            // Try each fault that is not excluded yet, even if this seed lacks it, since the other seeds may draw it.
            if plan.probability(fault) > 0.0 || !smallest.without.contains(&fault) {
                let mut candidate = smallest.clone();
                candidate.without.insert(fault);
                if let Some(found) = fails(&candidate) {
                    smallest = found;
                }
            }
        }

        for feature in Feature::ALL {
            if Plan::draw(&smallest).has(feature) {
                let mut candidate = smallest.clone();
                candidate.lacks.insert(feature);
                if let Some(found) = fails(&candidate) {
                    smallest = found;
                }
            }
        }

        let plan = Plan::draw(&smallest);
        let reductions: [fn(&mut Seed, &Plan); 4] = [
            |seed, _| seed.workspaces = Some(1),
            |seed, _| seed.shards = Some(1),
            |seed, plan| seed.members = Some((plan.members / 2).max(1)),
            |seed, plan| seed.actions = Some((plan.actions / 2).max(1)),
        ];
        for reduce in reductions {
            let mut candidate = smallest.clone();
            reduce(&mut candidate, &plan);
            if candidate != smallest
                && let Some(found) = fails(&candidate)
            {
                smallest = found;
            }
        }

        if smallest == before {
            return smallest;
        }
    }
}
