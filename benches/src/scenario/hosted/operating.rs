//! Measures what operating a relay with many workspaces costs those workspaces: an open operator's console, requests
//! for pages of the workspace and connection lists, a workspace that floods the relay, and the deletion of a workspace.
//! Each is measured under the mixed traffic of the parent module, in alternation with the case that it is compared
//! with.

use super::{
    Arrivals, Tenant, Traffic, create_tenant, devices_in, measure, name, one_count, request, size,
    start_relay,
};
use crate::base::error::Error;
use crate::base::options::Options;
use crate::base::options::part::Part;
use crate::base::wait;
use crate::client::blocking::BlockingClient;
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::scenario::ingest::{Ingest, SIZE_BYTES};
use crate::scenario::{Bench, FILL_TIMEOUT, LOADERS, WARM_UP, joined, row, stamped};
use crate::server::measure::{MeasuredRun, Row, Window, lateness};
use crate::server::resources::Demand;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use std::thread;
use std::time::{Duration, Instant};

const WORKSPACES: usize = 5000;
/// Envelopes of the workspace that is deleted.
const ENVELOPES: usize = 1_000_000;
/// The requests of an open console, and the seconds between them.
const CONSOLE: [(&str, u32); 3] = [
    ("/nodes", 2),
    ("/workspaces?limit=12", 4),
    ("/connections?sort=in&limit=10", 4),
];
/// The number of rows in a requested page of workspaces or connections.
const PAGE: usize = 50;
/// The pause after each request for a page.
const PAGE_PAUSE: Duration = Duration::from_millis(50);
/// The request body that gives the flooding workspace a low ingress limit.
const FLOOD_LIMIT: &str = r#"{"limits":{"ingress_bytes_per_minute":100000}}"#;
/// The number of connections of the flooding workspace.
const FLOODERS: usize = 4;
/// The number of SENDs that each flooding connection keeps in flight.
const FLOOD_WINDOW: usize = 64;
/// How often the bench checks whether the deletion of a workspace has finished.
const DELETION_POLL: Duration = Duration::from_millis(20);
/// The other workspaces are measured for at least this long, even if the deletion finishes sooner.
const DELETION_MIN: Duration = Duration::from_secs(1);
/// The store has finished with a deletion once its background thread has not run for this long.
const STORE_IDLE: Duration = Duration::from_millis(200);

/// Returns how many devices of this workspace are connected: all of them in the first 100 of every 500 workspaces, and
/// one in the others.
///
/// The bench then needs fewer than 20 000 file descriptors for two relays of 5000 workspaces. Since the pattern
/// repeats, a relay of 500 workspaces has exactly a tenth of the connections of one of 5000.
fn online(workspace: usize) -> usize {
    if workspace % 500 < 100 { size(workspace) } else { 1 }
}

/// A relay with its workspaces, whose devices are connected.
struct ConnectedRelay {
    bench: Bench,
    tenants: Vec<Tenant>,
    traffic: Traffic,
}

/// Returns the most connections that are open at once. The main relay's devices stay connected throughout. Those of at
/// most one other relay are connected at the same time: the `--against` relay for `--parts console`, or a relay with a
/// tenth of the workspaces for `--parts pages`.
pub(super) fn demand(args: &Options) -> Demand {
    let count = args.workspaces.first().copied().unwrap_or(WORKSPACES);
    let beside = if args.against.is_some() && Part::Console.is_selected(args) {
        count
    } else if Part::Pages.is_selected(args) {
        count.div_ceil(10)
    } else {
        0
    };
    Demand::with_shared_sockets(devices_in(count, online).saturating_add(devices_in(beside, online)))
}

