//! A link thread. It carries out the shards' commands, keeps a link to every member of the cluster, and serves some of
//! the links that the other members dial.

use super::keys::{HANDSHAKES_MAX, STREAMS_AT_FIRST};
use super::owning::GuestNotice;
use super::pipe::{Datagrams, INDEX_BYTES};
use super::record::{Record, Target};
use super::rpcs::{Outcome, Rpcs, thread_of_rpc};
use super::sockets::ThreadEndpoints;
use super::state::{Command, Notice, Peer, RETRY_PAUSE, State, count, lock};
use super::streams::{self, Reader};
use crate::front_end::accept::Shards;
use bytes::Bytes;
use drover_common::process::threads::needed_task;
use drover_storage::cluster::{NodeId, View};
use quinn::{Connection, ConnectionError, Endpoint, Incoming, SendStream};
use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, timeout};

/// The time allowed for the handshake and the hello.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a node is dialled again.
const DIAL_PAUSE: Duration = Duration::from_millis(200);
/// When the relay stops, the time allowed for the last data of forwarded connections to be sent to the other nodes.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a stopping relay checks whether its forwarded connections have ended. The exact value does not matter.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The most incoming handshakes in progress on a thread's own socket, which each other node dials about once.
const THREAD_HANDSHAKES_MAX: usize = 16;
/// The most streams on one link.
const STREAMS_MAX: u32 = 1 << 22;

/// The TLS server name that a dialling node gives. It is not verified, since nodes know each other by their keys.
const SERVER_NAME: &str = "drover";

/// The code with which a link is closed when there is no special reason.
pub(super) const CLOSED: u8 = 0;
/// The close code for a dialling node that the cluster's map does not list as a member.
const NOT_A_MEMBER: u8 = 1;
/// The close code for a dialler that expected another node at this address.
const OTHER_NODE: u8 = 2;

/// The state that the tasks of one link thread share.
pub(super) struct Network {
    pub(super) state: Arc<State>,
    pub(super) thread: usize,
    shards: usize,
    runtime: Handle,
    /// The endpoint of the socket that all threads have in common.
    endpoint: Endpoint,
    own_endpoints: Option<ThreadEndpoints>,
    /// The notices that have not been posted yet, by shard.
    notices: Mutex<BTreeMap<usize, Notices>>,
    has_notices: Notify,
    rpcs: Mutex<Rpcs>,
    has_rpcs: Notify,
}

/// The notices for one shard's forwarder and multiplexer.
#[derive(Default)]
pub(super) struct Notices {
    pub(super) accepting: Vec<Notice>,
    pub(super) owning: Vec<GuestNotice>,
}

/// The outcome of dialling: the connection, and both halves of its first stream.
type Dialled = Result<(Connection, SendStream, Reader), Box<dyn std::error::Error + Send + Sync>>;

/// A link that another node has dialled.
struct AcceptedLink {
    from: SocketAddr,
    /// The index of the thread that serves the link.
    thread: usize,
    task: AbortHandle,
}

