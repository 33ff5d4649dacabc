//! Scripted trials that run once the cluster has recovered from the random faults: a single long fault, nodes whose
//! settings differ from the others', and a node that joins while every slot is busy. The check of
//! [progress](super::progress) runs throughout.

use super::World;
use super::io::Io;
use crate::plan::Fault;
use drover_backends::internal::Policy;
use drover_storage::cluster::{SLOTS, Slot, SlotSet};

/// How the settings of the processes that start on machine 0 from now on differ from those of the other nodes. `Lax`
/// does not enforce a rule that the others do, and `ReadOnly` runs in read-only mode.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Oddity {
    #[default]
    None,
    Lax,
    ReadOnly,
}

#[derive(Default)]
pub(super) struct Trial {
    oddity: Oddity,
    /// Whether the nodes report every slot as busy, and every eighth as having a Weald call in progress, although no
    /// simulated client uses them.
    is_crowded: bool,
}

impl Io {
    pub(super) fn policy(&self, machine: usize) -> Policy {
        let is = |oddity| machine == 0 && self.trial.oddity == oddity;
        let mut policy = Policy::default();
        policy.rule("RULE", !is(Oddity::Lax));
        policy.is_read_only = is(Oddity::ReadOnly) && !self.server.saboteur.is("hidden-read-only");
        policy
    }

    /// The slots that are busy although no simulated client uses them.
    pub(super) fn crowded_slots(&self) -> SlotSet {
        let mut slots = SlotSet::default();
        if self.trial.is_crowded {
            slots.extend(Slot::all());
        }
        slots
    }

    /// The slots that a node reports to its membership as having a Weald call in progress. The saboteur `hidden-calls`
    /// reports none, and `endless-calls` every busy slot.
    pub(super) fn reported_calls(&self) -> SlotSet {
        let saboteur = &self.server.saboteur;
        let mut slots = SlotSet::default();
        let is_reported =
            |slot: &Slot| saboteur.is("endless-calls") || has_call(*slot) && !saboteur.is("hidden-calls");
        slots.extend(self.crowded_slots().iter().filter(is_reported));
        slots
    }

    /// The index of the newest process on machine 0, the machine whose settings the trials vary.
    fn odd(&self) -> usize {
        self.processes
            .iter()
            .rposition(|it| it.machine == 0)
            .expect("it has started")
    }

    /// The number of slots that a process owns in its own view.
    fn slots_of(&self, process: usize) -> usize {
        let view = &self.processes[process].view;
        view.map
            .slots
            .iter()
            .filter(|it| it.node == Some(view.me))
            .count()
    }
}

fn has_call(slot: Slot) -> bool {
    slot.index() % 8 == 7
}

impl World {
    pub(super) fn run_trials(&mut self) {
        // A process with a shard that hangs for good never becomes ready, so replace it before waiting for all nodes.
        for process in self.io.running() {
            if self.io.processes[process]
                .shards
                .iter()
                .any(|it| it.hung_until_ms == u64::MAX)
            {
                self.io.kill(process);
            }
        }
        self.await_calm();

        self.lasting_fault();
        if self.io.plan.probability(Fault::Order) > 0.0 {
            self.other_policies();
            if self.io.faults.chance(0.3) {
                self.join_a_crowd();
            }
            self.io.trial = Trial::default();
        }
    }

    fn await_calm(&mut self) {
        self.wait("every node is ready once the faults stop", |world| {
            let io = &world.io;
            let ready = io.running().into_iter().filter(|it| io.is_ready(*it)).count();
            let is_calm = ready == io.wall_offsets_ms.len()
                && !io.has_cuts()
                && io.server.no_quorum_until_ms <= io.now_ms;
            (!is_calm).then(|| format!("{ready} are ready"))
        });
    }

