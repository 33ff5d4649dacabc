//! The state that the shards, the link threads and the holders of a `Link` share, and the messages between them.
//!
//! An RPC is a request to another node that gets one reply. The *map* is the cluster map, which assigns slots to
//! nodes.

use super::pipe::{Datagrams, Inbox};
use super::record::Target;
use crate::front_end::forwarder::Forwarding;
use arc_swap::ArcSwap;
use bytes::Bytes;
use crossbeam::utils::CachePadded;
use drover_engine::core::{Destination, Protocol, RequestId, RpcError};
use drover_storage::cluster::{Membership, NodeId, Owner, Slot, View};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{iter, mem};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{Semaphore, oneshot, watch};

/// How long this node keeps trying to find a node that takes a forwarded connection or a request.
pub(super) const RETRY_FOR: Duration = Duration::from_secs(1);
/// The pause between two attempts to find a node that takes a forwarded connection or a request.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The least time between two calls of `Membership::refresh`, which reads the cluster map again. It does not apply when
/// a peer reports a newer version of that map.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);
/// The most incoming `Link::call` requests that this node handles at once. Further ones are declined.
///
/// Only the operator's requests are sent that way, so no tenant can use up the limit.
const REQUESTS_MAX: usize = 256;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Queues encoded records for one QUIC stream of a link. The channel is unbounded, but flow control and the limits on
/// requests between nodes bound what it holds.
pub(super) type Writer = UnboundedSender<Bytes>;

/// Wraps the function that was given to `Link::serve`. It takes a request, and spawns the task that yields the reply.
pub(super) type Handler = Arc<dyn Fn(Bytes) -> tokio::task::JoinHandle<Bytes> + Send + Sync>;

/// Work for the link's thread. A shard sends a turn's commands together, so that they cost one wake-up.
pub(super) enum Command {
    /// Finds the node that is to serve a client's connection, and forwards the connection to it. `window` is how many
    /// bytes of output that node may send at first.
    Forward {
        forwarding: Box<Forwarding>,
        window: u64,
        inbox: Arc<Inbox>,
        /// Receives the records that the shard writes for the connection.
        written: UnboundedReceiver<Bytes>,
    },
    /// Writes records to a stream of the thread with this index.
    Write {
        thread: usize,
        writer: Writer,
        records: Bytes,
    },
    /// Sends a datagram, whose first bytes are left free for the stream's index.
    Datagram {
        inbox: Arc<Inbox>,
        datagram: Vec<u8>,
    },
    /// Sends a shard's request to another node. The reply goes back to the local shard with the index `shard`.
    Rpc {
        thread: usize,
        shard: usize,
        request_id: RequestId,
        to: Destination,
        request: Bytes,
    },
    /// Passes on the answer to an RPC that `thread` has sent over the first thread's link.
    Answered {
        thread: usize,
        id: u64,
        reply: Option<Bytes>,
    },
    /// Tells `thread` that a link of the first thread has ended.
    LinkLost {
        thread: usize,
        peer: Arc<Peer>,
    },
    /// Sends a request of `Link::call` to another node. There, no shard sees it: that node's `Handler` answers.
    Request {
        to: Destination,
        request: Bytes,
        done: oneshot::Sender<Result<Bytes, RpcError>>,
    },
    Stop,
}

impl Command {
    /// The index of the thread that carries out the command: the one that has its stream or RPC, or else the first.
    fn thread(&self) -> usize {
        match self {
            Self::Forward { inbox, .. } | Self::Datagram { inbox, .. } => inbox.thread,
            Self::Write { thread, .. }
            | Self::Rpc { thread, .. }
            | Self::Answered { thread, .. }
            | Self::LinkLost { thread, .. } => *thread,
            Self::Request { .. } | Self::Stop => 0,
        }
    }
}

/// What the link's thread tells a shard's forwarder.
pub(super) enum Notice {
    /// Records have arrived in the [`Inbox`] with this key, or its stream has ended.
    Readable(u64),
    RpcReceived {
        id: u64,
        slot: Option<Slot>,
        protocol: Protocol,
        request: Bytes,
        writer: Writer,
    },
    Replied(RequestId, Result<Bytes, RpcError>),
}

