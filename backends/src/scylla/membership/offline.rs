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

/// The least amount by which `raise_floors` raises the map's version. A snapshot's tables are not from one moment, so
/// its data can carry later generations than its map.
const VERSIONS_SKIPPED: u64 = 1 << 24;

/// Waits until every member is fenced, and returns the next map, without members and not yet stored. It fences each
/// member whose row stays unchanged for its lease. Fails with [`ConnectError::InUse`] if a member is running.
async fn vacate(cql: &Cql) -> Result<StoredMap, ConnectError> {
    let mut first_seen = BTreeMap::new();
    loop {
        let map = rows::read_map(cql, None).await?;
        let rows = rows::read_rows(cql, map.ids().collect()).await?;
        if map.ids().all(|id| rows.unfenced(id).is_none()) {
            let mut next = map.successor();
            for id in map.ids() {
                next.remove(id, rows.ceiling(id, &map, cql.time.wall_us()));
            }
            return Ok(next);
        }

        for (id, row) in rows.0.iter().filter(|(_, row)| !row.fenced) {
            let (beat, since) = *first_seen.entry(*id).or_insert((row.beat, Instant::now()));
            if beat != row.beat {
                return Err(ConnectError::InUse);
            }
            let is_predecessor = row.identity.is_some() && row.identity == cql.options.identity;
            if is_predecessor || since.elapsed() >= Duration::from_millis(row.lease_ms as u64) {
                let fence = Query::FenceNode.with((id.0 as i64, row.stored_beat()));
                cql.conditional(&[fence]).await?;
            }
        }
        sleep(RETRY_EVERY).await;
    }
}

/// Makes sequence numbers, generations and write timestamps continue above all that the keyspace can have used before
/// it was restored from a snapshot. `witness` is what this node had seen before it stopped. If it is given, and shows
/// that another process has raised the numbers since, nothing is done.
pub(crate) async fn raise_floors(cql: &Cql, witness: Option<Seen>) -> Result<(), ConnectError> {
    let known = witness::read_witness(cql).unwrap_or_default();
    loop {
        // `vacate` fails if a member is running. That is not an error if another process has already raised the
        // numbers, so the result is examined only after the check for that below.
        let next = vacate(cql).await;
        let (origin, _) = origin::stored_origin(cql).await?;
        if witness.is_some_and(|seen| origin.first_seq > seen.first_seq) {
            return Ok(());
        }

        let mut next = next?;
        let now_us = cql.time.wall_us();
        let previous = next.version() - 1;
        // The Unix time in milliseconds exceeds every version that the lost writes can have reached, even if they
        // include an earlier run of this function.
        let version = (previous.max(known.map_version) + VERSIONS_SKIPPED).max(now_us as u64 / 1000);
        Arc::make_mut(&mut next.map).version = version;
        next.floor = next.floor.max(now_us);

        let now = UNIX_EPOCH + Duration::from_micros(now_us as u64);
        let import = match origin.import {
            Import::WentBack => Import::None,
            import => import,
        };
        let values = (
            first_seq_of_copy(origin.first_seq.max(known.first_seq), now) as i64,
            import as i8,
            version as i64,
            next.encode(),
            (previous > Generation::FIRST.0).then_some(previous as i64),
        );
        if cql.conditional(&[Query::RaiseFloors.with(values)]).await? {
            return Ok(());
        }
    }
}

/// Checks at a start whether the database has gone back in time. A keyspace that a node has marked as such is refused.
/// Otherwise the keyspace is compared with the witness, the file in which this node recorded what it had seen.
///
/// If the database went back while every node was stopped, this calls [`raise_floors`]. If it went back while this node
/// was running, the restore may still be under way, so the start fails and the operator has to raise the floors.
pub(crate) async fn check_witness(cql: &Cql) -> Result<(), ConnectError> {
    let (origin, _) = origin::stored_origin(cql).await?;
    if origin.import == Import::WentBack {
        return Err(ConnectError::Unusable(WENT_BACK.into()));
    }

    let (Some(seen), Some(path)) = (witness::read_witness(cql), &cql.options.witness) else {
        return Ok(());
    };
    let refusal = || {
        let advice = format!("If this is another database, remove {}", path.display());
        Err(ConnectError::Unusable(format!("{WENT_BACK}. {advice}")))
    };

    let version = rows::read_map(cql, None).await?.version();
    let me = NodeId(seen.newest.id);
    let rows = rows::read_rows(cql, vec![me]).await?;
    let (origin, _) = origin::stored_origin(cql).await?;
    let beat = rows.0.get(&me).and_then(|row| row.stored_beat());
    let is_behind =
        origin.first_seq < seen.first_seq || version < seen.map_version || seen.is_ahead_of(me, beat);

    match origin.import {
        Import::WentBack => return refusal(),
        Import::Unfinished | Import::Finished => return Ok(()),
        Import::None if origin.first_seq > seen.first_seq => return Ok(()),
        Import::None if seen.went_back => return refusal(),
        // A keyspace without a map is a new one.
        Import::None if !is_behind || version == Generation::FIRST.0 => return Ok(()),
        Import::None => {}
    }

    tracing::warn!("the database has gone back in time since this node stopped: raising all floors");
    match raise_floors(cql, Some(seen)).await {
        Err(ConnectError::InUse) => refusal(),
        raised => raised,
    }
}

/// Stores `home` as the set of replicas whose quorum decides the keyspace's conditional writes. The driver's session
/// must wait for all replicas, so that no datacenter keeps the old value.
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