impl Network {
    /// Creates the state of the thread with this index, whose runtime must be the current one.
    pub(super) fn new(
        state: Arc<State>,
        thread: usize,
        endpoint: Endpoint,
        own_endpoints: Option<ThreadEndpoints>,
        shards: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            state,
            thread,
            shards,
            runtime: Handle::current(),
            endpoint,
            own_endpoints,
            notices: Mutex::default(),
            has_notices: Notify::new(),
            rpcs: Mutex::new(Rpcs::of_thread(thread)),
            has_rpcs: Notify::new(),
        })
    }

    /// Starts the tasks of this thread, which is one of `threads`. Returns the task that carries out `commands`.
    pub(super) fn start(
        self: &Arc<Self>,
        threads: &[Arc<Self>],
        commands: UnboundedReceiver<Vec<Command>>,
        shards: Arc<dyn Shards + Send + Sync>,
        multiplexer: u8,
    ) -> JoinHandle<()> {
        let runtime = &self.runtime;
        let notices = self.clone().post_notices(shards, multiplexer);
        runtime.spawn(needed_task("link-notices", notices));
        runtime.spawn(needed_task("link-views", self.clone().follow_views()));
        runtime.spawn(needed_task("link-calls", self.clone().retry_rpcs()));

        if self.thread == 0 {
            let accept = Self::accept_links(self.endpoint.clone(), threads.to_vec(), HANDSHAKES_MAX);
            runtime.spawn(needed_task("link-accept", accept));
        }
        if let Some(own) = &self.own_endpoints {
            let endpoint = own.accepting.clone();
            let accept = Self::accept_links(endpoint, vec![self.clone()], THREAD_HANDSHAKES_MAX);
            runtime.spawn(needed_task("link-accept", accept));
        }

        // The command loop is spawned, so that it and the other tasks run in the order in which they are woken.
        // `block_on` would poll it outside the runtime's queue of tasks.
        runtime.spawn(needed_task("link-commands", self.clone().run(commands)))
    }

    /// Carries out commands until it is told to stop, and then lets the last records leave.
    async fn run(self: Arc<Self>, mut commands: UnboundedReceiver<Vec<Command>>) {
        'running: while let Some(batch) = commands.recv().await {
            let now = crate::clock::mono(std::time::Instant::now());
            for command in batch {
                match command {
                    Command::Forward {
                        forwarding,
                        window,
                        inbox,
                        written,
                    } => {
                        tokio::spawn(streams::forward(self.clone(), forwarding, window, inbox, written));
                    }
                    // Sending fails only if the stream has ended, and then the records have nowhere to go.
                    Command::Write { writer, records, .. } => drop(writer.send(records)),
                    Command::Datagram { inbox, mut datagram } => {
                        // The shard makes datagrams only once the route is set. It leaves room at the front for the
                        // index of the connection's stream, by which the other node finds the connection.
                        if let Some(route) = inbox.route.get() {
                            datagram[..INDEX_BYTES].copy_from_slice(&route.index.to_be_bytes());
                            self.state.counters.bytes_out.add(datagram.len());
                            route.datagrams.send(datagram.into(), now);
                        }
                    }
                    // A shard's request to another node, which keeps its order among that shard's requests.
                    Command::Rpc {
                        shard,
                        request_id,
                        to,
                        request,
                        ..
                    } => {
                        self.with_rpcs(|rpcs| rpcs.start(&self.state, shard, request_id, to, request));
                        self.has_rpcs.notify_one();
                    }
                    Command::Answered { id, reply, .. } => self.take_answer(id, reply),
                    Command::LinkLost { peer, .. } => {
                        self.with_rpcs(|rpcs| rpcs.link_lost(&self.state, &peer))
                    }
                    // A request made with `Link::call`, which gets a stream of its own.
                    Command::Request { to, request, done } => {
                        tokio::spawn(streams::request(self.clone(), to, request, done));
                    }
                    Command::Stop => break 'running,
                }
            }
        }
        commands.close();

        // Give the last records of forwarded connections a moment to leave. Sleep at least once, so that the streams'
        // tasks can write what the last commands have queued.
        let counters = &self.state.counters;
        let flushed = async {
            sleep(FLUSH_POLL_INTERVAL).await;
            while counters.connections_in.load(Relaxed) + counters.connections_out.load(Relaxed) > 0 {
                sleep(FLUSH_POLL_INTERVAL).await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }

    /// Returns the index of the shard that another node's stream or request is for. If that node knows a newer map of
    /// the cluster, also asks the membership to read the map again.
    pub(super) fn shard_of(&self, target: Target) -> usize {
        self.state.note_version(target.version);
        (target.shard_key % self.shards as u64) as usize
    }

    /// Queues a notice for a shard.
    pub(super) fn notify(&self, shard: usize, add: impl FnOnce(&mut Notices)) {
        add(lock(&self.notices).entry(shard).or_default());
        self.has_notices.notify_one();
    }

    /// Posts the queued notices to the shards. This task runs after the other tasks that the same packets have woken,
    /// so each shard gets their notices in one batch.
    async fn post_notices(self: Arc<Self>, shards: Arc<dyn Shards + Send + Sync>, multiplexer: u8) {
        loop {
            self.has_notices.notified().await;
            let notices = mem::take(&mut *lock(&self.notices));
            for (shard, Notices { accepting, owning }) in notices {
                if !accepting.is_empty() {
                    shards.post_to_forwarder(shard, Box::new(accepting));
                }
                if !owning.is_empty() {
                    shards.post(shard, multiplexer, Box::new(owning));
                }
            }
        }
    }

    /// Runs `work` on the open RPCs to other nodes. Then passes the outcome of each RPC that has ended to its shard.
    fn with_rpcs<R>(&self, work: impl FnOnce(&mut Rpcs) -> R) -> R {
        let mut rpcs = lock(&self.rpcs);
        let result = work(&mut rpcs);
        for Outcome {
            shard,
            request_id,
            reply,
        } in rpcs.outcomes.drain(..)
        {
            if reply.is_err() {
                count(&self.state.counters.rpcs_failed, 1);
            }
            self.notify(shard, |notices| {
                notices.accepting.push(Notice::Replied(request_id, reply))
            });
        }
        result
    }

    /// Gives an RPC's answer to the thread that has made it.
    fn take_answer(&self, id: u64, reply: Option<Bytes>) {
        let thread = thread_of_rpc(id);
        if thread == self.thread {
            self.with_rpcs(|rpcs| rpcs.answered(&self.state, id, reply));
        } else if thread < self.state.threads() {
            self.state
                .submit(&mut vec![Command::Answered { thread, id, reply }]);
        }
    }

    async fn retry_rpcs(self: Arc<Self>) {
        loop {
            self.has_rpcs.notified().await;
            while !self.with_rpcs(|rpcs| rpcs.is_empty()) {
                sleep(RETRY_PAUSE).await;
                self.with_rpcs(|rpcs| rpcs.tick(&self.state));
            }
        }
    }

    /// Keeps one dialling task for each member, as long as this node is a member too.
    async fn follow_views(self: Arc<Self>) {
        let mut views = self.state.view.subscribe();
        let mut tasks = HashMap::<(NodeId, NodeId, SocketAddr), AbortHandle>::new();
        loop {
            let view = views.borrow_and_update().clone();
            let view = view.filter(|view| is_member(view, view.me));
            let links = view.iter().flat_map(|view| {
                view.map.members.iter().filter_map(|member| {
                    let address = if member.id != view.me {
                        member.address?
                    } else if self.thread == 0 {
                        self.own_address()?
                    } else {
                        // A node dials itself because an RPC may be addressed to it. That is rare, so one link is enough.
                        return None;
                    };
                    Some((view.me, member.id, address))
                })
            });

            let mut former = mem::take(&mut tasks);
            for link @ (me, node, address) in links {
                let dial = || tokio::spawn(self.clone().keep_link(me, node, address)).abort_handle();
                tasks.insert(link, former.remove(&link).unwrap_or_else(dial));
            }
            for task in former.values() {
                task.abort();
            }

            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// The address at which this node can dial itself.
    fn own_address(&self) -> Option<SocketAddr> {
        let address = self.endpoint.local_addr().ok()?;
        let ip = match address.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            ip => ip,
        };
        Some(SocketAddr::new(ip, address.port()))
    }

    /// Dials `node`, and dials it again whenever that fails or the link ends. Every link thread does this, but only the
    /// first counts lost links and logs failures.
    async fn keep_link(self: Arc<Self>, me: NodeId, node: NodeId, address: SocketAddr) {
        // Delay the warning about failures. The first attempts may go to a node that has restarted, and fail until
        // this node's map of the cluster has caught up with that restart.
        let mut report_at = Some(Instant::now() + DIAL_TIMEOUT);
        loop {
            match self.dial(me, node, address).await {
                Ok((connection, send, reader)) => {
                    self.use_link(node, &connection, send, reader).await;
                    self.tell_membership_of_close(me, &connection);
                    if self.thread == 0 {
                        count(&self.state.counters.links_lost, 1);
                    }
                    report_at = Some(Instant::now() + DIAL_TIMEOUT);
                }
                Err(error) if self.thread == 0 && report_at.take_if(|at| *at <= Instant::now()).is_some() => {
                    tracing::warn!(%node, %address, %error, "cannot reach another node");
                }
                Err(_) => {}
            }
            sleep(DIAL_PAUSE).await;
        }
    }

    /// Dials from the thread's own port if it has one, and otherwise from the node's.
    async fn dial(&self, from: NodeId, to: NodeId, address: SocketAddr) -> Dialled {
        let attempt = |endpoint| async move {
            let connected = timeout(DIAL_TIMEOUT, self.connect(endpoint, from, to, address)).await;
            connected.unwrap_or_else(|_| Err("no answer".into()))
        };
        let Some(own) = &self.own_endpoints else {
            return attempt(&self.endpoint).await;
        };

        let has_first_link = || self.state.peers.load().contains_key(&(to, 0));
        let had_first_link = has_first_link();
        let dialled = attempt(&own.dialling).await;
        // If the first thread has had its link all along, a firewall may pass only packets between the nodes' ports.
        if dialled.is_err() && had_first_link && has_first_link() {
            return attempt(&self.endpoint).await;
        }
        dialled
    }

    /// Connects and exchanges the hello.
    async fn connect(&self, endpoint: &Endpoint, from: NodeId, to: NodeId, address: SocketAddr) -> Dialled {
        let connection = endpoint.connect(address, SERVER_NAME)?.await?;
        let (mut send, receive) = connection.open_bi().await?;
        let mut reader = Reader::new(receive);
        let version = self.state.version();
        send.write_chunk(Record::Hello { from, to, version }.encode())
            .await?;

        if reader
            .record()
            .await
            .is_some_and(|answer| Record::decode(&answer) == Ok(Record::Accepted))
        {
            return Ok((connection, send, reader));
        }

        // The peer's close code may say that this node, `from`, is no longer a member, or that its map is stale.
        self.tell_membership_of_close(from, &connection);
        Err(connection
            .close_reason()
            .map_or("a malformed answer".into(), Into::into))
    }

    /// Acts on the code with which the peer closed a link that this node dialled as `me`. The membership is told if the
    /// peer denies that `me` is a member, and is asked to read the cluster's map again after any other code except
    /// `CLOSED`.
    fn tell_membership_of_close(&self, me: NodeId, connection: &Connection) {
        let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason() else {
            return;
        };
        if close.error_code == NOT_A_MEMBER.into() {
            let membership = lock(&self.state.membership).clone();
            if let Some(membership) = membership {
                membership.removed(me);
            }
        } else if close.error_code != CLOSED.into() {
            let unknown_version = 0;
            self.state.refresh(unknown_version);
        }
    }

    /// Makes a link that this node has dialled available for forwarding and for RPCs to `node`, and handles
    /// its replies and datagrams until it ends.
    async fn use_link(&self, node: NodeId, connection: &Connection, send: SendStream, mut reader: Reader) {
        let (peer, outgoing) = new_peer(connection);
        self.state
            .change_peers(|peers| drop(peers.insert((node, self.thread), peer.clone())));
        let _linked = Linked {
            network: self,
            peer: &peer,
        };

        let replies = async {
            while let Some(bytes) = reader.record().await {
                self.state.counters.bytes_in.add(bytes.len());
                let (id, reply) = match Record::decode(&bytes) {
                    Ok(Record::Reply { id, body }) => (id, Some(bytes.slice_ref(body))),
                    Ok(Record::Declined { id, version }) => {
                        // This node's cluster map may be stale. `version` is that of the declining node's map.
                        self.state.refresh(version);
                        (id, None)
                    }
                    _ => return,
                };
                self.take_answer(id, reply);
            }
        };

        // Replies are polled first, since the end of any branch fails the RPCs that are still unanswered. `Accepting`
        // refers to clients: a node forwards the clients that it has accepted over the links that it has dialled.
        tokio::select! {
            biased;
            () = replies => {}
            () = streams::read_datagrams(self, &peer, streams::Side::Accepting) => {}
            () = streams::write(&self.state, send, outgoing, ignore_bytes_taken) => {}
        }
    }

    /// Accepts the links that other nodes dial to `endpoint`, and spreads each node's links over the link `threads`.
    async fn accept_links(endpoint: Endpoint, threads: Vec<Arc<Self>>, handshakes_max: usize) {
        let handshakes = Arc::new(Semaphore::new(handshakes_max));
        let mut links = Vec::<AcceptedLink>::new();
        while let Some(incoming) = endpoint.accept().await {
            if handshakes.available_permits() < handshakes_max / 2 && !incoming.remote_address_validated() {
                // Half of the handshake permits are taken, so a peer must now prove its address first. Packets with
                // forged addresses thus cannot take the other half.
                let _ = incoming.retry();
            } else if let Ok(permit) = handshakes.clone().try_acquire_owned() {
                links.retain(|link| !link.task.is_finished());

                // Choose the thread with the fewest links of this peer, and among those the one with the fewest links.
                // A tie goes to the last thread rather than the first, which also reads the socket.
                // But if the others have sockets of their own, their links arrive there, and the first would have none.
                let from = incoming.remote_address();
                let load = |network: &&Arc<Self>| {
                    let own = links.iter().filter(|link| link.thread == network.thread);
                    let of_peer = own.clone().filter(|link| link.from == from).count();
                    (of_peer, network.own_endpoints.is_some(), own.count())
                };
                let network = threads.iter().rev().min_by_key(load).unwrap_or(&threads[0]);

                let task = network
                    .runtime
                    .spawn(network.clone().accept_link(incoming, permit));
                links.push(AcceptedLink {
                    from,
                    thread: network.thread,
                    task: task.abort_handle(),
                });
            } else {
                incoming.ignore();
            }
        }
    }

    /// Completes a handshake, for which `permit` is held, and serves the link until it ends.
    async fn accept_link(self: Arc<Self>, incoming: Incoming, permit: OwnedSemaphorePermit) {
        let connection = match timeout(DIAL_TIMEOUT, incoming).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => {
                if is_tls_alert(&error) {
                    count(&self.state.counters.peers_refused, 1);
                }
                return;
            }
            Err(_) => return,
        };
        drop(permit);

        let code = self.serve_link(&connection).await;
        let reason = match code {
            Some(NOT_A_MEMBER) => "the dialler is not a member",
            Some(OTHER_NODE) => "another node has this address",
            _ => "",
        };
        connection.close(code.unwrap_or(CLOSED).into(), reason.as_bytes());
    }

    /// Serves a link whose peer has proved that it holds the cluster's key, until the link ends. Returns the close code
    /// if this node refuses the link, and otherwise `None`.
    async fn serve_link(self: &Arc<Self>, connection: &Connection) -> Option<u8> {
        let (send, receive) = connection.accept_bi().await.ok()?;
        let mut reader = Reader::new(receive);
        let Ok(Record::Hello { from, to, version }) = Record::decode(&reader.record().await?) else {
            return None;
        };
        // `version` is that of the peer's cluster map. If it is newer, this node reads the map again to judge the peer.
        self.state.note_version(version);

        // Returns the close code if a view gives a reason to refuse the link: either the dialling node meant to reach
        // another node, or it is not a member. Membership is judged only by a map that is at least as new as the
        // dialling node's, since an older map may not list that node yet.
        let objection = |view: &Option<Arc<View>>| match view.as_ref()? {
            view if view.me != to => Some(OTHER_NODE),
            view if view.map.version >= version && !is_member(view, from) => Some(NOT_A_MEMBER),
            _ => None,
        };
        let mut views = self.state.view.subscribe();
        let has_view = async { views.wait_for(Option::is_some).await.is_ok() };
        timeout(DIAL_TIMEOUT, has_view).await.ok()?;

        let (peer, outgoing) = new_peer(connection);
        peer.control.send(Record::Accepted.encode()).ok()?;

        // The link is served until it ends, or until the current or a later view of the cluster raises an `objection`.
        // That is polled first, so a peer that is refused at once is never sent the queued `Accepted`.
        let objected = async { objection(&*views.wait_for(|view| objection(view).is_some()).await.ok()?) };
        tokio::select! {
            biased;
            code = objected => code,
            () = streams::read_datagrams(self, &peer, streams::Side::Owning) => None,
            () = self.read_rpcs(&peer, reader) => None,
            () = self.accept_streams(&peer) => None,
            () = streams::write(&self.state, send, outgoing, ignore_bytes_taken) => None,
        }
    }

    /// Passes the RPCs on a link's first stream to their shards.
    async fn read_rpcs(&self, peer: &Peer, mut reader: Reader) {
        while let Some(bytes) = reader.record().await
            && let Ok(Record::Rpc {
                id,
                target,
                protocol,
                body,
            }) = Record::decode(&bytes)
        {
            self.state.counters.bytes_in.add(bytes.len());
            let received = Notice::RpcReceived {
                id,
                slot: target.slot,
                protocol,
                request: bytes.slice_ref(body),
                writer: peer.control.clone(),
            };
            self.notify(self.shard_of(target), |notices| notices.accepting.push(received));
        }
    }

    /// Starts a task for each stream that the peer opens, and doubles the limit on streams when half are in use.
    async fn accept_streams(self: &Arc<Self>, peer: &Arc<Peer>) {
        let mut limit = STREAMS_AT_FIRST;
        while let Ok((send, receive)) = peer.connection.accept_bi().await {
            // Each stream's task holds the peer, so its reference count tells how many streams are open.
            if Arc::strong_count(peer) > limit as usize / 2 && limit < STREAMS_MAX {
                limit *= 2;
                peer.connection.set_max_concurrent_bi_streams(limit.into());
            }
            tokio::spawn(streams::serve(
                self.clone(),
                peer.clone(),
                send,
                Reader::new(receive),
            ));
        }
    }
}

