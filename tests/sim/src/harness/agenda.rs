//! The event queue. Simultaneous events run in the order they were added.

use drover_engine::core::RequestId;
use drover_storage::StoreError;
use drover_storage::ids::{Inspection, Output, Task};
use drover_storage::log::IndexEntry;
use drover_storage::stream::Stream;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::BinaryHeap;

/// A connection's number, in the order of opening.
pub type Line = usize;

/// A scheduled event. An event with a `process` is ignored once that process has crashed.
#[derive(Debug)]
pub(super) enum Scheduled {
    /// A shard has its turn.
    Turn { shard: usize },
    /// The store completes some of this shard's oldest writes.
    Writes { shard: usize, process: u64 },
    /// The store completes a read, or fails it.
    ReadDone { read: u64, failure: Option<StoreError> },
    /// A job on the id files runs.
    IdJob {
        shard: usize,
        request_id: RequestId,
        task: Box<Task>,
        process: u64,
    },
    /// The result of such a job reaches its shard.
    IdJobDone {
        shard: usize,
        request_id: RequestId,
        output: Output,
        process: u64,
    },
    /// The eraser compares a stream's id files with the store.
    IdInspection(Stream),
    /// The eraser acts on such a comparison.
    IdErasure { inspected: Box<Inspected>, process: u64 },
    /// An invite code has been hashed.
    Hashed {
        shard: usize,
        request_id: RequestId,
        matches: bool,
        process: u64,
    },
    /// A client's message reaches the relay.
    Arrives(Line),
    /// A client reads its socket.
    Reads(Line),
    /// A client learns that its socket is dead.
    ClientSeesReset(Line),
    /// The relay learns that a socket is dead.
    RelaySeesReset(Line),
    /// A client that stopped reading resumes.
    ClientResumes(Line),
    /// A client does something.
    Acts(usize),
    /// The relay process starts again after a crash.
    Starts,
}

/// The outcome of the first step of the id files' eraser, with what is needed to check its second.
#[derive(Debug)]
pub(super) struct Inspected {
    pub(super) stream: Stream,
    pub(super) inspection: Inspection,
    /// The version of the files that were inspected.
    pub(super) version: Option<u64>,
    /// The records that the store had then.
    pub(super) stored: Vec<IndexEntry>,
}

/// Future events by time.
#[derive(Default)]
pub(super) struct EventQueue {
    now_us: u64,
    /// The number that the next added event gets. It orders simultaneous events.
    next_number: u64,
    /// Each event's time and number, earliest first.
    heap: BinaryHeap<Reverse<(u64, u64)>>,
    /// The events by number. They are kept out of the heap, so that their order never depends on their contents.
    items: BTreeMap<u64, Scheduled>,
}

impl EventQueue {
    /// The simulated time in microseconds, which is that of the event last returned by `next`.
    pub(super) fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Schedules an event.
    pub(super) fn add(&mut self, at_us: u64, what: Scheduled) {
        self.heap
            .push(Reverse((at_us.max(self.now_us), self.next_number)));
        self.items.insert(self.next_number, what);
        self.next_number += 1;
    }

    /// Advances time to the next event, and returns it.
    pub(super) fn next(&mut self) -> Option<Scheduled> {
        let Reverse((at_us, number)) = self.heap.pop()?;
        self.now_us = at_us;
        self.items.remove(&number)
    }
}
