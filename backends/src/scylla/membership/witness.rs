//! Recording what this node has [seen of the database](crate::scylla::connection::history): in the witness file while it runs,
//! and by a mark on the keyspace if the database has gone back in time.

use crate::scylla::connection::history::{Seen, WENT_BACK};
use crate::scylla::connection::{Cql, Query, RETRY_EVERY};
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::tables::origin::{self, Import};
use std::time::Duration;
use std::{fs, io};
use tokio::time::{sleep, timeout};

/// How often the witness file is brought up to date. It records the highest map version and beat number that this node
/// has seen, so that the next start can notice a database that was restored from a snapshot.
const WITNESS_EVERY: Duration = Duration::from_secs(1);
/// How long a stopping node tries to write its witness file. A node that stops because the database has lost writes
/// then tries for as long again to mark the keyspace, so that the other nodes stop too.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the witness file, in which an earlier process with this data folder recorded the highest values that it had
/// seen in the database. Returns `None` if there is no such file, and fails if it is unreadable or damaged.
pub(super) fn read_witness(cql: &Cql) -> io::Result<Option<Seen>> {
    let Some(path) = &cql.options.witness else {
        return Ok(None);
    };
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };

    let seen = Seen::decode(&text).ok_or_else(|| io::Error::other("it is damaged"))?;
    Ok(Some(seen))
}

/// Regularly saves the first sequence number, the map version and the beat number that this process has seen to the
/// witness file. If the next start finds lower ones in the database, it has lost writes. Never ends.
pub(super) async fn keep_witness(cql: &Cql) {
    let mut has_warned = false;
    while let Some(path) = &cql.options.witness {
        sleep(WITNESS_EVERY).await;
        if let Err(error) = cql.history.write_witness(path).await
            && !has_warned
        {
            has_warned = true;
            tracing::warn!(%error, "cannot write to DROVER_DATA_DIR, so the next start may not notice a restored database");
        }
    }
    std::future::pending().await
}

/// Saves what this node has seen of the database to the witness file a last time, when the node stops. If the database
/// has lost writes, as after the restore of a snapshot, this also marks the keyspace so that other nodes stop, and
/// returns the error to report.
pub(super) async fn close_history(cql: &Cql) -> Option<ConnectError> {
    if let Some(path) = &cql.options.witness {
        let _ = timeout(CLOSE_TIMEOUT, cql.history.write_witness(path)).await;
    }

    let seen = cql.history.seen();
    if !seen.went_back {
        return None;
    }

    let marking = async {
        while mark(cql, seen).await.is_err() {
            sleep(RETRY_EVERY).await;
        }
    };
    let _ = timeout(CLOSE_TIMEOUT, marking).await;
    Some(ConnectError::Unusable(WENT_BACK.into()))
}

/// Marks the keyspace as having gone back in time, which stops all nodes so that they use no sequence number twice. No
/// mark is needed if `first_seq`, at which new sequence numbers start, has been raised since `seen`, or if an import
/// will raise it.
async fn mark(cql: &Cql, seen: Seen) -> Result<()> {
    let (origin, first_cell) = origin::stored_origin(cql).await?;
    if origin.import == Import::None && origin.first_seq <= seen.first_seq {
        let mark = Query::MarkOrigin.with((Import::WentBack as i8, first_cell));
        cql.conditional(&[mark]).await?;
    }
    Ok(())
}
