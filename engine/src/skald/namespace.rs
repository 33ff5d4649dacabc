//! A namespace in memory: its members, their connections, and presence.

use super::context::{Context, NamespaceIdx, Timer};
use super::control::Job;
use super::queue::Queue;
use super::receipt::Receipt;
use super::records::{Header, MemberKind, Membership, QueueKey};
use super::session::{End, MemberConnection, Stage, encoded, outbound};
use super::usage::Queued;
use crate::core::{Cause, CloseHow, ConnId, Placement};
use drover_media::time::MonoTime;
use drover_storage::cluster::{self, Owner};
use drover_storage::{Generation, RealmId};
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, Frame, NamespaceId, Status, proto};
use std::collections::VecDeque;

/// A namespace stays in memory this long after a login attempt, because phones retry while they await authorization.
pub(super) const CACHE_MS: u64 = 90_000;
/// How often an unused namespace checks whether its last write has ended, so that it can be unloaded.
const RECHECK_MS: u64 = 100;
/// How long closing a connection with an error is delayed, so that the socket can take the messages that were sent
/// before the error.
const LAST_WRITE_MS: u64 = 5000;

pub(super) struct Namespace {
    pub(super) id: NamespaceId,
    pub(super) realm: RealmId,
    pub(super) index: NamespaceIdx,
    /// The namespace's slot in the cluster. On the embedded store it is not computed, and is always the first slot.
    pub(super) cluster_slot: cluster::Slot,
    /// The generation (fencing token) that the cluster slot had when the namespace was loaded. Every write carries it,
    /// and the namespace is stopped once the slot's generation differs.
    pub(super) generation: Generation,
    /// `None` if the namespace does not exist.
    pub(super) header: Option<Header>,
    /// The members, sorted by key. They include the agent and pending devices.
    pub(super) members: Vec<Member>,
    /// The queues that have lost their member, and whose purge records are still stored. A purge record marks a queue
    /// as one that must be emptied.
    pub(super) purges: Vec<Purge>,
    /// For each pipe, which splices two members' sockets together, the one or two connections that are open.
    pub(super) pipes: Vec<Vec<ConnId>>,
    /// The operations on the namespace's records, such as logins, that wait for their turn. Only one is committed at a
    /// time.
    pub(super) jobs: VecDeque<Job>,
    pub(super) committing: bool,
    /// The number of connected members.
    pub(super) online: u32,
    /// The number of reads of its queues that the store has yet to answer.
    pub(super) reads: u32,
    /// The number of the last commit batch that changes the namespace's queues.
    pub(super) batch: u64,
    /// Set when memory may differ from the store. The namespace then serves nobody, and is unloaded as soon as possible.
    pub(super) failed: bool,
    /// Whether `failed` was set because this node has given the namespace up, and not because of a store failure. That
    /// happens when its cluster slot has moved or changed its generation, or when it is locked for an import.
    pub(super) stopped: bool,
    /// Whether the namespace is counted in the shard's `busy`, the count of namespaces that have a connection.
    pub(super) busy: bool,
    pub(super) cached_until: MonoTime,
    pub(super) armed_at: Option<MonoTime>,
}

/// A queue that is being emptied, because its member was removed or has paired again.
pub(super) struct Purge {
    pub(super) queue: QueueKey,
    /// The number of the commit batch that empties the queue.
    pub(super) batch: u64,
}

/// A wait for the transport's `written` event, which confirms that the output to a member has reached the socket.
#[derive(Clone, Copy)]
pub(super) struct WatchedWrite {
    /// How many runs (groups of messages) at the front of the member's queue the `written` event will confirm.
    pub(super) runs: usize,
    /// When the wait began.
    pub(super) since: MonoTime,
}

