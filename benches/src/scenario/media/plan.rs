//! One combination of call options.

use crate::base::adapt::{Algorithm, Video};
use crate::base::error::Error;
use crate::base::options::calls::{PLAYOUT_MS, REPORT_MS};
use crate::base::options::{Latency, Options, Side};
use crate::base::traffic::{
    BURST_BYTES_MAX, FRAME_BYTES_MAX, FRAMES_PER_S_MAX, KEY_FRAME, Pace, SPAN_S_MAX, Source, Traffic,
};
use crate::client::blocking::OPENED_AT_ONCE;
use crate::client::call::{Kind, Track};
use crate::figure::settings::Settings;
use crate::link::shape::Shapes;
use crate::server::operator::limits::{Held, Needs};
use std::ops::Range;
use std::time::Duration;

/// The protocol's caps: participants per call, bytes per connection and minute, and streams per connection.
pub(super) const PARTICIPANTS_CAP: usize = 5;
const BYTES_PER_MINUTE_CAP: usize = 1 << 20;
const STREAMS_CAP: usize = 32;
/// The most frames per second that a sender puts on one stream. It is below the protocol's cap of 60, because in
/// round-trip mode an echo is sent whenever a frame arrives, and so not evenly.
const STREAM_FRAMES_PER_S: usize = 50;
/// The most participants in a call. The bench's frames carry their sender's index within the call in 16 bits.
const PARTICIPANTS_MAX: usize = 1 << 16;
/// The most pairs of a sender and a listener, over all calls. The bench keeps about 80 bytes of statistics for each
/// pair, and 200 more for video.
const PAIRS_MAX: usize = 4_000_000;
/// The most participants in a call whose senders adapt. Each report reaches the whole call, so beyond this the reports
/// would take a good part of a narrow link.
const ADAPTING_PARTICIPANTS_MAX: usize = 12;

/// One combination of call options.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Plan {
    pub(super) calls: usize,
    pub(super) participants: usize,
    /// The number of participants in each call who send. They are those with the lowest indexes in the call.
    pub(super) senders: usize,
    /// The only traffic, or the video of two.
    pub(super) traffic: Traffic,
    /// What each sender sends beside a video, at that traffic's own size and rate.
    pub(super) voice: Option<Traffic>,
    /// The size of a key frame, in pictures.
    pub(super) key_frame: usize,
    pub(super) adapt: Option<Algorithm>,
    /// The time between two reports of a viewer, if the senders adapt.
    pub(super) report_ms: usize,
    /// The second of the measurement at which each sender starts, call by call. It is empty without `--start`.
    pub(super) starts_s: &'static [f64],
    /// If it is set, only so many participants at the end of each call are on a bad link.
    pub(super) only: Option<usize>,
    /// The size of a frame in bytes. For video this is the size of a whole picture, and for recorded traffic the mean
    /// size.
    pub(super) size_bytes: usize,
    /// Frames per second. For video this counts whole pictures, and for recorded traffic it is the mean rate.
    pub(super) frames_per_s: f64,
    /// The streams over which a sender spreads its frames.
    pub(super) streams: u64,
    /// Whether a sender exceeds the protocol's caps on MEDIA.
    pub(super) exceeds_rate_caps: bool,
    pub(super) playout_ms: u64,
    pub(super) latency: Latency,
    pub(super) side: Side,
    pub(super) seed: u64,
    /// Whether `--viewers` has given the size of the calls. A search then varies them, and not the number of calls.
    pub(super) varies_viewers: bool,
}

/// The way from a sender to a recipient. It is bad if `only` has chosen either of them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    Good,
    Bad,
}

