//! Injected fault: drops the downgrade notice (SUB_ACK with head 0), so a subscriber that missed a PUSH is not told to
//! reconcile.

use super::Saboteur;
use crate::harness::{Line, messages};
use crate::rng::Rng;
use drover_engine::core::outbox::Outbound;
use drover_wire::weald::frame::Frame;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct LostNotice {
    /// Connections with an unanswered SUB. Their next SUB_ACK is let through even with head 0, since it may be the
    /// answer for an empty group and not a downgrade notice.
    asked: BTreeSet<Line>,
}

impl Saboteur for LostNotice {
    fn reads(&mut self, line: Line, message: &[u8]) {
        if let Ok(Frame::Sub { .. }) = Frame::decode(message) {
            self.asked.insert(line);
        }
    }

    fn sends(&mut self, line: Line, run: Outbound, _: &mut Rng) -> Vec<(Line, Outbound)> {
        let first = messages(&run.bytes).next();
        let Some(Ok(Frame::SubAck { head_seq, .. })) = first.map(Frame::decode) else {
            return vec![(line, run)];
        };
        if self.asked.remove(&line) || head_seq > 0 {
            return vec![(line, run)];
        }
        Vec::new()
    }
}