pub(super) struct Member {
    pub(super) key: PublicKey,
    pub(super) record: Membership,
    pub(super) queue: Queue,
    /// What the shard's gauges count for the queue.
    pub(super) counted: Queued,
    pub(super) conn: Option<ConnId>,
    /// Whether the last presence event about this member was ONLINE.
    pub(super) announced: bool,
    /// If set, the other members are told that this one is ONLINE once its queue has been delivered through this
    /// sequence number.
    pub(super) announce_after: Option<u64>,
    /// The output that the member's socket has yet to confirm as written.
    pub(super) writing: Option<WatchedWrite>,
    /// The size of the messages that wait in memory for the member's socket.
    pub(super) backed_up_bytes: usize,
    /// Whether messages of the member's queue are being read from the store.
    pub(super) reading: bool,
    /// Whether the member is listed for a flush at the end of the turn.
    pub(super) dirty: bool,
}

impl Member {
    pub(super) fn new(key: PublicKey, record: Membership) -> Self {
        Self {
            key,
            record,
            queue: Queue::default(),
            counted: Queued::default(),
            conn: None,
            announced: false,
            announce_after: None,
            writing: None,
            backed_up_bytes: 0,
            reading: false,
            dirty: false,
        }
    }

    pub(super) fn is(&self, kind: MemberKind) -> bool {
        self.record.kind == kind
    }

    pub(super) fn paired(&self) -> Frame {
        Frame::ClientPaired(proto::ClientPaired {
            client_ed25519_pub: self.key.0.into(),
            client_x25519_pub: self.record.x25519.into(),
            platform: self.record.platform,
        })
    }
}

impl Namespace {
    pub(super) fn new(
        id: NamespaceId,
        realm: RealmId,
        index: NamespaceIdx,
        generation: Generation,
        placement: &Placement,
    ) -> Self {
        Self {
            id,
            // Outside a cluster this node serves every slot, so the realm's need not be computed.
            cluster_slot: if placement.is_shared() {
                cluster::Slot::of(&realm)
            } else {
                cluster::Slot::FIRST
            },
            realm,
            index,
            generation,
            header: None,
            members: Vec::new(),
            purges: Vec::new(),
            pipes: Vec::new(),
            jobs: VecDeque::new(),
            committing: false,
            online: 0,
            reads: 0,
            batch: 0,
            failed: false,
            stopped: false,
            busy: false,
            cached_until: MonoTime::ZERO,
            armed_at: None,
        }
    }

    pub(super) fn search(&self, key: &PublicKey) -> Result<usize, usize> {
        self.members.binary_search_by(|member| member.key.cmp(key))
    }

    pub(super) fn member(&self, key: &PublicKey) -> Option<&Member> {
        self.search(key).ok().map(|at| &self.members[at])
    }

    /// The index of the agent or of an authorized client.
    pub(super) fn routable(&self, key: &PublicKey) -> Option<usize> {
        self.search(key)
            .ok()
            .filter(|&at| !self.members[at].is(MemberKind::Pending))
    }

    /// The index of the member whose connection this is.
    pub(super) fn owner(&self, conn: ConnId, cx: &mut Context) -> Option<usize> {
        self.search(&cx.connection(conn)?.key).ok()
    }

    pub(super) fn is_served(&self, placement: &Placement) -> bool {
        placement.owner_of(|| self.cluster_slot) == Owner::Here(self.generation)
    }

    /// The way in which a connection is closed if it tries to log in after the namespace has failed or stopped.
    pub(super) fn refusal(&self) -> End {
        if self.stopped {
            End::Moved
        } else {
            End::Error(Code::Internal, Cause::StoreUnavailable)
        }
    }

    pub(super) fn has_connections(&self) -> bool {
        self.online > 0 || !self.pipes.is_empty()
    }

    pub(super) fn auth_ok(&self) -> Frame {
        Frame::AuthOk(proto::AuthOk {
            namespace_id: self.id.0.into(),
        })
    }

    pub(super) fn presence(&self) -> Frame {
        let online = self.members.iter().filter(|member| member.conn.is_some());
        Frame::PresenceList(proto::PresenceList {
            online: online.map(|member| member.key.0.into()).collect(),
        })
    }

