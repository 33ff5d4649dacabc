//! The check of progress: within two leases plus 3 s after any fault, some node must be ready, and every realm must be
//! served through every ready node. The check reads the nodes' views of the cluster, their shards' state and the actual
//! state of the links, so it also covers slots that no simulated client uses.
//!
//! That time is counted from the start of a fault, even if the fault persists. It is not counted while the database has
//! no quorum, or while no majority of the working nodes have links to each other.

use super::io::{Io, Phase};
use drover_backends::scylla::NodeState;
use drover_storage::cluster::{Owner, SLOTS, Slot};
use std::collections::BTreeMap;

const RULE: &str = "every realm is served through every ready node within two leases plus 3 s";

#[derive(Default)]
pub(super) struct Progress {
    /// The processes that were working at the last check.
    working: Vec<usize>,
    /// The links between working processes that were cut at the last check.
    cuts: Vec<(usize, usize)>,
    /// When a node was last ready.
    ready_ms: u64,
    /// For each ready process and each slot, the last time at which a client of that process could have reached a node
    /// that serves the slot.
    served_ms: BTreeMap<usize, Vec<u64>>,
}

impl Io {
    pub(super) fn progress_within_ms(&self) -> u64 {
        2 * self.lease_ms + 3_000
    }

    /// Whether the process has opened its store, is not shutting down, has all its shards running, and can reach the
    /// database. Broken links to other nodes do not count.
    pub(super) fn is_working(&self, process: usize) -> bool {
        let state = &self.processes[process];
        state.store.is_some()
            && state.terminate.is_some()
            && self.are_all_turning(process)
            && self.server.cut_until_ms.get(&process) <= Some(&self.now_ms)
    }

    pub(super) fn is_ready(&self, process: usize) -> bool {
        self.is_working(process) && self.processes[process].state() == Some(NodeState::Live)
    }

    pub(super) fn check_progress(&mut self) {
        let working = Vec::from_iter((0..self.processes.len()).filter(|it| self.is_working(*it)));
        let pairs = working.iter().flat_map(|a| working.iter().map(|b| (*a, *b)));
        let cuts = Vec::from_iter(pairs.filter(|(a, b)| !self.is_linked(*a, *b)));
        let now_ms = self.now_ms;
        let last = &self.progress;
        let is_new_fault = cuts != last.cuts || last.working.iter().any(|it| !working.contains(it));
        // While faults strike, any single database request can fail, so no deadline is enforced in that phase.
        // The faults that are timed are those that outlast it, and those of the trials.
        let is_excused = self.phase == Phase::Faulty
            || now_ms < self.server.no_quorum_until_ms
            || !has_connected_majority(&working, &cuts);
        let restarts_deadlines = is_new_fault || is_excused;
        let within_ms = self.progress_within_ms();

        let ready = Vec::from_iter(working.iter().copied().filter(|it| self.is_ready(*it)));
        let ready_ms = if ready.is_empty() && !restarts_deadlines {
            self.progress.ready_ms
        } else {
            now_ms
        };
        self.require(now_ms <= ready_ms + within_ms, RULE, || "no node is ready".into());

        let mut served_ms = std::mem::take(&mut self.progress.served_ms);
        served_ms.retain(|process, _| ready.contains(process) && !restarts_deadlines);
        let checked = if is_excused { Vec::new() } else { ready };
        for process in checked {
            let served_ms = served_ms.entry(process).or_insert_with(|| vec![now_ms; SLOTS]);
            for slot in self.served_through(process, &working) {
                served_ms[slot.index()] = now_ms;
            }
            if let Some(slot) = served_ms.iter().position(|at_ms| now_ms > at_ms + within_ms) {
                self.fail(RULE, format!("slot {slot} through process {process}"));
            }
        }

        self.progress = Progress {
            working,
            cuts,
            ready_ms,
            served_ms,
        };
    }

    /// The slots that a client of `process` can use: the process's map names an owner that it has a link to, and that
    /// owner has a valid lease and also considers the slot its own.
    fn served_through(&self, process: usize, working: &[usize]) -> Vec<Slot> {
        let owners = working.iter().filter(|owner| self.is_linked(process, **owner));
        let owners = owners.map(|owner| &self.processes[*owner]);
        let owners = Vec::from_iter(owners.filter(|owner| owner.shards.iter().all(|shard| !shard.is_lapsed)));

        let map = &self.processes[process].view.map;
        Vec::from_iter(Slot::all().filter(|slot| {
            owners.iter().any(|owner| {
                map.slots[slot.index()].node == Some(owner.view.me)
                    && matches!(owner.view.owner(*slot), Owner::Here(_))
            })
        }))
    }
}

/// Whether a majority of the working processes all have links to each other. This tries every subset, so that it does not
/// share a mistake with the nodes' own search.
fn has_connected_majority(working: &[usize], cuts: &[(usize, usize)]) -> bool {
    (0..1_u32 << working.len()).any(|subset| {
        let has =
            |process: &usize| (0..working.len()).any(|at| working[at] == *process && subset >> at & 1 == 1);
        2 * subset.count_ones() as usize > working.len() && !cuts.iter().any(|(a, b)| has(a) && has(b))
    })
}
