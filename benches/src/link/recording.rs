//! What the link and its senders did during a measured window, as totals and as a time series.

use super::packet::Counts;
use super::senders::{Id, Sender};
use super::shape::{COMPETITORS_MAX, Competitor, Shape, Shapes};
use super::windows::Windows;
use crate::figure;
use crate::figure::Figure;
use crate::figure::link::{DIRECTIONS, Direction};
use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The link's figures for one interval, by name. The entry `at_s` is the end of the interval, in seconds since the
/// measurement began.
pub(crate) type LinkSample = BTreeMap<String, f64>;

/// What one direction of the link, and the connections that send in it, did during an interval.
#[derive(Clone, Debug, Default)]
struct Way {
    link: Counts,
    contested: Contested,
    sent: u64,
    retransmitted: u64,
    /// The time for which the senders' state is known.
    observed_s: f64,
    /// The senders' mean round-trip time, integrated over `observed_s`.
    rtt_us_s: f64,
    /// The senders' mean congestion window, integrated over `observed_s`.
    window_byte_s: f64,
    /// The share of the packets that the busiest sender has sent, if it uses QUIC.
    busiest_quic_share: Option<f64>,
    /// The longest wait of a TCP sender for its peer's receive window, summed over the intervals.
    receive_window_wait_us: u64,
    /// The longest wait of a TCP sender for room in its own send buffer, summed over the intervals.
    send_buffer_wait_us: u64,
    /// The packets that did not fit the buffers of the receiving UDP sockets.
    overflows: u64,
}

/// What a recording remembers of one sender.
#[derive(Default)]
struct Known {
    /// The packets that it had sent before the recording began.
    sent_earlier: u64,
    /// Its state at the last sample.
    last: Sender,
}

impl Known {
    fn all(senders: Vec<(Id, Sender)>) -> HashMap<Id, Self> {
        let known = |last: Sender| Self {
            sent_earlier: last.sent,
            last,
        };
        senders
            .into_iter()
            .map(|(id, sender)| (id, known(sender)))
            .collect()
    }
}

/// The bytes that crossed a bottleneck while the most competing flows were sending. Before a flow has started, the
/// measured connections have its share too, which says nothing about fairness.
#[derive(Clone, Copy, Debug, Default)]
struct Contested {
    flows: usize,
    own_bytes: u64,
    competing_bytes: u64,
}

impl Contested {
    fn add(&mut self, other: Self) {
        if other.flows > self.flows {
            *self = other;
        } else if other.flows == self.flows {
            self.own_bytes += other.own_bytes;
            self.competing_bytes += other.competing_bytes;
        }
    }
}

/// The optional features of one direction of the link. They decide which figures are reported for it.
#[derive(Clone, Copy, Debug)]
struct Parts {
    has_bottleneck: bool,
    has_codel: bool,
    competitors: usize,
}

impl Parts {
    fn of(shape: &Shape) -> Self {
        Self {
            has_bottleneck: shape.has_bottleneck(),
            has_codel: shape.has_codel,
            competitors: shape.competitors.len(),
        }
    }
}

fn kbit_per_s(bytes: f64, seconds: f64) -> f64 {
    bytes * 8e-3 / seconds
}

impl Way {
    fn add(&mut self, other: &Self) {
        self.link.add(&other.link);
        self.contested.add(other.contested);
        self.sent += other.sent;
        self.retransmitted += other.retransmitted;
        self.observed_s += other.observed_s;
        self.rtt_us_s += other.rtt_us_s;
        self.window_byte_s += other.window_byte_s;
        self.busiest_quic_share = other.busiest_quic_share.or(self.busiest_quic_share);
        self.receive_window_wait_us += other.receive_window_wait_us;
        self.send_buffer_wait_us += other.send_buffer_wait_us;
        self.overflows += other.overflows;
    }

