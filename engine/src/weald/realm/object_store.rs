//! The object store as the shards see it: where its jobs go, and where their outputs return.

use super::collected::Collected;
use crate::core::RequestId;
use crate::weald::limits::DAY_MS;
use drover_storage::RealmId;
use drover_storage::blob::Job;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The object store and the media settings of all shards; see [`crate::Directory::attach_blobs`].
pub struct Blobs {
    /// The quota of a workspace that has no override, until [`Self::set_limit`] changes it.
    pub limit_bytes: Option<u64>,
    /// How long an object that no manifest has claimed is kept after its last Put.
    pub unclaimed_grace_ms: u64,
    /// The age at which an object without a record is deleted. With `None`, only its group's policy or a destruction
    /// deletes it.
    pub stray_age_ms: Option<u64>,
    /// False if `submit` fails every deletion. The collector then does not mark objects as being deleted.
    pub may_delete: bool,
    /// Called on a shard's thread after each pass of the collector. In a cluster only the node that has led the pass gets
    /// its counts; the others get zeros.
    pub on_pass: Box<dyn Fn(&Collected) + Send + Sync>,
    pub(crate) submit: Box<dyn Fn(Job, Completion) + Send + Sync>,
    /// The quota from [`Self::set_limit`], which replaces `limit_bytes`. 0 means that none was set, and `u64::MAX`
    /// means no limit.
    changed_limit: AtomicU64,
}

impl Blobs {
    /// Default settings. `submit` is called on a shard's thread; it must not block and must complete every job.
    pub fn new(submit: impl Fn(Job, Completion) + Send + Sync + 'static) -> Self {
        Self {
            limit_bytes: None,
            unclaimed_grace_ms: DAY_MS,
            stray_age_ms: None,
            may_delete: true,
            on_pass: Box::new(|_| {}),
            submit: Box::new(submit),
            changed_limit: AtomicU64::new(0),
        }
    }

    /// The current quota of a workspace that has no override.
    pub fn limit(&self) -> Option<u64> {
        match self.changed_limit.load(Relaxed) {
            0 => self.limit_bytes,
            u64::MAX => None,
            bytes => Some(bytes),
        }
    }

    /// Changes the default quota while the shards run. The quota is at least one byte.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.changed_limit
            .store(bytes.unwrap_or(u64::MAX).max(1), Relaxed);
    }
}

/// Identifies the shard and the waiting task to which the output of an object store job is returned.
pub struct Completion {
    pub(crate) shard: usize,
    pub(crate) request_id: RequestId,
    pub(crate) realm: Option<RealmId>,
    pub(crate) unmoved: UnmovedUploads,
}

/// What [`Job::Lengths`] does about an *unmoved* upload: one that is in a bucket, but has not yet been moved from its
/// temporary key to the object's final name. Until then the upload can be downloaded, but its upload URL can still
/// replace it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnmovedUploads {
    /// The job waits until the upload has been moved from its temporary key to its final name. If the move fails, the
    /// job fails.
    Await,
    /// The job returns the upload's length without waiting for its move from the temporary key to the final name.
    Accept,
    /// The job does not wait. If an upload is still under its temporary key, the job returns no lengths. It returns
    /// `Output::Done` instead, which here means only that there is no result.
    Report,
}

impl Completion {
    /// The workspace that the job is for.
    pub fn realm(&self) -> Option<&RealmId> {
        self.realm.as_ref()
    }
}
