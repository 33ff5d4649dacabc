//! What the shards, the link's thread and the program share, and the messages between them.

use super::pipe::{Datagrams, Inbox};
use super::record::Target;
use crate::front_end::forwarder::Forwarding;
use bytes::Bytes;
use drover_engine::core::{CallError, Destination, Protocol, Ticket};
use drover_storage::cluster::{Membership, NodeId, Owner, Slot, View};
use std::collections::HashMap;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{oneshot, watch};

/// How long a forwarded connection or a call looks for a node that takes it, and the pause between attempts.
pub(super) const RETRY_FOR: Duration = Duration::from_secs(1);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The membership is asked to read the map at most this often, unless a peer names a new version.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Queues records for one stream. Windows and the limits on calls bound what it holds.
pub(super) type Writer = UnboundedSender<Bytes>;

/// Starts the program's handler for a request.
pub(super) type Handler = Arc<dyn Fn(Bytes) -> tokio::task::JoinHandle<Bytes> + Send + Sync>;

/// Work for the link's thread. A shard sends a turn's commands together, so that they cost one wake-up.
pub(super) enum Command {
    /// Finds the owner of a connection, and tells it the first window for its output.
    Forward(Box<Forwarding>, u64, Arc<Inbox>, UnboundedReceiver<Bytes>),
    Write(Writer, Bytes),
    /// A datagram, whose first bytes are left for the stream's index.
    Datagram(Arc<Inbox>, Vec<u8>),
    /// A call of the shard with this index.
    Call(usize, Ticket, Destination, Bytes),
    /// A call of the program.
    Request(Destination, Bytes, oneshot::Sender<Result<Bytes, CallError>>),
    Stop,
}

/// What the link's thread tells a shard's forwarder.
pub(super) enum Notice {
    /// The [`Inbox`] with this key has something.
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
    /// Its first stream.
    pub(super) control: Writer,
    /// Its forwarded connections, by the index of their stream.
    pub(super) inboxes: Mutex<HashMap<u64, Arc<Inbox>>>,
}

/// A node's links.
pub(super) struct State {
    pub(super) seeds: Vec<[u8; 32]>,
    pub(super) lease: Duration,
    pub(super) commands: UnboundedSender<Vec<Command>>,
    /// Until the link has a listener.
    pub(super) receiver: Mutex<Option<UnboundedReceiver<Vec<Command>>>>,
    pub(super) view: watch::Sender<Option<Arc<View>>>,
    /// The working links that this node has dialled. It also has one to itself, so that a slot that arrives here during the
    /// retries is no special case.
    pub(super) peers: Mutex<HashMap<NodeId, Arc<Peer>>>,
    pub(super) membership: Mutex<Option<Arc<dyn Membership>>>,
    pub(super) handler: Mutex<Option<Handler>>,
    pub(super) counters: Counters,
    /// The newest version that was asked for, and when the membership was last asked.
    refreshed: Mutex<(u64, Option<Instant>)>,
}

impl State {
    pub(super) fn new(seeds: Vec<[u8; 32]>, lease: Duration) -> Self {
        let (commands, receiver) = mpsc::unbounded_channel();
        Self {
            seeds,
            lease,
            commands,
            receiver: Mutex::new(Some(receiver)),
            view: watch::Sender::new(None),
            peers: Mutex::default(),
            membership: Mutex::default(),
            handler: Mutex::default(),
            counters: Counters::default(),
            refreshed: Mutex::default(),
        }
    }

    /// Passes a shard's commands to the link's thread.
    pub(super) fn submit(&self, commands: &mut Vec<Command>) {
        if !commands.is_empty() {
            // This fails only after the shards have exited.
            let _ = self.commands.send(mem::take(commands));
        }
    }

    /// The version of this node's map.
    pub(super) fn version(&self) -> u64 {
        self.view.borrow().as_ref().map_or(0, |view| view.map.version)
    }

    /// The link to the node that serves `to`, if the map names one and the link works. Otherwise the map may be stale.
    pub(super) fn route(&self, to: Destination) -> Option<(Arc<Peer>, Target)> {
        let view = self.view.borrow().clone()?;
        let node = match to {
            Destination::Node(node) => Some(node),
            Destination::Owner { slot, .. } => match view.owner(slot) {
                Owner::Here(_) => Some(view.me),
                Owner::There(node) => Some(node),
                Owner::Nobody => None,
            },
        };
        let peer = node.and_then(|node| lock(&self.peers).get(&node).cloned());
        if peer.is_none() {
            self.refresh(0);
        }
        Some((peer?, Target::new(to, view.map.version)))
    }

    /// A peer has this version of the map.
    pub(super) fn note_version(&self, version: u64) {
        if version > self.version() {
            self.refresh(version);
        }
    }

    /// Asks the membership to read the map, which has at least this version.
    pub(super) fn refresh(&self, version: u64) {
        let (mut refreshed, now) = (lock(&self.refreshed), Instant::now());
        if version <= refreshed.0 && refreshed.1.is_some_and(|at| now < at + REFRESH_PAUSE) {
            return;
        }
        *refreshed = (version.max(refreshed.0), Some(now));
        drop(refreshed);
        let membership = lock(&self.membership).clone();
        membership.inspect(|membership| membership.refresh());
    }
}
