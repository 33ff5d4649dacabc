//! What an operator's commands do, from a process that is no member. Requests are flags in the map, which every node reads
//! at least once a second.

use super::map::StoredMap;
use super::report::Report;
use super::{placement, rows};
use crate::scylla::connection::{Cql, RETRY_EVERY};
use crate::scylla::tables::home;
use drover_storage::StoreError;
use drover_storage::cluster::NodeId;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a drain or a balance may take, in addition to the longest lease of any member. The lease is added because a
/// member that has just died holds up the command until it is fenced.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A member, as [`Admin::list`](crate::scylla::Admin::list) shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeInfo {
    /// The member's id.
    pub id: NodeId,
    /// The address that the member advertises; `None` for a cluster of one.
    pub address: Option<SocketAddr>,
    /// Whether the member is draining: it is handing all its slots over, or has already done so.
    pub is_draining: bool,
    /// Whether the member takes no slots because it lacks links with the others.
    pub is_cut_off: bool,
    /// How many slots the member owns.
    pub slots: usize,
    /// The number of the member's clients at its last beat.
    pub connections: u64,
    /// The member's [`NodeOptions::release`](super::NodeOptions::release).
    pub release: String,
}

/// Why a command failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The id is not that of a member.
    #[error("no member of the cluster has this id")]
    UnknownNode,
    /// No member can take the slots: each candidate is draining, has weight 0, is cut off or is read-only.
    #[error("no other node can take over")]
    NoSuccessor,
    /// The members did not finish the drain or the balance in time.
    #[error("the nodes did not finish in time: check that they run and can reach each other")]
    Stalled,
    /// The database did not answer.
    #[error("{0}")]
    Unavailable(String),
}

impl super::Node {
    /// [`Admin::balance`](crate::scylla::Admin::balance) for the simulator, which cannot block.
    pub(crate) async fn balance(&self) -> Result<(), AdminError> {
        Task::Balance.pursue(&self.cql).await
    }
}

/// The members that are not fenced, oldest first.
pub(crate) async fn list_members(cql: &Cql) -> Result<Vec<NodeInfo>, StoreError> {
    let map = read_map(cql).await?;
    let rows = rows::read_rows(cql, map.ids().collect()).await?;
    let members = map.map.members.iter().filter_map(|member| {
        rows.unfenced(member.id).map(|row| NodeInfo {
            id: member.id,
            address: member.address,
            is_draining: map.draining.contains(&member.id),
            is_cut_off: Report::decode(&row.settings).is_some_and(|it| it.is_cut_off),
            slots: map.slots_of(Some(member.id)).len(),
            connections: row.connections as u64,
            release: row.release.clone(),
        })
    });
    Ok(members.collect())
}

/// The current map. A keyspace with an old schema has none, and counts as one that no node has joined.
pub(crate) async fn read_map(cql: &Cql) -> Result<StoredMap, StoreError> {
    if cql.is_old_schema {
        Ok(StoredMap::initial(0))
    } else {
        rows::read_map(cql, rows::NO_KNOWN_MAP).await
    }
}

/// What an operator asks of the members.
#[derive(Clone, Copy)]
pub(crate) enum Task {
    Drain(NodeId),
    Balance,
}

impl Task {
    /// Asks the members to carry out this task, by a flag in the stored map of members and slots, and waits until they
    /// have done so. If they cannot, the flag is cleared again, unless the node to drain has no slots left.
    pub(crate) async fn pursue(self, cql: &Cql) -> Result<(), AdminError> {
        let began = Instant::now();
        if !cql.is_old_schema
            && let Some(refusal) = home::foreign_home(cql)
                .await
                .unwrap_or_else(|error| Some(error.into()))
        {
            return Err(AdminError::Unavailable(refusal.to_string()));
        }

        loop {
            match self.step(cql, began.elapsed()).await {
                Ok(Some(outcome)) => return outcome,
                Err(error) if began.elapsed() > CHANGE_TIMEOUT => {
                    return Err(AdminError::Unavailable(cql.cause().unwrap_or(error.to_string())));
                }
                Ok(None) | Err(_) => sleep(RETRY_EVERY).await,
            }
        }
    }

    /// Reads the map once, and sets this task's flag in it, or clears the flag if the task has failed. Returns the
    /// outcome, once there is one.
    async fn step(self, cql: &Cql, elapsed: Duration) -> Result<Option<Result<(), AdminError>>, StoreError> {
        let map = read_map(cql).await?;
        let rows = rows::read_rows(cql, map.ids().collect()).await?;

        let (is_done, has_taker) = match self {
            Self::Drain(node) => {
                let is_empty = map.draining.contains(&node) && map.slots_of(Some(node)).is_empty();
                let has_no_clients = rows
                    .unfenced(node)
                    .is_some_and(|row| row.drained && row.connections == 0);
                let has_taker = map.takers().any(|id| id != node && rows.unfenced(id).is_some());
                (!map.has(node) || (is_empty && has_no_clients), has_taker)
            }
            Self::Balance => (placement::is_even(&map), map.takers().next().is_some()),
        };
        if is_done {
            return Ok(Some(Ok(())));
        }

        // A member that has just died holds up the task until its lease has run out and it is fenced.
        let longest_lease_ms = rows.0.values().map(|row| row.lease_ms as u64).max().unwrap_or(0);
        let failure = if !has_taker {
            Some(AdminError::NoSuccessor)
        } else if elapsed > CHANGE_TIMEOUT + Duration::from_millis(longest_lease_ms) {
            Some(AdminError::Stalled)
        } else {
            None
        };

        let mut next = map.successor();
        match self {
            Self::Drain(node) if failure.is_none() => drop(next.draining.insert(node)),
            // The drain has failed and the node still owns slots, so cancel the drain and let the node continue to
            // serve.
            Self::Drain(node) if !map.slots_of(Some(node)).is_empty() => drop(next.draining.remove(&node)),
            // A node without slots has nothing left to hand over, so a drain that has begun is left to finish.
            Self::Drain(_) => {}
            Self::Balance => next.is_balancing = failure.is_none(),
        }

        // A failure is reported only once the map that cancels the task is stored, or if the map needs no change.
        let is_unchanged = next == map.successor();
        let is_stored = is_unchanged || rows::write_map(cql, &next).await?;
        Ok(if is_stored { failure.map(Err) } else { None })
    }
}
