//! Finds the most calls whose p99 stays within a bound: grows the load by half until it fails twice, then bisects.

use super::room::Room;
use crate::error::Error;
use crate::measure::Run;
use crate::options::Options;
use crate::report::text::fit;
use crate::settings::{Saturation, Step};

/// The most connections of a search. More would run short of local ports.
const CONNECTIONS_MAX: usize = 16_000;
/// The reason for a failed load if the generator, not the relay, was the limit.
const GENERATOR: &str = "the generator, which could not send as evenly or as much";

/// The state of the search, which picks the next number of calls.
#[derive(Debug)]
struct Search {
    first: usize,
    most: usize,
    good: Option<usize>,
    bad: Option<usize>,
}

impl Search {
    fn new(first: usize, most: usize) -> Self {
        Self {
            first: first.clamp(1, most.max(1)),
            most: most.max(1),
            good: None,
            bad: None,
        }
    }

    /// The next number of calls to try; `None` once the limit is known to within 5% or the range is exhausted.
    fn next(&self) -> Option<usize> {
        match (self.good, self.bad) {
            (None, None) => Some(self.first),
            (Some(good), None) => (good < self.most).then(|| (good + good.div_ceil(2)).min(self.most)),
            (None, Some(bad)) => (bad > 1).then_some(bad / 2),
            (Some(good), Some(bad)) => (bad - good > (good / 20).max(1)).then_some((good + bad) / 2),
        }
    }

    fn record(&mut self, calls: usize, held: bool) {
        if held {
            self.good = self.good.max(Some(calls));
        } else {
            self.bad = Some(self.bad.map_or(calls, |bad| bad.min(calls)));
        }
    }
}

/// The steps of a search so far, and the run of the highest load that passed.
#[derive(Default)]
struct Progress {
    steps: Vec<Step>,
    best: Option<(usize, Run)>,
}

/// Finds the highest load that passes and measures it `--runs` times. The row includes the steps of the
/// search. After an error, the result is the highest load that had passed.
pub(super) fn saturate(
    args: &Options,
    bound_ms: f64,
    room: &mut Room<'_>,
) -> Result<(usize, Vec<Run>, Saturation), Error> {
    let mut progress = Progress::default();
    match (search(args, bound_ms, room, &mut progress), progress.best) {
        (Err(error), Some((calls, run))) => {
            args.shared.failures().push(error);
            let saturation = Saturation {
                until_p99_ms: bound_ms,
                stopped_by: Saturation::CUT_SHORT.to_owned(),
                steps: progress.steps,
            };
            Ok((calls, vec![run], saturation))
        }
        (found, _) => found,
    }
}

fn search(
    args: &Options,
    bound_ms: f64,
    room: &mut Room<'_>,
    Progress { steps, best }: &mut Progress,
) -> Result<(usize, Vec<Run>, Saturation), Error> {
    let plan = room.crew.plan;
    let mut search = Search::new(
        plan.calls,
        plan.calls_max().min(CONNECTIONS_MAX / plan.participants),
    );
    while let Some(calls) = search.next() {
        let holds = match room.grow(calls) {
            Ok(()) => {
                let mut attempt = || {
                    let (run, holds) = measure(args, bound_ms, calls, room, steps)?;
                    if holds {
                        *best = Some((calls, run));
                    }
                    Ok::<_, Error>(holds)
                };
                attempt()? || attempt()?
            }
            Err(error) => {
                steps.push(refused(calls, error)?);
                false
            }
        };
        search.record(calls, holds);
    }
    let held = steps.iter().filter(|step| step.failed_by.is_none());
    let mut held: Vec<usize> = held.map(|step| step.calls).collect();
    held.sort_unstable_by(|a, b| b.cmp(a));
    for calls in held {
        let (mut runs, mut holding) = (Vec::new(), 0);
        for later in 0..args.runs {
            let (run, holds) = measure(&args.later(later), bound_ms, calls, room, steps)?;
            holding += usize::from(holds);
            // An invalid run counts as a failure of the load, and is left out of the result.
            runs.extend(run.invalid().is_none().then_some(run));
        }
        if holding * 2 > args.runs {
            let mut saturation = Saturation {
                until_p99_ms: bound_ms,
                stopped_by: format!("the most that this bench asks for, {} calls", search.most),
                steps: std::mem::take(steps),
            };
            if let Some(failed_by) = saturation.limit(calls).and_then(|step| step.failed_by.clone()) {
                saturation.stopped_by = failed_by;
            }
            return Ok((calls, runs, saturation));
        }
    }
    *best = None;
    Err(Error::Unexpected(format!(
        "p99 above {bound_ms} ms, frames lost, or the generator behind its schedule, at every load"
    )))
}

