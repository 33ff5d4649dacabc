//! Runs the collector at the operator's request.

use super::World;
use drover_engine::core::EngineMessage;
use drover_engine::weald::collector::Collected;
use std::sync::mpsc::{Receiver, channel};

/// The kinds of collector pass.
#[derive(Clone, Copy, PartialEq)]
pub enum Pass {
    Ordinary,
    /// It also reads the large partitions in full and lists the object store, to find leftovers.
    Listing,
}

impl World {
    /// Asks for a pass, and runs the world until it is idle. The receiver gets the counts when the pass ends.
    pub fn begin_pass(&mut self, pass: Pass) -> Receiver<Collected> {
        let (sender, receiver) = channel();
        let reply = Box::new(move |collected| _ = sender.send(collected));
        let (shard, message) = EngineMessage::collect(pass == Pass::Listing, reply);
        self.post(shard, message);
        self.pump();
        receiver
    }

    /// Runs a pass to its end.
    #[track_caller]
    pub fn run_pass(&mut self, pass: Pass) -> Collected {
        self.begin_pass(pass).try_recv().expect("a pass ends")
    }
}
