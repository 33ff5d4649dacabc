//! A parameter of the link that may change at given seconds of the measurement: its rate, its delay or its loss.

use crate::base::error::Error;
use crate::base::options::Options;
use std::ops::Range;

const NOTATION: &str =
    "a value that changes is written as 10+25@40+6@60, with the second at which each step begins";

/// A parameter's value, and the steps by which it changes. The default is 0 throughout.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Steps {
    /// The value before the first step, and outside a measurement.
    pub(crate) first: f64,
    /// They ascend in time.
    later: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Step {
    /// It counts from the beginning of the measurement.
    from_ns: u64,
    value: f64,
}

impl Steps {
    /// Parses a value, followed by any number of `+VALUE@SECONDS`. `number` parses each value.
    pub(super) fn parse(text: &str, number: impl Fn(&str) -> Result<f64, String>) -> Result<Self, String> {
        let value = |text: &str| match number(text) {
            Err(_) if text.contains(['+', '@']) => Err(NOTATION.to_owned()),
            parsed => parsed,
        };

        let mut parts = split(text);
        let mut steps = Self {
            first: value(parts.next().unwrap_or_default())?,
            later: Vec::new(),
        };

        for part in parts {
            let (text, start) = part.split_once('@').ok_or(NOTATION)?;
            let step = Step {
                from_ns: super::parse_start(start.trim()).map_err(|_| NOTATION)?.as_nanos() as u64,
                value: value(text)?,
            };
            if step.from_ns <= steps.last_step_ns().unwrap_or(0) {
                return Err("each step has to begin later than the one before".into());
            }
            steps.later.push(step);
        }
        Ok(steps)
    }

    pub(super) fn last_step_ns(&self) -> Option<u64> {
        Some(self.later.last()?.from_ns)
    }

    /// All values in their order.
    pub(super) fn values(&self) -> impl Iterator<Item = f64> {
        std::iter::once(self.first).chain(self.later.iter().map(|step| step.value))
    }

    pub(crate) fn lowest(&self) -> f64 {
        self.values().fold(self.first, f64::min)
    }

    pub(crate) fn highest(&self) -> f64 {
        self.values().fold(self.first, f64::max)
    }

    /// The value at this time of the measurement.
    pub(in crate::link) fn at(&self, at_ns: u64) -> f64 {
        let step = self.later.iter().rfind(|step| step.from_ns <= at_ns);
        step.map_or(self.first, |step| step.value)
    }

    /// The integral of the value over a time of the measurement, in its unit times ns.
    pub(in crate::link) fn integral(&self, time_ns: Range<u64>) -> f64 {
        let mut sum = 0.0;
        let mut from_ns = time_ns.start;
        for end_ns in self.later.iter().map(|step| step.from_ns).chain([time_ns.end]) {
            let end_ns = end_ns.clamp(from_ns, time_ns.end);
            sum += (end_ns - from_ns) as f64 * self.at(from_ns);
            from_ns = end_ns;
        }
        sum
    }
}

/// Splits a parameter's text into its first value and its steps.
pub(super) fn split(text: &str) -> impl Iterator<Item = &str> {
    // A single number may have a plus sign too, as in `1e+3`.
    text.split(move |sign| sign == '+' && text.contains('@'))
}

/// Checks that the measurement lasts until the link's last step.
pub(crate) fn check_steps(args: &Options, shapes: &super::Shapes) -> Result<(), Error> {
    let is_timed = args.scenario.meaning("seconds").is_some();
    match shapes.last_step_ns().map(|ns| ns as f64 / 1e9) {
        Some(last_s) if is_timed && last_s >= args.seconds => Err(Error::Usage(format!(
            "--seconds has to be longer than {last_s}, where the link changes for the last time"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::parse;
    use super::*;

    #[test]
    fn a_value_changes_at_its_steps() {
        const S: u64 = 1_000_000_000;
        let rate = parse("rate=8+80kbit/s@2+800@3.5s").expect("a link").up.rate_kbit;
        assert_eq!(
            [0, 2 * S - 1, 2 * S, 99 * S].map(|ns| rate.at(ns)),
            [8.0, 8.0, 80.0, 800.0]
        );
        assert_eq!(rate.integral(S..4 * S), (8.0 + 120.0 + 400.0) * 1e9);
        assert_eq!(rate.integral(2 * S + S / 2..3 * S), 40e9);
        assert_eq!(parse("rate=1e+3"), parse("rate=1000"));
    }

    #[test]
    fn a_run_has_to_reach_the_last_step_of_any_parameter() {
        let args = crate::base::options::tests::parse("media --spawn --seconds 5").expect("arguments");
        for name in ["rate", "up.delay", "down.loss"] {
            let check = |at_s| check_steps(&args, &parse(&format!("{name}=1+2@{at_s}")).expect(name));
            assert!(check(4).is_ok() && check(5).is_err(), "{name}");
        }
    }
}
