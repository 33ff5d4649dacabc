//! The Prometheus text format, for the relay's `/metrics`. Every value already lives in an atomic of its owner, so a
//! metrics library would only add a second registry.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The format's media type.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A page of metrics being written. Holds the text so far.
#[derive(Debug, Default)]
pub struct Page(pub String);

impl Page {
    /// Starts a metric family. `kind` is `counter`, `gauge` or `histogram`; `help` is one line.
    pub fn family(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    /// Adds one sample to the current family. Label values are escaped.
    pub fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let labels: Vec<_> = labels
            .iter()
            .map(|(label, value)| format!("{label}=\"{}\"", escaped(value)))
            .collect();
        let labels = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", labels.join(","))
        };
        let _ = writeln!(self.0, "{name}{labels} {value}");
    }

    /// Adds one histogram to the current family. `buckets` holds upper bounds with cumulative counts, and its last bound
    /// is infinite.
    pub fn histogram(&mut self, name: &str, labels: &[(&str, &str)], buckets: &[(f64, u64)], sum: f64) {
        for (bound, count) in buckets {
            let bound = bound.to_string().replace("inf", "+Inf");
            self.sample(
                &format!("{name}_bucket"),
                &[labels, &[("le", &bound)]].concat(),
                *count as f64,
            );
        }
        let count = buckets.last().map_or(0, |(_, count)| *count);
        self.sample(&format!("{name}_sum"), labels, sum);
        self.sample(&format!("{name}_count"), labels, count as f64);
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.family(name, "gauge", help);
        self.sample(name, &[], value);
    }

    /// Adds a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: f64) {
        self.family(name, "counter", help);
        self.sample(name, &[], value);
    }

    /// Adds a family with one label, and a sample for each of the label's values.
    pub fn by<'a>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        label: &str,
        values: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        self.family(name, kind, help);
        for (of, value) in values {
            self.sample(name, &[(label, of)], value as f64);
        }
    }
}

/// The upper bounds of the buckets of [`Durations`], in microseconds: from a fast disk's sync to a database's timeout.
const BOUNDS_US: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 10_000_000,
];

/// A histogram of how long writes take, which any thread may add to.
#[derive(Debug, Default)]
pub struct Durations {
    counts: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Durations {
    /// Adds one duration.
    pub fn observe(&self, duration: Duration) {
        let us = duration.as_micros() as u64;
        self.counts[BOUNDS_US.partition_point(|bound| *bound < us)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(us, Relaxed);
    }

    /// The buckets and the sum for [`Page::histogram`], in seconds.
    pub fn read(&self) -> (Vec<(f64, u64)>, f64) {
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        let buckets = bounds.zip(&self.counts).scan(0, |sum, (bound, count)| {
            *sum += count.load(Relaxed);
            Some((bound, *sum))
        });
        (buckets.collect(), self.sum_us.load(Relaxed) as f64 / 1e6)
    }
}

fn escaped(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_written_in_the_text_format() {
        let mut page = Page::default();
        page.by(
            "x_total",
            "counter",
            "Things.",
            "kind",
            [("a", 1), ("b\"\\\n", 2)],
        );
        page.gauge("y", "A half.", 0.5);
        page.histogram("z", &[], &[(0.25, 1), (f64::INFINITY, 3)], 7.5);
        let expected = r#"# HELP x_total Things.
# TYPE x_total counter
x_total{kind="a"} 1
x_total{kind="b\"\\\n"} 2
# HELP y A half.
# TYPE y gauge
y 0.5
z_bucket{le="0.25"} 1
z_bucket{le="+Inf"} 3
z_sum 7.5
z_count 3
"#;
        assert_eq!(page.0, expected);
    }
}
