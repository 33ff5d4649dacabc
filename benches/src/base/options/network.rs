//! The options for the emulated link and for traces.

use crate::base::error::Error;
use crate::base::options::heading::{LINK, TRANSPORTS};
use crate::base::options::{CallOptions, Options};
use clap::Args;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The relay's setting for QUIC's congestion controller.
pub(crate) const CONGESTION: &str = "DROVER_QUIC_CONGESTION";
/// The relay's setting for which QUIC connections repeat their packets.
pub(crate) const REPEATS: &str = "DROVER_QUIC_REPEATS";
/// The relay's setting for the folder of qlog traces.
pub(crate) const QLOG_DIR: &str = "DROVER_QUIC_QLOG_DIR";

/// Options for the emulated link and for traces.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = LINK)]
pub(crate) struct NetworkOptions {
    /// Put an emulated link before the spawned relay; a list of delay=MS, jitter=MS, reorder=MS, loss=PERCENT,
    /// burst=PACKETS, bad-loss=PERCENT, good-loss=PERCENT, outage=MS, pause=MS, period=MS, rate=KBIT, trace=FILE, queue=KIB,
    /// policer=KIB (a token bucket in place of the queue), aqm=codel, ecn=off, tcp=CONTROLLER, compete=tcp or quic (a competing flow; tcp:bbr chooses its controller, tcp@2
    /// starts it 2 s into the measurement, and + joins several). rate=1000+2500@40 changes the rate 40 s into
    /// the measurement, and delay and loss change likewise. each=on gives every client a bottleneck of its own, and with only=N, all but the last N participants
    /// of each call meet only the delay. For media, handover=MS changes a caller's network at that
    /// time, with offline=MS, migration=off, and next. before the parameters of the new path.
    /// With up. or down. in front, a parameter is for one direction
    #[arg(long, value_name = "NAME=VALUE", value_delimiter = ',')]
    pub(crate) link: Vec<String>,

    /// The congestion controller of both TCP and QUIC, at both ends of the emulated link: cubic, new_reno or bbr
    /// [default: cubic; moq-relay keeps its own]
    #[arg(long, value_name = "NAME")]
    pub(crate) congestion: Option<String>,

    /// Write the packets of the emulated link, with their TLS secrets, to this pcapng file for Wireshark
    #[arg(long, value_name = "FILE")]
    pub(crate) pcap: Option<PathBuf>,

    /// Write qlog traces of the QUIC clients, and of a spawned relay, to this folder
    #[arg(long, value_name = "DIR", help_heading = TRANSPORTS)]
    pub(crate) qlog: Option<PathBuf>,

    /// Only link these two named network namespaces, for benches/link
    #[arg(long, hide = true, num_args = 2, value_names = ["CLIENT", "RELAY"])]
    pub(crate) join: Vec<String>,
}

impl NetworkOptions {
    /// The relay's settings that these options stand for, as `NAME=VALUE`.
    pub(crate) fn settings(&self) -> impl Iterator<Item = String> {
        let congestion = self
            .congestion
            .as_ref()
            .map(|name| format!("{CONGESTION}={name}"));
        let qlog = self
            .qlog
            .as_ref()
            .map(|dir| format!("{QLOG_DIR}={}", dir.display()));
        congestion.into_iter().chain(qlog)
    }
}

/// Whether a variable is a QUIC setting that applies to a spawned relay and to the bench's clients.
fn is_quic_setting(name: &str) -> bool {
    name.starts_with("DROVER_QUIC_") && name != "DROVER_QUIC_LISTEN"
}

/// The QUIC settings in this process's environment.
pub(crate) fn inherited_quic_settings() -> impl Iterator<Item = (String, String)> {
    let all = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    all.filter(|(name, _)| is_quic_setting(name))
}

/// The QUIC settings that a spawned relay gets: from this process's environment, then from the options.
pub(crate) fn quic_settings(args: &Options) -> BTreeMap<String, String> {
    let given = args.env.iter().filter_map(|pair| pair.split_once('='));
    let given = given.filter(|(name, _)| is_quic_setting(name));
    inherited_quic_settings()
        .chain(given.map(|(name, value)| (name.to_owned(), value.to_owned())))
        .collect()
}

/// Whether the senders of video may repeat their packets. They do so only in a run that asks the relay to.
pub(crate) fn senders_repeat(args: &Options) -> bool {
    let is_asked_for = quic_settings(args)
        .get(REPEATS)
        .is_some_and(|value| value != "off");
    is_asked_for && !args.call.no_sender_repeats
}

/// Whether a variant is measured over the emulated link.
pub(crate) fn has_link(args: &Options) -> bool {
    let network = &args.network;
    !network.link.is_empty()
        || network.congestion.is_some()
        || network.pcap.is_some()
        || args.scenario.traits.measures_link
}

/// As [`has_link`], for a whole command, whose `--vary` may bring the link in. A name in lower case is one of the link's,
/// unless it is an option of calls.
pub(crate) fn sweeps_link(args: &Options) -> bool {
    let is_of_link = |vary: &String| {
        vary.starts_with(|first: char| first.is_ascii_lowercase()) && !CallOptions::is_varied_by(vary)
    };
    has_link(args) || args.vary.iter().any(is_of_link)
}

/// Checks that the scenario can run over the emulated link, and that the relay is spawned, without which the link would
/// have no effect.
pub(crate) fn check(args: &Options) -> Result<(), Error> {
    // Some scenarios do not take the link's flags, because they use a server or a port that is unreachable from the
    // link's network namespaces.
    if !args.scenario.has_heading(LINK) {
        let name = args.scenario.name;
        return Err(Error::Usage(format!(
            "{name} does not run over the emulated link"
        )));
    }
    if !args.is_spawned() && !args.scenario.traits.measures_link {
        return Err(Error::Usage(
            "--link, --congestion and --pcap need --spawn".into(),
        ));
    }
    Ok(())
}
