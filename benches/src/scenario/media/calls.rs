//! The call participants of one thread: their schedules, echoes and received frames.
//!
//! A participant's place is its index within its call. To measure round trips, the first participant sends probes and
//! the last one echoes them as answers. With `--replay-mb`, one participant, the replayer, also fetches a stored log.

use super::adapting::{Adapting, even_pieces};
use super::listener::{Heard, Stream};
use super::pictures::log::Log;
use super::pictures::{self, Audience, Seen};
use super::plan::{Path, Plan};
use super::replay::Replay;
use super::roaming::{PHONE, Roaming};
use super::timeline::Timeline;
use crate::base::error::Error;
use crate::base::options::{Latency, Side};
use crate::base::traffic::{Entry, Source, pieces};
use crate::client::blocking;
use crate::client::call::{Gaps, Kind, Label, Outbox, Participants, Picture, Piece, Switchboard, Track};
use crate::figure::inflight::{Latencies, latencies, record};
use crate::link;
use drover_wire::id::CallId;
use drover_wire::weald::error::Code;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The due times of frames are rounded up to multiples of this interval, because waking the thread for each frame costs
/// more than sending it. The interval is half of the time for which a busy relay batches frames anyway.
const TICK_NS: u64 = 250_000;
/// A sender drops its frames while this many bytes are waiting to be written to its connection. The dropped frames
/// count as lost.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

/// The connection of the participant that also reads a stored log during its call, if `Calls::replay` is set.
pub(super) const REPLAYER: usize = 0;

struct Participant {
    call: usize,
    call_id: CallId,
    place: usize,
    /// The index is a [`Track`].
    tracks: [Sending; Track::ALL.len()],
}

/// One track of a participant.
#[derive(Default)]
struct Sending {
    /// It is `None` if the track follows no schedule in this run.
    source: Option<Box<dyn Source>>,
    /// Frames sent over all runs. It selects the stream of the next frame.
    sent: u64,
    /// Frames sent in the measured window.
    measured_frames: u64,
}

/// The next entry of a schedule. The earliest is the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at_ns: u64,
    connection: usize,
    track: Track,
}

/// Counts of the frames that were due in the measured window.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    /// Frames that were sent by the schedule.
    pub(super) sent: u64,
    /// Frames that were due, but had not been sent when the run ended.
    pub(super) unsent: u64,
    /// Frames that reached their recipients.
    pub(super) delivered: u64,
    /// Frames that arrived within the window, whenever they were due. They give the rate, which the link bounds.
    pub(super) carried: u64,
    /// The ciphertext in the frames of `carried`.
    pub(super) carried_bytes: u64,
    /// Frames that were dropped because of [`BACKLOG_BYTES_MAX`], or that never left a pacer.
    pub(super) dropped: u64,
    /// The number of deliveries that should happen within this process: frames that it has sent, counted once for each
    /// recipient that it runs itself.
    pub(super) expected: u64,
    /// Expected frames that have not arrived.
    pub(super) missing: u64,
    /// In round-trip mode, the frames of a call's first participant ([`Kind::Probe`]) whose echo has not come back.
    pub(super) unanswered: u64,
    /// Rate limit errors from the relay, which sends at most one per second and connection. Each refused
    /// frame also counts as missing.
    pub(super) refused: u64,
}

/// The participants of the calls that one thread runs, with their schedules and measurements. A call is never split
/// between threads.
pub(super) struct Calls {
    pub(super) plan: Plan,
    participants: Vec<Participant>,