    fn lasting_fault(&mut self) {
        // Wait for the database requests that the random faults delayed. They can still cost a node its membership,
        // which would be blamed on the fault that is tried here.
        self.pass(3 * self.io.lease_ms);
        self.await_calm();

        let ids = |io: &Io| Vec::from_iter(io.running().into_iter().map(|it| io.processes[it].view.me));
        let before = ids(&self.io);
        let ms = self.io.progress_within_ms() + 1_000;
        let Some(fault) = self.io.strike_for(ms) else {
            return;
        };
        self.pass(ms);
        let is_unchanged = fault != Fault::Cut || ids(&self.io) == before;
        self.io.require(is_unchanged, "nobody is fenced for a link", || {
            format!("{before:?}")
        });

        for process in self.io.running() {
            let now_ms = self.io.now_ms;
            for shard in &mut self.io.processes[process].shards {
                shard.hung_until_ms = shard.hung_until_ms.min(now_ms);
            }
        }
        self.await_calm();
    }

    /// Shuts down the process on machine 0 as SIGTERM does. The processes that start there afterwards get the settings
    /// that `oddity` selects.
    fn replace(&mut self, oddity: Oddity) {
        let odd = self.io.odd();
        self.io.processes[odd].terminate = None;
        self.io.trial.oddity = oddity;
    }

    fn other_policies(&mut self) {
        self.io.coverage.add("other policies", 1);
        let strict = self.io.odd();
        self.replace(Oddity::Lax);
        self.wait("a laxer node is decided on", |world| {
            let io = &world.io;
            let odd = io.odd();
            let is_decided = odd != strict && (io.processes[odd].runtime.is_none() || io.is_ready(odd));
            (!is_decided).then(|| format!("process {odd} waits"))
        });

        let lax = self.io.odd();
        let is_refused = self.io.processes[lax].runtime.is_none();
        self.io.require(is_refused, "a laxer node is refused", || {
            format!("process {lax} has joined")
        });

        self.replace(Oddity::ReadOnly);
        self.await_calm();
        let read_only = self.io.odd();
        // The read-only node runs first beside writable nodes, then alone for a while, and then beside their successors.
        for process in self.io.running().into_iter().filter(|it| *it != read_only) {
            self.require_no_slots(read_only);
            self.io.processes[process].terminate = None;
        }
        self.await_calm();
        self.require_no_slots(read_only);
        self.pass(self.io.lease_ms);
        self.require_no_slots(read_only);
    }

    /// Checks that the read-only node owns no slot in the view of any other ready node. If it did, those nodes would
    /// forward clients to it, and it would refuse them.
    fn require_no_slots(&mut self, read_only: usize) {
        let io = &mut self.io;
        let id = Some(io.processes[read_only].view.me);
        for process in io.running().into_iter().filter(|it| *it != read_only) {
            let slots = &io.processes[process].view.map.slots;
            let owns = io.is_ready(process) && slots.iter().any(|tenure| tenure.node == id);
            io.require(
                !owns,
                "a read-only node owns no slot beside a writable one",
                || format!("process {read_only}"),
            );
        }
    }

    fn join_a_crowd(&mut self) {
        self.io.coverage.add("joins of a busy cluster", 1);
        self.io.trial.is_crowded = true;
        self.replace(Oddity::None);
        self.await_calm();
        let new = self.io.odd();
        let before = self.io.processes[new].view.map.clone();

        self.pass(25_000);
        let early = self.io.slots_of(new);
        self.io.require(
            early == 0,
            "busy slots stay for 30 s after a change of members",
            || format!("{early} have moved"),
        );

        self.pass(95_000);
        let slots = self.io.slots_of(new);
        let after = self.io.processes[new].view.map.clone();
        let has_half = 2 * slots >= SLOTS / after.members.len();
        self.io.require(
            has_half,
            "a new node has half its share after two minutes",
            || format!("it has {slots} slots"),
        );

        let moved =
            Slot::all().find(|it| has_call(*it) && before.slots[it.index()] != after.slots[it.index()]);
        self.io.require(
            moved.is_none(),
            "a slot with a call does not move by itself",
            || format!("{moved:?}"),
        );
    }
}
