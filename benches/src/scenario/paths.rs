//! Measures a call on each of a list of network paths: narrow ones, on which speech has to stay young, and ones that
//! only delay the answers to pings, on which nothing may be lost. An operation is one frame at the listener.
//!
//! Each path has an emulated link and a relay of its own, and only one end of the call crosses the link. In the part
//! [`listener`] the relay decides which frames to drop, and in the part [`speaker`] the Rust client library does.

mod listener;
mod proxy;
mod speaker;

use super::{Bench, Scenario, keeping, row};
use crate::base::error::Error;
use crate::base::options::heading::{SPAWNED, TRANSPORTS};
use crate::base::options::part::Part;
use crate::base::options::usage::Traits;
use crate::base::options::{Options, Transport};
use crate::figure;
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use crate::server::competitor;
use crate::server::drops::DropCounts;
use crate::server::measure::{MeasuredRun, Row, Window};
use proxy::Proxy;
use std::ops::Range;
use std::time::{Duration, Instant};

#[rustfmt::skip]
pub(super) const CALL_PATHS: Scenario = Scenario {
    name: "call-paths",
    about: "What is heard of a call, and how late, on narrow paths and on busy ones",
    example: "--spawn --seconds 15 --runs 1",
    headings: &[TRANSPORTS, SPAWNED],
    flags: &[
        ("seconds", "Seconds of speech that count on each path"),
        ("parts", "The sides to measure: listener, speaker [default: both]"),
    ],
    parts: &[Part::Listener, Part::Speaker],
    traits: Traits { makes_own_links: true, ..Traits::NONE },
    transports: Transport::FOR_CALLS,
    expand: Some(expand),
    ..Scenario::DEFAULT
};

/// Returns the measurements that `--parts` selects.
fn expand(args: &Options) -> Vec<Scenario> {
    let mut all = Vec::new();
    if Part::Listener.is_selected(args) {
        all.push(Scenario {
            run: listener::run,
            default_transports: &[
                Transport::Wss,
                Transport::QuicStreams,
                Transport::QuicDatagrams,
                Transport::Webtransport,
            ],
            ..CALL_PATHS
        });
    }
    if Part::Speaker.is_selected(args) {
        all.push(Scenario {
            run: speaker::run,
            transports: speaker::TRANSPORTS,
            default_transports: &[Transport::Wss, Transport::QuicDatagrams],
            ..CALL_PATHS
        });
    }
    all
}

const FRAME_GAP: Duration = Duration::from_millis(20);
/// With its header, a MEDIA frame then has 191 bytes.
const AUDIO: [u8; 160] = [0; 160];
/// The number of the frame with which a path's [`Event`] happens, two seconds into the call.
const EVENT_FRAME: u64 = 100;
/// The call goes on for so many frames after the last one that counts, so that this one has time to arrive.
const TRAILING_FRAMES: u64 = 150;
/// The frames after the [`Event`] in which a narrow path has to be recognised and its queue emptied.
const SETTLING_FRAMES: u64 = 400;

/// One row of the report.
struct Path {
    /// A word for the report's tables.
    label: &'static str,
    what: &'static str,
    /// The parameters of the link, as `--link` takes them. A competing flow starts when frames begin to count.
    link: &'static str,
    event: Event,
    /// How many frames after the event do not count yet.
    settling_frames: u64,
    /// The reverse proxy before the relay. A path that has one is measured only over WebSocket.
    proxy: Option<Proxy>,
}

#[derive(Clone, Copy)]
enum Event {
    None,
    /// These parameters of the link change.
    Link(&'static str),
    /// The listener sends an envelope of so many bytes on the call's connection.
    Message(usize),
}

impl Path {
    /// A path that has room for the call.
    const fn good(label: &'static str, what: &'static str, link: &'static str, event: Event) -> Self {
        Self {
            label,
            what,
            link,
            event,
            settling_frames: 0,
            proxy: None,
        }
    }

    const fn narrow(label: &'static str, what: &'static str, link: &'static str, event: Event) -> Self {
        Self {
            settling_frames: SETTLING_FRAMES,
            ..Self::good(label, what, link, event)
        }
    }

