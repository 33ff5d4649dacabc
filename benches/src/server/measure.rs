//! The results of one run, and medians over runs.

use crate::base::error::Error;
use crate::base::options::Options;
use crate::figure;
use crate::figure::Figure;
use crate::figure::Figures;
use crate::figure::combine::quantiles;
use crate::figure::generator::Generator;
use crate::figure::inflight::Latencies;
use crate::figure::series::{Sample, Series};
use crate::figure::settings::{Saturation, Settings};
use crate::link::recording::{Recorder, Recording};
use crate::server::operator::meter::Watch;
use crate::server::process::{self, CpuMark, CpuTime, Division, Process};
use crate::server::table::{Identity, RowServer};
use std::collections::HashSet;
use std::fs::File;
use std::time::{Duration, Instant};

/// The figures for how late a paced load's frames were sent. [`MeasuredRun::invalid`] reads them.
pub(crate) fn lateness(late: &Latencies) -> [(Figure, f64); 2] {
    [(figure::LATE_P99_MS, 0.99), (figure::LATE_MAX_MS, 1.0)]
        .map(|(name, quantile)| (name, late.value_at_quantile(quantile) as f64 / 1e6))
}

/// The measured server, and its counters when the window opened.
struct ServerAtStart<'a> {
    process: &'a Process,
    mark: CpuMark,
    switches: u64,
    /// Follows a remote server, which must not be asked on the thread of the load.
    watch: Option<Watch>,
}

/// A measurement in progress: the stretch of time over which CPU time and operations are counted. Closing the window
/// yields a [`MeasuredRun`].
pub(crate) struct Window<'a> {
    server: Option<ServerAtStart<'a>>,
    /// The generator's CPU time when the window opened.
    generator: CpuTime,
    started: Instant,
    series: Series,
    /// When the last sample was taken, counted from `started`.
    sampled_at: Duration,
    /// The server's CPU time from `started` until the last sample.
    sampled_ran_ns: u64,
    link: Option<Recorder>,
}

/// Which of the windows of one run is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    First,
    Later,
}

impl<'a> Window<'a> {
    /// Starts the measurement. The CPU time of `server` counts from now on.
    pub(crate) fn open(server: Option<&'a Process>) -> Result<Self, Error> {
        Self::open_for(server, Duration::MAX)
    }

    /// As [`Self::open`], for a window that stays open after its load has ended. The emulated link is recorded only for
    /// the first `length` of the window.
    pub(crate) fn open_for(server: Option<&'a Process>, length: Duration) -> Result<Self, Error> {
        Self::begin(server, true, length, None)
    }

    /// As [`Self::open`], after a warm-up. `ramp` has recorded the emulated link during the warm-up, and its samples
    /// are put before the window's own in the link's time series.
    pub(crate) fn open_after(server: Option<&'a Process>, ramp: Option<Recorder>) -> Result<Self, Error> {
        Self::begin(server, true, Duration::MAX, ramp.map(Recorder::finish))
    }

    /// Starts one of several windows that will be merged into one run. Only the first restarts the emulated link's
    /// bandwidth traces and its cycle of outages. In later windows they continue.
    pub(crate) fn open_part(server: Option<&'a Process>, part: Part) -> Result<Self, Error> {
        Self::begin(server, part == Part::First, Duration::MAX, None)
    }

    /// Opens a window. The other parameters concern the emulated link, if there is one: `restarts_link` rewinds its
    /// bandwidth traces and its cycle of outages, `length` limits how long it is recorded, and `ramp` is its recording
    /// of the warm-up, whose samples precede the window's own.
    fn begin(
        server: Option<&'a Process>,
        restarts_link: bool,
        length: Duration,
        ramp: Option<Recording>,
    ) -> Result<Self, Error> {
        crate::base::interruption::check()?;

        let server = match server {
            Some(process) => {
                let mark = process.mark()?;
                Some(ServerAtStart {
                    process,
                    switches: process.context_switches()?,
                    watch: process.watch(&mark),
                    mark,
                })
            }
            None => None,
        };
        Ok(Self {
            server,
            generator: process::this_thread()?,
            started: Instant::now(),
            series: Series::default(),
            sampled_at: Duration::ZERO,
            sampled_ran_ns: 0,
            link: crate::link::window_opens(restarts_link, length, ramp),
        })
    }