    /// The next entry of each schedule, earliest first.
    queue: BinaryHeap<Reverse<Due>>,
    began_ns: u64,
    /// The start of the measured window. Frames that are due earlier are not measured.
    opens_ns: u64,
    /// The end of the measured window. Frames that are due then or later are not sent.
    pub(super) ends_ns: u64,
    /// The time for which the event loop's timer was last set.
    timer_ns: u64,
    /// The entry that `turn` has just taken from `queue`. [`Participants::settle`] then writes its frames.
    due: Option<Due>,
    /// Set while [`Calls::refresh`] has [`Participants::settle`] write its frame.
    is_refreshing: bool,
    /// The pieces from the current socket read, which [`Participants::settle`] has yet to count.
    arrived: Vec<Piece>,
    /// What each listener has received from each sender of its call, at the index `connection * plan.senders + sender`.
    /// It covers the [heard](Plan::heard_track) track, and is empty unless latencies are one-way.
    streams: Vec<Stream>,
    /// The shortest latency of the run so far. A frame is too late to play if its latency exceeds this by more than
    /// `plan.playout_ms`.
    pub(super) fastest_ns: u64,
    pub(super) counts: Counts,
    /// The one-way or round-trip latencies, as the plan says.
    pub(super) latencies: Latencies,
    /// The latencies at the participant that also reads a stored log during its call, if `replay` is set.
    pub(super) replayer_latencies: Latencies,
    /// The latencies of the voice beside a video.
    pub(super) voice_latencies: Latencies,
    /// How late each frame was sent.
    pub(super) late: Latencies,
    pub(super) replay: Option<Replay>,
    pub(super) roaming: Option<Roaming>,
    /// It is kept only on the emulated link, and if latencies are one-way.
    pub(super) timeline: Option<Timeline>,
    /// It is kept only if the traffic has key frames, and latencies are one-way.
    audience: Option<Audience>,
    /// Where the next run's `audience` writes its pictures.
    pub(super) picture_log: Option<Log>,
    /// What missing pieces mean on these connections.
    pub(super) gaps: Gaps,
    /// With `--adapt`, it exists from the beginning of the measured window on.
    adapting: Option<Adapting>,
}

impl Calls {
    /// Starts without participants.
    pub(super) fn new(plan: Plan) -> Self {
        Self {
            plan,
            participants: Vec::new(),

            queue: BinaryHeap::new(),
            began_ns: 0,
            opens_ns: u64::MAX,
            ends_ns: 0,
            timer_ns: 0,
            due: None,
            is_refreshing: false,
            arrived: Vec::new(),
            streams: Vec::new(),
            fastest_ns: u64::MAX,
            counts: Counts::default(),
            latencies: latencies(),
            replayer_latencies: latencies(),
            voice_latencies: latencies(),
            late: latencies(),
            replay: None,
            roaming: None,
            timeline: None,
            audience: None,
            picture_log: None,
            gaps: Gaps::AreSkips,
            adapting: None,
        }
    }

    /// Adds the participant on the next connection. `place` is its index within its call. The participants of a call
    /// must be added consecutively.
    pub(super) fn add(&mut self, call: usize, call_id: CallId, place: usize) {
        self.participants.push(Participant {
            call,
            call_id,
            place,
            tracks: Default::default(),
        });
    }

    /// Has the last participant of each call send one frame that no run counts, so that the relay keeps the call. Joining
    /// again would do that too, but costs the relay far more.
    pub(super) fn refresh(&mut self, board: &mut Switchboard) -> Result<(), Error> {
        for connection in 0..self.participants.len() {
            if self.participants[connection].place + 1 == self.plan.participants {
                self.is_refreshing = true;
                board.nudge(connection, self)?;
            }
        }
        Ok(())
    }

    /// Starts a run in the calls whose number is below `calls`. Nothing is measured yet.
    pub(super) fn begin(&mut self, calls: usize, now_ns: u64) {
        self.plan.calls = calls;
        self.opens_ns = u64::MAX;
        self.ends_ns = u64::MAX;

        self.counts = Counts::default();
        self.fastest_ns = u64::MAX;
        for histogram in [
            &mut self.latencies,
            &mut self.replayer_latencies,
            &mut self.voice_latencies,
            &mut self.late,
        ] {
            histogram.reset();
        }
        self.streams.clear();
        // Each listener's loss and jitter are tracked only when latencies are one-way instead of round trips.
        if self.plan.is_one_way() {
            self.streams
                .resize(self.participants.len() * self.plan.senders, Stream::default());
        }

        // A sender that adapts has no warm-up, since its start is part of what is measured.
        self.adapting = None;
        self.queue.clear();
        if self.plan.adapt.is_none() {
            self.start_schedules(now_ns);
        }
    }

