//! The scenarios and their shared setup. Each is a [`Scenario`] at the head of its file, and is listed in [`table`].

mod access;
mod backup;
mod baseline;
mod blob;
mod capacity;
pub(crate) mod cluster;
mod database;
mod declaration;
mod downlink;
mod drain;
mod drop;
mod fanout;
mod federation;
mod flag;
mod history;
mod hosted;
pub(crate) mod hostile;
mod idle;
mod ingest;
mod join;
mod link;
mod media;
mod open;
mod paths;
mod peers;
mod recon;
mod replay;
mod shards;
mod skald;
mod spread;
mod stall;
mod stamped;
mod steady;
pub(crate) mod table;
mod transports;
mod trueseal;
mod wakes;
mod writer;

pub(crate) use crate::base::threads::joined;
pub(crate) use declaration::{Measure, Scenario};
pub(crate) use media::serve::run as serve_as_generator;

use crate::base::error::Error;
use crate::base::options::Options;
use crate::client::blocking::BlockingClient;
use crate::client::connection::Target;
use crate::client::event_loop::{Load, Net};
use crate::client::workspace::Workspace;
use crate::figure;
use crate::server::measure::{MeasuredRun, Row};
use crate::server::metrics::Metrics;
use crate::server::operator::Operator;
use crate::server::operator::meter::Meter;
use crate::server::operator::nodes::Nodes;
use crate::server::operator::tenancy::Tenancy;
use crate::server::process::Process;
use crate::server::spawn::{self, Relay};
use drover_wire::id::{CallId, GroupId};
use std::time::{Duration, Instant};

/// How long the load runs before each measurement begins, so that it is in its steady state.
const RAMP: Duration = Duration::from_millis(300);
/// How long the load runs before the first run, to warm the relay and to learn how many envelopes a run needs.
const WARM_UP: Duration = Duration::from_secs(1);
/// How long the relay may be silent while answers are outstanding.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest wait for a run's last messages while they keep arriving. A message cannot count as lost, as a frame of a call
/// can, so the run then fails. The limit therefore allows for the windows of hundreds of clients on a slow link.
const LAST_MESSAGES_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of connections that fill a log before it is read.
const LOADERS: usize = 8;
/// The number of SENDs that each connection keeps in flight while it fills a log.
const LOADER_WINDOW: usize = 256;
/// How long the relay may be silent while a log is being filled.
const FILL_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest that the event loop waits for socket events when its caller also has a deadline to check.
const TICK: Duration = Duration::from_millis(5);

/// The tags of the frames that the loads recognise without decoding them. A frame begins with `0x82`, the head of a
/// CBOR array of two items, and its tag follows.
const TAG_SUB_ACK: u8 = 8;
const TAG_PUSH: u8 = 10;
const TAG_SEND_ACK: u8 = 12;

/// The relay under load, and the workspace on it that the bench's clients use.
struct Bench {
    /// The relay, if the bench has spawned it. Dropping it kills the process.
    relay: Option<Relay>,
    target: Target,
    workspace: Workspace,
    /// The process whose CPU time is measured.
    server: Option<Process>,
    /// The address of the relay's private listener, which serves `/metrics` and the operator's API, if it is known.
    private: Option<String>,
    /// The workspaces that the bench has created on a running relay. Dropping it removes them.
    tenancy: Option<Tenancy>,
}

impl Bench {
    /// Starts or finds the relay, and enters a workspace with this many devices.
    fn enter(args: &Options, devices: usize) -> Result<Self, Error> {
        Self::enter_adjusted(args, devices, |target| target)
    }

