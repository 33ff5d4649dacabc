//! The store's counters and histograms.

use drover_common::prometheus::Page;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// A histogram whose bucket `n` counts the values up to `2^n`.
#[derive(Default)]
pub(crate) struct Histogram {
    buckets: [Counter; 25],
    sum: Counter,
}

impl Histogram {
    pub(crate) fn record(&self, value: u64) {
        let bucket = value.next_power_of_two().ilog2() as usize;
        self.buckets[bucket.min(self.buckets.len() - 1)].add(1);
        self.sum.add(value);
    }
}

/// The store's metrics. [`Metrics::render`] describes each of them.
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) batches: Counter,
    pub(crate) retries: Counter,
    pub(crate) timeouts: Counter,
    pub(crate) unknown: Counter,
    pub(crate) unconfirmed: Counter,
    pub(crate) stamps: Counter,
    pub(crate) errors: Counter,
    pub(crate) reconnects: Counter,
    pub(crate) batch_rows: Histogram,
    pub(crate) read_us: Histogram,
    pub(crate) write_us: Histogram,
    pub(crate) conditional_us: Histogram,
}

impl Metrics {
    pub(crate) fn render(&self) -> Page {
        let mut page = Page::default();
        for (name, counter, help) in [
            ("batches", &self.batches, "Batches of records written."),
            ("retries", &self.retries, "Idempotent requests sent again."),
            ("timeouts", &self.timeouts, "Requests that timed out."),
            (
                "unknown_outcomes",
                &self.unknown,
                "Writes that failed and may have been applied.",
            ),
            (
                "unconfirmed",
                &self.unconfirmed,
                "Requests after which the node could not confirm that it still served the realm.",
            ),
            (
                "stamps",
                &self.stamps,
                "Streams and partitions that an owner closed to earlier writes.",
            ),
            ("errors", &self.errors, "Requests that failed."),
            (
                "reconnects",
                &self.reconnects,
                "Sessions replaced after an outage, or after many requests without an answer.",
            ),
        ] {
            page.counter(
                &format!("weald_relay_scylla_{name}_total"),
                help,
                counter.get() as f64,
            );
        }

        // Each kind of histogram has the buckets to show, as exponents of two, and a divisor that converts its values
        // to the shown unit. Rows are shown from 1 to 512, and latencies from 256 µs to about 8 s.
        let rows = &(0..10, 1.0);
        let seconds = &(8..24, 1e6);
        for (name, histogram, (shown, unit), help) in [
            ("batch_rows", &self.batch_rows, rows, "Records per batch."),
            ("read_seconds", &self.read_us, seconds, "Latency of reads."),
            (
                "write_seconds",
                &self.write_us,
                seconds,
                "Latency of plain writes.",
            ),
            (
                "conditional_seconds",
                &self.conditional_us,
                seconds,
                "Latency of conditional writes.",
            ),
        ] {
            let mut buckets = Vec::new();
            let mut count = 0;
            for (n, bucket) in histogram.buckets.iter().enumerate() {
                count += bucket.get();
                if shown.contains(&n) {
                    buckets.push((f64::from(1 << n) / unit, count));
                }
            }
            buckets.push((f64::INFINITY, count));

            let name = format!("weald_relay_scylla_{name}");
            page.family(&name, "histogram", help);
            page.histogram(&name, &[], &buckets, histogram.sum.get() as f64 / unit);
        }
        page
    }
}