    fn start_schedules(&mut self, now_ns: u64) {
        self.began_ns = now_ns;
        for connection in 0..self.participants.len() {
            for track in Track::ALL {
                let Participant {
                    call, place, tracks, ..
                } = &mut self.participants[connection];
                tracks[track as usize].measured_frames = 0;
                tracks[track as usize].source = self.plan.source(*call, *place, track);
                self.queue_next(connection, track);
            }
        }
    }

    /// Measures the frames that are due from now on, for this long.
    pub(super) fn open_window(&mut self, now_ns: u64, length_ns: u64) {
        self.opens_ns = now_ns + 1;
        self.ends_ns = self.opens_ns.saturating_add(length_ns);
        let tracks = self.participants.iter_mut().flat_map(|it| &mut it.tracks);
        for source in tracks.filter_map(|track| track.source.as_mut()) {
            source.measure_from((self.opens_ns - self.began_ns) as f64 / 1e9);
        }
        if link::is_emulated() && self.plan.is_one_way() {
            self.timeline = Some(Timeline::new(self.opens_ns, length_ns));
        }
        if self.plan.traffic.has_key_frames() && self.plan.is_one_way() {
            let firsts = self.participants.iter().step_by(self.plan.participants);
            let calls = Vec::from_iter(firsts.map(|participant| participant.call));
            if let Some(algorithm) = self.plan.adapt {
                let window_ns = self.opens_ns..self.ends_ns;
                self.adapting = Some(Adapting::new(self.plan, algorithm, &calls, window_ns, self.gaps));
                self.start_schedules(self.opens_ns);
            }
            let log = self.picture_log.take();
            self.audience = Some(Audience::new(self.plan, calls, self.opens_ns, length_ns, log));
        }
    }

    /// The connection of each call's [`PHONE`], with the number and the id of that call.
    pub(super) fn phones(&self) -> impl Iterator<Item = (usize, usize, CallId)> {
        let phones = self
            .participants
            .iter()
            .enumerate()
            .filter(|(_, participant)| participant.place == PHONE);
        phones.map(|(connection, participant)| (connection, participant.call, participant.call_id))
    }

    /// What the listener on `connection` has heard of each other sender, with the place of that sender.
    fn heard_by(&self, connection: usize) -> impl Iterator<Item = (usize, Heard)> {
        let track = self.plan.heard_track();
        let to = self.participants[connection].place;
        let streams = self.streams.iter().skip(connection * self.plan.senders);

        // A call's participants are adjacent, senders first.
        let senders = (0..self.plan.senders)
            .zip(streams)
            .filter(move |(from, _)| *from != to);
        senders.map(move |(from, stream)| {
            let sent = self.participants[connection - to + from].tracks[track as usize].measured_frames;
            (from, stream.close(sent))
        })
    }

    /// What was heard between the places of a sender and a listener that `is_chosen` accepts.
    fn heard_between(&self, is_chosen: impl Fn(usize, usize) -> bool) -> Heard {
        let pairs = self
            .participants
            .iter()
            .enumerate()
            .flat_map(|(connection, listener)| {
                self.heard_by(connection)
                    .map(|(from, heard)| (from, listener.place, heard))
            });
        pairs
            .filter(|(from, to, _)| is_chosen(*from, *to))
            .map(|(.., heard)| heard)
            .sum()
    }

    /// What was heard over good paths, and over bad ones.
    pub(super) fn heard_by_path(&self) -> [Heard; 2] {
        [Path::Good, Path::Bad].map(|path| self.heard_between(|from, to| self.plan.path(from, to) == path))
    }

    /// The most frames in a row that were lost or too late, between the places of a sender and a listener that
    /// `is_chosen` accepts. `None` if no frame was sent between such places.
    pub(super) fn longest_gap(&self, is_chosen: impl Fn(usize, usize) -> bool) -> Option<u64> {
        let heard = self.heard_between(is_chosen);
        (heard.sent > 0).then_some(heard.burst_max)
    }

    /// Whether every frame of the window was sent.
    pub(super) fn has_sent_all(&self) -> bool {
        self.next_due().is_none() && !self.adapting.as_ref().is_some_and(Adapting::has_queued)
    }

    /// Gives up the pieces that still wait in a pacer, so that no controller can prolong the run.
    pub(super) fn stop_pacing(&mut self) {
        self.counts.dropped += self.adapting.as_mut().map_or(0, Adapting::stop);
    }

