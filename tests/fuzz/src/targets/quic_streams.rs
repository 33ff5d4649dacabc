//! Group streams under loss, stalls and scarce stream credit. The rules are in the transport's simulation.

use crate::random::Rng;
use drover_transport::quic::simulation::{Coverage, delivery};

/// Any bytes are a script.
pub fn run(input: &[u8]) {
    delivery(input, &mut Coverage::default());
}

/// A random script.
pub fn generate(rng: &mut Rng) -> Vec<u8> {
    rng.bytes(600)
}
