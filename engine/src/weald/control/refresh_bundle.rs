//! INVITE refresh: adds a bundle (ciphertext for the joining device) for one group of a live invite, so that the invite
//! stays usable when the group's epoch advances. It replaces an earlier upload for the same epoch. One for the epoch of
//! the invite's own bundle is acknowledged but not stored. Only the last [`REFRESHED_KEPT`] uploads per group are kept.
//! The ciphertext is committed first, and takes effect with a second commit of the invite.

use super::Control;
use super::bundles::{bundle_key, invites_partition};
use super::invites::refresh_frame;
use crate::core::Cause;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::limits::REFRESHED_KEPT;
use crate::weald::realm::records::{Invite, Refreshed};
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::FrameTag;
use bytes::Bytes;
use drover_wire::id::{GroupId, Token};
use drover_wire::weald::invite_admin::RefreshAnswer;

/// A queued request to add a bundle to an invite.
#[derive(Debug)]
pub(crate) struct Refresh {
    pub(crate) origin: Origin,
    pub(crate) token: Token,
    pub(crate) group: GroupId,
    pub(crate) epoch: u64,
    pub(crate) ct: Bytes,
}

/// A refresh that is being stored in two commits: the ciphertext, then the invite that lists it.
#[derive(Debug)]
pub(crate) struct PendingRefresh {
    pub(crate) origin: Origin,
    token: Token,
    invite: Invite,
    /// The old uploads that `invite` no longer lists. Their ciphertexts are deleted once `invite` is committed.
    pruned: Vec<Refreshed>,
}

impl Operation for Refresh {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let refresh = *self;
        let Refresh {
            origin,
            token,
            group,
            epoch,
            ct,
        } = refresh;
        let wall = cx.now.wall;

        let found = realm.live_invite(&token, wall).and_then(|invite| {
            let group_position = invite
                .scopes
                .as_chunks()
                .0
                .iter()
                .position(|scope| *scope == group.0)?;
            Some((invite, group_position))
        });
        let Some((invite, group_position)) = found else {
            let cause = match realm.live_invite(&token, wall) {
                Some(_) => Cause::GroupNotInInvite,
                None => realm.why_not_live(&token, wall),
            };
            cx.note_declined(origin.conn, FrameTag::INVITE, cause);
            cx.answer(origin.conn, refresh_frame(RefreshAnswer::Refused));
            return;
        };

        // The bundle that came with the invite when it was created is never overwritten.
        if invite.issued_epochs.get(group_position) == Some(&epoch) {
            cx.answer(origin.conn, refresh_frame(RefreshAnswer::Accepted));
            return;
        }

        // The upload replaces an earlier one for the same epoch.
        let mut invite = invite.clone();
        invite
            .refreshed
            .retain(|r| r.group != group.0 || r.epoch != epoch);
        invite.refreshed.push(Refreshed {
            group: group.0,
            epoch,
            uploaded_ms: wall.as_ms(),
        });

        // Uploads are listed oldest first, so the surplus is taken from the front.
        let uploads = invite.refreshed.iter().filter(|r| r.group == group.0).count();
        let surplus = uploads.saturating_sub(REFRESHED_KEPT);
        let pruned = invite
            .refreshed
            .extract_if(.., |r| r.group == group.0)
            .take(surplus)
            .collect();

        let partition = invites_partition(&realm.id);
        let writes = vec![records::put_raw(bundle_key(&token, &group.0, epoch), ct)];
        let pending = PendingRefresh {
            origin,
            token,
            invite,
            pruned,
        };
        let commit = Commit::writes(origin, writes).in_partition(partition);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            commit_refresh(realm, pending, cx)
        });
    }
}

/// Makes a refresh's second commit, which stores the invite with the new bundle in its list. The first commit has
/// stored the bundle's ciphertext.
fn commit_refresh(realm: &Realm, pending: PendingRefresh, cx: &mut Context<'_, Control>) {
    let writes = vec![records::put(records::invite_key(&pending.token), &pending.invite)];
    let commit = Commit::writes(pending.origin, writes);
    cx.commit(realm.index, commit, move |_, realm, cx| {
        apply_refresh(realm, pending, cx)
    });
}

/// Applies a committed refresh to memory, answers it, and deletes the pruned ciphertexts.
fn apply_refresh(realm: &mut Realm, pending: PendingRefresh, cx: &mut Context<'_, Control>) {
    let PendingRefresh {
        origin,
        token,
        invite,
        pruned,
    } = pending;
    realm.invites.insert(token, invite);
    cx.answer(origin.conn, refresh_frame(RefreshAnswer::Accepted));

    if !pruned.is_empty() {
        let partition = invites_partition(&realm.id);
        let writes = pruned
            .iter()
            .map(|r| records::remove(bundle_key(&token, &r.group, r.epoch)))
            .collect();
        cx.discard(realm.index, partition, writes);
    }
}