    /// The time since the measurement started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns whether the window has been open for less than `length`, so that the load should continue. It also adds
    /// a sample to the time series each second, for which `ops` and `latencies` are the totals so far.
    pub(crate) fn lasts(&mut self, length: Duration, ops: u64, latencies: &Latencies) -> bool {
        let at = self.elapsed();
        if at >= length || self.series.is_due(at) {
            self.sample([at, length], ops, latencies);
        }
        at < length
    }

    /// Adds a sample to the time series and shows it as progress. `at` is the time elapsed, and `length` is that of the
    /// whole run. See [`Series::add`].
    pub(crate) fn sample(&mut self, [at, length]: [Duration; 2], ops: u64, latencies: &Latencies) {
        let cores = self.cores_since_last_sample();
        self.series.add([at, length], ops, latencies, cores);
    }

    /// The cores that the server has used since the last sample. The next call counts from now.
    fn cores_since_last_sample(&mut self) -> Option<f64> {
        let server = self.server.as_ref()?;
        if let Some(watch) = &server.watch {
            return watch.cores();
        }

        let used = server.process.since(&server.mark).ok()?;
        let now = self.elapsed();

        let ran_ns = used.ran_ns.saturating_sub(self.sampled_ran_ns);
        let interval = now - self.sampled_at;
        self.sampled_at = now;
        self.sampled_ran_ns = used.ran_ns;
        Some(ran_ns as f64 / interval.as_nanos().max(1) as f64)
    }

    /// Ends the measurement, during which `ops` operations finished.
    pub(crate) fn close(self, ops: u64, latencies: Latencies) -> Result<MeasuredRun, Error> {
        // The emulated link loses packets from when a window opens. The next run's clients must connect without loss.
        crate::link::end_loss();
        let elapsed_ns = self.elapsed().as_nanos() as u64;
        let generator = process::this_thread()?;
        let mut run = MeasuredRun {
            ops,
            ops_in_time: None,
            elapsed_ns,
            server: None,
            division: Division::default(),
            switches: None,
            generator_ran_ns: generator.ran_ns.saturating_sub(self.generator.ran_ns),
            generator_waited_ns: generator.waited_ns.saturating_sub(self.generator.waited_ns),
            load_average: process::load_average(),
            latencies,
            is_round_trip: false,
            extra: Vec::new(),
            tenths: self.series.tenths(),
            series: self.series.finish(),
            // A search with `--until-p99` fills in its latency bound afterwards.
            bound_ms: 0.0,
            cut_short: None,
            link: None,
            pictures: None,
        };

        if let Some(server) = self.server {
            let (used, division) = server.process.divided_since(&server.mark)?;
            if !division.is_remote {
                run.switches = Some(server.process.context_switches()?.saturating_sub(server.switches));
            }
            run.server = Some(used);
            run.division = division;
        }
        run.link = self.link.map(Recorder::finish);
        Ok(run)
    }

    /// As [`Self::close`], after a load that ended with `outcome`. If that is an error, the run is still returned,
    /// marked as cut short.
    pub(crate) fn close_after(
        mut self,
        args: &Options,
        outcome: Result<(), Error>,
        ops: u64,
        latencies: Latencies,
    ) -> Result<MeasuredRun, Error> {
        let Err(error) = outcome else {
            return self.close(ops, latencies);
        };

        // The CPU times of a relay's threads cannot be read once it has exited. If they are gone, or lower than at the
        // last sample, the run reports no figures of the server.
        let sampled_ns = self.sampled_ran_ns.max(1);
        if let Some(ServerAtStart { process, mark, .. }) = &self.server
            && !process.since(mark).is_ok_and(|used| used.ran_ns >= sampled_ns)
        {
            self.server = None;
        }

        let mut run = self.close(ops, latencies)?;
        run.fail(args, error);
        Ok(run)
    }
}

