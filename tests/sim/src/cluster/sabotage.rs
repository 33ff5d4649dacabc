//! Saboteurs are deliberate faults that the cluster's checks must detect. Each disables one safeguard without changing
//! the nodes' code: either the simulated database drops or rewrites the statements that implement it, or the simulation
//! gives the membership false answers about a node's shards and links.

use crate::database::{Batch, Database, Outcome, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The names that `--saboteur` takes.
pub const SABOTEURS: &[&str] = &[
    "no-confirm",
    "no-stamp",
    "listing-seals",
    "no-fence",
    "beat-while-hung",
    "claimed-links",
    "hidden-rules",
    "hidden-read-only",
    "hidden-calls",
    "endless-calls",
    "trouble-spreads",
];

#[derive(Default)]
pub(super) struct Saboteur {
    name: Option<String>,
    /// Used by `no-stamp`, which drops *stamps*: writes that replace a stored version so that earlier conditional
    /// writes can no longer apply. Maps the version that each dropped stamp would have set to the version that is
    /// really stored.
    versions: BTreeMap<Value, Value>,
    /// Used by `no-fence`: each process whose request to fence a node was dropped, with that node's id. Only that
    /// process is shown the node as fenced.
    fences: BTreeSet<(usize, Value)>,
}

impl Saboteur {
    pub(super) fn new(name: Option<&str>) -> Self {
        Self {
            name: name.map(str::to_owned),
            ..Self::default()
        }
    }

    pub(super) fn is(&self, name: &str) -> bool {
        self.name.as_deref() == Some(name)
    }

    /// Executes a request, in the saboteur's way if there is one.
    pub(super) fn execute(
        &mut self,
        database: &mut Database,
        process: usize,
        mut batch: Batch,
    ) -> Result<Outcome, &'static str> {
        let pretend_applied = || Ok(Outcome::of_write(true));

        // A new owner's stamp, the write that shuts out earlier writers, is dropped.
        if self.is("no-stamp") && self.drops_stamp(&mut batch) {
            return pretend_applied();
        }
        // These two statements write a node's settings, from which other nodes learn the rules that it enforces.
        if self.is("hidden-rules") && ["AddNode", "Beat"].contains(&batch.calls[0].name()) {
            for value in &mut batch.calls[0].values {
                hide_rules(value);
            }
        }

        let first = &batch.calls[0];
        match (self.name.as_deref(), first.name()) {
            // A node confirms a write by checking that it has not been fenced. Here that check always passes.
            (Some("no-confirm"), "IsFenced") => {
                let not_fenced = Value::Int(0);
                let rows = vec![vec![not_fenced]];
                return Ok(Outcome {
                    is_applied: true,
                    rows,
                });
            }
            // Listing the streams, which should only read, closes the buckets that their owners still append to.
            (Some("listing-seals"), "Streams") => seal_all(database),
            // The fence is not stored, but its sender is shown the node as fenced, so that it goes on to take the slots
            // of a node that still serves them.
            (Some("no-fence"), "FenceNode") => {
                self.fences.insert((process, first.values[0].clone()));
                return pretend_applied();
            }
            (Some("no-fence"), "RemoveNode") => _ = self.fences.remove(&(process, first.values[0].clone())),
            (Some("no-fence"), "Nodes") => {
                const ID: usize = 0;
                const FENCED: usize = 1;
                let mut outcome = database.execute(&batch)?;
                for row in outcome
                    .rows
                    .iter_mut()
                    .filter(|row| self.fences.contains(&(process, row[ID].clone())))
                {
                    row[FENCED] = Value::Int(1);
                }
                return Ok(outcome);
            }
            _ => {}
        }
        database.execute(&batch)
    }

    /// Returns whether the saboteur `no-stamp` drops this batch. It drops *stamps*, the batches with which a node
    /// replaces an existing partition's version to shut out earlier writers, including those that seal a stream. It
    /// also rewrites the version in the conditions of later batches, so that their sender does not notice.
    fn drops_stamp(&mut self, batch: &mut Batch) -> bool {
        let is_stamp = match &batch.calls[..] {
            [only] => only.name() == "Fence",
            [bucket, _] => bucket.name() == "PutBucket" && bucket.values[3] != Value::Null,
            _ => false,
        };

        let mut calls = batch.calls.iter_mut();
        let Some(call) = calls.find(|call| ["Fence", "FenceStream", "Commit"].contains(&call.name())) else {
            return false;
        };

        // The statement's first value is the partition's new version, and its last is the version that it expects. If
        // a dropped stamp was to set the expected one, the stored one is substituted, so that the condition holds.
        let new = call.values[0].clone();
        let old = call.values.last_mut().expect("a condition");
        *old = self.versions.get(old).unwrap_or(old).clone();

        let is_dropped = is_stamp && *old != Value::Null;
        if is_dropped {
            self.versions.insert(new, old.clone());
        }
        is_dropped
    }
}

/// Removes `RULE`, the made-up rule of `Io::policy`, from the settings that a node writes to its row. A node that does
/// not enforce the rule is then admitted to the cluster, which the trial `other_policies` must detect.
fn hide_rules(value: &mut Value) {
    if let Value::Bytes(text) = value {
        *text = String::from_utf8_lossy(text)
            .replace("enforced RULE", "enforced ")
            .into_bytes()
            .into();
    }
}

/// Seals every open bucket (a database partition with some of a stream's records) at its last record. The saboteur
/// `listing-seals` does this whenever a node lists the streams.
fn seal_all(database: &mut Database) {
    let buckets = "SELECT stream, bucket, first_seq, last_seq FROM $.streams WHERE token(stream) >= ?";
    let positions = "SELECT position FROM $.records WHERE stream = ? AND bucket = ? AND position >= 0";
    let seal = "UPDATE $.streams SET last_seq = ? WHERE stream = ? AND bucket = ? IF last_seq = null";
    for row in database.run(buckets, &[Value::Int(i64::MIN)], None) {
        if let [stream, bucket, Value::Int(first), Value::Null] = &row[..] {
            let last = database
                .run(positions, &row[..2], None)
                .pop()
                .and_then(|row| row[0].int());
            database.run(
                seal,
                &[
                    Value::Int(first + last.unwrap_or(-1)),
                    stream.clone(),
                    bucket.clone(),
                ],
                None,
            );
        }
    }
}
