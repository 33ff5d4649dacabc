//! Histograms that one shard writes and any thread sums.

use drover_common::prometheus::Histogram;
use drover_engine::core::Counter;

const BOUNDS: usize = 10;

/// The buckets' upper bounds, and the divisor that converts recorded values to the reported unit.
pub(crate) struct Scale(pub(crate) [u64; BOUNDS], pub(crate) f64);

/// One shard's part of a histogram.
#[derive(Debug, Default)]
pub(crate) struct Buckets {
    counts: [Counter; BOUNDS + 1],
    sum: Counter,
}

impl Buckets {
    /// The sum of the recorded values.
    pub(crate) fn total(&self) -> u64 {
        self.sum.get()
    }
}

impl Scale {
    pub(crate) fn observe(&self, buckets: &Buckets, value: u64) {
        let Self(bounds, _) = self;
        buckets.counts[bounds.partition_point(|bound| *bound < value)].add(1);
        buckets.sum.add(value);
    }

    /// Adds up the shards' parts, in the reported unit.
    pub(crate) fn sum<'a>(&self, shards: impl Iterator<Item = &'a Buckets> + Clone) -> Histogram {
        let Self(bounds, divisor) = *self;
        let bounds = bounds.iter().map(|bound| *bound as f64 / divisor);

        let mut buckets = Vec::with_capacity(BOUNDS + 1);
        let mut count = 0;
        for (at, bound) in bounds.chain([f64::INFINITY]).enumerate() {
            count += shards.clone().map(|shard| shard.counts[at].get()).sum::<u64>();
            buckets.push((bound, count));
        }

        Histogram {
            buckets,
            sum: shards.map(|shard| shard.sum.get()).sum::<u64>() as f64 / divisor,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_include_their_bound_and_accumulate_over_shards() {
        let (scale, shards) = (
            Scale([1, 2, 3, 4, 5, 6, 7, 8, 9, 10], 2.0),
            <[Buckets; 2]>::default(),
        );
        for (shard, value) in [(0, 2), (1, 3), (1, 11)] {
            scale.observe(&shards[shard], value);
        }
        let Histogram { buckets, sum } = scale.sum(shards.iter());
        assert_eq!(buckets[..3], [(0.5, 0), (1.0, 1), (1.5, 2)]);
        assert_eq!((buckets[BOUNDS], sum), ((f64::INFINITY, 3), 8.0));
    }
}