    /// Adds what these senders did in the `seconds` since their state in `known`.
    ///
    /// Intervals are weighted by their length, because a large window sends more packets and would dominate a mean over
    /// packets. Senders are weighted by their packets in the whole recording, so that an idle one does not count, and
    /// one that waits for a timeout does.
    fn add_senders(&mut self, senders: Vec<(Id, Sender)>, known: &mut HashMap<Id, Known>, seconds: f64) {
        let mut weights = 0.0;
        let mut rtt_us = 0.0;
        let mut window_bytes = 0.0;
        let mut busiest_weight = 0.0;
        let mut is_busiest_quic = false;
        for (id, now) in senders {
            let known = known.entry(id).or_default();
            let before = std::mem::replace(&mut known.last, now);
            self.sent += now.sent.saturating_sub(before.sent);
            self.retransmitted += now.retransmitted.saturating_sub(before.retransmitted);

            let waited_us = now
                .receive_window_wait_us
                .saturating_sub(before.receive_window_wait_us);
            self.receive_window_wait_us = self.receive_window_wait_us.max(waited_us);
            let waited_us = now.send_buffer_wait_us.saturating_sub(before.send_buffer_wait_us);
            self.send_buffer_wait_us = self.send_buffer_wait_us.max(waited_us);

            let weight = now.sent.saturating_sub(known.sent_earlier) as f64;
            weights += weight;
            rtt_us += now.rtt_us as f64 * weight;
            window_bytes += now.window_bytes as f64 * weight;
            if weight > busiest_weight {
                busiest_weight = weight;
                is_busiest_quic = matches!(id, Id::Quic(_));
            }
        }

        if weights > 0.0 {
            self.observed_s += seconds;
            self.rtt_us_s += rtt_us / weights * seconds;
            self.window_byte_s += window_bytes / weights * seconds;
            self.busiest_quic_share = is_busiest_quic.then_some(busiest_weight / weights);
        }
    }

    /// What has held the senders back: the busiest QUIC connection's bytes in flight as a share of each window, the
    /// shares of the time for which TCP has waited, and the share of the packets that sockets have dropped.
    fn limits(&self, seconds: f64, windows: Windows) -> [f64; 6] {
        // By Little's law, the bytes in flight are the rate times the round trip.
        let bytes_per_s = self.link.carried_bytes as f64 / seconds * self.busiest_quic_share.unwrap_or(0.0);
        let flight_bytes = bytes_per_s * self.rtt_us_s / 1e6 / self.observed_s;
        [
            flight_bytes / windows.stream_bytes,
            flight_bytes / windows.connection_bytes,
            flight_bytes / windows.send_bytes,
            self.receive_window_wait_us as f64 / 1e6 / seconds,
            self.send_buffer_wait_us as f64 / 1e6 / seconds,
            self.overflows as f64 / self.link.packets as f64,
        ]
        .map(|share| 100.0 * share)
    }

    /// This direction's figures. One that does not apply is not finite.
    fn values(&self, seconds: f64, parts: Parts, of: &Direction) -> [(Figure, f64); 13] {
        let has_competitor = parts.competitors > 0;
        let link = &self.link;
        let sent = self.sent as f64;
        let own = link.carried_bytes as f64;
        let competing = link.competing_bytes.iter().sum::<u64>() as f64;

        let only = |applies: bool, value: f64| if applies { value } else { f64::NAN };
        let wait_ms = |quantile| {
            only(
                !link.waits_ns.is_empty(),
                link.waits_ns.value_at_quantile(quantile) as f64 / 1e6,
            )
        };

        let own_kbit_per_s = kbit_per_s(own, seconds);
        let capacity_kbit_per_s = only(parts.has_bottleneck, kbit_per_s(link.capacity_bytes(), seconds));
        let used_percent = only(parts.has_bottleneck, link.used_percent());
        let competing_kbit_per_s = only(has_competitor, kbit_per_s(competing, seconds));
        let Contested {
            flows,
            own_bytes,
            competing_bytes,
        } = self.contested;
        let share_percent = only(
            flows > 0,
            100.0 * own_bytes as f64 / (own_bytes + competing_bytes) as f64,
        );

        let queue_p50_ms = wait_ms(0.5);
        let queue_p99_ms = wait_ms(0.99);
        let percent_of_packets = |count: u64| 100.0 * count as f64 / link.packets as f64;
        let dropped_percent = only(parts.has_bottleneck, percent_of_packets(link.dropped));
        let marked_percent = only(parts.has_codel, percent_of_packets(link.marked));
        let lost_percent = percent_of_packets(link.lost);

        let retransmitted_percent = 100.0 * self.retransmitted as f64 / sent;
        let rtt_ms = self.rtt_us_s / 1e3 / self.observed_s;
        let window_kib = self.window_byte_s / 1024.0 / self.observed_s;

        [
            (of.throughput, own_kbit_per_s),
            (of.capacity, capacity_kbit_per_s),
            (of.used, used_percent),
            (of.competing, competing_kbit_per_s),
            (of.share, share_percent),
            (of.median_queue, queue_p50_ms),
            (of.queue, queue_p99_ms),
            (of.dropped, dropped_percent),
            (of.marked, marked_percent),
            (of.lost, lost_percent),
            (of.retransmitted, retransmitted_percent),
            (of.rtt, rtt_ms),
            (of.window, window_kib),
        ]
    }
}

