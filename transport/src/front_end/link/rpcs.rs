//! Tracks the RPCs that a link thread's shards have made, until each has ended with exactly
//! one reply or error.
//!
//! A shard's RPCs for one slot must arrive in order. They share a stream, so only a retry could reorder them. A declined
//! RPC is therefore sent again only if every later one was declined too, and fails if one of them may have arrived.
//!
//! While a thread has no link of its own to a node, its RPCs go over the first thread's, which passes their answers on.
//! A slot's RPCs change links only when none is unanswered, so only one that has timed out can be overtaken.

use super::CALL_BYTES_MAX;
use super::record::Record;
use super::state::{Peer, RETRY_FOR, RETRY_PAUSE, State, count};
use bytes::Bytes;
use drover_engine::core::{Destination, RequestId, RpcError};
use drover_storage::cluster::{NodeId, Slot};
use hashbrown::HashMap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// An RPC without a reply after this long has an unknown outcome. It leaves the callee time for a slow database.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The limit on the total size of one protocol's unanswered RPCs to other nodes. Each RPC counts as the size of its
/// request plus [`RPC_COST`]. RPCs beyond the limit fail as not delivered. Each protocol has its own limit, so that a
/// flood from the anonymous clients of one protocol cannot keep the clients of another from logging in.
///
/// A client that must log in cannot use up the limit alone. Once a workspace's member has logged in, its connection
/// is forwarded, so its frames need no RPCs. A connection that is still logging in or joining waits for the answers to
/// its RPCs before it causes more. And one client address may hold only a fraction of such connections.
const BYTES_MAX: usize = 128 << 20;
/// The bytes that are counted for the bookkeeping of one open RPC.
const RPC_COST: usize = 512;
/// The difference between the ids of a thread's RPCs. The remainder of an id is the thread's index.
const ID_STEP: u64 = 1 << 16;

/// The index of the thread that has made the RPC with this id.
pub(super) fn thread_of_rpc(id: u64) -> usize {
    (id % ID_STEP) as usize
}

/// Identifies a queue of RPCs that must keep their order: the RPCs of one shard to one slot or node.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct QueueKey {
    shard: usize,
    callee: Callee,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Callee {
    Owner(Slot),
    Node(NodeId),
}

struct Rpc {
    request_id: RequestId,
    to: Destination,
    request: Bytes,
    began: Instant,
    /// The RPC is not sent before this time.
    due: Instant,
    /// The link that the RPC was last sent on.
    link: Option<Arc<Peer>>,
}

/// The open RPCs of one [`QueueKey`], by id.
#[derive(Default)]
struct Queue {
    waiting: BTreeMap<u64, Rpc>,
    sent: BTreeMap<u64, Rpc>,
    /// The id of the newest RPC that was answered, timed out or lost its link, and so may have reached the other node.
    /// Older RPCs that wait for a retry are not sent again, since they would arrive out of order.
    arrived: u64,
}

/// How an RPC to another node has ended.
pub(super) struct Outcome {
    /// The index of the shard that made the RPC.
    pub(super) shard: usize,
    pub(super) request_id: RequestId,
    pub(super) reply: Result<Bytes, RpcError>,
}

/// The unanswered RPCs that one link thread's shards have made to other nodes.
#[derive(Default)]
pub(super) struct Rpcs {
    queues: HashMap<QueueKey, Queue>,
    /// For the id of each open RPC, the key of the entry of `queues` that holds it.
    keys: HashMap<u64, QueueKey>,
    last_id: u64,
    /// The replies and errors that the shards have yet to be given. This must be drained after every use of `Rpcs`.
    pub(super) outcomes: Vec<Outcome>,
}

