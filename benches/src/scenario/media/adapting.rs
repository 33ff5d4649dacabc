//! The loop of `--adapt` for the calls of one thread: viewers report, and senders pace their videos by what they learn.
//!
//! A viewer's state and a sender's never meet here. A report is a frame like any other, which the server gives to the whole call.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`feedback`] | what a viewer reports |
//! | [`pacer`] | a sender, with its queue and its controllers |

mod feedback;
mod pacer;

use super::pictures::Flow;
use super::plan::Plan;
use crate::base::adapt::{Algorithm, Connection, TIMER_INTERVAL, Video};
use crate::client::call::{Gaps, Picture, Piece, Track};
use crate::figure;
use crate::figure::link::DIRECTIONS;
use crate::link::recording::LinkSample;
use feedback::Arrivals;
use pacer::Pacer;
pub(super) use pacer::even_pieces;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// Something that is due at regular intervals.
struct Timer {
    next: Duration,
    interval: Duration,
}

impl Timer {
    /// Whether it is due. Turns that were missed are not made up for.
    fn has_fired(&mut self, now: Duration) -> bool {
        let is_due = self.next <= now;
        while self.next <= now {
            self.next += self.interval;
        }
        is_due
    }
}

/// A participant as the sender of a video.
struct Sending {
    pacer: Pacer,
    timer: Timer,
    flow: Flow,
}

/// A participant as a viewer.
struct Watching {
    /// The index is the place of a sender.
    videos: Vec<Arrivals>,
    timer: Timer,
}

struct Participant {
    sending: Option<Sending>,
    watching: Option<Watching>,
    /// Its entry in [`Adapting::wakes`].
    wake_ns: u64,
}

/// The rate control of one thread's calls in one measured window. The connections of a call are adjacent, senders first.
pub(super) struct Adapting {
    plan: Plan,
    video: Video,
    opens_ns: u64,
    participants: Vec<Participant>,
    /// When each connection next has something to do. It is empty once the loop has stopped.
    wakes: BTreeSet<(u64, usize)>,
}

impl Adapting {
    /// `calls` are the numbers of the thread's calls.
    pub(super) fn new(
        plan: Plan,
        algorithm: Algorithm,
        calls: &[usize],
        window_ns: Range<u64>,
        gaps: Gaps,
    ) -> Self {
        let video = plan.video().expect("a plan adapts only what can adapt");
        let report_interval = Duration::from_millis(plan.report_ms as u64);
        let sending = |call, place| {
            let viewers = (0..plan.participants).filter(|viewer| *viewer != place);
            let start = plan.start(call, place);
            let lasts_ns = start.as_nanos() as u64..window_ns.end - window_ns.start;
            Sending {
                pacer: Pacer::new(
                    viewers.map(|viewer| (viewer, (algorithm.new)(video, report_interval))),
                    gaps,
                ),
                timer: Timer {
                    next: start + TIMER_INTERVAL,
                    interval: TIMER_INTERVAL,
                },
                flow: Flow::new(call * plan.senders + place + 1, plan.participants - 1, lasts_ns),
            }
        };
        // The viewers of all calls take turns.
        let watching = |call, place| Watching {
            videos: vec![Arrivals::default(); plan.senders],
            timer: Timer {
                next: report_interval.mul_f64(plan.phase(call, place, plan.participants)),
                interval: report_interval,
            },
        };

        let mut participants = Vec::new();
        for &call in calls {
            participants.extend((0..plan.participants).map(|place| Participant {
                sending: (place < plan.senders).then(|| sending(call, place)),
                watching: plan.is_viewer(place).then(|| watching(call, place)),
                wake_ns: window_ns.start,
            }));
        }
        Self {
            plan,
            video,
            opens_ns: window_ns.start,
            wakes: (0..participants.len())
                .map(|connection| (window_ns.start, connection))
                .collect(),
            participants,
        }
    }

    /// A time of the event loop as the controllers count it.
    fn time(&self, ns: u64) -> Duration {
        Duration::from_nanos(ns.saturating_sub(self.opens_ns))
    }