/// Whether `error` is a TLS alert, with which either end has refused the other in the handshake (RFC 9001 §4.8). Other
/// errors do not count as refusals, because a legitimate node may abandon a handshake when the cluster's map changes.
fn is_tls_alert(error: &ConnectionError) -> bool {
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return false,
    };
    (0x100..0x200).contains(&u64::from(code))
}

/// The callback of `streams::write` for a link's first stream, whose unsent bytes are not counted.
fn ignore_bytes_taken(_: usize) {}

fn is_member(view: &View, node: NodeId) -> bool {
    view.map.members.iter().any(|member| member.id == node)
}

/// Creates the [`Peer`] for a link. Also returns the receiver of the records that are queued for the link's first
/// stream.
fn new_peer(connection: &Connection) -> (Arc<Peer>, UnboundedReceiver<Bytes>) {
    let (control, outgoing) = mpsc::unbounded_channel();
    let peer = Peer {
        connection: connection.clone(),
        datagrams: Arc::new(Datagrams::new(connection.clone())),
        control,
        inboxes: Mutex::default(),
    };
    (Arc::new(peer), outgoing)
}

/// A guard that removes a dialled link from the working links when its task ends or is aborted. It also closes the
/// link, which ends its streams and RPCs.
struct Linked<'a> {
    network: &'a Network,
    peer: &'a Arc<Peer>,
}