impl Plan {
    /// Returns a plan for every combination of the values of `--calls`, `--participants`, `--frames` and `--size`, in
    /// the order given.
    ///
    /// # Errors
    /// [`Error::Usage`] for a combination that no relay can carry.
    pub(crate) fn all(args: &Options) -> Result<Vec<Self>, Error> {
        fn list<T: Copy>(stated: &[T], default: T) -> Vec<T> {
            match stated {
                [] => vec![default],
                stated => stated.to_vec(),
            }
        }

        let traffic = args.call.main_traffic();
        let defaults = traffic.defaults();
        if traffic.file().is_some() && !(args.frames.is_empty() && args.size.is_empty()) {
            return Err(Error::Usage(
                "a --traffic file takes the place of --frames and --size".into(),
            ));
        }

        // A relay with `DROVER_LAB=on` allows calls beyond the cap. Their load grows with the square of their size.
        let is_large = args.participants.iter().any(|count| *count > PARTICIPANTS_CAP);
        let only = Shapes::parse(&args.network.link)?.only;
        if args
            .call
            .start
            .iter()
            .any(|at_s| !(0.0..args.seconds).contains(at_s))
        {
            return Err(Error::Usage(
                "each --start has to be at least 0, and less than --seconds".into(),
            ));
        }
        // A command has few plans, and needs them until it ends.
        let starts_s = &*args.call.start.clone().leak();

        let mut plans = Vec::new();
        for &calls in &list(&args.calls, if is_large { 1 } else { defaults.calls }) {
            for &participants in &list(&args.participants, PARTICIPANTS_CAP) {
                for &frames_per_s in &list(&args.frames, defaults.frames_per_s) {
                    for &size_bytes in &list(&args.size, defaults.size_bytes) {
                        let plan = Self {
                            calls,
                            participants,
                            senders: args.call.senders.unwrap_or(participants),
                            traffic,
                            voice: args.call.voice(),
                            key_frame: args.call.key_frame.unwrap_or(KEY_FRAME),
                            adapt: args.call.adapt,
                            report_ms: args.call.report_ms.unwrap_or(REPORT_MS),
                            starts_s,
                            only,
                            size_bytes,
                            frames_per_s,
                            // `with_streams_and_caps` overwrites these two fields.
                            streams: 1,
                            exceeds_rate_caps: false,
                            playout_ms: args.call.playout_ms.unwrap_or(PLAYOUT_MS),
                            latency: args.latency,
                            side: args.side,
                            seed: args.seed,
                            varies_viewers: !args.call.viewers.is_empty(),
                        };
                        plan.check().map_err(Error::Usage)?;
                        plans.push(plan.with_streams_and_caps());
                    }
                }
            }
        }

        if args.side != Side::Both && plans.len() > 1 {
            return Err(Error::Usage("--side is for one combination at a time".into()));
        }
        Ok(plans)
    }

    fn check(&self) -> Result<(), String> {
        // For video the size is that of a whole picture, which is split over several MEDIA frames.
        let size_max = if self.traffic.is_audio() {
            FRAME_BYTES_MAX
        } else {
            BURST_BYTES_MAX
        };

        if self.calls == 0 {
            return Err("--calls has to be above 0".into());
        }
        if !(2..=PARTICIPANTS_MAX).contains(&self.participants) {
            return Err(format!("--participants has to be 2 to {PARTICIPANTS_MAX}"));
        }
        if self.senders > self.participants {
            return Err("--senders is at most --participants".into());
        }
        if self.calls > self.calls_max() {
            return Err(format!(
                "calls times participants times senders is at most {PAIRS_MAX}"
            ));
        }
        if self.size_bytes > size_max {
            return Err(format!(
                "--size of {} traffic is at most {size_max}",
                self.traffic.name()
            ));
        }
        // Frames may be at most `SPAN_S_MAX` (a day) apart, which the message simplifies to "above 0".
        let frames_per_s_min = 1.0 / SPAN_S_MAX;
        if !(frames_per_s_min..=FRAMES_PER_S_MAX).contains(&self.frames_per_s) {
            return Err(format!(
                "--frames has to be above 0 and at most {FRAMES_PER_S_MAX}"
            ));
        }
        if self.only.is_some_and(|only| only >= self.participants) {
            return Err(format!(
                "the link's only has to leave some of a call's {} participants on a good link",
                self.participants
            ));
        }
        match self.adapt {
            Some(algorithm) => self.check_adapting(algorithm),
            None if !self.starts_s.is_empty() => Err("--start needs --adapt, which can be fixed".into()),
            None if self.report_ms != REPORT_MS => Err("--report-ms needs --adapt".into()),
            None => Ok(()),
        }
    }

