//! Seeded randomness. The plan, the faults and the scenario each have their own stream of numbers, so an extra draw in
//! one does not change the others.

/// A deterministic stream of random numbers.
#[derive(Clone, Debug)]
pub struct Rng(fastrand::Rng);

impl Rng {
    /// Creates a stream whose numbers depend only on `seed` and `name`.
    pub fn new(seed: u64, name: &str) -> Self {
        Self(fastrand::Rng::with_seed(xxhash_rust::xxh3::xxh3_64_with_seed(
            name.as_bytes(),
            seed,
        )))
    }

    /// True with this probability.
    pub fn chance(&mut self, probability: f64) -> bool {
        // Probability 0 draws nothing, so a fault that is switched off shifts no other draw of its stream.
        probability > 0.0 && self.0.f64() < probability
    }

    /// A uniform number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.u64(low..=high)
    }

    /// A uniform number in `0..end`, or 0 if that range is empty.
    pub fn below(&mut self, end: usize) -> usize {
        if end == 0 { 0 } else { self.0.usize(0..end) }
    }

    /// About log-uniform in `low..=high`, but at least 1: every bit length is equally likely.
    pub fn skewed(&mut self, low: u64, high: u64) -> u64 {
        // Integer arithmetic, so that every machine draws the same values.
        let low = low.max(1);
        let high = high.max(low);
        let bits = self.0.u32(low.ilog2()..=high.ilog2());
        let most = high.min((1 << bits) | ((1 << bits) - 1));
        self.0.u64(low.max(1 << bits)..=most)
    }

    /// A random element; `None` if there is none.
    pub fn pick<'a, T>(&mut self, these: &'a [T]) -> Option<&'a T> {
        these.get(self.below(these.len()))
    }

    /// Random bytes.
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut out = [0; N];
        self.0.fill(&mut out);
        out
    }
}
