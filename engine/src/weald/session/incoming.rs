//! What the handler of a frame is given, and why it may not serve the frame.

use super::Sessions;
use super::lookup::Lookups;
use crate::core::{Cause, ConnId};
use crate::weald::Waiter;
use crate::weald::connection::{Member, Session};
use crate::weald::context::env::Env;
use crate::weald::context::origin::Origin;
use crate::weald::ids::GroupIdx;
use crate::weald::realm::group::Group;
use crate::weald::realm::meter::Meter;
use crate::weald::realm::names::group_key;
use crate::weald::realm::tables::{GroupTable, RealmTable};
use crate::weald::realm::{Device, Realm, tenant_policy};
use crate::weald::refusal::Refusal;
use crate::weald::tenant::Tenants;
use bytes::Bytes;
use drover_storage::control::DirectoryKey;
use drover_wire::id::GroupId;
use drover_wire::weald::error::Code;

/// A frame that is being handled, with its session and the session's realm, if it has one.
pub(super) struct Incoming<'a> {
    pub(super) conn: ConnId,
    pub(super) message: &'a Bytes,
    pub(super) session: &'a mut Session,
    pub(super) realm: Option<&'a mut Realm>,
    meter: Option<&'a mut Meter>,
    pub(super) lookups: &'a Lookups,
    pub(super) env: &'a Env,
}

/// Why a frame was not served.
pub(super) enum Unserved {
    /// The frame is answered with this error.
    Refused(Refusal),
    /// The frame is answered with this error, and the connection is closed.
    Fatal(Refusal),
    /// The temporary admission that an invite gave the device has ended, so it is disconnected.
    GrantOver,
    /// The frame is dispatched again once the store has looked up which workspaces own these group ids or invite
    /// tokens.
    Lookup(Vec<DirectoryKey>),
    /// The frame has been parked, to be dispatched again later.
    Parked,
    /// The frame gets no answer.
    Ignored,
}

impl From<Refusal> for Unserved {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Whether the relay, or a connection's workspace, is read-only.
#[inline]
pub(super) fn is_read_only(realm: Option<&Realm>, env: &Env) -> bool {
    env.config.read_only
        || realm.is_some_and(|realm| realm.tenant_policy.state == tenant_policy::State::ReadOnly)
}

impl Sessions {
    /// Borrows the state that the handler of a connection's frame may touch.
    #[inline]
    pub(super) fn incoming<'a>(
        &'a mut self,
        conn: ConnId,
        message: &'a Bytes,
        realms: &'a mut RealmTable<Waiter>,
        tenants: &'a mut Tenants,
        env: &'a Env,
    ) -> Result<Incoming<'a>, Unserved> {
        let Some(session) = self.table.get_mut(conn) else {
            return Err(Unserved::Ignored);
        };
        let realm = session.realm.and_then(|realm_idx| realms.get_mut(realm_idx));
        let meter = session.realm.map(|realm_idx| tenants.meter(realm_idx));
        Ok(Incoming {
            conn,
            message,
            session,
            realm,
            meter,
            lookups: &self.lookups,
            env,
        })
    }
}

impl Incoming<'_> {
    pub(super) fn origin(&self) -> Origin {
        self.env.origin(self.conn)
    }

    #[inline]
    pub(super) fn member(&mut self) -> Result<Member<'_>, Refusal> {
        Ok(Member {
            conn: self.conn,
            session: self.session,
            realm: self.realm.as_deref_mut().ok_or(Refusal::STORE_UNAVAILABLE)?,
            meter: self.meter.as_deref_mut().ok_or(Refusal::STORE_UNAVAILABLE)?,
        })
    }

    /// The rate limit counters of the session's device, which its realm keeps.
    #[inline]
    pub(super) fn device(&mut self) -> Option<&mut Device> {
        self.realm.as_mut()?.devices.get_mut(self.session.device_idx)
    }

    /// Checks that the owners of these group ids or invite tokens are known. On a single relay they always are. In a
    /// cluster the store must have looked up each key for this very frame. The keys for which it has not are returned
    /// in `Unserved::Lookup`.
    pub(super) fn require_names(&self, mut keys: Vec<DirectoryKey>) -> Result<(), Unserved> {
        keys.retain(|key| self.env.placement.is_shared() && !self.lookups.is_fresh(key));
        if keys.is_empty() {
            Ok(())
        } else {
            Err(Unserved::Lookup(keys))
        }
    }

    /// Like [`Self::authorize`], but on a shared store an unknown group is looked up before it is refused.
    #[inline]
    pub(super) fn authorize_or_wait(
        &self,
        group: &GroupId,
        groups: &mut GroupTable,
    ) -> Result<GroupIdx, Unserved> {
        self.authorize(group, groups).or_else(|refusal| {
            if refusal.code == Code::GroupUnknown {
                self.require_names(vec![group_key(group)])?;
            }
            Err(refusal.into())
        })
    }

    /// Checks that the group belongs to the session's workspace, and returns the group's index. It does not ask the
    /// store, so in a cluster even a valid group is refused as unknown if this node's directory has no entry for it
    /// yet.
    pub(super) fn authorize(&self, group: &GroupId, groups: &mut GroupTable) -> Result<GroupIdx, Refusal> {
        let bound = self.realm.as_deref().ok_or(Refusal::NO_WORKSPACE)?;
        if let Some(group_idx) = groups.find(group) {
            if groups[group_idx].realm != bound.index {
                return Err(Refusal::denied(Cause::GroupOfOtherWorkspace));
            }
            return Ok(group_idx);
        }

        // The group is not on this shard yet, so the directory decides.
        let owner = self
            .env
            .directory
            .group(group)
            .ok_or(Refusal::plain(Code::GroupUnknown, Cause::GroupUnknown))?;
        if bound.id != owner {
            return Err(Refusal::denied(Cause::GroupOfOtherWorkspace));
        }
        Ok(groups.add(Group::new(*group, bound.index, self.env.now.mono)))
    }
}