    fn check_adapting(&self, algorithm: Algorithm) -> Result<(), String> {
        let Some(Video {
            greatest_bits_per_s, ..
        }) = self.video()
        else {
            return Err(
                "--adapt needs --traffic video, since the sizes of audio and of a recording are fixed".into(),
            );
        };
        if greatest_bits_per_s <= algorithm.least_bits_per_s {
            return Err(format!(
                "{} never goes below {:.0} kbit/s, and the video has only {:.0}: raise --size",
                algorithm.name,
                algorithm.least_bits_per_s / 1e3,
                greatest_bits_per_s / 1e3
            ));
        }
        if self.participants > ADAPTING_PARTICIPANTS_MAX {
            return Err(format!(
                "--adapt takes calls of at most {ADAPTING_PARTICIPANTS_MAX}, since each viewer's reports reach the whole call, \
                 and the slowest of a large audience would decide for all"
            ));
        }
        let videos = self.calls * self.senders;
        if ![0, videos].contains(&self.starts_s.len()) {
            return Err(format!(
                "--start needs one time for each video, of which the calls have {videos}"
            ));
        }
        Ok(())
    }

    /// The pace of the main traffic. See [`Pace::new`].
    fn pace(&self, phase: f64, seed: u64) -> Pace {
        Pace::new(self.frames_per_s, self.size_bytes, phase, seed).with_key_frame(self.key_frame)
    }

    /// The video as a rate controller sees it, if it is one that can adapt.
    pub(super) fn video(&self) -> Option<Video> {
        Some(Video {
            greatest_bits_per_s: self.traffic.adaptable_bits_per_s(&self.pace(0.0, 0))?,
            pictures_per_s: self.frames_per_s,
        })
    }

    /// By how much `--start` delays the sender at `place` in this call.
    pub(super) fn start(&self, call: usize, place: usize) -> Duration {
        let start_s = self.starts_s.get(call * self.senders + place);
        start_s.map_or(Duration::ZERO, |start_s| Duration::from_secs_f64(*start_s))
    }

    /// Whether the participant at `place` receives another's main track.
    pub(super) fn is_viewer(&self, place: usize) -> bool {
        self.senders > usize::from(place < self.senders)
    }

    /// A participant's turn, from 0 to 1, among the first `places` of all calls. Consecutive turns belong to different calls.
    pub(super) fn phase(&self, call: usize, place: usize, places: usize) -> f64 {
        (place * self.calls + call) as f64 / (places * self.calls) as f64
    }

    /// The track that is scored as a listener hears it.
    pub(super) fn heard_track(&self) -> Track {
        if self.voice.is_some() {
            Track::Voice
        } else {
            Track::Main
        }
    }

    /// The length of one frame of that track in ms, if it is known to be speech.
    pub(super) fn audio_frame_ms(&self) -> Option<f64> {
        match self.voice {
            Some(voice) => voice.frame_ms(),
            None => self.traffic.is_audio().then_some(1e3 / self.frames_per_s),
        }
    }

    /// Whether `only` has chosen the participant with index `place` in its call.
    pub(super) fn is_on_bad_link(&self, place: usize) -> bool {
        place + self.only.unwrap_or(0) >= self.participants
    }

    /// How many recipients the sender at `from` has on each [`Path`].
    pub(super) fn recipients(&self, from: usize) -> [usize; 2] {
        let others = self.participants - 1;
        let bad = if self.is_on_bad_link(from) {
            others
        } else {
            self.only.unwrap_or(0)
        };
        [others - bad, bad]
    }

    /// The path between two places of a call.
    pub(super) fn path(&self, from: usize, to: usize) -> Path {
        if self.is_on_bad_link(from) || self.is_on_bad_link(to) {
            Path::Bad
        } else {
            Path::Good
        }
    }

    /// Fills in `streams` and `exceeds_rate_caps` from what one sender sends. Voice has pauses but is treated as
    /// steady audio, because the cap on bytes is per minute and a speaker may talk for that long.
    fn with_streams_and_caps(self) -> Self {
        let traffic = if self.traffic.is_audio() {
            Traffic::STEADY
        } else {
            self.traffic
        };
        let (frames, bytes) = traffic.demand(self.pace(0.5, self.seed));
        let streams = frames.div_ceil(STREAM_FRAMES_PER_S);
        // The relay tells videos apart by their stream, so each has only one.
        let streams_max = if traffic.has_key_frames() { 1 } else { STREAMS_CAP };
        Self {
            streams: streams.clamp(1, streams_max) as u64,
            exceeds_rate_caps: streams > streams_max || bytes > BYTES_PER_MINUTE_CAP,
            ..self
        }
    }

