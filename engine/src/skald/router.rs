//! Takes each event of a shard to the namespace it concerns, loading and unloading namespaces as needed.

use super::context::{Batch, Context, NamespaceIdx, Pending, Timer};
use super::control::{Command, Job};
use super::handshake::Admission;
use super::load::Loading;
use super::namespace::Namespace;
use super::records::realm_of;
use super::remote::{self, Rpc};
use super::session::{End, Session, Stage};
use super::{PROTOCOL, Posted, sweep};
use crate::core::{
    Answer, Caller, Cause, CloseHow, ConnId, Destination, EngineMessage, Flow, Inbound, Migration,
    PipelineId, Realms, Request, codec, shard_of,
};
use drover_media::time::MonoTime;
use drover_storage::StoreError;
use drover_storage::cluster::Owner;
use drover_storage::control::Outcome;
use drover_wire::id::PublicKey;
use drover_wire::skald::{Code, NamespaceId};

/// How long a verified login waits for the store.
const ADMISSION_TIMEOUT_MS: u64 = 30_000;

/// How a verified connection came to this shard.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Arrival {
    /// This shard has accepted the connection, and is handling its first message.
    Accepted,
    Migrated,
    /// Another node has forwarded the connection. It is not passed on to a further shard or node.
    Forwarded,
}

pub(super) struct Router<'a> {
    pub(super) namespaces: &'a mut Realms<Namespace, Job>,
    pub(super) cx: Context<'a>,
}

