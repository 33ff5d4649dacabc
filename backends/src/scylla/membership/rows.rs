//! Reading the map and the node rows, and changing the map.

use super::NodeOptions;
use super::map::StoredMap;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::Result;
use crate::scylla::tables::origin::Import;
use drover_storage::StoreError;
use drover_storage::cluster::NodeId;
use std::collections::BTreeMap;

/// The value of [`Row::beat`] if the cell is missing.
const NO_BEAT: i64 = i64::MIN;
/// The longest lease that a node can have.
const LEASE_MS_MAX: i64 = 600_000;
/// The highest accepted value of `Row::ceiling`, the bound on a node's write timestamps. A higher one counts as damage:
/// no clock shows such a time in microseconds, and the next owner of the node's slots needs room for timestamps above
/// it.
const CEILING_MAX: i64 = 1 << 60;
/// Makes `read_map` read the whole map, for a caller that has no earlier copy.
pub(super) const NO_KNOWN_MAP: Option<&StoredMap> = None;

/// A row of `nodes`.
#[derive(Clone, Default)]
pub(super) struct Row {
    pub(super) fenced: bool,
    /// A number that rises with every beat.
    pub(super) beat: i64,
    pub(super) lease_ms: i64,
    /// The highest write timestamp that the node can have used. `None` in a damaged row.
    pub(super) ceiling: Option<i64>,
    /// The node's [`crate::scylla::Options::identity`].
    pub(super) identity: Option<i64>,
    /// The hashes of the settings on which members must agree ([`super::NodeOptions::fingerprints`]), followed by the
    /// node's [report](super::report) of its links, weight and policy.
    pub(super) settings: String,
    pub(super) release: String,
    pub(super) connections: i64,
    /// Whether the node had stopped taking clients, and had nothing left to hand over, when it counted `connections`.
    pub(super) drained: bool,
    /// The newest version of the keyspace that the node can use.
    pub(super) schema_version: i32,
}

/// A [`Row`] as the database returns it, in which any cell may be missing or absurd. Such damage can come from a
/// restore, or from a deletion that races with a beat in another datacenter. The node of a damaged row can still be
/// fenced and removed.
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
    /// Converts this to a `Row`, with defaults for missing cells. A lease or a ceiling that is out of range counts as
    /// missing.
    fn complete(self) -> (NodeId, Row) {
        let lease_ms = self.lease_ms.filter(|ms| (1..=LEASE_MS_MAX).contains(ms));
        let row = Row {
            // Beats and confirmations of writes both require `fenced = false`, so a null there acts as a fence.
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
    /// The value of the column `beat`, which may be null. A write that fences the node is conditional on it.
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

    /// The highest write timestamp that a fenced member of `map` can have used. It is normally stored in the member's
    /// row. If the row is missing or damaged, it is estimated as one default lease after the later of the map's `floor`
    /// and `now_us`. The member's timestamps began at that floor, and followed a clock that should be close to
    /// `now_us`.
    pub(super) fn ceiling(&self, node: NodeId, map: &StoredMap, now_us: i64) -> i64 {
        let stored = self.0.get(&node).and_then(|row| row.ceiling);
        stored.unwrap_or_else(|| map.floor.max(now_us) + NodeOptions::default().lease.as_micros() as i64)
    }
}

/// The current map. While its version is that of `known`, only the version is read.
pub(super) async fn read_map(cql: &Cql, known: Option<&StoredMap>) -> Result<StoredMap> {
    // The version never falls, so a lower one shows that the database has lost writes. `check_history` then fails.
    let seen = cql.history.seen().map_version;
    let is_behind = |version: Option<i64>| (version.unwrap_or(0) as u64) < seen;
    if let Some(known) = known {
        let (version, origin): (Option<i64>, Option<i8>) =
            cql.row(Query::MapVersion.with(())).await?.unwrap_or_default();
        // A node that has noticed lost writes leaves a mark in the column `origin`, which stops running nodes here.
        // Callers without a known map skip this check, since the one that clears the mark must read the map too.
        let is_marked = origin == Some(Import::WentBack as i8);
        cql.check_history(is_behind(version) || is_marked)?;
        if version.is_some_and(|version| version as u64 <= known.version()) {
            return Ok(known.clone());
        }
    }

    type Cell = Option<i64>;
    let row: Option<(Cell, Option<Vec<u8>>, Cell)> = cql.row(Query::Map.with(())).await?;
    let (version, bytes, old_beat) = row.unwrap_or_default();
    cql.check_history(is_behind(version))?;
    match (version, bytes) {
        (Some(version), Some(bytes)) => {
            cql.history.note_map(version as u64);
            StoredMap::decode(version as u64, &bytes).ok_or(StoreError::Damaged)
        }
        // No node has joined yet. If the keyspace was upgraded from schema 1 or 2, the column `beat` of `meta` holds a
        // bound on the write timestamps used under that schema, and the first node has to continue above it.
        (None, None) => Ok(StoredMap::initial(old_beat.unwrap_or(0))),
        _ => Err(StoreError::Damaged),
    }
}

/// Stores a [`StoredMap::successor`], and returns false if another was first.
///
/// After an unknown outcome the caller reads the map and decides anew. At most one successor of a version is ever
/// applied, so nothing takes effect twice.
pub(super) async fn write_map(cql: &Cql, next: &StoredMap) -> Result<bool> {
    let version = next.version() as i64;
    // The initial map has version 1 and is never stored, so the first write expects a null version.
    let previous = Some(version - 1).filter(|previous| *previous > 1);
    let set = Query::SetMap.with((version, next.encode(), previous));
    let is_written = cql.conditional(&[set]).await?;
    if is_written {
        cql.history.note_map(next.version());
    }
    Ok(is_written)
}

/// Reads the rows of these nodes. Call it after `read_map`, because a missing row counts as fenced. In the other order,
/// the map could list a member whose row was created after the rows were read.
pub(super) async fn read_rows(cql: &Cql, nodes: Vec<NodeId>) -> Result<Rows> {
    if nodes.is_empty() {
        return Ok(Rows::default());
    }

    let ids: Vec<_> = nodes.iter().map(|node| node.0 as i64).collect();
    let seen = cql.history.seen();
    let rows: Vec<StoredRow> = cql.rows(Query::Nodes.with((ids,))).await?;
    let rows: BTreeMap<_, _> = rows.into_iter().map(StoredRow::complete).collect();

    let is_behind = rows
        .iter()
        .any(|(id, row)| seen.is_ahead_of(*id, row.stored_beat()));
    cql.check_history(is_behind)?;
    Ok(Rows(rows))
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