impl Rpcs {
    pub(super) fn of_thread(thread: usize) -> Self {
        Self {
            last_id: thread as u64,
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Queues a shard's RPC, and sends it if it can. An RPC beyond the size limits fails at once.
    pub(super) fn start(
        &mut self,
        state: &State,
        shard: usize,
        request_id: RequestId,
        to: Destination,
        request: Bytes,
    ) {
        count(&state.counters.rpcs, 1);

        // Each protocol has its own limit, so that a flood in one cannot stop the RPCs of another.
        let bytes = &state.rpc_bytes[usize::from(request_id.protocol().0)];
        let add = |bytes| Some(bytes + request.len() + RPC_COST).filter(|sum| *sum <= BYTES_MAX);
        if request.len() > CALL_BYTES_MAX || bytes.try_update(Relaxed, Relaxed, add).is_err() {
            self.outcomes.push(Outcome {
                shard,
                request_id,
                reply: Err(RpcError::NotDelivered),
            });
            return;
        }

        let callee = match to {
            Destination::Owner { slot, .. } => Callee::Owner(slot),
            Destination::Node(node) => Callee::Node(node),
        };
        let key = QueueKey { shard, callee };
        self.last_id += ID_STEP;
        self.keys.insert(self.last_id, key);

        let now = Instant::now();
        let rpc = Rpc {
            request_id,
            to,
            request,
            began: now,
            due: now,
            link: None,
        };
        self.queues
            .entry(key)
            .or_default()
            .waiting
            .insert(self.last_id, rpc);

        self.advance(state, key, now);
    }

    /// Ends an RPC with its reply. Without a reply, the other node has declined the RPC before any protocol saw it, so
    /// it is queued again. Returns `None` if no RPC with this id is waiting for an answer.
    pub(super) fn answered(&mut self, state: &State, id: u64, reply: Option<Bytes>) -> Option<()> {
        let key = *self.keys.get(&id)?;
        let now = Instant::now();
        let queue = self.queues.get_mut(&key)?;
        let mut rpc = queue.sent.remove(&id)?;

        match reply {
            Some(reply) => self.finish(state, key, id, &rpc, Ok(reply)),
            None => {
                rpc.due = now + RETRY_PAUSE;
                queue.waiting.insert(id, rpc);
            }
        }
        self.advance(state, key, now);
        Some(())
    }

    /// Ends the RPCs that wait for a reply on a link that is gone.
    pub(super) fn link_lost(&mut self, state: &State, peer: &Arc<Peer>) {
        let is_lost = |rpc: &Rpc| rpc.link.as_ref().is_some_and(|link| Arc::ptr_eq(link, peer));
        let mut lost = Vec::new();
        for (key, queue) in &mut self.queues {
            let rpcs = queue.sent.extract_if(.., |_, rpc| is_lost(rpc));
            lost.extend(rpcs.map(|(id, rpc)| (*key, id, rpc)));
        }

        for (key, id, rpc) in lost {
            self.finish(state, key, id, &rpc, Err(RpcError::Unknown));
        }
    }

    /// Fails the RPCs that have run out of time, and sends those whose retry is due.
    pub(super) fn tick(&mut self, state: &State) {
        let keys: Vec<_> = self.queues.keys().copied().collect();
        let now = Instant::now();
        for key in keys {
            self.advance(state, key, now);
        }
    }

    /// Records the outcome of an RPC that has been taken out of its queue.
    fn finish(&mut self, state: &State, key: QueueKey, id: u64, rpc: &Rpc, result: Result<Bytes, RpcError>) {
        self.keys.remove(&id);
        let bytes = &state.rpc_bytes[usize::from(rpc.request_id.protocol().0)];
        bytes.fetch_sub(rpc.request.len() + RPC_COST, Relaxed);

        let may_have_arrived = result != Err(RpcError::NotDelivered);
        if may_have_arrived && let Some(queue) = self.queues.get_mut(&key) {
            queue.arrived = queue.arrived.max(id);
        }

        self.outcomes.push(Outcome {
            shard: key.shard,
            request_id: rpc.request_id,
            reply: result,
        });
    }

    /// Fails a queue's RPCs that have run out of time, and sends the waiting ones to their node in order. Stops at a
    /// RPC whose retry is not due, that a later RPC has overtaken, or that has no link.
    fn advance(&mut self, state: &State, key: QueueKey, now: Instant) {
        while let Some(queue) = self.queues.get_mut(&key) {
            if let Some(oldest) = queue
                .sent
                .first_entry()
                .filter(|rpc| now >= rpc.get().began + TIMEOUT)
            {
                let (id, rpc) = oldest.remove_entry();
                self.finish(state, key, id, &rpc, Err(RpcError::Unknown));
                continue;
            }

            let Some(next) = queue.waiting.first_entry() else {
                if queue.sent.is_empty() {
                    self.queues.remove(&key);
                }
                return;
            };
            let id = *next.key();
            // Once a later RPC may have reached the other node, sending this one would reorder them.
            if id < queue.arrived || now >= next.get().began + RETRY_FOR {
                let rpc = next.remove();
                self.finish(state, key, id, &rpc, Err(RpcError::NotDelivered));
                continue;
            }

            // If the other node has declined this RPC while a later one is unanswered, a retry could reorder the two.
            // This RPC waits: it is retried if the later one is declined too, and fails above otherwise.
            let is_overtaken = queue.sent.last_key_value().is_some_and(|(last, _)| *last > id);
            if is_overtaken || now < next.get().due {
                return;
            }
            let Some((peer, target)) = state.route(next.get().to, thread_of_rpc(id)) else {
                return;
            };
            // Over another link to the same node, this RPC could overtake an unanswered one. So it follows that.
            let node = |peer: &Peer| peer.connection.remote_address();
            let peer = match queue
                .sent
                .last_key_value()
                .and_then(|(_, last)| last.link.as_ref())
            {
                Some(used) if node(used) == node(&peer) => used.clone(),
                _ => peer,
            };

            let mut rpc = next.remove();
            let record = Record::Rpc {
                id,
                target,
                protocol: rpc.request_id.protocol(),
                body: &rpc.request,
            };
            // A failure can be ignored: it means that the link has just ended, and `link_lost` will then end the RPC.
            let _ = peer.control.send(record.encode());
            rpc.link = Some(peer);
            queue.sent.insert(id, rpc);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_engine::core::{PendingRequests, Protocol};

    #[test]
    fn a_protocol_that_reaches_its_limit_does_not_stop_the_rpcs_of_another() {
        let (state, mut rpcs) = (State::new(Vec::new(), Duration::from_secs(8)), Rpcs::default());
        let request = Bytes::from(vec![0; CALL_BYTES_MAX - RPC_COST]);
        // Each to another node, so that no RPC ends an earlier one whose retries have run out.
        let mut nodes = (0..).map(|id| Destination::Node(NodeId(id)));
        let mut is_taken = |protocol| {
            let request_id = PendingRequests::new(Protocol(protocol)).issue(());
            rpcs.start(&state, 0, request_id, nodes.next().unwrap(), request.clone());
            rpcs.outcomes.pop().is_none()
        };
        assert!((0..BYTES_MAX / CALL_BYTES_MAX).all(|_| is_taken(2)));
        assert!(!is_taken(2));
        assert!(is_taken(0));
    }
}
