//! The store's counters and histograms.

use drover_storage::prometheus::Page;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, n: u64) {
        self.0.fetch_add(n, Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Bucket `n` counts the values up to `2^n`.
#[derive(Default)]
pub(super) struct Histogram {
    buckets: [Counter; 25],
    sum: Counter,
}

impl Histogram {
    pub(super) fn record(&self, value: u64) {
        let bucket = value.next_power_of_two().ilog2() as usize;
        self.buckets[bucket.min(self.buckets.len() - 1)].add(1);
        self.sum.add(value);
    }
}

/// [`Metrics::render`] describes each.
#[derive(Default)]
pub(super) struct Metrics {
    pub(super) batches: Counter,
    pub(super) retries: Counter,
    pub(super) timeouts: Counter,
    pub(super) unknown: Counter,
    pub(super) unconfirmed: Counter,
    pub(super) stamps: Counter,
    pub(super) errors: Counter,
    pub(super) reconnects: Counter,
    pub(super) batch_rows: Histogram,
    pub(super) read_us: Histogram,
    pub(super) write_us: Histogram,
    pub(super) conditional_us: Histogram,
}

impl Metrics {
    pub(super) fn render(&self) -> Page {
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
                "Sessions replaced after an outage.",
            ),
        ] {
            page.counter(
                &format!("weald_relay_scylla_{name}_total"),
                help,
                counter.get() as f64,
            );
        }
        let (rows, seconds) = (&(0..10, 1.0), &(8..24, 1e6));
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
            let (mut buckets, mut count) = (Vec::new(), 0);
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