    /// The number that a search varies, and what it counts.
    pub(super) fn load(&self) -> (usize, &'static str) {
        if self.varies_viewers {
            (self.participants - 1, "viewers")
        } else {
            (self.calls, "calls")
        }
    }

    /// The plan of the step of a search that has this [load](Self::load), or why the generator cannot play it.
    pub(super) fn with_load(self, load: usize) -> Result<Self, String> {
        if !self.varies_viewers {
            return Ok(Self { calls: load, ..self });
        }

        let plan = Self {
            participants: load + 1,
            ..self
        };
        plan.check()?;
        Ok(plan)
    }

    /// The most calls of this size that the generator keeps track of.
    pub(super) fn calls_max(&self) -> usize {
        PAIRS_MAX / (self.participants * self.senders)
    }

    /// Whether the plan's calls have more participants than the protocol allows.
    pub(super) fn is_large(&self) -> bool {
        self.participants > PARTICIPANTS_CAP
    }

    /// Adds what the calls need of a relay's limits, if they take turns between this many workspaces.
    pub(super) fn add_needs(&self, workspaces: usize, needs: &mut Needs) {
        let calls = Held {
            in_all: self.calls,
            in_one: self.calls.div_ceil(workspaces),
        };
        let connections = Held {
            in_all: calls.in_all.saturating_mul(self.participants),
            in_one: calls.in_one.saturating_mul(self.participants),
        };
        needs.calls(calls);
        needs.connections(connections, OPENED_AT_ONCE);
        // Only a relay in the lab reads the marks of video.
        if self.is_large() || self.exceeds_rate_caps || self.traffic.has_key_frames() {
            needs.lab();
        }
    }

    /// Whether latencies are one-way, which needs senders and recipients to share a clock.
    pub(super) fn is_one_way(&self) -> bool {
        self.latency == Latency::OneWay && self.side == Side::Both
    }

    /// The indexes, within each call, of the participants that this process runs.
    pub(super) fn places(&self) -> Range<usize> {
        let last = self.participants - 1;
        match self.side {
            Side::Both => 0..self.participants,
            Side::Near => 0..last,
            Side::Far => last..self.participants,
        }
    }

    /// The number of connections that this process opens.
    pub(super) fn connections(&self) -> usize {
        self.calls * self.places().len()
    }

    /// Returns the number of a connection's call, and the index of its participant within that call.
    pub(super) fn participant(&self, connection: usize) -> (usize, usize) {
        let places = self.places();
        (
            connection / places.len(),
            places.start + connection % places.len(),
        )
    }

    /// The kind of frame that the participant with index `place` in its call sends. [`Kind::Answer`] frames follow no
    /// schedule: each is sent when the frame that it echoes arrives.
    pub(super) fn kind(&self, place: usize) -> Kind {
        let is_last = place + 1 == self.participants;
        match place {
            _ if self.is_one_way() => Kind::Plain,
            0 => Kind::Probe,
            _ if is_last => Kind::Answer,
            _ => Kind::Plain,
        }
    }

    /// The tracks on which the participant with index `place` in its call sends, by a schedule or as an echo.
    pub(super) fn tracks(self, place: usize) -> impl Iterator<Item = Track> {
        let is_sender = place < self.senders;
        Track::ALL.into_iter().filter(move |track| match track {
            Track::Main => is_sender || self.kind(place) == Kind::Answer,
            Track::Voice => is_sender && self.voice.is_some(),
            Track::Reports => self.is_viewer(place) && self.adapt.is_some(),
        })
    }

    /// Returns the schedule of a track of the participant with index `place` in this call. Returns `None` if the
    /// participant has no such track, only echoes or reports on it, or if the call is not part of the run.
    pub(super) fn source(&self, call: usize, place: usize, track: Track) -> Option<Box<dyn Source>> {
        let has_track = self.tracks(place).any(|own| own == track);
        if !has_track || call >= self.calls || self.kind(place) == Kind::Answer {
            return None;
        }

        let phase = self.phase(call, place, self.senders);
        let seed =
            self.seed.rotate_left(40) ^ (call * self.participants + place) as u64 ^ (track as u64) << 32;
        // Random number generators with neighbouring seeds give related numbers, so scramble the seed by taking a
        // generator's first output.
        let seed = fastrand::Rng::with_seed(seed).u64(..);

        Some(match track {
            Track::Main => self.traffic.source(self.pace(phase, seed)),
            Track::Voice => {
                let voice = self.voice?;
                let own = voice.defaults();
                voice.source(Pace::new(own.frames_per_s, own.size_bytes, phase, seed))
            }
            Track::Reports => return None,
        })
    }

