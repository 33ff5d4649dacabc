//! Injected fault: swaps two adjacent PUSHes in 5% of the batches of two or more PUSHes, so that envelopes arrive out
//! of order.

use super::{Saboteur, is_pushes, run_of};
use crate::harness::{Line, messages};
use crate::rng::Rng;
use drover_engine::core::outbox::Outbound;

#[derive(Default)]
pub(super) struct Overtaking;

impl Saboteur for Overtaking {
    fn sends(&mut self, line: Line, run: Outbound, rng: &mut Rng) -> Vec<(Line, Outbound)> {
        if run.messages < 2 || !is_pushes(&run) || !rng.chance(0.05) {
            return vec![(line, run)];
        }
        let mut order: Vec<&[u8]> = messages(&run.bytes).collect();
        let at = rng.below(order.len() - 1);
        order.swap(at, at + 1);
        vec![(line, run_of(order.into_iter()))]
    }
}
