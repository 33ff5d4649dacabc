//! The parameters of the emulated link, as `--link` states them.

pub(crate) mod handover;
pub(crate) mod steps;
mod trace;

use self::Field::{Fixed, Stepped};
use self::handover::Handover;
use self::steps::Steps;
use crate::base::error::Error;
use std::sync::Arc;
use std::time::Duration;

/// The most competing flows in one direction. Each has a port, a figure and a colour of its own.
pub(crate) const COMPETITORS_MAX: usize = 8;
/// The latest start of a competing flow: a day.
const START_S_MAX: f64 = 86_400.0;

/// The round trips in which slow start fills a path.
const SLOW_START_ROUND_TRIPS: f64 = 8.0;
/// The longest queue that slow start is given time to fill, in round trips of the empty path.
const FILLED_QUEUE_ROUND_TRIPS_MAX: f64 = 5.0;
/// The losses after which a congestion window no longer shows the overshoot of slow start.
const SETTLING_LOSSES: f64 = 5.0;
/// The longest wait for those losses, however rare they are.
const SETTLING_LOSSES_MS_MAX: f64 = 20_000.0;

/// A link parameter whose value is a number.
struct NumericParameter {
    name: &'static str,
    unit: &'static str,
    min: f64,
    max: f64,
    field: Field,
}

/// Selects the field that a parameter sets.
#[derive(Clone, Copy)]
enum Field {
    Fixed(fn(&mut Shape) -> &mut f64),
    /// The parameter may change during a measurement.
    Stepped(fn(&mut Shape) -> &mut Steps),
}

const fn numeric(
    name: &'static str,
    unit: &'static str,
    min: f64,
    max: f64,
    field: Field,
) -> NumericParameter {
    NumericParameter {
        name,
        unit,
        min,
        max,
        field,
    }
}

const NUMBERS: [NumericParameter; 13] = [
    numeric("delay", "ms", 0.0, 10_000.0, Stepped(|it| &mut it.delay_ms)),
    numeric("reorder", "ms", 0.0, 10_000.0, Fixed(|it| &mut it.reorder_ms)),
    numeric("jitter", "ms", 0.0, 10_000.0, Fixed(|it| &mut it.jitter_ms)),
    numeric("loss", "%", 0.0, 100.0, Stepped(|it| &mut it.loss_percent)),
    numeric("burst", "packets", 1.0, 1e6, Fixed(|it| &mut it.burst_packets)),
    numeric("bad-loss", "%", 0.0, 100.0, Fixed(|it| &mut it.bad_percent)),
    numeric("good-loss", "%", 0.0, 100.0, Fixed(|it| &mut it.good_percent)),
    numeric("outage", "ms", 0.0, 3.6e6, Fixed(|it| &mut it.outage_ms)),
    numeric("pause", "ms", 0.0, 10_000.0, Fixed(|it| &mut it.pause_ms)),
    numeric("period", "ms", 1.0, 3.6e6, Fixed(|it| &mut it.period_ms)),
    numeric("queue", "KiB", 2.0, 65_536.0, Fixed(|it| &mut it.queue_kib)),
    numeric("policer", "KiB", 2.0, 65_536.0, Fixed(|it| &mut it.policer_kib)),
    numeric("rate", "kbit/s", 0.0, 1e8, Stepped(|it| &mut it.rate_kbit)),
];

impl NumericParameter {
    /// Parses one value, which may end in its unit.
    fn parse(&self, text: &str) -> Result<f64, String> {
        let Self { unit, min, max, .. } = self;
        let number = text.strip_suffix(unit).unwrap_or(text).trim().parse().ok();
        number
            .filter(|number| (*min..=*max).contains(number))
            .ok_or_else(|| format!("a number from {min} to {max} expected, in {unit}"))
    }
}

