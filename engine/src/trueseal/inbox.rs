//! One inbox in memory, and the limits that a push must pass.

use super::index::{Blob, Index};
use super::placement::realm_of;
use super::push::{Push, RefusedPush};
use super::{Config, DiskBudget};
use crate::core::budget::TokenBucket;
use crate::core::refusal_log::RefusalLog;
use crate::core::{Caller, Cause, ConnId, Now};
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use drover_storage::cluster::Slot;
use drover_wire::trueseal::{BlobId, Key, Reason};

/// Something that waits for an inbox to be loaded.
pub(super) enum Waiter {
    Push(Push),
    Ack(BlobId),
    /// The periodic sweep for expired blobs. If another node has asked for this inbox to be swept, the `Caller` is
    /// where the reply goes.
    Sweep(Option<Caller>),
}

pub(super) struct Inbox {
    /// What waits for the inbox while it is being loaded. `None` once it is loaded.
    pub(super) waiters: Option<Vec<Waiter>>,
    pub(super) index: Index,
    /// The highest sequence number given out. The store remembers it after the blob is deleted, so no id is reused.
    pub(super) head: u64,
    /// Blobs up to this number are durable, and may be delivered and acknowledged.
    pub(super) durable: u64,
    pub(super) sessions: Vec<ConnId>,
    /// The number of the last commit batch that changes the inbox.
    pub(super) batch: u64,
    /// The index of the inbox's `Change` in commit batch number `batch`. A batch has at most one for each inbox.
    pub(super) position: u32,
    pub(super) slot: Slot,
    pub(super) armed_at: Option<MonoTime>,
    realm: Option<RealmId>,
    bucket: TokenBucket,
    pushed_at: MonoTime,
}

impl Inbox {
    /// An inbox that is not loaded yet.
    pub(super) fn loading(slot: Slot) -> Box<Self> {
        Box::new(Self {
            waiters: Some(Vec::new()),
            index: Index::default(),
            head: 0,
            durable: 0,
            sessions: Vec::new(),
            batch: 0,
            position: 0,
            slot,
            armed_at: None,
            realm: None,
            bucket: TokenBucket::default(),
            pushed_at: MonoTime::ZERO,
        })
    }

    /// Whether the inbox is ready for use. It is not while it is being loaded, or stands in for a dropped inbox.
    pub(super) fn is_loaded(&self) -> bool {
        self.waiters.is_none()
    }

    pub(super) fn realm(&mut self, key: Key) -> RealmId {
        self.realm.get_or_insert_with(|| realm_of(key)).clone()
    }

    /// Checks a new blob against the rate limit and the quotas, gives it a sequence number and adds it to the index. A
    /// push that passes the rate limit uses up a token even if a quota then refuses it.
    pub(super) fn admit(
        &mut self,
        now: Now,
        bytes: u32,
        config: &Config,
        disk_budget: Option<&DiskBudget>,
        log: &RefusalLog,
    ) -> Result<Blob, RefusedPush> {
        let refuse = |reason, cause, limit, setting| {
            log.refused(now.mono, limit, setting);
            RefusedPush::new(reason, cause)
        };

        // Even a refused push keeps the inbox in memory for a while (see `needed_until`).
        self.pushed_at = now.mono;
        if self
            .bucket
            .take(now.mono, config.push_interval_ns(), config.push_burst)
            .is_err()
        {
            return Err(refuse(
                Reason::RATE_LIMITED,
                Cause::PushRate,
                "push_rate",
                "DROVER_TRUESEAL_PUSH_RATE_PER_SECOND",
            ));
        }

        if self.index.len() >= config.inbox_blobs_max {
            return Err(refuse(
                Reason::INBOX_FULL,
                Cause::InboxFull,
                "inbox_blobs",
                "DROVER_TRUESEAL_MAX_BLOBS_PER_INBOX",
            ));
        }
        if self.index.bytes() + u64::from(bytes) > config.inbox_bytes_max {
            return Err(refuse(
                Reason::INBOX_FULL,
                Cause::InboxFull,
                "inbox_bytes",
                "DROVER_TRUESEAL_MAX_BYTES_PER_INBOX",
            ));
        }

        // The limits on all inboxes together come last, because passing them reserves room.
        let blob = Blob {
            // In a repaired or copied store, numbers below `first_seq` may have been used without `head` showing it.
            seq: config.first_seq.max(self.head + 1),
            expires_at: now.wall + config.ttl_ms,
            bytes,
        };
        if let Some(limit) = &config.store_limit
            && !limit.reserve(now.wall, blob)
        {
            return Err(refuse(
                Reason::UNAVAILABLE,
                Cause::AllInboxesFull,
                "store_bytes",
                "DROVER_TRUESEAL_MAX_STORE_BYTES",
            ));
        }
        if let Some(budget) = disk_budget
            && !budget.reserve(bytes as usize)
        {
            if let Some(limit) = &config.store_limit {
                limit.release(blob);
            }
            return Err(refuse(
                Reason::UNAVAILABLE,
                Cause::DiskNearlyFull,
                "free_bytes",
                "DROVER_TRUESEAL_MIN_FREE_BYTES",
            ));
        }

        self.head = blob.seq;
        self.index.push(blob);
        Ok(blob)
    }

    /// Deletes a blob and frees its quota. Returns whether it existed.
    pub(super) fn remove(&mut self, seq: u64, config: &Config) -> bool {
        let removed = self.index.remove(seq);
        if let (Some(blob), Some(limit)) = (removed, &config.store_limit) {
            limit.release(blob);
        }
        removed.is_some()
    }

    /// When the inbox may be unloaded after its last push, which is the later of two times. Its token bucket must be
    /// full again, since unloading resets the rate limit. And 10 ms for each blob, but from 1 to 30 s in all, must have
    /// passed since the push, because a longer index costs more to reload.
    pub(super) fn needed_until(&self) -> MonoTime {
        self.bucket
            .full_by()
            .max(self.pushed_at + self.index.len().clamp(100, 3_000) * 10)
    }
}
