//! Raising the keyspace's version before the first record that [needs it](drover_storage::internal::formats).
//!
//! Each node's row names the newest version that it knows, and the keyspace rises only when every member knows the new
//! one. The same conditional write raises the map's version. So a node of an earlier release that is about to join finds
//! its map outdated, checks the keyspace again, and is refused.

use crate::scylla::schema::Query;
use crate::scylla::session::Cql;
use crate::scylla::{ATTEMPTS, Result};
use drover_storage::StoreError;
use std::sync::atomic::Ordering::Relaxed;

/// How often the members are checked for a version that is merely useful.
const CHECK_EVERY_MS: u64 = 10_000;

/// What those checks have found. Times are on `CLOCK_BOOTTIME`.
#[derive(Default)]
pub(in crate::scylla) struct Checks {
    due_ms: u64,
    /// Since when all members have known the version.
    clear_since_ms: Option<u64>,
}

impl Cql {
    pub(in crate::scylla) fn is_known_to_have(&self, version: i32) -> bool {
        version <= self.version.load(Relaxed)
    }

    /// Whether the keyspace has this version, for a caller that can do without. It is raised once all members have known it
    /// for a while, so that a node of an earlier release can be away, and an upgrade can be undone.
    pub(in crate::scylla) async fn has_reached(&self, version: i32) -> bool {
        if self.is_known_to_have(version) {
            return true;
        }
        let (mut checks, now_ms) = (self.version_checks.lock().await, self.time.boot_ms());
        if !self.is_known_to_have(version) && checks.due_ms <= now_ms {
            let since_ms = checks.clear_since_ms.unwrap_or(now_ms);
            let may_raise = u128::from(now_ms - since_ms) >= self.options.raise_after.as_millis();
            if let Ok(obstacle) = Box::pin(self.raise_version(version, may_raise)).await {
                checks.clear_since_ms = obstacle.is_none().then_some(since_ms);
            }
            checks.due_ms = self.time.boot_ms() + CHECK_EVERY_MS;
        }
        self.is_known_to_have(version)
    }

    /// Returns when the keyspace has at least this version. Fails as not committed while a member does not know it.
    pub(in crate::scylla) async fn require_version(&self, version: i32) -> Result<()> {
        for _ in 0..ATTEMPTS {
            if !self.is_known_to_have(version) {
                let raised = Box::pin(self.raise_version(version, true)).await;
                if let Some(obstacle) = raised.or(Err(StoreError::NotCommitted))? {
                    self.last_failure.note(obstacle);
                    break;
                }
            }
        }
        let has_risen = self.is_known_to_have(version);
        has_risen.then_some(()).ok_or(StoreError::NotCommitted)
    }

    /// One attempt, which another change of the map defeats. Returns which member is in the way, if one is.
    async fn raise_version(&self, version: i32, may_raise: bool) -> Result<Option<String>> {
        let map = self.read_map(None).await?;
        if self.stored_version().await? < version {
            let rows = self.read_rows(map.ids().collect()).await?;
            let mut members = rows.0.iter().filter(|(_, row)| !row.fenced);
            if let Some((id, row)) = members.find(|(_, row)| row.schema_version < version) {
                return Ok(Some(format!(
                    "this needs schema {version}, which node {id} with release {} does not know: upgrade it first",
                    row.release
                )));
            }
            let previous = map.version() as i64;
            let raise = Query::RaiseSchema.with((version, previous + 1, previous));
            if !may_raise || !self.conditional(&[raise]).await? {
                return Ok(None);
            }
            tracing::info!("raised the keyspace to schema {version}: earlier releases can no longer use it");
        }
        self.version.fetch_max(version, Relaxed);
        Ok(None)
    }

    /// The keyspace's version, or 0.
    pub(super) async fn stored_version(&self) -> Result<i32> {
        let row: Option<(Option<i32>,)> = self.row(Query::SchemaVersion.with(())).await?;
        Ok(row.and_then(|row| row.0).unwrap_or(0))
    }
}
