//! A model of a path's bottleneck, which says how much *elastic* output may be handed over: output that can wait, unlike
//! speech. It has no I/O and no clock.
//!
//! A congestion controller fills the bottleneck's queue, and speech cannot overtake there. The model estimates the
//! bottleneck's rate from acknowledgements, and keeps about [`TARGET_S`] in that queue. The rest waits in the relay.
//!
//! It only ever holds output back, and the congestion controller goes on beneath it. In that one's place it would overrun
//! policers and short queues, which show no delay, and it would lose its share to a flow that fills the queue.
//!
//! Within this file, times are seconds since the model was made, and rates are bytes per second.

use crate::front_end::quic::quinn_internals::pacing::ACK_DELAY_MAX;
use crate::front_end::quic::quinn_internals::round_trip::Acknowledgement;
use std::collections::VecDeque;
use std::mem;
use std::time::{Duration, Instant};

/// The queueing delay that elastic output may cause, besides the [margin](RoundTrips::margin_s).
const TARGET_S: f64 = 0.020;
/// A packet has *queued* if its delay exceeds the margin by this much. It must stay well below [`TARGET_S`], or the
/// model would not notice its own queue.
const QUEUED_S: f64 = 0.005;
/// The longest that a peer usually delays an acknowledgement.
const ACK_DELAY_S: f64 = ACK_DELAY_MAX.as_secs_f64();
/// What the path carries in this much more time may be in flight, so that a delayed acknowledgement stops nothing.
const ACK_WAIT_S: f64 = 0.035;
/// With too many bytes in flight, one more packet may leave after this long. Not every loss is reported to the model,
/// and that packet's acknowledgement corrects its count.
const STALL_S: f64 = 1.0;
/// The longest burst, as a time at the model's rate.
const BURST_S: f64 = 0.010;
/// Output that may leave can wait this much longer for an acknowledgement or a frame that wakes the shard anyway. A timer for
/// each packet would double the CPU time of a download. Less than [`BURST_S`], so that no rate is lost.
const SLACK_S: f64 = 0.008;
/// The furthest that output gets ahead of the pace, which speech does not obey. It is a full packet at [`RATE_MIN`].
const DEBT_S_MAX: f64 = 0.25;

/// 4 Mbit/s, at which an ordinary picture or message leaves at once.
const RATE_AT_FIRST: f64 = 500_000.0;
/// 48 kbit/s.
const RATE_MIN: f64 = 6_000.0;
/// The longest [`Train`].
const TRAIN_S_MAX: f64 = 0.1;
/// The most trains that are remembered. That is 2 s of one for each frame of a full call, and bounds the memory for a
/// peer that acknowledges nothing.
const TRAINS_MAX: usize = 400;
/// Added to a train's time, so that a few packets and a lucky round trip prove no high rate.
const TRAIN_GUARD_S: f64 = 0.008;
/// The shortest time over which deliveries are measured while the bottleneck is not busy. It is long against jitter.
const DELIVERY_S: f64 = 0.2;
/// A busy bottleneck's rate is measured over at least and at most so long.
const BUSY_S_MIN: f64 = 0.04;
const BUSY_S_MAX: f64 = 0.2;
/// Acknowledgements that follow each other within this time count as one, which bounds the work and the memory for them.
const BUSY_GAP_S: f64 = 0.001;
/// Added to the time between two such acknowledgements, where a video believes the fastest of them.
const BUNCH_GUARD_S: f64 = 0.015;
/// The model's rate follows that measurement with this time constant, and this greatest weight of one acknowledgement.
const FOLLOW_S: f64 = 0.1;
const FOLLOW_WEIGHT_MAX: f64 = 0.3;

/// When all packets of this time have queued, the pace falls to [`DRAIN_SHARE`] of the rate, to empty the queue.
const DRAIN_AFTER_S: f64 = 0.25;
const DRAIN_SHARE: f64 = 0.75;
/// When all packets of this time have queued, the queue is somebody else's or the route has become longer. Holding
/// output back gains nothing then, so the model *stands aside* until a packet has not queued. After a fixed time it
/// would come back to the queue that the congestion controller has refilled, and stand aside again.
const ASIDE_AFTER_S: f64 = 0.9;
/// A deep queue takes long to drain, and to show that it does. So the model tries for so many times the queue's delay,
/// and goes on while the round trip has fallen by [`FALLING_S`].
const DRAIN_DELAYS: f64 = 4.0;
const FALLING_S: f64 = 0.020;
/// Only so much of the margin counts for those two rules, because a rival's queue looks like jitter.
const FOREIGN_MARGIN_S_MAX: f64 = 0.025;