    /// The settings that distinguish the plan's row from others, and match it to its baseline.
    pub(super) fn settings(&self) -> Settings {
        let mut settings = Settings::new();
        settings.insert("calls".into(), self.calls.into());
        settings.insert("participants".into(), self.participants.into());
        settings.insert("frames_per_s".into(), self.frames_per_s.into());
        settings.insert("size_bytes".into(), self.size_bytes.into());

        // Rows match only if their settings are equal. The following are left out at their defaults, so that a row still
        // matches one from a report that lacks them.
        if self.traffic != Traffic::STEADY {
            settings.insert("traffic".into(), self.traffic.name().into());
        }
        if let Some(voice) = self.voice {
            settings.insert("voice".into(), voice.name().into());
        }
        if self.key_frame != KEY_FRAME {
            settings.insert("key_frame".into(), self.key_frame.into());
        }
        if let Some(algorithm) = self.adapt {
            settings.insert("adapt".into(), algorithm.name.into());
        }
        if self.report_ms != REPORT_MS {
            settings.insert("report_ms".into(), self.report_ms.into());
        }
        if !self.starts_s.is_empty() {
            let starts = Vec::from_iter(self.starts_s.iter().map(f64::to_string));
            settings.insert("start_s".into(), starts.join("+").as_str().into());
        }
        if self.senders < self.participants {
            settings.insert("senders".into(), self.senders.into());
        }
        if self.varies_viewers {
            settings.insert("viewers".into(), (self.participants - 1).into());
        }
        if self.playout_ms != PLAYOUT_MS {
            // A setting holds every number as `f64`, and has no conversion from `u64`.
            settings.insert("playout_ms".into(), (self.playout_ms as f64).into());
        }

        let latency = match self.latency {
            Latency::OneWay => "one-way",
            Latency::RoundTrip => "round-trip",
        };
        settings.insert("latency".into(), latency.into());
        match self.side {
            Side::Both => None,
            Side::Near => settings.insert("side".into(), "near".into()),
            Side::Far => settings.insert("side".into(), "far".into()),
        };
        settings
    }

