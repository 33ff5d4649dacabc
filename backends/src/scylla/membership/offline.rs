//! Changes that need every node to be stopped. *Raising the floors*, after a restore, makes sequence numbers,
//! generations and write timestamps continue above all that were used before. *Moving the home* changes which replicas
//! decide conditional writes.
//!
//! Members that the map still lists are watched for their lease and then fenced, as a node would do it. Each change writes
//! the map, so a node that is about to join repeats its checks.

use super::map::StoredMap;
use super::{rows, witness};
use crate::scylla::connection::history::{Seen, WENT_BACK};
use crate::scylla::connection::{Cql, Query, RETRY_EVERY};
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::tables::home::Home;
use crate::scylla::tables::origin::{self, Import};
use drover_storage::cluster::NodeId;
use drover_storage::{Generation, first_seq_of_copy};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

/// The least amount by which `raise_floors` raises the map's version, from which slots take their generations. A
/// snapshot's tables are not from one moment, so its data can carry generations above its map's version. An owner with
/// a lower generation could not write to that data.
const VERSIONS_SKIPPED: u64 = 1 << 24;

/// Waits until every member is fenced, and returns the next map, without members and not yet stored. It fences each
/// member that sends no beat for the length of its lease. Fails with [`ConnectError::InUse`] if a member is running.
async fn vacate(cql: &Cql) -> Result<StoredMap, ConnectError> {
    let mut first_seen = BTreeMap::new();
    loop {
        let map = rows::read_map(cql, rows::NO_KNOWN_MAP).await?;
        let rows = rows::read_rows(cql, map.ids().collect()).await?;
        if map.ids().all(|id| rows.unfenced(id).is_none()) {
            let mut next = map.successor();
            for id in map.ids() {
                // The slots' next owners must continue above the member's write timestamps.
                let highest_timestamp = rows.ceiling(id, &map, cql.time.wall_us());
                next.remove(id, highest_timestamp);
            }
            return Ok(next);
        }

        for (id, row) in rows.0.iter().filter(|(_, row)| !row.fenced) {
            let (beat, since) = *first_seen.entry(*id).or_insert((row.beat, Instant::now()));
            if beat != row.beat {
                return Err(ConnectError::InUse);
            }
            // A member with this process's identity had the data folder that this process now holds, so it has ended.
            let is_predecessor = row.identity.is_some() && row.identity == cql.options.identity;
            if is_predecessor || since.elapsed() >= Duration::from_millis(row.lease_ms as u64) {
                // The fence applies only if the column `beat` is unchanged. The next pass reads whether it did.
                let fence = Query::FenceNode.with((id.0 as i64, row.stored_beat()));
                cql.conditional(&[fence]).await?;
            }
        }
        sleep(RETRY_EVERY).await;
    }
}

/// Raises the first sequence number, the map's version and the timestamp floor, so that they exceed every value that
/// the keyspace can have used before it was restored from a snapshot. `witness` is what this node had seen before it
/// stopped. If it is given, and another process has raised `first_seq` above the value in it, nothing is done.
pub(crate) async fn raise_floors(cql: &Cql, witness: Option<Seen>) -> Result<(), ConnectError> {
    // When an operator asks for this, `witness` is `None`, so the witness file is read here. It only adds lower bounds
    // to those from the stored values and the clock, so it may be missing.
    let known = witness::read_witness(cql).ok().flatten().unwrap_or_default();
    loop {
        // `vacate` fails if a member is running. That is not an error if another process has already raised the floors,
        // so the result is examined only after the check for that below.
        let unwritten_successor = vacate(cql).await;
        let (origin, _) = origin::stored_origin(cql).await?;
        if witness.is_some_and(|seen| origin.first_seq > seen.first_seq) {
            return Ok(());
        }

        let mut next = unwritten_successor?;
        let now_us = cql.time.wall_us();
        let stored_version = next.version() - 1;
        // The map changes far less often than once per millisecond, so the Unix time in milliseconds exceeds every
        // version that the restore has undone, even one from an earlier run of this function. Skipping versions covers
        // a clock that is behind.
        let version = (stored_version.max(known.map_version) + VERSIONS_SKIPPED).max(now_us as u64 / 1000);
        Arc::make_mut(&mut next.map).version = version;
        next.floor = next.floor.max(now_us);

        let now = UNIX_EPOCH + Duration::from_micros(now_us as u64);
        // The column for the state of an import also holds the mark that keeps nodes from starting after a restore.
        // Raising the floors clears that mark.
        let import = match origin.import {
            Import::WentBack => Import::None,
            import => import,
        };
        // The write is conditional on the map's version, which is null while the map is still the initial one.
        let expected_version = (stored_version > Generation::FIRST.0).then_some(stored_version as i64);
        let values = (
            first_seq_of_copy(origin.first_seq.max(known.first_seq), now) as i64,
            import as i8,
            version as i64,
            next.encode(),
            expected_version,
        );
        if cql.conditional(&[Query::RaiseFloors.with(values)]).await? {
            return Ok(());
        }
    }
}

