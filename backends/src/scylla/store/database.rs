//! Opening the keyspace, and the parts that all requests share.

use super::upgrade;
use crate::scylla::connection::Cql;
use crate::scylla::error::{ConnectError, Result};
use crate::scylla::membership::{Node, NodeOptions, offline};
use crate::scylla::operations::{Control, Log, Ownership};
use crate::scylla::options::{Mode, Options};
use crate::scylla::tables::home::{self, Home};
use crate::scylla::tables::origin::{self, Import, Origin};
use std::sync::Arc;

/// An open keyspace.
pub(crate) struct Database {
    pub(crate) cql: Arc<Cql>,
    /// This process as a member of the cluster. `None` unless the keyspace is open for writing.
    pub(crate) node: Option<Arc<Node>>,
    pub(super) log: Log,
    pub(super) control: Control,
    /// The answer to [`drover_storage::Store::first_seq`].
    pub(super) first_seq: u64,
    /// Whether an import had begun and not finished when the keyspace was opened.
    pub(super) was_interrupted: bool,
}

impl Database {
    /// Connects, and in write mode also starts this process's cluster membership. A writer without `node` options is a
    /// cluster of one: it owns every slot, and has no `Host` (shards to tell about them).
    pub(crate) async fn open(
        options: Options,
        mode: Mode,
        node: Option<NodeOptions>,
    ) -> Result<Self, ConnectError> {
        let mut db = Self::new(Cql::connect(options, mode, node.is_some()).await?);
        let entered = db.enter(node.unwrap_or_default()).await;
        entered.map_err(|error| db.explain(error))?;
        Ok(db)
    }

    fn new(cql: Cql) -> Self {
        let cql = Arc::new(cql);
        let ownership = Arc::new(Ownership::new(cql.clone()));
        Self {
            log: Log::new(&cql, &ownership),
            control: Control::new(&cql, &ownership),
            cql,
            node: None,
            first_seq: 1,
            was_interrupted: false,
        }
    }

    /// Starts this process's cluster membership if the keyspace is open for writing, and learns where the keyspace's
    /// sequence numbers start.
    async fn enter(&mut self, options: NodeOptions) -> Result<(), ConnectError> {
        let origin = if self.cql.is_writer {
            self.start_node(options).await?
        } else {
            origin::load(&self.cql).await?
        };

        self.first_seq = origin.first_seq;
        self.was_interrupted = origin.import == Import::Unfinished;
        Ok(())
    }

    /// Makes sure that this process may write to the keyspace, and then starts its membership.
    async fn start_node(&mut self, options: NodeOptions) -> Result<Origin, ConnectError> {
        if self.cql.is_old_schema {
            upgrade::run(self.cql.clone(), &self.control.directory).await?;
        }
        if let Some(refusal) = home::foreign_home(&self.cql).await? {
            return Err(refusal);
        }

        if self.cql.options.is_restored {
            offline::raise_floors(&self.cql, None).await?;
        } else {
            offline::check_witness(&self.cql).await?;
        }

        let (node, origin) = Node::start(self.cql.clone(), options).await?;
        self.cql.history.note_first_seq(origin.first_seq);
        self.node = Some(node);
        Ok(origin)
    }

    /// Adds the database's reason to a failure.
    fn explain(&self, error: ConnectError) -> ConnectError {
        match (error, self.cql.cause()) {
            (ConnectError::Unavailable(error), Some(cause)) => {
                ConnectError::Unavailable(format!("{error}: {cause}"))
            }
            (error, _) => error,
        }
    }

    /// Stores the home (the replicas whose quorum decides conditional writes) that this process's options imply, and
    /// returns its description.
    pub(crate) async fn move_home(&self) -> Result<String, ConnectError> {
        if self.cql.is_old_schema {
            let advice =
                "the keyspace has an old schema and no home yet: the first relay that starts sets it";
            return Err(ConnectError::Unusable(advice.into()));
        }

        let home = Home::of(&self.cql.options);
        let moved = offline::move_home(&self.cql, &home).await;
        moved
            .map(|()| home.to_string())
            .map_err(|error| self.explain(error))
    }
}
