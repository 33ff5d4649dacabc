//! The keyspace's *home*: the set of replicas whose quorum decides conditional writes. Fencing a node and changing the
//! cluster's map are safe only if all nodes use the same home, so that their quorums overlap.
//!
//! The home is recorded in a second row of `meta`, which earlier releases do not read. The first writer records it at a
//! quorum of all datacenters, so writers in two datacenters that cannot reach each other cannot both succeed. Later
//! starts only read the row, and need only the quorum that their own settings name.

use super::ATTEMPTS;
use crate::scylla::connection::{Cql, Query};
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::options::Options;
use drover_storage::StoreError;
use std::fmt;

/// The set of replicas whose quorum decides the keyspace's conditional writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Home {
    /// Conditional writes are decided by a quorum of this datacenter's replicas, as with the consistency setting
    /// `local_quorum`.
    Datacenter(String),
    /// Conditional writes are decided by a quorum of all datacenters' replicas, as with the consistency setting
    /// `quorum`. Such a quorum need not overlap the quorum of any one datacenter.
    Everywhere,
    /// `drover node move-home` has begun to change which replicas decide conditional writes. No process may write until
    /// that command has finished.
    Moving,
}

impl Home {
    /// The replicas that decide conditional writes under the datacenter and the consistency in `options`.
    pub(crate) fn of(options: &Options) -> Self {
        match &options.datacenter {
            Some(name) if !options.global_quorum => Self::Datacenter(name.clone()),
            _ => Self::Everywhere,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Datacenter(name) => format!("datacenter {name}").into(),
            Self::Everywhere => "everywhere".into(),
            Self::Moving => "moving".into(),
        }
    }

    /// Parses the stored choice of the replicas that decide conditional writes. An unknown value is read as `Moving`,
    /// which refuses every writer until the operator runs `drover node move-home`.
    fn decode(bytes: &[u8]) -> Self {
        match bytes.strip_prefix(b"datacenter ") {
            Some(name) => Self::Datacenter(String::from_utf8_lossy(name).into()),
            None if bytes == Self::Everywhere.encode() => Self::Everywhere,
            None => Self::Moving,
        }
    }

    /// Whether every quorum of the keyspace's deciding replicas, `self`, overlaps every quorum of those that this
    /// process would use, `ours`. That holds if the two are equal. It also holds between `local_quorum` and `quorum` if
    /// the database has only one datacenter.
    fn admits(&self, ours: &Self, datacenters: usize) -> bool {
        let is_either_global = *self == Self::Everywhere || *ours == Self::Everywhere;
        self == ours || (*self != Self::Moving && is_either_global && datacenters == 1)
    }
}

impl fmt::Display for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Datacenter(name) => write!(f, "local_quorum in datacenter {name}"),
            Self::Everywhere => f.write_str("quorum over all datacenters"),
            Self::Moving => f.write_str("undecided, since a move did not finish"),
        }
    }
}

/// Checks that this process's datacenter and consistency settings match the keyspace's [`Home`]. Returns the error to
/// report if they do not, and the process must then make no conditional write. If the keyspace has no home yet and is
/// open for writing, this first records the home that the settings imply.
pub(crate) async fn foreign_home(cql: &Cql) -> Result<Option<ConnectError>> {
    let ours = Home::of(&cql.options);
    let mut home = read_home(cql, Query::Home).await?;
    for _ in 0..ATTEMPTS {
        if home.is_none() && cql.is_writer {
            // Nodes that start together compete for this write. Its result is ignored, since the read below shows who
            // won.
            let _ = cql.conditional(&[Query::ClaimHome.with((ours.encode(),))]).await;
            home = read_home(cql, Query::GlobalHome).await?;
        }
    }

    match home {
        None if cql.is_writer => Err(StoreError::NotCommitted),
        Some(home) if !home.admits(&ours, cql.datacenters) => Ok(Some(ConnectError::Unusable(format!(
            "the home of keyspace {} is {home}, but these settings mean {ours}. Give all nodes the same \
                 DROVER_SCYLLA_DATACENTER and DROVER_SCYLLA_CONSISTENCY, or stop them and run drover node move-home",
            cql.options.keyspace
        )))),
        _ => Ok(None),
    }
}

async fn read_home(cql: &Cql, query: Query) -> Result<Option<Home>> {
    let row: Option<(Option<Vec<u8>>,)> = cql.row(query.with(())).await?;
    Ok(row.and_then(|(cell,)| cell).map(|bytes| Home::decode(&bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_admits_only_quorums_that_overlap_its_own() {
        let [east, west] = ["east", "west"].map(|name| Home::Datacenter(name.into()));
        for (home, ours, in_one, in_two) in [
            (&east, &east, true, true),
            (&east, &west, false, false),
            (&east, &Home::Everywhere, true, false),
            (&Home::Everywhere, &east, true, false),
            (&Home::Everywhere, &Home::Everywhere, true, true),
            (&Home::Moving, &Home::Everywhere, false, false),
            (&Home::Moving, &east, false, false),
        ] {
            let home = Home::decode(&home.encode());
            assert_eq!(
                [1, 2].map(|n| home.admits(ours, n)),
                [in_one, in_two],
                "{home}, {ours}"
            );
        }
    }
}
