//! Reads several records of one partition for one answer.

use super::Weald;
use super::stored::Then;
use crate::core::{Answer, Effects, Request};
use bytes::Bytes;
use drover_storage::Partition;
use drover_storage::StoreError;
use hashbrown::hash_map::Entry;

/// The records in the order asked; `None` for an absent one.
type Values = Result<Vec<Option<Bytes>>, StoreError>;

/// A read in flight.
pub(super) struct MultiGet {
    then: Then<Values>,
    values: Values,
    waiting: usize,
}

impl Weald {
    /// Calls `then` once all records have been read.
    pub(super) fn multi_get(
        &mut self,
        partition: &Partition,
        keys: Vec<Vec<u8>>,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, Values, &mut dyn Effects) + Send + 'static,
    ) {
        if keys.is_empty() {
            return then(self, Ok(Vec::new()), fx);
        }
        let id = self.next_multi_get;
        self.next_multi_get += 1;
        let read = MultiGet {
            then: Box::new(then),
            values: Ok(vec![None; keys.len()]),
            waiting: keys.len(),
        };
        self.multi_gets.insert(id, read);
        for (at, key) in keys.into_iter().enumerate() {
            let request = Request::Get(partition.clone(), key);
            self.ask(request, fx, move |weald, answer, fx| {
                weald.got(id, at, answer, fx)
            });
        }
    }

    fn got(&mut self, id: u64, at: usize, answer: Answer, fx: &mut dyn Effects) {
        let Entry::Occupied(mut entry) = self.multi_gets.entry(id) else {
            return;
        };
        let read = entry.get_mut();
        match (&mut read.values, answer) {
            (Ok(values), Answer::Get(Ok(value))) => values[at] = value,
            (values, Answer::Get(Err(error))) => *values = Err(error),
            (values, _) => *values = Err(StoreError::Unknown),
        }
        read.waiting -= 1;
        if read.waiting == 0 {
            let MultiGet { then, values, .. } = entry.remove();
            then(self, values, fx);
        }
    }
}
