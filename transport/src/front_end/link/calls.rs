//! Tracks the calls (requests to another node) that a link thread's shards have made, until each has ended with exactly
//! one reply or error.
//!
//! A shard's calls for one slot must arrive in order. They share a stream, so only a retry could reorder them. A declined
//! call is therefore sent again only if every later one was declined too, and fails if one of them may have arrived.
//!
//! While a thread has no link of its own to a node, its calls go over the first thread's, which passes their answers on.
//! A slot's calls change links only when none is unanswered, so only one that has timed out can be overtaken.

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

/// A call without a reply after this long has an unknown outcome. It leaves the callee time for a slow database.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The limit on the total size of one protocol's unanswered calls to other nodes. Each call counts as the size of its
/// request plus [`CALL_COST`]. Calls beyond the limit fail as not delivered. Each protocol has its own limit, so that a
/// flood from the anonymous clients of one protocol cannot keep the clients of another from logging in.
///
/// A client that must log in cannot use up the limit alone. Once a workspace's member has logged in, its connection
/// is forwarded, so its frames need no calls. A connection that is still logging in or joining waits for the answers to
/// its calls before it causes more. And one client address may hold only a fraction of such connections.
const BYTES_MAX: usize = 128 << 20;
/// An allowance, in bytes, for the bookkeeping of one open call.
const CALL_COST: usize = 512;
/// The difference between the ids of a thread's calls. The remainder of an id is the thread's index.
const ID_STEP: u64 = 1 << 16;

/// The index of the thread that has made the call with this id.
pub(super) fn thread_of_call(id: u64) -> usize {
    (id % ID_STEP) as usize
}

/// Identifies a queue of calls that must keep their order: the calls of one shard to one slot or node.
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

struct Call {
    request_id: RequestId,
    to: Destination,
    request: Bytes,
    began: Instant,
    /// The call is not sent before this time.
    due: Instant,
    /// The link that the call was last sent on.
    link: Option<Arc<Peer>>,
}

/// The open calls of one [`QueueKey`], by id.
#[derive(Default)]
struct Queue {
    waiting: BTreeMap<u64, Call>,
    sent: BTreeMap<u64, Call>,
    /// The id of the newest call that was answered, timed out or lost its link, and so may have reached the other node.
    /// Older calls that wait for a retry are not sent again, since they would arrive out of order.
    arrived: u64,
}

/// How a call to another node has ended.
pub(super) struct Outcome {
    /// The index of the shard that made the call.
    pub(super) shard: usize,
    pub(super) request_id: RequestId,
    pub(super) reply: Result<Bytes, RpcError>,
}

/// The unanswered calls that one link thread's shards have made to other nodes.
#[derive(Default)]
pub(super) struct Calls {
    queues: HashMap<QueueKey, Queue>,
    /// For the id of each open call, the key of the entry of `queues` that holds it.
    keys: HashMap<u64, QueueKey>,
    last_id: u64,
    /// The replies and errors that the shards have yet to be given. This must be drained after every use of `Calls`.
    pub(super) outcomes: Vec<Outcome>,
}

