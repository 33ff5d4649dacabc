//! Everything around the shards: what a scenario can do, and the timing and faults of sockets.

use super::agenda::{EventQueue, Scheduled};
use super::clock::Clock;
use super::id_disk::IdDisk;
use super::net::{Input, Net};
use super::{Line, Violation};
use crate::coverage::Coverage;
use crate::log::hex;
use crate::plan::{Fault, Plan};
use crate::rng::Rng;
use crate::store::SimStore;
use crate::trace::{Text, Trace};
use bytes::Bytes;
use drover_engine::core::{Answer, EngineMessage, Migration, Now, Opening, RequestId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, mpsc};

/// How many bytes of a message the trace shows by default.
const TRACED_BYTES: usize = 48;

/// An event that waits for a shard's next turn.
pub(super) enum Queued {
    Opened(Line, Opening),
    Arrived(Line, Box<Migration>),
    Posted(EngineMessage),
    Stored(RequestId, Answer),
    Offloaded(RequestId, bool),
}

/// The channel in which events wait for a shard's next turn.
pub(super) struct Mailbox {
    pub(super) sender: mpsc::Sender<Queued>,
    pub(super) receiver: mpsc::Receiver<Queued>,
}

impl Mailbox {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel();
        Self { sender, receiver }
    }
}

/// The simulated machine and network.
pub struct Host {
    /// The run's numbers of shards and clients, its buffer sizes and its fault rates.
    pub plan: Plan,
    /// Randomness for the scenario.
    pub rng: Rng,
    /// Counts what the run has exercised.
    pub coverage: Coverage,
    /// The store, which outlives crashes.
    pub store: Arc<SimStore>,
    /// The disk of the id files, which outlives crashes in part.
    pub(super) id_disk: IdDisk,
    /// Puts a message into words for the trace. The default shows its first bytes.
    pub describe: fn(&[u8]) -> String,
    /// The number of events so far.
    pub events: u64,
    pub(super) faults: Rng,
    pub(super) agenda: EventQueue,
    pub(super) clock: Clock,
    pub(crate) net: Net,
    pub(super) trace: Trace,
    pub(super) violation: Option<Violation>,
    pub(super) is_healed: bool,
    /// The number of the current process. Each crash raises it, so that a dead process's events can be recognised.
    pub(super) process: u64,
    /// Each shard's mailbox. The list is empty while the process is down.
    pub(super) mailboxes: Vec<Mailbox>,
    /// The time of each shard's next turn.
    pub(super) turns: BTreeMap<usize, u64>,
    /// The time of each client's next action.
    pub(super) actions: BTreeMap<usize, u64>,
    /// The connections for which the engine has called `watch_written`, to be told when their outbox is empty.
    pub(super) watched: BTreeSet<Line>,
    /// The connections whose outbox has emptied since the engine called `watch_written`. It has yet to be told so.
    pub(super) written: VecDeque<Line>,
    /// The shards for which a [`Scheduled::Writes`] is scheduled.
    pub(super) syncing: BTreeSet<usize>,
    /// Texts that no log line may contain.
    pub(super) secrets: BTreeSet<String>,
    saboteur: Option<String>,
}

impl Host {
    /// Creates the host of one run. `saboteur` names the deliberate fault to plant, if any. `text` says whether to keep
    /// the lines of the trace besides its hash.
    pub(super) fn new(plan: Plan, saboteur: Option<&str>, text: Text) -> Self {
        Self {
            rng: Rng::new(plan.seed.seed, "scenario"),
            faults: Rng::new(plan.seed.seed, "faults"),
            net: Net::new(plan.shards, plan.socket_bytes),
            plan,
            coverage: Coverage::default(),
            store: Arc::default(),
            id_disk: IdDisk::default(),
            describe: |message| hex(message, TRACED_BYTES),
            events: 0,
            agenda: EventQueue::default(),
            clock: Clock::new(),
            trace: Trace::new(text),
            violation: None,
            is_healed: false,
            process: 0,
            mailboxes: Vec::new(),
            turns: BTreeMap::new(),
            actions: BTreeMap::new(),
            watched: BTreeSet::new(),
            written: VecDeque::new(),
            syncing: BTreeSet::new(),
            secrets: BTreeSet::new(),
            saboteur: saboteur.map(str::to_owned),
        }
    }

    /// Whether the run was started with the saboteur (deliberate fault) of this name.
    pub fn sabotaged(&self, name: &str) -> bool {
        self.saboteur.as_deref() == Some(name)
    }

    /// Whether faults have stopped.
    pub fn is_healed(&self) -> bool {
        self.is_healed
    }

    /// Decides at random, with the plan's probability, whether the fault happens now, and counts it if so. Always
    /// `false` once faults have stopped.
    pub fn strikes(&mut self, fault: Fault) -> bool {
        let strikes = !self.is_healed && self.faults.chance(self.plan.probability(fault));
        if strikes {
            self.coverage.add(fault.name(), 1);
        }
        strikes
    }

    /// The relay's clocks, which can jump.
    pub fn now(&mut self) -> Now {
        self.clock.now()
    }

    /// The simulated time in microseconds. Unlike the clocks of `now`, it never jumps or stands still.
    pub fn now_us(&self) -> u64 {
        self.agenda.now_us()
    }

    /// Ends the run with a broken rule.
    pub fn fail(&mut self, rule: &'static str, what: impl Into<String>) {
        self.violation.get_or_insert(Violation {
            rule,
            what: what.into(),
        });
    }

