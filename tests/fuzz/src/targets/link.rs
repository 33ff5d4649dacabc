//! The records that the nodes of a cluster exchange.

use crate::random::Rng;
use drover_transport::link::fuzzing;

/// What decodes encodes to the same bytes, and its frames can be queued.
pub fn run(input: &[u8]) {
    fuzzing::check(input);
}

/// A few valid records.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    let len = *rng.pick(&[0, 1, 125, 126, 300]);
    let samples = fuzzing::samples(&rng.bytes(len));
    (0..rng.within(1..4))
        .flat_map(|_| rng.pick(&samples).clone())
        .collect()
}
