//! Operator requests: create ("mint") a workspace, report its counts, or read its transparency log. They run on the
//! workspace's shard, and fail if this node does not serve it. The *transparency log* is the hash-chained record of its
//! founding, removals, recoveries and ended probations. The requests never reveal content or reissue a bootstrap invite.

use super::{Notice, Tenants};
use crate::core::{Answer, Request, invariant};
use crate::weald::context::{Context, Reply};
use crate::weald::realm::bootstrap::{Banner, Minted};
use crate::weald::realm::inspect::{RealmReport, TransparencyLog};
use drover_storage::control::Outcome;
use drover_storage::{Generation, Partition, RealmId};

/// An operator's request about one workspace.
pub enum Operator {
    /// Creates the workspace.
    Mint {
        /// Its initial records, built off the shard because hashing the invite code is slow.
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

pub(crate) fn operate(realm: RealmId, operator: Operator, cx: &mut Context<'_, Tenants>) {
    let Some(generation) = cx.serving(&realm) else {
        return match operator {
            Operator::Mint { reply, .. } => cx.reply(reply, MintOutcome::Failed),
            Operator::Report { reply } => cx.reply(reply, None),
            Operator::Log { reply } => cx.reply(reply, None),
        };
    };
    match operator {
        // A shared store's cache may list a workspace that another node has removed, so there the commit decides.
        Operator::Mint { reply, .. } if !cx.placement.is_shared() && cx.directory.has_realm(&realm) => {
            cx.reply(reply, MintOutcome::Existed)
        }
        Operator::Mint { minted, reply } => mint(realm, generation, *minted, reply, cx),
        Operator::Log { reply } => cx.ask(
            Request::Load(Partition::main(realm)),
            |_, answer, cx| match answer {
                Answer::Load(stored) => {
                    cx.reply(reply, stored.and_then(|stored| TransparencyLog::of(&stored)).ok())
                }
                _ => invariant::violated("an answer of another shape than its request"),
            },
        ),
        Operator::Report { reply } => cx.tell(Notice::Report(realm, generation, reply)),
    }
}

fn mint(
    id: RealmId,
    generation: Generation,
    minted: Minted,
    reply: Reply<MintOutcome>,
    cx: &mut Context<'_, Tenants>,
) {
    let Minted {
        batch,
        first,
        handoff,
        banner,
        ..
    } = minted;
    cx.tell(Notice::Add(id.clone()));
    let request = Request::Commit(Partition::main(id.clone()), generation, batch);
    cx.ask(request, move |_, answer, cx| match answer {
        Answer::Commit(Ok(Outcome::Applied)) => {
            cx.directory.claimed_realm(&id, first);
            cx.directory.claimed_token(banner.token, &id);
            if cx.serving(&id).is_some() {
                cx.directory.set_handoff(&id, handoff);
                cx.tell(Notice::Load(id));
            }
            cx.reply(reply, MintOutcome::Minted(banner));
        }
        Answer::Commit(Ok(Outcome::Refused)) => cx.reply(reply, MintOutcome::Existed),
        _ => cx.reply(reply, MintOutcome::Failed),
    });
}
