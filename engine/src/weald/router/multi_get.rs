//! Reads several records of one partition for one answer.

use crate::core::{Answer, Effects, Request};
use crate::weald::context::Values;
use crate::weald::{Pending, Then, Weald};
use drover_storage::{Partition, StoreError};
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;

/// A read in flight.
struct MultiGet {
    then: Then<Values>,
    values: Values,
    /// The number of records that the store has not answered for yet.
    waiting: usize,
}

/// Records being read together.
#[derive(Default)]
pub(crate) struct MultiGets {
    reads: HashMap<u64, MultiGet>,
    next_id: u64,
}

impl MultiGets {
    fn begin(&mut self, read: MultiGet) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.reads.insert(id, read);
        id
    }

    /// Records one answer. Returns the read once it is complete.
    fn record(&mut self, id: u64, at: usize, answer: Answer) -> Option<MultiGet> {
        let Entry::Occupied(mut entry) = self.reads.entry(id) else {
            return None;
        };
        let read = entry.get_mut();
        match (&mut read.values, answer) {
            (Ok(values), Answer::Get(Ok(value))) => values[at] = value,
            (values, Answer::Get(Err(error))) => *values = Err(error),
            (values, _) => *values = Err(StoreError::Unknown),
        }

        read.waiting -= 1;
        (read.waiting == 0).then(|| entry.remove())
    }
}

impl Weald {
    /// Calls `then` once all records have been read.
    pub(crate) fn multi_get(
        &mut self,
        partition: &Partition,
        keys: Vec<Vec<u8>>,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, Values, &mut dyn Effects) + Send + 'static,
    ) {
        if keys.is_empty() {
            then(self, Ok(Vec::new()), fx);
            return;
        }

        let read = MultiGet {
            then: Box::new(then),
            values: Ok(vec![None; keys.len()]),
            waiting: keys.len(),
        };
        let id = self.multi_gets.begin(read);

        let realm_idx = self.add_realm(&partition.realm);
        for (at, key) in keys.into_iter().enumerate() {
            let on_answer: Then<Answer> = Box::new(move |weald, answer, fx| {
                if let Some(read) = weald.multi_gets.record(id, at, answer) {
                    (read.then)(weald, read.values, fx);
                }
            });
            let request_id = self.pending.issue(Pending::Then(on_answer));
            let request = Request::Get(partition.clone(), key);
            self.log.store_queue.submit(realm_idx, request_id, request, fx);
        }
    }
}