/// One direction of a link.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Shape {
    pub(crate) delay_ms: Steps,
    /// Each packet's delay varies at random by up to this much either way, which reorders packets.
    pub(super) reorder_ms: f64,
    /// As `reorder_ms`, but a packet waits for the earlier ones of its connection.
    pub(super) jitter_ms: f64,
    /// The mean percentage of packets that are lost. With `burst_packets`, it is the mean over the good and the bad
    /// state.
    pub(super) loss_percent: Steps,
    /// The mean number of packets for which a connection stays in the bad state of the Gilbert-Elliott loss model. With
    /// 0 there are no states, and losses are independent.
    pub(super) burst_packets: f64,
    /// The percentage of packets that are lost in the bad state of the Gilbert-Elliott model.
    pub(super) bad_percent: f64,
    /// The percentage of packets that are lost in the good state of the Gilbert-Elliott model.
    pub(super) good_percent: f64,
    /// The length of an outage, during which every packet is lost. There is one at the end of each `period_ms`.
    pub(super) outage_ms: f64,
    /// The length of a pause, during which packets wait. There is one at the end of each `period_ms`.
    pub(super) pause_ms: f64,
    pub(super) period_ms: f64,
    /// The bottleneck's rate, or 0 for no limit.
    pub(super) rate_kbit: Steps,
    /// A bandwidth trace, which takes the place of a fixed rate: the times in ms at which 1500 bytes may leave. They
    /// ascend, and the last is above 0.
    pub(super) trace: Option<Arc<[u64]>>,
    pub(super) queue_kib: f64,
    /// The depth of the token bucket with which a policer enforces the rate, in place of the queue. It is 0 without a policer.
    pub(super) policer_kib: f64,
    /// Whether each client has a bottleneck of its own. Both directions agree on that.
    pub(crate) is_per_client: bool,
    /// Whether CoDel manages the queue. A full queue drops new packets either way.
    pub(super) has_codel: bool,
    /// Whether CoDel marks the packets that allow it, instead of dropping them.
    pub(super) has_ecn: bool,
    /// The flows that share the bottleneck.
    pub(crate) competitors: Vec<Competitor>,
}

/// A bulk transfer beside the measured connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Competitor {
    pub(crate) is_quic: bool,
    pub(crate) controller: Controller,
    /// When the flow starts, counted from the beginning of the measurement. `None` starts it with the link.
    pub(crate) start: Option<Duration>,
}

/// The congestion controllers that both the kernel and quinn have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Controller {
    Cubic,
    NewReno,
    Bbr,
}

impl Competitor {
    /// Parses `none`, or flows that are joined by `+`.
    fn parse_all(value: &str) -> Result<Vec<Self>, String> {
        let flows = value
            .split('+')
            .filter_map(|flow| Self::parse(flow.trim()).transpose());
        let flows: Vec<Self> = flows.collect::<Result<_, _>>()?;
        if flows.len() > COMPETITORS_MAX {
            return Err(format!("a direction takes at most {COMPETITORS_MAX} flows"));
        }
        Ok(flows)
    }

    /// Parses `none`, or `tcp` or `quic` with an optional `:CONTROLLER` and an optional `@SECONDS`.
    fn parse(value: &str) -> Result<Option<Self>, &'static str> {
        let (value, start) = match value.split_once('@') {
            Some((flow, start)) => (flow, Some(parse_start(start)?)),
            None => (value, None),
        };
        let (protocol, controller) = value.split_once(':').unwrap_or((value, "cubic"));
        let controller = match controller {
            "cubic" => Controller::Cubic,
            "new_reno" => Controller::NewReno,
            "bbr" => Controller::Bbr,
            _ => return Err("the controller has to be cubic, new_reno or bbr"),
        };
        match protocol {
            "none" => Ok(None),
            "tcp" | "quic" => Ok(Some(Self {
                is_quic: protocol == "quic",
                controller,
                start,
            })),
            _ => Err("none, tcp or quic expected, or one with its controller such as tcp:bbr"),
        }
    }
}