impl Drop for Linked<'_> {
    fn drop(&mut self) {
        let state = &self.network.state;
        state.change_peers(|peers| peers.retain(|_, peer| !Arc::ptr_eq(peer, self.peer)));
        // If the peer has closed the connection, closing it again would replace the peer's close reason.
        if self.peer.connection.close_reason().is_none() {
            self.peer.connection.close(CLOSED.into(), b"");
        }

        self.network.with_rpcs(|rpcs| rpcs.link_lost(state, self.peer));
        if self.network.thread == 0 {
            let lost = |thread| Command::LinkLost {
                thread,
                peer: self.peer.clone(),
            };
            state.submit(&mut (1..state.threads()).map(lost).collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quinn::{ConnectionClose, TransportErrorCode};

    #[test]
    fn an_abandoned_handshake_is_no_refusal() {
        let closed = |error_code| {
            ConnectionError::ConnectionClosed(ConnectionClose {
                error_code,
                frame_type: None,
                reason: Bytes::new(),
            })
        };
        assert!(is_tls_alert(&closed(TransportErrorCode::crypto(42))));
        assert!(!is_tls_alert(&closed(TransportErrorCode::APPLICATION_ERROR)));
        assert!(!is_tls_alert(&ConnectionError::TimedOut));
    }
}