impl Calls {
    pub(super) fn of_thread(thread: usize) -> Self {
        Self {
            last_id: thread as u64,
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Queues a shard's call, and sends it if it can. A call beyond the size limits fails at once.
    pub(super) fn start(
        &mut self,
        state: &State,
        shard: usize,
        request_id: RequestId,
        to: Destination,
        request: Bytes,
    ) {
        count(&state.counters.calls, 1);

        // Each protocol has its own limit, so that a flood in one cannot stop the calls of another.
        let bytes = &state.call_bytes[usize::from(request_id.protocol().0)];
        let add = |bytes| Some(bytes + request.len() + CALL_COST).filter(|sum| *sum <= BYTES_MAX);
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
        let call = Call {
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
            .insert(self.last_id, call);

        self.advance(state, key, now);
    }

    /// Ends a call with its reply. Without a reply, the other node has declined the call before any protocol saw it, so
    /// it is queued again. Returns `None` if no call with this id is waiting for an answer.
    pub(super) fn answered(&mut self, state: &State, id: u64, reply: Option<Bytes>) -> Option<()> {
        let key = *self.keys.get(&id)?;
        let now = Instant::now();
        let queue = self.queues.get_mut(&key)?;
        let mut call = queue.sent.remove(&id)?;

        match reply {
            Some(reply) => self.finish(state, key, id, &call, Ok(reply)),
            None => {
                call.due = now + RETRY_PAUSE;
                queue.waiting.insert(id, call);
            }
        }
        self.advance(state, key, now);
        Some(())
    }

    /// Ends the calls that wait for a reply on a link that is gone.
    pub(super) fn link_lost(&mut self, state: &State, peer: &Arc<Peer>) {
        let is_lost = |call: &Call| call.link.as_ref().is_some_and(|link| Arc::ptr_eq(link, peer));
        let mut lost = Vec::new();
        for (key, queue) in &mut self.queues {
            let calls = queue.sent.extract_if(.., |_, call| is_lost(call));
            lost.extend(calls.map(|(id, call)| (*key, id, call)));
        }

        for (key, id, call) in lost {
            self.finish(state, key, id, &call, Err(RpcError::Unknown));
        }
    }

    /// Fails the calls that have run out of time, and sends those whose retry is due.
    pub(super) fn tick(&mut self, state: &State) {
        let keys: Vec<_> = self.queues.keys().copied().collect();
        let now = Instant::now();
        for key in keys {
            self.advance(state, key, now);
        }
    }

    /// Records the outcome of a call that has been taken out of its queue.
    fn finish(
        &mut self,
        state: &State,
        key: QueueKey,
        id: u64,
        call: &Call,
        result: Result<Bytes, RpcError>,
    ) {
        self.keys.remove(&id);
        let bytes = &state.call_bytes[usize::from(call.request_id.protocol().0)];
        bytes.fetch_sub(call.request.len() + CALL_COST, Relaxed);

        let may_have_arrived = result != Err(RpcError::NotDelivered);
        if may_have_arrived && let Some(queue) = self.queues.get_mut(&key) {
            queue.arrived = queue.arrived.max(id);
        }

        self.outcomes.push(Outcome {
            shard: key.shard,
            request_id: call.request_id,
            reply: result,
        });
    }

    /// Fails a queue's calls that have run out of time, and sends the waiting ones to their node in order. Stops at a
    /// call whose retry is not due, that a later call has overtaken, or that has no link.
    fn advance(&mut self, state: &State, key: QueueKey, now: Instant) {
        while let Some(queue) = self.queues.get_mut(&key) {
            if let Some(oldest) = queue
                .sent
                .first_entry()
                .filter(|call| now >= call.get().began + TIMEOUT)
            {
                let (id, call) = oldest.remove_entry();
                self.finish(state, key, id, &call, Err(RpcError::Unknown));
                continue;
            }

            let Some(next) = queue.waiting.first_entry() else {
                if queue.sent.is_empty() {
                    self.queues.remove(&key);
                }
                return;
            };
            let id = *next.key();
            // Once a later call may have reached the other node, sending this one would reorder them.
            if id < queue.arrived || now >= next.get().began + RETRY_FOR {
                let call = next.remove();
                self.finish(state, key, id, &call, Err(RpcError::NotDelivered));
                continue;
            }

            // If the other node has declined this call while a later one is unanswered, a retry could reorder the two.
            // This call waits: it is retried if the later one is declined too, and fails above otherwise.
            let is_overtaken = queue.sent.last_key_value().is_some_and(|(last, _)| *last > id);
            if is_overtaken || now < next.get().due {
                return;
            }
            let Some((peer, target)) = state.route(next.get().to, thread_of_call(id)) else {
                return;
            };
            // Over another link to the same node, this call could overtake an unanswered one. So it follows that.
            let node = |peer: &Peer| peer.connection.remote_address();
            let peer = match queue
                .sent
                .last_key_value()
                .and_then(|(_, last)| last.link.as_ref())
            {
                Some(used) if node(used) == node(&peer) => used.clone(),
                _ => peer,
            };

            let mut call = next.remove();
            let record = Record::Call {
                id,
                target,
                protocol: call.request_id.protocol(),
                body: &call.request,
            };
            // A failure can be ignored: it means that the link has just ended, and `link_lost` will then end the call.
            let _ = peer.control.send(record.encode());
            call.link = Some(peer);
            queue.sent.insert(id, call);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_engine::core::{PendingRequests, Protocol};

    #[test]
    fn a_protocol_that_reaches_its_limit_does_not_stop_the_calls_of_another() {
        let (state, mut calls) = (State::new(Vec::new(), Duration::from_secs(8)), Calls::default());
        let request = Bytes::from(vec![0; CALL_BYTES_MAX - CALL_COST]);
        // Each to another node, so that no call ends an earlier one whose retries have run out.
        let mut nodes = (0..).map(|id| Destination::Node(NodeId(id)));
        let mut is_taken = |protocol| {
            let request_id = PendingRequests::new(Protocol(protocol)).issue(());
            calls.start(&state, 0, request_id, nodes.next().unwrap(), request.clone());
            calls.outcomes.pop().is_none()
        };
        assert!((0..BYTES_MAX / CALL_BYTES_MAX).all(|_| is_taken(2)));
        assert!(!is_taken(2));
        assert!(is_taken(0));
    }
}