/// Checks at a start whether the database has gone back in time. A keyspace that a node has marked as such is refused.
/// Otherwise the keyspace is compared with the witness, the file in which this node recorded what it had seen.
///
/// If the database went back while every node was stopped, this calls [`raise_floors`], so that no number is used
/// twice. If the witness says that it went back during this node's previous run, the restore may still be under way, so
/// the start fails and the operator has to run `drover node raise-floors`.
pub(crate) async fn check_witness(cql: &Cql) -> Result<(), ConnectError> {
    let (origin, _) = origin::stored_origin(cql).await?;
    if origin.import == Import::WentBack {
        return Err(ConnectError::Unusable(WENT_BACK.into()));
    }

    let seen = witness::read_witness(cql).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the keyspace's .seen file in DROVER_DATA_DIR, so this start may not notice a restored database");
        None
    });
    let (Some(seen), Some(path)) = (seen, &cql.options.witness) else {
        return Ok(());
    };
    let refusal = || {
        let advice = format!("If this is another database, remove {}", path.display());
        Err(ConnectError::Unusable(format!("{WENT_BACK}. {advice}")))
    };

    let version = rows::read_map(cql, rows::NO_KNOWN_MAP).await?.version();
    let previous_id = NodeId(seen.newest.id);
    let rows = rows::read_rows(cql, vec![previous_id]).await?;
    // Another process may have marked the keyspace or raised its floors during the reads above.
    let (origin, _) = origin::stored_origin(cql).await?;
    let beat = rows.0.get(&previous_id).and_then(|row| row.stored_beat());
    let is_behind = origin.first_seq < seen.first_seq
        || version < seen.map_version
        || seen.is_ahead_of(previous_id, beat);

    match origin.import {
        Import::WentBack => return refusal(),
        // An import replaces the data on purpose, and `first_seq` is raised before that data is served.
        Import::Unfinished | Import::Finished => return Ok(()),
        // The floors were raised, or an import was completed, after the witness was written.
        Import::None if origin.first_seq > seen.first_seq => return Ok(()),
        Import::None if seen.went_back => return refusal(),
        // A keyspace without a map is a new one.
        Import::None if !is_behind || version == Generation::FIRST.0 => return Ok(()),
        Import::None => {}
    }

    tracing::warn!("the database has gone back in time since this node stopped: raising all floors");
    match raise_floors(cql, Some(seen)).await {
        // A member is running on the restored data, and the floors can be raised only while all are stopped.
        Err(ConnectError::InUse) => refusal(),
        raised => raised,
    }
}

/// Stores `home` as the set of replicas whose quorum decides the keyspace's conditional writes. The caller must have
/// opened `cql` with `needs_all_replicas`, so that no datacenter keeps the old value.
pub(crate) async fn move_home(cql: &Cql, home: &Home) -> Result<(), ConnectError> {
    let set = async |home: &Home| cql.conditional(&[Query::SetHome.with((home.encode(),))]).await;
    vacate(cql).await?;

    // A failed write may reach some datacenters and not others. Going through `Moving` ensures that the old and the new
    // home are never both stored, which would let nodes use either.
    set(&Home::Moving).await?;
    while !rows::write_map(cql, &vacate(cql).await?).await? {}
    set(home).await?;
    Ok(())
}
