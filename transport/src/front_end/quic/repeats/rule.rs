//! Decides whether a path loses packets at random, and has room for their copies.
//!
//! A loss counts as random if no queue has come with it. Such losses add up to *evidence*, which each packet wears down.
//! The path counts as *full* at a queue, at an ECN mark, and when it loses much more than it did without copies. Nothing is
//! then repeated for a while, and for much longer if the copies seem to have been the cause.
//!
//! Speech is late behind a queue of a few packets, which its copies can build before the round trip shows it. So its copies
//! begin with a [ramp](RAMP).

use super::Call;
use quinn_proto::PathStats;
use std::time::{Duration, Instant};

/// A loss counts as random if the smoothed round trip is within this of the shortest.
const CALM_QUEUE: Duration = Duration::from_millis(12);
/// The evidence of one random loss. Each packet takes 1 away, so the evidence lasts from about 0.5 % of loss on.
const LOSS_EVIDENCE: u64 = 200;
/// Packets are repeated above this much evidence, which takes three losses.
const EVIDENCE_MIN: u64 = 2 * LOSS_EVIDENCE;
/// With this bound, copies end 800 packets after the last loss.
const EVIDENCE_MAX: u64 = 6 * LOSS_EVIDENCE;

/// The path is full if the smoothed round trip is this much above the shortest.
const FULL_QUEUE: Duration = Duration::from_millis(25);
/// It is also full once it has lost this many packets more than [chance explains](Baseline::explained_share). A policer
/// has no queue, and shows itself in no other way.
const EXCESS_PACKETS_MAX: f64 = 10.0;
/// Chance explains this multiple of the share that was lost without copies, and this further share.
const CHANCE_FACTOR: f64 = 1.5;
const CHANCE_SHARE: f64 = 0.015;
/// No usable path loses more than this share at random.
const CHANCE_SHARE_MAX: f64 = 0.2;
/// The [`Baseline`] needs this many packets, and keeps at most three times as many.
const BASELINE_PACKETS: u64 = 200;

/// Over this time, the share of speech that is repeated rises from none to all. On a path with too little room, the queue
/// then grows so slowly that it is seen before it exceeds an app's jitter buffer of 60 ms.
const RAMP: Duration = Duration::from_secs(3);
/// During the ramp, the path is full as soon as the smoothed round trip has risen by this much.
const RAMP_QUEUE: Duration = Duration::from_millis(8);

/// How long losses are no evidence after the path was full. That covers two key frames.
const PAUSE: Duration = Duration::from_secs(5);
/// If the path is full before all packets have been repeated for this long, the attempt has *failed*: the copies are the
/// likely cause.
const TRIAL: Duration = Duration::from_secs(5);
/// The pauses after one, two and more failed attempts in a row.
const PAUSES_AFTER_FAILURES: [Duration; 3] = [
    Duration::from_secs(30),
    Duration::from_secs(180),
    Duration::from_secs(600),
];

/// A connection's counters, in which copies do not appear.
#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    sent_packets: u64,
    lost_packets: u64,
    congestion_events: u64,
}

impl Counts {
    pub(super) fn of(path: &PathStats) -> Self {
        Self {
            sent_packets: path.sent_packets,
            lost_packets: path.lost_packets,
            congestion_events: path.congestion_events,
        }
    }
}

/// The path's recent loss while nothing was repeated.
#[derive(Default)]
struct Baseline {
    sent_packets: u64,
    lost_packets: u64,
}

impl Baseline {
    fn add(&mut self, sent: u64, lost: u64) {
        self.sent_packets += sent;
        self.lost_packets += lost;
        if self.sent_packets > 3 * BASELINE_PACKETS {
            self.sent_packets /= 2;
            self.lost_packets /= 2;
        }
    }

    /// The share of lost packets that chance explains.
    fn explained_share(&self) -> f64 {
        let share = self.lost_packets as f64 / self.sent_packets.max(1) as f64;
        (CHANCE_FACTOR * share + CHANCE_SHARE).min(CHANCE_SHARE_MAX)
    }
}

/// A stretch of time in which packets are repeated.
#[derive(Clone, Copy)]
struct Attempt {
    /// The smoothed round trip before the first copy.
    first_rtt: Duration,
    /// All packets are repeated from this time on.
    ramp_ends_at: Instant,
}

/// What is known of one path.
#[derive(Default)]
pub(super) struct Rule {
    /// The counters at the last [`Self::judge`].
    counts: Counts,
    evidence: u64,
    /// No loss is evidence before this time.
    evidence_from: Option<Instant>,
    baseline: Baseline,
    /// The lost packets that chance does not explain.
    excess_packets: f64,
    attempt: Option<Attempt>,
    /// How many attempts in a row have [failed](TRIAL).
    failures: usize,
}