    /// The time and the connection for which [`Self::advance`] is next due.
    pub(super) fn next_wake(&self) -> Option<(u64, usize)> {
        self.wakes.first().copied()
    }

    /// Whether the participant on `connection` sends a video.
    pub(super) fn is_sender(&self, connection: usize) -> bool {
        self.participants[connection].sending.is_some()
    }

    fn sending(&mut self, connection: usize) -> &mut Sending {
        let sending = self.participants[connection].sending.as_mut();
        sending.expect("only a sender has pictures")
    }

    /// Takes the pieces that have arrived on `connection`, and the state of that.
    pub(super) fn receive(
        &mut self,
        connection: usize,
        pieces: &[Piece],
        state: Option<Connection>,
        now_ns: u64,
    ) {
        let now = self.time(now_ns);
        let own_place = connection % self.plan.participants;
        if let Some(sending) = &mut self.participants[connection].sending {
            sending.pacer.connection = state;
        }

        for piece in pieces {
            // The piece may be left over from an earlier run.
            if piece.label.due_ns < self.opens_ns {
                continue;
            }

            let from = usize::from(piece.label.place);
            let track = piece.label.kind.track();
            if track == Track::Reports && self.is_sender(connection) {
                let made = self.time(piece.label.due_ns);
                let blocks = feedback::read(&piece.content, made);
                let own = Vec::from_iter(blocks.filter(|block| usize::from(block.sender) == own_place));
                if !own.is_empty() {
                    self.sending(connection).pacer.take_report(from, &own, made, now);
                }
            } else if track == Track::Main
                && let Some(watching) = &mut self.participants[connection].watching
                && let Some(arrivals) = watching.videos.get_mut(from)
            {
                arrivals.note(piece.label, now);
                let flow = &mut self.sending(connection - own_place + from).flow;
                flow.deliver(now.as_nanos() as u64, piece.bytes);
            }
        }
    }

    /// Returns the size at the sender's present target of a picture that has `bytes` at the greatest rate.
    pub(super) fn encode(&mut self, connection: usize, bytes: usize, due_ns: u64, now_ns: u64) -> usize {
        let greatest = self.video.greatest_bits_per_s;
        let [due, now] = [due_ns, now_ns].map(|ns| self.time(ns));

        let sending = self.sending(connection);
        let target = sending.pacer.encoder_bits_per_s(now).min(greatest);
        sending.flow.aim(due.as_nanos() as u64, target);
        (bytes as f64 * target / greatest).round() as usize
    }

    /// Queues a picture in its sender's pacer.
    pub(super) fn push(&mut self, connection: usize, picture: &Picture) {
        let due = self.time(picture.label.due_ns);
        self.sending(connection).pacer.push(picture, due);
    }

    /// Does what is due for the participant on `connection`. Appends the pieces that leave its pacer to `out`, and returns the
    /// parts of its report, if it has to send one.
    pub(super) fn advance(&mut self, connection: usize, now_ns: u64, out: &mut Vec<Picture>) -> Vec<Vec<u8>> {
        let now = self.time(now_ns);
        let participant = &mut self.participants[connection];
        if !self.wakes.remove(&(participant.wake_ns, connection)) {
            return Vec::new();
        }

        let mut wake = Duration::MAX;
        if let Some(Sending { pacer, timer, .. }) = &mut participant.sending {
            if timer.has_fired(now) {
                pacer.on_timer(now);
            }
            wake = pacer.release(now, out).unwrap_or(wake).min(timer.next);
        }

        let mut report = Vec::new();
        if let Some(Watching { videos, timer }) = &mut participant.watching {
            // A report is sent even before any video has started, or else the relay would end the idle call.
            if timer.has_fired(now) {
                let blocks = (0..)
                    .zip(videos)
                    .flat_map(|(sender, video)| video.take_blocks(sender));
                report = feedback::write(&Vec::from_iter(blocks), now);
            }
            wake = wake.min(timer.next);
        }

        participant.wake_ns = self.opens_ns + wake.as_nanos() as u64;
        self.wakes.insert((participant.wake_ns, connection));
        report
    }