    const fn behind(self, proxy: Proxy) -> Self {
        Self {
            proxy: Some(proxy),
            ..self
        }
    }
}

fn pairs(link: &str) -> impl Iterator<Item = String> {
    link.split(',').map(str::to_owned)
}

/// Measures `call` once on each path.
fn measure(
    name: &'static str,
    paths: &[Path],
    args: &Options,
    call: impl Fn(&Path, &Bench, &mut Course) -> Result<(), Error> + Sync,
) -> Result<Vec<Row>, Error> {
    let is_websocket = matches!(args.transport(), Transport::Ws | Transport::Wss);
    keeping(args, |rows| {
        for path in paths.iter().filter(|path| is_websocket || path.proxy.is_none()) {
            let mut args = args.clone();
            args.network.link = pairs(path.link).collect();

            let on_link = || {
                let bench = Bench::enter(&args, 1 + listener::SPEAKERS)?;
                let mut course = Course::new(path, &bench, args.seconds);
                call(path, &bench, &mut course)?;
                course.finish()
            };
            let run = link::through(&args, || competitor::beside(&args, on_link))?;

            let mut measured = row(name, path.what.into(), vec![run]);
            measured.settings.insert("path".into(), path.label.into());
            rows.push(measured);
        }
        Ok(())
    })
}

/// The timetable of one call, and the frames that have arrived. Frames are numbered from 0 for each speaker.
struct Course<'a> {
    path: &'a Path,
    bench: &'a Bench,
    began: Instant,
    /// The numbers of the frames that count.
    counted: Range<u64>,
    spoken: u64,
    ages: Latencies,
    window: Option<Window<'a>>,
    /// What the relay had dropped before the first frame that counts.
    earlier_drops: DropCounts,
}

impl<'a> Course<'a> {
    fn new(path: &'a Path, bench: &'a Bench, seconds: f64) -> Self {
        let first = EVENT_FRAME + path.settling_frames;
        Self {
            path,
            bench,
            began: Instant::now(),
            counted: first..first + (seconds / FRAME_GAP.as_secs_f64()).ceil() as u64,
            spoken: 0,
            ages: latencies(),
            window: None,
            earlier_drops: DropCounts::default(),
        }
    }

    /// Starts the call's clock, and returns the numbers of its frames.
    fn begin(&mut self) -> Range<u64> {
        self.began = Instant::now();
        0..self.counted.end + TRAILING_FRAMES
    }

    /// When a speaker's frame is due. The speakers are spread over the time between two frames.
    fn due(&self, seq: u64, speaker: u8) -> Instant {
        self.began + FRAME_GAP * seq as u32 + FRAME_GAP * u32::from(speaker) / listener::SPEAKERS as u32
    }

    /// Counts a frame that is about to be spoken, and does what the timetable has for that moment.
    fn speak(&mut self, seq: u64, speaker: u8) -> Result<(), Error> {
        crate::base::interruption::check()?;
        self.spoken += u64::from(self.counted.contains(&seq));
        if speaker > 0 {
            return Ok(());
        }

        if seq == EVENT_FRAME
            && let Event::Link(changes) = self.path.event
        {
            link::reshape(&Vec::from_iter(pairs(self.path.link).chain(pairs(changes))))?;
        }
        if seq == self.counted.start {
            self.earlier_drops = self.drops();
            self.window = Some(Window::open(self.bench.server.as_ref())?);
        }
        Ok(())
    }

    fn drops(&self) -> DropCounts {
        let page = self.bench.metrics();
        page.as_ref().map(DropCounts::of).unwrap_or_default()
    }

    fn hear(&mut self, seq: u64, speaker: u8) {
        if self.counted.contains(&seq) {
            let age = self.due(seq, speaker).elapsed();
            record(&mut self.ages, age.as_nanos() as u64, 1);
        }
    }

    fn finish(self) -> Result<MeasuredRun, Error> {
        let heard = self.ages.len();
        let drops = self.drops();
        let window = self.window.expect("the call has passed its first counted frame");
        let mut run = window.close(heard, self.ages)?;
        let lost = self.spoken.saturating_sub(heard);
        run.extra.push((
            figure::LOST_PERCENT,
            100.0 * lost as f64 / self.spoken.max(1) as f64,
        ));
        run.extra.extend(drops.since(&self.earlier_drops));
        Ok(run)
    }
}
