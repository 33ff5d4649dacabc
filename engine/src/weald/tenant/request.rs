//! The operator's requests about one workspace. Each travels unchanged from its route to the code that carries it out.

use super::{Change, Refused, Tenant};
use crate::weald::context::Reply;
use crate::weald::realm::bootstrap::{Banner, Minted};
use crate::weald::realm::inspect::{RealmReport, TransparencyLog};
use crate::weald::realm::ledger::Usage;

/// Receives the outcome of a [`Request`]. If a commit fails, it may be dropped without a call, which means
/// [`Refused::Unavailable`].
pub type Answered<T> = Reply<Result<T, Refused>>;

/// What the operator asks of a workspace's shard, and who waits for the answer. No request reveals content.
pub enum Request {
    /// Creates the workspace from the minted records. If the workspace exists, nothing is written and the answer is
    /// `None`.
    Create(Box<Minted>, Answered<Option<Banner>>),
    /// Replaces the workspace's first invite with the minted one. If the workspace has been founded, nothing is
    /// replaced and the answer is `None`.
    ReplaceInvite(Box<Minted>, Answered<Option<Banner>>),
    /// Reports a summary of the workspace, with its numbers of access set entries, groups and log bytes.
    Report(Answered<RealmReport>),
    /// Reads the workspace's transparency log from the store.
    Log(Answered<TransparencyLog>),
    /// Returns the workspace's state, limits and usage. If the state is `Deleting`, the shard has no write to the
    /// workspace in flight and begins none, so the workspace's removal may run.
    Show(Answered<Tenant>),
    /// Changes the workspace's state or limits. It is answered once the change is durable and in force.
    Change(Change, Answered<Tenant>),
    /// Sets the workspace's media quota, even before it is created. `None` is no limit.
    SetQuota(Option<u64>, Answered<Usage>),
    /// Marks the workspace as being deleted, unless it is already.
    Delete(Answered<Tenant>),
    /// Frees the workspace's name, after the removal has cleared everything else.
    Free(Answered<Tenant>),
}

impl Request {
    /// Whether the request is answered with a [`Tenant`], whose `control_bytes` must be measured first.
    pub(crate) fn shows_tenant(&self) -> bool {
        matches!(
            self,
            Self::Show(_) | Self::Change(..) | Self::Delete(_) | Self::Free(_)
        )
    }

    pub(crate) fn refuse(self, why: Refused) {
        match self {
            Self::Create(_, reply) | Self::ReplaceInvite(_, reply) => reply(Err(why)),
            Self::Report(reply) => reply(Err(why)),
            Self::Log(reply) => reply(Err(why)),
            Self::SetQuota(_, reply) => reply(Err(why)),
            Self::Show(reply) | Self::Change(_, reply) | Self::Delete(reply) | Self::Free(reply) => {
                reply(Err(why))
            }
        }
    }
}
