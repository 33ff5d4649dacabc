//! Injected fault: acknowledges a duplicate SEND with a different sequence number.

use super::{Saboteur, run_of};
use crate::harness::{Line, messages};
use crate::rng::Rng;
use drover_engine::core::outbox::Outbound;
use drover_wire::id::Hash;
use drover_wire::weald::frame::Frame;
use std::collections::BTreeSet;

/// What is added to a duplicate's sequence number. It is so large that the result matches no real envelope.
const FURTHER: u64 = 100_000;

#[derive(Default)]
pub(super) struct RenumberedDuplicate {
    acknowledged: BTreeSet<Hash>,
}

impl Saboteur for RenumberedDuplicate {
    fn sends(&mut self, line: Line, run: Outbound, _: &mut Rng) -> Vec<(Line, Outbound)> {
        let mut changed = Vec::new();
        for message in messages(&run.bytes) {
            let mut out = message.to_vec();
            if let Ok(Frame::SendAck { hash, seq }) = Frame::decode(message)
                && !self.acknowledged.insert(hash)
            {
                out.clear();
                let seq = seq + FURTHER;
                Frame::SendAck { hash, seq }.encode(&mut out);
            }
            changed.push(out);
        }
        vec![(line, run_of(changed.iter().map(Vec::as_slice)))]
    }
}
