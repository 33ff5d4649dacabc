//! What an edge must remember across restarts, and the changes that build it.

use drover_wire::federation::{Cursor, SeenSet, Uuid};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Whether other edges can reach an agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Visibility {
    /// The agent neither sends nor receives across edges. Other edges cannot tell it from an agent that does not exist.
    #[default]
    Local,
    /// The agent sends and receives across edges.
    Federated,
}

/// A verified envelope in the inbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's number. It counts from 1 without gaps, and is never reused.
    pub n: u64,
    /// The local agents that the envelope is for.
    pub agents: Vec<String>,
    /// The envelope as canonical JSON.
    pub envelope: Arc<str>,
}

/// One change to a [`State`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets an agent's visibility, or removes the agent.
    Agent(String, Option<Visibility>),
    /// Queues an envelope: its number in the queue, target edge, id and text.
    Pending(u64, String, Uuid, Arc<str>),
    /// The pending envelope with this number and target edge has its final answer.
    Answered(u64, String),
    /// Records a received event, so that a repeat is dropped. Holds a digest of its origin edge and event id, and the
    /// Unix time in milliseconds at which it was first seen.
    Seen([u8; 16], u64),
    /// Records a received idempotency key, so that another event with that key is dropped. Holds a digest of the origin
    /// edge and the key, and the Unix time in milliseconds at which it was first seen.
    Idempotent([u8; 16], u64),
    /// Adds a received envelope to the inbox.
    Entry(Entry),
    /// Removes the inbox entries up to this number.
    Done(u64),
    /// Records how far the edge has processed the queue of deliveries that a hub keeps for it. Holds the hub's id and
    /// the position of the last processed delivery.
    Cursor(String, Cursor),
}

/// An edge's durable state: the result of applying every [`Change`] in order.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub(super) agents: BTreeMap<String, Visibility>,
    /// The id and text of each unanswered envelope, by target edge and then in the order of sending.
    pub(super) pending: BTreeMap<String, BTreeMap<u64, (Uuid, Arc<str>)>>,
    pub(super) last_pending: u64,
    pub(super) pending_bytes: u64,
    /// The part of `pending_bytes` that each target edge in `pending` has.
    pub(super) bytes_by_target: BTreeMap<String, u64>,
    pub(super) seen: SeenSet,
    pub(super) idempotent: SeenSet,
    pub(super) inbox: VecDeque<Entry>,
    pub(super) last_entry: u64,
    pub(super) inbox_bytes: u64,
    pub(super) cursors: BTreeMap<String, Cursor>,
}

impl State {
    /// Applies one change.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Agent(name, Some(visibility)) => _ = self.agents.insert(name, visibility),
            Change::Agent(name, None) => _ = self.agents.remove(&name),
            // An outgoing envelope is pending until the hub's final answer. Its number keeps the order of sending.
            Change::Pending(n, target_edge, id, text) => {
                self.last_pending = self.last_pending.max(n);
                self.pending_bytes += text.len() as u64;
                *self.bytes_by_target.entry(target_edge.clone()).or_default() += text.len() as u64;
                self.pending.entry(target_edge).or_default().insert(n, (id, text));
            }
            Change::Answered(n, target) => {
                let Some(queue) = self.pending.get_mut(&target) else {
                    return;
                };
                let bytes = queue.remove(&n).map_or(0, |(_, text)| text.len() as u64);
                self.pending_bytes -= bytes;
                if queue.is_empty() {
                    self.pending.remove(&target);
                    self.bytes_by_target.remove(&target);
                } else {
                    self.bytes_by_target
                        .entry(target)
                        .and_modify(|held| *held -= bytes);
                }
            }
            Change::Seen(event_id_digest, at_ms) => self.seen.insert(event_id_digest, at_ms),
            Change::Idempotent(idempotency_key_digest, at_ms) => {
                self.idempotent.insert(idempotency_key_digest, at_ms)
            }
            Change::Entry(entry) => {
                self.last_entry = entry.n;
                self.inbox_bytes += entry.envelope.len() as u64;
                self.inbox.push_back(entry);
            }
            Change::Done(up_to) => {
                // The application has consumed these inbox entries. A snapshot omits them, so there this change
                // restores their numbering.
                self.last_entry = self.last_entry.max(up_to);
                while let Some(entry) = self.inbox.pop_front_if(|entry| entry.n <= up_to) {
                    self.inbox_bytes -= entry.envelope.len() as u64;
                }
            }
            Change::Cursor(hub, cursor) => _ = self.cursors.insert(hub, cursor),
        }
    }

    /// The changes that rebuild this state from an empty one.
    pub fn snapshot(&self) -> impl Iterator<Item = Change> {
        let pending = self.pending.iter().flat_map(|(target, queue)| {
            queue
                .iter()
                .map(|(n, (id, text))| Change::Pending(*n, target.clone(), *id, text.clone()))
        });
        let agents = self
            .agents
            .iter()
            .map(|(name, visibility)| Change::Agent(name.clone(), Some(*visibility)));
        let seen = self.seen.iter().map(|(key, ms)| Change::Seen(key, ms));
        let idempotent = self
            .idempotent
            .iter()
            .map(|(key, ms)| Change::Idempotent(key, ms));
        // Entries are numbered without gaps, so this is the last one consumed. It restores the numbering even if the
        // inbox is empty.
        let done = Change::Done(self.last_entry - self.inbox.len() as u64);
        let entries = self.inbox.iter().cloned().map(Change::Entry);
        let cursors = self
            .cursors
            .iter()
            .map(|(hub, at)| Change::Cursor(hub.clone(), at.clone()));

        pending
            .chain(agents)
            .chain(seen)
            .chain(idempotent)
            .chain([done])
            .chain(entries)
            .chain(cursors)
    }

    /// The inbox entries with a number above `after`.
    pub fn inbox(&self, after: u64) -> impl Iterator<Item = &Entry> {
        self.inbox
            .range(self.inbox.partition_point(|entry| entry.n <= after)..)
    }

    /// How many envelopes wait for the hub's final answer.
    pub fn pending(&self) -> usize {
        self.pending.values().map(BTreeMap::len).sum()
    }
}
