//! Simulates the network between the nodes and the database. A request can arrive long after its sender gave up or
//! died, get lost, lose its answer, or find too few replicas.

use super::io::{Event, Io, Phase};
use super::partitions::Trouble;
use super::sabotage::Saboteur;
use crate::database::{Batch, Database, Value, error};
use crate::log::hex;
use crate::plan::Fault;
use drover_backends::scylla::simulated::{Request, Response};
use scylla::errors::{DbError, ExecutionError, WriteType};
use scylla::statement::Consistency;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The longest time that a request takes to reach the database when no fault delays it.
const LATENCY_MS_MAX: u64 = 6;

/// Where a request's answer goes. If it is dropped, the request times out.
pub(super) type Reply = oneshot::Sender<Result<Response, ExecutionError>>;

pub(super) struct InFlight {
    process: usize,
    batch: Batch,
    reply: Option<Reply>,
}

pub(super) struct Server {
    database: Database,
    pub(super) saboteur: Saboteur,
    pub(super) no_quorum_until_ms: u64,
    /// For each process, the time until which it cannot reach the database.
    pub(super) cut_until_ms: BTreeMap<usize, u64>,
    /// The index of the coordinator (a database node that takes requests) that is silent until `silent_until_ms`. It is
    /// never 0, because some processes have no other coordinator.
    pub(super) silent_coordinator: usize,
    pub(super) silent_until_ms: u64,
}

impl Server {
    pub(super) fn new(saboteur: Option<&str>) -> Self {
        Self {
            database: Database::default(),
            saboteur: Saboteur::new(saboteur),
            no_quorum_until_ms: 0,
            cut_until_ms: BTreeMap::new(),
            silent_coordinator: 1,
            silent_until_ms: 0,
        }
    }
}

fn unavailable() -> ExecutionError {
    let unavailable = DbError::Unavailable {
        consistency: Consistency::LocalQuorum,
        required: 2,
        alive: 1,
    };
    error(unavailable, "")
}

fn write_timeout() -> ExecutionError {
    let timeout = DbError::WriteTimeout {
        consistency: Consistency::LocalQuorum,
        received: 1,
        required: 2,
        write_type: WriteType::UnloggedBatch,
    };
    error(timeout, "")
}

fn describe(batch: &Batch) -> String {
    let value = |value: &Value| match value {
        Value::Null => "null".into(),
        Value::Int(number) => number.to_string(),
        Value::Bytes(bytes) => hex(bytes, 6),
        Value::List(items) => format!("{} items", items.len()),
    };
    let calls = batch.calls.iter().map(|call| {
        format!(
            "{}({})",
            call.name(),
            Vec::from_iter(call.values.iter().map(value)).join(" ")
        )
    });
    Vec::from_iter(calls.chain(batch.timestamp.map(|at| format!("at {at}")))).join(" ")
}

impl Io {
    /// Decides whether the fault strikes this database request. The plan's probability is divided by three, because it
    /// is meant for a whole store operation, which takes several database requests.
    fn strikes(&mut self, fault: Fault) -> bool {
        self.phase == Phase::Faulty && self.faults.chance(self.plan.probability(fault) / 3.0)
    }

    /// Draws the delay of a late request or answer, log-uniformly. It can exceed a lease, so that the sender may have
    /// lost its slots by then.
    fn draw_late_ms(&mut self) -> u64 {
        self.faults.skewed(20, 3 * self.lease_ms)
    }