pub(super) fn run(args: &Options) -> Result<Vec<Row>, Error> {
    let count = one_count(args, WORKSPACES)?;

    // Set up all relays before any devices connect. Creating the workspaces takes long, and a relay would close the
    // connections that the bench does not read meanwhile.
    let older = match &args.against {
        // `--against` names an earlier build, whose CPU time is the baseline without the console's usage accounting.
        Some(program) if Part::Console.is_selected(args) => {
            let mut args = args.clone();
            args.spawn_command = Some(program.clone());
            Some(start_relay(&args, count)?)
        }
        _ => None,
    };
    // A smaller relay shows whether the time for a page grows with the number of workspaces.
    let tenth = if Part::Pages.is_selected(args) {
        Some(start_relay(args, count.div_ceil(10))?)
    } else {
        None
    };
    let mut this = ConnectedRelay::connect(args, start_relay(args, count)?)?;

    let what = format!("{count} workspaces, {} connections", this.traffic.connections());
    let mut rows = Vec::new();
    let mut add = |name, about: &str, runs: Result<Vec<MeasuredRun>, Error>| {
        let mut row = row(name, format!("{about}, {what}"), runs?);
        row.settings.insert("workspaces".into(), count.into());
        rows.push(row);
        Ok::<_, Error>(())
    };

    if Part::Console.is_selected(args) {
        let mut older = older
            .map(|older| ConnectedRelay::connect(args, older))
            .transpose()?;
        let runs = (0..args.runs).map(|_| this.console(args, older.as_mut()));
        add(
            "hosted-console",
            "mixed traffic with the console open",
            runs.collect(),
        )?;
    }

    if let Some(tenth) = tenth {
        let mut tenth = ConnectedRelay::connect(args, tenth)?;
        let workspaces = |after| format!("/workspaces?limit={PAGE}&after={}", name(after));
        let connections = |_| format!("/connections?sort=in&limit={PAGE}");
        let runs = (0..args.runs).map(|_| this.pages_beside(args, &mut tenth, workspaces));
        add("hosted-workspaces-page", "a page of workspaces", runs.collect())?;
        let runs = (0..args.runs).map(|_| this.pages_beside(args, &mut tenth, connections));
        add("hosted-connections-page", "a page of connections", runs.collect())?;
    }

    if Part::Flood.is_selected(args) {
        let runs = (0..args.runs).map(|run| this.flood(args, &format!("flooding-{run}")));
        add("hosted-flood", "chat beside a flood", runs.collect())?;
    }

    if Part::Delete.is_selected(args) {
        let envelopes = args.envelopes.unwrap_or(ENVELOPES);
        let runs = (0..args.runs).map(|run| this.delete(args, &format!("run-{run}-deleted"), envelopes));
        let about = format!("chat beside the deletion of {envelopes} envelopes");
        add("hosted-delete", &about, runs.collect())?;
    }
    Ok(rows)
}

fn length(args: &Options) -> Duration {
    Duration::from_secs_f64(args.seconds)
}

fn ratio(value: Option<f64>, base: Option<f64>) -> f64 {
    value.zip(base).map_or(f64::NAN, |(value, base)| value / base)
}

impl ConnectedRelay {
    fn connect(args: &Options, (bench, tenants): (Bench, Vec<Tenant>)) -> Result<Self, Error> {
        let traffic = Traffic::connect(args, &bench, &tenants, online)?;
        Ok(Self {
            bench,
            tenants,
            traffic,
        })
    }

    fn mixed(&mut self, args: &Options) -> Result<MeasuredRun, Error> {
        measure(args, &self.bench, &self.tenants, &mut self.traffic)
    }

    /// Measures the mixed traffic on the `older` build if there is one, then on this relay with the operator's console
    /// closed, and then with it open. The usage that the console shows is counted even while it is closed, so only an
    /// earlier build shows the CPU time without that accounting.
    fn console(&mut self, args: &Options, older: Option<&mut Self>) -> Result<MeasuredRun, Error> {
        let older = older.map(|older| older.mixed(args)).transpose()?;
        let closed = self.mixed(args)?;

        let Self {
            bench,
            tenants,
            traffic,
        } = self;
        let bench = &*bench;
        let mut open = thread::scope(|scope| {
            let console = scope.spawn(|| poll(bench, length(args)));
            let run = measure(args, bench, tenants, traffic)?;
            joined(console).map(|()| run)
        })?;

        let cpu_ms = open.cpu_ms();
        open.extra = vec![(figure::CPU_RATIO, ratio(cpu_ms, closed.cpu_ms()))];
        open.extra
            .extend(older.map(|older| (figure::CPU_RATIO_AGAINST, ratio(cpu_ms, older.cpu_ms()))));
        Ok(open)
    }

    /// Keeps the traffic going until `work` has ended. The run's latencies are those of chat.
    fn measure_chat_during<T: Send>(
        &mut self,
        work: impl FnOnce(&Bench) -> Result<T, Error> + Send,
    ) -> Result<(MeasuredRun, T), Error> {
        self.traffic.run_for(WARM_UP, &mut Arrivals::new(), |_| ())?;

        let bench = &self.bench;
        let traffic = &mut self.traffic;
        let mut arrivals = Arrivals::new();
        let window = Window::open(bench.server.as_ref())?;
        let result = thread::scope(|scope| {
            let working = scope.spawn(|| work(bench));
            traffic.run_while(|_| !working.is_finished(), &mut arrivals, |_| ())?;
            joined(working)
        })?;

        let ops = arrivals.latencies.iter().map(Latencies::len).sum();
        let [chat, ..] = arrivals.latencies;
        let mut run = window.close(ops, chat)?;
        run.extra.extend(lateness(&arrivals.late));
        Ok((run, result))
    }

