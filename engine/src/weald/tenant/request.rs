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
    /// Creates the workspace from these records. The answer is `None`, and nothing is written, if it exists.
    Create(Box<Minted>, Answered<Option<Banner>>),
    /// Replaces the workspace's first invite with the one in these records. The answer is `None` if it has been founded.
    ReplaceInvite(Box<Minted>, Answered<Option<Banner>>),
    /// Reports the workspace's counts.
    Report(Answered<RealmReport>),
    /// Reads the workspace's transparency log from the store.
    Log(Answered<TransparencyLog>),
    /// Changes nothing. If the answer says that the workspace is being deleted, the shard has no write of it in flight
    /// and begins none, so its removal may run.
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
    /// Whether the request's answer is the [`Tenant`], which has the size of the control records.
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
