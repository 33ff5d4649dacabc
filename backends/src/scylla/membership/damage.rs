//! Reading a row of `nodes` that lacks cells or holds absurd ones. A deletion that races with a beat in another datacenter
//! leaves such a row, and so can a restore. Its node can still be fenced and removed.

use super::NodeOptions;
use super::rows::Row;
use drover_storage::cluster::NodeId;

/// In place of a beat that is missing.
const NO_BEAT: i64 = i64::MIN;
/// No node has a longer lease.
const LEASE_MS_MAX: i64 = 600_000;
/// No clock shows a later time in microseconds, and timestamps must have room to rise above a ceiling.
const CEILING_MAX: i64 = 1 << 60;

/// The cells of a [`Row`].
#[derive(scylla::DeserializeRow)]
pub(super) struct StoredRow {
    id: i64,
    fenced: Option<bool>,
    beat: Option<i64>,
    lease_ms: Option<i64>,
    ceiling: Option<i64>,
    identity: Option<i64>,
    settings: Option<String>,
    release: Option<String>,
    connections: Option<i64>,
    drained: Option<bool>,
    schema_version: Option<i32>,
}

impl StoredRow {
    pub(super) fn complete(self) -> (NodeId, Row) {
        let lease_ms = self.lease_ms.filter(|ms| (1..=LEASE_MS_MAX).contains(ms));
        let row = Row {
            // Its node can neither beat nor confirm a write.
            fenced: self.fenced.unwrap_or(true),
            beat: self.beat.unwrap_or(NO_BEAT),
            lease_ms: lease_ms.unwrap_or_else(|| NodeOptions::default().lease_ms() as i64),
            ceiling: self
                .ceiling
                .filter(|ceiling| *ceiling <= CEILING_MAX)
                .unwrap_or(0),
            identity: self.identity,
            settings: self.settings.unwrap_or_default(),
            release: self.release.unwrap_or_default(),
            connections: self.connections.unwrap_or(0),
            drained: self.drained.unwrap_or(false),
            schema_version: self.schema_version.unwrap_or(0),
        };
        (NodeId(self.id as u64), row)
    }
}

impl Row {
    /// The cell that a fence is conditional on.
    pub(super) fn stored_beat(&self) -> Option<i64> {
        Some(self.beat).filter(|beat| *beat != NO_BEAT)
    }
}