/// The base is the least round trip of the current period of this length, and of the last one. In a period of a few
/// seconds, the model's own queue would become the base, and the queue would creep up.
const PERIOD_S: f64 = 30.0;
/// The time for one packet of this size at the bottleneck is no queue, up to [`PACKET_S_MAX`].
const PACKET_BYTES: f64 = 1350.0;
const PACKET_S_MAX: f64 = 0.030;
/// A packet's delay counts as jitter if no elastic output has waited for this long before it.
/// That is less than the time between two pictures, or a video whose pictures often wait would never learn its jitter.
const IDLE_S: f64 = 0.025;
/// Jitter is averaged over this long, with this greatest weight of one acknowledgement. That holds from the start too:
/// a quicker average would take the model's first queue for jitter.
const JITTER_SPAN_S: f64 = 1.0;
const JITTER_WEIGHT_MAX: f64 = 0.1;
/// The margin is this multiple of the jitter. A wider one delays speech, and a narrower one lowers the rate, which only
/// slows a download but freezes a video.
const MARGIN_FACTOR: f64 = 1.2;
const VIDEO_MARGIN_FACTOR: f64 = 2.0;
const MARGIN_S_MAX: f64 = 0.080;

/// What the round trip is while nothing of ours queues.
struct RoundTrips {
    least_s: f64,
    least_of_last_period_s: f64,
    period_began: f64,
    /// The mean delay above the base.
    jitter_s: f64,
    /// The delay above the base that is no sign of a queue.
    margin_s: f64,
}

impl RoundTrips {
    /// The round trip of the empty path.
    fn base_s(&self) -> f64 {
        self.least_s.min(self.least_of_last_period_s)
    }

    fn note(&mut self, sample: Sample) {
        if sample.at > self.period_began + PERIOD_S {
            self.least_of_last_period_s = mem::replace(&mut self.least_s, sample.round_trip_s);
            self.period_began = sample.at;
        }
        self.least_s = self.least_s.min(sample.round_trip_s);
    }

    /// Notes the delay of a packet that cannot have waited behind ours, `elapsed_s` after the last acknowledgement.
    fn note_jitter(&mut self, delay_s: f64, elapsed_s: f64, carries_video: bool) {
        let weight = (elapsed_s / JITTER_SPAN_S).min(JITTER_WEIGHT_MAX);
        self.jitter_s += weight * (delay_s.clamp(0.0, MARGIN_S_MAX) - self.jitter_s);

        let factor = if carries_video {
            VIDEO_MARGIN_FACTOR
        } else {
            MARGIN_FACTOR
        };
        self.margin_s = (factor * self.jitter_s).min(MARGIN_S_MAX);
    }
}

/// One acknowledgement.
#[derive(Clone, Copy)]
struct Sample {
    /// When it would have arrived if the peer had not delayed it.
    at: f64,
    round_trip_s: f64,
    /// All bytes that were delivered by then.
    delivered_bytes: f64,
}

impl Sample {
    /// The rate of delivery since an earlier sample, if that had taken `extra_s` longer.
    fn rate_since(&self, earlier: &Self, extra_s: f64) -> f64 {
        (self.delivered_bytes - earlier.delivered_bytes) / (self.at - earlier.at + extra_s)
    }
}

/// Packets that were sent without a gap in the pace.
#[derive(Clone, Copy)]
struct Train {
    began: f64,
    /// The value of [`PathModel::sent_bytes`] before it.
    earlier_bytes: f64,
}

/// The model of one path. Tell it of every packet that is sent or lost, and of every acknowledgement.
pub(super) struct PathModel {
    origin: Instant,
    round_trips: RoundTrips,
    /// The bottleneck's rate.
    rate: f64,
    /// The rate at which output may leave. It is usually above `rate`, so that a wider path shows.
    pace: f64,
    /// When the pace has caught up with what was sent.
    paced_until: f64,
    is_aside: bool,

    /// All bytes that were sent, less those that were lost.
    sent_bytes: f64,
    in_flight_bytes: f64,
    /// When the latest packet in flight was sent.
    sent_at: f64,
    /// The [time](Sample::at) of the latest acknowledgement.
    acknowledged_at: f64,
    /// When elastic output last had to wait, for any reason.
    waited_at: f64,
    /// When the first was sent of the latest packets, if all of those have queued.
    queued_since: Option<f64>,
    /// The trains that are not acknowledged whole, oldest first.
    trains: VecDeque<Train>,
    /// The latest acknowledgements, if all of them have shown a queue.
    busy: VecDeque<Sample>,
    /// The acknowledgement since which [deliveries](Self::raise_to_delivered_rate) are being measured.
    delivery_since: Option<Sample>,
}

