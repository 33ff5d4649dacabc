//! Logins, pairing, authorization and expiry.
//!
//! A namespace runs these one at a time: decide on memory, write one atomic commit, apply it to memory, answer.
//! Messages keep flowing meanwhile, under the state before the commit.

use super::context::{Context, Pending};
use super::namespace::{CACHE_MS, Member, Namespace, Purge};
use super::records::{Change, Header, MemberKind, Membership, PairingWindow, QueueKey};
use super::session::{End, encoded};
use super::sweep;
use super::usage::Queued;
use crate::core::refusal_log::FIXED;
use crate::core::{Caller, Cause, CloseHow, ConnId, Request};
use drover_media::time::WallTime;
use drover_storage::Partition;
use drover_storage::control::ControlBatch;
use drover_wire::id::PublicKey;
use drover_wire::skald::pipe::Hello;
use drover_wire::skald::{Code, Device, Frame, Login, Role, proto};
use std::collections::BTreeSet;

/// The most paired devices per namespace: twice what one `Authorize` frame can list.
const MEMBERS_MAX: usize = 4096;
/// A login that changes nothing else updates a device's record at most this often.
const SEEN_PRECISION_MS: u64 = 3_600_000;

const NO_NAMESPACE: End = End::Error(Code::NotFound, Cause::NamespaceUnknown);

/// A connection's request that reads or changes its namespace's records.
pub(super) enum Command {
    Login {
        login: Login,
        may_create: bool,
    },
    OpenPipe(Hello),
    Authorize {
        list: BTreeSet<PublicKey>,
        /// Whether this is the first list on its connection.
        is_first: bool,
    },
    StartPairing {
        token: [u8; 32],
        ttl_secs: u32,
    },
    StopPairing,
}

/// A control operation that waits for its turn in a namespace.
pub(super) enum Job {
    Command(ConnId, Command),
    /// Deletes this device's push token, because the push service no longer knows it. A token that has been replaced
    /// meanwhile stays.
    ForgetToken(PublicKey, String),
    /// Deletes what has expired in the namespace, for the periodic sweep. If another node has requested the sweep,
    /// the `Caller` is where the reply goes.
    Sweep(Option<Caller>),
}

impl Job {
    pub(super) fn refuse(self, end: End, cx: &mut Context) {
        match self {
            Self::Command(conn, _) => {
                cx.close(conn, end, CloseHow::Flush);
            }
            Self::ForgetToken(..) => {}
            Self::Sweep(caller) => sweep::visited(caller, cx),
        }
    }
}

/// What is done for a job once its changes are committed, such as completing a login or sending a reply.
pub(super) enum Outcome {
    Nothing,
    Connect(ConnId, PublicKey),
    Paired(ConnId, PublicKey),
    OpenPipe(ConnId, Hello),
    Reply(ConnId, Frame),
    Swept(Option<Caller>),
}

/// The records that a job changes, and what follows once they are committed.
type Plan = (Vec<Change>, Outcome);

impl Namespace {
    /// Runs the waiting jobs, each preceded by `housekeeping`, until a change needs a commit.
    pub(super) fn run_jobs(&mut self, cx: &mut Context) {
        while !self.committing && !self.failed {
            let mut changes = self.housekeeping(cx);
            let mut outcome = Outcome::Nothing;
            if changes.is_empty() {
                let Some(job) = self.jobs.pop_front() else {
                    self.jobs.shrink_to_fit();
                    return;
                };
                match self.plan(&job, cx) {
                    Ok(plan) => (changes, outcome) = plan,
                    Err(end) => job.refuse(end, cx),
                }
            }

            if changes.is_empty() {
                self.apply_outcome(outcome, cx);
                continue;
            }

            self.committing = true;
            let batch = ControlBatch {
                writes: changes.iter().map(Change::encode).collect(),
                ..ControlBatch::default()
            };
            let request = Request::Commit(Partition::main(self.realm.clone()), self.generation, batch);
            cx.ask(Pending::Commit(self.index, changes, outcome), request);
        }
    }