/// What both directions of the emulated link did during one or more measured windows, as totals and as a time series.
#[derive(Debug)]
pub(crate) struct Recording {
    parts: [Parts; 2],
    windows: [Windows; 2],
    /// For each direction that replays a bandwidth trace, the position in the trace at which the run began.
    trace_from_ms: [Option<u64>; 2],
    /// It is absent if each client is at a point of its own, since no one stretch then describes the run.
    trace_length_ms: [Option<u64>; 2],
    /// For each direction, when its competing flows start, counted from the beginning of the recording.
    flow_starts_s: [Vec<f64>; 2],
    seconds: f64,
    ways: [Way; 2],
    pub(crate) samples: Vec<LinkSample>,
}

impl Recording {
    /// An empty recording of a run that begins at this moment of the traces. `measured_for` is the time since the link's
    /// first measurement began, from which competing flows count their starts, or `None` before that.
    pub(super) fn new(
        shapes: &Shapes,
        windows: [Windows; 2],
        trace_moment_ms: u64,
        measured_for: Option<Duration>,
    ) -> Self {
        let mut parts = [&shapes.up, &shapes.down].map(Parts::of);
        if let Some(handover) = &shapes.handover {
            // A run with a handover reports a capacity only if the paths before and after it both have a bottleneck.
            parts[0].has_bottleneck &= handover.next.up.has_bottleneck();
            parts[1].has_bottleneck &= handover.next.down.has_bottleneck();
        }

        let start_s = |flow: &Competitor| match (flow.start, measured_for) {
            (None, _) => 0.0,
            (Some(start), Some(elapsed)) => start.saturating_sub(elapsed).as_secs_f64(),
            (Some(_), None) => f64::INFINITY,
        };
        let shapes = [&shapes.up, &shapes.down];
        Self {
            trace_length_ms: shapes.map(|shape| shape.trace_length_ms().filter(|_| !shape.is_per_client)),
            flow_starts_s: shapes.map(|shape| shape.competitors.iter().map(start_s).collect()),
            parts,
            windows,
            trace_from_ms: shapes.map(|shape| shape.trace_ms(trace_moment_ms)),
            seconds: 0.0,
            ways: Default::default(),
            samples: Vec::new(),
        }
    }

    fn figures_of(&self, ways: &[Way; 2], seconds: f64) -> Vec<(Figure, f64)> {
        let mut figures = Vec::new();
        for (at, (way, parts)) in ways.iter().zip(self.parts).enumerate() {
            figures.extend(way.values(seconds, parts, &DIRECTIONS[at]));

            let flows_bytes = &way.link.competing_bytes[at * COMPETITORS_MAX..][..parts.competitors];
            let rates = flows_bytes.iter().map(|bytes| kbit_per_s(*bytes as f64, seconds));
            figures.extend(
                (1..)
                    .zip(rates)
                    .map(|(number, rate)| (DIRECTIONS[at].flow.of(number), rate)),
            );
        }
        figures.retain(|(_, value)| value.is_finite());
        figures
    }

