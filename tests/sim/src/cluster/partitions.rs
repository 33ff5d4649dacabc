//! Slow and failing partitions: the replicas of one realm's streams are in trouble, and all others are well. The trial
//! here checks that a realm's commit waits for, and fails with, only its own writes.
//!
//! The check is made from outside. The clients report their writes and the answers to them, and each write to another
//! realm must be acknowledged promptly.

use super::World;
use super::io::Io;
use crate::database::{Batch, Value};
use crate::harness::Line;
use drover_engine::core::Request;
use drover_storage::RealmId;
use drover_wire::id::Hash;
use std::collections::{BTreeMap, BTreeSet};

const RULE: &str = "a realm's commit waits for, and fails with, only its own writes";

/// How long a write to a healthy realm may wait for its acknowledgement. That is enough to load the realm first, and
/// less than any client's timeout.
const WRITE_MS_MAX: u64 = 700;
/// How long the trial's trouble lasts. It outlasts the store's timeout of 5 s for a request.
const TRIAL_MS: u64 = 7_000;
/// How long the requests of earlier faults may still be stuck, and how long a change of owners may disturb writes.
const SETTLING_MS: u64 = 5_000;

/// What happens to the requests for a troubled realm's streams.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trouble {
    /// They take this many milliseconds.
    Slow(u64),
    Refused,
    Unanswered,
}

#[derive(Default)]
pub(super) struct Partitions {
    /// The realm of each stream that has been appended to, by the stream's key.
    realms: BTreeMap<[u8; 32], RealmId>,
    troubled: Option<(RealmId, Trouble)>,
    until_ms: u64,
    /// Set during the trial, in which clients write although they have been served.
    pub(super) is_on_trial: bool,
    /// Writes are not checked before this time, because slots have changed hands.
    checked_from_ms: u64,
    /// The connections that have written to the troubled realm. Their answers come in order, so all of them may wait.
    excused: BTreeSet<Line>,
    /// When each unanswered write to a healthy realm was sent.
    unanswered: BTreeMap<(Line, Hash), u64>,
}

impl Partitions {
    /// Learns from a shard's request which realm its streams belong to.
    pub(super) fn asked(&mut self, request: &Request) {
        let Request::Append(parts) = request else { return };
        for part in parts {
            for append in &part.appends {
                self.realms.insert(append.stream.key, part.realm.clone());
            }
        }
    }

    /// Notes that a node's view of the cluster has changed, which may fail any write.
    pub(super) fn view_changed(&mut self, now_ms: u64) {
        self.checked_from_ms = now_ms + SETTLING_MS;
        self.unanswered.clear();
    }
}

impl Io {
    /// Puts a random realm in trouble for `ms`.
    pub(super) fn trouble_a_realm(&mut self, ms: u64) {
        let realms = Vec::from_iter(BTreeSet::from_iter(self.partitions.realms.values().cloned()));
        let slow = Trouble::Slow(self.faults.between(1_000, 4_000));
        let trouble = [slow, Trouble::Refused, Trouble::Unanswered][self.faults.below(3)];
        let troubled = self.faults.pick(&realms).map(|realm| (realm.clone(), trouble));

        self.note(0, || format!("in trouble: {troubled:?}"));
        self.partitions.troubled = troubled;
        self.partitions.until_ms = self.now_ms + ms;
    }

    /// The trouble that a database request meets, if it is for a stream of the troubled realm.
    pub(super) fn trouble_of(&self, batch: &Batch) -> Option<Trouble> {
        let partitions = &self.partitions;
        let (troubled, trouble) = partitions.troubled.as_ref()?;
        if self.now_ms >= partitions.until_ms {
            return None;
        }

        // A partition key names a stream by one byte for its kind, followed by its key.
        let realm_of = |value: &Value| match value {
            Value::Bytes(name) => partitions.realms.get(name.get(1..)?),
            _ => None,
        };
        let realm = batch.calls[0].values.iter().find_map(realm_of)?;
        (realm == troubled || self.server.saboteur.is("trouble-spreads")).then_some(*trouble)
    }

    /// The current client has sent a write to `realm`. `id` tells it from the connection's other writes.
    pub(super) fn write_sent(&mut self, realm: &RealmId, id: Hash) {
        let line = self.current_line();
        let partitions = &mut self.partitions;
        let (Some(line), Some((troubled, _)), true) = (line, &partitions.troubled, partitions.is_on_trial)
        else {
            return;
        };

        if realm == troubled {
            partitions.excused.insert(line);
        } else if !partitions.excused.contains(&line) && self.now_ms >= partitions.checked_from_ms {
            partitions.unanswered.insert((line, id), self.now_ms);
        }
    }

    /// The current client's write has been acknowledged.
    pub(super) fn write_acknowledged(&mut self, id: Hash) {
        self.check_writes();
        if let Some(line) = self.current_line()
            && self.partitions.unanswered.remove(&(line, id)).is_some()
        {
            self.coverage.add("writes beside a troubled partition", 1);
        }
    }

    /// The current client's oldest unanswered write has been refused.
    pub(super) fn write_refused(&mut self) {
        if let Some(line) = self.current_line() {
            self.write_failed(line);
        }
    }

    /// The relay has refused a write on this connection, or has closed the connection.
    pub(super) fn write_failed(&mut self, line: Line) {
        let is_checked = self.partitions.unanswered.keys().any(|(it, _)| *it == line);
        self.require(!is_checked || !self.is_held(line), RULE, || {
            format!("a write on connection {line} has failed")
        });
    }

    /// Checks that no client waits too long for a write to a healthy realm.
    pub(super) fn check_writes(&mut self) {
        let mut unanswered = self.partitions.unanswered.iter();
        let late = unanswered
            .find(|((line, _), sent_ms)| self.is_held(*line) && self.now_ms > **sent_ms + WRITE_MS_MAX);
        if let Some(((line, _), sent_ms)) = late {
            let what = format!("connection {line} waits for a write since {sent_ms} ms");
            self.fail(RULE, what);
        }
    }
}

impl World {
    /// Troubles one realm of a calm cluster, while the clients of all realms write.
    pub(super) fn a_troubled_partition(&mut self) {
        self.pass(SETTLING_MS);
        self.io.trouble_a_realm(TRIAL_MS);
        self.io.partitions.is_on_trial = true;
        self.pass(TRIAL_MS);

        self.io.partitions.is_on_trial = false;
        self.io.partitions.unanswered.clear();
    }
}
