//! The options of all scenarios. A scenario's declaration says which of them each one takes.

mod attack;
pub(crate) mod calls;
mod check;
pub(crate) mod env;
pub(crate) mod heading;
pub(crate) mod network;
pub(crate) mod outputs;
pub(crate) mod part;
pub(crate) mod quic_client;
mod shared;
mod stated;
mod token;
pub(crate) mod tools;
pub(crate) mod usage;

pub(crate) use attack::Attack;
use calls::CallOptions;
use clap::{Args, ValueEnum};
use drover_wire::quic::Features;
use heading::{CALLS, REPORT, RUNNING, SPAWNED, TRANSPORTS, WORKLOAD};
use part::Part;
pub(crate) use shared::Members;
use shared::Shared;
use stated::StatedFlags;
use std::path::PathBuf;
use std::sync::Arc;
pub(crate) use token::{TOKEN, TOKEN_FILE, read_token, token};
use usage::Selected;

/// The transport between the load generator and the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Transport {
    /// WebSocket.
    Ws,
    /// WebSocket over TLS.
    Wss,
    /// QUIC with the control stream only.
    QuicControl,
    /// QUIC with one stream per group.
    QuicStreams,
    /// QUIC with one stream per group, and MEDIA and LIVE in datagrams.
    QuicDatagrams,
    /// Like quic-datagrams, but with video on a stream; only for calls.
    QuicMixed,
    /// WebTransport as a browser uses it, with MEDIA in datagrams; only for calls.
    Webtransport,
}

impl Transport {
    /// The transports that most scenarios take.
    pub(crate) const ALL: &[Self] = &[
        Self::Ws,
        Self::Wss,
        Self::QuicControl,
        Self::QuicStreams,
        Self::QuicDatagrams,
    ];

    /// The transports that the scenarios of calls take.
    pub(crate) const FOR_CALLS: &[Self] = &[
        Self::Ws,
        Self::Wss,
        Self::QuicControl,
        Self::QuicStreams,
        Self::QuicDatagrams,
        Self::QuicMixed,
        Self::Webtransport,
    ];

    /// The name on the command line and in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ws => "ws",
            Self::Wss => "wss",
            Self::QuicControl => "quic-control",
            Self::QuicStreams => "quic-streams",
            Self::QuicDatagrams => "quic-datagrams",
            Self::QuicMixed => "quic-mixed",
            Self::Webtransport => "webtransport",
        }
    }

    /// The transport that a URL's scheme selects.
    pub(crate) fn of_url(url: &str) -> Option<Self> {
        let (scheme, _) = url.split_once("://")?;
        match scheme {
            "ws" | "http" => Some(Self::Ws),
            "wss" | "https" => Some(Self::Wss),
            "quic" => Some(Self::QuicDatagrams),
            _ => None,
        }
    }

    /// The features to request, if this is QUIC.
    pub(crate) fn quic(self) -> Option<Features> {
        match self {
            Self::Ws | Self::Wss => None,
            Self::QuicControl => Some(Features::NONE),
            Self::QuicStreams => Some(Features::GROUP_STREAMS),
            Self::QuicDatagrams | Self::QuicMixed => Some(Features::ALL),
            Self::Webtransport => Some(Features::MEDIA_DATAGRAMS),
        }
    }

    /// Whether video travels in datagrams. It then has no marks, since the relay keeps marked video on streams.
    pub(crate) fn has_video_in_datagrams(self) -> bool {
        matches!(self, Self::QuicDatagrams | Self::Webtransport)
    }
}

/// How the latency of MEDIA frames is measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Latency {
    /// From sending to receiving, by this process's clock.
    #[default]
    OneWay,
    /// The last participant of a call answers each frame of the first at once; the first sees the round trip.
    RoundTrip,
}

/// The participants that this process runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Side {
    /// All of them.
    #[default]
    Both,
    /// All but the last of each call, which a process with `--side far` runs. Measures round trips only.
    Near,
    /// The last of each call, which answers. Exits when no frame has arrived for 5 s.
    Far,
}

/// The position of the current run among the repeated runs of one variant, which is one combination of the compared
/// settings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Round {
    /// The number of the run, from 0.
    pub(crate) index: usize,
    pub(crate) count: usize,
}

/// The default of `--seconds`.
const SECONDS: f64 = 5.0;
/// The default of `--window`.
const WINDOW: usize = 64;
/// The default of `--missing`.
const MISSING: usize = 10;