    /// Counts the measured frames and echoes that have not arrived yet.
    pub(super) fn outstanding(&self) -> u64 {
        self.counts.missing + self.counts.unanswered
    }

    /// Ends the run, and returns what each participant heard.
    pub(super) fn close(&mut self, now_ns: u64) -> Vec<Heard> {
        // If frames are still unsent, the oldest shows how far the generator has fallen behind.
        if let Some(due) = self.next_due() {
            record(&mut self.late, now_ns.saturating_sub(due.at_ns), 1);
        }

        // Step through the schedules to the end of the measured window, to count the frames that were never sent.
        while let Some(due) = self.next_due() {
            self.queue.pop();
            // A large picture is split over several MEDIA frames. Frames of the ramp-up are not counted.
            let bytes = self.take_due(due, now_ns).bytes;
            if due.at_ns >= self.opens_ns {
                self.counts.unsent += self.frames(due.track, bytes) as u64;
            }
        }

        let listeners = 0..self.streams.len() / self.plan.senders;
        let heard = listeners.map(|connection| self.heard_by(connection).map(|(_, heard)| heard).sum());
        heard.collect()
    }

    /// Returns what the viewers saw in the run that has ended, if its pictures were scored.
    pub(super) fn take_seen(&mut self) -> Option<Seen> {
        let has_any_arrived = self.fastest_ns < u64::MAX;
        let path_ns = if has_any_arrived { self.fastest_ns } else { 0 };
        let mut seen = self.audience.take()?.close(self.ends_ns, path_ns);
        seen.flows = self.adapting.as_ref().map_or_else(Vec::new, Adapting::flows);
        Some(seen)
    }

    /// Adds the next entry of a track to `queue`.
    fn queue_next(&mut self, connection: usize, track: Track) {
        let Participant {
            call, place, tracks, ..
        } = &self.participants[connection];
        if let Some(source) = &tracks[track as usize].source {
            let start_ns = self.began_ns + self.plan.start(*call, *place).as_nanos() as u64;
            let at_ns = (start_ns + (source.next_due_s() * 1e9) as u64).next_multiple_of(TICK_NS);
            self.queue.push(Reverse(Due {
                at_ns,
                connection,
                track,
            }));
        }
    }

    /// Makes the entry that has just left `queue`, and queues the next one of its track.
    fn take_due(
        &mut self,
        Due {
            at_ns,
            connection,
            track,
        }: Due,
        now_ns: u64,
    ) -> Entry {
        let source = self.participants[connection].tracks[track as usize]
            .source
            .as_mut();
        let mut entry = source.expect("only schedules are queued").take();
        self.queue_next(connection, track);

        if let (Track::Main, Some(adapting)) = (track, &mut self.adapting) {
            entry.bytes = adapting.encode(connection, entry.bytes, at_ns, now_ns);
        }
        entry
    }

    /// The number of MEDIA frames that carry an entry of this size.
    fn frames(&self, track: Track, bytes: usize) -> usize {
        if track == Track::Main && self.adapting.is_some() {
            even_pieces(bytes).len()
        } else {
            pieces(bytes).len()
        }
    }

    /// When the next entry of a schedule is due, or else something of the rate control.
    fn next_wake_ns(&self) -> Option<u64> {
        let of_adapting = self.adapting.as_ref().and_then(Adapting::next_wake);
        let times = [
            self.next_due().map(|due| due.at_ns),
            of_adapting.map(|(at_ns, _)| at_ns),
        ];
        times.into_iter().flatten().min()
    }

    /// The next entry of any schedule, unless it is past the end of the window.
    fn next_due(&self) -> Option<Due> {
        let next = self.queue.peek().map(|Reverse(next)| *next);
        next.filter(|due| due.at_ns < self.ends_ns)
    }

