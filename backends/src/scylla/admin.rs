//! The operator's commands on a cluster, as blocking calls.

use super::connection::Cql;
use super::error::ConnectError;
use super::membership::admin::{self, Task};
use super::membership::{AdminError, NodeInfo};
use super::options::Options;
use super::store::Scylla;
use drover_storage::cluster::{NodeId, Slot};
use drover_storage::{RealmId, StoreError, wait};
use std::sync::Arc;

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
        self.run(|cql| async move { admin::list_members(&cql).await })
    }

    /// The owner of a realm's slot; `None` while it is free.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`].
    pub fn owner(&self, realm: &RealmId) -> Result<Option<NodeId>, AdminError> {
        let slot = Slot::of(realm);
        self.run(|cql| async move { Ok(admin::read_map(&cql).await?.assignment(slot).node) })
    }

    /// Asks the node to drain, and returns when it has no slots and no clients, or is gone. If it cannot hand over its
    /// slots in time, the drain is cancelled, the node keeps serving, and this call fails.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn drain(&self, node: NodeId) -> Result<(), AdminError> {
        if !self.list()?.iter().any(|member| member.id == node) {
            return Err(AdminError::UnknownNode);
        }
        self.run(|cql| async move { Ok(Task::Drain(node).pursue(&cql).await) })?
    }

    /// Moves slots, including those with connections, and returns when each member owns slots in proportion to its
    /// weight.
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