    /// A description of the plan for the report.
    pub(super) fn what(&self, of: &str) -> String {
        let method = match self.latency {
            Latency::OneWay => "",
            Latency::RoundTrip => ", round trips through the last participant",
        };
        let members = if self.varies_viewers {
            format!("1 sender and {} viewers", self.participants - 1)
        } else if self.senders < self.participants {
            format!("{} with {} sending", self.participants, self.senders)
        } else {
            self.participants.to_string()
        };
        let traffic = if self.traffic == Traffic::STEADY {
            String::new()
        } else {
            format!("{} of ", self.traffic.name())
        };

        let mut more = String::new();
        if self.key_frame != KEY_FRAME {
            more += &format!(" with key frames of {}", self.key_frame);
        }
        if let Some(algorithm) = self.adapt {
            more += &format!(", rate control {}", algorithm.name);
        }
        if self.report_ms != REPORT_MS {
            more += &format!(" with reports every {} ms", self.report_ms);
        }
        if let Some(voice) = self.voice {
            more += &format!(", beside {}", voice.name());
        }

        format!(
            "{of}, {} calls of {members}, {traffic}{} B at {}/s{more}{method}",
            self.calls, self.size_bytes, self.frames_per_s
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;
    use std::assert_matches;

    fn plans(line: &str) -> Result<Vec<Plan>, Error> {
        Plan::all(&parse(line).expect("arguments"))
    }

    #[test]
    fn every_combination_once() {
        let plans = plans("media --spawn --calls 1,2 --participants 2,3 --frames 10,50 --size 0,160,300");
        let plans = plans.expect("plans");
        assert_eq!(plans.len(), 24);
        assert!((1..plans.len()).all(|at| !plans[..at].contains(&plans[at])));
        let labels: std::collections::HashSet<String> = plans
            .iter()
            .map(|plan| format!("{:?}", plan.settings()))
            .collect();
        assert_eq!(labels.len(), 24);
    }

    #[test]
    fn what_no_relay_carries_is_refused() {
        for line in [
            "media --spawn --calls 0",
            "media --spawn --participants 1",
            "media --spawn --senders 6",
            "media --spawn --participants 3000",
            "media --spawn --size 1501",
            "media --spawn --frames 0",
            "media --spawn --frames NaN",
            "media --spawn --frames 1e9",
            "media --url ws://h --keys k --side near --latency round-trip --calls 1,2",
        ] {
            assert_matches!(plans(line), Err(Error::Usage(_)), "{line}");
        }
    }

    #[test]
    fn what_a_meeting_cannot_have_is_refused_with_the_reason() {
        for (options, reason) in [
            ("--adapt nada", "needs --traffic video"),
            (
                "--adapt nada --traffic video --size 500",
                "never goes below 150 kbit/s",
            ),
            ("--adapt nada --traffic video --participants 13", "large audience"),
            ("--adapt nada --traffic video --until-p99 100", "fixed load"),
            (
                "--adapt nada --traffic video --latency round-trip",
                "in this process",
            ),
            (
                "--traffic voice --traffic steady",
                "one video with key frames and one voice",
            ),
            (
                "--traffic video --traffic video",
                "one video with key frames and one voice",
            ),
            ("--traffic video --traffic voice --traffic voice", "twice"),
            ("--viewers 1 --start 1", "needs --adapt"),
            ("--viewers 1 --report-ms 20", "needs --adapt"),
            (
                "--adapt fixed --traffic video --calls 2 --senders 2 --start 0,1",
                "have 4",
            ),
            (
                "--adapt fixed --traffic video --seconds 9 --start 9",
                "less than --seconds",
            ),
            ("--adapt fixed --traffic video --start NaN", "at least 0"),
            ("--key-frame 4", "for --traffic video"),
            ("--pictures p.csv", "needs --traffic video"),
            ("--link only=5", "5 participants"),
        ] {
            let args = parse(&format!("media --spawn {options}")).expect(options);
            let refusal = args.check().and_then(|()| Plan::all(&args));
            let said = refusal.expect_err(options).to_string();
            assert!(said.contains(reason), "{options}: {said}");
        }
    }

    #[test]
    fn the_greatest_rate_includes_the_key_frames() {
        for options in ["--size 5435", "--size 6250 --key-frame 1"] {
            let plan = plans(&format!("media --spawn --traffic video {options}")).expect(options)[0];
            assert_eq!(
                plan.video()
                    .map(|video| (video.greatest_bits_per_s / 1e3).round()),
                Some(1500.0)
            );
        }
    }

    #[test]
    fn loads_beyond_the_protocols_caps_are_known() {
        for (within, beyond) in [
            ("--participants 5", "--participants 6"),
            ("--frames 109", "--frames 110"),
            ("--size 1 --frames 1600", "--size 1 --frames 1601"),
            ("--traffic voice", "--traffic video"),
        ] {
            let is_beyond = |line: &str| {
                let plan = plans(&format!("media --spawn {line}")).expect(line)[0];
                plan.is_large() || plan.exceeds_rate_caps
            };
            assert!(!is_beyond(within) && is_beyond(beyond), "{beyond}");
        }
    }

    #[test]
    fn both_sides_together_are_everybody() {
        let of = |line: &str| plans(line).expect("a plan")[0];
        let both = of("media --spawn --calls 3 --participants 4 --latency round-trip");
        let near =
            of("media --url ws://h --keys k --calls 3 --participants 4 --latency round-trip --side near");
        let far = of("media --url ws://h --keys k --calls 3 --participants 4 --side far");
        let participants = |plan: Plan| (0..plan.connections()).map(move |number| plan.participant(number));
        let mut all: Vec<_> = participants(near).chain(participants(far)).collect();
        all.sort_unstable();
        assert_eq!(all, participants(both).collect::<Vec<_>>());
        for plan in [both, near, far] {
            let kinds: Vec<Kind> = (0..4).map(|place| plan.kind(place)).collect();
            assert_eq!(kinds, [Kind::Probe, Kind::Plain, Kind::Plain, Kind::Answer]);
        }
    }
}
