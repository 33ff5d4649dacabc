//! Injected fault: keeps a call open after its last participant leaves. The bye is forwarded, but not applied.

use super::{Saboteur, run_of};
use crate::harness::{Line, messages};
use crate::rng::Rng;
use crate::weald::tag::call_kind;
use bytes::Bytes;
use drover_engine::core::outbox::Outbound;
use drover_wire::id::CallId;
use drover_wire::weald::frame::Frame;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct LingeringCall {
    /// For each call, the connections that have asked to join it and have not left.
    joined: BTreeMap<CallId, BTreeSet<Line>>,
    /// The latest swap that `rewrites` made: the forged ANSWER, and the client's BYE or DECLINE that it replaced.
    /// `sends` swaps them back when the engine forwards the ANSWER, so that clients see the original.
    bye: Option<(Bytes, Bytes)>,
}

impl Saboteur for LingeringCall {
    /// Tracks who is in each call, and hides the departure of a call's only remaining participant from the engine.
    fn rewrites(&mut self, line: Line, message: Bytes) -> Bytes {
        let Ok(Frame::Call {
            call_id,
            group,
            epoch,
            kind,
            body,
        }) = Frame::decode(&message)
        else {
            return message;
        };

        let lines = self.joined.entry(call_id).or_default();
        let is_offer_or_answer = kind <= call_kind::ANSWER;
        if is_offer_or_answer {
            lines.insert(line);
        }
        let has_left = matches!(kind, call_kind::DECLINE | call_kind::BYE) && lines.remove(&line);
        if !has_left || !lines.is_empty() {
            return message;
        }

        // The engine gets a CALL of kind ANSWER in place of `message`, and so keeps the sender in the call. `sends`
        // restores `message` in what the engine forwards.
        let mut answer = Vec::new();
        Frame::Call {
            call_id,
            group,
            epoch,
            kind: call_kind::ANSWER,
            body,
        }
        .encode(&mut answer);
        let answer = Bytes::from(answer);
        self.bye = Some((answer.clone(), message));
        answer
    }

    fn sends(&mut self, line: Line, run: Outbound, _: &mut Rng) -> Vec<(Line, Outbound)> {
        let Some((answer, bye)) = &self.bye else {
            return vec![(line, run)];
        };
        let payloads = messages(&run.bytes).map(|message| if message == answer { bye } else { message });
        vec![(line, run_of(payloads))]
    }
}