    /// Like [`Bench::enter`], but `adjust` changes the target that clients connect to.
    fn enter_adjusted(
        args: &Options,
        devices: usize,
        adjust: impl Fn(Target) -> Target,
    ) -> Result<Self, Error> {
        if args.is_spawned() {
            let relay = Relay::start(args)?;
            let target = adjust(Target::parse(&relay.url)?.over(args.transport()).tuned(args)?);
            let workspace = Workspace::join(&target, &relay.invite, &relay.code, devices)?;
            let server = Some(Process::new(relay.pid())?);
            return Ok(Self {
                private: Some(relay.private.clone()),
                relay: Some(relay),
                target,
                workspace,
                server,
                tenancy: None,
            });
        }

        let url = args
            .url
            .as_deref()
            .ok_or_else(|| Error::Usage("--spawn or --url is needed".into()))?;
        // Unlike a spawned relay's self-signed certificate, this one is verified, if need be by a trial handshake.
        let target = adjust(
            Target::parse(url)?
                .over(args.transport())
                .verified(args, crate::client::blocking::handshake)?
                .tuned(args)?,
        );
        let (tenancy, workspace) = match Operator::of(args) {
            Some(operator) if args.is_operator() => {
                let (tenancy, workspace) = Tenancy::begin(args, operator, &target, devices)?;
                (Some(tenancy), workspace)
            }
            // `join` always redeems an invite, whereas `enter` can also reuse devices that were admitted before.
            _ => (None, Workspace::enter(args, &target, devices)?),
        };

        let mut server = args.pid.map(Process::new).transpose()?;
        if let Some(address) = &args.metrics {
            let token = crate::base::options::token();
            let operator = Operator::new(address, token.as_deref());
            // The report does without these figures if the relay does not give them.
            let nodes = Nodes::read(&operator).ok();
            args.shared
                .conditions()
                .extend(nodes.iter().flat_map(Nodes::descriptions));
            server = server.or_else(|| Meter::find(&operator, nodes.as_ref()).map(Process::Remote));
            // For a spawned relay, starting it has done this.
            spawn::note_quic_profiles(args, address, token.as_deref());
        } else if args.transport().quic().is_some() {
            let note = "unknown, like the relay's other QUIC settings; --metrics reads them";
            args.shared
                .conditions()
                .insert("QUIC recovery".into(), note.into());
        }

        Ok(Self {
            relay: None,
            target,
            workspace,
            server,
            private: args.metrics.clone(),
            tenancy,
        })
    }

    /// Founds a further workspace on a spawned relay.
    fn found_spawned(&self, name: &str, devices: usize) -> Result<Workspace, Error> {
        let (link, code) = self.spawned()?.mint_by_request(name)?;
        Workspace::join(&self.target, &link, &code, devices)
    }

    /// Connects the device with this number, which also names `groups`, and makes it join a call in the root group.
    fn caller(
        &self,
        target: &Target,
        number: usize,
        groups: &[GroupId],
        call_id: CallId,
    ) -> Result<BlockingClient, Error> {
        let root = self.workspace.root();
        let groups = [&[root], groups].concat();
        let mut client = BlockingClient::authenticated(target, self.workspace.device(number), &groups)?;
        media::join_and_wait(&mut client, root, call_id)?;
        Ok(client)
    }

    /// The relay's /metrics page, if its private listener is known.
    fn metrics(&self) -> Option<Metrics> {
        let page = spawn::private_page(self.private.as_ref()?, "/metrics", None)?;
        Some(Metrics::parse(&page))
    }

    /// Runs `work`, and adds to its figures how many event loop iterations (turns) the relay's shards made meanwhile,
    /// and how many of those took over 2 ms and over 5 ms.
    fn counting_turns(
        &self,
        work: impl FnOnce() -> Result<MeasuredRun, Error>,
    ) -> Result<MeasuredRun, Error> {
        let read = || {
            let page = self.metrics()?;
            let up_to = |bound| page.value(&format!("drover_shard_turn_seconds_bucket{{le=\"{bound}\"}}"));
            let all = up_to("+Inf")?;
            Some([
                (figure::TURNS, all),
                (figure::TURNS_ABOVE_2_MS, all - up_to("0.002")?),
                (figure::TURNS_ABOVE_5_MS, all - up_to("0.005")?),
            ])
        };

        let before = read();
        let mut run = work()?;
        let after = read();

        let counts = before.into_iter().flatten().zip(after.into_iter().flatten());
        run.extra
            .extend(counts.map(|((name, before), (_, after))| (name, after - before)));
        Ok(run)
    }

    /// The number of the relay's shards; 0 if its process is unknown.
    fn shards(&self) -> Result<usize, Error> {
        self.server.as_ref().map_or(Ok(0), Process::shards)
    }

    /// Adds the load of each shard, and the relay's present memory, to the figures of a run that has just ended.
    fn add_relay_figures(&self, run: &mut MeasuredRun) {
        for (number, busy_ns) in run.division.shard_ns.iter().enumerate() {
            let cores = *busy_ns as f64 / run.elapsed_ns as f64;
            run.extra.push((figure::SHARD_N_CORES.of(number), cores));
        }

        // After a failure the connections may be gone, so the memory would not be that of the load.
        if run.cut_short.is_none()
            && run.server.is_some()
            && let Ok(mib) = self.memory_mib()
        {
            run.extra.push((figure::MEMORY_MIB, mib));
        }
    }

    /// The I/O driver of a spawned relay, if it reports one.
    fn driver(&self) -> Option<String> {
        self.relay.as_ref()?.driver()
    }