impl PathModel {
    /// The model of a path of which only the least round trip is known.
    pub(super) fn new(least_round_trip: Duration, now: Instant) -> Self {
        Self {
            origin: now,
            round_trips: RoundTrips {
                least_s: least_round_trip.as_secs_f64(),
                least_of_last_period_s: f64::INFINITY,
                period_began: 0.0,
                jitter_s: 0.0,
                margin_s: 0.0,
            },
            rate: RATE_AT_FIRST,
            pace: RATE_AT_FIRST,
            paced_until: 0.0,
            is_aside: false,
            sent_bytes: 0.0,
            in_flight_bytes: 0.0,
            sent_at: 0.0,
            acknowledged_at: 0.0,
            waited_at: 0.0,
            queued_since: None,
            trains: VecDeque::new(),
            busy: VecDeque::new(),
            delivery_since: None,
        }
    }

    fn seconds(&self, at: Instant) -> f64 {
        at.saturating_duration_since(self.origin).as_secs_f64()
    }

    /// The bytes of elastic output that may be handed over now. Any amount but 0 may be exceeded to fill a packet.
    pub(super) fn budget(&self, now: Instant) -> usize {
        if self.is_aside {
            return usize::MAX;
        }
        let open_for_s = (self.seconds(now) - self.opens_at()).min(BURST_S);
        let bytes = (open_for_s * self.rate).min(self.room_in_flight_bytes().max(1.0));
        bytes.ceil() as usize
    }

    /// When waiting output has to be handed over at the latest, unless an acknowledgement changes that first.
    pub(super) fn resumes_at(&self) -> Instant {
        self.origin + Duration::from_secs_f64((self.opens_at() + SLACK_S).max(0.0))
    }

    fn opens_at(&self) -> f64 {
        if self.room_in_flight_bytes() <= 0.0 {
            return self.sent_at + STALL_S;
        }

        // The latest acknowledgement tells what the bottleneck had passed one base earlier. It has been busy since.
        let queue_empties_at =
            self.acknowledged_at - self.round_trips.base_s() + self.in_flight_bytes / self.rate;
        let queue_is_short_at = queue_empties_at - TARGET_S - self.round_trips.margin_s;
        queue_is_short_at.max(self.paced_until - BURST_S)
    }

    /// How many more bytes may be in flight. This limit stops the output in an outage.
    fn room_in_flight_bytes(&self) -> f64 {
        let flight_s = self.round_trips.base_s() + self.round_trips.margin_s + TARGET_S + ACK_WAIT_S;
        self.rate * flight_s - self.in_flight_bytes
    }

    /// Notes that elastic output is waiting, so that the delays of these packets may be of the connection's own making.
    pub(super) fn note_waiting(&mut self, now: Instant) {
        self.waited_at = self.seconds(now);
    }

    /// Notes packets of any kind. A bare acknowledgement takes its time on the path, but is not `in_flight`.
    pub(super) fn sent(&mut self, bytes: usize, is_in_flight: bool, now: Instant) {
        let now = self.seconds(now);
        let bytes = bytes as f64;

        let continues_train = |train: &Train| now <= self.paced_until && now <= train.began + TRAIN_S_MAX;
        if !self.trains.back().is_some_and(continues_train) {
            if self.trains.len() == TRAINS_MAX {
                self.trains.pop_front();
            }
            self.trains.push_back(Train {
                began: now,
                earlier_bytes: self.sent_bytes,
            });
        }

        self.sent_bytes += bytes;
        if is_in_flight {
            self.in_flight_bytes += bytes;
            self.sent_at = now;
        }

        // What leaves while the model stands aside must not be a debt when it comes back.
        let debt_s_max = if self.is_aside { BURST_S } else { DEBT_S_MAX };
        self.paced_until = (self.paced_until.max(now) + bytes / self.pace).min(now + debt_s_max);
    }

    /// Notes packets that were declared lost. They must not count as delivered, or a queue that overflows would look fast.
    pub(super) fn lost(&mut self, bytes: u64) {
        self.sent_bytes -= bytes as f64;
        self.in_flight_bytes = (self.in_flight_bytes - bytes as f64).max(0.0);
    }