    /// Returns the link's figures by name, over the whole recording.
    pub(crate) fn figures(&self) -> Vec<(Figure, f64)> {
        let mut figures = self.figures_of(&self.ways, self.seconds);
        for (at, (way, of)) in self.ways.iter().zip(&DIRECTIONS).enumerate() {
            let limits = [
                of.stream_window,
                of.connection_window,
                of.send_window,
                of.receive_window_wait,
                of.send_buffer_wait,
                of.socket_drops,
            ];
            let limits = limits.into_iter().zip(way.limits(self.seconds, self.windows[at]));
            figures.extend(limits.filter(|(_, percent)| percent.is_normal()));

            let trace = [
                (of.trace_from, self.trace_from_ms[at]),
                (of.trace_length, self.trace_length_ms[at]),
            ];
            figures.extend(
                trace
                    .into_iter()
                    .filter_map(|(figure, ms)| Some((figure, ms? as f64 / 1e3))),
            );
        }
        figures
    }

    /// Joins the recordings of a row's runs, without their samples. `None` unless they replayed different stretches of a
    /// trace.
    pub(crate) fn pooled(runs: &[&Self]) -> Option<Self> {
        let first = runs.first()?;
        if runs.iter().all(|run| run.trace_from_ms == first.trace_from_ms) {
            return None;
        }

        let mut all = Self {
            seconds: 0.0,
            ways: Default::default(),
            samples: Vec::new(),
            flow_starts_s: Default::default(),
            ..**first
        };
        for run in runs {
            all.add(&run.ways, run.seconds);
        }
        Some(all)
    }

    /// What the link has counted in the interval that follows those added so far.
    fn next_interval(&self, counts: [Counts; 2]) -> [Way; 2] {
        let mut ways = counts.map(|link| Way {
            link,
            ..Way::default()
        });
        for (way, starts_s) in ways.iter_mut().zip(&self.flow_starts_s) {
            way.contested = Contested {
                flows: starts_s
                    .iter()
                    .filter(|start_s| **start_s <= self.seconds)
                    .count(),
                own_bytes: way.link.carried_bytes,
                competing_bytes: way.link.competing_bytes.iter().sum(),
            };
        }
        ways
    }

    fn add(&mut self, ways: &[Way; 2], seconds: f64) {
        self.seconds += seconds;
        for (sum, way) in self.ways.iter_mut().zip(ways) {
            sum.add(way);
        }
    }

    /// Puts the samples of the warm-up, `ramp`, before this recording's. They are shifted to times up to 0, and appear
    /// only in the time series, not in the totals.
    fn prepend(&mut self, mut ramp: Self) {
        for at_s in ramp
            .samples
            .iter_mut()
            .filter_map(|sample| sample.get_mut("at_s"))
        {
            *at_s -= ramp.seconds;
        }
        self.samples.splice(..0, ramp.samples);
    }

    /// Adds a later window of the same run.
    pub(crate) fn append(&mut self, mut later: Self) {
        for at_s in later
            .samples
            .iter_mut()
            .filter_map(|sample| sample.get_mut("at_s"))
        {
            *at_s += self.seconds;
        }
        self.samples.append(&mut later.samples);
        self.add(&later.ways, later.seconds);
    }
}

/// The thread that samples a link. It ends when this value is dropped.
pub(crate) struct Recorder {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Recording>,
    /// The recording of the warm-up before the measurement. [`Self::finish`] puts its samples first.
    pub(super) ramp: Option<Recording>,
}

