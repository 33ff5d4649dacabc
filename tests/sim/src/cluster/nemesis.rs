//! Injects faults into processes, clocks, links and the database as a whole. Each is assigned to one of the plan's
//! [`Fault`]s, and occurs only in runs that have that one enabled.

use super::io::{Event, Io, Phase};
use crate::plan::Fault;
use drover_backends::scylla::simulated;

/// A function that injects one kind of fault. Its arguments are the index of the target process and the fault's
/// duration in milliseconds.
type Nemesis = fn(&mut Io, usize, u64);

const NEMESES: [(Fault, &str, Nemesis); 13] = [
    (Fault::Crash, "kills", |io, process, _| io.kill(process)),
    (Fault::Crash, "drains", |io, process, _| {
        io.processes[process].terminate = None
    }),
    (Fault::Order, "pauses", Io::pause),
    (Fault::Order, "balances", Io::balance),
    (Fault::Clock, "frozen clocks", Io::freeze),
    (Fault::Clock, "frozen clocks", Io::freeze),
    (Fault::Clock, "clock jumps", Io::set_wall_clock),
    (Fault::Deaf, "hanging shards", Io::hang),
    (Fault::Cut, "broken links", Io::break_link),
    (Fault::FailedRead, "nodes cut off", |io, process, ms| {
        _ = io.server.cut_until_ms.insert(process, io.now_ms + ms)
    }),
    (Fault::SlowWrite, "silent replicas", |io, _, ms| {
        io.server.silent_coordinator = 1 + io.faults.below(2);
        io.server.silent_until_ms = io.now_ms + ms;
    }),
    (Fault::SlowWrite, "troubled partitions", |io, _, ms| {
        io.trouble_a_realm(ms)
    }),
    (Fault::FailedWrite, "lost quorums", |io, _, ms| {
        io.server.no_quorum_until_ms = io.now_ms + ms / 2
    }),
];

impl Io {
    pub(super) fn strike(&mut self) {
        if self.phase != Phase::Faulty {
            return;
        }
        let pause_ms = self.faults.between(100, 2 * self.lease_ms);
        self.after(pause_ms, Event::Strike);
        let ms = self.faults.between(self.lease_ms / 4, 3 * self.lease_ms);
        self.strike_for(ms);
    }

    /// Strikes a random process with one of the plan's faults, for `ms`. Returns that fault, if one has struck.
    pub(super) fn strike_for(&mut self, ms: u64) -> Option<Fault> {
        let nemeses = Vec::from_iter(
            NEMESES
                .into_iter()
                .filter(|(fault, ..)| self.plan.probability(*fault) > 0.0),
        );
        let mut processes = self.running();
        processes.retain(|process| self.processes[*process].paused_until_ms <= self.now_ms);
        let (&(fault, name, nemesis), &process) =
            self.faults.pick(&nemeses).zip(self.faults.pick(&processes))?;

        self.coverage.add(name, 1);
        self.note(process, || format!("fault, {name}: process {process}, {ms} ms"));
        nemesis(self, process, ms);
        Some(fault)
    }

    /// Pauses a process as SIGSTOP does: its clocks run on.
    fn pause(&mut self, process: usize, ms: u64) {
        self.processes[process].paused_until_ms = self.now_ms + ms;
        self.fall_silent(process, self.now_ms + ms);
    }

    /// Pauses a process together with its clocks, like a virtual machine, for longer than its lease.
    fn freeze(&mut self, process: usize, ms: u64) {
        let ms = self.lease_ms + ms;
        self.pause(process, ms);
        let frozen = &mut self.processes[process];
        frozen.origin_ms += ms;
        self.wall_offsets_ms[frozen.machine] -= ms as i64;
        self.stale
            .push(self.now_ms + ms..self.now_ms + ms + self.lease_ms);
    }

    fn set_wall_clock(&mut self, process: usize, _: u64) {
        let ms = self.faults.skewed(1_000, 7_200_000) as i64;
        self.wall_offsets_ms[self.processes[process].machine] +=
            if self.faults.chance(0.5) { ms } else { -ms };
    }

    /// Stops a random shard of the process from running for `ms`. Once in a run the shard may hang for good instead.
    /// Its node must then lose its slots, even after the faults have stopped.
    fn hang(&mut self, process: usize, ms: u64) {
        let mut shards = self.processes.iter().flat_map(|process| &process.shards);
        let is_for_good = shards.all(|shard| shard.hung_until_ms < u64::MAX) && self.faults.chance(0.5);
        let until_ms = if is_for_good { u64::MAX } else { self.now_ms + ms };
        let shard = self.faults.below(self.plan.shards);
        let shard = self.shard((process, shard));
        shard.hung_until_ms = shard.hung_until_ms.max(until_ms);
    }

    fn break_link(&mut self, process: usize, ms: u64) {
        let mut peers = self.running();
        peers.retain(|peer| *peer != process);
        let Some(&peer) = self.faults.pick(&peers) else {
            return;
        };

        let process = Some(process);
        let peer = Some(peer);
        let kinds: [(&str, &[_]); 5] = [
            ("cuts between two nodes", &[(process, peer), (peer, process)]),
            ("one-way cuts between two nodes", &[(process, peer)]),
            ("nodes cut from all peers", &[(process, None), (None, process)]),
            ("nodes that nobody can dial", &[(None, process)]),
            ("nodes that can dial nobody", &[(process, None)]),
        ];
        let (name, links) = kinds[self.faults.below(kinds.len())];
        self.coverage.add(name, 1);
        self.note(0, || format!("{name}: {links:?}"));
        for (from, to) in links {
            self.cut(*from, *to, ms);
        }
    }

    fn balance(&mut self, process: usize, _: u64) {
        let process = &self.processes[process];
        if let Some((runtime, (_, node))) = process.runtime.as_ref().zip(process.store.as_ref()) {
            runtime.spawn(simulated::balance(node.clone()));
        }
    }
}