impl Router<'_> {
    /// Acts on a loaded namespace, and unloads it if nothing needs it afterwards.
    ///
    /// If this node has lapsed (its cluster heartbeat is overdue), another may have taken over, and the namespace's
    /// memory may be stale. Any use then abandons the namespace, as a store failure would. `act` still runs, so that it
    /// can refuse a job or finish a store request. A namespace that is not used during the lapse stays loaded.
    fn with<T>(
        &mut self,
        index: NamespaceIdx,
        act: impl FnOnce(&mut Namespace, &mut Context) -> T,
    ) -> Option<T> {
        let namespace = self.namespaces.get_mut(index)?;
        let cx = &mut self.cx;
        // A namespace that is known to have moved is left to `stop_moved`, which tells its clients to reconnect.
        if cx.shard.placement.is_lapsed() && !namespace.failed && namespace.is_served(&cx.shard.placement) {
            namespace.abandon(cx);
        }

        let result = act(namespace, cx);

        if namespace.busy != namespace.has_connections() {
            namespace.busy = !namespace.busy;
            if namespace.busy {
                cx.shard.busy.add(namespace.cluster_slot);
            } else {
                cx.shard.busy.remove(namespace.cluster_slot);
            }
        }
        if namespace.can_unload(cx) {
            for member in &namespace.members {
                cx.shard.usage.keep(&namespace.realm, member.counted);
            }
            // `stopping` counts the namespaces that this node has given up but not unloaded. `is_settled` waits for 0.
            if namespace.stopped {
                cx.shard.stopping -= 1;
                cx.shard.usage.forget(&namespace.realm);
            }
            self.namespaces.release(index);
        }
        Some(result)
    }

    /// Stops the namespaces whose cluster slot has left this node or changed its generation since they were loaded. A
    /// namespace that is still loading stops when the store next answers it.
    pub(super) fn stop_moved(&mut self) {
        let placement = &self.cx.shard.placement;
        let moved = self
            .namespaces
            .iter()
            .filter(|(_, namespace)| !namespace.is_served(placement));
        for index in Vec::from_iter(moved.map(|(index, _)| index)) {
            self.stop(index);
        }
    }

    /// Closes the connections of a loaded namespace. The namespace leaves memory once the store has answered its
    /// outstanding requests.
    pub(super) fn stop(&mut self, index: NamespaceIdx) {
        self.with(index, Namespace::stop);
    }

    /// If this node's cluster heartbeat is overdue, closes a connection that has replies or a pipe message waiting.
    /// Those would be sent without passing through [`Self::with`], which otherwise keeps such a node from serving.
    pub(super) fn close_if_holding_while_lapsed(&mut self, conn: ConnId) {
        let cx = &mut self.cx;
        if cx.shard.placement.is_lapsed()
            && (cx
                .connection(conn)
                .is_some_and(|connection| !connection.replies.is_empty())
                || cx.pipe_end(conn).is_some_and(|end| end.held.is_some()))
        {
            self.close(conn, End::StoreFailed);
        }
    }

    /// Acts on the namespace of an admitted connection.
    pub(super) fn with_conn<T>(
        &mut self,
        conn: ConnId,
        act: impl FnOnce(&mut Namespace, &mut Context) -> T,
    ) -> Option<T> {
        self.with(self.cx.shard.sessions.get(conn)?.index()?, act)
    }

    fn with_members(
        &mut self,
        members: Vec<(NamespaceIdx, PublicKey)>,
        act: fn(&mut Namespace, usize, &mut Context),
    ) {
        for (index, key) in members {
            self.with(index, |namespace, cx| {
                if let Ok(at) = namespace.search(&key) {
                    act(namespace, at, cx);
                }
            });
        }
    }

    /// Gives a job to its namespace, which is loaded if necessary. The job is refused unless this shard serves the namespace.
    fn submit(&mut self, id: NamespaceId, job: Job) {
        let realm = realm_of(&id);
        let placement = &self.cx.shard.placement;
        let generation = match placement.owner(&realm) {
            // A node whose cluster lease is overdue serves nothing. A locked realm stays out of memory for an import.
            _ if placement.is_lapsed() || self.cx.shard.locked.contains(&realm) => {
                job.refuse(End::Error(Code::Internal, Cause::NodeNotServing), &mut self.cx);
                return;
            }
            // Only a job from another node can arrive on the wrong shard, so the shard is checked only in a cluster.
            Owner::Here(generation)
                if !placement.is_shared()
                    || shard_of(&realm, self.cx.shard.shards) == self.cx.shard.index =>
            {
                generation
            }
            _ => {
                job.refuse(End::Moved, &mut self.cx);
                return;
            }
        };

        let index = self.namespaces.find_or_add(&realm);
        if self.namespaces.begin_load(index) {
            Loading::start(
                Namespace::new(id, realm, index, generation, placement),
                &mut self.cx,
            );
        }

        // While the namespace is loading, the job is kept until the load ends. Otherwise it is handed back.
        let ready_job = self.namespaces.wait(index, job);
        self.run(index, ready_job);
    }

    fn run(&mut self, index: NamespaceIdx, jobs: impl IntoIterator<Item = Job>) {
        self.with(index, |namespace, cx| {
            for job in jobs {
                if namespace.failed {
                    job.refuse(namespace.refusal(), cx);
                } else {
                    namespace.jobs.push_back(job);
                }
            }
            namespace.run_jobs(cx);
        });
    }

    /// Closes a connection in any stage, now.
    pub(super) fn close(&mut self, conn: ConnId, end: End) {
        self.with_conn(conn, |namespace, cx| namespace.close(conn, end, cx));
        self.cx.close(conn, end, CloseHow::Flush);
    }

    /// Closes a connection in any stage, once its messages are durable.
    pub(super) fn close_when_durable(&mut self, conn: ConnId, end: End) {
        let handled = self.with_conn(conn, |namespace, cx| namespace.close_when_durable(conn, end, cx));
        if handled.is_none() {
            self.close(conn, end);
        }
    }

    /// Handles a message according to the stage of its connection.
    pub(super) fn message(&mut self, conn: ConnId, message: Inbound) -> Flow {
        let Some(session) = self.cx.shard.sessions.get_mut(conn) else {
            // The connection has been closed, or has left this shard.
            return Flow::Pause;
        };
        match &session.stage {
            Stage::Member(connection) => {
                let index = connection.index;
                session.deadline = self.cx.now.mono + self.cx.shard.config.idle_timeout_ms;
                let accepted = self.with(index, |namespace, cx| {
                    namespace.receive(conn, message.payload(), cx)
                });
                // `Some(false)` means that the frame caused an error, and `None` that the namespace is not loaded.
                // `Flow::Refused` lets the transport read on, so a pause takes precedence.
                if accepted == Some(false) && self.cx.flow(conn) == Flow::Continue {
                    return Flow::Refused;
                }
            }
            // A node whose cluster heartbeat is overdue relays nothing, and closes connections as after a store
            // failure. `Self::with` checks that for members, but pipe messages bypass it.
            Stage::Pipe(_) if self.cx.shard.placement.is_lapsed() => self.close(conn, End::StoreFailed),
            Stage::Pipe(_) => self.cx.pipe_message(conn, message),
            Stage::Challenged { nonce, may_create } => {
                match Admission::verify(message.payload(), nonce, session.is_pipe, *may_create) {
                    Ok(admission) => self.admit(conn, admission, Arrival::Accepted),
                    Err(code @ Code::InvalidSignature) => {
                        self.close(conn, End::Error(code, Cause::BadLoginSignature))
                    }
                    Err(code) => self.close(conn, End::Error(code, Cause::LoginMalformed)),
                }
            }
            Stage::Admitting => debug_assert!(false, "the connection is paused"),
        }
        self.cx.flow(conn)
    }

    /// Hands a verified connection to its namespace: on this shard, on another, or on another node.
    pub(super) fn admit(&mut self, conn: ConnId, admission: Admission, arrival: Arrival) {
        let cx = &mut self.cx;
        let realm = realm_of(&admission.namespace);
        // The old session's timer is still pending, so the new session takes it over.
        let armed_at = cx
            .shard
            .sessions
            .remove(conn)
            .and_then(|session| session.armed_at);

        // A connection is forwarded only once, so it cannot circle between nodes that disagree about the owner. A node
        // whose cluster heartbeat is overdue admits nobody, so `submit` refuses the connection where it is.
        let may_move = arrival != Arrival::Forwarded && !cx.shard.placement.is_lapsed();
        if may_move && !matches!(cx.shard.placement.owner(&realm), Owner::Here(_)) {
            cx.fx
                .forward(conn, Destination::owner(&realm), admission.encode());
            return;
        }

        let is_pipe = matches!(admission.command, Command::OpenPipe(_));
        let session = Session::new(Stage::Admitting, is_pipe, cx.now.mono + ADMISSION_TIMEOUT_MS);
        cx.shard.sessions.insert(
            conn,
            Session {
                // A connection that has moved arrives paused. An accepted one is paused when `message` returns.
                paused: arrival != Arrival::Accepted,
                armed_at,
                ..session
            },
        );
        cx.arm(conn);

        let owner = shard_of(&realm, cx.shard.shards);
        if cx.shard.draining {
            self.close(conn, End::Shutdown);
        } else if may_move && owner != cx.shard.index {
            // The connection's next message must not be read before the namespace has admitted it. A connection stays
            // paused through a migration only if it was paused beforehand, which happens when `message` returns
            // `Flow::Pause`. So the shard posts itself a message, and moves the connection in a later turn.
            let migrate = Posted::Migrate(conn, owner, Box::new(admission));
            cx.fx.post(cx.shard.index, EngineMessage::new(PROTOCOL, migrate));
        } else {
            self.submit(admission.namespace, Job::Command(conn, admission.command));
        }
    }

    /// Handles a request of another node.
    pub(super) fn on_rpc(&mut self, caller: Caller, rpc: Rpc) {
        match rpc {
            Rpc::Sweep(id) => self.submit(NamespaceId(*id), Job::Sweep(Some(caller))),
            Rpc::ForgetToken {
                namespace,
                device,
                token,
            } => {
                self.submit(
                    NamespaceId(*namespace),
                    Job::ForgetToken(PublicKey(*device), token),
                );
                self.cx.fx.reply(caller, remote::done());
            }
        }
    }

    fn forget_token(&mut self, namespace: NamespaceId, device: PublicKey, token: String) {
        let cx = &mut self.cx;
        let realm = realm_of(&namespace);
        if let Owner::Here(_) = cx.shard.placement.owner(&realm) {
            self.submit(namespace, Job::ForgetToken(device, token));
            return;
        }

        let rpc = Rpc::ForgetToken {
            namespace: namespace.0.into(),
            device: device.0.into(),
            token,
        };
        let request_id = cx.shard.pending_requests.issue(Pending::RemoteForgetToken);
        cx.fx
            .rpc(request_id, Destination::owner(&realm), codec::encode(&rpc));
    }

    pub(super) fn stored(&mut self, pending: Pending, answer: Answer) {
        match (pending, answer) {
            (Pending::Load(loading), answer) => {
                if let Some(namespace) = loading.answered(answer, &mut self.cx) {
                    let index = namespace.index;
                    let jobs = self.namespaces.end_load(index, Some(namespace));
                    self.run(index, jobs);
                }
            }
            (Pending::Commit(index, changes, outcome), Answer::Commit(result)) => {
                self.with(index, |namespace, cx| {
                    namespace.committed(changes, outcome, result == Ok(Outcome::Applied), cx)
                });
            }
            (Pending::Read(index, key, queue, requested), Answer::Read(result)) => {
                self.with(index, |namespace, cx| {
                    namespace.read(&key, queue, &requested, result, cx)
                });
            }
            (Pending::Append(pipeline, indexes), Answer::Append(results)) => {
                self.appended(pipeline, &indexes, &results)
            }
            (Pending::List, Answer::Partitions(page)) => sweep::listed(page, &mut self.cx),
            _ => unreachable!("an answer has the shape of its request"),
        }
    }

    /// Finishes a pipeline's batch in flight. `results` has the outcome for each namespace in `indexes`.
    fn appended(
        &mut self,
        pipeline: PipelineId<NamespaceIdx>,
        indexes: &[NamespaceIdx],
        results: &[Result<(), StoreError>],
    ) {
        // Failed namespaces are abandoned first, so that no reply or delivery that waited for a failed write is sent
        // below.
        for (&index, _) in indexes.iter().zip(results).filter(|(_, result)| result.is_err()) {
            self.with(index, Namespace::fail);
        }

        let Some(batch) = self.cx.shard.commits.finish(pipeline) else {
            return;
        };
        self.with_members(batch.recipients, Namespace::deliver);
        for conn in batch.waiters {
            self.with_conn(conn, |namespace, cx| namespace.release(conn, cx));
        }

        // A queue that this batch has emptied no longer needs the record that marks it for purging. `run_jobs` deletes
        // those records.
        for &index in indexes {
            self.with(index, |namespace, cx| {
                if !namespace.purges.is_empty() {
                    namespace.run_jobs(cx);
                }
            });
        }
    }

    pub(super) fn posted(&mut self, posted: Posted) {
        match posted {
            Posted::Migrate(conn, shard, admission) => {
                if self.cx.shard.sessions.remove(conn).is_some() {
                    self.cx
                        .fx
                        .migrate(conn, shard, Migration::new(PROTOCOL, admission));
                }
            }
            Posted::ForgetToken(namespace, key, token) => self.forget_token(namespace, key, token),
            Posted::PipeWaiting { id, shard, conn } => {
                // A shard announces each waiting pipe end to all others. Both ends of a pipe belong on their
                // namespace's shard, so an end that waits here under the same id is a mismatch.
                if let Some(&waiting) = self.cx.shard.rendezvous.get(&id) {
                    self.posted(Posted::PipeMismatch(waiting));
                    self.cx
                        .fx
                        .post(shard, EngineMessage::new(PROTOCOL, Posted::PipeMismatch(conn)));
                }
            }
            Posted::PipeMismatch(conn) => {
                self.close(conn, End::Error(Code::Unauthorized, Cause::PipeEndsMismatch))
            }
            Posted::Sweep(namespaces) => self.cx.shard.sweep.unvisited = Some(namespaces),
            Posted::Reconfigure(config) => self.cx.shard.config = config,
            // Each shard reports to the one that lists the namespaces once it has swept its share of them.
            Posted::Swept => self.cx.shard.sweep.lister.share_done(self.cx.now),
        }
    }

    pub(super) fn tick(&mut self) {
        while let Some((at, timer)) = self.cx.shard.timers.pop_due(self.cx.now.mono) {
            let disarm = |armed_at: &mut Option<MonoTime>| armed_at.take_if(|armed_at| *armed_at == at);
            match timer {
                Timer::Unload(index) => {
                    self.with(index, |namespace, _| disarm(&mut namespace.armed_at));
                }
                Timer::Session(conn) => {
                    if let Some(session) = self.cx.shard.sessions.get_mut(conn)
                        && disarm(&mut session.armed_at).is_some()
                    {
                        match self.keep_alive(conn) {
                            Some(end) => self.close(conn, end),
                            None => self.cx.arm(conn),
                        }
                    }
                }
            }
        }

        if let Some(namespace) = sweep::next(&mut self.cx) {
            self.submit(namespace, Job::Sweep(None));
        }
    }

    /// Handles a connection's timer: forwards a pipe message that was held back, checks the deadline, and sends a ping
    /// that is due. Returns why the connection has to end, if it does.
    fn keep_alive(&mut self, conn: ConnId) -> Option<End> {
        self.close_if_holding_while_lapsed(conn);
        self.cx.forward(conn);

        let now = self.cx.now.mono;
        let config = &self.cx.shard.config;
        let session = self.cx.shard.sessions.get_mut(conn)?;
        if session.deadline <= now {
            return Some(match &session.stage {
                Stage::Challenged { .. } => End::Error(Code::ChallengeTimeout, Cause::LoginTooSlow),
                Stage::Admitting => End::Error(Code::Internal, Cause::StoreUnavailable),
                Stage::Pipe(end) if end.peer.is_none() => End::Idle(Cause::PipePeerMissing),
                Stage::Member(_) | Stage::Pipe(_) => End::Idle(Cause::PeerSilent),
            });
        }

        let connection = session
            .connection()
            .filter(|connection| connection.ping_at <= now)?;
        connection.ping_at = now + config.ping_interval_ms;
        self.cx.fx.ping(conn);

        // Each ping is also the occasion to check that the member still reads.
        let write = self
            .namespaces
            .get(connection.index)?
            .member(&connection.key)?
            .writing?;
        (write.since + config.idle_timeout_ms <= now).then_some(End::SlowReader)
    }

    /// Flushes the queues that changed, then submits the open batches that are due.
    pub(super) fn end_of_turn(&mut self) {
        let dirty = std::mem::take(&mut self.cx.shard.dirty);
        self.with_members(dirty, Namespace::flush);

        let now = self.cx.now.mono;
        let is_due = |batch: &Batch| batch.due_at.is_some_and(|due_at| due_at <= now);
        for pipeline in self.cx.shard.commits.due(is_due) {
            let Some(batch) = self.cx.shard.commits.submit(pipeline) else {
                continue;
            };
            let (indexes, parts): (Vec<_>, _) = std::mem::take(&mut batch.parts).into_iter().unzip();
            if indexes.is_empty() {
                self.appended(pipeline, &[], &[]);
            } else {
                self.cx
                    .ask(Pending::Append(pipeline, indexes), Request::Append(parts));
            }
        }
    }
}
