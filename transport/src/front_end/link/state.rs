//! The state that the shards, the link threads and the holders of a `Link` share, and the messages between them.

use super::pipe::{Datagrams, Inbox};
use super::record::Target;
use crate::front_end::forwarder::Forwarding;
use bytes::Bytes;
use drover_engine::core::{CallError, Destination, Protocol, Ticket};
use drover_storage::cluster::{Membership, NodeId, Owner, Slot, View};
use drover_storage::internal::THREADS_MAX;
use std::collections::HashMap;
use std::mem;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{Semaphore, oneshot, watch};

/// How long a forwarded connection or a call looks for a node that takes it.
pub(super) const RETRY_FOR: Duration = Duration::from_secs(1);
/// The pause between two attempts to find a node that takes a forwarded connection or a call.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The membership is asked to read the map at most this often, unless a peer names a new version.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);
/// The most calls made with `Link::call` that this node handles at once. Further ones are declined.
///
/// These calls carry the operator's requests, so no tenant can use up the limit.
const REQUESTS_MAX: usize = 256;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Queues encoded records for one QUIC stream of a link. The channel is unbounded, but flow control and the limits on
/// calls bound what it holds.
pub(super) type Writer = UnboundedSender<Bytes>;

/// Starts the handler that was set with `Link::serve` on a request, and returns the task that yields its reply.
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
    /// Makes a call for the shard with this index.
    Call {
        shard: usize,
        ticket: Ticket,
        to: Destination,
        request: Bytes,
    },
    /// Makes a call for `Link::call`, which the handler of the called node answers instead of a shard.
    Request {
        to: Destination,
        request: Bytes,
        done: oneshot::Sender<Result<Bytes, CallError>>,
    },
    Stop,
}

impl Command {
    /// The index of the thread that carries out the command: the one that has its stream, or else the first.
    fn thread(&self) -> usize {
        match self {
            Self::Forward { inbox, .. } | Self::Datagram { inbox, .. } => inbox.thread,
            Self::Write { thread, .. } => *thread,
            Self::Call { .. } | Self::Request { .. } | Self::Stop => 0,
        }
    }
}

/// What the link's thread tells a shard's forwarder.
pub(super) enum Notice {
    /// Records have arrived in the [`Inbox`] with this key, or its stream has ended.
    Readable(u64),
    Called {
        id: u64,
        slot: Option<Slot>,
        protocol: Protocol,
        request: Bytes,
        writer: Writer,
    },
    Replied(Ticket, Result<Bytes, CallError>),
}

/// See [`LinkMetrics`](super::LinkMetrics).
#[derive(Default)]
pub(super) struct Counters {
    pub(super) links_lost: AtomicU64,
    pub(super) peers_refused: AtomicU64,
    pub(super) connections_out: AtomicU64,
    pub(super) connections_in: AtomicU64,
    pub(super) forwarded: AtomicU64,
    pub(super) stranded: AtomicU64,
    pub(super) calls: AtomicU64,
    pub(super) calls_failed: AtomicU64,
    pub(super) bytes_out: AtomicU64,
    pub(super) bytes_in: AtomicU64,
}

pub(super) fn count(counter: &AtomicU64, amount: usize) {
    counter.fetch_add(amount as u64, Relaxed);
}

/// One QUIC connection between two nodes.
pub(super) struct Peer {
    pub(super) connection: quinn::Connection,
    pub(super) datagrams: Arc<Datagrams>,
    /// The writer of the connection's first stream, which carries the calls between shards.
    pub(super) control: Writer,
    /// The inboxes of the forwarded connections, by the index of their stream.
    pub(super) inboxes: Mutex<HashMap<u64, Arc<Inbox>>>,
}

/// Limits how often the membership is asked to read the map.
#[derive(Default)]
struct LastRefresh {
    /// The newest version that was asked for.
    version: u64,
    /// When the membership was last asked.
    at: Option<Instant>,
}

/// A node's links.
pub(super) struct State {
    pub(super) seeds: Vec<[u8; 32]>,
    pub(super) lease: Duration,
    /// The senders of commands, by thread.
    pub(super) commands: Vec<UnboundedSender<Vec<Command>>>,
    /// The receivers of `commands`, until the link's listener takes them.
    pub(super) receivers: Mutex<Option<Vec<UnboundedReceiver<Vec<Command>>>>>,
    /// The number of threads that the listener uses.
    pub(super) threads: AtomicUsize,
    pub(super) view: watch::Sender<Option<Arc<View>>>,
    /// The working links that this node has dialled, by the dialled node and the link thread. A node also has a link to
    /// itself. It may become a slot's owner while it retries a call or a forwarded connection for that slot, and with
    /// this link the retry needs no special case.
    pub(super) peers: Mutex<HashMap<(NodeId, usize), Arc<Peer>>>,
    pub(super) membership: Mutex<Option<Arc<dyn Membership>>>,
    pub(super) handler: Mutex<Option<Handler>>,
    pub(super) counters: Counters,
    /// A counter that gives each connection forwarded to this node a unique inbox key.
    pub(super) last_guest: AtomicU64,
    pub(super) requests: Semaphore,
    refreshed: Mutex<LastRefresh>,
}

impl State {
    pub(super) fn new(seeds: Vec<[u8; 32]>, lease: Duration) -> Self {
        let (commands, receivers) = (0..THREADS_MAX).map(|_| mpsc::unbounded_channel()).unzip();
        Self {
            seeds,
            lease,
            commands,
            receivers: Mutex::new(Some(receivers)),
            threads: AtomicUsize::new(1),
            view: watch::Sender::new(None),
            peers: Mutex::default(),
            membership: Mutex::default(),
            handler: Mutex::default(),
            counters: Counters::default(),
            last_guest: AtomicU64::new(0),
            requests: Semaphore::new(REQUESTS_MAX),
            refreshed: Mutex::default(),
        }
    }

    /// Passes a shard's commands to the link's threads.
    pub(super) fn submit(&self, commands: &mut Vec<Command>) {
        while let Some(thread) = commands.first().map(Command::thread) {
            let others = Vec::from_iter(commands.extract_if(.., |command| command.thread() != thread));
            // Sending fails only if the link thread has stopped, which happens after the shards have exited.
            let _ = self.commands[thread].send(mem::replace(commands, others));
        }
    }

    /// The version of this node's map.
    pub(super) fn version(&self) -> u64 {
        self.view.borrow().as_ref().map_or(0, |view| view.map.version)
    }

    /// The link to the node that serves `to`, preferably the one that `thread` has dialled. If the map names no node or
    /// there is no working link, the map may be stale, and the membership is asked to read it.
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
            let peers = lock(&self.peers);
            peers.get(&(node, thread)).or(peers.get(&(node, 0))).cloned()
        });
        if peer.is_none() {
            self.refresh(0);
        }
        Some((peer?, Target::new(to, view.map.version)))
    }

    /// Notes that a peer has this version of the map, and asks for the map if that is newer than this node's.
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
