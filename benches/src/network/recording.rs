//! What the link and its senders did during a measured window, as totals and as a time series.

use super::model::Counts;
use super::senders::{Id, Sender};
use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Figures by name, with `at_s` for the end of their interval.
pub(crate) type LinkSample = BTreeMap<String, f64>;

/// One direction during an interval.
#[derive(Clone, Debug, Default)]
struct Way {
    link: Counts,
    sent: u64,
    retransmitted: u64,
    /// Sums over the packets sent, so that an idle connection does not affect the means.
    rtt_us: f64,
    window_bytes: f64,
}

/// The names of a direction's figures, in the order of [`Way::values`].
macro_rules! names {
    ($($name:literal),*) => { [[$(concat!("up_", $name)),*], [$(concat!("down_", $name)),*]] };
}
const NAMES: [[&str; 12]; 2] = names!(
    "kbit_per_s",
    "capacity_kbit_per_s",
    "used_percent",
    "competing_kbit_per_s",
    "share_percent",
    "queue_p50_ms",
    "queue_p99_ms",
    "dropped_percent",
    "lost_percent",
    "retransmitted_percent",
    "rtt_ms",
    "window_kib"
);

impl Way {
    fn add(&mut self, other: &Self) {
        self.link.add(&other.link);
        self.sent += other.sent;
        self.retransmitted += other.retransmitted;
        self.rtt_us += other.rtt_us;
        self.window_bytes += other.window_bytes;
    }

    /// Adds what these senders did since their state in `known`.
    fn add_senders(&mut self, senders: Vec<(Id, Sender)>, known: &mut HashMap<Id, Sender>) {
        for (id, now) in senders {
            let before = known.insert(id, now).unwrap_or_default();
            let sent = now.sent.saturating_sub(before.sent);
            self.sent += sent;
            self.retransmitted += now.retransmitted.saturating_sub(before.retransmitted);
            self.rtt_us += now.rtt_us as f64 * sent as f64;
            self.window_bytes += now.window_bytes as f64 * sent as f64;
        }
    }

    /// A figure that does not apply is not finite.
    fn values(&self, seconds: f64, [has_bottleneck, has_competitor]: [bool; 2]) -> [f64; 12] {
        let (link, sent) = (&self.link, self.sent as f64);
        let (own, competing) = (link.carried_bytes as f64, link.competing_bytes as f64);
        let only = |applies: bool, value: f64| if applies { value } else { f64::NAN };
        let kbit_per_s = |bytes: f64| bytes * 8e-3 / seconds;
        let wait_ms = |quantile| {
            only(
                !link.waits_ns.is_empty(),
                link.waits_ns.value_at_quantile(quantile) as f64 / 1e6,
            )
        };
        [
            kbit_per_s(own),
            only(has_bottleneck, kbit_per_s(link.capacity_bytes)),
            100.0 * (own + competing) / link.capacity_bytes,
            only(has_competitor, kbit_per_s(competing)),
            only(has_competitor, 100.0 * own / (own + competing)),
            wait_ms(0.5),
            wait_ms(0.99),
            only(has_bottleneck, 100.0 * link.dropped as f64 / link.packets as f64),
            100.0 * link.lost as f64 / link.packets as f64,
            100.0 * self.retransmitted as f64 / sent,
            self.rtt_us / 1e3 / sent,
            self.window_bytes / 1024.0 / sent,
        ]
    }
}

/// Both directions during one or more windows.
#[derive(Debug, Default)]
pub(crate) struct Recording {
    /// For each direction, whether it has a bottleneck and whether it has a competing flow.
    has: [[bool; 2]; 2],
    /// For each direction with a trace, where in it the run began.
    trace_from_ms: [Option<u64>; 2],
    seconds: f64,
    ways: [Way; 2],
    pub(crate) samples: Vec<LinkSample>,
}

impl Recording {
    pub(super) fn new(has: [[bool; 2]; 2], trace_from_ms: [Option<u64>; 2]) -> Self {
        Self {
            has,
            trace_from_ms,
            ..Self::default()
        }
    }

    fn figures_of(&self, ways: &[Way; 2], seconds: f64) -> Vec<(&'static str, f64)> {
        let all = (0..2).flat_map(|way| {
            NAMES[way]
                .into_iter()
                .zip(ways[way].values(seconds, self.has[way]))
        });
        all.filter(|(_, value)| value.is_finite()).collect()
    }

    /// The figures of the whole time.
    pub(crate) fn figures(&self) -> Vec<(&'static str, f64)> {
        let mut figures = self.figures_of(&self.ways, self.seconds);
        let starts = ["up_trace_from_s", "down_trace_from_s"]
            .into_iter()
            .zip(self.trace_from_ms);
        figures.extend(starts.filter_map(|(name, ms)| Some((name, ms? as f64 / 1e3))));
        figures
    }

    fn add(&mut self, ways: &[Way; 2], seconds: f64) {
        self.seconds += seconds;
        self.ways.iter_mut().zip(ways).for_each(|(sum, way)| sum.add(way));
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
}

impl Recorder {
    /// Takes a sample at each `interval`, for at most `length`. `counts` returns those since its last call.
    pub(super) fn start(
        mut recording: Recording,
        [interval, length]: [Duration; 2],
        counts: impl Fn() -> [Counts; 2] + Send + 'static,
        senders: impl Fn(usize) -> Vec<(Id, Sender)> + Send + 'static,
    ) -> Self {
        counts();
        let (began, (stop, stopped)) = (Instant::now(), mpsc::channel());
        let thread = thread::spawn(move || {
            let mut known = [0, 1].map(|way| HashMap::from_iter(senders(way)));
            let (mut at, mut is_open) = (Duration::ZERO, true);
            while is_open && at < length {
                let wait = (at + interval).min(length).saturating_sub(began.elapsed());
                is_open = stopped.recv_timeout(wait) == Err(RecvTimeoutError::Timeout);
                let mut ways = counts().map(|link| Way {
                    link,
                    ..Way::default()
                });
                let before = std::mem::replace(&mut at, began.elapsed());
                for (way, known) in known.iter_mut().enumerate() {
                    ways[way].add_senders(senders(way), known);
                }
                let seconds = (at - before).as_secs_f64();
                recording.add(&ways, seconds);
                // Rates over a short remainder would be noise.
                if at - before >= interval / 2 {
                    let figures = recording
                        .figures_of(&ways, seconds)
                        .into_iter()
                        .chain([("at_s", recording.seconds)]);
                    let sample = figures.map(|(name, value)| (name.to_owned(), value)).collect();
                    recording.samples.push(sample);
                }
            }
            recording
        });
        Self { stop, thread }
    }

    /// Takes the last sample.
    pub(crate) fn finish(self) -> Recording {
        drop(self.stop);
        self.thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
