//! The latency and outcome of store requests, and of jobs on the id files.

use super::agenda::Scheduled;
use super::host::{Host, Queued};
use crate::plan::Fault;
use crate::store::Verdict;
use drover_engine::core::{Request, RequestId};
use drover_storage::StoreError;
use drover_storage::ids::{IdFiles, Job, Output, Task};
use std::sync::Arc;

/// More operations than a job on a simulated group's id files takes, so that a fault can strike at each.
pub(super) const ID_OPERATIONS_MAX: usize = 16;

impl Host {
    /// Submits a shard's request. Without a request id, the store's answer is dropped.
    pub(super) fn ask_store(&mut self, shard: usize, request_id: Option<RequestId>, request: Request) {
        let request = match (request, request_id) {
            (Request::Ids(task), Some(request_id)) => {
                let process = self.process;
                self.after(
                    20,
                    20_000,
                    Scheduled::IdJob {
                        shard,
                        request_id,
                        task,
                        process,
                    },
                );
                return;
            }
            (request, _) => request,
        };

        if let Request::Append(parts) = &request {
            for delete in parts.iter().flat_map(|part| &part.deletes) {
                self.schedule_eraser(delete.stream());
            }
        }

        let mailbox = self.mailboxes[shard].sender.clone();
        self.note("store request of shard", shard, &[]);
        request.submit(&self.store.caller(shard), move |answer| {
            if let Some(request_id) = request_id {
                let _ = mailbox.send(Queued::Stored(request_id, answer));
            }
        });

        for read in self.store.fresh_reads() {
            let failure = self.strikes(Fault::FailedRead).then_some(StoreError::Unknown);
            self.after(20, 20_000, Scheduled::ReadDone { read, failure });
        }

        self.schedule_writes(shard);
    }

    /// The id files for a process that is starting.
    pub(crate) fn id_files(&mut self) -> IdFiles {
        IdFiles::without_threads(
            Arc::new(self.id_disk.clone()),
            u64::from_le_bytes(self.faults.bytes()),
        )
    }

    /// Runs a job on the id files, during which their disk may fail. The shard learns of the result later, so that
    /// other jobs can find the files changed before it does.
    pub(super) fn run_id_job(&mut self, shard: usize, request_id: RequestId, task: Task) {
        let (fault, operations_max) = match task.job() {
            Job::Add(_) => (Fault::FailedWrite, ID_OPERATIONS_MAX),
            Job::Erase(_) => (Fault::FailedWrite, 1),
            Job::Open(_) | Job::Find(_) => (Fault::FailedRead, 2),
        };
        let operations = self.strikes(fault).then(|| self.faults.below(operations_max));
        self.id_disk.fail_after(operations);

        if let Job::Add(addition) = task.job() {
            self.schedule_eraser(addition.stream);
        }

        let output = task.run();
        let what = match &output {
            Output::Open(None) => "id files not found",
            Output::Open(Some(_)) => "id files opened",
            Output::Add(Ok(_)) => "id files written",
            Output::Add(Err(_)) => "id files not written",
            Output::Find(found) if found.iter().all(Result::is_ok) => "id files searched",
            Output::Find(_) => "id files unreadable",
            Output::Erase => "id files discarded",
        };
        self.coverage.add(what, 1);
        self.note(&format!("{what}: shard"), shard, &[]);

        let process = self.process;
        self.after(
            20,
            20_000,
            Scheduled::IdJobDone {
                shard,
                request_id,
                output,
                process,
            },
        );
    }

    /// Schedules the event that completes some of the shard's waiting writes, as an `fsync` would. Does nothing if no
    /// write waits, or if such an event is already scheduled.
    fn schedule_writes(&mut self, shard: usize) {
        if self.store.waiting(shard) > 0 && self.syncing.insert(shard) {
            let (min_us, max_us) = if self.strikes(Fault::SlowWrite) {
                (10_000, 30_000_000)
            } else {
                (50, 3_000)
            };
            let process = self.process;
            self.after(min_us, max_us, Scheduled::Writes { shard, process });
        }
    }

    /// Completes a random number of the shard's oldest waiting writes, in order. A fault may make any of them fail, or
    /// leave its outcome unknown.
    pub(super) fn end_writes(&mut self, shard: usize) {
        self.syncing.remove(&shard);

        for _ in 0..=self.faults.below(self.store.waiting(shard)) {
            let verdict = if self.strikes(Fault::FailedWrite) {
                Verdict::NotCommitted
            } else if self.strikes(Fault::UnknownWrite) {
                [Verdict::UnknownKept, Verdict::UnknownLost][self.faults.below(2)]
            } else {
                Verdict::Done
            };

            self.note(&format!("{verdict:?}: write of shard"), shard, &[]);
            self.store.write(shard, verdict);

            // Streams that have become empty, such as Skald's queues and TrueSeal's inboxes, are removed from the disk.
            // That is done after only some of the writes, so that a restarted relay sometimes finds an empty stream.
            if self.faults.chance(0.3) {
                self.store.tamper(|disk| disk.remove_empty_streams());
            }
        }

        self.schedule_writes(shard);
        self.wake(shard);
    }
}