    /// Measures like [`Self::measure_chat_during`], and adds the chat's p99 as a multiple of its p99 in a quiet
    /// window just before.
    fn compare_with_quiet<T: Send>(
        &mut self,
        args: &Options,
        work: impl FnOnce(&Bench) -> Result<T, Error> + Send,
    ) -> Result<(MeasuredRun, T), Error> {
        let (quiet, ()) = self.measure_chat_during(|_| {
            thread::sleep(length(args));
            Ok(())
        })?;
        let (mut run, result) = self.measure_chat_during(work)?;

        let quiet_ms = quiet.latency_ms(0.99);
        run.extra.extend([
            (figure::P99_RATIO, ratio(run.latency_ms(0.99), quiet_ms)),
            (figure::QUIET_P99_MS, quiet_ms.unwrap_or(f64::NAN)),
        ]);
        Ok((run, result))
    }

    /// Requests pages of an operator's list for `--seconds` during the traffic, and returns their latencies. `path`
    /// builds each request's path from the number of a random workspace.
    fn pages(&mut self, args: &Options, path: fn(usize) -> String) -> Result<Latencies, Error> {
        let count = self.tenants.len();
        let (_, times) = self.measure_chat_during(|bench| {
            let mut rng = fastrand::Rng::with_seed(args.seed);
            let mut times = latencies();
            let began = Instant::now();
            while began.elapsed() < length(args) {
                let path = path(rng.usize(..count));
                let asked = Instant::now();
                request(bench, "GET", &path, "")?;
                record(&mut times, asked.elapsed().as_nanos() as u64, 1);
                thread::sleep(PAGE_PAUSE);
            }
            Ok(times)
        })?;
        Ok(times)
    }

    /// Measures how long the operator's requests for one page of a list take. Their median is compared with the median
    /// on `tenth`, a relay with a tenth as many workspaces.
    fn pages_beside(
        &mut self,
        args: &Options,
        tenth: &mut Self,
        path: fn(usize) -> String,
    ) -> Result<MeasuredRun, Error> {
        let tenth_ms = tenth.pages(args, path)?.value_at_quantile(0.5) as f64 / 1e6;
        // The relay's CPU time is mostly spent on the traffic, so it is not measured here.
        let window = Window::open(None)?;
        let times = self.pages(args, path)?;
        let mut run = window.close(times.len(), times)?;

        run.extra = vec![
            (figure::P50_RATIO, ratio(run.latency_ms(0.5), Some(tenth_ms))),
            (figure::TENTH_P50_MS, tenth_ms),
        ];
        Ok(run)
    }

    /// Measures the chat while a new workspace with a low limit on ingress sends as fast as it can.
    fn flood(&mut self, args: &Options, name: &str) -> Result<MeasuredRun, Error> {
        let workspace = create_tenant(&self.bench, name, FLOODERS)?.workspace;
        request(&self.bench, "PATCH", &format!("/workspaces/{name}"), FLOOD_LIMIT)?;
        let group = workspace.root();
        let connect = |device| workspace.connect(&self.bench.target, device, group);
        let mut clients: Vec<BlockingClient> = (0..FLOODERS).map(connect).collect::<Result<_, _>>()?;

        // The flood's latencies are not measured, so its frames need no real time stamp.
        let sent_ns = 0;
        let (mut run, refused) = self.compare_with_quiet(args, |_| {
            // A real flooder has cores of its own, so this thread must not take one from the relay.
            run_only_on_idle_cores();
            let began = Instant::now();
            let mut refused = 0_u64;
            // The flood goes on at least until it has used up the ingress limit and a SEND is refused.
            while refused == 0 || began.elapsed() < length(args) {
                if began.elapsed() > length(args) + FILL_TIMEOUT {
                    return Err(Error::Unexpected("the flood met no limit".into()));
                }

                for client in &mut clients {
                    for _ in 0..FLOOD_WINDOW {
                        client.send(&stamped::send(group, SIZE_BYTES, sent_ns))?;
                    }
                }

                for at in 0..FLOODERS * FLOOD_WINDOW {
                    let acknowledged = clients[at / FLOOD_WINDOW]
                        .answer(|frame| matches!(frame, Frame::SendAck { .. }).then_some(()));
                    match acknowledged {
                        Err(Error::Refused {
                            code: Code::GroupIngressLimited,
                            ..
                        }) => refused += 1,
                        other => other?,
                    }
                }
            }
            Ok(refused)
        })?;

        run.extra.push((
            figure::REFUSED_PER_S,
            refused as f64 * 1e9 / run.elapsed_ns as f64,
        ));
        Ok(run)
    }

