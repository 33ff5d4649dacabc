//! The threads that generate the calls' load, and one measured run over all of them.
//!
//! A call belongs to one worker thread, so the workers share nothing while they run. The thread that calls
//! `Crew::measure` starts the measurement, reads the server's CPU time and shows the progress, so that none of this
//! delays a frame. A [further generator](super::generators) takes part like more workers.

use super::adapting;
use super::calls::{Calls, Counts, REPLAYER};
use crate::client::connection::copies::Copies;
use crate::figure;
use crate::figure::Figure;

use super::generators::CallPartition;
use super::generators::remote::Remote;
use super::listener::{self, Heard};
use super::pictures::Seen;
use super::pictures::log::Writer;
use super::plan::Plan;
use super::replay::Replay;
use super::tally::{Outcome, Run, Second, Signals, each_generator, each_second};
use crate::base::error::{Doing as _, Error};
use crate::base::options::{Latency, Options, Side};

use crate::client::call::{Mapping, Switchboard};
use crate::figure::inflight::{Latencies, latencies};
use crate::link;
use crate::scenario::drain::{Ending, drain};
use crate::scenario::{TICK, joined, ramp};
use crate::server::cores::Split;
use crate::server::measure::{MeasuredRun, Window, lateness};
use crate::server::process::{self, Process};
use drover_wire::id::CallId;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

/// How long a worker that is behind its schedule may go on sending after the measured time has ended.
const CATCH_UP_NS: u64 = 500_000_000;
const TICK_NS: u64 = TICK.as_nanos() as u64;
const SECOND_NS: u64 = 1_000_000_000;

/// One thread's connections.
pub(super) struct Worker {
    pub(super) board: Switchboard,
    pub(super) load: Calls,
}

/// All the worker threads that run the calls of one [`Plan`].
pub(super) struct Crew {
    pub(super) plan: Plan,
    /// The calls that `workers` run. They number them from 0.
    pub(super) share: CallPartition,
    pub(super) workers: Vec<Worker>,
    /// The generators that run the other calls.
    pub(super) remotes: Vec<Remote>,
    /// The connections of `workers`.
    pub(super) connections: usize,

    /// The cores that the workers keep to, if the server has one of its own.
    split: Option<Split>,
}

impl Crew {
    /// Creates workers without connections.
    pub(super) fn new(args: &Options, plan: Plan) -> Result<Self, Error> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        // A spawned relay shares this machine, so it is left half of the cores.
        let wanted = args
            .call
            .threads
            .unwrap_or(if args.is_spawned() { cores / 2 } else { cores });
        let most = match args.until_p99 {
            // A single worker decides when these runs end: with `--replay-mb` when it has read the log, and with
            // `--side far` when the `--side near` process has stopped sending.
            _ if plan.side == Side::Far || args.replay_mb.is_some() => 1,
            // The search for the most calls may go beyond `plan.calls`.
            Some(_) => usize::MAX,
            None => plan.calls,
        };

