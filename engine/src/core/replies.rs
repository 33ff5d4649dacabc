//! A connection's pending replies, in request order.

use std::collections::VecDeque;

/// A queue that grew beyond this is freed by [`Replies::shrink`], so that an idle connection stays small.
const CAPACITY_KEPT: usize = 64;

/// A connection's pending replies, each with the number of the commit batch that it waits for ([`super::Commits`]). No
/// reply overtakes an earlier one.
#[derive(Debug)]
pub struct Replies<R>(VecDeque<(u64, R)>);

impl<R> Default for Replies<R> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<R> Replies<R> {
    /// Adds a reply that waits only for those before it.
    pub fn push(&mut self, reply: R) {
        self.push_after(0, reply);
    }

    /// Adds a reply that may be sent once `batch` is durable.
    pub fn push_after(&mut self, batch: u64, reply: R) {
        self.0.push_back((batch, reply));
    }

    /// The replies that may be sent now that every batch up to `done` has ended.
    pub fn due(&self, done: u64) -> impl Iterator<Item = &R> {
        self.0
            .iter()
            .map_while(move |(batch, reply)| (*batch <= done).then_some(reply))
    }

    /// Lets the first `count` replies wait for no batch any more.
    pub(crate) fn release(&mut self, count: usize) {
        for (batch, _) in self.0.iter_mut().take(count) {
            *batch = 0;
        }
    }

    /// Adds a message that answers no request. It goes behind the replies that are [due](Self::due), and ahead of those
    /// that wait for a batch after `done`.
    pub(crate) fn insert_behind_due(&mut self, done: u64, message: R) {
        let place = self.due(done).count();
        self.0.insert(place, (0, message));
    }

    /// Removes the first reply.
    pub fn pop(&mut self) -> Option<R> {
        self.0.pop_front().map(|(_, reply)| reply)
    }

    /// Removes the first `count` replies.
    pub(crate) fn remove_first(&mut self, count: usize) {
        self.0.drain(..count);
    }

    /// Replaces each reply that waits for a batch after `durable` with the one that `failure` makes of it. The replacement
    /// waits for no batch.
    pub fn fail_after(&mut self, durable: u64, mut failure: impl FnMut(&R) -> R) {
        for (batch, reply) in &mut self.0 {
            if *batch > durable {
                *reply = failure(reply);
                *batch = 0;
            }
        }
    }

    /// Frees the queue's buffer if the queue is empty and a burst of replies has made the buffer large.
    pub fn shrink(&mut self) {
        if self.0.is_empty() && self.0.capacity() > CAPACITY_KEPT {
            *self = Self::default();
        }
    }

    /// All replies, due or not.
    pub fn iter(&self) -> impl Iterator<Item = &R> {
        self.due(u64::MAX)
    }

    /// The number of queued replies.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_keep_their_order_and_only_failed_ones_are_replaced() {
        let mut replies = Replies::default();
        replies.push_after(1, 'a');
        replies.push_after(2, 'b');
        replies.push('c');
        let due = |replies: &Replies<char>, done| replies.due(done).collect::<String>();
        assert_eq!([0, 1, 2].map(|done| due(&replies, done)), ["", "a", "abc"]);
        replies.fail_after(1, |_| '!');
        assert_eq!(due(&replies, 1), "a!c");
    }
}