/// The pictures that the viewers of a run were shown.
#[derive(Debug)]
pub(crate) struct Pictures {
    /// The time from when each picture was due until it could be shown.
    pub(crate) latencies: Latencies,
    /// The pictures over time, by when they were due.
    pub(crate) samples: Vec<Figures>,
    /// With `--pictures`, a file with a line of [`Self::COLUMNS`] for each picture and viewer.
    pub(crate) lines: Option<File>,
}

impl Pictures {
    pub(crate) const COLUMNS: &str =
        "call,sender,viewer,picture,bytes,is_key,due_ms,arrived_ms,shown_ms,sent_ms";
}

/// One measured run.
#[derive(Debug)]
pub(crate) struct MeasuredRun {
    pub(crate) ops: u64,
    /// How many operations finished within the measured time, if `ops` also counts those that finished after it.
    pub(crate) ops_in_time: Option<u64>,
    pub(crate) elapsed_ns: u64,
    /// The CPU time that the server used during the run. `None` if no server process was measured.
    pub(crate) server: Option<CpuTime>,
    pub(crate) division: Division,
    /// Context switches of the server.
    pub(crate) switches: Option<u64>,
    pub(crate) generator_ran_ns: u64,
    pub(crate) generator_waited_ns: u64,
    pub(crate) load_average: Option<f64>,
    pub(crate) latencies: Latencies,
    /// Whether the latencies are round trips.
    pub(crate) is_round_trip: bool,
    /// The figures that are specific to the scenario.
    pub(crate) extra: Vec<(Figure, f64)>,
    /// The run's time series, with a sample for each second. It is empty unless the scenario takes samples.
    pub(crate) series: Vec<Sample>,
    /// The figures of the run's [first and last tenth](Series::tenths).
    pub(crate) tenths: Vec<(Figure, f64)>,
    /// The bound of `--until-p99` if this run is a step of a search for the highest load, and otherwise 0. The
    /// generator may send late by an amount that is small compared with this bound without making the run invalid.
    pub(crate) bound_ms: f64,
    /// The error that ended the run early.
    pub(crate) cut_short: Option<String>,
    /// What the emulated link did, if there is one.
    pub(crate) link: Option<Recording>,
    /// It is present if the run's traffic has key frames.
    pub(crate) pictures: Option<Pictures>,
}

impl MeasuredRun {
    /// Returns the scenario-specific figure, if the run has it.
    pub(crate) fn extra(&self, figure: Figure) -> Option<f64> {
        let found = self.extra.iter().find(|(extra, _)| *extra == figure);
        found.map(|(_, value)| *value)
    }

    /// Adds the figures for the payload that has reached the recipients of a call.
    pub(crate) fn add_payload(&mut self, bytes: f64) {
        let mbit = bytes * 8.0 / 1e6;
        self.extra
            .push((figure::DELIVERED_MBIT_PER_S, mbit / self.seconds()));
        if let Some(server) = self.server.filter(|server| server.ran_ns > 0) {
            self.extra
                .push((figure::MBIT_PER_S_PER_CORE, mbit * 1e9 / server.ran_ns as f64));
        }
    }

    /// Adds the share of the median latency that is the emulated link's own delay. Near 100 %, no message has waited
    /// anywhere, so only `--window` has set the rate.
    pub(crate) fn add_delay_share(&mut self, figure: Figure, delay_ms: f64) {
        let share = self
            .latency_ms(0.5)
            .map(|p50_ms| (figure, 100.0 * delay_ms / p50_ms));
        self.extra.extend(share);
    }

    /// Marks the run as cut short by this error, which the command then reports.
    pub(crate) fn fail(&mut self, args: &Options, error: Error) {
        // Ctrl-C stops a spawned relay too, and its clients may notice that first. After a signal, the signal is
        // therefore reported in place of their error.
        let error = crate::base::interruption::check().err().unwrap_or(error);
        self.cut_short = Some(error.to_string());
        args.shared.failures().push(error);
    }

