//! The Prometheus text format, for the relay's `/metrics`. Every value already lives in an atomic of its owner, so a
//! metrics library would only add a second registry.
//!
//! Metrics are written as a table. Each row has a metric's kind, its name, its samples, and one line of help:
//!
//! ```
//! use drover_common::prometheus::{Page, by, counter, gauge};
//!
//! let open: u64 = 3;
//! let bytes = [("in", 20), ("out", 50)];
//! let mut page = Page::default();
//! page.add([
//!     gauge("drover_sockets", open, "Open sockets."),
//!     counter("drover_bytes_total", by("direction", bytes), "Bytes read and written."),
//! ]);
//! assert!(page.0.ends_with("drover_bytes_total{direction=\"out\"} 50\n"));
//! ```

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// The format's media type.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A page of metrics being written. Holds the text so far.
#[derive(Debug, Default)]
pub struct Page(pub String);

impl Page {
    /// Appends metrics, in their order.
    pub fn add(&mut self, metrics: impl IntoIterator<Item = Metric>) {
        self.0.extend(metrics.into_iter().map(|metric| metric.text));
    }
}

/// One row of a table: a metric with all its samples.
#[must_use]
pub struct Metric {
    text: String,
}

impl Metric {
    fn new(kind: &str, name: &str, samples: Samples, help: &str) -> Self {
        let mut text = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        for line in samples.lines {
            let _ = writeln!(text, "{name}{line}");
        }
        Self { text }
    }
}

/// A metric that only ever rises.
pub fn counter(name: &str, samples: impl Into<Samples>, help: &str) -> Metric {
    Metric::new("counter", name, samples.into(), help)
}

/// A metric that rises and falls.
pub fn gauge(name: &str, samples: impl Into<Samples>, help: &str) -> Metric {
    Metric::new("gauge", name, samples.into(), help)
}

/// A metric whose samples are those of one [`Histogram`] or more.
pub fn histogram(name: &str, samples: impl Into<Samples>, help: &str) -> Metric {
    Metric::new("histogram", name, samples.into(), help)
}

/// The samples of a metric. A number, a flag or a [`Histogram`] converts to samples without labels.
#[derive(Debug, Default)]
pub struct Samples {
    /// What follows the metric's name on the line of each sample.
    lines: Vec<String>,
}

/// Samples with one label: one for each of the label's values.
pub fn by<'a>(label: &str, counts: impl IntoIterator<Item = (&'a str, u64)>) -> Samples {
    let mut samples = Samples::default();
    for (value, count) in counts {
        samples.push(&[(label, value)], count as f64);
    }
    samples
}

impl Samples {
    /// One sample. Each of its labels is a name and a value.
    pub fn one(labels: &[(&str, &str)], value: f64) -> Self {
        let mut samples = Self::default();
        samples.push(labels, value);
        samples
    }

    /// Adds one sample. Each of its labels is a name and a value.
    pub fn push(&mut self, labels: &[(&str, &str)], value: f64) {
        self.push_with_suffix("", labels, value);
    }

    /// Adds the samples of one histogram.
    pub fn push_histogram(&mut self, labels: &[(&str, &str)], histogram: &Histogram) {
        for (bound, count) in &histogram.buckets {
            let bound = bound.to_string().replace("inf", "+Inf");
            self.push_with_suffix("_bucket", &[labels, &[("le", &bound)]].concat(), *count as f64);
        }

        let count = histogram.buckets.last().map_or(0, |(_, count)| *count);
        self.push_with_suffix("_sum", labels, histogram.sum);
        self.push_with_suffix("_count", labels, count as f64);
    }

    fn push_with_suffix(&mut self, suffix: &str, labels: &[(&str, &str)], value: f64) {
        if labels.is_empty() {
            self.lines.push(format!("{suffix} {value}"));
            return;
        }

        let pairs = labels
            .iter()
            .map(|(label, value)| format!("{label}=\"{}\"", escaped(value)));
        let labels = Vec::from_iter(pairs).join(",");
        self.lines.push(format!("{suffix}{{{labels}}} {value}"));
    }
}

impl From<f64> for Samples {
    fn from(value: f64) -> Self {
        Self::one(&[], value)
    }
}

impl From<u64> for Samples {
    fn from(value: u64) -> Self {
        Self::from(value as f64)
    }
}

impl From<usize> for Samples {
    fn from(value: usize) -> Self {
        Self::from(value as f64)
    }
}

impl From<bool> for Samples {
    fn from(value: bool) -> Self {
        Self::from(f64::from(value))
    }
}

impl From<Histogram> for Samples {
    fn from(histogram: Histogram) -> Self {
        let mut samples = Self::default();
        samples.push_histogram(&[], &histogram);
        samples
    }
}

/// The distribution of a measured value.
#[derive(Clone, Debug)]
pub struct Histogram {
    /// Upper bounds with cumulative counts. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
    /// The sum of all values.
    pub sum: f64,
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

    /// The durations so far, in seconds.
    pub fn read(&self) -> Histogram {
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::INFINITY]);
        let buckets = bounds.zip(&self.counts).scan(0, |sum, (bound, count)| {
            *sum += count.load(Relaxed);
            Some((bound, *sum))
        });
        Histogram {
            buckets: buckets.collect(),
            sum: self.sum_us.load(Relaxed) as f64 / 1e6,
        }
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
        let sizes = Histogram {
            buckets: vec![(0.25, 1), (f64::INFINITY, 3)],
            sum: 7.5,
        };
        let mut page = Page::default();
        page.add([
            counter("x_total", by("kind", [("a", 1), ("b\"\\\n", 2)]), "Things."),
            gauge("y", 0.5, "A half."),
            histogram("z", sizes, "Sizes."),
        ]);

        let expected = r#"# HELP x_total Things.
# TYPE x_total counter
x_total{kind="a"} 1
x_total{kind="b\"\\\n"} 2
# HELP y A half.
# TYPE y gauge
y 0.5
# HELP z Sizes.
# TYPE z histogram
z_bucket{le="0.25"} 1
z_bucket{le="+Inf"} 3
z_sum 7.5
z_count 3
"#;
        assert_eq!(page.0, expected);
    }
}
