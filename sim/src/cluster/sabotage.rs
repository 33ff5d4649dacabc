//! Each saboteur removes one safeguard, from outside: the database drops or rewrites the statements that carry it, or the
//! host answers for a shard. The nodes' code is unchanged.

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
];

#[derive(Default)]
pub(super) struct Saboteur {
    name: Option<String>,
    /// For each version that a dropped stamp would have set, the version that is stored instead.
    versions: BTreeMap<Value, Value>,
    /// The processes that believe they have fenced a node, with its id.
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
        if self.name.as_deref() == Some("no-stamp") && self.drops_stamp(&mut batch) {
            return Ok(Outcome::of_write(true));
        }
        if self.is("hidden-rules") && ["AddNode", "Beat"].contains(&batch.calls[0].name()) {
            for value in &mut batch.calls[0].values {
                hide_rules(value);
            }
        }

        let first = &batch.calls[0];
        match (self.name.as_deref(), first.name()) {
            (Some("no-confirm"), "IsFenced") => {
                let rows = vec![vec![Value::Int(0)]];
                return Ok(Outcome {
                    is_applied: true,
                    rows,
                });
            }
            (Some("listing-seals"), "Streams") => seal_all(database),
            (Some("no-fence"), "FenceNode") => {
                self.fences.insert((process, first.values[0].clone()));
                return Ok(Outcome::of_write(true));
            }
            (Some("no-fence"), "RemoveNode") => _ = self.fences.remove(&(process, first.values[0].clone())),
            (Some("no-fence"), "Nodes") => {
                let mut outcome = database.execute(&batch)?;
                for row in outcome
                    .rows
                    .iter_mut()
                    .filter(|row| self.fences.contains(&(process, row[0].clone())))
                {
                    row[1] = Value::Int(1);
                }
                return Ok(outcome);
            }
            _ => {}
        }
        database.execute(&batch)
    }

    /// Whether the batch stamps an existing partition or seals a stream. Later conditions are rewritten, so that its sender
    /// does not notice that it was dropped.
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

        // Each of these statements sets the version with its first value, and tests it with its last.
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

/// Removes the rules that a node enforces from its report.
fn hide_rules(value: &mut Value) {
    if let Value::Bytes(text) = value {
        *text = String::from_utf8_lossy(text)
            .replace("enforced RULE", "enforced ")
            .into_bytes()
            .into();
    }
}

/// Ends every open bucket at its last record.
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