    /// Learns from an acknowledgement.
    pub(super) fn acknowledged(&mut self, acknowledgement: Acknowledgement, carries_video: bool) {
        self.in_flight_bytes = acknowledgement.in_flight_bytes as f64;
        // The model knows nothing of what was sent before it was made.
        if acknowledgement.sent < self.origin {
            return;
        }

        let sent_at = self.seconds(acknowledgement.sent);
        let round_trip_s = acknowledgement.round_trip.as_secs_f64();
        let sample = Sample {
            at: (sent_at + round_trip_s).max(self.acknowledged_at),
            round_trip_s,
            delivered_bytes: self.sent_bytes - self.in_flight_bytes,
        };
        let elapsed_s = sample.at - mem::replace(&mut self.acknowledged_at, sample.at);

        self.round_trips.note(sample);
        if sent_at > self.waited_at + IDLE_S {
            // Speech alone proves only a low rate, at which the time for a full packet would hide all jitter.
            let delay_s = self.delay_s(round_trip_s, acknowledgement.packet_bytes as f64);
            self.round_trips.note_jitter(delay_s, elapsed_s, carries_video);
        }
        let delay_s = self.delay_s(round_trip_s, PACKET_BYTES);
        let margin_s = self.round_trips.margin_s;

        let has_queued = delay_s > margin_s.min(FOREIGN_MARGIN_S_MAX) + QUEUED_S;
        self.queued_since = has_queued.then(|| self.queued_since.unwrap_or(sent_at));
        let queued_for_s = sent_at - self.queued_since.unwrap_or(sent_at);
        self.is_aside =
            queued_for_s > ASIDE_AFTER_S && (self.is_aside || self.has_draining_failed(sample, queued_for_s));

        if delay_s > margin_s + QUEUED_S {
            self.follow_busy_bottleneck(sample, elapsed_s);
            if carries_video {
                self.raise_to_fastest_bunch(sample);
            }
        } else {
            self.busy.clear();
        }
        self.raise_to_proven_rate(sample, sent_at);
        self.raise_to_delivered_rate(sample);

        // The usual pace adds the target to the queue in the time until an acknowledgement can show it.
        self.pace = if queued_for_s > DRAIN_AFTER_S {
            self.rate * DRAIN_SHARE
        } else {
            self.rate * (1.0 + (TARGET_S + margin_s) / (self.round_trips.base_s() + ACK_DELAY_S))
        };
    }

    /// Whether draining has had its time, and the queue is no shorter for it.
    fn has_draining_failed(&self, sample: Sample, queued_for_s: f64) -> bool {
        let is_falling = |first: &Sample| sample.round_trip_s < first.round_trip_s - FALLING_S;
        queued_for_s > DRAIN_DELAYS * self.delay_s(sample.round_trip_s, PACKET_BYTES)
            && !self.busy.front().is_some_and(is_falling)
    }

    /// By how much a round trip exceeds the base and the bottleneck's time for a packet of this size.
    fn delay_s(&self, round_trip_s: f64, packet_bytes: f64) -> f64 {
        round_trip_s - self.round_trips.base_s() - (packet_bytes / self.rate).min(PACKET_S_MAX)
    }

    /// Moves the rate towards what was delivered while packets queued, since the bottleneck was busy all that time.
    fn follow_busy_bottleneck(&mut self, sample: Sample, elapsed_s: f64) {
        if self
            .busy
            .back()
            .is_none_or(|last| sample.at >= last.at + BUSY_GAP_S)
        {
            self.busy.push_back(sample);
        }
        while self.busy.len() > 2 && self.busy[1].at < sample.at - BUSY_S_MAX {
            self.busy.pop_front();
        }

        let first = self.busy[0];
        if sample.at - first.at >= BUSY_S_MIN {
            let measured = sample.rate_since(&first, 0.0).max(RATE_MIN);
            let weight = (elapsed_s / FOLLOW_S).min(FOLLOW_WEIGHT_MAX);
            self.rate *= (measured / self.rate).powf(weight);
            self.delivery_since = Some(sample);
        }
    }

    /// Raises the rate to the highest that any of the busy bottleneck's latest acknowledgements show. Jitter looks like a
    /// queue, and a video freezes if the rate is too low. A download must not do this: it would use all of that rate, and
    /// delay speech on a path that delivers in bunches, such as Wi-Fi.
    fn raise_to_fastest_bunch(&mut self, sample: Sample) {
        let rates = self
            .busy
            .iter()
            .map(|earlier| sample.rate_since(earlier, BUNCH_GUARD_S));
        self.rate = rates.fold(self.rate, f64::max);
    }

    /// Raises the rate to what was delivered in the last [`DELIVERY_S`]. Under jitter, trains are too short to prove much,
    /// and a download would take ten seconds to reach its path's rate.
    fn raise_to_delivered_rate(&mut self, sample: Sample) {
        let since = self.delivery_since.get_or_insert(sample);
        if sample.at >= since.at + DELIVERY_S {
            self.rate = self.rate.max(sample.rate_since(since, TRAIN_GUARD_S));
            *since = sample;
        }
    }

    /// Raises the rate to what the train of the packet that was `sent_at` has proved. The bottleneck cannot have begun a
    /// train before that was sent, so this never exceeds the rate of a steady path.
    fn raise_to_proven_rate(&mut self, sample: Sample, sent_at: f64) {
        while self.trains.get(1).is_some_and(|next| next.began <= sent_at) {
            self.trains.pop_front();
        }
        if let Some(train) = self.trains.front().filter(|train| train.began <= sent_at) {
            let taken_s = sample.at - self.round_trips.base_s() - train.began + TRAIN_GUARD_S;
            self.rate = self
                .rate
                .max((sample.delivered_bytes - train.earlier_bytes) / taken_s);
        }
    }
}
