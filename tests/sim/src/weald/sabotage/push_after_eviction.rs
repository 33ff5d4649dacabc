//! Injected fault: keeps an evicted connection open and sends it a copy of other connections' PUSHes.

use super::{Saboteur, is_pushes};
use crate::harness::Line;
use crate::rng::Rng;
use drover_engine::core::effects::CloseHow;
use drover_engine::core::outbox::Outbound;

#[derive(Default)]
pub(super) struct PushAfterEviction {
    evicted: Vec<Line>,
}

impl Saboteur for PushAfterEviction {
    fn closes(&mut self, line: Line, how: CloseHow) -> bool {
        if how == CloseHow::Evict {
            self.evicted.push(line);
        }
        how != CloseHow::Evict
    }

    fn sends(&mut self, line: Line, run: Outbound, _: &mut Rng) -> Vec<(Line, Outbound)> {
        let mut runs = Vec::new();
        if is_pushes(&run) {
            runs.extend(self.evicted.iter().map(|to| (*to, run.clone())));
        }
        runs.push((line, run));
        runs
    }
}