/// Options of a measurement.
#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    #[arg(skip)]
    pub(crate) scenario: Selected,

    // This field must come before the flags. clap removes each flag from the matches as it parses its field, and
    // `StatedFlags` has to see them all.
    #[command(flatten)]
    pub(crate) stated: StatedFlags,

    /// Attacks to measure (hostile) [default: all]
    #[arg(value_enum, help_heading = WORKLOAD)]
    pub(crate) attacks: Vec<Attack>,

    /// Start a relay of this binary on a temporary directory, with its rate limits and the caps on calls lifted
    #[arg(long, conflicts_with_all = ["url", "pid"], help_heading = SPAWNED)]
    pub(crate) spawn: bool,

    /// A running relay: ws://HOST:PORT/relay, wss://HOST:PORT/relay or quic://HOST:PORT
    #[arg(long, help_heading = RUNNING)]
    pub(crate) url: Option<String>,

    /// Verify the relay's certificate against this PEM file [default: the system's roots, and only a warning if that
    /// fails]
    #[arg(long, value_name = "FILE", requires = "url", help_heading = RUNNING)]
    pub(crate) ca: Option<PathBuf>,

    /// Measure the CPU time and memory of this process
    #[arg(long, help_heading = RUNNING)]
    pub(crate) pid: Option<u32>,

    /// Invite link or its 32 hex digits: a bootstrap invite founds the workspace, a member invite joins it
    #[arg(long, num_args = 1..=2, value_names = ["LINK", "CODE"], help_heading = RUNNING)]
    pub(crate) invite: Vec<String>,

    /// The invite's one-time code, unless it follows the link
    #[arg(long, help_heading = RUNNING)]
    pub(crate) code: Option<String>,

    /// File of admitted devices and their groups, as --save-keys writes it
    #[arg(long, conflicts_with = "invite", help_heading = RUNNING)]
    pub(crate) keys: Option<PathBuf>,

    /// Write the devices of a workspace that was founded here
    #[arg(long, help_heading = RUNNING)]
    pub(crate) save_keys: Option<PathBuf>,

    /// Length of one measured run, seconds
    #[arg(long, default_value_t = SECONDS, help_heading = WORKLOAD)]
    pub(crate) seconds: f64,

    /// Authenticated connections under load [default: 64; fanout 200 subscribers; idle 9000; access 100 dropped;
    /// cluster's rolling restart 30; wakes 15000 absent devices]
    #[arg(long, help_heading = WORKLOAD)]
    pub(crate) connections: Option<usize>,

    /// Groups they are spread over [default: one per connection; fanout, replay, recon 1]
    #[arg(long, help_heading = WORKLOAD)]
    pub(crate) groups: Option<usize>,

    /// Ciphertext of one envelope, MEDIA frame or picture, bytes; a list for media [default: 256; replay 1024; media 160;
    /// video 3300]
    #[arg(long, value_delimiter = ',', help_heading = WORKLOAD)]
    pub(crate) size: Vec<usize>,

    /// Operations in flight per connection
    #[arg(long, default_value_t = WINDOW, help_heading = WORKLOAD)]
    pub(crate) window: usize,

    /// Runs of each variant; medians and spread are shown
    #[arg(long, default_value_t = 3, value_parser = at_least_one, help_heading = REPORT)]
    pub(crate) runs: usize,

    /// SENDs per second (fanout: in place of the window; hosted; compare-transports)
    #[arg(long, help_heading = WORKLOAD)]
    pub(crate) rate: Option<f64>,

    /// Calls; a list [default: 80; video and files 10; 1 with more than 5 participants]
    #[arg(long, value_delimiter = ',', help_heading = CALLS)]
    pub(crate) calls: Vec<usize>,

    /// Participants of each call; above 5 the relay needs DROVER_LAB=on; a list [default: 5]
    #[arg(long, value_delimiter = ',', help_heading = CALLS)]
    pub(crate) participants: Vec<usize>,

    /// Frames or pictures per second and participant; a list [default: 50; video 30]
    #[arg(long, value_delimiter = ',', help_heading = CALLS)]
    pub(crate) frames: Vec<f64>,

    #[command(flatten)]
    pub(crate) call: CallOptions,

    /// Transports to compare; a list [default: that of --url, else ws or the scenario's own]
    #[arg(long, value_enum, value_delimiter = ',', help_heading = TRANSPORTS)]
    pub(crate) transports: Vec<Transport>,

    /// I/O drivers of the spawned relay to compare; a list of epoll, uring, tokio-uring. Unavailable ones are skipped
    /// [default: the relay's choice]
    #[arg(long, value_delimiter = ',', help_heading = SPAWNED)]
    pub(crate) drivers: Vec<String>,

    /// Compare values of a setting of the spawned relay, of a parameter of --link, or of congestion, adapt, key-frame or report-ms.
    /// Repeat it for every combination
    #[arg(long, value_name = "NAME=A,B", help_heading = SPAWNED)]
    pub(crate) vary: Vec<String>,

    #[command(flatten)]
    pub(crate) network: network::NetworkOptions,

    /// Compare this build with another drover binary
    #[arg(long, value_name = "PROGRAM", help_heading = SPAWNED)]
    pub(crate) against: Option<PathBuf>,

    /// Raise the number of calls, from --calls on, until the p99 passes this many ms, and report the highest that passed
    #[arg(long, value_name = "MS", conflicts_with = "replay_mb", help_heading = WORKLOAD)]
    pub(crate) until_p99: Option<f64>,

    /// How latencies are measured
    #[arg(long, value_enum, default_value_t, help_heading = CALLS)]
    pub(crate) latency: Latency,

    /// Which participants this process runs
    #[arg(long, value_enum, default_value_t, conflicts_with_all = ["spawn", "pid"], help_heading = CALLS)]
    pub(crate) side: Side,

    /// HOST:PORT of the relay's private listener, for its CPU time and memory. With WEALD_RELAY_OPERATOR_TOKEN set, and
    /// without --invite and --keys, the bench creates workspaces on all shards, and removes them afterwards
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "spawn", help_heading = RUNNING)]
    pub(crate) metrics: Option<String>,

    /// Further machines that share the calls with this one, each running `drover bench generator`; a list; needs the
    /// operator's token
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', help_heading = WORKLOAD,
        conflicts_with_all = ["replay_mb", "env"])]
    pub(crate) generators: Vec<String>,

    /// Measure again while one participant replays this many MB
    #[arg(long, help_heading = WORKLOAD)]
    pub(crate) replay_mb: Option<f64>,

    /// Envelopes in the stored log [default: 20000; drop 100000; history 300000 and 3000000]
    #[arg(long, help_heading = WORKLOAD)]
    pub(crate) envelopes: Option<usize>,

    /// Numbers of workspaces; a list, except for cluster [default: 1; capacity, and with the operator's token, one
    /// for each shard; hosted 100,1000; cluster 1000]
    #[arg(long, value_delimiter = ',', value_parser = at_least_one, help_heading = WORKLOAD)]
    pub(crate) workspaces: Vec<usize>,

    /// Numbers of shards; a list (shards) [default: 1,4,16,64, and one for each core if that is more]
    #[arg(long, value_delimiter = ',', value_parser = at_least_one, help_heading = WORKLOAD)]
    pub(crate) shards: Vec<usize>,

    /// What to measure; a list (cluster, hosted, peers, shards) [default: all; hosted the mixed traffic alone]
    #[arg(long, value_enum, value_delimiter = ',', help_heading = WORKLOAD)]
    pub(crate) parts: Vec<Part>,

    /// The nodes' lease (cluster) [default: 8]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2..=60), help_heading = WORKLOAD)]
    pub(crate) lease: Option<u64>,

    /// Seed of the emulated link, and of the traffic where that is random. Each run adds one
    #[arg(long, default_value_t = 1, help_heading = WORKLOAD)]
    pub(crate) seed: u64,

    /// Envelopes the client lacks (recon)
    #[arg(long, default_value_t = MISSING, help_heading = WORKLOAD)]
    pub(crate) missing: usize,

    #[command(flatten)]
    pub(crate) outputs: outputs::Outputs,

    /// Where a spawned relay keeps its data, and baselines their log [default: the system's temporary directory]
    #[arg(long, help_heading = SPAWNED)]
    pub(crate) dir: Option<PathBuf>,

    /// A setting of the spawned relay (repeatable). DROVER_QUIC_* also applies to the bench's clients
    #[arg(long, value_name = "NAME=VALUE", help_heading = SPAWNED)]
    pub(crate) env: Vec<String>,

    /// Spawn this program instead of the running one
    #[arg(long, hide = true)]
    pub(crate) spawn_command: Option<PathBuf>,

    /// Leave out the raw baselines, with which the figures are compared
    #[arg(long, help_heading = WORKLOAD)]
    pub(crate) no_baselines: bool,

    #[arg(skip)]
    pub(crate) round: Round,

    /// State shared by all runs of the command.
    #[arg(skip)]
    pub(crate) shared: Arc<Shared>,
}

