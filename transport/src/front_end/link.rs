//! The links between the nodes of a cluster: QUIC connections on which both ends prove a key derived from
//! the cluster's secret. Every node dials every member, and uses that connection for what it forwards and asks.
//!
//! QUIC runs on dedicated *link threads*, not on the shards, and each link thread dials every member. It carries
//! its shards' forwarded connections and their RPCs (requests to another node that get one reply). A shard exchanges at
//! most one batch per turn with each link thread.
//!
//! The node that accepts a client keeps the socket and its encryption. The realm's owner makes every decision, and nothing
//! is forwarded twice.
//!
//! | Module | Thread | Contents |
//! | --- | --- | --- |
//! | `record`, `keys` | | the encoding; keys and QUIC settings |
//! | `state`, `pipe` | all | what the threads share; one forwarded connection's way between them |
//! | `batch` | shard | when a busy node sends what it forwards |
//! | `accepting`, `owning` | shard | a forwarded connection on the node that has its socket; on the node that serves it |
//! | `sockets`, `threads` | link | which thread gets a packet; starting and stopping the threads |
//! | `network`, `streams`, `rpcs` | link | dialling and accepting links; their streams; RPCs between shards |

mod accepting;
mod batch;
mod keys;
mod network;
mod owning;
mod pipe;
mod record;
mod rpcs;
mod sockets;
mod state;
mod streams;
mod threads;
mod udp;

use super::accept::Shards;
use super::bound::{Bound, Transport};
use super::forwarder::Peers;
use super::listen;
use crate::config::BindError;
use bytes::Bytes;
use drover_common::process::pools::Pools;
use drover_engine::core::{Destination, RpcError};
use drover_storage::cluster::{Membership, NodeId, View};
use sockets::Sockets;
use state::{Command, State, lock};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem};
use tokio::sync::oneshot;

#[cfg(any(test, feature = "simulation"))]
#[doc(hidden)]
pub use record::fuzzing;

/// The largest request or reply of an RPC between nodes.
pub const CALL_BYTES_MAX: usize = 16 << 20;

/// A node's links to the other nodes. Clones share them.
#[derive(Clone)]
pub struct Link(Arc<State>);

/// What [`Link::metrics`] reports. Fields are counters since the start, unless marked as gauges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkMetrics {
    /// Gauge: other members that this node has a link to.
    pub links: u64,
    /// Links that fell silent, or that the other node closed.
    pub links_lost: u64,
    /// Incoming handshakes that failed, as they do when the peer lacks the secret.
    pub peers_refused: u64,
    /// Gauge: clients connected to this node whose connections are forwarded over a link to the node that owns their
    /// realm.
    pub connections_out: u64,
    /// Gauge: connections that were forwarded to this node.
    pub connections_in: u64,
    /// Connections that this node began to forward.
    pub forwarded: u64,
    /// Forwarded connections that no node took, or whose serving node went away.
    pub stranded: u64,
    /// RPCs that this node made.
    pub calls: u64,
    /// RPCs that got no reply.
    pub calls_failed: u64,
    /// Bytes sent over the links, for forwarded connections and for RPCs between nodes.
    pub bytes_out: u64,
    /// Bytes received over the links, for forwarded connections and for RPCs between nodes.
    pub bytes_in: u64,
}

impl Link {
    /// Creates a node's links. The node authenticates itself with the first of `secrets`, and accepts peers that hold
    /// any of them. A link that is silent for half of `lease` counts as broken. The links start when the relay to which
    /// their [listener](Self::listener) was added starts.
    pub fn new(secrets: &[String], lease: Duration) -> Self {
        let seeds = secrets.iter().map(|secret| keys::seed(secret)).collect();
        Self(Arc::new(State::new(seeds, lease)))
    }

    /// The front end that runs these links on the UDP host and port `listen`. It can be added to only one relay, and
    /// makes that relay a cluster node: see [`Bound::share_store`].
    pub fn listener(&self, listen: impl Into<String>) -> LinkListener {
        LinkListener {
            state: self.0.clone(),
            listen: listen.into(),
        }
    }

    /// Sets the membership service. It is told when a peer knows a newer cluster map, and when a peer denies that this
    /// node is a member.
    pub fn set_membership(&self, membership: Arc<dyn Membership>) {
        *lock(&self.0.membership) = Some(membership);
    }

    /// This node's newest view of the cluster's map, or `None` if the relay has not been given one yet.
    pub fn view(&self) -> Option<Arc<View>> {
        self.0.view.borrow().clone()
    }

