//! WRAP: stores a group's secret, encrypted for recovery (docs/protocol/keys.md). Each tag has one record, which also keeps
//! the previous value for a limited time.
//!
//! The *tag* is a name that the client chooses. It belongs to the first workspace and group that use it, and a new value
//! must have a higher epoch than the stored one. The relay cannot decrypt the value.

use super::Control;
use crate::core::Cause;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation};
use crate::weald::limits::PRIOR_WRAP_MS;
use crate::weald::message;
use crate::weald::realm::records::{PriorWrap, StoredWrap};
use crate::weald::realm::{Realm, records};
use crate::weald::refusal::Refusal;
use bytes::Bytes;
use drover_storage::control::{DirectoryKey, DirectoryKind};
use drover_storage::{Partition, RealmId};
use drover_wire::id::{GroupId, WrapTag};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;

/// A WRAP request, from queueing until its commit.
#[derive(Debug)]
pub(crate) struct WrapRequest {
    pub(crate) origin: Origin,
    pub(crate) group: GroupId,
    pub(crate) tag: WrapTag,
    pub(crate) wrap: StoredWrap,
}

/// The prefix of a wrap's key, before its tag.
pub(crate) const WRAP: &[u8] = b"wrap/";

pub(crate) fn wraps_partition(realm: &RealmId) -> Partition {
    Partition::new(realm.clone(), "wraps")
}

pub(crate) fn wrap_key(tag: &WrapTag) -> Vec<u8> {
    records::key(WRAP, &[&tag.0])
}

/// Continues a WRAP once its tag's record has been read, as the only item of `values`. Stores the wrap if the tag is
/// new, or if the group matches and the epoch is newer.
fn wrap_read(
    realm: &Realm,
    mut wrap_request: Box<WrapRequest>,
    mut values: Vec<Option<Bytes>>,
    cx: &mut Context<'_, Control>,
) {
    let wall = cx.now.wall;
    let stored = values
        .pop()
        .flatten()
        .map(|bytes| records::get::<StoredWrap>(&bytes))
        .transpose();

    let validated = match stored {
        // The stored record is damaged. Without its group and epoch, the new wrap cannot be checked.
        Err(_) => Err(Refusal::STORE_UNAVAILABLE),
        Ok(None) => Ok(()),
        // The tag, under which the client stores the wrap, belongs to the first group that has used it.
        Ok(Some(held)) if held.group != wrap_request.group.0 => Err(Refusal::malformed(Cause::WrapTagTaken)),
        Ok(Some(held)) if held.epoch >= wrap_request.wrap.epoch => Err(Refusal::number(
            Code::WrapNotNewer,
            held.epoch,
            Cause::WrapNotNewer,
        )),
        Ok(Some(held)) => {
            // The previous wrap stays in the record for `PRIOR_WRAP_MS` (docs/protocol/keys.md).
            let expires_at = wall + PRIOR_WRAP_MS;
            wrap_request.wrap.prior = Some(PriorWrap {
                epoch: held.epoch,
                ct: held.ct,
                expires_ms: expires_at.as_ms(),
            });
            Ok(())
        }
    };

    match validated {
        Err(refusal) => cx.refuse(wrap_request.origin.conn, refusal),
        Ok(()) => store_wrap(realm, wrap_request, cx),
    }
}

/// Commits a validated wrap.
fn store_wrap(realm: &Realm, wrap_request: Box<WrapRequest>, cx: &mut Context<'_, Control>) {
    let partition = wraps_partition(&realm.id);
    let writes = vec![records::put(wrap_key(&wrap_request.tag), &wrap_request.wrap)];
    let mut commit = Commit::writes(wrap_request.origin, writes).in_partition(partition);

    // A wrap without a prior value is the first for its tag, so the tag is first claimed in the directory.
    if wrap_request.wrap.prior.is_none() {
        let tag = DirectoryKey {
            kind: DirectoryKind::WrapTag,
            name: wrap_request.tag.0.to_vec(),
        };
        commit = commit
            .after_claim(tag)
            .on_conflict(Refusal::malformed(Cause::WrapTagTaken));
    }

    cx.commit(realm.index, commit, move |_, _, cx| wrapped(&wrap_request, cx));
}

/// Acknowledges a stored wrap with its tag.
fn wrapped(wrap_request: &WrapRequest, cx: &mut Context<'_, Control>) {
    let out = message::frame(&Frame::Wrap {
        body: &wrap_request.tag.0,
    });
    cx.answer(wrap_request.origin.conn, out);
}

impl Operation for WrapRequest {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    /// Reads the wrap (a group secret encrypted for recovery) that is stored under the name in `self.tag`. The realm's
    /// other operations wait until the new wrap is stored or refused.
    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let wrap_request = self;
        let partition = wraps_partition(&realm.id);
        let keys = vec![wrap_key(&wrap_request.tag)];
        cx.read_records(
            realm.index,
            wrap_request.origin,
            partition,
            keys,
            |_, realm, values, cx| wrap_read(realm, wrap_request, values, cx),
        );
    }
}
