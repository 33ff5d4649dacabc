//! What a connection asks and is answered: CONNECT and AUTH, dispatch, replies, deadlines and forwarding.
//!
//! [`Sessions`] owns the state. A frame's handler is a function of an [`Incoming`](incoming::Incoming) and the part that
//! the frame is for, and returns what is to happen next. The methods of [`Weald`] in these files pass that on. Replying
//! and ending a session are among them, because either can concern the log, calls, the realm and the store.

pub(crate) mod answers;
mod auth;
pub(crate) mod commits;
pub(crate) mod control;
mod deadlines;
mod dispatch;
pub(crate) mod forward;
pub(crate) mod founders;
mod incoming;
pub(crate) mod invites;
pub(crate) mod log;
pub(crate) mod lookup;
mod map_form;
pub(crate) mod objects;
pub(crate) mod read_ahead;
pub(crate) mod realtime;

use crate::core::effects::{CloseHow, CloseReason};
use crate::core::event::ConnId;
use crate::core::{Caller, Effects};
use crate::core::{Cause, ConnPhase, Connections, Timers};
use crate::weald::Weald;
use crate::weald::connection::{Member, Session, State, Waiting};
use crate::weald::context::env::Env;
use crate::weald::context::origin::Origin;
use crate::weald::log::Log;
use crate::weald::realm::Realm;
use crate::weald::realm::tenant_policy::{Intent, too_many_connections};
use crate::weald::refusal::Refusal;
use answers::Jitter;
use drover_storage::RealmId;
use drover_wire::weald::error::Code;
use founders::Founders;
use lookup::Lookups;
use std::collections::HashMap;

/// A shard's connections, and what they wait for.
pub(crate) struct Sessions {
    pub(crate) table: Connections<Session>,
    /// The connections that were forwarded to another node and encode frames as CBOR maps. If that node is lost, this
    /// one has to send their error in that encoding.
    forwarded_maps: Connections<()>,
    lookups: Lookups,
    /// The JOIN and ACCESS requests that other nodes have passed to this one and that are still unanswered. Each has
    /// its workspace and its connection's phase, which this node needs to count the request if it fails.
    pub(crate) calls_in_flight: HashMap<Caller, (RealmId, ConnPhase)>,
    pub(crate) founders: Founders,
    /// Connections whose parked frame is ready to be dispatched again.
    pub(crate) retry: Vec<ConnId>,
    pub(crate) timers: Timers<ConnId>,
    jitter: Jitter,
}

impl Sessions {
    pub(crate) fn new(jitter_seed: u64) -> Self {
        Self {
            table: Connections::default(),
            forwarded_maps: Connections::default(),
            lookups: Lookups::default(),
            calls_in_flight: HashMap::new(),
            founders: Founders::default(),
            retry: Vec::new(),
            timers: Timers::default(),
            jitter: Jitter(jitter_seed),
        }
    }

    #[inline]
    pub(crate) fn get(&self, conn: ConnId) -> Option<&Session> {
        self.table.get(conn)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Session> {
        self.table.get_mut(conn)
    }

    /// The connections that the workspace's state or connection limit no longer allows, each with its error. The oldest
    /// connections stay.
    pub(crate) fn excess(&self, realm: &Realm, env: &Env) -> Vec<(ConnId, Refusal)> {
        let limit = realm
            .tenant_policy
            .connections
            .or(env.config.workspace_connections);
        let (kept, refusal) = match (realm.tenant_policy.state.refusal(Intent::Read), limit) {
            (Some(refusal), _) => (0, refusal),
            (_, Some(limit)) => (limit, too_many_connections(limit)),
            (_, None) => return Vec::new(),
        };

        let mut conns: Vec<ConnId> = realm.connections().collect();
        conns.sort_unstable_by_key(|conn| (self.get(*conn).map(|session| session.opened_at), *conn));
        let kept = usize::try_from(kept).unwrap_or(usize::MAX);
        conns.into_iter().skip(kept).map(|conn| (conn, refusal)).collect()
    }
}

impl Weald {
    /// Marks the session closed and removes it from its calls, its subscriptions and the realm's registry. Queued replies
    /// can still be sent. Every end of a session passes here, so this is where its device is woken for what it may have missed.
    pub(crate) fn detach(&mut self, conn: ConnId) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        let realm = session.realm.take();
        let entry = session.entry;
        let was_ready = session.state == State::Ready;
        session.state = State::Closed;
        session.waiting = Waiting::No;
        session.admitting = None;
        session.read_ahead = None;

