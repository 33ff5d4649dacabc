//! The time, settings and place in the cluster that all of Weald's components on a shard may read, and that only
//! `Weald` itself changes.

use super::origin::Origin;
use super::rpc::NAME_BYTES_MAX;
use crate::core::event::ConnId;
use crate::core::refusal_log::{FIXED, RefusalLog};
use crate::core::{Cause, LockReply, Now, Placement, shard_of};
use crate::weald::config::Config;
use crate::weald::ids::RealmIdx;
use crate::weald::metrics::{Limit, Metrics};
use crate::weald::realm::directory::Directory;
use crate::weald::refusal::Refusal;
use drover_storage::cluster::Owner;
use drover_storage::{Generation, RealmId};
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The secret and counter from which all shards of a process derive AUTH challenges.
#[derive(Debug)]
pub struct Challenges {
    pub(crate) secret: [u8; 32],
    nonce: AtomicU64,
}

impl Challenges {
    /// Uses a fresh random secret.
    ///
    /// # Errors
    /// When the operating system gives no randomness.
    pub fn new() -> Result<Self, getrandom::Error> {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret)?;
        Ok(Self::with_secret(secret))
    }

    /// Uses a fixed secret, for deterministic tests and simulation; a relay uses [`Challenges::new`]. The secret seeds
    /// challenges, upload ids, the indexes' hash tables and the jitter of retry intervals and collector passes.
    pub fn with_secret(secret: [u8; 32]) -> Self {
        Self {
            secret,
            nonce: AtomicU64::new(0),
        }
    }

    /// Returns the process's secret and a nonce that no other caller gets, from which the caller derives an
    /// unpredictable value such as an AUTH challenge.
    pub(crate) fn next(&self) -> (&[u8; 32], u64) {
        (&self.secret, self.nonce.fetch_add(1, Ordering::Relaxed))
    }
}

/// The realms that a shard [locks](crate::core::Rules::lock): it keeps them out of memory so that another
/// thread, such as an import, can write to them. Each realm is paired with a callback that tells that thread when the
/// shard's own writes have ended. The callback is `None` once it has been called.
#[derive(Default)]
pub(crate) struct ImportLocks(Vec<(RealmId, Option<LockReply>)>);

impl ImportLocks {
    /// Notes that `realm` must not be served until `remove` is called, but does not unload it. The next
    /// [`Self::settled`] calls `reply` to tell the requesting thread that it may write to the realm.
    pub(crate) fn add(&mut self, realm: RealmId, reply: LockReply) {
        self.0.push((realm, Some(reply)));
    }

    /// Lets the shard serve this realm again, even if it was added several times.
    pub(crate) fn remove(&mut self, realm: &RealmId) {
        self.0.retain(|(locked, _)| locked != realm);
    }

    pub(crate) fn has(&self, realm: &RealmId) -> bool {
        self.0.iter().any(|(locked, _)| locked == realm)
    }

    /// Whether this node still owns every realm that it keeps out of memory for a writer such as an import. A realm's
    /// slot must not be handed to another node while that writer is at work.
    pub(crate) fn are_served(&self, placement: &Placement) -> bool {
        self.0.iter().all(|(realm, _)| placement.is_here(realm))
    }

    /// Calls the replies given to `add`, which tell writers such as an import that they may begin. Call it once the
    /// store has answered every request that was made before their realms were added.
    pub(crate) fn settled(&mut self) {
        for reply in self.0.iter_mut().filter_map(|(_, reply)| reply.take()) {
            reply(true);
        }
    }
}

/// A shard's time, settings and place in the cluster. Weald's components (the log, control, objects and so on) get it
/// by shared reference: through it they can only count, log, and update the relay's directory of names.
pub(crate) struct Env {
    /// This shard's number, of `config.shards`.
    pub(crate) shard: usize,
    /// The time of the current event.
    pub(crate) now: Now,
    pub(crate) config: Arc<Config>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) placement: Placement,
    pub(crate) locks: ImportLocks,
    pub(crate) draining: bool,
    pub(crate) challenges: Arc<Challenges>,
    /// Seed of the indexes' hash tables and of the jitter between collector passes.
    pub(crate) secret: u64,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) refusals: RefusalLog,
    /// This turn's refusals at a limit. The end of the turn adds them to the workspaces' totals.
    pub(crate) refused: RefCell<Vec<(RealmIdx, Limit)>>,
}

impl Env {
    /// The ownership generation under which this node serves the realm. Returns `None` if another node owns it, if this
    /// node's lease is overdue, or while the realm is kept out of memory so that an import or the like can write to it.
    pub(crate) fn serving(&self, realm: &RealmId) -> Option<Generation> {
        match self.placement.owner(realm) {
            Owner::Here(generation) if !self.is_lease_overdue() && !self.locks.has(realm) => Some(generation),
            _ => None,
        }
    }

    /// Whether this node does not serve the realm, so that an RPC must go to its owner.
    pub(crate) fn is_elsewhere(&self, realm: &RealmId) -> bool {
        !matches!(self.placement.owner(realm), Owner::Here(_))
    }

    /// Checks a realm id that another node has sent. Returns it if the realm belongs to this shard and is served by
    /// this node.
    pub(crate) fn own_realm(&self, name: &str) -> Option<RealmId> {
        if name.len() > NAME_BYTES_MAX {
            return None;
        }

        let realm = RealmId(name.into());
        let is_own = shard_of(&realm, self.config.shards) == self.shard && !self.is_elsewhere(&realm);
        is_own.then_some(realm)
    }

    /// Counts a refusal at this limit, in the metrics and in the workspace's totals, and logs it.
    #[cold]
    pub(crate) fn reached(&self, realm: impl Into<Option<RealmIdx>>, limit: Limit) {
        let realm: Option<RealmIdx> = realm.into();
        if let Some(realm) = realm {
            self.refused.borrow_mut().push((realm, limit));
        }
        self.metrics.refusals(limit).add(1);
        self.log_limit(limit.label(), limit.setting());
    }

    /// Logs that a limit has refused a client, at most once a minute for each limit.
    pub(crate) fn log_limit(&self, limit: &'static str, setting: &'static str) {
        self.refusals.refused(self.now.mono, limit, setting);
    }

    /// Counts an error sent to a client. If its cause is the fixed limit on wake registrations or on BLOB requests,
    /// also logs that the limit was reached.
    pub(crate) fn note_error(&self, refusal: &Refusal) {
        self.metrics.count_error(refusal.code);
        let limit = match refusal.cause {
            Cause::WakeRegistrationRate => "wake_registrations",
            Cause::ObjectRequestRate | Cause::DownloadLimit => "blob_requests",
            _ => return,
        };
        self.log_limit(limit, FIXED);
    }

    pub(crate) fn now_s(&self) -> u64 {
        self.now.wall.as_ms() / 1000
    }

    /// The return address for the answer to a request from a connection of this shard.
    pub(crate) fn origin(&self, conn: ConnId) -> Origin {
        Origin {
            shard: self.shard,
            conn,
        }
    }

    /// Whether the node has not renewed its lease in time. It serves nothing until it has.
    #[inline]
    pub(crate) fn is_lease_overdue(&self) -> bool {
        self.placement.is_lapsed()
    }
}
