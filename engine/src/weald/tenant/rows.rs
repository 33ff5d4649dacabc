//! The rows of a list of workspaces, found without loading any (docs/reference/hosting.md).
//!
//! To build the operator's list, the caller takes some workspace names from the directory, and has their shards fill in
//! what they know. It reads the rest from the store, outside the shards' threads. The directory caches what was read,
//! which stays valid as long as the workspace's [`Version`] is unchanged.

mod blocking;

pub use crate::weald::realm::figures::{Activity, Contents, FULL, RATE_WINDOW_MS, StorageLimits, Sums};

use super::Tenants;
use crate::weald::ids::RealmIdx;
use crate::weald::metrics::Limit;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::figures::{Cached, Version};
use drover_media::time::MonoTime;
use drover_storage::{Generation, RealmId};

/// Why a workspace's contents and usage cannot be shown in the operator's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unlisted {
    /// The workspace has been removed, or an import has not finished it.
    Absent,
    /// This node does not serve the workspace.
    Elsewhere,
    /// One of the workspace's records cannot be read.
    Damaged,
}

/// One workspace in the operator's list. It is filled in from the cache, the workspace's shard and the store.
pub struct Row {
    /// The workspace.
    pub realm: RealmId,
    /// Why the workspace cannot be listed, if it cannot.
    pub unlisted: Option<Unlisted>,
    /// The workspace's bytes in and out per second. `None` if its shard has no usable earlier sample, and must be asked
    /// again after [`RATE_WINDOW_MS`].
    pub rates: Option<[u64; 2]>,
    /// What the workspace's clients are doing now.
    pub activity: Activity,
    /// Each limit that has refused the workspace's clients in the last five to six minutes, and how often. The counts
    /// begin at zero when the workspace moves to another node.
    pub recent_refusals: Vec<(Limit, u64)>,
    cached: Option<Cached>,
    /// The counters by which the workspace's shard tells whether `cached` is still valid. `None` if no shard was asked.
    version: Option<Version>,
    pub(crate) contents: Option<Contents>,
    /// The workspace's usage totals as saved in the store, or the current ones if its shard knows them. `None` until
    /// either is known.
    saved: Option<Sums>,
    /// Usage that the workspace's shard has counted in memory, and that `saved` does not include.
    counted: Sums,
}

impl Row {
    fn new(realm: RealmId, cached: Option<Cached>) -> Self {
        Self {
            realm,
            unlisted: None,
            rates: Some([0; 2]),
            activity: Activity::default(),
            recent_refusals: Vec::new(),
            cached,
            version: None,
            contents: None,
            saved: None,
            counted: Sums::default(),
        }
    }

    /// The rows of the first `max` workspaces whose ids follow `after`.
    pub fn after(directory: &Directory, after: &RealmId, max: usize) -> Vec<Self> {
        directory.cached_after(after, max, |realm, cached| Self::new(realm.clone(), cached))
    }

    /// The row of one workspace.
    pub fn of(directory: &Directory, realm: RealmId) -> Self {
        let cached = directory.cached(&realm);
        Self::new(realm, cached)
    }

    /// Whether the row is waiting for [`Self::read`].
    pub fn is_unread(&self) -> bool {
        self.unlisted.is_none() && self.figures().is_none()
    }

    /// What the workspace holds, and what it has used.
    pub fn figures(&self) -> Option<(Contents, Sums)> {
        let saved = self.saved?;
        let sums = Sums {
            traffic_bytes: saved.traffic_bytes.saturating_add(self.counted.traffic_bytes),
            refusals: saved.refusals.saturating_add(self.counted.refusals),
            control_bytes: self.counted.control_bytes.or(saved.control_bytes),
        };

        let mut contents = self.contents?;
        contents.control_bytes = contents.control_bytes.or(sums.control_bytes);
        Some((contents, sums))
    }

    /// Notes the workspace's current version, and fills the row from the cache as far as that is still valid.
    ///
    /// A change of `generation` or `locks` invalidates the whole cache entry. A change of `loads` invalidates only the
    /// contents. The cached usage totals can then be stale only if this shard has saved newer ones, and in that case
    /// `Tenants::fill` overwrites them.
    pub(crate) fn has_version(&mut self, version: Version) {
        self.version = Some(version);
        if let Some(cached) = self.cached
            && (cached.version.generation, cached.version.locks) == (version.generation, version.locks)
        {
            self.saved = Some(cached.saved);
            self.contents = (cached.version == version).then_some(cached.contents);
        }
    }
}

impl Tenants {
    /// Fills `row` with what this shard knows without loading the workspace: its traffic rates, its usage, and its
    /// contents if they were cached when it was unloaded.
    pub(crate) fn fill(
        &mut self,
        row: &mut Row,
        realm_idx: RealmIdx,
        generation: Generation,
        mono: MonoTime,
    ) {
        if let Some(tenant) = self.unloaded(realm_idx, generation) {
            row.contents = Some(Contents {
                state: tenant.state(),
                entries: tenant.report.entries.map(|entries| entries as u32),
                devices: tenant.devices as u32,
                groups: tenant.report.groups as u32,
                log_bytes: tenant.report.log_bytes,
                media_bytes: tenant.media_bytes,
                control_bytes: tenant.control_bytes,
                limits: tenant.tenant_policy.limits(tenant.media_limit),
            });
        }

        let account = &mut self.accounts[realm_idx];
        row.recent_refusals = account.meter.recent_refusals.counts(mono);
        let counted = &account.meter.counted;
        row.rates = account.rates.measure([counted.bytes_in, counted.bytes_out], mono);
        match account.meter.totals(generation) {
            Some(totals) => row.saved = Some(Sums::of(&totals)),
            None => row.counted = Sums::of(counted),
        }
    }
}
