//! The public forms of a [`Request`]. The relay itself does not use them.

use super::request::Request;
use super::{Change, Refused, Tenant};
use crate::weald::context::Reply;
use crate::weald::realm::bootstrap::{Banner, Minted};
use crate::weald::realm::inspect::{RealmReport, TransparencyLog};

/// An operator's request about one workspace.
pub enum Operator {
    /// Creates the workspace.
    Mint {
        /// The workspace's initial records, built off the shard because hashing the invite code is slow.
        minted: Box<Minted>,
        /// Receives the outcome.
        reply: Reply<MintOutcome>,
    },
    /// Reports the workspace's counts.
    Report {
        /// Receives the report, or `None` if the workspace cannot be loaded.
        reply: Reply<Option<RealmReport>>,
    },
    /// Reads the transparency log from the store, since it is not kept in memory.
    Log {
        /// Receives the log, or `None` if it cannot be read.
        reply: Reply<Option<TransparencyLog>>,
    },
}

/// The outcome of creating a workspace.
pub enum MintOutcome {
    /// The workspace was created. Print the banner once.
    Minted(Banner),
    /// The workspace already existed. Nothing was written, and its invite code is not shown again.
    Existed,
    /// The store failed, or this node does not serve the workspace.
    Failed,
}

impl Operator {
    pub(crate) fn into_request(self) -> Request {
        match self {
            Self::Mint { minted, reply } => Request::Create(
                minted,
                Box::new(|created| {
                    reply(match created {
                        Ok(Some(banner)) => MintOutcome::Minted(banner),
                        Ok(None) => MintOutcome::Existed,
                        Err(_) => MintOutcome::Failed,
                    })
                }),
            ),
            Self::Report { reply } => Request::Report(Box::new(|report| reply(report.ok()))),
            Self::Log { reply } => Request::Log(Box::new(|log| reply(log.ok()))),
        }
    }
}

/// The operator's request about a tenant. Each is answered with the [`Tenant`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Order {
    /// Returns the workspace's state, limits and usage. If the state is [`State::Deleting`](super::State::Deleting),
    /// the shard has no write to the workspace in flight and begins none, so the workspace's
    /// [`Removal`](crate::weald::removal::Removal) may run.
    Show,
    /// Changes the state or the limits. It is answered once the change is durable and in force.
    Change(Change),
    /// Changes the state to [`State::Deleting`](super::State::Deleting), unless it is that already.
    Delete,
    /// Makes the workspace's name available again, after the removal has cleared everything else.
    Free,
}

impl Order {
    pub(crate) fn into_request(self, reply: Reply<Result<Tenant, Refused>>) -> Request {
        match self {
            Self::Show => Request::Show(reply),
            Self::Change(change) => Request::Change(change, reply),
            Self::Delete => Request::Delete(reply),
            Self::Free => Request::Free(reply),
        }
    }
}