    fn senders(&self) -> impl Iterator<Item = &Sending> {
        self.participants.iter().filter_map(|it| it.sending.as_ref())
    }

    /// Whether a piece waits in any pacer.
    pub(super) fn has_queued(&self) -> bool {
        self.senders().any(|sending| !sending.pacer.is_empty())
    }

    /// Ends all pacing and reporting. Returns the number of pieces that the pacers have skipped, or still hold.
    pub(super) fn stop(&mut self) -> u64 {
        self.wakes.clear();
        self.senders().map(|sending| sending.pacer.unsent_pieces).sum()
    }

    pub(super) fn flows(&self) -> Vec<Flow> {
        self.senders().map(|sending| sending.flow.clone()).collect()
    }
}

/// Adds to each of the link's samples the capacity that one video has, if all that have started get the same share of the narrower
/// direction. `is_per_client` says whether each client has a bottleneck of its own.
pub(super) fn add_capacity(samples: &mut [LinkSample], plan: &Plan, is_per_client: bool) {
    for sample in samples {
        let at_s = sample.get("at_s").map_or(0.0, |at_s| at_s.max(0.0));
        let ways = DIRECTIONS
            .iter()
            .zip(shares(plan, is_per_client, at_s))
            .filter(|(_, shares)| *shares > 0);
        let each = ways.filter_map(|(way, shares)| Some(sample.get(way.capacity.key)? / shares as f64));
        if let Some(kbit_per_s) = each.reduce(f64::min) {
            sample.insert(figure::VIDEO_CAPACITY_KBIT_PER_S.key.into(), kbit_per_s);
        }
    }
}

/// The numbers by which the capacities of the uplink and the downlink are divided at this time.
fn shares(plan: &Plan, is_per_client: bool, at_s: f64) -> [usize; 2] {
    let behind = plan.only.unwrap_or(plan.participants);
    let mut shared = [0; 2];
    // The most videos that one client behind the link sends and receives.
    let mut busiest = [0; 2];
    for call in 0..plan.calls {
        let started = (0..plan.senders).filter(|place| plan.start(call, *place).as_secs_f64() <= at_s);
        let videos = started.clone().count();
        let sending_behind = started
            .filter(|place| place + behind >= plan.participants)
            .count();

        shared[0] += sending_behind;
        shared[1] += behind * videos - sending_behind;
        busiest[0] = busiest[0].max(sending_behind.min(1));
        busiest[1] = busiest[1].max(videos.saturating_sub(usize::from(sending_behind == behind)));
    }

    if is_per_client {
        // The link's capacity is the sum over all its clients.
        busiest.map(|videos| videos * behind * plan.calls)
    } else {
        shared
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::tests::parse;

    #[test]
    fn a_video_gets_its_share_of_the_narrower_direction() {
        for (options, is_per_client, expected) in [
            ("--calls 2 --participants 4 --senders 1", false, 100.0),
            ("--calls 2 --participants 4 --senders 1", true, 75.0),
            ("--calls 1 --participants 3", false, 100.0),
            ("--calls 1 --participants 3", true, 100.0),
            (
                "--calls 1 --participants 9 --senders 1 --link only=1",
                false,
                600.0,
            ),
            (
                "--calls 3 --participants 2 --senders 1 --adapt fixed --seconds 9 --start 0,1,8",
                false,
                300.0,
            ),
        ] {
            let args = parse(&format!("media --spawn --traffic video {options}")).expect(options);
            let mut samples = [figure::by_key([
                (DIRECTIONS[0].capacity, 900.0),
                (DIRECTIONS[1].capacity, 600.0),
            ])];
            samples[0].insert("at_s".into(), 5.0);
            add_capacity(&mut samples, &Plan::all(&args).expect(options)[0], is_per_client);
            assert_eq!(
                samples[0][figure::VIDEO_CAPACITY_KBIT_PER_S.key],
                expected,
                "{options}"
            );
        }
    }
}