fn parse_start(text: &str) -> Result<Duration, &'static str> {
    match text.strip_suffix('s').unwrap_or(text).parse() {
        Ok(seconds @ 0.0..=START_S_MAX) => Ok(Duration::from_secs_f64(f64::abs(seconds))),
        _ => Err("a start in seconds expected after @, as in tcp@2.5, and at most a day"),
    }
}

/// Both directions of a link.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Shapes {
    /// The direction towards the relay.
    pub(crate) up: Shape,
    pub(crate) down: Shape,
    /// The kernel's name for TCP's congestion controller, if `--link tcp=NAME` gives one.
    pub(super) tcp: Option<String>,
    pub(crate) handover: Option<Box<Handover>>,
    /// If it is set, only so many participants at the end of each call meet more than the delay.
    pub(crate) only: Option<usize>,
}

impl Shapes {
    /// Parses `NAME=VALUE` pairs. A later one overrides an earlier one.
    pub(crate) fn parse(pairs: &[String]) -> Result<Self, Error> {
        let (of_handover, of_path): (Vec<_>, Vec<_>) =
            pairs.iter().cloned().partition(|pair| Handover::takes(pair));
        let mut shapes = Self::parse_path(&of_path)?;
        shapes.handover = Handover::parse(&of_handover, &of_path)?.map(Box::new);
        Ok(shapes)
    }

    /// Parses the pairs that describe a single path.
    fn parse_path(pairs: &[String]) -> Result<Self, Error> {
        // By default a direction has no delay, no loss and no limit on its rate. `bad_percent` and `good_percent`, the
        // loss in the two states of the burst model, apply only with `burst`, and `period_ms` only with `outage`
        // or `pause`.
        let clean = Shape {
            delay_ms: Steps::default(),
            reorder_ms: 0.0,
            jitter_ms: 0.0,
            loss_percent: Steps::default(),
            burst_packets: 0.0,
            bad_percent: 100.0,
            good_percent: 0.0,
            outage_ms: 0.0,
            pause_ms: 0.0,
            period_ms: 2000.0,
            rate_kbit: Steps::default(),
            trace: None,
            queue_kib: 64.0,
            policer_kib: 0.0,
            is_per_client: false,
            has_codel: false,
            has_ecn: true,
            competitors: Vec::new(),
        };
        let mut up = clean.clone();
        let mut down = clean;
        let mut tcp = None;
        let mut only = None;

        for pair in pairs {
            let refuse = |why: &str| Error::Usage(format!("link parameter {pair}: {why}"));
            let (name, value) = pair
                .split_once('=')
                .ok_or_else(|| refuse("NAME=VALUE expected"))?;
            let name = name.trim();
            let value = value.trim();

            if name == "tcp" {
                let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
                if value.is_empty() || !value.bytes().all(is_name_byte) {
                    return Err(refuse("the kernel's name of a congestion controller expected"));
                }
                tcp = Some(value.to_owned());
                continue;
            }

            if name == "only" {
                let count = value.parse().ok().filter(|count| *count > 0);
                only =
                    Some(count.ok_or_else(|| refuse("a number of participants expected, and at least 1"))?);
                continue;
            }

            let (name, shapes) = match name.split_once('.') {
                Some((_, "each" | "only")) => return Err(refuse("it applies to both directions")),
                Some(("up", name)) => (name, vec![&mut up]),
                Some(("down", name)) => (name, vec![&mut down]),
                _ => (name, vec![&mut up, &mut down]),
            };
            for shape in shapes {
                match name {
                    "trace" => shape.trace = Some(trace::read(value)?),
                    "each" if matches!(value, "on" | "off") => shape.is_per_client = value == "on",
                    "compete" => {
                        shape.competitors = Competitor::parse_all(value).map_err(|why| refuse(&why))?
                    }
                    "aqm" if matches!(value, "codel" | "none") => shape.has_codel = value == "codel",
                    "aqm" => return Err(refuse("codel or none expected")),
                    "ecn" if matches!(value, "on" | "off") => shape.has_ecn = value == "on",
                    "ecn" | "each" => return Err(refuse("on or off expected")),
                    _ => shape.set(name, value).map_err(|why| refuse(&why))?,
                }
            }
        }

        let mut shapes = Self {
            up,
            down,
            tcp,
            handover: None,
            only,
        };
        // A bare `compete`, `aqm` or `policer` sets both directions, so it is refused only if neither can use it.
        let checked = shapes
            .remove_what_lacks_a_bottleneck()
            .and(shapes.check_each())
            .and(shapes.up.check())
            .and(shapes.down.check());
        checked.map_err(|why| Error::Usage(format!("link {}: {why}", pairs.join(","))))?;
        Ok(shapes)
    }