    /// Handles the store's answer to a commit. `self.failed` is set if the namespace was abandoned meanwhile, and
    /// `self.stopped` is set as well if the reason is that this node gave it up.
    pub(super) fn committed(
        &mut self,
        changes: Vec<Change>,
        outcome: Outcome,
        is_durable: bool,
        cx: &mut Context,
    ) {
        self.committing = false;
        if !is_durable || self.failed {
            match outcome {
                // The pairing was stored, but this node has stopped serving the namespace meanwhile. The device is
                // still told that it has paired. The pairing window is used up, so the namespace's next owner would
                // refuse every further attempt.
                Outcome::Paired(..) if is_durable && self.stopped => self.apply_outcome(outcome, cx),
                Outcome::Connect(conn, _) | Outcome::Paired(conn, _) => {
                    cx.close(conn, self.refusal(), CloseHow::Flush);
                }
                // A `Reply` is for a member, whose connection is closed when the namespace is abandoned. The remaining
                // outcomes have no changes to commit, or nobody to answer.
                _ => {}
            }
            if !self.failed {
                self.fail(cx);
            }
            return;
        }

        for change in changes {
            self.apply(change, cx);
        }
        self.apply_outcome(outcome, cx);
        self.run_jobs(cx);
    }

    /// Returns the changes that no job asks for. They delete the purge records of queues that have been emptied, record
    /// since when the namespace has had no connection, and remove expired pending devices or the whole expired
    /// namespace. They are committed before every job, so that no job sees expired state.
    fn housekeeping(&self, cx: &Context) -> Vec<Change> {
        let config = &cx.shard.config;
        let now = cx.now.wall;

        let emptied = self
            .purges
            .iter()
            .filter(|purge| purge.batch <= cx.shard.done(self.index));
        let mut changes: Vec<_> = emptied.map(|purge| Change::ClearPurgeMark(purge.queue)).collect();
        // Without a header, the namespace does not exist.
        let Some(header) = self.header else { return changes };

        let idle_since_ms = (!self.has_connections()).then(|| header.idle_since_ms.unwrap_or(now.as_ms()));
        let is_abandoned = idle_since_ms
            .is_some_and(|since_ms| WallTime::from_ms(since_ms) + config.namespace_ttl_ms <= now);
        let new_header = if is_abandoned {
            None
        } else {
            Some(Header {
                idle_since_ms,
                ..header
            })
        };
        changes.extend(self.set_header(new_header));

        let has_waited_too_long = |member: &Member| {
            member.is(MemberKind::Pending)
                && WallTime::from_ms(member.record.seen_ms) + config.pending_ttl_ms <= now
        };
        for member in &self.members {
            if is_abandoned || has_waited_too_long(member) {
                changes.extend(replace(member, None));
            }
        }
        changes
    }

    /// The change that stores `header`, unless it is stored already.
    fn set_header(&self, header: Option<Header>) -> Option<Change> {
        (header != self.header).then_some(Change::Header(header))
    }

    fn set_window(&self, window: Option<PairingWindow>) -> Vec<Change> {
        Vec::from_iter(self.set_header(self.header.map(|header| Header { window, ..header })))
    }