impl Options {
    /// Whether the calls carry pictures whose key frames are known.
    pub(crate) fn sends_video(&self) -> bool {
        self.call.main_traffic().has_key_frames()
    }

    /// The transport of the variant being measured.
    pub(crate) fn transport(&self) -> Transport {
        let of_url = self.url.as_deref().and_then(Transport::of_url);
        self.transports
            .first()
            .copied()
            .or(of_url)
            .unwrap_or(Transport::Ws)
    }

    /// Whether the predicate `kind` holds for one of the selected transports.
    pub(crate) fn has_transport(&self, kind: impl Fn(Transport) -> bool) -> bool {
        kind(self.transport()) || self.transports.iter().copied().any(kind)
    }

    /// The link and code of the invite, whether they were given as `--invite LINK CODE` or as `--invite LINK --code
    /// CODE`.
    pub(crate) fn invite(&self) -> Option<(&str, &str)> {
        match (&self.invite[..], &self.code) {
            ([link, code], None) | ([link], Some(code)) => Some((link, code)),
            _ => None,
        }
    }

    /// Whether these are the default settings, for which the performance targets are stated.
    pub(crate) fn is_reference(&self) -> bool {
        let has_default_counts = self.connections.is_none()
            && self.groups.is_none()
            && self.envelopes.is_none()
            && self.size.is_empty()
            && self.workspaces.is_empty();
        let has_default_calls = self.calls.is_empty()
            && self.participants.is_empty()
            && self.frames.is_empty()
            && self.call.traffic.is_empty()
            && self.call.senders.is_none();

        has_default_counts
            && has_default_calls
            && self.lease.is_none()
            && self.missing == MISSING
            && self.window == WINDOW
            && self.rate.is_none_or(|rate| rate == 100.0)
    }