/// See [`LinkMetrics`](super::LinkMetrics).
#[derive(Default)]
pub(super) struct Counters {
    pub(super) links_lost: AtomicU64,
    pub(super) peers_refused: AtomicU64,
    pub(super) connections_out: AtomicU64,
    pub(super) connections_in: AtomicU64,
    pub(super) forwarded: AtomicU64,
    pub(super) orphaned: AtomicU64,
    pub(super) rpcs: AtomicU64,
    pub(super) rpcs_failed: AtomicU64,
    pub(super) bytes_out: ByteCounter,
    pub(super) bytes_in: ByteCounter,
}

/// A counter that rises with every forwarded message. It has parts, so that the threads do not all write to one cache line.
#[derive(Default)]
pub(super) struct ByteCounter([CachePadded<AtomicU64>; 32]);

impl ByteCounter {
    pub(super) fn add(&self, bytes: usize) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD: usize = THREADS.fetch_add(1, Relaxed));
        THREAD.with(|thread| count(&self.0[thread % self.0.len()], bytes));
    }

    pub(super) fn sum(&self) -> u64 {
        self.0.iter().map(|part| part.load(Relaxed)).sum()
    }
}

pub(super) fn count(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Relaxed);
}

/// One QUIC connection between two nodes.
pub(super) struct Peer {
    pub(super) connection: quinn::Connection,
    pub(super) datagrams: Arc<Datagrams>,
    /// The writer of the connection's first stream, which carries the requests and replies between shards.
    pub(super) control: Writer,
    /// The inboxes of the forwarded connections, by the index of their stream.
    pub(super) inboxes: Mutex<HashMap<u64, Arc<Inbox>>>,
}

/// What `State::refresh` remembers in order to limit how often the cluster map is read again.
#[derive(Default)]
struct LastRefresh {
    /// The highest version of the cluster map that was passed to `State::refresh`.
    version: u64,
    /// When `Membership::refresh` was last called.
    at: Option<Instant>,
}

/// Links by the dialled node and the index of the link thread.
type DialledLinks = HashMap<(NodeId, usize), Arc<Peer>>;

/// A node's links.
pub(super) struct State {
    pub(super) seeds: Vec<[u8; 32]>,
    pub(super) lease: Duration,
    /// The sender of the first thread's commands.
    first_commands: UnboundedSender<Vec<Command>>,
    /// The receiver of `first_commands`, until the link's listener takes it.
    first_receiver: Mutex<Option<UnboundedReceiver<Vec<Command>>>>,
    /// The senders of the other threads' commands. Their number is known only once the listener is bound.
    further_commands: OnceLock<Vec<UnboundedSender<Vec<Command>>>>,
    pub(super) view: watch::Sender<Option<Arc<View>>>,
    /// The working links that this node has dialled. Every RPC reads them, so they have no lock.
    ///
    /// One link leads to this node itself. The node may become a slot's owner while it retries a request or a forwarded
    /// connection for that slot, and with this link the retry needs no special case.
    pub(super) peers: ArcSwap<DialledLinks>,
    /// The size of all threads' unanswered RPCs, by protocol number.
    pub(super) rpc_bytes: [AtomicUsize; 1 << u8::BITS],
    pub(super) membership: Mutex<Option<Arc<dyn Membership>>>,
    pub(super) handler: Mutex<Option<Handler>>,
    pub(super) counters: Counters,
    /// The `Inbox::key` for the next connection that is forwarded to this node.
    pub(super) next_inbox_key: AtomicU64,
    pub(super) requests: Semaphore,
    refreshed: Mutex<LastRefresh>,
}

impl State {
    pub(super) fn new(seeds: Vec<[u8; 32]>, lease: Duration) -> Self {
        let (first_commands, first_receiver) = mpsc::unbounded_channel();
        Self {
            seeds,
            lease,
            first_commands,
            first_receiver: Mutex::new(Some(first_receiver)),
            further_commands: OnceLock::new(),
            view: watch::Sender::new(None),
            peers: ArcSwap::default(),
            rpc_bytes: std::array::from_fn(|_| AtomicUsize::new(0)),
            membership: Mutex::default(),
            handler: Mutex::default(),
            counters: Counters::default(),
            next_inbox_key: AtomicU64::new(0),
            requests: Semaphore::new(REQUESTS_MAX),
            refreshed: Mutex::default(),
        }
    }