    /// Decides what a job changes, without changing any record. An error says how the job's connection ends.
    fn plan(&mut self, job: &Job, cx: &mut Context) -> Result<Plan, End> {
        let (conn, command) = match job {
            Job::Command(conn, command) if cx.shard.sessions.get(*conn).is_some() => (*conn, command),
            // The connection has ended while its command waited.
            Job::Command(..) => return Ok((Vec::new(), Outcome::Nothing)),
            // `housekeeping` has just removed the expired records, and `apply_outcome` will see to the messages.
            Job::Sweep(caller) => return Ok((Vec::new(), Outcome::Swept(*caller))),
            Job::ForgetToken(key, token) => {
                // The device may have registered a new token since the push service rejected this one.
                let member = self
                    .member(key)
                    .filter(|member| member.record.push_token == *token);
                let change = member.and_then(|member| update(member, |record| record.push_token.clear()));
                return Ok((Vec::from_iter(change), Outcome::Nothing));
            }
        };

        // The namespace stays in memory for a while, because a client may retry even if its command is refused. The
        // jobs above come from no client.
        self.cached_until = cx.now.mono + CACHE_MS;
        Ok(match command {
            Command::Login {
                login: Login { key, role, .. },
                may_create,
            } => match role {
                Role::Agent => (
                    self.agent_login(*key, *may_create, cx)?,
                    Outcome::Connect(conn, *key),
                ),
                Role::Client(device) => (self.client_login(key, device, cx)?, Outcome::Connect(conn, *key)),
                Role::Pairing {
                    device,
                    x25519,
                    token,
                } => (
                    self.pair(*key, device, *x25519, token, cx)?,
                    Outcome::Paired(conn, *key),
                ),
            },
            Command::OpenPipe(hello) => {
                if self.routable(&hello.key).is_none() {
                    return Err(self.not_authorized(&hello.key));
                }
                (Vec::new(), Outcome::OpenPipe(conn, *hello))
            }
            Command::Authorize { list, is_first } => self.authorize(conn, list, *is_first),
            Command::StartPairing { token, ttl_secs } => {
                let config = &cx.shard.config;
                let ttl = if *ttl_secs == 0 {
                    config.pairing_ttl_default_secs
                } else {
                    *ttl_secs
                };
                let ttl = ttl.min(config.pairing_ttl_max_secs);
                let window = PairingWindow {
                    token_hash: blake3::hash(token).into(),
                    expires_ms: (cx.now.wall + u64::from(ttl) * 1000).as_ms(),
                };
                (
                    self.set_window(Some(window)),
                    Outcome::Reply(conn, Frame::PairingReady(proto::PairingReady { ttl })),
                )
            }
            Command::StopPairing => (
                self.set_window(None),
                Outcome::Reply(conn, Frame::PairingStopOk(proto::PairingStopOk {})),
            ),
        })
    }

    /// The refusal for a login or a pipe of a device that the agent has not authorized.
    fn not_authorized(&self, key: &PublicKey) -> End {
        let cause = match self.member(key) {
            _ if self.header.is_none() => Cause::NamespaceUnknown,
            Some(member) if member.is(MemberKind::Pending) => Cause::PhoneNotAuthorized,
            _ => Cause::PhoneNotPaired,
        };
        End::Error(Code::Unauthorized, cause)
    }

    /// Plans the agent's login, which ends the namespace's idle time, or creates the namespace if there is none.
    fn agent_login(&self, key: PublicKey, may_create: bool, cx: &mut Context) -> Result<Vec<Change>, End> {
        if let Some(header) = self.header {
            let is_agent = self
                .member(&key)
                .is_some_and(|member| member.is(MemberKind::Agent));
            if !is_agent {
                // The namespace's id derives from the agent's key, so this happens only if the agent's record is
                // missing. `PhoneNotPaired` is reported for any key that is no member in the role that it claims.
                return Err(End::Error(Code::NotFound, Cause::PhoneNotPaired));
            }
            let header = Header {
                idle_since_ms: None,
                ..header
            };
            return Ok(Vec::from_iter(self.set_header(Some(header))));
        }

        if !may_create {
            return Err(End::Error(Code::Unauthorized, Cause::NamespaceTokenWrong));
        }
        let pairing_window = None;
        let header = Header {
            created_ms: cx.now.wall.as_ms(),
            idle_since_ms: None,
            window: pairing_window,
        };
        let new_queue_key = cx.random();
        let agent = Membership {
            kind: MemberKind::Agent,
            queue: new_queue_key,
            ..Membership::default()
        };
        Ok(vec![
            Change::Header(Some(header)),
            Change::Member(key, Some(agent)),
        ])
    }

    /// Plans an authorized device's login, which ends the namespace's idle time and updates the device's record.
    fn client_login(&self, key: &PublicKey, device: &Device, cx: &Context) -> Result<Vec<Change>, End> {
        let header = Header {
            idle_since_ms: None,
            ..self.header.ok_or(NO_NAMESPACE)?
        };
        let member = self
            .member(key)
            .filter(|member| member.is(MemberKind::Authorized))
            .ok_or_else(|| self.not_authorized(key))?;

        let change = update(member, |record| {
            set_device(record, device);
            if record.seen_ms + SEEN_PRECISION_MS <= cx.now.wall.as_ms() {
                record.seen_ms = cx.now.wall.as_ms();
            }
        });
        Ok(change.into_iter().chain(self.set_header(Some(header))).collect())
    }

