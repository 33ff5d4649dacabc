//! Injected fault: replaces each reply that carries key packages with the previous such reply, so the first reply's
//! single-use packages are handed out twice.

use super::Saboteur;
use crate::harness::{Line, messages};
use crate::rng::Rng;
use drover_engine::core::outbox::Outbound;
use drover_wire::weald::frame::{Frame, Keys};

#[derive(Default)]
pub(super) struct ReusedKeyPackage {
    given: Option<Outbound>,
}

impl Saboteur for ReusedKeyPackage {
    fn sends(&mut self, line: Line, run: Outbound, _: &mut Rng) -> Vec<(Line, Outbound)> {
        let first = messages(&run.bytes).next().map(Frame::decode);
        match first {
            Some(Ok(Frame::Keys(Keys::Bundles { .. }))) => {
                let given = self.given.replace(run.clone());
                vec![(line, given.unwrap_or(run))]
            }
            _ => vec![(line, run)],
        }
    }
}