    /// Sets the number of threads, and returns the receiver of each one's commands. Only the first call succeeds.
    pub(super) fn take_receivers(&self, threads: usize) -> Option<Vec<UnboundedReceiver<Vec<Command>>>> {
        let first = lock(&self.first_receiver).take()?;
        let (senders, further): (Vec<_>, Vec<_>) = (1..threads).map(|_| mpsc::unbounded_channel()).unzip();
        self.further_commands.set(senders).ok()?;
        Some(iter::once(first).chain(further).collect())
    }

    /// The sender of a thread's commands.
    pub(super) fn commands(&self, thread: usize) -> &UnboundedSender<Vec<Command>> {
        match self.further_commands.get() {
            Some(further) if thread > 0 => &further[thread - 1],
            _ => &self.first_commands,
        }
    }

    /// The index of the thread that carries what a shard forwards.
    pub(super) fn thread_of(&self, shard: usize) -> usize {
        shard % self.threads()
    }

    pub(super) fn threads(&self) -> usize {
        1 + self.further_commands.get().map_or(0, Vec::len)
    }

    /// Changes [`Self::peers`]. If another thread does so at the same time, `change` runs again.
    pub(super) fn change_peers(&self, change: impl Fn(&mut DialledLinks)) {
        self.peers.rcu(|peers| {
            let mut peers = DialledLinks::clone(peers);
            change(&mut peers);
            peers
        });
    }

    /// Passes a shard's commands to the link's threads.
    pub(super) fn submit(&self, commands: &mut Vec<Command>) {
        // The sort is stable, so each thread's commands keep their order.
        commands.sort_by_key(Command::thread);
        while let Some(thread) = commands.last().map(Command::thread) {
            let batch = match commands.partition_point(|command| command.thread() < thread) {
                0 => mem::take(commands),
                start => commands.split_off(start),
            };
            // Sending fails only if the link thread has stopped, which happens after the shards have exited.
            let _ = self.commands(thread).send(batch);
        }
    }

    /// The version of this node's copy of the cluster map, or 0 if it has none yet.
    pub(super) fn version(&self) -> u64 {
        self.view.borrow().as_ref().map_or(0, |view| view.map.version)
    }

    /// The link to the node that serves `to`, preferably the one that `thread` has dialled. If the map names no node or
    /// there is no working link, the map may be stale, so `Self::refresh` is called to have it read again.
    pub(super) fn route(&self, to: Destination, thread: usize) -> Option<(Arc<Peer>, Target)> {
        let view = self.view.borrow().clone()?;
        let node = match to {
            Destination::Node(node) => Some(node),
            Destination::Owner { slot, .. } => match view.owner(slot) {
                Owner::Here(_) => Some(view.me),
                Owner::There(node) => Some(node),
                Owner::Nobody => None,
            },
        };

        let peer = node.and_then(|node| {
            let peers = self.peers.load();
            peers.get(&(node, thread)).or(peers.get(&(node, 0))).cloned()
        });
        if peer.is_none() {
            self.refresh(0);
        }
        Some((peer?, Target::new(to, view.map.version)))
    }

    /// Notes that a peer has this version of the cluster map, and has the map read again if this node's is older.
    pub(super) fn note_version(&self, version: u64) {
        if version > self.version() {
            self.refresh(version);
        }
    }

    /// Asks the membership to read the cluster's map again. `version` is a version that the map is known to have
    /// reached, or 0. A request within [`REFRESH_PAUSE`] of the previous one is dropped, unless its `version` is higher
    /// than that of every earlier request.
    pub(super) fn refresh(&self, version: u64) {
        let mut last = lock(&self.refreshed);
        let now = Instant::now();
        if version <= last.version && last.at.is_some_and(|at| now < at + REFRESH_PAUSE) {
            return;
        }
        last.version = version.max(last.version);
        last.at = Some(now);
        drop(last);

        let membership = lock(&self.membership).clone();
        if let Some(membership) = membership {
            membership.refresh();
        }
    }
}