    /// Plans a pairing, which uses up the pairing window that the agent has opened, and records the device as pending.
    /// A known device starts over with an empty queue, and keeps only its push token, unless it sends a new one.
    fn pair(
        &self,
        key: PublicKey,
        device: &Device,
        x25519: [u8; 32],
        token: &[u8; 32],
        cx: &mut Context,
    ) -> Result<Vec<Change>, End> {
        let header = self.header.ok_or(NO_NAMESPACE)?;
        let known = self.member(&key);
        if known.is_some_and(|member| member.is(MemberKind::Agent)) {
            // The agent's key cannot pair as a phone. `PhoneNotPaired` is reported for any key in the wrong role.
            return Err(End::Error(Code::BadRequest, Cause::PhoneNotPaired));
        }

        // `blake3::Hash` compares in constant time.
        let is_open = |window: PairingWindow| {
            blake3::hash(token) == window.token_hash && cx.now.wall < WallTime::from_ms(window.expires_ms)
        };
        if !header.window.is_some_and(is_open) {
            let has_window = header
                .window
                .is_some_and(|window| cx.now.wall < WallTime::from_ms(window.expires_ms));
            let cause = if has_window {
                Cause::PairingTokenWrong
            } else {
                Cause::PairingClosed
            };
            return Err(End::Error(Code::PairingClosed, cause));
        }
        // `members` includes the agent, which does not count against the limit. No setting raises the limit.
        if known.is_none() && self.members.len() > MEMBERS_MAX {
            cx.log_limit("paired_devices", FIXED);
            return Err(End::Error(Code::PairingClosed, Cause::NamespaceFull));
        }

        let new_queue_key = cx.random();
        let mut record = Membership {
            kind: MemberKind::Pending,
            queue: new_queue_key,
            seen_ms: cx.now.wall.as_ms(),
            x25519,
            ..known.map(|member| member.record.clone()).unwrap_or_default()
        };
        set_device(&mut record, device);

        let mut changes = self.set_window(None);
        match known {
            Some(member) => changes.extend(replace(member, Some(record))),
            None => changes.push(Change::Member(key, Some(record))),
        }
        Ok(changes)
    }

    /// Plans an `Authorize`, in which the agent lists its devices. The listed devices are authorized and all others are
    /// removed. This is also how the user rejects a device that has paired and is still pending. The first list on a
    /// connection removes no pending device, because an agent sends it at every login, before the user has decided.
    fn authorize(&self, conn: ConnId, list: &BTreeSet<PublicKey>, is_first: bool) -> Plan {
        let mut changes = Vec::new();
        let mut authorized = 0;
        for member in self.members.iter().filter(|member| !member.is(MemberKind::Agent)) {
            if list.contains(&member.key) {
                authorized += 1;
                changes.extend(update(member, |record| record.kind = MemberKind::Authorized));
            } else if !is_first || member.is(MemberKind::Authorized) {
                changes.extend(replace(member, None));
            }
        }
        (
            changes,
            Outcome::Reply(conn, Frame::AuthorizeOk(proto::AuthorizeOk { authorized })),
        )
    }

    /// Brings memory in line with a stored record.
    pub(super) fn apply(&mut self, change: Change, cx: &mut Context) {
        match change {
            Change::Header(header) => {
                if header.is_none() {
                    cx.shard.metrics.namespaces_removed.add(1);
                }
                self.header = header;
            }
            Change::Member(key, record) => match (self.search(&key), record) {
                (Ok(at), Some(record)) if record.queue == self.members[at].record.queue => {
                    self.members[at].record = record
                }
                // A member is added, removed, or replaced by one with a new queue.
                (found @ (Ok(at) | Err(at)), record) => {
                    if found.is_ok() {
                        self.remove(at, cx);
                    }
                    if let Some(record) = record {
                        // Most namespaces have two or three members.
                        self.members.reserve_exact(1);
                        self.members.insert(at, Member::new(key, record));
                    }
                }
            },
            // The record that marks a queue for emptying was written. The same commit removes the queue's member, and
            // `remove` starts emptying the queue.
            Change::SetPurgeMark(_) => {}
            // The record was deleted, because the queue is empty.
            Change::ClearPurgeMark(queue) => self.purges.retain(|purge| purge.queue != queue),
        }
    }