    /// Sends what is due, then waits for what arrives, until the next frame is due or at most until `until_ns`.
    pub(super) fn turn(&mut self, board: &mut Switchboard, mut until_ns: u64) -> Result<(), Error> {
        if let Some(roaming) = &mut self.roaming {
            until_ns = until_ns.min(roaming.advance(board, self.opens_ns)?);
        }

        let now_ns = board.now_ns();
        // The loop is bounded, so that a generator that cannot keep up still reads and ends its run.
        for _ in 0..self.queue.len() {
            let Some(due) = self.next_due().filter(|due| due.at_ns <= now_ns) else {
                break;
            };
            self.queue.pop();
            self.due = Some(due);
            board.nudge(due.connection, self)?;
        }

        while let Some((at_ns, connection)) = self.adapting.as_ref().and_then(Adapting::next_wake)
            && at_ns <= now_ns
        {
            board.nudge(connection, self)?;
        }

        let wake_ns = self.next_wake_ns().map_or(until_ns, |at_ns| at_ns.min(until_ns));
        // Setting the timer costs as much as receiving a frame, so it is not set again if it is already running for the
        // right time.
        let previous_wake_ns = std::mem::replace(&mut self.timer_ns, wake_ns);
        if previous_wake_ns == wake_ns && wake_ns > board.now_ns() {
            return board.turn(None, self);
        }
        board.turn_until(wake_ns, self)
    }

    /// Whether this is the connection of a phone in the middle of its handover.
    fn is_cut_off(&self, connection: usize) -> bool {
        let roaming = self.roaming.as_ref();
        roaming.is_some_and(|roaming| roaming.is_cut_off(connection, self.participants[connection].place))
    }

    /// A participant's picture that belongs to no video. `number` is that of its first piece.
    fn picture(&self, connection: usize, track: Track, due_ns: u64, number: u64, bytes: usize) -> Picture {
        let participant = &self.participants[connection];
        let label = Label {
            kind: match track {
                Track::Main => self.plan.kind(participant.place),
                Track::Voice => Kind::Voice,
                Track::Reports => Kind::Report,
            },
            place: participant.place as u16,
            due_ns,
            number,
        };
        Picture {
            call_id: participant.call_id,
            label,
            bytes,
            content: Vec::new(),
            is_video: false,
            is_key: false,
            sent_before: participant.tracks[track as usize].sent,
            streams: self.plan.streams,
        }
    }

    /// The size of an echo, or of the frame that keeps a call. It is a single piece, even if the plan's size is several.
    fn piece_bytes(&self) -> usize {
        pieces(self.plan.size_bytes).next().unwrap_or(0)
    }

    /// Sends a participant's picture, and counts its frames.
    fn put(&mut self, connection: usize, picture: Picture, outbox: &mut Outbox) {
        let label = picture.label;
        let track = label.kind.track();
        let frames = self.frames(track, picture.bytes) as u64;

        let is_backlogged = outbox.backlog_bytes >= BACKLOG_BYTES_MAX;
        if !is_backlogged && !self.is_cut_off(connection) {
            match &mut self.adapting {
                Some(adapting) if picture.is_video => adapting.push(connection, &picture),
                _ => outbox.pictures.push(picture),
            }
        }

        let sending = &mut self.participants[connection].tracks[track as usize];
        sending.sent += frames;
        if label.due_ns < self.opens_ns {
            return;
        }

        let deliveries_here = frames * (self.plan.places().len() as u64 - 1);
        sending.measured_frames += frames;
        self.counts.expected += deliveries_here;
        self.counts.missing += deliveries_here;
        if is_backlogged {
            self.counts.dropped += frames;
        }
        if let Some(timeline) = self
            .timeline
            .as_mut()
            .filter(|_| track == self.plan.heard_track())
        {
            timeline.speak(label.due_ns, deliveries_here);
        }
        if label.kind == Kind::Probe {
            self.counts.unanswered += frames;
        }
    }

    /// Sends the entry that was due, and queues the next one of its track.
    fn send(&mut self, due: Due, now_ns: u64, outbox: &mut Outbox) {
        let Due {
            at_ns: due_ns,
            connection,
            track,
        } = due;
        let entry = self.take_due(due, now_ns);

        let is_video = track == Track::Main && self.plan.traffic.has_key_frames();
        let first_piece = self.participants[connection].tracks[track as usize].measured_frames;
        if due_ns >= self.opens_ns {
            let frames = self.frames(track, entry.bytes);
            record(&mut self.late, now_ns.saturating_sub(due_ns), frames);
            self.counts.sent += frames as u64;
            if let Some(audience) = self.audience.as_mut().filter(|_| is_video) {
                let picture = pictures::Picture {
                    due_ns,
                    first_piece,
                    pieces: frames as u16,
                    bytes: entry.bytes as u32,
                    is_key: entry.is_key,
                    sent_ns: None,
                };
                audience.send(connection, picture);
            }
        }

        let picture = Picture {
            is_video,
            is_key: entry.is_key,
            ..self.picture(connection, track, due_ns, first_piece, entry.bytes)
        };
        self.put(connection, picture, outbox);
    }