    /// Why the run is invalid, if it is: it was cut short, it had no load, or the generator fell behind.
    pub(crate) fn invalid(&self) -> Option<String> {
        if let Some(error) = &self.cut_short {
            return Some(format!(
                "the run was cut short after {:.1} s ({error})",
                self.seconds()
            ));
        }

        if self.extra(figure::DUE) == Some(0.0) {
            return Some(format!(
                "nothing was sent, as no frame was due in the run's {:.1} s: raise --seconds, or check the traffic's times",
                self.seconds()
            ));
        }

        let generators = self.generators();
        if !generators.is_empty() {
            return generators.iter().find_map(|generator| {
                let how = generator.how_behind(self.bound_ms)?;
                Some(format!(
                    "the generator fell behind: {how} (generator {})",
                    generator.number
                ))
            });
        }

        let only = Generator {
            sent_share: self.extra(figure::SENT_SHARE).unwrap_or(1.0),
            late_p99_ms: self.extra(figure::LATE_P99_MS).unwrap_or(0.0),
            late_max_ms: self.extra(figure::LATE_MAX_MS).unwrap_or(0.0),
            refused: self.extra(figure::REFUSED).unwrap_or(0.0),
            ..Generator::default()
        };
        Some(format!(
            "the generator fell behind: {}",
            only.how_behind(self.bound_ms)?
        ))
    }

    /// Each generator's own figures, if there were several.
    pub(crate) fn generators(&self) -> Vec<Generator> {
        Generator::all(|name| self.extra(name))
    }

    /// Combines several runs into one. Values are summed, and the load average is the latest.
    pub(crate) fn merged(windows: impl IntoIterator<Item = MeasuredRun>) -> Option<MeasuredRun> {
        windows.into_iter().reduce(|mut sum, window| {
            sum.tenths.clear();
            sum.ops += window.ops;
            sum.ops_in_time = sum.ops_in_time.zip(window.ops_in_time).map(|(a, b)| a + b);
            sum.elapsed_ns += window.elapsed_ns;
            if let (Some(sum), Some(server)) = (&mut sum.server, window.server) {
                *sum += server;
            }
            sum.switches = sum.switches.zip(window.switches).map(|(a, b)| a + b);
            sum.generator_ran_ns += window.generator_ran_ns;
            sum.generator_waited_ns += window.generator_waited_ns;
            sum.load_average = window.load_average;
            if let (Some(sum), Some(link)) = (&mut sum.link, window.link) {
                sum.append(link);
            }
            sum.latencies
                .add(&window.latencies)
                .expect("all histograms have the same bounds");
            sum
        })
    }

    fn seconds(&self) -> f64 {
        self.elapsed_ns as f64 / 1e9
    }

    /// Operations per second.
    pub(crate) fn rate(&self) -> f64 {
        self.ops_in_time.unwrap_or(self.ops) as f64 / self.seconds().max(1e-9)
    }

    /// CPU time of the server per 1000 operations, ms.
    pub(crate) fn cpu_ms(&self) -> Option<f64> {
        if self.ops == 0 {
            return None;
        }
        let server = self.server?;
        Some(server.ran_ns as f64 / self.ops as f64 / 1e3)
    }

    /// A latency by its quantile, ms; `None` when none was taken.
    pub(crate) fn latency_ms(&self, quantile: f64) -> Option<f64> {
        (!self.latencies.is_empty()).then(|| self.latencies.value_at_quantile(quantile) as f64 / 1e6)
    }