    /// The relay's anonymous resident memory; NaN if its process is unknown.
    fn memory_mib(&self) -> Result<f64, Error> {
        self.server.as_ref().map_or(Ok(f64::NAN), |server| {
            Ok(server.resident_bytes()? as f64 / f64::from(1 << 20))
        })
    }

    /// Kills a spawned relay, and starts it again on the same data.
    fn restart(&mut self) -> Result<(), Error> {
        if let Some(relay) = &mut self.relay {
            relay.restart()?;
        }
        let pid = self.spawned()?.pid();
        self.server = Some(Process::new(pid)?);
        Ok(())
    }

    fn spawned(&self) -> Result<&Relay, Error> {
        let relay = self.relay.as_ref();
        relay.ok_or_else(|| Error::Usage("--spawn is needed".into()))
    }
}

/// How long a load runs before it is measured. Over the emulated link, congestion control needs longer than [`RAMP`].
fn ramp() -> Duration {
    RAMP + crate::link::settling_time()
}

/// Returns the items that `work` collects, keeping partial results. If `work` fails after the first item, the items so
/// far are returned, and the error is added to `args.shared.failures()` for the runner to report.
fn keeping<T>(args: &Options, work: impl FnOnce(&mut Vec<T>) -> Result<(), Error>) -> Result<Vec<T>, Error> {
    let mut kept = Vec::new();
    match work(&mut kept) {
        Err(error) if kept.is_empty() => return Err(error),
        Err(error) => args
            .shared
            .failures()
            .push(crate::base::interruption::check().err().unwrap_or(error)),
        Ok(()) => (),
    }
    Ok(kept)
}

/// Measures `--runs` runs, or until one fails. `measure` gets the options of its run.
fn repeat(
    args: &Options,
    mut measure: impl FnMut(&Options) -> Result<MeasuredRun, Error>,
) -> Result<Vec<MeasuredRun>, Error> {
    keeping(args, |runs: &mut Vec<MeasuredRun>| {
        while runs.len() < args.runs && runs.last().is_none_or(|run| run.cut_short.is_none()) {
            let args = args.later(runs.len());
            crate::link::begin_run(&args);
            runs.push(measure(&args)?);
        }
        Ok(())
    })
}

/// Runs the event loop until `done`. Fails once nothing has arrived for `timeout`, so a slow link is no failure.
fn turn_until<L: Load>(
    net: &mut Net,
    load: &mut L,
    timeout: Duration,
    waiting_for: &str,
    mut done: impl FnMut(&L) -> bool,
) -> Result<(), Error> {
    let mut messages = net.messages();
    let mut heard = Instant::now();
    while !done(load) {
        if messages != net.messages() {
            messages = net.messages();
            heard = Instant::now();
        } else if heard.elapsed() > timeout {
            return Err(Error::Unexpected(format!("no {waiting_for} within {timeout:?}")));
        }
        net.turn(Some(TICK), load)?;
    }
    Ok(())
}

/// Waits for the messages that are under way when a run ends, for at most `limit`. A long wait is announced.
fn await_last<L: Load>(
    net: &mut Net,
    load: &mut L,
    limit: Duration,
    waiting_for: &str,
    done: impl Fn(&L) -> bool,
) -> Result<(), Error> {
    let began = Instant::now();
    let mut is_announced = false;
    turn_until(net, load, DRAIN_TIMEOUT, waiting_for, |load| {
        if !is_announced && began.elapsed() > drain::UNANNOUNCED {
            is_announced = true;
            tell!("still waiting for the last {waiting_for}, for at most {limit:?}");
        }
        done(load) || began.elapsed() > limit
    })?;

    if !done(load) {
        return Err(Error::Unexpected(format!(
            "the last {waiting_for} took more than {limit:?}"
        )));
    }
    Ok(())
}

/// Shorthand for [`Row::new`].
fn row(name: &'static str, what: String, runs: Vec<MeasuredRun>) -> Row {
    Row::new(name, what, runs)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Idle;

    impl Load for Idle {
        fn message(&mut self, _: usize, _: &[u8]) -> Result<(), Error> {
            Ok(())
        }

        fn settle(&mut self, _: usize, _: u64, _: &mut Vec<u8>) -> Result<(), Error> {
            Ok(())
        }
    }

    #[test]
    fn the_wait_for_the_last_messages_fails_at_its_limit() {
        let mut net = Net::new().expect("a loop");
        let mut wait = |is_done| await_last(&mut net, &mut Idle, Duration::ZERO, "PUSH", |_| is_done);
        assert!(wait(true).is_ok());
        assert!(wait(false).is_err_and(|error| error.to_string().contains("the last PUSH took more")));
    }
}