    /// Sends the pieces that leave a participant's pacer, and its report if one is due. Reports are no part of the load, so
    /// nothing counts them.
    fn pace_and_report(&mut self, connection: usize, now_ns: u64, outbox: &mut Outbox) {
        let Some(adapting) = &mut self.adapting else {
            return;
        };
        let report = adapting.advance(connection, now_ns, &mut outbox.pictures);
        if outbox.backlog_bytes >= BACKLOG_BYTES_MAX {
            return;
        }

        for content in report {
            let part = self.picture(connection, Track::Reports, now_ns, 0, content.len());
            outbox.pictures.push(Picture { content, ..part });
        }
    }

    /// Tells the audience of the measured video that a participant has just handed to its connection.
    fn note_departures(&mut self, connection: usize, departed: &[Picture], now_ns: u64) {
        let Some(audience) = &mut self.audience else {
            return;
        };
        for picture in departed {
            if picture.is_video && picture.label.due_ns >= self.opens_ns {
                let last_piece = picture.label.number + pieces(picture.bytes).len() as u64 - 1;
                audience.leave(connection, last_piece, now_ns);
            }
        }
    }

    /// Counts a frame that has arrived on `connection`, and records its latency.
    fn arrive(&mut self, connection: usize, label: Label, bytes: usize, now_ns: u64) {
        // The echoing process (`--side far`) only counts frames. Their times come from the other process's clock, so it
        // cannot tell which run they belong to.
        if self.plan.side == Side::Far {
            self.counts.delivered += 1;
            self.counts.carried_bytes += bytes as u64;
            return;
        }

        if (self.opens_ns..self.ends_ns).contains(&now_ns) {
            self.counts.carried += 1;
            self.counts.carried_bytes += bytes as u64;
        }

        let latency_ns = now_ns.saturating_sub(label.due_ns);
        // Frames from before the measured window also show the shortest possible latency.
        self.fastest_ns = self.fastest_ns.min(latency_ns);
        if label.due_ns < self.opens_ns {
            return;
        }

        let place = self.participants[connection].place;
        let counts = &mut self.counts;
        let is_answer = label.kind == Kind::Answer;
        counts.delivered += 1;
        // `missing` counts only frames that this process has sent. That includes an answer (the echo of a probe) only
        // if this process runs both sides of the call.
        if !is_answer || self.plan.side == Side::Both {
            counts.missing = counts.missing.saturating_sub(1);
        }

        if self.plan.latency == Latency::RoundTrip {
            // A round trip ends when the answer reaches the first participant, who sent the probe.
            if !is_answer || place != 0 {
                return;
            }
            counts.unanswered = counts.unanswered.saturating_sub(1);
        }

        record(&mut self.latencies, latency_ns, 1);
        if label.kind == Kind::Voice {
            record(&mut self.voice_latencies, latency_ns, 1);
        }
        if connection == REPLAYER && self.replay.is_some() {
            record(&mut self.replayer_latencies, latency_ns, 1);
        }

        // `is_one_way` also requires that this process runs the senders. The place was read from the network, so it is
        // checked before it is used as an index.
        if self.plan.is_one_way() && usize::from(label.place) < self.plan.senders {
            self.score(connection, label, now_ns);
        }
    }