        let workers = (0..wanted.clamp(1, most)).map(|_| {
            let board = Switchboard::new()?;
            let load = Calls::new(plan);
            Ok(Worker { board, load })
        });
        Ok(Self {
            plan,
            share: CallPartition {
                machine: 0,
                machines: 1,
            },
            workers: workers.collect::<Result<_, Error>>()?,
            remotes: Vec::new(),
            connections: 0,

            split: Split::of(args),
        })
    }

    /// Adds the plan's next connections, assigning whole calls to the workers round-robin. `id_of` maps a call's number
    /// to its id.
    pub(super) fn add(
        &mut self,
        clients: Vec<Box<dyn Mapping>>,
        id_of: impl Fn(usize) -> CallId,
    ) -> Result<(), Error> {
        for client in clients {
            let (call, place) = self.plan.participant(self.connections);
            let port = client.port().doing("find a socket's port")?;
            link::place(port, self.connections, self.plan.is_on_bad_link(place));

            let turn = call % self.workers.len();
            self.workers[turn].load.gaps = client.gaps();
            self.workers[turn].board.add(client)?;
            self.workers[turn].load.add(call, id_of(call), place);
            self.connections += 1;
        }
        Ok(())
    }

    /// Measures one run with `calls` calls. Its operations are the frames that were due in the window and arrived.
    pub(super) fn measure(
        &mut self,
        args: &Options,
        calls: usize,
        server: Option<&Process>,
    ) -> Result<MeasuredRun, Error> {
        let length = Duration::from_secs_f64(args.seconds);
        let run = Run {
            calls,
            length_ns: length.as_nanos() as u64,
            seed: args.run_seed(),
        };

        let writer = args.call.pictures.as_deref().map(Writer::start).transpose()?;
        for worker in &mut self.workers {
            worker.load.picture_log = writer.as_ref().map(Writer::log);
        }
        let (watched, mut outcomes) =
            self.run(run, |signals, reports| watch(server, length, signals, reports))?;
        let Watched {
            window,
            delivered,
            all_latencies,
            measured_ns,
        } = watched;

        let error = outcomes.iter_mut().find_map(|outcome| outcome.error.take());
        let ops = outcomes.iter().map(|outcome| outcome.counts.delivered).sum();
        let mut run = window.close_after(args, error.map_or(Ok(()), Err), ops, all_latencies)?;
        run.ops_in_time = Some(delivered);
        // The window's own time includes the wait for frames in transit, which would lower the rates.
        run.elapsed_ns = measured_ns.max(1);

        let mut run = self.completed(run, &outcomes);
        if let Some(busiest_ns) = run.division.busiest_ns {
            let cores = busiest_ns as f64 / run.elapsed_ns as f64;
            run.extra.push((figure::BUSIEST_THREAD_CORES, cores));
        }

        if let (Some(writer), Some(pictures)) = (writer, &mut run.pictures) {
            match writer.finish() {
                Ok(lines) => pictures.lines = Some(lines),
                Err(error) => args.shared.failures().push(error),
            }
        }
        Ok(run)
    }

    /// Runs the workers and the further generators, while `watch` begins the measurement and takes their reports.
    pub(super) fn run<T>(
        &mut self,
        run: Run,
        watch: impl FnOnce(&Signals, &[Receiver<Second>]) -> Result<T, Error>,
    ) -> Result<(T, Vec<Outcome>), Error> {
        let signals = &Signals::default();

        let calls = self.share.of(run.calls);
        let split = &self.split;

        thread::scope(|scope| {
            let mut threads = Vec::new();
            let mut reports = Vec::new();
            for worker in &mut self.workers {
                worker.load.plan.seed = self.share.seed(run.seed);
                let (sender, seconds) = mpsc::channel();
                threads.push(scope.spawn(move || {
                    if let Some(split) = split {
                        split.enter_as_generator()?;
                    }
                    Ok(vec![worker.run(calls, run.length_ns, signals, &sender)?])
                }));
                reports.push(seconds);
            }
            for (machine, remote) in (1..).zip(&mut self.remotes) {
                let (sender, seconds) = mpsc::channel();
                threads.push(scope.spawn(move || {
                    let outcomes = remote.run(run, signals, &sender).into_iter();
                    Ok::<_, Error>(outcomes.map(|outcome| Outcome { machine, ..outcome }).collect())
                }));
                reports.push(seconds);
            }

            let watched = watch(signals, &reports);
            // Release the workers in case `watch` has failed. If it succeeded, they have ended already.
            signals.abandon();
            let mut outcomes = Vec::new();
            for thread in threads {
                outcomes.extend(joined(thread)?);
            }
            Ok((watched?, outcomes))
        })
    }

    /// Adds the figures that the workers counted to a run.
    fn completed(&self, mut run: MeasuredRun, outcomes: &[Outcome]) -> MeasuredRun {
        let plan = self.plan;
        let sum = |count: fn(&Counts) -> u64| {
            outcomes.iter().map(|outcome| count(&outcome.counts)).sum::<u64>() as f64
        };

        run.is_round_trip = plan.latency == Latency::RoundTrip;
        run.generator_ran_ns = outcomes.iter().map(|outcome| outcome.ran_ns).sum();
        run.generator_waited_ns = outcomes.iter().map(|outcome| outcome.waited_ns).sum();
        // Like `MeasuredRun::cpu_ms`, this is in ms per 1000 operations, which equals µs per operation.
        let generator_ms_per_1000 = run.generator_ran_ns as f64 / run.ops as f64 / 1e3;

        let busiest_ns = outcomes.iter().map(|outcome| outcome.ran_ns).max().unwrap_or(0);

        let lost = sum(|counts| counts.missing);
        let due = sum(|counts| counts.sent + counts.unsent);
        let sent_share = if due > 0.0 {
            sum(|counts| counts.sent) / due
        } else {
            1.0
        };
        // The deliveries that there would have been if every due frame had been sent and none had been lost.
        let offered = (run.ops as f64 + lost) / sent_share.max(1e-9);
        run.extra = vec![
            (figure::DUE, due),
            (figure::EXPECTED, sum(|counts| counts.expected)),
            (figure::LOST, lost),
            (
                figure::LOST_PERCENT,
                100.0 * lost / sum(|counts| counts.expected).max(1.0),
            ),
            (figure::REFUSED, sum(|counts| counts.refused)),
            (figure::OFFERED_PER_S, offered * 1e9 / run.elapsed_ns as f64),
            (figure::SENT_SHARE, sent_share),
            (figure::GENERATOR_THREADS, outcomes.len() as f64),
            (
                figure::BUSIEST_GENERATOR_THREAD_CORES,
                busiest_ns as f64 / run.elapsed_ns as f64,
            ),
            (figure::GENERATOR_CPU_MS_PER_1000, generator_ms_per_1000),
        ];

        let ratio = run.cpu_ms().map(|server_ms_per_1000| {
            (
                figure::GENERATOR_CPU_RATIO,
                generator_ms_per_1000 / server_ms_per_1000,
            )
        });
        run.extra.extend(ratio);
        run.add_payload(sum(|counts| counts.carried_bytes));
        let late = outcomes
            .iter()
            .fold(latencies(), |all, outcome| all + &outcome.late);
        run.extra.extend(lateness(&late));
        if run.is_round_trip {
            run.extra
                .push((figure::UNANSWERED, sum(|counts| counts.unanswered)));
        }
        // At most one worker has a participant that reads a stored log during its call.
        let loads = self.workers.iter().map(|worker| &worker.load);
        for load in loads.filter(|load| !load.replayer_latencies.is_empty()) {
            let p99_ms = load.replayer_latencies.value_at_quantile(0.99) as f64 / 1e6;
            run.extra.push((figure::REPLAYER_P99_MS, p99_ms));
        }

        let seen = outcomes.iter().filter_map(|outcome| outcome.seen.clone());
        if let Some(mut seen) = seen.reduce(Seen::with) {
            if run.cut_short.is_some() {
                seen.cut_short(run.elapsed_ns);
            }
            run.extra.extend(seen.figures());
            run.pictures = Some(seen.into_pictures());
        }
        if let (Some(_), Some(recording), Some(shapes)) = (plan.adapt, &mut run.link, link::shapes()) {
            adapting::add_capacity(&mut recording.samples, &plan, shapes.up.is_per_client);
        }

        if run.cut_short.is_some() {
            // The run ended early, so frames that were still on their way cannot be told from lost ones. Report no
            // figures for loss or call quality.
            run.extra
                .retain(|(name, _)| ![figure::LOST, figure::LOST_PERCENT].contains(name));
            return run;
        }

        run.extra.extend(own_drops(plan, outcomes, lost));
        if run.pictures.is_some() {
            let copies: Copies = outcomes.iter().map(|outcome| outcome.copies).sum();
            run.extra
                .push((figure::SENDER_REPEATED_PERCENT, copies.percent()));
        }

        for generator in each_generator(outcomes, run.is_round_trip) {
            run.extra.extend(generator.figures());
        }

        run.extra.extend(self.listeners_figures(outcomes));
        run
    }

    /// The figures of the track that listeners hear.
    fn listeners_figures(&self, outcomes: &[Outcome]) -> Vec<(Figure, f64)> {
        let plan = self.plan;
        let heard = Vec::from_iter(outcomes.iter().flat_map(|outcome| &outcome.heard).copied());
        let fastest_ns = outcomes
            .iter()
            .map(|outcome| outcome.fastest_ns)
            .min()
            .filter(|ns| *ns < u64::MAX);
        // The delay from mouth to ear: the time to record one frame, the shortest latency, and the wait in the playout
        // buffer, which counts from that latency. Only one-way runs have anything in `heard` to rate with it.
        let delay_ms = plan
            .audio_frame_ms()
            .map(|frame_ms| frame_ms + fastest_ns.unwrap_or(0) as f64 / 1e6 + plan.playout_ms as f64);
        let mut figures = listener::figures(&heard, delay_ms);
        if !figures.is_empty() {
            figures.extend(plan.audio_frame_ms().map(|ms| (figure::FRAME_MS, ms)));
        }

        // Neither of the following runs on further generators.
        let loads = || self.workers.iter().map(|worker| &worker.load);
        if plan.voice.is_some() {
            let voice = loads().fold(latencies(), |all, load| all + &load.voice_latencies);
            figures
                .extend(listener::lost_percent(&heard).map(|percent| (figure::VOICE_LOST_PERCENT, percent)));
            if !voice.is_empty() {
                figures.push((figure::VOICE_P99_MS, voice.value_at_quantile(0.99) as f64 / 1e6));
            }
        }
        if plan.only.is_some() && !plan.voice.unwrap_or(plan.traffic).has_key_frames() {
            let by_path = loads().map(Calls::heard_by_path).collect::<Vec<_>>();
            let sums = [0, 1].map(|path| by_path.iter().map(|heard| heard[path]).sum::<Heard>());
            figures.extend(listener::figures_by_path(sums, delay_ms));
        }
        figures
    }
}

