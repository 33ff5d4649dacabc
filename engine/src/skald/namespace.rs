//! A namespace in memory: its members, their connections, and presence.

use super::context::{Context, NamespaceIdx, Timer};
use super::control::Job;
use super::queue::Queue;
use super::receipt::Receipt;
use super::records::{Header, MemberKind, Membership, QueueKey};
use super::session::{End, Link, Stage, encoded, outbound};
use crate::core::{Cause, CloseHow, ConnId, Placement};
use drover_storage::cluster::{self, Owner};
use drover_storage::{Generation, RealmId};
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, Frame, NamespaceId, Status, proto};
use std::collections::VecDeque;

/// A namespace stays in memory this long after a login attempt, because phones retry while they await authorization.
pub(super) const CACHE_MS: u64 = 90_000;
/// How often an unused namespace checks whether its last batch has ended.
const RECHECK_MS: u64 = 100;
/// How long a fatal error waits for the socket to take the messages before it.
const LAST_WRITE_MS: u64 = 5000;

pub(super) struct Namespace {
    pub(super) id: NamespaceId,
    pub(super) realm: RealmId,
    pub(super) index: NamespaceIdx,
    /// Not computed on the embedded store, where it is the first.
    pub(super) cluster_slot: cluster::Slot,
    /// Under which it was loaded.
    pub(super) generation: Generation,
    /// `None` if the namespace does not exist.
    pub(super) header: Option<Header>,
    /// Sorted by key. Includes the agent and pending devices.
    pub(super) members: Vec<Member>,
    /// Queues without a member, each with the batch that empties it.
    pub(super) purges: Vec<(QueueKey, u64)>,
    /// The open ends of each pipe.
    pub(super) pipes: Vec<Vec<ConnId>>,
    /// Control operations that wait for the one being committed.
    pub(super) jobs: VecDeque<Job>,
    pub(super) committing: bool,
    pub(super) online: u32,
    pub(super) reads: u32,
    /// The last batch that changes its queues.
    pub(super) batch: u64,
    /// Memory may differ from the store. The namespace serves nobody, and is unloaded as soon as possible.
    pub(super) failed: bool,
    /// It has failed because its slot is no longer served here under its generation.
    pub(super) stopped: bool,
    /// It is counted among the shard's busy namespaces.
    pub(super) busy: bool,
    pub(super) cached_until_ms: u64,
    pub(super) armed_ms: Option<u64>,
}

pub(super) struct Member {
    pub(super) key: PublicKey,
    pub(super) record: Membership,
    pub(super) queue: Queue,
    pub(super) conn: Option<ConnId>,
    /// The last event about it was ONLINE.
    pub(super) announced: bool,
    /// ONLINE is due once the queue has been delivered through this number.
    pub(super) announce_after: Option<u64>,
    /// How many runs the awaited `written` event covers, and since when it is awaited.
    pub(super) writing: Option<(usize, u64)>,
    /// What waits in memory for its socket.
    pub(super) backed_up_bytes: usize,
    pub(super) reading: bool,
    pub(super) dirty: bool,
}