    /// Completes the login of the member at index `at`. An older connection of the member is closed, and the other
    /// members get no OFFLINE event for it.
    pub(super) fn connect(&mut self, at: usize, conn: ConnId, cx: &mut Context) {
        self.close_member(at, End::Evicted(Cause::ReplacedByNewerLogin), cx);
        let member = &mut self.members[at];
        member.conn = Some(conn);
        // The other members get the ONLINE event only after this one has received everything that is queued now.
        member.announce_after = Some(member.queue.head);
        self.online += 1;
        cx.shard.metrics.members.add(1);

        let config = cx.shard.config.clone();
        let is_agent = member.is(MemberKind::Agent);
        let connection = MemberConnection {
            index: self.index,
            key: member.key,
            is_agent,
            // Only an agent authorizes, by sending the list of its devices.
            has_authorized: false,
            ping_at: cx.now.mono + config.ping_interval_ms,
            window_start: cx.now.mono,
            window_frames: 0,
            batch: 0,
            throttled: false,
            busy: false,
            replies: Default::default(),
            receipt: Receipt::default(),
            closing: None,
        };
        // Live messages, which are never stored, have a size limit of their own.
        cx.admit(
            conn,
            Stage::Member(connection),
            config.idle_timeout_ms,
            config.frame_bytes_max.max(config.live_frame_bytes_max),
        );

        // The agent is told again of every device that awaits its decision.
        let pending = self
            .members
            .iter()
            .filter(|member| is_agent && member.is(MemberKind::Pending));
        let greeting = std::iter::once(self.auth_ok()).chain(pending.map(Member::paired));
        let is_greeted = cx.fx.send(conn, outbound(greeting.map(|frame| frame.to_vec())));
        if is_greeted {
            self.deliver(at, cx);
        } else {
            self.disconnect(at, End::SlowReader, cx);
        }
    }

    /// Closes a member's connection or a pipe end.
    pub(super) fn close(&mut self, conn: ConnId, end: End, cx: &mut Context) {
        match self.owner(conn, cx) {
            Some(at) => self.disconnect(at, end, cx),
            None => self.close_pipe_end(conn, end, cx),
        }
        self.run_jobs(cx);
    }

    /// Closes a member's connection once the messages that it has sent are durable. If their commit fails, the close
    /// status is 1011 (internal error) instead of that of `end`. An immediate close would hide the loss.
    pub(super) fn close_when_durable(&mut self, conn: ConnId, end: End, cx: &mut Context) {
        let Some(connection) = cx.connection(conn) else {
            self.close(conn, end, cx);
            return;
        };
        connection.closing = connection.closing.or(Some(end));
        self.release(conn, cx);
    }

    /// Continues a connection that waited for a commit or for capacity in its outbox: sends its due replies, and closes it
    /// if it was waiting to close.
    pub(super) fn release(&mut self, conn: ConnId, cx: &mut Context) {
        let Some(end) = cx.release(conn) else { return };
        let member = self.owner(conn, cx).map(|at| &self.members[at]);
        // Messages were sent to the member in this turn, and are not confirmed as written yet. If the connection closed
        // now, they would be sent again at the next login. So a close with an error is delayed.
        let just_sent = member.is_some_and(|member| member.queue.sent() > 0 && member.writing.is_none());
        match (end, cx.shard.sessions.get_mut(conn)) {
            (End::Error(..), Some(session)) if just_sent => {
                session.deadline = session.deadline.min(cx.now.mono + LAST_WRITE_MS);
                cx.arm(conn);
            }
            _ => self.close(conn, end, cx),
        }
    }

    /// Takes a member offline.
    pub(super) fn disconnect(&mut self, at: usize, end: End, cx: &mut Context) {
        self.close_member(at, end, cx);
        if self.members[at].announced {
            // The member's last live messages must precede the OFFLINE event.
            for other in 0..self.members.len() {
                if self.members[other].dirty {
                    self.deliver(other, cx);
                }
            }
            self.announce(at, Status::Offline, cx);
        }
        self.mark_dirty(at, cx);
    }