/// The figures for what was dropped on the generators' machines.
fn own_drops(plan: Plan, outcomes: &[Outcome], lost: f64) -> [(Figure, f64); 2] {
    let sum = |count: fn(&Outcome) -> u64| outcomes.iter().map(count).sum::<u64>() as f64;

    // As in `lost`, a frame counts once for each recipient.
    let frames = sum(|outcome| outcome.counts.dropped + outcome.drops.datagrams);
    let deliveries = frames * (plan.places().len() - 1) as f64;
    [
        (figure::GENERATOR_DROPPED, deliveries.min(lost)),
        (
            figure::GENERATOR_KERNEL_DROPS,
            sum(|outcome| outcome.drops.packets),
        ),
    ]
}

/// The sums of all workers' reports, together with the measurement (`Window`) that the caller still has to close.
struct Watched<'a> {
    window: Window<'a>,
    delivered: u64,
    all_latencies: Latencies,
    /// The measured time that the reports cover.
    measured_ns: u64,
}

/// Starts the measurement once the load has run for its [`ramp`], and sums the workers' reports of each second until all
/// workers have ended.
fn watch<'a>(
    server: Option<&'a Process>,
    length: Duration,
    signals: &Signals,
    reports: &[Receiver<Second>],
) -> Result<Watched<'a>, Error> {
    link::ramp_begins();
    let began = std::time::Instant::now();
    while signals.goes_on() && began.elapsed() < ramp() {
        thread::sleep(TICK);
    }

    let mut window = Window::open_for(server, length)?;
    signals.begin_measuring();

    let mut all_latencies = latencies();
    let mut delivered = 0;
    // The measured time is never 0, because rates are divided by it.
    let mut measured_ns = 1;
    each_second(reports, |second| {
        all_latencies += &second.latencies;
        delivered = second.delivered;
        measured_ns = measured_ns.max(second.at_ns);
        let elapsed_of_total = [Duration::from_nanos(measured_ns), length];
        window.sample(elapsed_of_total, delivered, &all_latencies);
        Ok(())
    })?;

    Ok(Watched {
        window,
        delivered,
        all_latencies,
        measured_ns,
    })
}

