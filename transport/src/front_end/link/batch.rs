//! Collects what the shards of one link thread forward into one batch for that thread.
//!
//! A batch wakes the link thread, then the owning node's link thread and shard, and all three again with the answer.
//! That costs far more than the messages in it. So a busy thread gets one batch per period, from all its shards together.
//! This is the only place where a forwarded message waits for others: the answers come back batched already.

use super::state::{Command, State, lock};
use crate::clock::Batching;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// When the batching period is derived from the load, a forwarded message counts as this many local ones. `Batching`
/// begins to delay at 10,000 local messages a second and reaches its full period at 50,000, which makes about 600 and
/// 3000 forwarded ones.
const MESSAGE_WEIGHT: u64 = 16;

/// Commands for a link's thread, which are collected from its shards and then sent together.
pub(super) struct Batch(Mutex<Held>);

struct Held {
    commands: Vec<Command>,
    batching: Batching,
    /// When the last batch was sent.
    sent: Instant,
}

impl Batch {
    /// Creates an empty batch. The period between two sends grows with the load, up to `period_max`. If that is zero,
    /// nothing is held back.
    pub(super) fn new(period_max: Duration) -> Self {
        Self(Mutex::new(Held {
            commands: Vec::new(),
            batching: Batching::new(period_max),
            sent: Instant::now(),
        }))
    }

    /// Adds a shard's commands, which carry `messages` messages, and sends the batch if it is due.
    ///
    /// If the batch is not sent yet, one shard has to call again when it is due: the shard that added the batch's first
    /// commands. That shard gets the due time as the result. The other shards get `None`, so that they need not wake.
    /// `None` is also the result once the batch is sent.
    ///
    /// `has_begun` says that the calling shard began the batch, and so got a due time from its last call.
    pub(super) fn add(
        &self,
        state: &State,
        commands: &mut Vec<Command>,
        messages: u64,
        has_begun: bool,
        now: Instant,
    ) -> Option<Instant> {
        let held = &mut *lock(&self.0);
        let has_begun = has_begun || held.commands.is_empty();
        held.commands.append(commands);

        let work = (messages * MESSAGE_WEIGHT).max(1);
        let delay = held.batching.next_delay(held.sent, now, work);
        if delay.is_zero() && !held.commands.is_empty() {
            held.sent = now;
            state.submit(&mut held.commands);
        }
        (has_begun && !held.commands.is_empty()).then(|| now + delay)
    }

    /// Sends the batch at once.
    pub(super) fn send(&self, state: &State) {
        state.submit(&mut lock(&self.0).commands);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(1);

    #[test]
    fn a_busy_node_sends_once_per_period_and_one_shard_wakes_for_it() {
        let (state, batch) = (State::new(Vec::new(), PERIOD), Batch::new(PERIOD));
        let mut link = state.take_receivers(1).unwrap().remove(0);
        let mut sent = || link.try_recv().map_or(0, |commands| commands.len());
        let add = |messages, at| batch.add(&state, &mut vec![Command::Stop], messages, false, at);

        let quiet = Instant::now() + Duration::from_secs(1);
        assert_eq!([add(1, quiet), add(1, quiet)], [None, None]);
        assert_eq!([sent(), sent()], [1, 1]);

        let busy = quiet + Duration::from_secs(1);
        assert_eq!((add(10_000, busy), sent()), (None, 1));
        assert_eq!(add(1, busy + PERIOD / 4), Some(busy + PERIOD));
        assert_eq!((add(1, busy + PERIOD / 2), sent()), (None, 0));
        let wake = |at| batch.add(&state, &mut Vec::new(), 0, true, at);
        assert_eq!((wake(busy + PERIOD / 2), sent()), (Some(busy + PERIOD), 0));
        assert_eq!((wake(busy + PERIOD), sent()), (None, 2));
    }
}