    /// The random seed of this run: `--seed` plus the run's number. The first runs of all variants therefore share a
    /// seed, as do their second runs, and so on.
    pub(crate) fn run_seed(&self) -> u64 {
        self.seed.wrapping_add(self.round.index as u64)
    }

    /// The options of the run that comes `later` runs after this one.
    pub(crate) fn later(&self, later: usize) -> Self {
        let mut args = self.clone();
        args.round.index += later;
        args
    }

    /// The first size of `--size`, or `default` without that flag.
    pub(crate) fn size_or(&self, default: usize) -> usize {
        self.size.first().copied().unwrap_or(default)
    }

    /// The number of envelopes to store in a group's log before a scenario reads it: `--envelopes`, or 20 000.
    pub(crate) fn stored(&self) -> usize {
        self.envelopes.unwrap_or(20_000)
    }

    /// Whether a relay is started.
    pub(crate) fn is_spawned(&self) -> bool {
        self.spawn || self.spawn_command.is_some()
    }

    /// Whether the bench enters a running relay as its operator, and not as a member of one workspace.
    pub(crate) fn is_operator(&self) -> bool {
        let is_member = self.keys.is_some() || !self.invite.is_empty();
        let has_addresses = self.url.is_some() && self.metrics.is_some();
        has_addresses && !is_member && !self.is_spawned() && token().is_some()
    }

    /// Whether the bench can create as many workspaces as it needs.
    pub(crate) fn creates_workspaces(&self) -> bool {
        self.is_spawned() || self.is_operator()
    }
}

