//! A bottleneck's rate, which may change at given seconds of the measurement.

use crate::base::error::Error;
use crate::base::options::Options;

pub(super) const UNIT: &str = "kbit/s";
const KBIT_MAX: f64 = 1e8;

/// A rate in kbit/s, and the steps by which it changes. The default is no limit.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::link) struct Rate {
    /// The rate before the first step, or 0 for no limit.
    pub(in crate::link) first_kbit: f64,
    /// They ascend in time.
    steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    /// It counts from the beginning of the measurement.
    from_ns: u64,
    kbit: f64,
}

impl Rate {
    /// Parses a rate, followed by any number of `+KBIT@SECONDS`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        // A single number may have a plus sign too, as in `1e+3`.
        let mut parts = text.split(|sign| sign == '+' && text.contains('@'));
        let mut rate = Self {
            first_kbit: parse_kbit(parts.next().unwrap_or_default())?,
            steps: Vec::new(),
        };

        for part in parts {
            let Some((kbit, start)) = part.split_once('@') else {
                return Err(STEPS.into());
            };
            let step = Step {
                from_ns: super::parse_start(start.trim()).map_err(|_| STEPS)?.as_nanos() as u64,
                kbit: parse_kbit(kbit)?,
            };
            if step.from_ns <= rate.last_step_ns().unwrap_or(0) {
                return Err("each step has to begin later than the one before".into());
            }
            if rate.first_kbit == 0.0 || step.kbit == 0.0 {
                return Err("a rate that changes has to be at least 1 throughout".into());
            }
            rate.steps.push(step);
        }
        Ok(rate)
    }

    pub(in crate::link) fn last_step_ns(&self) -> Option<u64> {
        Some(self.steps.last()?.from_ns)
    }

    pub(super) fn highest_kbit(&self) -> f64 {
        let later = self.steps.iter().map(|step| step.kbit);
        later.fold(self.first_kbit, f64::max)
    }

    /// The rate at this time of the measurement.
    pub(in crate::link) fn kbit_at(&self, at_ns: u64) -> f64 {
        let step = self.steps.iter().rfind(|step| step.from_ns <= at_ns);
        step.map_or(self.first_kbit, |step| step.kbit)
    }

    /// The bytes that can pass between two times of the measurement.
    pub(in crate::link) fn bytes_between(&self, mut from_ns: u64, to_ns: u64) -> f64 {
        let mut bytes = 0.0;
        for end_ns in self.steps.iter().map(|step| step.from_ns).chain([to_ns]) {
            let end_ns = end_ns.clamp(from_ns, to_ns);
            bytes += (end_ns - from_ns) as f64 * self.kbit_at(from_ns) / 8e6;
            from_ns = end_ns;
        }
        bytes
    }
}

const STEPS: &str =
    "a rate that changes is written as 1000+2500@40+600@60, with the second at which each step begins";

fn parse_kbit(text: &str) -> Result<f64, String> {
    match text.strip_suffix(UNIT).unwrap_or(text).trim().parse() {
        Ok(kbit) if kbit > 0.0 && kbit < 1.0 => Err("rate has to be at least 1, or 0 for no limit".into()),
        Ok(kbit @ 0.0..=KBIT_MAX) => Ok(kbit),
        _ if text.contains(['+', '@']) => Err(STEPS.into()),
        _ => Err(format!("a number from 0 to {KBIT_MAX} expected, in {UNIT}")),
    }
}

/// Checks that the measurement lasts until the last step of the link's rates.
pub(crate) fn check_steps(args: &Options, shapes: &super::Shapes) -> Result<(), Error> {
    let is_timed = args.scenario.meaning("seconds").is_some();
    match shapes.last_step_ns().map(|ns| ns as f64 / 1e9) {
        Some(last_s) if is_timed && last_s >= args.seconds => Err(Error::Usage(format!(
            "--seconds has to be longer than {last_s}, where the link's rate changes for the last time"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_changes_at_its_steps() {
        const S: u64 = 1_000_000_000;
        let rate = Rate::parse("8+80kbit/s@2+800@3.5s").expect("a rate");
        assert_eq!(
            [0, 2 * S - 1, 2 * S, 99 * S].map(|ns| rate.kbit_at(ns)),
            [8.0, 8.0, 80.0, 800.0]
        );
        assert_eq!(rate.bytes_between(S, 4 * S), 1000.0 + 15_000.0 + 50_000.0);
        assert_eq!(rate.bytes_between(2 * S + S / 2, 3 * S), 5000.0);
        assert_eq!(Rate::parse("1e+3"), Rate::parse("1000"));
    }
}