    /// Takes competing flows, CoDel and the policer out of a direction without a bottleneck, where a bulk transfer would only
    /// use up the CPU and no queue forms. Fails if one of them was asked for and neither direction keeps it.
    fn remove_what_lacks_a_bottleneck(&mut self) -> Result<(), &'static str> {
        let asks_for_competitors = self.has_competitors();
        let asks_for_codel = self.up.has_codel || self.down.has_codel;
        let asks_for_policer = self.up.has_policer() || self.down.has_policer();
        for shape in [&mut self.up, &mut self.down] {
            if !shape.has_bottleneck() {
                shape.competitors.clear();
                shape.has_codel = false;
                shape.policer_kib = 0.0;
            }
        }

        if asks_for_competitors && !self.has_competitors() {
            Err("compete needs a rate or a trace in its direction")
        } else if asks_for_codel && !self.up.has_codel && !self.down.has_codel {
            Err("aqm needs a rate or a trace in its direction")
        } else if asks_for_policer && !self.up.has_policer() && !self.down.has_policer() {
            Err("policer is the size of its bucket in KiB, and needs a rate in its direction")
        } else {
            Ok(())
        }
    }

    fn check_each(&self) -> Result<(), &'static str> {
        if !self.up.is_per_client {
            Ok(())
        } else if !self.up.has_bottleneck() && !self.down.has_bottleneck() {
            Err("each needs a rate or a trace")
        } else if self.has_competitors() {
            Err("compete needs one bottleneck to share, and each gives every client its own")
        } else {
            Ok(())
        }
    }

    /// When a parameter of either direction changes for the last time, if any changes.
    fn last_step_ns(&self) -> Option<u64> {
        [&self.up, &self.down]
            .into_iter()
            .flat_map(|shape| [&shape.rate_kbit, &shape.delay_ms, &shape.loss_percent])
            .filter_map(Steps::last_step_ns)
            .max()
    }

    /// The delay of both directions together before any step, without the queues.
    pub(super) fn first_round_trip_ms(&self) -> f64 {
        self.up.delay_ms.first + self.down.delay_ms.first
    }

    /// The highest delays of both directions together, without the queues.
    pub(super) fn longest_round_trip_ms(&self) -> f64 {
        self.up.delay_ms.highest() + self.down.delay_ms.highest()
    }

    /// The length of the longer bandwidth trace, or 0 without any.
    pub(super) fn trace_length_ms(&self) -> u64 {
        let longer = self.up.trace_length_ms().max(self.down.trace_length_ms());
        longer.unwrap_or(0)
    }

    /// How long a new connection takes to reach its steady state on this link.
    pub(crate) fn settling_time(&self) -> Duration {
        let round_trip_ms = self.first_round_trip_ms();
        let queue_ms = self.up.full_queue_ms().max(self.down.full_queue_ms());
        let queue_ms = queue_ms.min(FILLED_QUEUE_ROUND_TRIPS_MAX * round_trip_ms);
        let slow_start_ms = SLOW_START_ROUND_TRIPS * (round_trip_ms + queue_ms);

        // At a loss rate of p, Reno loses a packet every sqrt(2 / 3p) round trips. Either direction may carry the load.
        let losses_ms = [&self.up, &self.down]
            .into_iter()
            .map(|shape| shape.loss_percent.first / 100.0)
            .filter(|loss| *loss > 0.0)
            .map(|loss| SETTLING_LOSSES * round_trip_ms * (2.0 / (3.0 * loss)).sqrt())
            .fold(0.0, f64::max);
        Duration::from_secs_f64((slow_start_ms + losses_ms.min(SETTLING_LOSSES_MS_MAX)) / 1e3)
    }

    /// The most bytes that the link holds in one direction: its rate times the round trip, plus a full queue. With a
    /// handover, the path that holds more counts. A direction without a bottleneck has no rate, and is ignored.
    pub(super) fn held_bytes(&self) -> f64 {
        let round_trip_ms = self.longest_round_trip_ms();
        let next_bytes = self
            .handover
            .as_ref()
            .map_or(0.0, |handover| handover.next.held_bytes());
        [&self.up, &self.down]
            .into_iter()
            .filter(|shape| shape.has_bottleneck())
            .map(|shape| shape.bytes_per_ms() * round_trip_ms + shape.queue_kib * 1024.0)
            .fold(next_bytes, f64::max)
    }

    pub(crate) fn has_competitors(&self) -> bool {
        !self.up.competitors.is_empty() || !self.down.competitors.is_empty()
    }

    /// Whether the queue of either direction sets ECN marks.
    pub(super) fn marks_ecn(&self) -> bool {
        self.up.marks_ecn() || self.down.marks_ecn()
    }
}