impl Worker {
    /// Sends frames during the ramp-up and the measured time, with a report each second. It then sends the frames that
    /// are overdue, and waits for those in transit. An error in one worker makes all of them stop.
    fn run(
        &mut self,
        calls: usize,
        length_ns: u64,

        signals: &Signals,
        reports: &Sender<Second>,
    ) -> Result<Outcome, Error> {
        let Self { board, load } = self;
        let goes_on = || signals.goes_on();
        let mut all_latencies = latencies();
        let mut report = |load: &mut Calls, at_ns| {
            all_latencies += &load.latencies;
            // Ignore a failure to send: the receiver no longer listens if `watch` could not start the measurement.
            let _ = reports.send(Second {
                at_ns,
                delivered: load.counts.carried,
                latencies: std::mem::replace(&mut load.latencies, latencies()),
            });
        };

        load.begin(calls, board.now_ns());
        while goes_on() && !signals.is_measuring() {
            if let Err(error) = load.turn(board, board.now_ns() + TICK_NS) {
                signals.abandon();
                return Err(error);
            }
        }

        let earlier_drops = board.drops();
        let earlier_copies = board.copies();
        let before = process::this_thread()?;
        let opened_ns = board.now_ns();
        load.open_window(opened_ns, length_ns);

        let mut work = || {
            if load.replay.is_some() {
                // With `--replay-mb`, the calls are measured while one participant fetches a stored log. Start that.
                board.nudge(REPLAYER, load)?;
            }

            let mut second_ns = SECOND_NS;
            while goes_on() {
                let now_ns = board.now_ns();
                if second_ns < length_ns && opened_ns + second_ns <= now_ns {
                    report(load, second_ns);
                    second_ns += SECOND_NS;
                } else if now_ns >= load.ends_ns || load.replay.as_ref().is_some_and(Replay::is_over) {
                    // The end is exclusive, and the frames that are due right now still belong to the window.
                    load.ends_ns = load.ends_ns.min(now_ns + 1);
                    break;
                } else {
                    let until_ns = if second_ns < length_ns {
                        opened_ns + second_ns
                    } else {
                        load.ends_ns
                    };
                    load.turn(board, until_ns)?;
                }
            }

            let given_up_ns = board.now_ns() + CATCH_UP_NS;
            while goes_on() && !load.has_sent_all() && board.now_ns() < given_up_ns {
                load.turn(board, board.now_ns() + TICK_NS)?;
            }
            load.stop_pacing();
            if goes_on()
                && let Some(roaming) = &load.roaming
            {
                roaming.check_complete()?;
            }
            drain(&mut Ended { board, load, signals })
        };
        let error = work().err();
        if error.is_some() {
            signals.abandon();
        }

        let after = process::this_thread()?;
        if !goes_on() {
            load.ends_ns = load.ends_ns.min(board.now_ns() + 1);
        }
        // The window begins one nanosecond after `opened_ns`, because frames due at that time may already have been
        // sent, uncounted, in the ramp-up.
        let measured_ns = load.ends_ns - opened_ns - 1;
        report(load, measured_ns);
        // Closing adds the frames that were never sent to the counts and to `late`.
        let heard = load.close(board.now_ns());
        Ok(Outcome {
            machine: 0,
            ran_ns: after.ran_ns.saturating_sub(before.ran_ns),
            waited_ns: after.waited_ns.saturating_sub(before.waited_ns),
            counts: load.counts,
            late: load.late.clone(),
            latencies: all_latencies,
            fastest_ns: load.fastest_ns,
            heard,
            seen: load.take_seen(),
            drops: board.drops().since(earlier_drops),
            copies: board.copies().since(earlier_copies),
            error,
        })
    }
}

/// A worker after its last frame was sent.
struct Ended<'a> {
    board: &'a mut Switchboard,
    load: &'a mut Calls,
    signals: &'a Signals,
}

impl Ending for Ended<'_> {
    fn turn(&mut self) -> Result<(), Error> {
        self.board.turn(Some(TICK), self.load)
    }

    fn missing(&self) -> u64 {
        if self.signals.goes_on() {
            self.load.outstanding()
        } else {
            0
        }
    }

    fn messages(&self) -> u64 {
        self.board.messages
    }

    fn probe(&mut self) -> Result<bool, Error> {
        self.board.probe()
    }

    fn has_unanswered_probes(&self) -> bool {
        self.board.unanswered_probes > 0
    }
}
