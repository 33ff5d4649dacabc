//! Further generator machines, which each run a share of the calls (`--generators`).
//!
//! [`drover bench generator`](super::serve) waits on each of them. The bench that measures, called the lead, connects to it, gives it the
//! keys of the workspaces' devices, and then uses it like more of its own threads. A call stays on one machine, so
//! latencies need only that machine's clock. The lead adds up the histograms and counts, so nothing is averaged.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`channel`] | the connection between the two, and its messages |
//! | [`remote`] | a generator, as the lead uses it |

pub(super) mod channel;
pub(super) mod remote;

use serde::{Deserialize, Serialize};

/// The calls that one machine runs. The machines take turns, and the lead has the first.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct CallPartition {
    /// The machine's number, which is below `machines`.
    pub(super) machine: usize,
    pub(super) machines: usize,
}

impl CallPartition {
    /// How many of the first `calls` calls this machine runs.
    pub(super) fn of(self, calls: usize) -> usize {
        calls.saturating_sub(self.machine).div_ceil(self.machines)
    }

    /// The number among all calls of the one that has the number `own` on this machine.
    pub(super) fn call(self, own: usize) -> usize {
        own * self.machines + self.machine
    }

    /// The number of the workspace, among `count`, that holds this machine's call `own`.
    ///
    /// The workspaces take turns, as the machines do. Whenever both begin a round together, the workspaces move on by
    /// one. Otherwise a machine could have shards of its own, and a slow shard would look like a slow machine.
    pub(super) fn workspace(self, own: usize, count: usize) -> usize {
        let mut period = count;
        while !period.is_multiple_of(self.machines) {
            period += count;
        }

        let call = self.call(own);
        (call + call / period) % count
    }

    /// This machine's seed for a run. With the same seed, the participants of all machines would talk in unison. The
    /// seeds of successive runs differ in their lowest bits, so the machine changes higher ones.
    pub(super) fn seed(self, run_seed: u64) -> u64 {
        run_seed ^ ((self.machine as u64) << 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_machine_has_calls_in_every_workspace() {
        for (machines, count) in [(1, 3), (2, 2), (2, 64), (3, 4), (4, 6), (4, 2)] {
            for machine in 0..machines {
                let share = CallPartition { machine, machines };
                let mut used = Vec::from_iter((0..count).map(|own| share.workspace(own, count)));
                used.sort_unstable();
                assert_eq!(used, Vec::from_iter(0..count), "{share:?}");
            }
        }
    }

    #[test]
    fn every_call_runs_on_exactly_one_machine() {
        for (calls, machines) in [(0, 2), (1, 3), (7, 1), (7, 2), (9, 3)] {
            let shares = (0..machines).map(|machine| CallPartition { machine, machines });
            let each = shares.flat_map(|share| (0..share.of(calls)).map(move |own| share.call(own)));
            let mut all = Vec::from_iter(each);
            all.sort_unstable();
            assert_eq!(all, Vec::from_iter(0..calls));
        }
    }
}