impl Shape {
    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let Some(parameter) = NUMBERS.iter().find(|number| number.name == name) else {
            let names = NUMBERS.map(|number| number.name).join(", ");
            return Err(format!(
                "unknown; the link has {names}, trace, aqm, ecn, compete, each, only, tcp, handover, offline and migration"
            ));
        };
        match parameter.field {
            Stepped(field) => *field(self) = Steps::parse(value, |text| parameter.parse(text))?,
            Fixed(_) if value.contains('@') => return Err("only rate, delay and loss can change".into()),
            Fixed(field) => *field(self) = parameter.parse(value)?,
        }
        Ok(())
    }

    fn check(&self) -> Result<(), &'static str> {
        let has_states = self.burst_packets > 0.0;
        let possible_percent = self.good_percent..self.bad_percent;
        let is_loss_possible = self
            .loss_percent
            .values()
            .all(|loss| possible_percent.contains(&loss));
        let (enter_probability, _) = self.transitions(self.loss_percent.highest());

        if self.rate_kbit.highest() > 0.0 && self.rate_kbit.lowest() < 1.0 {
            Err("rate has to be at least 1 throughout, or 0 for no limit")
        } else if !has_states && (self.bad_percent, self.good_percent) != (100.0, 0.0) {
            Err("bad-loss and good-loss need burst")
        } else if has_states && !is_loss_possible {
            Err("with burst, loss has to be at least good-loss and below bad-loss")
        } else if has_states && enter_probability > 1.0 {
            Err("so much loss needs a longer burst")
        } else if self.outage_ms >= self.period_ms {
            Err("outage has to be shorter than period, which is 2000 ms by default")
        } else if self.pause_ms >= self.period_ms {
            Err("pause has to be shorter than period, which is 2000 ms by default")
        } else if self.jitter_ms > 0.0 && self.reorder_ms > 0.0 {
            Err("a direction takes either jitter or reorder")
        } else if self.rate_kbit.first > 0.0 && self.trace.is_some() {
            Err("a direction takes either rate or trace")
        } else if self.has_policer() && (self.has_codel || self.trace.is_some()) {
            Err("a policer has no queue, so its direction takes no aqm and no trace")
        } else {
            Ok(())
        }
    }

    pub(super) fn has_bottleneck(&self) -> bool {
        self.rate_kbit.first > 0.0 || self.trace.is_some()
    }

    pub(super) fn has_policer(&self) -> bool {
        self.policer_kib > 0.0
    }

    /// The mean rate of a trace, or the highest step of a rate.
    fn bytes_per_ms(&self) -> f64 {
        match self.trace.as_deref() {
            Some(times @ [.., last_ms]) => 1500.0 * times.len() as f64 / *last_ms as f64,
            _ => self.rate_kbit.highest() / 8.0,
        }
    }

    /// The wait in a full queue; 0 without a fixed rate, and with a policer.
    fn full_queue_ms(&self) -> f64 {
        if self.rate_kbit.first > 0.0 && !self.has_policer() {
            self.queue_kib * 1024.0 * 8.0 / self.rate_kbit.first
        } else {
            0.0
        }
    }

    /// Whether the queue sets ECN marks.
    pub(super) fn marks_ecn(&self) -> bool {
        self.has_codel && self.has_ecn
    }

    /// The length of the bandwidth trace. `None` if this direction has no trace.
    pub(super) fn trace_length_ms(&self) -> Option<u64> {
        self.trace.as_ref()?.last().copied()
    }

    /// The position in the bandwidth trace after it has been replayed for `moment_ms`, beginning again at each end.
    pub(super) fn trace_ms(&self, moment_ms: u64) -> Option<u64> {
        Some(moment_ms % self.trace_length_ms()?)
    }

    /// The fraction of packets that must be sent in the bad state of the Gilbert-Elliott model for the mean loss to be
    /// `loss_percent`.
    pub(super) fn bad_share(&self, loss_percent: f64) -> f64 {
        (loss_percent - self.good_percent) / (self.bad_percent - self.good_percent)
    }

    /// The probabilities of entering and of leaving the bad state, per packet: Gilbert-Elliott's p and r.
    pub(super) fn transitions(&self, loss_percent: f64) -> (f64, f64) {
        let share = self.bad_share(loss_percent);
        let leave = 1.0 / self.burst_packets;
        (leave * share / (1.0 - share), leave)
    }
}