    fn remove(&mut self, at: usize, cx: &mut Context) {
        // Disconnecting returns the device's unwritten messages to its queue, which would cause push notifications. The
        // push token is cleared first to prevent those.
        self.members[at].record.push_token.clear();
        self.disconnect(at, End::Evicted(Cause::DeviceRemoved), cx);
        let mut member = self.members.remove(at);
        cx.shard.usage.update(&mut member.counted, Queued::default());
        self.close_pipes_of(&member.key, cx);
        if !member.is(MemberKind::Pending) {
            self.purge(member.record.queue, member.queue.head, cx);
        }
    }

    /// Empties a queue that has lost its member. Once that is durable, [`Self::housekeeping`] deletes the record that
    /// marks the queue for purging.
    pub(super) fn purge(&mut self, queue: QueueKey, head: u64, cx: &mut Context) {
        if head > 0 {
            self.trim(queue, head, cx);
        }
        self.purges.push(Purge {
            queue,
            batch: self.batch,
        });
    }

    /// Finishes a job whose changes, if it had any, are durable.
    fn apply_outcome(&mut self, outcome: Outcome, cx: &mut Context) {
        match outcome {
            Outcome::Nothing => {}
            Outcome::Connect(conn, key) => {
                // The connection may have closed during the commit. The member still exists, because the login has
                // found or added it and no other job has run since.
                if let (Ok(at), Some(_)) = (self.search(&key), cx.shard.sessions.get(conn)) {
                    self.connect(at, conn, cx);
                }
            }
            Outcome::Paired(conn, key) => {
                let agent = self.members.iter().find(|member| member.is(MemberKind::Agent));
                if let (Some(agent), Some(device)) = (agent.and_then(|agent| agent.conn), self.member(&key)) {
                    cx.notify(agent, encoded(&device.paired()));
                }
                // A pairing connection ends with its confirmation, and the device logs in once it is authorized. It has
                // no queue of replies as a member's connection does, so the frame is sent directly.
                cx.fx.send(conn, encoded(&self.auth_ok()));
                cx.close(conn, End::Done, CloseHow::Flush);
            }
            Outcome::OpenPipe(conn, hello) => self.open_pipe_end(conn, hello, cx),
            Outcome::Reply(conn, frame) => {
                if let Some(connection) = cx.connection(conn) {
                    connection.busy = false;
                }
                cx.reply(conn, encoded(&frame));
            }
            Outcome::Swept(caller) => {
                // The flush at the end of the turn drops each queue's expired messages.
                for at in 0..self.members.len() {
                    self.mark_dirty(at, cx);
                }
                sweep::visited(caller, cx);
            }
        }
    }
}

fn set_device(record: &mut Membership, device: &Device) {
    record.platform = device.platform.into();
    if !device.token.is_empty() {
        record.push_token.clone_from(&device.token);
    }
}

/// Applies `edit` to a copy of the member's record. Returns the change that stores the copy, if it differs.
fn update(member: &Member, edit: impl FnOnce(&mut Membership)) -> Option<Change> {
    let mut record = member.record.clone();
    edit(&mut record);
    (record != member.record).then_some(Change::Member(member.key, Some(record)))
}

/// The changes that remove a member, or replace it with `successor`, and mark its queue for purging. A pending device
/// has never had a message, so its queue is not marked.
fn replace(member: &Member, successor: Option<Membership>) -> impl Iterator<Item = Change> {
    let purge = (!member.is(MemberKind::Pending)).then_some(Change::SetPurgeMark(member.record.queue));
    purge.into_iter().chain([Change::Member(member.key, successor)])
}
