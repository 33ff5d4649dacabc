//! Injected fault: drops one PUSH from 2% of the batches of PUSHes sent to a connection. Connections that have ever
//! sent a RECON are left alone.

use super::{Saboteur, is_pushes, without};
use crate::harness::Line;
use crate::rng::Rng;
use crate::weald::{tag, tag_of};
use drover_engine::core::outbox::Outbound;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct DroppedPush {
    reconciled: BTreeSet<Line>,
}

impl Saboteur for DroppedPush {
    fn reads(&mut self, line: Line, message: &[u8]) {
        if tag_of(message) == tag::RECON {
            self.reconciled.insert(line);
        }
    }

    fn sends(&mut self, line: Line, run: Outbound, rng: &mut Rng) -> Vec<(Line, Outbound)> {
        if self.reconciled.contains(&line) || !is_pushes(&run) || !rng.chance(0.02) {
            return vec![(line, run)];
        }
        let at = rng.below(run.messages as usize);
        without(&run, at).map(|rest| (line, rest)).into_iter().collect()
    }
}