/// The unit of a link parameter, if it is a number.
pub(crate) fn unit(name: &str) -> Option<&'static str> {
    if handover::TIMES.contains(&name) {
        return Some("ms");
    }

    let name = name.rsplit('.').next()?;
    let found = NUMBERS.iter().find(|number| number.name == name);
    found.map(|number| number.unit)
}

/// Puts a valid `NAME=VALUE` of `--link` in words for the report, such as `delay 20 ms then 50 ms from 10 s`.
pub(crate) fn describe(pair: &str) -> String {
    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
    let Some(unit) = unit(name) else {
        return format!("{name} {value}");
    };

    let amount = |text: &str| format!("{} {unit}", text.trim_end_matches(unit));
    let steps = steps::split(value).map(|step| match step.split_once('@') {
        Some((value, start)) => format!("{} from {} s", amount(value), start.trim_end_matches('s')),
        None => amount(step),
    });
    format!("{name} {}", Vec::from_iter(steps).join(" then "))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::link) fn parse(list: &str) -> Result<Shapes, String> {
        let pairs: Vec<String> = list.split(',').map(str::to_owned).collect();
        Shapes::parse(&pairs).map_err(|error| error.to_string())
    }

    /// Parses `trace=FILE,` followed by the parameters `more`, where FILE is a temporary file with this content.
    pub(in crate::link) fn with_trace(content: &str, more: &str) -> Result<Shapes, String> {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, content).expect("a write");
        parse(&format!("trace={},{more}", file.path().display()))
    }

    #[test]
    fn a_trace_that_is_no_list_of_packets_is_refused_with_the_format() {
        for text in [
            "time_ms,kbit_per_s\n0,5000\n100,5000\n250,5000\n",
            "time bandwidth\n1 5\n2 6\n4 7\n",
            "ms;Wert\n0;5000\n1000;800\n2000;5000\n",
            "time,bytes\n1,40000\n2,1500\n4,9000\n",
            "time,packets\n1,4\n2,1\n4,9\n",
            "kbit_per_s\n5000\n5000\n",
            "time_s\n1\n2\n",
            "time (us)\n1000\n2000\n",
            "0,5000\n100,5000\n",
            "0.5\n1.0\n",
        ] {
            let error = with_trace(text, "delay=1").expect_err(text);
            assert!(error.contains("Mahimahi"), "{text:?}: {error}");
        }

        for text in [
            "time (ms)\n1\n2\n",
            "Drive of 3 May\n1\n2\n",
            "No.,timestamp\n1,12\n2,24\n3,36\n",
            "time_ms,bytes,note\n12,1500,a\n24,1500,b\n36,1500,c\n",
            "time_ms,cell\n1,7\n1,7\n5,12\n",
            "count,time_ms\n1,1\n2,5\n3,9\n",
            "time_ms,total_bytes\n1,1500\n5,3000\n9,4500\n",
            "time_ms,speed_kmh\n1,50\n5,50\n6,51\n",
            "trace_12mbps\n2\n4\n",
        ] {
            with_trace(text, "delay=1").expect(text);
        }
    }

    #[test]
    fn a_direction_overrides_what_both_have() {
        let Shapes { up, down, .. } = parse("delay=20ms,loss=2%,down.delay=5,up.rate=100").expect("a link");
        assert_eq!(
            (up.delay_ms.first, up.loss_percent.first, up.rate_kbit.first),
            (20.0, 2.0, 100.0)
        );
        assert_eq!(
            (down.delay_ms.first, down.loss_percent.first, down.rate_kbit.first),
            (5.0, 2.0, 0.0)
        );
    }

    #[test]
    fn each_competing_flow_has_its_own_protocol_controller_and_start() {
        let Shapes { up, down, .. } = parse("down.rate=100,compete=tcp+quic:bbr@2.5").expect("a link");
        let flows = down
            .competitors
            .iter()
            .map(|flow| (flow.is_quic, flow.controller, flow.start));
        let late = Some(Duration::from_millis(2500));
        assert_eq!(
            Vec::from_iter(flows),
            [(false, Controller::Cubic, None), (true, Controller::Bbr, late)]
        );
        assert!(up.competitors.is_empty());
    }

    #[test]
    fn queues_and_rare_losses_lengthen_the_way_to_the_steady_state() {
        for (list, expected_ms) in [
            ("loss=1", 0),
            ("delay=50", 800),
            ("delay=50,up.rate=8192,queue=100", 1600),
            ("delay=50,down.loss=1", 4882),
            ("delay=50,loss=1e-9", 20_800),
        ] {
            assert_eq!(
                parse(list).expect(list).settling_time().as_millis(),
                expected_ms,
                "{list}"
            );
        }
    }

    #[test]
    fn the_report_tells_a_steps_value_from_its_time() {
        assert_eq!(describe("delay=20ms"), "delay 20 ms");
        assert_eq!(
            describe("up.delay=20+50ms@10s+5@12.5"),
            "up.delay 20 ms then 50 ms from 10 s then 5 ms from 12.5 s"
        );
    }

    #[test]
    fn wrong_parameters_are_refused_by_name() {
        for (list, said) in [
            ("dealy=3", "the link has delay"),
            ("delay", "NAME=VALUE"),
            ("delay=3s", "in ms"),
            ("loss=101", "0 to 100"),
            ("loss=NaN", "0 to 100"),
            ("rate=1e-30", "at least 1"),
            ("loss=60,burst=1", "longer burst"),
            ("loss=2,burst=3,good-loss=5", "good-loss"),
            ("loss=2,bad-loss=50", "need burst"),
            ("down.outage=2000", "period"),
            ("pause=2000", "period"),
            ("jitter=1,up.reorder=1", "either jitter or reorder"),
            ("next.delay=5", "needs handover"),
            ("handover=2s", "in ms"),
            ("handover=1,next.loss=101", "0 to 100"),
            ("handover=1,next.tcp=bbr", "cannot change"),
            ("handover=1,rate=100,compete=tcp", "either handover or compete"),
            ("tcp=a b", "congestion controller"),
            ("rate=100,compete=udp", "tcp or quic"),
            ("rate=100,compete=tcp:vegas", "new_reno or bbr"),
            ("down.rate=100,up.compete=tcp", "needs a rate"),
            ("rate=100,compete=tcp+", "tcp or quic"),
            ("rate=100,compete=tcp@-1", "start in seconds"),
            ("rate=100,compete=tcp@NaN", "start in seconds"),
            ("rate=100,compete=tcp@1e30", "start in seconds"),
            (
                "rate=100,compete=tcp+tcp+tcp+tcp+tcp+tcp+tcp+tcp+tcp",
                "at most 8",
            ),
            ("rate=100+200", "10+25@40"),
            ("rate=100@5", "10+25@40"),
            ("rate=100+200@5+300", "10+25@40"),
            ("rate=100+200@5+300@5", "later than the one before"),
            ("rate=100+0@5", "at least 1 throughout"),
            ("delay=10+20", "10+25@40"),
            ("delay=10+20000@5", "in ms"),
            ("loss=0+101@5", "0 to 100"),
            ("loss=1+60@5,burst=1", "longer burst"),
            ("loss=2+0@5,burst=3,good-loss=1", "good-loss"),
            ("jitter=1+2@5", "only rate, delay and loss"),
            ("handover=1,delay=10+20@5", "handover takes no"),
            ("each=on,loss=1", "each needs a rate"),
            ("rate=100,each=on,compete=tcp", "one bottleneck"),
            ("rate=100,down.each=on", "both directions"),
            ("only=0", "at least 1"),
            ("handover=1,only=1", "handover takes no"),
            ("handover=1,next.rate=100+200@5", "handover takes no"),
            ("rate=100,aqm=red", "codel or none"),
            ("rate=100,ecn=1", "on or off"),
            ("delay=5,aqm=codel", "aqm needs a rate"),
            ("up.rate=100,down.policer=16", "needs a rate"),
            ("rate=100,policer=16,aqm=codel", "no queue"),
        ] {
            let error = parse(list).expect_err(list);
            assert!(error.contains(said), "{list}: {error}");
        }
    }

    #[test]
    fn an_untidy_trace_reads_as_the_clean_one_and_a_wrong_line_is_named() {
        let clean = with_trace("1\n1\n4\n", "delay=0").expect("a trace");
        assert_eq!(clean.up.trace.as_deref(), Some(&[1, 1, 4][..]));
        for untidy in [
            "1\r\n1\r\n4",
            "\u{feff}time_ms\n\n1\n 1 \n\n4\n\n",
            "time;\n1;\n1;\n4;\n",
            "# LTE\n1,\n1,\n4,\n",
        ] {
            assert_eq!(with_trace(untidy, "delay=0").as_ref(), Ok(&clean), "{untidy:?}");
        }
        for (wrong, line) in [
            ("1\n\n5\n4\n", 4),
            ("1\nx\n3\n", 2),
            ("l2\n24\n", 1),
            ("1\n-2\n", 2),
            ("0\n0\n", 2),
            ("1\n1e15\n", 2),
        ] {
            let error = with_trace(wrong, "delay=0").expect_err(wrong);
            assert!(error.contains(&format!("line {line}:")), "{wrong:?}: {error}");
        }
        assert!(with_trace("", "delay=0").is_err() && with_trace("1\n", "rate=5").is_err());
    }
}