    /// Sends a request on its way, and decides whether it arrives in time, late or never, and whether its sender gets an error.
    pub(super) fn submit(&mut self, process: usize, request: Request, reply: Reply) {
        let silent_until_ms = if request.coordinator == self.server.silent_coordinator {
            self.server.silent_until_ms
        } else {
            0
        };
        let batch = Batch::decode(request);
        let is_read = batch.is_read();
        // CQL allows no client timestamp on a conditional write, and the store gives one to every other write.
        let is_conditional = !is_read && batch.timestamp.is_none();

        let soon_ms = self.faults.skewed(1, LATENCY_MS_MAX);
        let late_ms = self.draw_late_ms();
        // If the request fails, this decides whether it still takes effect: never, soon or late. A request that is cut
        // off arrives either never or soon after the cut ends.
        let perhaps_ms = [None, Some(soon_ms), Some(late_ms)][self.faults.below(3)];

        // A request is cut off while its process cannot reach the database, or its database node does not respond.
        let cut_until_ms = self.server.cut_until_ms.get(&process).copied().unwrap_or(0);
        let cut_ms = cut_until_ms.max(silent_until_ms).saturating_sub(self.now_ms);
        let quorum_fault = if is_read {
            Fault::FailedRead
        } else {
            Fault::FailedWrite
        };
        let trouble = self.trouble_of(&batch);
        let has_no_quorum = self.now_ms < self.server.no_quorum_until_ms
            || matches!(trouble, Some(Trouble::Refused))
            || self.strikes(quorum_fault);

        let (what, arrival_ms, failure) = if cut_ms > 0 {
            (
                Some("requests that were cut off"),
                perhaps_ms.map(|_| cut_ms + soon_ms),
                None,
            )
        } else if has_no_quorum {
            // A conditional write may take effect despite this error, because replicas can go missing between its
            // rounds.
            (
                Some("requests without a quorum"),
                if is_conditional { perhaps_ms } else { None },
                Some(unavailable()),
            )
        } else if let Some(Trouble::Slow(ms)) = trouble {
            (Some("requests to slow partitions"), Some(ms), None)
        } else if let Some(Trouble::Unanswered) = trouble {
            (Some("requests to silent partitions"), None, None)
        } else if !is_read && self.strikes(Fault::UnknownWrite) {
            (Some("unknown outcomes"), perhaps_ms, Some(write_timeout()))
        } else if self.strikes(Fault::SlowWrite) {
            (Some("late requests"), Some(late_ms), None)
        } else {
            (None, Some(soon_ms), None)
        };
        if let Some(what) = what {
            self.coverage.add(what, 1);
            self.note(process, || {
                format!(
                    "process {process}, {what}, due in {arrival_ms:?} ms: {}",
                    describe(&batch)
                )
            });
        }

        let reply = match failure {
            Some(failure) => {
                self.after(soon_ms, Event::Answered(process, reply, Err(failure)));
                None
            }
            None => Some(reply),
        };
        if let Some(arrival_ms) = arrival_ms {
            self.after(
                arrival_ms,
                Event::Arrives(InFlight {
                    process,
                    batch,
                    reply,
                }),
            );
        }
    }

    /// Executes a request that has reached the database, and answers it if its sender still waits.
    pub(super) fn serve(&mut self, request: InFlight) {
        let InFlight {
            process,
            batch,
            reply,
        } = request;
        let Server {
            database, saboteur, ..
        } = &mut self.server;
        // Unless the run has a saboteur, this just executes the batch. Either way, only an invalid statement fails.
        let outcome = match saboteur.execute(database, process, batch.clone()) {
            Ok(outcome) => outcome,
            Err(why) => {
                self.fail("every statement is valid", format!("{why}: {}", describe(&batch)));
                return;
            }
        };

        let is_write = !batch.is_read();
        let is_awaited = reply.as_ref().is_some_and(|reply| !reply.is_closed());
        self.coverage.add("statements", 1);
        self.coverage.add(
            "writes applied after their sender gave up",
            (is_write && outcome.is_applied && !is_awaited).into(),
        );
        match batch.calls[0].name() {
            "FenceNode" => self.coverage.add("fences", outcome.is_applied.into()),
            "Streams" => self.coverage.add("listings", 1),
            _ => {}
        }

        // Heartbeats and polls of the membership are left out of the trace, where they would crowd out everything else.
        if !["Beat", "MapVersion", "Nodes"].contains(&batch.calls[0].name()) {
            self.note(process, || {
                let result = if is_write {
                    outcome.is_applied.to_string()
                } else {
                    format!("{} rows", outcome.rows.len())
                };
                format!("process {process}: {}: {result}", describe(&batch))
            });
        }

        if is_awaited && let Some(reply) = reply {
            // Despite its name, this fault delays the answers to reads too.
            let latency_ms = if self.strikes(Fault::SlowWrite) {
                self.draw_late_ms()
            } else {
                0
            };
            self.after(
                latency_ms,
                Event::Answered(process, reply, Ok(batch.encode(&outcome))),
            );
        }
    }
}
