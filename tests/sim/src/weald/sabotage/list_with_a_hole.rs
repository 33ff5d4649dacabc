//! Injected fault: sometimes omits a differing range from a RECON list, so the client takes it as equal.

use super::{Saboteur, run_of};
use crate::harness::{Line, messages};
use crate::rng::Rng;
use drover_engine::core::outbox::Outbound;
use drover_wire::weald::map::MapFrame;

#[derive(Default)]
pub(super) struct ListWithAHole;

impl Saboteur for ListWithAHole {
    fn sends(&mut self, line: Line, run: Outbound, rng: &mut Rng) -> Vec<(Line, Outbound)> {
        let first = messages(&run.bytes).next().map(MapFrame::decode);
        let Some(Ok(MapFrame::ReconList { group, mut spans })) = first else {
            return vec![(line, run)];
        };
        if spans.is_empty() || rng.chance(0.7) {
            return vec![(line, run)];
        }

        spans.remove(rng.below(spans.len()));
        let mut message = Vec::new();
        MapFrame::ReconList { group, spans }.encode(&mut message);
        vec![(line, run_of([message.as_slice()].into_iter()))]
    }
}