pub(crate) fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) => Err("at least 1 is needed".into()),
        parsed => parsed.map_err(|error| format!("{error}")),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::tools::{CompareOptions, Tool};
    use super::*;
    use crate::BenchCommand;
    use crate::base::error::Error;
    use crate::scenario::table::check;
    use clap::{CommandFactory, Parser};
    use std::assert_matches;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        bench: BenchCommand,
    }

    fn command(line: &str) -> Result<BenchCommand, clap::Error> {
        Ok(Cli::try_parse_from(["bench"].into_iter().chain(line.split_whitespace()))?.bench)
    }

    /// Parses the command line of a scenario into its options. Panics if the line selects a tool instead.
    pub(crate) fn parse(line: &str) -> Result<Options, clap::Error> {
        Ok(command(line)?.options().expect("a measurement"))
    }

    #[test]
    fn a_measurement_or_a_tool() {
        Cli::command().debug_assert();
        let compare = command("compare a.json b.json --tolerance 5").expect("a tool");
        let Some(Tool::Compare(CompareOptions { args, .. })) = compare.tool else {
            panic!("no tool")
        };
        assert_eq!(
            (args.before, args.after, args.tolerance),
            ("a.json".into(), "b.json".into(), 5.0)
        );
        let hostile = parse("hostile recon pings --spawn").expect("a measurement");
        assert_eq!((hostile.scenario.name, hostile.attacks.len()), ("hostile", 2));
        let media =
            parse("media --spawn --calls 20,80 --size 160,1200 --drivers epoll,uring").expect("lists");
        assert_eq!((media.calls, media.size), (vec![20, 80], vec![160, 1200]));
        assert_eq!(media.drivers, ["epoll", "uring"]);
        for wrong in [
            "",
            "compare a.json",
            "compare a.json b.json c.json",
            "media --spawn --calls x",
            // The QUIC transports have longer names, such as `quic-streams`.
            "media --spawn --transports quic",
            // These flags exclude each other.
            "media --spawn --url ws://h",
            "media --until-p99 2 --replay-mb 5",
            // Either fault is enough: `--side` excludes `--spawn`, and `clock` is no value of `--latency`.
            "media --side both --spawn --latency clock",
            "nothing",
        ] {
            assert!(command(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn options_that_mean_nothing_together_are_refused() {
        for wrong in [
            // These flags, and a list of sizes, are only for scenarios with calls.
            "ingest --spawn --calls 3",
            "ingest --spawn --latency round-trip",
            "replay --spawn --size 1,2",
            // Only a spawned relay lets the bench choose a driver or plain WebSocket.
            "media --url ws://h --keys k --drivers uring",
            "media --url ws://h --keys k --transports ws",
            // The near side needs `--latency round-trip`, and the far side cannot search.
            "media --url ws://h --keys k --side near",
            "media --url ws://h --keys k --side far --until-p99 2",
            // These values must be above 0.
            "media --spawn --until-p99 0",
            "media --spawn --seconds 0",
            // `send` is a part of `cluster`.
            "ingest --spawn --parts send",
            "peers --spawn --parts send",
            // Only `fanout-paced` takes a rate, and only `cluster` takes a lease.
            "peers --spawn --parts fanout --rate 5",
            "ingest --spawn --lease 2",
            // `shards` starts its own relays, and needs a database for two of its parts.
            "shards --url ws://h --keys k",
            "shards --spawn --parts forwarding",
            "shards --spawn --env WEALD_RELAY_DATABASE_URL=scylla://h/in_use",
            // `cluster` needs a database URL with the keyspace `{name}`, and takes one number of workspaces.
            "cluster --spawn",
            "cluster --spawn --env WEALD_RELAY_DATABASE_URL=scylla://h/in_use",
            "cluster --spawn --env WEALD_RELAY_DATABASE_URL=scylla://h/{name} --workspaces 1,2",
        ] {
            let args = parse(wrong).expect(wrong);
            assert_matches!(check(&args), Err(Error::Usage(_)), "{wrong}");
        }
        for right in [
            "media --spawn --until-p99 2 --transports ws --drivers epoll,uring",
            "media --url ws://h --keys k --side near --latency round-trip",
            "fanout --spawn --drivers epoll --size 100",
            "all --spawn --replay-mb 20",
        ] {
            assert!(check(&parse(right).expect(right)).is_ok(), "{right}");
        }
    }

    #[test]
    fn a_report_may_not_replace_a_trace() {
        let trace = tempfile::NamedTempFile::new().expect("a file");
        let trace = trace.path().display();
        for option in [
            format!("--link delay=5,down.trace={trace}"),
            format!("--vary trace=other,{trace}"),
        ] {
            let args = parse(&format!("media --spawn {option} --csv {trace}")).expect("arguments");
            assert_matches!(args.check_outputs(), Err(Error::Usage(_)), "{option}");
        }
    }

    #[test]
    fn the_reference_settings_are_those_untouched() {
        assert!(parse("media --spawn").expect("arguments").is_reference());
        for other in [
            "--calls 80",
            "--size 160",
            "--frames 50",
            "--participants 5",
            "--window 2",
        ] {
            let line = format!("media --spawn {other}");
            assert!(!parse(&line).expect("arguments").is_reference(), "{line}");
        }
    }
}