impl Rule {
    pub(super) fn new(counts: Counts) -> Self {
        Self {
            counts,
            ..Self::default()
        }
    }

    /// Takes in what has happened since the last call, and returns the share of packets to repeat now, if any. `rtt` is
    /// the smoothed round trip, and `min_rtt` the shortest.
    pub(super) fn judge(
        &mut self,
        call: Call,
        counts: Counts,
        rtt: Duration,
        min_rtt: Duration,
        now: Instant,
    ) -> Option<f64> {
        let sent = counts.sent_packets - self.counts.sent_packets;
        let lost = counts.lost_packets - self.counts.lost_packets;
        // A lost packet that held only an acknowledgement is no congestion event. It must be no evidence either, because
        // a connection that only acknowledges has no fresh round trip, and so would not see a queue.
        let has_event = counts.congestion_events > self.counts.congestion_events;
        self.counts = counts;

        self.evidence = self.evidence.saturating_sub(sent);
        if self.attempt.is_none() {
            self.baseline.add(sent, lost);
        }
        let explained = sent as f64 * self.baseline.explained_share();
        self.excess_packets = (self.excess_packets + lost as f64 - explained).max(0.0);

        // A video that begins during the ramp ends it, since its first key frame would look like the copies' queue.
        if let Some(attempt) = &mut self.attempt
            && call == Call::Video
        {
            attempt.ramp_ends_at = attempt.ramp_ends_at.min(now);
        }

        let queue = rtt.saturating_sub(min_rtt);
        let has_ecn_mark = has_event && lost == 0;
        let has_ramp_queued = self
            .attempt
            .is_some_and(|attempt| now < attempt.ramp_ends_at && rtt > attempt.first_rtt + RAMP_QUEUE);
        if queue > FULL_QUEUE || has_ramp_queued || has_ecn_mark || self.excess_packets > EXCESS_PACKETS_MAX {
            self.note_full_path(now);
        } else if has_event && queue <= CALM_QUEUE && self.evidence_from.is_none_or(|from| now >= from) {
            self.evidence = (self.evidence + LOSS_EVIDENCE).min(EVIDENCE_MAX);
            // An overflow loses several packets, so the losses of one round trip count once.
            self.evidence_from = Some(now + rtt);
        }

        if self.evidence <= EVIDENCE_MIN || self.baseline.sent_packets < BASELINE_PACKETS {
            self.attempt = None;
            return None;
        }

        let attempt = self.attempt.get_or_insert(Attempt {
            first_rtt: rtt,
            ramp_ends_at: if call == Call::Voice { now + RAMP } else { now },
        });
        let ramp_left = attempt.ramp_ends_at.saturating_duration_since(now);
        Some(1.0 - ramp_left.div_duration_f64(RAMP))
    }

    fn note_full_path(&mut self, now: Instant) {
        let mut pause = PAUSE;
        match self.attempt {
            Some(attempt) if now < attempt.ramp_ends_at + TRIAL => {
                pause = PAUSES_AFTER_FAILURES[self.failures.min(PAUSES_AFTER_FAILURES.len() - 1)];
                self.failures += 1;
            }
            Some(_) => self.failures = 0,
            None => {}
        }
        self.pause_until(now + pause);
    }

    /// Pauses for a cause that says nothing about the path.
    pub(super) fn suspend(&mut self, now: Instant) {
        self.pause_until(now + PAUSE);
    }