/// The failed step for a load that exceeds a limit on calls or connections.
fn refused(calls: usize, error: Error) -> Result<Step, Error> {
    let out_of_files = Some(rustix::io::Errno::MFILE.raw_os_error());
    let failed_by = match &error {
        Error::Refused { .. } | Error::Unexpected(_) => format!("the relay, which takes no more: {error}"),
        Error::System { source, .. } if source.raw_os_error() == out_of_files => {
            "the generator's limit on open files (ulimit -n)".to_owned()
        }
        _ => return Err(error),
    };
    for line in fit(&format!("{calls:>6} calls: stopped by {failed_by}")).lines() {
        crate::tell!("{line}");
    }
    Ok(Step {
        calls,
        offered_per_s: 0.0,
        rate_per_s: 0.0,
        p99_ms: None,
        lost: 0.0,
        server_cores: None,
        failed_by: Some(failed_by),
    })
}

/// Measures one load, prints the result at once and adds it to `steps`. Returns the run, and whether the load held.
fn measure(
    args: &Options,
    bound_ms: f64,
    calls: usize,
    room: &mut Room<'_>,
    steps: &mut Vec<Step>,
) -> Result<(Run, bool), Error> {
    let mut run = room.measure(args, calls)?;
    if let Some(error) = run.cut_short.as_ref().and_then(|_| args.shared.failures().pop()) {
        return Err(error);
    }
    run.bound_ms = bound_ms;
    let failed_by = failed_by(&run, bound_ms);
    let step = Step {
        calls,
        offered_per_s: extra(&run, "offered_per_s"),
        rate_per_s: run.rate(),
        p99_ms: p99_ms(&run),
        lost: extra(&run, "lost"),
        server_cores: run.server.map(|time| time.ran_ns as f64 / run.elapsed_ns as f64),
        failed_by: failed_by.map(str::to_owned),
    };
    crate::tell!(
        "{calls:>6} calls: {:>7.0} frames/s offered, {:>7.0} forwarded, p99 {:>8.3} ms, {} lost: {}",
        step.offered_per_s,
        step.rate_per_s,
        step.p99_ms.unwrap_or(f64::NAN),
        step.lost,
        match failed_by {
            None => "held".to_owned(),
            Some(GENERATOR) => "invalid, the generator fell behind".to_owned(),
            Some(by) => format!("stopped by {by}"),
        }
    );
    steps.push(step);
    Ok((run, failed_by.is_none()))
}

/// Why a load failed; `None` if it passed.
fn failed_by(run: &Run, bound_ms: f64) -> Option<&'static str> {
    if run.invalid().is_some() {
        Some(GENERATOR)
    } else if extra(run, "lost") + extra(run, "unanswered") > 0.0 {
        Some("frames lost")
    } else if p99_ms(run).is_none_or(|p99_ms| p99_ms > bound_ms) {
        Some("the p99")
    } else {
        None
    }
}

fn extra(run: &Run, name: &str) -> f64 {
    run.extra(name).unwrap_or(0.0)
}

/// The p99 latency, halved if round trips were measured.
fn p99_ms(run: &Run) -> Option<f64> {
    let ms = run.latency_ms(0.99)?;
    Some(if run.is_round_trip { ms / 2.0 } else { ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the search finds, and how many loads it tried, when loads up to `limit` hold.
    fn found(first: usize, most: usize, limit: usize) -> (Option<usize>, usize) {
        let mut search = Search::new(first, most);
        let mut tried = 0;
        while let Some(calls) = search.next() {
            assert!((1..=most).contains(&calls), "{calls}");
            search.record(calls, calls <= limit);
            tried += 1;
            assert!(tried < 100, "{search:?}");
        }
        (search.good, tried)
    }

    #[test]
    fn the_search_ends_within_a_twentieth_of_the_limit() {
        for first in [1, 20, 80, 800] {
            for limit in [1, 2, 3, 17, 80, 279, 280, 799] {
                let (good, tried) = found(first, 800, limit);
                let good = good.expect("something holds");
                assert!(
                    good <= limit && limit < good + (good / 20).max(1) + 1,
                    "{first}, {limit}: {good}"
                );
                assert!(tried <= 25, "{tried}");
            }
        }
    }

    #[test]
    fn a_load_fails_by_what_went_wrong_first() {
        let run = |sent_share, lost, p99_ms| {
            let mut run = crate::report::tests::run(1000, 1, p99_ms);
            run.extra = vec![("sent_share", sent_share), ("lost", lost)];
            failed_by(&run, 2.0)
        };
        assert_eq!(run(1.0, 0.0, 1.9), None);
        assert_eq!(run(1.0, 0.0, 2.1), Some("the p99"));
        assert_eq!(run(1.0, 1.0, 1.0), Some("frames lost"));
        assert!(run(0.9, 1.0, 9.0).is_some_and(|by| by.contains("generator")));
    }

    #[test]
    fn half_of_a_round_trip_is_what_the_bound_is_for() {
        let mut run = crate::report::tests::run(1000, 1, 3.0);
        run.extra = vec![("sent_share", 1.0)];
        assert_eq!(failed_by(&run, 2.0), Some("the p99"));
        run.is_round_trip = true;
        assert_eq!(failed_by(&run, 2.0), None);
    }

    #[test]
    fn nothing_and_everything_holds() {
        assert_eq!(found(20, 800, 0).0, None);
        assert_eq!(found(20, 800, 5000).0, Some(800));
        assert_eq!(found(20, 7, 5000).0, Some(7));
    }
}
