//! Injected fault: sometimes drops a PUSH from a RECON answer. It acts only on connections without a SUB, where every
//! PUSH belongs to a RECON.

use super::{Saboteur, is_pushes, without};
use crate::harness::Line;
use crate::rng::Rng;
use crate::weald::{tag, tag_of};
use drover_engine::core::outbox::Outbound;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct SkippedItem {
    subscribed: BTreeSet<Line>,
}

impl Saboteur for SkippedItem {
    fn reads(&mut self, line: Line, message: &[u8]) {
        if tag_of(message) == tag::SUB {
            self.subscribed.insert(line);
        }
    }

    fn sends(&mut self, line: Line, run: Outbound, rng: &mut Rng) -> Vec<(Line, Outbound)> {
        if self.subscribed.contains(&line) || !is_pushes(&run) || !rng.chance(0.05) {
            return vec![(line, run)];
        }
        let at = rng.below(run.messages as usize);
        without(&run, at).map(|rest| (line, rest)).into_iter().collect()
    }
}
