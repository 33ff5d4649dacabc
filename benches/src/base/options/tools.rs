//! The subcommands of `drover bench` that measure nothing, and their options.

use clap::builder::RangedU64ValueParser;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The subcommands, which mostly work on saved reports.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Tool {
    /// Compare two --json reports. Exits 1 if the second is worse by more than the tolerance and the spread, or lacks a row because its variant has failed
    Compare(CompareOptions),
    /// Join the --json reports of generators that loaded one relay at the same time
    Merge(MergeArgs),
    /// Print a --json report again, or write it in another form, such as --html
    Render(RenderArgs),
    /// Run a share of the calls for a bench on another machine, which names this one in --generators
    Generator(GeneratorArgs),
    /// The raw forwarder that `media` starts as its baseline
    #[command(hide = true)]
    RawForwarder(ForwarderArgs),
}

/// Options of the raw forwarder.
#[derive(Clone, Debug, PartialEq, Eq, Args)]
pub(crate) struct ForwarderArgs {
    /// The number of connections to accept
    #[arg(long, default_value_t)]
    pub(crate) connections: usize,

    /// Connections per call, in the order they connect
    #[arg(long, default_value_t)]
    pub(crate) participants: usize,

    /// Bytes of a message as it arrives
    #[arg(long, default_value_t)]
    pub(crate) message_bytes: usize,

    /// The number of leading bytes that --head replaces
    #[arg(long, default_value_t)]
    pub(crate) cut_bytes: usize,

    /// The header of a forwarded message, as bytes separated by commas
    #[arg(long, value_delimiter = ',')]
    pub(crate) head: Vec<u8>,

    /// Shortest time between two turns, µs
    #[arg(long, default_value_t)]
    pub(crate) turn_us: u64,

    /// Forward QUIC datagrams instead; the other options are then unused
    #[arg(long, value_enum)]
    pub(crate) quic: Option<Stack>,
}

/// Options of `drover bench compare`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompareArgs {
    /// The earlier report
    pub before: PathBuf,

    /// The later report
    pub after: PathBuf,

    /// Per cent by which a figure may be worse
    #[arg(long, default_value_t = 10.0)]
    pub tolerance: f64,
}

/// Options of `drover bench compare`: [`CompareArgs`], and the file for an HTML version of the comparison.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompareOptions {
    #[command(flatten)]
    pub(crate) args: CompareArgs,

    /// Write the comparison to this file as well, as a self-contained page
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
}

/// Options of `drover bench merge`.
#[derive(Clone, Debug, Args)]
pub(crate) struct MergeArgs {
    /// One report of each generator
    #[arg(required = true, num_args = 2..)]
    pub(crate) reports: Vec<PathBuf>,

    #[command(flatten)]
    pub(crate) outputs: super::outputs::Outputs,
}

/// Options of `drover bench render`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RenderArgs {
    /// The saved report
    pub(crate) report: PathBuf,

    #[command(flatten)]
    pub(crate) outputs: super::outputs::Outputs,
}

/// Options of `drover bench generator`.
#[derive(Clone, Debug, Args)]
pub(crate) struct GeneratorArgs {
    /// Where to wait for the bench, on a private network. Both need the same WEALD_RELAY_OPERATOR_TOKEN
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) listen: String,

    /// Threads that share this machine's calls [default: one per core]
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..=256))]
    pub(crate) threads: Option<usize>,
}

/// Which forwarder to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Stack {
    Proto,
    Tokio,
}
