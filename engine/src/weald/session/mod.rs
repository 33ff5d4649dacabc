//! What a connection asks and is answered: CONNECT and AUTH, dispatch, replies, deadlines and forwarding.

pub(crate) mod answers;
mod auth;
pub(crate) mod commits;
pub(crate) mod control;
mod deadlines;
mod dispatch;
mod forward;
pub(crate) mod founders;
pub(crate) mod invites;
pub(crate) mod log;
pub(crate) mod lookup;
mod map_form;
pub(crate) mod objects;
pub(crate) mod read_ahead;
pub(crate) mod realtime;

use crate::core::effects::{CloseHow, CloseReason, Effects};
use crate::core::event::ConnId;
use crate::weald::Weald;
use crate::weald::connection::{Member, Session, State, Waiting};
use crate::weald::context::env::Env;
use crate::weald::context::origin::Origin;
use crate::weald::ids::{GroupIdx, RealmIdx};
use crate::weald::log::Log;
use crate::weald::realm::group::Group;
use crate::weald::realm::terms;
use crate::weald::realm::terms::{SUSPENDED, too_many_connections};
use crate::weald::realtime::Realtime;
use drover_wire::id::GroupId;
use drover_wire::weald::error::{Code, Refusal};

impl Weald {
    pub(crate) fn session(&mut self, conn: ConnId) -> Option<&mut Session> {
        self.sessions.get_mut(conn)
    }

    /// Marks the session closed and removes it from its calls, its subscriptions and the realm's registry. Queued replies
    /// can still be sent.
    pub(crate) fn detach(&mut self, conn: ConnId) {
        let Some(session) = self.session(conn) else { return };
        let (realm, entry) = (session.realm.take(), session.entry);
        let was_ready = session.state == State::Ready;
        session.state = State::Closed;
        session.waiting = Waiting::No;
        session.admitting = None;
        session.read_ahead = None;
        let subscribed = std::mem::take(&mut session.subscribed);
        if session.media.take().is_some() {
            let meter = realm.map(|realm| self.tenants.meter(realm));
            self.realtime.leave_calls(conn, meter, self.env.now.mono_ms);
        }
        for group in subscribed {
            if let Some(group) = self.log.groups.get_mut(group) {
                group.subscribers.retain(|s| s.conn != conn);
            }
        }
        if let (Some(realm_idx), Some(entry)) = (realm, entry)
            && let Some(realm) = self.realms.get_mut(realm_idx)
        {
            realm.leave(&entry, conn);
        }
        if was_ready {
            self.env.metrics.ready.sub(1);
        }
    }

    /// Disconnects a revoked device at once, without sending a frame.
    fn evict(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        self.detach(conn);
        if let Some(session) = self.session(conn) {
            let owed = std::mem::take(&mut session.replies);
            self.undelivered(owed, fx);
            fx.close(conn, CloseHow::Evict, CloseReason::Evicted);
        }
    }

    /// Checks that the session may use the group, and returns the group's index. It knows only the names in memory: see
    /// [`Self::authorize_or_wait`].
    fn authorize(&mut self, conn: ConnId, group: &GroupId) -> Result<GroupIdx, Refusal> {
        let bound = self
            .session(conn)
            .and_then(|s| s.realm)
            .ok_or(Code::WriterNotInAccessSet)?;
        if let Some(group_idx) = self.log.groups.find(group) {
            return if self.log.groups[group_idx].realm == bound {
                Ok(group_idx)
            } else {
                Err(Code::WriterNotInAccessSet.into())
            };
        }
        let owner = self.env.directory.group(group).ok_or(Code::GroupUnknown)?;
        if self.realms[bound].id != owner {
            return Err(Code::WriterNotInAccessSet.into());
        }
        Ok(self
            .log
            .groups
            .add(Group::new(*group, bound, self.env.now.mono_ms)))
    }

    /// Ends a session with `retry/failover`, after the replies already queued for it.
    pub(crate) fn fail_over(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        // A request in progress is answered first; `answered_on` then calls this again.
        let is_due = |s: &mut Session| s.state != State::Closed && !matches!(s.waiting, Waiting::Working);
        if self.session(conn).is_some_and(is_due) {
            self.detach(conn);
            self.refuse(conn, Code::Failover, fx);
            self.close_when_flushed(conn, CloseHow::Restart, CloseReason::Shutdown, fx);
        }
    }

    /// Disconnects a removed device. If this connection requested the removal, its response is flushed first.
    pub(crate) fn evict_after_response(&mut self, conn: ConnId, origin: Origin, fx: &mut dyn Effects) {
        if origin == self.env.origin(conn) {
            self.detach(conn);
            self.close_when_flushed(conn, CloseHow::Flush, CloseReason::Evicted, fx);
        } else {
            self.evict(conn, fx);
        }
    }

    /// Whether the relay, or the connection's workspace, is read-only.
    #[inline]
    pub(crate) fn is_read_only(&self, conn: ConnId) -> bool {
        let state = || self.realms.state(self.sessions.get(conn)?.realm?);
        self.env.config.read_only || state() == Some(terms::State::ReadOnly)
    }

    /// Closes the connections that the realm's terms no longer allow. The oldest stay.
    pub(crate) fn close_excess(&mut self, realm_idx: RealmIdx, fx: &mut dyn Effects) {
        let Some(realm) = self.realms.get(realm_idx) else {
            return;
        };
        let limit = realm
            .terms
            .connections
            .or(self.env.directory.defaults().connections);
        let (kept, refusal) = match (realm.terms.state, limit) {
            (terms::State::Suspended | terms::State::Deleting, _) => (0, SUSPENDED),
            (_, Some(limit)) => (limit, too_many_connections(limit)),
            (_, None) => return,
        };
        let mut conns: Vec<ConnId> = realm.connections().collect();
        conns.sort_unstable_by_key(|conn| (self.sessions.get(*conn).map(|session| session.opened_ms), *conn));
        for conn in conns
            .into_iter()
            .skip(usize::try_from(kept).unwrap_or(usize::MAX))
        {
            self.fail(conn, refusal, CloseReason::Evicted, fx);
        }
    }

    /// A connection that is bound to a realm, and the parts that handle its frames in place.
    #[inline]
    fn member(&mut self, conn: ConnId) -> Option<(Member<'_>, &mut Log, &mut Realtime, &Env)> {
        let session = self.sessions.get_mut(conn)?;
        let realm = self.realms.get_mut(session.realm?)?;
        let meter = self.tenants.meter(realm.index);
        Some((
            Member {
                conn,
                session,
                realm,
                meter,
            },
            &mut self.log,
            &mut self.realtime,
            &self.env,
        ))
    }
}