        let subscribed = std::mem::take(&mut session.subscribed);
        if session.media.take().is_some() {
            let meter = realm.map(|realm| self.tenants.meter(realm));
            self.realtime.leave_calls(conn, meter, self.env.now.mono);
        }
        for group in subscribed {
            if let Some(group) = self.log.groups.get_mut(group) {
                group.subscribers.retain(|s| s.conn != conn);
            }
        }

        if let (Some(realm_idx), Some(entry)) = (realm, entry)
            && let Some(realm) = self.realms.get_mut(realm_idx)
        {
            let unseen = realm.leave(&entry, conn);
            self.realtime.wake_for_unseen(realm, &entry, unseen, &self.env);
        }
        if was_ready {
            self.env.metrics.ready.sub(1);
        }
    }

    /// Disconnects a revoked device at once, without sending a frame.
    fn evict(&mut self, conn: ConnId, cause: Cause, fx: &mut dyn Effects) {
        self.detach(conn);
        if let Some(session) = self.sessions.get_mut(conn) {
            let owed = std::mem::take(&mut session.replies);
            self.undelivered(owed, fx);
            fx.close(conn, CloseHow::Evict, CloseReason::Evicted, cause);
        }
    }

    /// Disconnects a device whose temporary admission through an invite has ended.
    fn evict_after_grant(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        let cause = self
            .member(conn)
            .and_then(|(member, ..)| Some(member.realm.why_not_admitted(&member.session.entry?)));
        self.evict(conn, cause.unwrap_or(Cause::AdmissionExpired), fx);
    }

    /// Ends a session with `retry/failover`, after the replies already queued for it.
    pub(crate) fn fail_over(&mut self, conn: ConnId, fx: &mut dyn Effects) {
        // A request in progress is answered first; `answered_on` then calls this again.
        let is_due = |s: &mut Session| s.state != State::Closed && !matches!(s.waiting, Waiting::Working);
        if self.sessions.get_mut(conn).is_some_and(is_due) {
            self.detach(conn);
            let cause = if self.env.draining {
                Cause::RelayStopping
            } else {
                Cause::TenantReloaded
            };
            self.refuse(conn, Refusal::plain(Code::Failover, cause), fx);
            self.sessions
                .close_when_flushed(conn, CloseHow::Restart, CloseReason::Shutdown, cause, fx);
        }
    }

    /// Disconnects a removed device. If this connection requested the removal, its response is flushed first.
    pub(crate) fn evict_after_response(&mut self, conn: ConnId, origin: Origin, fx: &mut dyn Effects) {
        if origin == self.env.origin(conn) {
            self.detach(conn);
            self.sessions.close_when_flushed(
                conn,
                CloseHow::Flush,
                CloseReason::Evicted,
                Cause::DeviceRemoved,
                fx,
            );
        } else {
            self.evict(conn, Cause::DeviceRemoved, fx);
        }
    }

    /// Borrows a connection's session with its realm and usage meter, and also the log and the `Env`. Returns `None`
    /// unless the connection is bound to a realm that is in memory.
    #[inline]
    fn member(&mut self, conn: ConnId) -> Option<(Member<'_>, &mut Log, &Env)> {
        let session = self.sessions.get_mut(conn)?;
        let realm = self.realms.get_mut(session.realm?)?;
        let meter = self.tenants.meter(realm.index);
        let member = Member {
            conn,
            session,
            realm,
            meter,
        };
        Some((member, &mut self.log, &self.env))
    }
}