    /// Every figure by name.
    pub(crate) fn figures(&self) -> Vec<(Figure, f64)> {
        let mut figures = vec![
            (figure::RATE_PER_S, self.rate()),
            (figure::OPS, self.ops as f64),
            (figure::SECONDS, self.seconds()),
        ];
        if let Some(cpu_ms) = self.cpu_ms() {
            figures.push((figure::CPU_MS_PER_1000, cpu_ms));
        }
        figures.extend(quantiles(&self.latencies, self.is_round_trip));

        let cores = |ns: u64| ns as f64 / self.elapsed_ns as f64;
        if let Some(server) = self.server {
            figures.push((figure::SERVER_CORES, cores(server.ran_ns)));
            if !self.division.is_remote {
                // The waiting is that of runnable threads for a free core.
                figures.push((figure::SERVER_WAITED_CORES, cores(server.waited_ns)));
            }
        }
        if let Some(server_context_switches) = self.switches
            && self.ops > 0
        {
            figures.push((
                figure::SWITCHES_PER_1000,
                server_context_switches as f64 / self.ops as f64 * 1e3,
            ));
        }
        figures.push((figure::GENERATOR_CORES, cores(self.generator_ran_ns)));
        figures.push((figure::GENERATOR_WAITED_CORES, cores(self.generator_waited_ns)));
        if let Some(load_average) = self.load_average {
            figures.push((figure::LOAD_AVERAGE, load_average));
        }

        figures.extend(self.extra.iter().copied());
        figures.extend(self.tenths.iter().copied());
        figures.extend(self.link.iter().flat_map(Recording::figures));
        figures
    }
}

/// One line of the report: all runs of one measurement with the same settings.
#[derive(Debug)]
pub(crate) struct Row {
    /// The row's stable name, by which targets and baselines refer to it.
    pub(crate) name: String,
    pub(crate) server: RowServer,
    /// The settings that distinguish this row from others of its name, and that match it to its baseline.
    pub(crate) settings: Settings,
    /// A description of one operation and of the settings.
    pub(crate) what: String,
    pub(crate) runs: Vec<MeasuredRun>,
    /// The search for the highest load within `--until-p99`, if this row is the result of one.
    pub(crate) saturation: Option<Saturation>,
}

impl Row {
    /// A row of Drover, without settings.
    pub(crate) fn new(name: &str, what: String, runs: Vec<MeasuredRun>) -> Self {
        Self::of(Identity::drover(name), what, runs)
    }

    /// A row of any server in the [table](super::table), without settings.
    pub(crate) fn of(identity: Identity, what: String, runs: Vec<MeasuredRun>) -> Self {
        Self {
            name: identity.name,
            server: identity.server,
            settings: Settings::new(),
            what,
            runs,
            saturation: None,
        }
    }

    /// The median over the runs of a figure.
    pub(crate) fn median(&self, figure: Figure) -> Option<f64> {
        median(self.runs.iter().filter_map(|run| {
            let figures = run.figures();
            figures
                .iter()
                .find(|(name, _)| *name == figure)
                .map(|(_, value)| *value)
        }))
    }

    /// Medians of every figure that any run has, in the order in which they first occur.
    pub(crate) fn medians(&self) -> Vec<(Figure, f64)> {
        let mut known = HashSet::new();
        let figures = self.runs.iter().flat_map(MeasuredRun::figures);
        figures
            .filter(|(name, _)| known.insert(name.key))
            .filter_map(|(name, _)| Some((name, self.median(name)?)))
            .collect()
    }
}

/// The middle value; of an even number, the mean of the two in the middle.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let upper = *values.get(values.len() / 2)?;
    let lower = values[(values.len() - 1) / 2];
    Some((lower + upper) / 2.0)
}

/// Adds the runs of each measured row to the row with the same name and settings, or appends it.
pub(crate) fn merge(rows: &mut Vec<Row>, measured: Vec<Row>) {
    // Each existing row is matched at most once, and rows that are appended here are not matched at all. So two rows of
    // `measured` stay apart even if only their descriptions differ.
    let mut unmatched: Vec<usize> = (0..rows.len()).collect();
    for row in measured {
        match unmatched
            .iter()
            .position(|&at| rows[at].name == row.name && rows[at].settings == row.settings)
        {
            Some(found) => rows[unmatched.remove(found)].runs.extend(row.runs),
            None => rows.push(row),
        }
    }
}

#[cfg(test)]
mod tests;
