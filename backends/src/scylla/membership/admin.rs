//! What an operator's commands do, from a process that is no member. Requests are flags in the map, which every node reads
//! at least once a second.

use super::map::StoredMap;
use super::placement;
use super::report::Report;
use crate::scylla::lease::RETRY_EVERY;
use crate::scylla::session::Cql;
use crate::scylla::{ConnectError, Options, Scylla};
use drover_storage::cluster::{NodeId, Slot};
use drover_storage::{RealmId, StoreError, wait};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a request may take, beyond the longest lease: a member that has just died holds it up until it is fenced.
const PATIENCE: Duration = Duration::from_secs(30);

/// A member, as [`Admin::list`] shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeInfo {
    /// Its id.
    pub id: NodeId,
    /// What it advertises; `None` for a cluster of one.
    pub address: Option<SocketAddr>,
    /// Whether it gives up its slots, or has done so.
    pub is_draining: bool,
    /// Whether it takes no slots because it lacks links with the others.
    pub is_cut_off: bool,
    /// How many slots it owns.
    pub slots: usize,
    /// Its clients at its last beat.
    pub connections: u64,
    /// [`NodeOptions::release`](super::NodeOptions::release).
    pub release: String,
}

/// Why a command failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The id is not that of a member.
    #[error("no member of the cluster has this id")]
    UnknownNode,
    /// Every other member drains, has weight 0, is cut off or is read-only.
    #[error("no other node can take over")]
    NoSuccessor,
    /// The members did not finish in time.
    #[error("the nodes did not finish in time: check that they run and can reach each other")]
    Stalled,
    /// The database did not answer.
    #[error("{0}")]
    Unavailable(String),
}

/// Inspects and steers a cluster. Every method blocks.
pub struct Admin(Scylla);

impl Admin {
    /// Connects to an existing store.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn connect(options: Options) -> Result<Self, ConnectError> {
        Scylla::open_read_only(options).map(Self)
    }

    /// The members that are not fenced, oldest first.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`].
    pub fn list(&self) -> Result<Vec<NodeInfo>, AdminError> {
        self.run(|cql| async move {
            let map = read_map(&cql).await?;
            let rows = cql.read_rows(map.ids().collect()).await?;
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
        })
    }

    /// The owner of a realm's slot; `None` while it is free.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`].
    pub fn owner(&self, realm: &RealmId) -> Result<Option<NodeId>, AdminError> {
        let slot = Slot::of(realm);
        self.run(|cql| async move { Ok(read_map(&cql).await?.tenure(slot).node) })
    }

    /// Returns when the node has no slots and no clients, or is gone. If it cannot get rid of its slots, it serves on.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn drain(&self, node: NodeId) -> Result<(), AdminError> {
        if !self.list()?.iter().any(|member| member.id == node) {
            return Err(AdminError::UnknownNode);
        }
        self.run(|cql| async move { Ok(Task::Drain(node).pursue(&cql).await) })?
    }

    /// Moves slots, busy ones too, and returns when the shares follow the weights.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn balance(&self) -> Result<(), AdminError> {
        self.run(|cql| async move { Ok(Task::Balance.pursue(&cql).await) })?
    }

    fn run<T: Send + 'static, F>(&self, run: impl FnOnce(Arc<Cql>) -> F) -> Result<T, AdminError>
    where
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        wait(|done| self.0.query(done, |db| run(db.cql.clone())))
            .map_err(|error| AdminError::Unavailable(error.explain(&self.0)))
    }
}

impl super::Node {
    /// [`Admin::balance`] for the simulator, which cannot block.
    pub(in crate::scylla) async fn balance(&self) -> Result<(), AdminError> {
        Task::Balance.pursue(&self.cql).await
    }
}

async fn read_map(cql: &Cql) -> Result<StoredMap, StoreError> {
    match cql.is_old_schema {
        true => Ok(StoredMap::initial(0)),
        false => cql.read_map(None).await,
    }
}

#[derive(Clone, Copy)]
enum Task {
    Drain(NodeId),
    Balance,
}

impl Task {
    /// Keeps the request in the map until it is fulfilled, and takes it back if it fails.
    async fn pursue(self, cql: &Cql) -> Result<(), AdminError> {
        let began = Instant::now();
        if !cql.is_old_schema
            && let Some(refusal) = cql
                .foreign_home()
                .await
                .unwrap_or_else(|error| Some(error.into()))
        {
            return Err(AdminError::Unavailable(refusal.to_string()));
        }
        loop {
            match self.step(cql, began.elapsed()).await {
                Ok(Some(outcome)) => return outcome,
                Err(error) if began.elapsed() > PATIENCE => {
                    return Err(AdminError::Unavailable(cql.cause().unwrap_or(error.to_string())));
                }
                Ok(None) | Err(_) => sleep(RETRY_EVERY).await,
            }
        }
    }

    /// The outcome, once there is one.
    async fn step(self, cql: &Cql, elapsed: Duration) -> Result<Option<Result<(), AdminError>>, StoreError> {
        let map = read_map(cql).await?;
        let rows = cql.read_rows(map.ids().collect()).await?;
        let (is_done, has_successor) = match self {
            Self::Drain(node) => {
                let is_empty = map.draining.contains(&node) && map.slots_of(Some(node)).is_empty();
                let has_no_clients = rows
                    .unfenced(node)
                    .is_some_and(|row| row.drained && row.connections == 0);
                let has_successor = map.takers().any(|id| id != node && rows.unfenced(id).is_some());
                (!map.has(node) || (is_empty && has_no_clients), has_successor)
            }
            Self::Balance => (placement::is_even(&map), map.takers().next().is_some()),
        };
        if is_done {
            return Ok(Some(Ok(())));
        }
        let lease_ms = rows.0.values().map(|row| row.lease_ms as u64).max().unwrap_or(0);
        let failure = match has_successor {
            false => Some(AdminError::NoSuccessor),
            true => (elapsed > PATIENCE + Duration::from_millis(lease_ms)).then_some(AdminError::Stalled),
        };
        let mut next = map.successor();
        match self {
            Self::Drain(node) if failure.is_none() => drop(next.draining.insert(node)),
            Self::Drain(node) if !map.slots_of(Some(node)).is_empty() => drop(next.draining.remove(&node)),
            Self::Drain(_) => {}
            Self::Balance => next.is_balancing = failure.is_none(),
        }
        let is_stored = next == map.successor() || cql.write_map(&next).await?;
        Ok(failure.filter(|_| is_stored).map(Err))
    }
}