    /// Fills a new workspace with this many envelopes, and measures the chat while that workspace is deleted.
    fn delete(&mut self, args: &Options, name: &str, envelopes: usize) -> Result<MeasuredRun, Error> {
        self.bench.workspace = create_tenant(&self.bench, name, LOADERS)?.workspace;
        // The traffic goes on unreported during the set-up, because the relay closes connections that are not read.
        self.measure_chat_during(|bench| {
            Ingest::fill(bench, bench.workspace.root(), SIZE_BYTES, envelopes).map(drop)
        })?;
        // Wait for the store's background work after the filling, so that it does not disturb the quiet period that the
        // deletion is compared with.
        self.measure_chat_during(await_idle_store)?;

        let path = format!("/workspaces/{name}");
        // The list of workspaces is sorted by name. This page has one row, and starts after `name` with its last
        // character removed. No other name sorts in between, so the page shows this workspace for as long as it exists.
        let page = format!("/workspaces?limit=1&after={}", &name[..name.len() - 1]);

        let (mut run, figures) = self.compare_with_quiet(args, |bench| {
            let began = Instant::now();
            let before_mib = log_mib(bench);

            request(bench, "DELETE", &path, "")?;
            let listed =
                || request(bench, "GET", &page, "").map(|page| page.contains(&format!("\"{name}\"")));
            wait::poll(FILL_TIMEOUT, DELETION_POLL.as_millis() as u64, || {
                listed().map(|is_listed| (!is_listed).then_some(()))
            })?
            .ok_or_else(|| Error::Unexpected("the deletion does not end".into()))?;
            let took = began.elapsed();

            await_idle_store(bench)?;
            // The last `STORE_IDLE` of the wait only confirmed that the store had finished.
            let freeing = began.elapsed().saturating_sub(took + STORE_IDLE);
            // A quick deletion would leave too few chat messages for a p99.
            thread::sleep(DELETION_MIN.saturating_sub(began.elapsed()));
            Ok([
                (figure::DELETING_S, took.as_secs_f64()),
                (figure::FREEING_S, freeing.as_secs_f64()),
                (figure::FREED_MIB, before_mib - log_mib(bench)),
            ])
        })?;

        run.extra.extend(figures);
        Ok(run)
    }
}

/// Lets the calling thread run only on a core that would otherwise be idle.
///
/// With `nice` alone the thread would keep a core to the end of its time slice.
#[expect(unsafe_code)]
fn run_only_on_idle_cores() {
    // SAFETY: all zeros are a valid `sched_param`, which the call only reads.
    unsafe {
        libc::pthread_setschedparam(libc::pthread_self(), libc::SCHED_IDLE, &std::mem::zeroed());
    }
}

/// The total size of the embedded store's segment files, in MiB. It is 0 if the relay uses a database instead.
fn log_mib(bench: &Bench) -> f64 {
    let segments = bench.spawned().and_then(|relay| relay.segments());
    let sizes = segments.iter().flatten().filter_map(|path| path.metadata().ok());
    sizes.map(|file| file.len()).sum::<u64>() as f64 / f64::from(1 << 20)
}

/// Waits until the embedded store has compacted its segments and freed their files.
fn await_idle_store(bench: &Bench) -> Result<(), Error> {
    let Some(server) = &bench.server else {
        return Ok(());
    };

    let mut threads = server.threads_named("drover-maintain")?;
    threads.extend(server.threads_named("drover-compact")?);
    for thread in threads {
        let rested = wait::poll(FILL_TIMEOUT, 0, || {
            let mark = thread.mark()?;
            thread::sleep(STORE_IDLE);
            Ok::<_, Error>((thread.since(&mark)?.ran_ns == 0).then_some(()))
        });
        rested?.ok_or_else(|| Error::Unexpected("the store does not come to rest".into()))?;
    }
    Ok(())
}

/// Sends the requests of an open operator's console for `length`. It first waits out the warm-up of [`measure`], so
/// that the requests fall into the measured time.
fn poll(bench: &Bench, length: Duration) -> Result<(), Error> {
    let first = Instant::now() + WARM_UP + Duration::from_millis(100);
    for second in 0..length.as_secs_f64().ceil() as u32 {
        let due = first + Duration::from_secs(second.into());
        thread::sleep(due.saturating_duration_since(Instant::now()));
        for (path, _) in CONSOLE.iter().filter(|(_, every)| second.is_multiple_of(*every)) {
            request(bench, "GET", path, "")?;
        }
    }
    Ok(())
}