    fn pause_until(&mut self, until: Instant) {
        self.evidence_from = self.evidence_from.max(Some(until));
        self.evidence = 0;
        self.excess_packets = 0.0;
        self.attempt = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MIN_RTT: Duration = Duration::from_millis(40);

    /// A connection that sends a packet every 10 ms.
    struct Path {
        rule: Rule,
        counts: Counts,
        now: Instant,
        queue_ms: u32,
        call: Call,
        /// The rule's last answer.
        share: Option<f64>,
    }

    impl Path {
        fn new() -> Self {
            Self {
                rule: Rule::default(),
                counts: Counts::default(),
                now: Instant::now(),
                queue_ms: 0,
                call: Call::Video,
                share: None,
            }
        }

        /// Sends one packet, and returns whether it is repeated.
        fn send(&mut self, lost_packets: u64, congestion_events: u64) -> bool {
            self.now += 10 * MS;
            self.counts.sent_packets += 1;
            self.counts.lost_packets += lost_packets;
            self.counts.congestion_events += congestion_events;
            let rtt = MIN_RTT + self.queue_ms * MS;
            self.share = self.rule.judge(self.call, self.counts, rtt, MIN_RTT, self.now);
            self.share.is_some()
        }

        /// Sends a packet, and loses one in `period`.
        fn send_losing(&mut self, period: u64) -> bool {
            let lost = u64::from(self.counts.sent_packets.is_multiple_of(period));
            self.send(lost, lost)
        }

        /// How many of so many packets are repeated if one in `period` is lost.
        fn repeated(&mut self, packets: usize, period: u64) -> usize {
            (0..packets).filter(|_| self.send_losing(period)).count()
        }

        /// The whole seconds until the first copy, at 2 % of loss.
        fn seconds_until_copy(&mut self) -> u64 {
            let began = self.now;
            while !self.send_losing(50) {}
            (self.now - began).as_secs()
        }

        fn queue_once(&mut self) {
            self.queue_ms = 26;
            assert!(!self.send(0, 0));
            self.queue_ms = 0;
        }
    }

    #[test]
    fn copies_need_200_packets_and_half_a_percent_of_loss_and_end_with_the_loss() {
        assert_eq!(Path::new().repeated(5000, 201), 0);

        let mut path = Path::new();
        assert_eq!(path.repeated(199, 20), 0);
        assert_eq!(path.repeated(1002, 20), 1002);
        assert_eq!(path.repeated(5000, u64::MAX), 799);
    }

    #[test]
    fn a_loss_behind_a_queue_is_no_evidence() {
        for (queue_ms, repeats) in [(12, true), (13, false)] {
            let mut path = Path {
                queue_ms,
                ..Path::new()
            };
            assert_eq!(path.repeated(1000, 50) > 0, repeats);
        }
    }

    #[test]
    fn the_losses_of_one_round_trip_count_once() {
        let mut path = Path::new();
        assert!((0..5000).all(|packet| {
            let lost = u64::from(packet % 250 < 4);
            !path.send(lost, lost)
        }));
    }

    #[test]
    fn lost_acknowledgements_are_no_evidence() {
        let mut path = Path::new();
        assert!((0..5000).all(|packet| !path.send(u64::from(packet % 50 == 0), 0)));
    }

    #[test]
    fn a_queue_an_ecn_mark_and_much_more_loss_each_pause_the_copies() {
        let signs: [fn(&mut Path); 3] = [
            Path::queue_once,
            |path| assert!(!path.send(0, 1)),
            |path| assert!((0..100).any(|_| !path.send_losing(5))),
        ];
        for sign in signs {
            let mut path = Path::new();
            assert!(path.repeated(1000, 50) >= 800);
            sign(&mut path);
            assert_eq!(path.seconds_until_copy(), 6);
        }
    }

    #[test]
    fn the_pause_grows_while_attempts_fail_and_not_after_one_has_lasted() {
        let mut path = Path::new();
        path.seconds_until_copy();
        let pauses = [0, 0, 0, 0, 600, 0].map(|packets| {
            path.repeated(packets, 50);
            path.queue_once();
            path.seconds_until_copy()
        });
        assert_eq!(pauses, [31, 181, 601, 601, 6, 31]);
    }

    #[test]
    fn only_the_copies_of_speech_begin_with_a_ramp() {
        for (call, expected) in [(Call::Voice, [0.0, 0.5, 1.0, 1.0]), (Call::Video, [1.0; 4])] {
            let mut path = Path { call, ..Path::new() };
            path.seconds_until_copy();
            let shares = [0, 150, 150, 150].map(|packets| {
                path.repeated(packets, 50);
                path.share.unwrap()
            });
            assert_eq!(shares, expected);
        }
    }

    #[test]
    fn a_small_queue_ends_the_ramp_unless_a_video_has_begun() {
        for (call, share) in [(Call::Voice, None), (Call::Video, Some(1.0))] {
            let mut path = Path {
                call: Call::Voice,
                ..Path::new()
            };
            path.seconds_until_copy();

            path.call = call;
            path.queue_ms = 9;
            path.send(0, 0);
            assert_eq!(path.share, share);
        }
    }

    #[test]
    fn the_trial_of_speech_lasts_beyond_its_ramp() {
        let mut path = Path {
            call: Call::Voice,
            ..Path::new()
        };
        path.seconds_until_copy();
        path.repeated(700, 50);
        path.queue_once();
        assert_eq!(path.seconds_until_copy(), 31);
    }

    #[test]
    fn a_suspension_is_no_failed_attempt() {
        let mut path = Path::new();
        path.seconds_until_copy();
        path.rule.suspend(path.now);
        assert_eq!(path.seconds_until_copy(), 6);
    }
}