    /// Scores a measured frame as the participant on `connection` hears or sees it.
    fn score(&mut self, connection: usize, label: Label, now_ns: u64) {
        let from = usize::from(label.place);
        let to = self.participants[connection].place;
        let track = label.kind.track();

        // A call's participants are adjacent, in the order of their places.
        let sending = &self.participants[connection - to + from].tracks[track as usize];
        // The label holds only the low bits of the frame's number.
        let number = label.whole_number(sending.measured_frames);
        if let Some(audience) = self.audience.as_mut().filter(|_| track == Track::Main) {
            audience.arrive(connection, from, number, now_ns, self.fastest_ns);
        }
        if track != self.plan.heard_track() {
            return;
        }

        // The playout buffer has to absorb only the delay beyond the shortest latency. After a handover it adapts to
        // the new path, which would otherwise seem silent for good if it is longer.
        let shortest_ns = match &self.roaming {
            Some(roaming) => roaming.delay_ns(from, to),
            None => self.fastest_ns,
        };
        let latency_ns = now_ns.saturating_sub(label.due_ns);
        let is_in_time = latency_ns.saturating_sub(shortest_ns) <= self.plan.playout_ms * 1_000_000;
        if let Some(timeline) = &mut self.timeline {
            timeline.arrive(label.due_ns, latency_ns, is_in_time);
        }
        self.streams[connection * self.plan.senders + from].arrive(number, latency_ns, is_in_time);
    }
}

impl Participants for Calls {
    fn piece(&mut self, piece: Piece) {
        self.arrived.push(piece);
    }

    fn frame(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        if connection == REPLAYER
            && let Some(replay) = &mut self.replay
        {
            return replay.message(message);
        }

        match blocking::decode(message) {
            Err(Error::Refused {
                code: Code::GroupIngressLimited,
                ..
            }) => {
                self.counts.refused += 1;
                if self.plan.exceeds_rate_caps {
                    let advice = "more than 1 MiB a minute or 1600 frames a second from a participant \
                              need a relay with DROVER_LAB=on";
                    return Err(Error::Usage(advice.into()));
                }
                // The planned load is within the relay's limits, but exceeds them after a stall of the bench, the path
                // or the relay. So the run goes on.
                Ok(())
            }
            other => Err(blocking::unexpected(&other?)),
        }
    }

    fn is_due(&self, now_ns: u64) -> bool {
        self.next_wake_ns().is_some_and(|at_ns| at_ns <= now_ns)
    }

    fn needs_connection(&self, connection: usize) -> bool {
        self.adapting
            .as_ref()
            .is_some_and(|adapting| adapting.is_sender(connection))
    }

    /// Counts and echoes the frames that have just arrived, and writes the frames that `turn` has marked as due.
    fn settle(&mut self, connection: usize, now_ns: u64, outbox: &mut Outbox) {
        let answers = self.plan.kind(self.participants[connection].place) == Kind::Answer;
        if let Some(adapting) = &mut self.adapting {
            adapting.receive(connection, &self.arrived, outbox.connection, now_ns);
        }
        for at in 0..self.arrived.len() {
            let Piece { label, bytes, .. } = self.arrived[at];
            if label.kind != Kind::Report {
                self.arrive(connection, label, bytes, now_ns);
            }
            if answers && label.kind == Kind::Probe {
                let echo = self.picture(
                    connection,
                    Track::Main,
                    label.due_ns,
                    label.number,
                    self.piece_bytes(),
                );
                self.put(connection, echo, outbox);
            }
        }
        self.arrived.clear();

        let earlier = outbox.pictures.len();
        if let Some(due) = self.due.take_if(|due| due.connection == connection) {
            self.send(due, now_ns, outbox);
        }
        self.pace_and_report(connection, now_ns, outbox);
        self.note_departures(connection, &outbox.pictures[earlier..], now_ns);

        if std::mem::take(&mut self.is_refreshing) {
            // A frame that was due at the start of the clock lies before every measured window.
            let due_ns = 0;
            self.put(
                connection,
                self.picture(connection, Track::Main, due_ns, 0, self.piece_bytes()),
                outbox,
            );
        }

        // Start reading the log only once the measurement has begun. A replay that began during the ramp-up could be
        // over before anything is measured. `ask` gives a SUB only when one is due.
        let is_measuring = (self.opens_ns..self.ends_ns).contains(&now_ns);
        if connection == REPLAYER
            && is_measuring
            && let Some(replay) = &mut self.replay
        {
            outbox.frames.extend(replay.ask());
        }
    }
}

#[cfg(test)]
mod tests;
