//! Injected fault: reports one key package too few in AUTH_ACK.

use super::{Saboteur, run_of};
use crate::harness::{Line, messages};
use crate::rng::Rng;
use drover_engine::core::outbox::Outbound;
use drover_wire::weald::frame::Frame;

#[derive(Default)]
pub(super) struct Miscounted;

impl Saboteur for Miscounted {
    fn sends(&mut self, line: Line, run: Outbound, _: &mut Rng) -> Vec<(Line, Outbound)> {
        let payloads = messages(&run.bytes).map(|message| {
            let mut changed = message.to_vec();
            if let Ok(mut frame) = Frame::decode(message)
                && let Frame::AuthAck {
                    key_packages_remaining: count,
                    ..
                } = &mut frame
                && *count > 0
            {
                *count -= 1;
                changed.clear();
                frame.encode(&mut changed);
            }
            changed
        });
        let payloads: Vec<_> = payloads.collect();
        vec![(line, run_of(payloads.iter().map(Vec::as_slice)))]
    }
}
