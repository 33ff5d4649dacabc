//! Replaces the bootstrap invite of a workspace that nobody has founded. One commit stores a new genesis key and its invite,
//! and removes the old invite with all that was reserved on it. The workspace keeps its salt, policy and totals.

use super::request::Answered;
use super::{Notice, Tenants};
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::{Context, Operation};
use crate::weald::realm::bootstrap::{Banner, Minted};
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::Genesis;
use crate::weald::realm::{Realm, records};
use drover_storage::control::{ControlBatch, DirectoryKind};
use drover_wire::id::Token;

/// When the workspace was created. If an earlier release did not record that, the time at which it was founded, or else
/// the time at which its bootstrap invite was stored.
pub(super) fn created_ms(realm: &Realm) -> Option<u64> {
    let genesis = realm.genesis.as_ref()?;
    let invited_ms = || Some(realm.invites.get(&Token(genesis.token))?.stored_ms);
    genesis.created_ms.or(genesis.redeemed_ms).or_else(invited_ms)
}

/// The operation that replaces a workspace's bootstrap invite. It runs in the realm's queue, so it cannot overlap with
/// the publication of the first access set.
pub(super) struct ReplaceInvite {
    pub(super) minted: Box<Minted>,
    pub(super) reply: Answered<Option<Banner>>,
}

impl Operation for ReplaceInvite {
    type Part = Tenants;

    fn requester(&self) -> Requester {
        Requester::Background
    }

    fn decide(self: Box<Self>, _: &mut Tenants, realm: &mut Realm, cx: &mut Context<'_, Tenants>) {
        let Self { minted, reply } = *self;
        // The workspace is unclaimed while it has no access set and its bootstrap invite has not been redeemed.
        let is_unclaimed = realm.chain.head.is_none() && realm.is_unspent();
        let old = match &realm.genesis {
            Some(genesis) if is_unclaimed => genesis,
            _ => {
                cx.reply(reply, Ok(None));
                return;
            }
        };

        let Minted {
            batch,
            handoff,
            banner,
            ..
        } = *minted;
        let is_first = cx.directory.first().as_ref() == Some(&realm.id);
        let batch = replacement(batch, realm, Token(old.token), is_first);

        cx.commit(
            realm.index,
            Commit::new(Requester::Background, batch),
            move |_, realm, cx| {
                cx.directory.claimed_token(banner.token, &realm.id);
                // Devices with a seat on the old invite may no longer found the workspace. The handoff, which is the
                // invite encrypted to the operator's key, is replaced too.
                cx.directory.set_founders(&realm.id, None);
                cx.directory.set_handoff(&realm.id, handoff);
                // Reload the realm from its new records. Dropping it also closes the connections of devices that had
                // the old invite.
                cx.tell(Notice::Drop(realm.index));
                cx.tell(Notice::Load(realm.id.clone()));
                cx.reply(reply, Ok(Some(banner)));
            },
        );
    }
}

/// Turns the commit that would create the workspace into one that replaces the invite `old`. `is_first` says
/// whether this is the workspace that the relay created at its first start.
fn replacement(mut batch: ControlBatch, realm: &Realm, old: Token, is_first: bool) -> ControlBatch {
    // The checks require that the workspace does not exist. None is needed instead, since the realm's queue runs one
    // operation at a time.
    batch.checks.clear();
    batch.writes.retain(|write| write.key != records::SALT);

    // The new genesis record keeps the time at which the workspace was created.
    for write in &mut batch.writes {
        if write.key == records::GENESIS
            && let Some(Ok(mut genesis)) = write.value.as_deref().map(records::get::<Genesis>)
        {
            genesis.created_ms = created_ms(realm).or(genesis.created_ms);
            *write = records::put(records::GENESIS.to_vec(), &genesis);
        }
    }

    let mut gone = vec![records::invite_key(&old)];
    gone.extend(realm.grants.keys().map(records::grant_key));
    let seats = realm.seats.keys();
    gone.extend(seats.map(|(token, nonce)| records::seat_key(token, nonce)));
    let commits = realm.commits.iter();
    gone.extend(commits.map(|(token, nonce, group)| records::commit_key(token, nonce, group)));
    let attempts = realm.attempts.keys();
    gone.extend(attempts.map(|(token, source)| records::attempt_key(token, source)));
    // If the new invite is not encrypted to an operator's key, nothing overwrites the encrypted copy of the old one.
    if batch.writes.iter().all(|write| write.key != records::HANDOFF) {
        gone.push(records::HANDOFF.to_vec());
    }
    // The keys come from hash tables, so sorting them makes the commit deterministic.
    gone.sort_unstable();
    batch.writes.extend(gone.into_iter().map(records::remove));

    // Only the value of its directory entry marks the workspace of the relay's first start, so the batch must not
    // overwrite that entry.
    if is_first {
        batch
            .directory
            .retain(|(key, _)| key.kind != DirectoryKind::Realm);
    }
    if realm.invites.contains_key(&old) {
        batch.directory.push((token_key(&old), None));
    }
    batch
}