impl Recorder {
    /// Takes a sample at each `interval`, for at most `length`. `counts` returns the link's counts since its last call.
    /// `senders` returns the state of the connections that send in one direction: 0 is up, and 1 is down.
    /// `overflows` returns how many packets of each direction the receiving sockets have dropped so far.
    pub(super) fn start(
        mut recording: Recording,
        [interval, length]: [Duration; 2],
        counts: impl Fn() -> [Counts; 2] + Send + 'static,
        senders: impl Fn(usize) -> Vec<(Id, Sender)> + Send + 'static,
        overflows: impl Fn() -> [u64; 2] + Send + 'static,
    ) -> Self {
        // Discard what the link has counted before this window.
        counts();

        let began = Instant::now();
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            // The senders' counters are totals, so each sample subtracts those that are known from the one before.
            let mut known = [0, 1].map(|way| Known::all(senders(way)));
            let earlier_overflows = overflows();
            let mut at = Duration::ZERO;
            let mut is_open = true;
            while is_open && at < length {
                let wait = (at + interval).min(length).saturating_sub(began.elapsed());
                is_open = stopped.recv_timeout(wait) == Err(RecvTimeoutError::Timeout);
                let mut ways = recording.next_interval(counts());

                let before = std::mem::replace(&mut at, began.elapsed());
                let seconds = (at - before).as_secs_f64();
                for (way, known) in known.iter_mut().enumerate() {
                    ways[way].add_senders(senders(way), known, seconds);
                }
                recording.add(&ways, seconds);

                // The last interval may be short, and its rates would be noise. Below half the usual length it counts
                // towards the totals, but gives no sample.
                if at - before >= interval / 2 {
                    // `recording.seconds` is the sum of the intervals so far, and so the end of this one.
                    let mut sample = figure::by_key(recording.figures_of(&ways, seconds));
                    sample.insert("at_s".into(), recording.seconds);
                    recording.samples.push(sample);
                }
            }

            for (way, total) in overflows().into_iter().enumerate() {
                recording.ways[way].overflows = total.saturating_sub(earlier_overflows[way]);
            }
            recording
        });
        Self {
            stop,
            thread,
            ramp: None,
        }
    }

    /// Takes the last sample, and returns the recording.
    pub(crate) fn finish(self) -> Recording {
        drop(self.stop);
        let mut recording = self
            .thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if let Some(ramp) = self.ramp {
            recording.prepend(ramp);
        }
        recording
    }
}

#[cfg(test)]
mod tests {
    use super::super::shape::tests::parse;
    use super::*;

    #[test]
    fn the_limits_are_those_of_the_busiest_connection() {
        let windows = Windows {
            stream_bytes: 1e6,
            connection_bytes: 4e6,
            send_bytes: 2e6,
        };
        let sender = |sent, send_buffer_wait_us| Sender {
            sent,
            rtt_us: 500_000,
            send_buffer_wait_us,
            ..Sender::default()
        };
        let limits = |senders| {
            let mut way = Way::default();
            way.link.carried_bytes = 4_000_000;
            way.link.packets = 4000;
            way.overflows = 1000;
            way.add_senders(senders, &mut HashMap::new(), 2.0);
            way.limits(2.0, windows)
        };

        let quic = vec![(Id::Quic(1), sender(3000, 0)), (Id::Quic(2), sender(1000, 0))];
        assert_eq!(limits(quic), [75.0, 18.75, 37.5, 0.0, 0.0, 25.0]);
        let tcp = vec![
            (Id::Tcp(1), sender(3000, 1_000_000)),
            (Id::Tcp(2), sender(1000, 500_000)),
        ];
        assert_eq!(limits(tcp), [0.0, 0.0, 0.0, 0.0, 50.0, 25.0]);
    }

    #[test]
    fn the_share_counts_only_the_time_since_the_last_flow_started() {
        let link = parse("down.rate=1000,compete=tcp@2+tcp@99").expect("a link");
        let mut recording = Recording::new(&link, Default::default(), 0, Some(Duration::ZERO));
        for (own_bytes, competing_bytes) in [(1000, 0), (1000, 0), (500, 500), (500, 500)] {
            let mut down = Counts {
                carried_bytes: own_bytes,
                ..Counts::default()
            };
            down.competing_bytes[COMPETITORS_MAX] = competing_bytes;
            let ways = recording.next_interval([Counts::default(), down]);
            recording.add(&ways, 1.0);
        }
        assert!(recording.figures().contains(&(DIRECTIONS[1].share, 50.0)));
    }

    #[test]
    fn the_window_is_a_mean_over_time_without_idle_connections() {
        let sender = |id, sent, window_kib: u64| {
            let state = Sender {
                sent,
                window_bytes: window_kib << 10,
                ..Sender::default()
            };
            (Id::Tcp(id), state)
        };
        let idle = sender(1, 50, 999);
        let mut known = Known::all(vec![idle]);
        let mut recording = Recording::new(&parse("delay=1").expect("a link"), Default::default(), 0, None);

        // In the last interval, the sender waits for a timeout.
        for (sent, window_kib, seconds) in [(900, 90, 1.0), (980, 8, 1.0), (980, 1, 2.0)] {
            recording.ways[0].add_senders(vec![idle, sender(2, sent, window_kib)], &mut known, seconds);
        }
        assert!(recording.figures().contains(&(DIRECTIONS[0].window, 25.0)));
    }
}
