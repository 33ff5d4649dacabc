//! What the federation promises, checked from the frames that the hub sends and the changes that the edges store. The
//! constants below state the rules. A restore of the hub excuses the loss of envelopes that were acknowledged after the
//! backup, and no epoch from before it may appear again.

use super::{FORGED, NAMES};
use crate::harness::{Host, Line, Violation};
use drover_client::federation::Change;
use drover_engine::federation::routing_log;
use drover_storage::Store;
use drover_wire::federation::{Envelope, Frame, Uuid};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const DURABLE: &str = "an acknowledged envelope is stored exactly once";
pub(super) const APPLIED: &str = "every envelope is applied by its edge";
pub(super) const ORDER: &str = "an edge applies each envelope once, in its origin's order";
pub(super) const ROUTING: &str = "an envelope goes only to its target";
pub(super) const EPOCH: &str = "the epoch changes with a restore, and only then";
const NUMBERING: &str = "an epoch and a sequence number name one envelope";
const VERDICT: &str = "forgeries are refused, and nothing else is";

#[derive(Default)]
pub(super) struct Model {
    clients: BTreeMap<Line, usize>,
    /// For each connection, how many of the hub's commits had failed when it was opened.
    failures_at_dial: BTreeMap<Line, u64>,
    /// The edges during whose last handshake a commit failed. The hub may not have stored that they had returned, and
    /// may then start a new epoch after a crash.
    returned_unstored: BTreeSet<usize>,
    /// For each envelope, the edge that sent it, and its rank: its position among all envelopes in the order of
    /// sending.
    sent: BTreeMap<Uuid, (usize, usize)>,
    /// The envelopes that their target edge has yet to apply, that is, to record in its stored state.
    owed: BTreeSet<Uuid>,
    /// For each pair of sending and receiving edge, the rank (see `sent`) of the last envelope that was applied.
    applied: BTreeMap<(usize, usize), usize>,
    acknowledged: BTreeSet<Uuid>,
    in_backup: BTreeSet<Uuid>,
    epochs: BTreeMap<usize, String>,
    void_epochs: BTreeSet<String>,
    numbers: BTreeMap<(String, u64), Uuid>,
}

impl Model {
    pub(super) fn connected(&mut self, line: Line, client: usize, commit_failures: u64) {
        self.clients.insert(line, client);
        self.failures_at_dial.insert(line, commit_failures);
    }

    pub(super) fn stored(&mut self, client: usize, change: &Change, host: &mut Host) {
        match change {
            Change::Pending(_, target, id, _) => {
                self.sent.insert(*id, (client, self.sent.len()));
                if target != "hub" {
                    self.owed.insert(*id);
                }
            }
            Change::Entry(entry) => {
                let id = Envelope::parse(&entry.envelope)
                    .expect("a valid envelope")
                    .event_id;
                let (origin, rank) = self.sent[&id];
                if self.applied.insert((origin, client), rank) >= Some(rank) {
                    host.fail(ORDER, format!("{id} at {}", NAMES[client]));
                }
                self.owed.remove(&id);
                host.coverage.add("applied", 1);
            }
            _ => {}
        }
    }

    pub(super) fn hub_sends(&mut self, line: Line, frame: Frame, commit_failures: u64, host: &mut Host) {
        let client = self.clients[&line];
        match frame {
            Frame::Welcome { epoch, .. } => {
                // A restore moves all of `epochs` to `void_epochs`, so a change seen here had no restore.
                let changed = self
                    .epochs
                    .insert(client, epoch.to_string())
                    .is_some_and(|old| old != epoch);
                let may_change = self.returned_unstored.remove(&client);
                if (changed && !may_change) || self.void_epochs.contains(&*epoch) {
                    host.fail(EPOCH, epoch);
                }

                if commit_failures > self.failures_at_dial[&line] {
                    self.returned_unstored.insert(client);
                }
            }
            Frame::SubmitAck { id, event_id, .. } if id == FORGED => host.fail(VERDICT, event_id),
            Frame::SubmitAck {
                event_id, duplicate, ..
            } => {
                self.acknowledged.extend(Uuid::parse(&event_id));
                host.coverage.add("duplicates", duplicate.into());
            }
            Frame::SubmitErr { retryable: true, .. } => host.coverage.add("retries", 1),
            Frame::SubmitErr { id, .. } if id == FORGED => host.coverage.add("forgeries", 1),
            Frame::SubmitErr { code, .. } => host.fail(VERDICT, code),
            Frame::Deliver { epoch, seq, envelope } => {
                let envelope = Envelope::parse(envelope).expect("a valid envelope");
                let id = envelope.event_id;
                if envelope.target_edge != NAMES[client] {
                    host.fail(ROUTING, format!("{id} went to {}", NAMES[client]));
                }
                // Each edge's outbox has its own epoch, so the key need not name the edge.
                if self
                    .numbers
                    .insert((epoch.into(), seq), id)
                    .is_some_and(|other| other != id)
                {
                    host.fail(NUMBERING, format!("{seq} of {}", NAMES[client]));
                }
            }
            _ => {}
        }
    }

    pub(super) fn crashed(&self, store: &dyn Store, host: &mut Host) {
        let mut logged = Vec::new();
        let mut after = 0;
        while let Ok(rows) = routing_log(store, after)
            && let Some(last) = rows.last()
        {
            after = last.0;
            logged.extend(rows.iter().map(|(_, route)| Uuid(route.event_id)));
        }

        for id in &self.acknowledged {
            let count = logged.iter().filter(|logged| *logged == id).count();
            if count != 1 {
                host.fail(DURABLE, format!("{id} is logged {count} times"));
            }
        }
    }

    pub(super) fn backed_up(&mut self) {
        self.in_backup.clone_from(&self.acknowledged);
    }

    /// Updates the model after the hub was restored from its backup. Envelopes that were acknowledged after the backup
    /// need not arrive any more, and the epochs seen so far must not appear again.
    pub(super) fn restored(&mut self) {
        self.owed
            .retain(|id| self.in_backup.contains(id) || !self.acknowledged.contains(id));
        self.acknowledged.clone_from(&self.in_backup);
        self.void_epochs
            .extend(std::mem::take(&mut self.epochs).into_values());
    }

    pub(super) fn settled(&self, pending: usize) -> Result<(), Violation> {
        if pending == 0 && self.owed.is_empty() {
            return Ok(());
        }
        Err(Violation {
            rule: APPLIED,
            what: format!("{pending} pending; not applied: {:?}", self.owed),
        })
    }
}
