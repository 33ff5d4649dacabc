//! Reading the map and the node rows, and changing the map.

use super::NodeOptions;
use super::map::StoredMap;
use crate::scylla::Result;
use crate::scylla::origin::Import;
use crate::scylla::schema::Query;
use crate::scylla::session::Cql;
use drover_storage::StoreError;
use drover_storage::cluster::NodeId;
use std::collections::BTreeMap;

/// In place of a beat that is missing.
const NO_BEAT: i64 = i64::MIN;
/// No node has a longer lease.
const LEASE_MS_MAX: i64 = 600_000;
/// No clock shows a later time in microseconds, and timestamps must have room to rise above a ceiling.
const CEILING_MAX: i64 = 1 << 60;

/// A row of `nodes`.
#[derive(Clone, Default)]
pub(super) struct Row {
    pub(super) fenced: bool,
    /// Rises with every beat.
    pub(super) beat: i64,
    pub(super) lease_ms: i64,
    /// The node has used no higher write timestamp. `None` in a damaged row.
    pub(super) ceiling: Option<i64>,
    /// [`crate::scylla::Options::identity`].
    pub(super) identity: Option<i64>,
    /// [`super::NodeOptions::fingerprints`], and the node's [report](super::report).
    pub(super) settings: String,
    pub(super) release: String,
    pub(super) connections: i64,
    /// Whether it had stopped taking clients, and had nothing left to hand over, when it counted `connections`.
    pub(super) drained: bool,
    /// The newest version of the keyspace that it can use.
    pub(super) schema_version: i32,
}

/// The cells of a [`Row`]. A deletion that races with a beat in another datacenter leaves a row that lacks cells or holds
/// absurd ones, and so can a restore. Its node can still be fenced and removed.
#[derive(scylla::DeserializeRow)]
struct StoredRow {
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
    fn complete(self) -> (NodeId, Row) {
        let lease_ms = self.lease_ms.filter(|ms| (1..=LEASE_MS_MAX).contains(ms));
        let row = Row {
            // Its node can neither beat nor confirm a write.
            fenced: self.fenced.unwrap_or(true),
            beat: self.beat.unwrap_or(NO_BEAT),
            lease_ms: lease_ms.unwrap_or_else(|| NodeOptions::default().lease_ms() as i64),
            ceiling: self.ceiling.filter(|ceiling| (0..=CEILING_MAX).contains(ceiling)),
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

/// The rows of some nodes.
#[derive(Default)]
pub(super) struct Rows(pub(super) BTreeMap<NodeId, Row>);

impl Rows {
    /// A node's row, unless it is fenced. A missing row counts as fenced.
    pub(super) fn unfenced(&self, node: NodeId) -> Option<&Row> {
        self.0.get(&node).filter(|row| !row.fenced)
    }

    /// A timestamp that a fenced member of `map` has not exceeded. If its row no longer says, this is the ceiling that it would
    /// store now: its timestamps began at the map's floor, and have followed a clock that should be close to `now_us`.
    pub(super) fn ceiling(&self, node: NodeId, map: &StoredMap, now_us: i64) -> i64 {
        let stored = self.0.get(&node).and_then(|row| row.ceiling);
        stored.unwrap_or_else(|| map.floor.max(now_us) + NodeOptions::default().lease.as_micros() as i64)
    }
}

impl Cql {
    /// The current map. While its version is that of `known`, only the version is read.
    pub(super) async fn read_map(&self, known: Option<&StoredMap>) -> Result<StoredMap> {
        let seen = self.history.seen().map_version;
        let is_behind = |version: Option<i64>| (version.unwrap_or(0) as u64) < seen;
        if let Some(known) = known {
            let (version, origin): (Option<i64>, Option<i8>) =
                self.row(Query::MapVersion.with(())).await?.unwrap_or_default();
            self.check_history(is_behind(version) || origin == Some(Import::WentBack as i8))?;
            if version.is_some_and(|version| version as u64 <= known.version()) {
                return Ok(known.clone());
            }
        }
        type Cell = Option<i64>;
        let row: Option<(Cell, Option<Vec<u8>>, Cell)> = self.row(Query::Map.with(())).await?;
        let row = row.unwrap_or_default();
        self.check_history(is_behind(row.0))?;
        match row {
            (Some(version), Some(bytes), _) => {
                self.history.note_map(version as u64);
                StoredMap::decode(version as u64, &bytes).ok_or(StoreError::Damaged)
            }
            (None, None, old_beat) => Ok(StoredMap::initial(old_beat.unwrap_or(0))),
            _ => Err(StoreError::Damaged),
        }
    }

    /// Stores a [`StoredMap::successor`], and returns false if another was first.
    ///
    /// After an unknown outcome the caller reads the map and decides anew. At most one successor of a version is ever
    /// applied, so nothing takes effect twice.
    pub(super) async fn write_map(&self, next: &StoredMap) -> Result<bool> {
        let version = next.version() as i64;
        // The initial map has no stored version.
        let previous = Some(version - 1).filter(|previous| *previous > 1);
        let set = Query::SetMap.with((version, next.encode(), previous));
        let is_written = self.conditional(&[set]).await?;
        if is_written {
            self.history.note_map(next.version());
        }
        Ok(is_written)
    }

    /// Read them after the map: a member's row is written before it joins, and deleted after it is removed.
    pub(super) async fn read_rows(&self, nodes: Vec<NodeId>) -> Result<Rows> {
        if nodes.is_empty() {
            return Ok(Rows::default());
        }
        let ids: Vec<_> = nodes.iter().map(|node| node.0 as i64).collect();
        let seen = self.history.seen();
        let rows: Vec<StoredRow> = self.rows(Query::Nodes.with((ids,))).await?;
        let rows: BTreeMap<_, _> = rows.into_iter().map(StoredRow::complete).collect();
        self.check_history(
            rows.iter()
                .any(|(id, row)| seen.is_ahead_of(*id, row.stored_beat())),
        )?;
        Ok(Rows(rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_ceiling_is_above_the_floor_and_the_clock() {
        let intact = Row {
            ceiling: Some(5),
            ..Row::default()
        };
        let rows = Rows([(NodeId(1), intact), (NodeId(2), Row::default())].into());
        let late_us = 1 << 50;
        assert_eq!(rows.ceiling(NodeId(1), &StoredMap::initial(0), late_us), 5);
        for damaged_or_missing in [NodeId(2), NodeId(3)] {
            assert!(rows.ceiling(damaged_or_missing, &StoredMap::initial(late_us), 0) > late_us);
            assert!(rows.ceiling(damaged_or_missing, &StoredMap::initial(0), late_us) > late_us);
        }
    }
}