    /// Closes a member's connection, if it has one, without a presence event.
    fn close_member(&mut self, at: usize, end: End, cx: &mut Context) {
        let member = &mut self.members[at];
        let Some(conn) = member.conn.take() else { return };

        // Messages that are not confirmed as written return to the member's queue, to be sent at its next login.
        // Discarding the outbox keeps them from arriving twice. That is done only for an evicted, slow or idle
        // connection, which is owed no error frame that would be discarded with them.
        let discard =
            member.queue.sent() > 0 && matches!(end, End::Evicted(_) | End::SlowReader | End::Idle(_));
        let unconfirmed_messages = cx
            .connection(conn)
            .and_then(|connection| connection.receipt.take_unconfirmed());
        cx.close(conn, end, if discard { CloseHow::Evict } else { CloseHow::Flush });

        member.queue.rewind();
        cx.shard.backed_up_bytes -= std::mem::take(&mut member.backed_up_bytes);
        member.writing = None;
        member.announce_after = None;
        self.online -= 1;
        cx.shard.metrics.members.sub(1);

        // Stored messages are unannounced until their push notification. `Self::flush` sends it at the end of the turn,
        // unless `abandon` has set `failed`.
        let is_pushed_anyway = member.queue.has_unannounced() && !self.failed;
        // If the phone has not confirmed reading a message, it gets a push notification, unless `Self::flush` sends
        // one anyway. An evicted phone needs none: it has either logged in again or been revoked.
        if let Some(messages) = unconfirmed_messages
            && !matches!(end, End::Evicted(_))
            && !is_pushed_anyway
        {
            self.push_unconfirmed(at, &messages, cx);
        }
    }

    /// Sends a presence event about a member to all other connected members.
    pub(super) fn announce(&mut self, at: usize, status: Status, cx: &mut Context) {
        self.members[at].announced = status == Status::Online;
        let key = self.members[at].key;
        let event = encoded(&Frame::PresenceEvent(proto::PresenceEvent {
            pubkey: key.0.into(),
            status: status.into(),
        }));
        for conn in self
            .members
            .iter()
            .filter(|other| other.key != key)
            .filter_map(|other| other.conn)
        {
            cx.notify(conn, event.clone());
        }
    }

    /// Logs a store failure, and abandons the namespace.
    pub(super) fn fail(&mut self, cx: &mut Context) {
        cx.log_store_failure();
        self.abandon(cx);
    }

    /// Abandons the namespace because this node no longer serves it.
    pub(super) fn stop(&mut self, cx: &mut Context) {
        if !self.stopped {
            self.stopped = true;
            cx.shard.stopping += 1;
        }
        self.abandon(cx);
    }

    /// Closes every connection, so that no sender believes a lost message to be stored, and starts no further write.
    pub(super) fn abandon(&mut self, cx: &mut Context) {
        self.failed = true;
        let end = if self.stopped {
            End::Moved
        } else {
            End::StoreFailed
        };
        for at in 0..self.members.len() {
            self.close_member(at, end, cx);
        }
        for conn in self.pipes.concat() {
            self.close_pipe_end(conn, end, cx);
        }
        for job in std::mem::take(&mut self.jobs) {
            job.refuse(self.refusal(), cx);
        }
        for member in self.members.drain(..) {
            cx.shard.usage.keep(&self.realm, member.counted);
        }

        // The namespace's writes in the open batch are dropped, so that later messages are not stored after earlier
        // ones were lost.
        if cx
            .shard
            .open_batch(self.index)
            .parts
            .remove(&self.index)
            .is_some()
        {
            self.batch -= 1;
        }
    }

    /// Whether the namespace can leave memory now. If only `cached_until` or an unfinished batch keeps it, a timer
    /// is set to check again.
    pub(super) fn can_unload(&mut self, cx: &mut Context) -> bool {
        let in_use = self.has_connections()
            || self.committing
            || self.reads > 0
            || self.members.iter().any(|member| member.dirty);
        if in_use {
            return false;
        }

        let is_written = self.batch <= cx.shard.done(self.index);
        if is_written && (self.failed || self.header.is_none() || self.cached_until <= cx.now.mono) {
            return true;
        }

        let at = if is_written {
            self.cached_until
        } else {
            cx.now.mono + RECHECK_MS
        };
        cx.shard
            .timers
            .arm(&mut self.armed_at, at, Timer::Unload(self.index));
        false
    }
}
