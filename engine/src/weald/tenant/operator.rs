//! The operator's requests that need no loaded workspace: creating one, reading its transparency log, and setting the quota
//! of one that does not exist yet. The *transparency log* is the hash-chained record of its founding, removals, recoveries
//! and ended probations.

use super::request::{Answered, Request};
use super::{Notice, Refused, Tenants};
use crate::core::{self, Answer, invariant};
use crate::weald::context::Context;
use crate::weald::objects::blob::operator::commit_unloaded;
use crate::weald::realm::bootstrap::{Banner, Minted, realm_key};
use crate::weald::realm::inspect::TransparencyLog;
use crate::weald::realm::ledger::{QUOTA, Usage};
use crate::weald::realm::records;
use drover_storage::control::{Outcome, Write};
use drover_storage::{Generation, Partition, RealmId};

/// Commits the records of a new workspace. The answer is its banner (the invite's token and code, and the genesis
/// fingerprint), or `None` if the workspace exists already.
pub(crate) fn create(
    id: RealmId,
    generation: Generation,
    minted: Minted,
    reply: Answered<Option<Banner>>,
    cx: &mut Context<'_, Tenants>,
) {
    // On a shared store the directory in memory is only a cache, and may list a workspace that another node has
    // removed. This shortcut is then skipped, and the conditional commit finds out whether the workspace exists.
    if !cx.placement.is_shared() && cx.directory.has_realm(&id) {
        cx.reply(reply, Ok(None));
        return;
    }

    let Minted {
        batch,
        first: is_relays_first,
        handoff,
        banner,
        ..
    } = minted;
    // The shard tracks a commit under its realm's index, so the realm gets one first. That neither loads nor lists the
    // workspace, so nothing has to be undone if the commit fails.
    cx.tell(Notice::Add(id.clone()));
    let request = core::Request::Commit(Partition::main(id.clone()), generation, batch);
    cx.ask(request, move |_, answer, cx| match answer {
        Answer::Commit(Ok(Outcome::Applied)) => {
            cx.directory.claimed_realm(&id, is_relays_first);
            cx.directory.claimed_token(banner.token, &id);
            // The workspace may have moved to another node during the commit. That node then reads its handoff, the
            // invite encrypted to the operator's key, from the store.
            if cx.serving(&id).is_some() {
                cx.directory.set_handoff(&id, handoff);
                cx.tell(Notice::Load(id));
            }
            cx.reply(reply, Ok(Some(banner)));
        }
        Answer::Commit(Ok(Outcome::Refused)) => cx.reply(reply, Ok(None)),
        _ => cx.reply(reply, Err(Refused::Unavailable)),
    });
}

/// Reads the workspace's transparency log from the store, since it is not kept in memory.
pub(crate) fn read_log(id: RealmId, reply: Answered<TransparencyLog>, cx: &mut Context<'_, Tenants>) {
    // The scan starts at the transparency log's keys. That skips the access sets, which sort before them.
    let request = core::Request::Scan {
        partition: Partition::main(id),
        from: records::TRANSPARENCY.to_vec(),
        bytes_max: usize::MAX,
    };
    cx.ask(request, |_, answer, cx| {
        let Answer::Load(stored) = answer else {
            invariant::violated("an answer of another shape than its request");
            return;
        };
        let log = stored.and_then(|stored| TransparencyLog::of(&stored));
        cx.reply(reply, log.or(Err(Refused::Unavailable)));
    });
}

pub(super) fn quota_record(limit: Option<u64>) -> Write {
    records::put(QUOTA.to_vec(), &limit)
}

/// Sets a workspace's media quota. A workspace that exists is loaded for that. Otherwise the quota is written directly
/// to the store, and applies once the workspace is created.
pub(crate) fn set_quota(
    id: RealmId,
    limit: Option<u64>,
    reply: Answered<Usage>,
    cx: &mut Context<'_, Tenants>,
) {
    let trusts_directory = !cx.placement.is_shared() || cx.directory.has_realm(&id);
    let lookup = core::Request::Lookup(vec![realm_key(&id)]);
    let set = move |cx: &mut Context<'_, Tenants>| {
        if cx.directory.has_realm(&id) {
            cx.tell(Notice::LoadFor(id, Request::SetQuota(limit, reply)));
        } else {
            commit_unloaded(
                id,
                quota_record(limit),
                Box::new(|()| reply(Ok(Usage::default()))),
                cx,
            );
        }
    };
    if trusts_directory {
        set(cx);
        return;
    }

    // On a shared store the directory is only a cache, so ask the store before concluding that the workspace does not
    // exist. If the lookup fails, `reply` is dropped without a call, which means `Refused::Unavailable`.
    cx.ask(lookup, move |_, answer, cx| {
        if let Answer::Lookup(Ok(entries)) = answer {
            cx.directory.learn(entries.iter().flatten());
            set(cx);
        }
    });
}
