//! Raising the keyspace's version, which happens [only at an operator's request](drover_storage::internal::formats).
//!
//! Each node's row names the newest version that it knows, and the keyspace rises only when every member knows the new
//! one. The same conditional write raises the map's version. So the members learn of the rise in their next round, and a node
//! of an earlier release that is about to join finds its map outdated, checks the keyspace again, and is refused.

use crate::scylla::lease::RETRY_EVERY;
use crate::scylla::schema::Query;
use crate::scylla::session::Cql;
use crate::scylla::{ATTEMPTS, ConnectError, Result};
use drover_storage::StoreError;
use drover_storage::internal::formats::Version;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a migration repeats its write, which competes with the members' changes of the map.
const MIGRATION_PATIENCE: Duration = Duration::from_secs(30);

impl Cql {
    pub(in crate::scylla) fn is_known_to_have(&self, version: i32) -> bool {
        version <= self.version.load(Relaxed)
    }

    pub(in crate::scylla) fn known_version(&self) -> Version {
        Version {
            current: self.version.load(Relaxed) as u32,
            newest: self.options.newest_version() as u32,
        }
    }

    /// Finds out whether another process has raised the version.
    pub(super) async fn refresh_version(&self) -> Result<()> {
        if !self.is_known_to_have(self.options.newest_version()) {
            self.version.fetch_max(self.stored_version().await?, Relaxed);
        }
        Ok(())
    }

    /// Raises the keyspace to the newest version, beside its members. An old schema keeps its version, because only a writer
    /// can upgrade it.
    pub(in crate::scylla) async fn migrate(&self) -> Result<(), ConnectError> {
        let newest = self.options.newest_version();
        if self.is_old_schema || self.is_known_to_have(newest) {
            return Ok(());
        }
        if let Some(refusal) = self.foreign_home().await? {
            return Err(refusal);
        }

        let deadline = Instant::now() + MIGRATION_PATIENCE;
        loop {
            match self.raise_version(newest).await {
                Ok(Some(obstacle)) => return Err(ConnectError::Unavailable(obstacle)),
                Ok(None) if self.is_known_to_have(newest) => return Ok(()),
                // After an unknown outcome, the next attempt reads whether the version has risen.
                _ if Instant::now() < deadline => sleep(RETRY_EVERY).await,
                _ => {
                    let cause = self.cause().unwrap_or("the members keep changing the map".into());
                    return Err(ConnectError::Unavailable(format!(
                        "the version may not have risen ({cause}): run drover migrate again"
                    )));
                }
            }
        }
    }

    /// Returns when the keyspace has at least this version. Fails as not committed while a member does not know it.
    pub(in crate::scylla) async fn require_version(&self, version: i32) -> Result<()> {
        for _ in 0..ATTEMPTS {
            if !self.is_known_to_have(version) {
                let raised = Box::pin(self.raise_version(version)).await;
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
    async fn raise_version(&self, version: i32) -> Result<Option<String>> {
        let map = self.read_map(None).await?;
        if self.stored_version().await? < version {
            let rows = self.read_rows(map.ids().collect()).await?;
            let mut members = rows.0.iter().filter(|(_, row)| !row.fenced);
            if let Some((id, row)) = members.find(|(_, row)| row.schema_version < version) {
                return Ok(Some(format!(
                    "this needs schema {version}, which node {id} with release {} does not know: upgrade it first. \
                     A node that has crashed counts until a running one has replaced it",
                    row.release
                )));
            }

            let next = map.successor();
            let values = (
                version,
                next.version() as i64,
                next.encode(),
                map.stored_version(),
            );
            if !self.conditional(&[Query::RaiseSchema.with(values)]).await? {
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