    /// Answers [`Link::call`] with `handler`, which runs on `runtime`. Until then, RPCs to this node are not delivered.
    pub fn serve<F>(
        &self,
        runtime: tokio::runtime::Handle,
        handler: impl Fn(Bytes) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Bytes> + Send + 'static,
    {
        let handler = Arc::new(handler);
        *lock(&self.0.handler) = Some(Arc::new(move |request| {
            let handler = handler.clone();
            runtime.spawn(async move { handler(request).await })
        }));
    }

    /// Calls the handler of a node, which may be this one, or of a slot's owner. There is no time limit while the link
    /// works. The future needs no particular executor, and dropping it does not stop the handler.
    ///
    /// # Errors
    /// [`RpcError::NotDelivered`] if no such node took the request within a second, or the request exceeds
    /// [`CALL_BYTES_MAX`]. [`RpcError::Unknown`] if the link broke, the handler panicked, or its reply exceeds that size.
    pub async fn call(&self, to: Destination, request: Bytes) -> Result<Bytes, RpcError> {
        self.request(to, request)?.await.unwrap_or(Err(RpcError::Unknown))
    }

    /// [`Link::call`] for a thread that runs no async runtime.
    ///
    /// # Errors
    /// As [`Link::call`].
    pub fn blocking_call(&self, to: Destination, request: Bytes) -> Result<Bytes, RpcError> {
        let reply = self.request(to, request)?.blocking_recv();
        reply.unwrap_or(Err(RpcError::Unknown))
    }

    /// Hands a request for a node to the first link thread, which makes all such RPCs. Returns the receiver of the
    /// outcome.
    fn request(
        &self,
        to: Destination,
        request: Bytes,
    ) -> Result<oneshot::Receiver<Result<Bytes, RpcError>>, RpcError> {
        let (done, reply) = oneshot::channel();
        let sent = self
            .0
            .commands(0)
            .send(vec![Command::Request { to, request, done }]);
        sent.map(|()| reply).map_err(|_| RpcError::NotDelivered)
    }

    /// The links' metrics.
    pub fn metrics(&self) -> LinkMetrics {
        let counters = &self.0.counters;
        let me = self.view().map(|view| view.me);
        let get = |counter: &AtomicU64| counter.load(Relaxed);

        LinkMetrics {
            links: self
                .0
                .peers
                .load()
                .keys()
                .filter(|(id, thread)| *thread == 0 && Some(*id) != me)
                .count() as u64,
            links_lost: get(&counters.links_lost),
            peers_refused: get(&counters.peers_refused),
            connections_out: get(&counters.connections_out),
            connections_in: get(&counters.connections_in),
            forwarded: get(&counters.forwarded),
            stranded: get(&counters.orphaned),
            calls: get(&counters.rpcs),
            calls_failed: get(&counters.rpcs_failed),
            bytes_out: counters.bytes_out.sum(),
            bytes_in: counters.bytes_in.sum(),
        }
    }
}

/// The [`Transport`] of a [`Link`].
pub struct LinkListener {
    state: Arc<State>,
    listen: String,
}

impl Transport for LinkListener {
    fn bind(self, relay: &mut Bound) -> Result<SocketAddr, BindError> {
        let state = self.state;
        let pools = Pools::for_shards(relay.shards());
        let commands = match state.take_receivers(pools.link_threads) {
            Some(receivers) if relay.peers.is_none() => receivers,
            _ => return Err(io::Error::other("a relay has one link, and a link one relay").into()),
        };

        let configs = keys::configs(&state.seeds, state.lease).map_err(io::Error::other)?;
        let readers = if pools.has_link_sockets {
            pools.link_threads
        } else {
            1
        };
        let sockets = listen::bind_with(&self.listen, |address| Sockets::bind(address, readers))?;
        let address = sockets.common.local_addr()?;

        // The longest time for which forwarded messages are held to form a batch. It scales with the operator's setting
        // for batching. The default gives 1.6 ms, so that forwarding then adds less than 2 ms to a frame's latency.
        let period_max = Duration::from_micros(relay.options.turn_us_max) * 16 / 5;
        let batches =
            Vec::from_iter((0..pools.link_threads).map(|_| Arc::new(batch::Batch::new(period_max))));

        // Multiplexers are in the same order on every shard, so every shard reports the same index.
        let mut multiplexer = 0;
        let queue_limit = relay.options.queue_limit();
        for shard in 0..relay.shards() {
            relay.multiplexer(shard, |index| {
                multiplexer = index;
                owning::Owning::new(state.clone(), queue_limit)
            });
            relay.front_ends()[shard].forwarder = Some(Box::new(accepting::Accepting::new(
                state.clone(),
                queue_limit,
                batches[state.thread_of(shard)].clone(),
                shard,
            )));
        }

        let inputs = threads::Inputs {
            sockets,
            configs,
            commands,
            shards: relay.shards(),
            multiplexer,
        };
        // A relay with links is a cluster node, so the other nodes use its store too.
        relay.share_store();
        relay.peers = Some(Arc::new(LinkThreads {
            state,
            stage: Mutex::new(Stage::Bound(Box::new(inputs))),
        }));
        Ok(address)
    }
}

/// The handle through which the relay starts, queries and stops all link threads.
struct LinkThreads {
    state: Arc<State>,
    stage: Mutex<Stage>,
}

enum Stage {
    Bound(Box<threads::Inputs>),
    Running(JoinHandle<()>),
    Stopped,
}

impl Peers for LinkThreads {
    fn start(&self, shards: Arc<dyn Shards + Send + Sync>) -> io::Result<()> {
        let mut stage = lock(&self.stage);
        if let Stage::Bound(inputs) = mem::replace(&mut *stage, Stage::Stopped) {
            *stage = Stage::Running(threads::spawn(self.state.clone(), *inputs, shards)?);
        }
        Ok(())
    }

    fn publish(&self, view: Arc<View>) {
        self.state.view.send_replace(Some(view));
    }

    fn reaches(&self, node: NodeId) -> bool {
        self.state.peers.load().contains_key(&(node, 0))
    }

    fn guests(&self) -> u64 {
        self.state.counters.connections_in.load(Relaxed)
    }

    fn stop(&self) {
        let stage = mem::replace(&mut *lock(&self.stage), Stage::Stopped);
        if let Stage::Running(thread) = stage {
            let _ = self.state.commands(0).send(vec![Command::Stop]);
            // `join` fails only if the thread panicked, and that was reported when it happened.
            let _ = thread.join();
        }

        // The membership and the handler may each hold a clone of the link. Drop them to break that reference cycle.
        let held = (
            lock(&self.state.membership).take(),
            lock(&self.state.handler).take(),
        );
        drop(held);
    }
}