    /// Fails the run if a log line ever contains this text.
    pub fn secret(&mut self, text: impl Into<String>) {
        self.secrets.insert(text.into());
    }

    /// Schedules the client's next action, unless one is already scheduled for that time or sooner.
    pub fn act_in(&mut self, client: usize, pause_us: u64) {
        let at_us = self.agenda.now_us() + pause_us;
        if advance(&mut self.actions, client, at_us) {
            self.agenda.add(at_us, Scheduled::Acts(client));
        }
    }

    /// Opens a connection to a random shard. Returns `None` while the relay process is down.
    pub fn connect(&mut self, client: usize, opening: Opening) -> Option<Line> {
        if self.mailboxes.is_empty() {
            return None;
        }

        let shard = self.faults.below(self.plan.shards);
        let (line, _) = self.net.open(client, shard);
        // The connection is not read until the engine has been told of it.
        self.net.conns[line].paused = true;
        self.note("opened: connection", line, &[]);
        self.queue(shard, Queued::Opened(line, opening));
        Some(line)
    }

    /// A client sends a message.
    pub fn send(&mut self, line: Line, message: Bytes) {
        self.note("sent on connection", line, &message);
        self.write(line, Input::Message(message));
    }

    /// A client closes its connection. What the client has sent still arrives.
    pub fn hang_up(&mut self, line: Line) {
        self.note("hung up: connection", line, &[]);
        self.write(line, Input::End);
        self.net.conns[line].held = false;
        // The delay exceeds the longest network latency, so the relay gets the client's input before it sees the reset.
        self.after(50_001, 100_000, Scheduled::RelaySeesReset(line));
    }

    /// Posts a message to a shard. It is lost if the process is down.
    pub fn post(&mut self, shard: usize, message: EngineMessage) {
        self.queue(shard, Queued::Posted(message));
    }

    /// Adds a line to the trace: `what`, then `number`, then a description of the message `bytes` unless it is empty.
    pub fn note(&mut self, what: &str, number: usize, bytes: &[u8]) {
        self.trace.hash_bytes(&(number as u64).to_le_bytes());
        self.trace.hash_bytes(bytes);
        let describe = self.describe;
        self.trace.note(self.agenda.now_us(), what.as_bytes(), |line| {
            *line += &format!("{what} {number}");
            if !bytes.is_empty() {
                *line += &format!(": {}", describe(bytes));
            }
        });
    }

    /// Schedules an event after a random delay within these bounds.
    pub(super) fn after(&mut self, min_us: u64, max_us: u64, what: Scheduled) {
        self.agenda
            .add(self.agenda.now_us() + self.faults.skewed(min_us, max_us), what);
    }

    /// Puts an event into a shard's mailbox and wakes the shard. The event is lost if the process is down.
    pub(super) fn queue(&mut self, shard: usize, event: Queued) {
        let Some(mailbox) = self.mailboxes.get(shard) else {
            return;
        };
        if mailbox.sender.send(event).is_ok() {
            self.wake(shard);
        }
    }

    /// Schedules a turn of the shard soon, or up to two seconds later if [`Fault::Order`] strikes.
    pub(super) fn wake(&mut self, shard: usize) {
        let max_us = if self.strikes(Fault::Order) { 2_000_000 } else { 40 };
        let pause_us = self.faults.skewed(1, max_us);
        self.wake_at(shard, self.agenda.now_us() + pause_us);
    }

    pub(super) fn wake_at(&mut self, shard: usize, at_us: u64) {
        if shard < self.mailboxes.len() && advance(&mut self.turns, shard, at_us) {
            self.agenda.add(at_us, Scheduled::Turn { shard });
        }
    }

    pub(super) fn latency_us(&mut self) -> u64 {
        self.faults.skewed(20, 50_000)
    }

    pub(super) fn write(&mut self, line: Line, input: Input) {
        let latency_us = self.latency_us();
        if !self.net.is_cut(line) {
            self.net.write(line, input, latency_us, &mut self.agenda);
        }
    }

    pub(super) fn schedule_read(&mut self, line: Line) {
        let latency_us = self.latency_us();
        self.net.schedule_read(line, latency_us, &mut self.agenda);
    }

    /// The connections that clients believe to be open.
    pub(super) fn held_by_clients(&self) -> Vec<Line> {
        (0..self.net.conns.len())
            .filter(|line| self.net.conns[*line].held)
            .collect()
    }

    /// Tells the relay that a connection has broken.
    pub(crate) fn reset(&mut self, line: Line) {
        let phase = std::mem::replace(&mut self.net.conns[line].phase, super::net::Phase::Gone);
        if matches!(phase, super::net::Phase::Open) {
            self.net.closed.push_back(line);
            self.wake(self.net.conns[line].shard);
        }
    }

    /// Breaks a connection. The client can still read a random prefix of the bytes in its socket, and learns of the
    /// break later.
    pub(crate) fn sever(&mut self, line: Line) {
        self.note("cut: connection", line, &[]);
        let bytes_kept = self.faults.below(self.net.unread(line) + 1);
        self.net.cut(line, bytes_kept);
        self.after(10, 10_000_000, Scheduled::ClientSeesReset(line));
    }
}

/// Brings the due time of a shard or client forward to `at_us`. Returns `false` if it was due by then anyway.
fn advance(due: &mut BTreeMap<usize, u64>, of: usize, at_us: u64) -> bool {
    let due_us = due.entry(of).or_insert(u64::MAX);
    let is_earlier = at_us < *due_us;
    if is_earlier {
        *due_us = at_us;
    }
    is_earlier
}
