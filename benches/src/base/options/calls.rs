//! The options that describe the traffic of calls and how its quality is rated.

use crate::base::adapt::Algorithm;
use crate::base::traffic::Traffic;
use clap::Args;
use clap::builder::RangedU64ValueParser;
use std::path::PathBuf;

/// The playout buffer without `--playout-ms`: three frames of voice.
pub(crate) const PLAYOUT_MS: u64 = 60;

/// The interval of the viewers' reports without `--report-ms`.
pub(crate) const REPORT_MS: usize = 100;
/// The largest `--report-ms`.
const REPORT_MS_MAX: usize = 1000;

/// The largest `--key-frame`.
const KEY_FRAME_MAX: usize = 60;

fn parse_up_to<const MAX: usize>(text: &str) -> Result<usize, String> {
    let number = text.parse().ok().filter(|number| (1..=MAX).contains(number));
    number.ok_or_else(|| format!("a whole number from 1 to {MAX} is expected"))
}

/// Options of scenarios with calls.
#[derive(Clone, Debug, Default, PartialEq, Args)]
#[command(next_help_heading = super::heading::CALLS)]
pub(crate) struct CallOptions {
    /// What a participant sends: steady frames, voice (talk spurts and silence), video (with key frames), a
    /// file with a time in ms and a size in bytes on each line, or ffprobe's list of a clip's packets. Given twice, it sends a
    /// voice beside a video, and --size and --frames are the video's [default: steady; capacity voice]
    #[arg(long, value_name = "steady|voice|video|FILE", value_parser = Traffic::parse)]
    pub(crate) traffic: Vec<Traffic>,

    /// The size of a key frame of --traffic video, in pictures [default: 10]
    #[arg(long, value_name = "N", value_parser = parse_up_to::<KEY_FRAME_MAX>)]
    pub(crate) key_frame: Option<usize>,

    /// The rate controller of --traffic video, which follows the slowest viewer's reports, up to --size: nada (RFC 8698),
    /// fixed (always --size), or one that the program has registered
    #[arg(long, value_name = "CONTROLLER", value_parser = Algorithm::parse)]
    pub(crate) adapt: Option<Algorithm>,

    /// With --adapt, the time between two reports of a viewer [default: 100]
    #[arg(long, value_name = "MS", value_parser = parse_up_to::<REPORT_MS_MAX>)]
    pub(crate) report_ms: Option<usize>,

    /// With --adapt, the second of the measurement at which each video starts; a list, call by call [default: all at 0]
    #[arg(long, value_name = "SECONDS", value_delimiter = ',')]
    pub(crate) start: Vec<f64>,

    /// With DROVER_QUIC_REPEATS, let only the relay repeat its QUIC packets on a lossy link, and not a video's sender
    #[arg(long)]
    pub(crate) no_sender_repeats: bool,

    /// Write a CSV file with one line for each picture and viewer
    #[arg(long, value_name = "FILE")]
    pub(crate) pictures: Option<PathBuf>,

    /// How many participants of each call send; the others only listen [default: all]
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    pub(crate) senders: Option<usize>,

    /// Viewers of one video stream; a list. It stands for --traffic video --calls 1 --senders 1 and one more of
    /// --participants. A search varies the viewers instead of the calls, from this number on
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["participants", "senders"],
          value_parser = RangedU64ValueParser::<usize>::new().range(1..=65_535))]
    pub(crate) viewers: Vec<usize>,

    /// The listeners' playout buffer: a frame that takes this much longer than the fastest is too late
    /// [default: 60]
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(..=60_000))]
    pub(crate) playout_ms: Option<u64>,

    /// Threads of the generator, which share the calls [default: one per core; half as many with --spawn]
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..=256))]
    pub(crate) threads: Option<usize>,
}

impl CallOptions {
    /// Whether a `NAME=...` of `--vary` is about one of these options.
    pub(crate) fn is_varied_by(vary: &str) -> bool {
        ["adapt=", "key-frame=", "report-ms="]
            .iter()
            .any(|name| vary.starts_with(name))
    }

    /// Applies a `NAME=VALUE` of `--vary`. Returns `false` if it is about something else.
    pub(crate) fn vary(&mut self, pair: &str) -> Result<bool, String> {
        match pair.split_once('=') {
            Some(("adapt", name)) => self.adapt = Some(Algorithm::parse(name)?),
            Some(("key-frame", pictures)) => self.key_frame = Some(parse_up_to::<KEY_FRAME_MAX>(pictures)?),
            Some(("report-ms", ms)) => self.report_ms = Some(parse_up_to::<REPORT_MS_MAX>(ms)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The traffic that `--size` and `--frames` describe. Of two, it is the video.
    pub(crate) fn main_traffic(&self) -> Traffic {
        let video = self.traffic.iter().find(|traffic| traffic.has_key_frames());
        video.or(self.traffic.first()).copied().unwrap_or_default()
    }

    /// The traffic that is sent beside a video.
    pub(crate) fn voice(&self) -> Option<Traffic> {
        let others = self.traffic.iter().find(|traffic| !traffic.has_key_frames());
        others.copied().filter(|_| self.main_traffic().has_key_frames())
    }
}
