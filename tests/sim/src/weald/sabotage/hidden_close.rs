//! Injected fault: does not tell the engine when a connection that has sent a CALL closes, so it stays in its calls.

use super::Saboteur;
use crate::harness::Line;
use crate::weald::{tag, tag_of};
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct HiddenClose {
    callers: BTreeSet<Line>,
}

impl Saboteur for HiddenClose {
    fn reads(&mut self, line: Line, message: &[u8]) {
        if tag_of(message) == tag::CALL {
            self.callers.insert(line);
        }
    }

    fn reports_end(&mut self, line: Line) -> bool {
        !self.callers.contains(&line)
    }
}
