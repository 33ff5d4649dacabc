//! The store's counters and histograms.

use drover_common::prometheus::{self, Page, counter, histogram};
use std::ops::Range;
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

    /// The distribution of numbers of rows, with bounds from 1 to 512.
    fn in_rows(&self) -> prometheus::Histogram {
        self.read(0..10, 1.0)
    }

    /// The distribution of microseconds in seconds, with bounds from 256 µs to about 8 s.
    fn in_seconds(&self) -> prometheus::Histogram {
        self.read(8..24, 1e6)
    }

    /// The distribution with only the buckets whose numbers are `shown`. `divisor` converts a value to the shown unit.
    fn read(&self, shown: Range<usize>, divisor: f64) -> prometheus::Histogram {
        let mut buckets = Vec::new();
        let mut count = 0;
        for (n, bucket) in self.buckets.iter().enumerate() {
            count += bucket.get();
            if shown.contains(&n) {
                buckets.push((f64::from(1 << n) / divisor, count));
            }
        }
        buckets.push((f64::INFINITY, count));

        let sum = self.sum.get() as f64 / divisor;
        prometheus::Histogram { buckets, sum }
    }
}

/// The store's metrics. [`Metrics::add_to`] describes each of them.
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
    pub(crate) fn add_to(&self, page: &mut Page) {
        #[rustfmt::skip]
        page.add([
            counter("weald_relay_scylla_batches_total", self.batches.get(), "Batches of records written."),
            counter("weald_relay_scylla_retries_total", self.retries.get(), "Idempotent requests sent again."),
            counter("weald_relay_scylla_timeouts_total", self.timeouts.get(), "Requests that timed out."),
            counter("weald_relay_scylla_unknown_outcomes_total", self.unknown.get(), "Writes that failed and may have been applied."),
            counter("weald_relay_scylla_unconfirmed_total", self.unconfirmed.get(), "Requests after which the node could not confirm that it still served the realm."),
            counter("weald_relay_scylla_stamps_total", self.stamps.get(), "Streams and partitions that an owner closed to earlier writes."),
            counter("weald_relay_scylla_errors_total", self.errors.get(), "Requests that failed."),
            counter("weald_relay_scylla_reconnects_total", self.reconnects.get(), "Sessions replaced after an outage, or after many requests without an answer."),
            histogram("weald_relay_scylla_batch_rows", self.batch_rows.in_rows(), "Records per batch."),
            histogram("weald_relay_scylla_read_seconds", self.read_us.in_seconds(), "Latency of reads."),
            histogram("weald_relay_scylla_write_seconds", self.write_us.in_seconds(), "Latency of plain writes."),
            histogram("weald_relay_scylla_conditional_seconds", self.conditional_us.in_seconds(), "Latency of conditional writes."),
        ]);
    }
}