impl Member {
    pub(super) fn new(key: PublicKey, record: Membership) -> Self {
        Self {
            key,
            record,
            queue: Queue::default(),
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
            cluster_slot: match placement.is_shared() {
                true => cluster::Slot::of(&realm),
                false => cluster::Slot::FIRST,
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
            cached_until_ms: 0,
            armed_ms: None,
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
        self.search(&cx.link(conn)?.key).ok()
    }

    pub(super) fn is_served(&self, placement: &Placement) -> bool {
        placement.owner_of(|| self.cluster_slot) == Owner::Here(self.generation)
    }

    /// How a login ends once the namespace has failed.
    pub(super) fn refusal(&self) -> End {
        match self.stopped {
            true => End::Moved,
            false => End::Error(Code::Internal, Cause::StoreUnavailable),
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

    /// Completes a login. An older connection of the member is closed without an OFFLINE.
    pub(super) fn connect(&mut self, at: usize, conn: ConnId, cx: &mut Context) {
        self.close_member(at, End::Evicted(Cause::ReplacedByNewerLogin), cx);
        let member = &mut self.members[at];
        (member.conn, member.announce_after) = (Some(conn), Some(member.queue.head));
        self.online += 1;
        cx.shard.metrics.members.add(1);

        let (config, is_agent) = (cx.shard.config.clone(), member.is(MemberKind::Agent));
        let link = Link {
            index: self.index,
            key: member.key,
            is_agent,
            has_authorized: false,
            ping_ms: cx.now.mono_ms + config.ping_interval_ms,
            window: (cx.now.mono_ms, 0),
            batch: 0,
            throttled: false,
            busy: false,
            replies: Default::default(),
            receipt: Receipt::default(),
            closing: None,
        };
        cx.admit(
            conn,
            Stage::Member(link),
            config.idle_timeout_ms,
            config.frame_bytes_max.max(config.live_frame_bytes_max),
        );
        let pending = self
            .members
            .iter()
            .filter(|member| is_agent && member.is(MemberKind::Pending));
        let greeting = std::iter::once(self.auth_ok()).chain(pending.map(Member::paired));
        match cx.fx.send(conn, outbound(greeting.map(|frame| frame.to_vec()))) {
            true => self.deliver(at, cx),
            false => self.disconnect(at, End::SlowReader, cx),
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

    /// Closes a member's connection once its messages are durable, so that a failed commit still shows as status 1011.
    pub(super) fn close_when_durable(&mut self, conn: ConnId, end: End, cx: &mut Context) {
        match cx.link(conn) {
            Some(link) => link.closing = link.closing.or(Some(end)),
            None => return self.close(conn, end, cx),
        }
        self.release(conn, cx);
    }

    /// Continues a connection that waited for a commit or for room.
    pub(super) fn release(&mut self, conn: ConnId, cx: &mut Context) {
        let Some(end) = cx.release(conn) else { return };
        let member = self.owner(conn, cx).map(|at| &self.members[at]);
        // Closing before this turn's messages are confirmed as written would repeat them at the next login.
        let just_sent = member.is_some_and(|member| member.queue.sent() > 0 && member.writing.is_none());
        match (end, cx.shard.sessions.get_mut(conn)) {
            (End::Error(..), Some(session)) if just_sent => {
                session.deadline_ms = session.deadline_ms.min(cx.now.mono_ms + LAST_WRITE_MS);
                cx.arm(conn);
            }
            _ => self.close(conn, end, cx),
        }
    }

    /// Takes a member offline.
    pub(super) fn disconnect(&mut self, at: usize, end: End, cx: &mut Context) {
        self.close_member(at, end, cx);
        if self.members[at].announced {
            // Its last live messages precede the event.
            for other in 0..self.members.len() {
                if self.members[other].dirty {
                    self.deliver(other, cx);
                }
            }
            self.announce(at, Status::Offline, cx);
        }
        self.mark_dirty(at, cx);
    }

    fn close_member(&mut self, at: usize, end: End, cx: &mut Context) {
        let member = &mut self.members[at];
        let Some(conn) = member.conn.take() else { return };
        // Unwritten messages return to the queue. Only an error frame behind them is worth writing them for.
        let discard =
            member.queue.sent() > 0 && matches!(end, End::Evicted(_) | End::SlowReader | End::Idle(_));
        let unconfirmed = cx.link(conn).and_then(|link| link.receipt.take_unconfirmed());
        cx.close(conn, end, if discard { CloseHow::Evict } else { CloseHow::Flush });
        member.queue.rewind();
        cx.shard.backed_up_bytes -= std::mem::take(&mut member.backed_up_bytes);
        (member.writing, member.announce_after) = (None, None);
        self.online -= 1;
        cx.shard.metrics.members.sub(1);

        // Messages that wait again are pushed by the next flush, which a failed namespace does not get.
        let is_pushed_anyway = member.queue.has_unannounced() && !self.failed;
        // An evicted phone has either logged in again or been revoked.
        if let Some(run) = unconfirmed
            && !matches!(end, End::Evicted(_))
            && !is_pushed_anyway
        {
            self.push_unconfirmed(at, &run, cx);
        }
    }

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

    /// After a store failure.
    pub(super) fn fail(&mut self, cx: &mut Context) {
        cx.log_store_failure();
        self.abandon(cx);
    }

    /// Its slot has gone.
    pub(super) fn stop(&mut self, cx: &mut Context) {
        cx.shard.stopping += usize::from(!std::mem::replace(&mut self.stopped, true));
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
        self.members.clear();
        // Later messages must not be stored behind a gap.
        if cx.shard.commits.open.parts.remove(&self.index).is_some() {
            self.batch -= 1;
        }
    }

    /// Whether it can leave memory now. If only the cache time keeps it, a timer is set.
    pub(super) fn can_unload(&mut self, cx: &mut Context) -> bool {
        let in_use = self.has_connections()
            || self.committing
            || self.reads > 0
            || self.members.iter().any(|member| member.dirty);
        if in_use {
            return false;
        }
        let is_written = self.batch <= cx.shard.commits.done();
        if is_written && (self.failed || self.header.is_none() || self.cached_until_ms <= cx.now.mono_ms) {
            return true;
        }
        let at_ms = if is_written {
            self.cached_until_ms
        } else {
            cx.now.mono_ms + RECHECK_MS
        };
        cx.shard
            .timers
            .arm(&mut self.armed_ms, at_ms, Timer::Unload(self.index));
        false
    }
}
