//! Coordinated shutdown: no shard exits while another may still need its answer.
//!
//! A shard that has drained keeps running until all have, or until the deadline. [`Stop`] also records that a shard has
//! failed, for the program to see.

use crate::shard::mailbox::{Mailbox, ShardEvent};
use drover_media::time::MonoTime;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The progress of a relay's shutdown, shared by all its shards.
pub(crate) struct Stop {
    shards: usize,
    drained: AtomicUsize,
    /// When shards exit even if they have not drained, or `u64::MAX` while the relay is not stopping.
    deadline_ms: AtomicU64,
    failed: AtomicBool,
}

impl Stop {
    pub(crate) fn new(shards: usize) -> Arc<Self> {
        Arc::new(Self {
            shards,
            drained: AtomicUsize::new(0),
            deadline_ms: AtomicU64::new(u64::MAX),
            failed: AtomicBool::new(false),
        })
    }

    /// Sets the monotonic time at which shards exit even if they have not drained.
    pub(crate) fn set_deadline(&self, at: MonoTime) {
        self.deadline_ms.fetch_min(at.as_ms(), Ordering::AcqRel);
    }

    pub(crate) fn deadline(&self) -> Option<MonoTime> {
        let at_ms = self.deadline_ms.load(Ordering::Acquire);
        (at_ms != u64::MAX).then_some(MonoTime::from_ms(at_ms))
    }

    /// Records that one shard has drained. The last one wakes the others.
    pub(crate) fn one_drained(&self, mailboxes: &[Arc<Mailbox>]) {
        if self.drained.fetch_add(1, Ordering::AcqRel) + 1 == self.shards {
            for mailbox in mailboxes {
                mailbox.post(ShardEvent::CheckStop);
            }
        }
    }

    /// Whether shards should exit: all have drained, or the deadline has passed.
    pub(crate) fn is_over(&self, mono: MonoTime) -> bool {
        self.drained.load(Ordering::Acquire) >= self.shards
            || mono >= MonoTime::from_ms(self.deadline_ms.load(Ordering::Acquire))
    }

    /// Records that a shard exited unexpectedly.
    pub(crate) fn fail(&self) {
        self.failed.store(true, Ordering::Release);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }
}
