//! The part of the cluster simulation outside the engines: the event queue, the trace, and the clients' connections.

use super::deletions::Deletions;
use super::links::Links;
use super::partitions::Partitions;
use super::process::{Input, Process};
use super::progress::Progress;
use super::server::{InFlight, Reply, Server};
use super::trials::Trial;
use crate::coverage::Coverage;
use crate::harness::{Line, Summary, Violation};
use crate::log::hex;
use crate::plan::Plan;
use crate::rng::Rng;
use crate::trace::{Text, Trace};
use bytes::Bytes;
use drover_backends::scylla::NodeState;
use drover_backends::scylla::simulated::Response;
use drover_engine::{Opening, Protocol};
use scylla::errors::ExecutionError;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

/// The address of a shard: the index of its process in `Io::processes`, and its index within that process. A restarted
/// node is a new process with a new index.
pub(super) type At = (usize, usize);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Without faults, the nodes join and the workspaces are founded.
    #[default]
    Setup,
    Faulty,
    /// No new fault strikes, and every client must be served.
    Healed,
    /// All nodes were killed and start again. Clients write no more, and read everything.
    Audit,
}

pub(super) enum Event {
    /// A new process starts on the machine with this index.
    Start(usize),
    Run(usize),
    /// A request reaches the database.
    Arrives(InFlight),
    /// The database's answer reaches a process.
    Answered(usize, Reply, Result<Response, ExecutionError>),
    Delivered(Line, Delivery),
    Acts(usize),
    CallExpires(u64),
    /// The process with this index has been paused or dead for half a lease, so its links to the other nodes end.
    Silence(usize),
    /// It is time for the periodic check that every realm is served in time (`Io::check_progress`).
    Check,
    Strike,
}

/// What reaches a client's socket, in order.
pub(super) enum Delivery {
    Message(Bytes),
    /// A marker that `watch_written` queues behind the connection's messages. When it arrives, the engine is told that
    /// they have been written.
    Written,
    End,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Client {
    pub(super) workload: usize,
    /// The client's number within its workload.
    pub(super) number: usize,
    line: Option<Line>,
    /// The client gives up its connection after this much silence.
    timeout_ms: u64,
    heard_ms: u64,
}

impl Client {
    pub(super) fn new(workload: usize, number: usize) -> Self {
        Self {
            workload,
            number,
            ..Self::default()
        }
    }
}

pub(super) struct Conn {
    client: usize,
    pub(super) protocol: Protocol,
    /// The shard that holds the client's socket, on the node that accepted the connection.
    pub(super) accepted: At,
    /// The shard whose engine holds the connection's session. It is `None` while the session moves to another shard or
    /// node, and after the connection has ended.
    pub(super) holder: Option<At>,
    /// Set from the engine's request to forward the connection, even before an `owner` is found, until it is orphaned.
    pub(super) is_forwarded: bool,
    /// The process that the connection was forwarded to.
    pub(super) owner: Option<usize>,
    pub(super) is_paused: bool,
    pub(super) unread: VecDeque<Bytes>,
    /// Whether the client has closed the connection.
    pub(super) has_left: bool,
    /// When the connection's last scheduled delivery arrives.
    delivered_ms: u64,
}

pub(super) struct Io {
    pub(super) plan: Plan,
    pub(super) lease_ms: u64,
    pub(super) now_ms: u64,
    pub(super) phase: Phase,
    /// The source of the clients' random choices. Faults draw from `faults` instead.
    pub(super) rng: Rng,
    pub(super) faults: Rng,
    pub(super) coverage: Coverage,
    pub(super) violation: Option<Violation>,
    /// How wrong each machine's wall clock is.
    pub(super) wall_offsets_ms: Vec<i64>,
    /// The periods, in milliseconds, in which a node may give outdated answers from memory. Each begins when a frozen
    /// node resumes: its clocks stood still, so it believes for up to one more lease that it owns its slots.
    pub(super) stale: Vec<Range<u64>>,
    pub(super) processes: Vec<Process>,
    pub(super) server: Server,
    pub(super) links: Links,
    pub(super) progress: Progress,
    pub(super) trial: Trial,
    pub(super) deletions: Deletions,
    pub(super) partitions: Partitions,
    pub(super) conns: Vec<Conn>,
    /// The connections that no relay has ended yet. One that its client has closed stays here until a relay notices.
    pub(super) open: BTreeSet<Line>,
    pub(super) clients: Vec<Client>,
    /// The index of the current client: the one that is now acting or receiving, and to which `connect`, `send` and
    /// `hang_up` apply.
    current_client: usize,
    /// The scheduled events, by time and then in the order in which they were added.
    events: BTreeMap<(u64, u64), Event>,
    events_added: u64,
    trace: Trace,
}

impl Io {
    pub(super) fn new(plan: Plan, saboteur: Option<&str>, text: Text) -> Self {
        let mut faults = Rng::new(plan.seed.seed, "faults");
        // The shape of the cluster is drawn from `faults`, since `rng` is for the clients. Leases are short, so that
        // many of them run out within the faulty phase.
        let lease_ms = 2_000 * faults.between(1, 2);
        let machines = faults.between(2, 4) as usize;
        Self {
            lease_ms,
            now_ms: 0,
            phase: Phase::Setup,
            rng: Rng::new(plan.seed.seed, "scenario"),
            coverage: Coverage::default(),
            violation: None,
            wall_offsets_ms: vec![0; machines],
            // No frozen node has resumed yet, so none gives outdated answers.
            stale: Vec::new(),
            processes: Vec::new(),
            server: Server::new(saboteur),
            links: Links::default(),
            progress: Progress::default(),
            trial: Trial::default(),
            deletions: Deletions::default(),
            partitions: Partitions::default(),
            conns: Vec::new(),
            open: BTreeSet::new(),
            clients: Vec::new(),
            current_client: 0,
            events: BTreeMap::new(),
            events_added: 0,
            trace: Trace::new(text),
            faults,
            plan,
        }
    }

    pub(super) fn into_summary(self) -> Summary {
        Summary {
            happened: self.events_added,
            coverage: self.coverage,
            hash: self.trace.hash(),
            violation: self.violation,
            lines: self.trace.into_lines(),
        }
    }

    pub(super) fn after(&mut self, ms: u64, event: Event) {
        self.events_added += 1;
        self.events.insert((self.now_ms + ms, self.events_added), event);
    }

    /// Advances the time to the next event, and returns that event. If none is due by `end_ms`, or a rule has been
    /// broken, advances to `end_ms` and returns `None`.
    pub(super) fn next_event(&mut self, end_ms: u64) -> Option<Event> {
        let next = self
            .events
            .first_entry()
            .filter(|next| next.key().0 <= end_ms && self.violation.is_none());
        self.now_ms = next.as_ref().map_or(end_ms, |next| next.key().0);
        Some(next?.remove())
    }

    pub(super) fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.note(0, || format!("phase {phase:?}"));
    }

    /// Adds a line to the run's trace. Only the current time and `number` go into the trace's hash; `text` does not.
    pub(super) fn note(&mut self, number: usize, text: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.trace
                .note(self.now_ms * 1_000, &number.to_le_bytes(), |line| {
                    *line += &text()
                });
        }
    }

    /// Ends the run with a broken rule.
    pub(super) fn fail(&mut self, rule: &'static str, what: String) {
        self.violation.get_or_insert(Violation { rule, what });
    }

    /// Ends the run unless the rule `holds`.
    pub(super) fn require(&mut self, holds: bool, rule: &'static str, what: impl FnOnce() -> String) {
        if !holds {
            self.fail(rule, what());
        }
    }

    /// Whether a node may now be giving outdated answers, because it has just resumed after a freeze of its clocks.
    /// Such a node cannot tell that its lease has run out, so the checks excuse these answers.
    pub(super) fn may_be_stale(&self) -> bool {
        self.stale.iter().any(|window| window.contains(&self.now_ms))
    }

    /// Schedules the client's next action, and ends its connection if that has been silent for too long.
    pub(super) fn begin_action(&mut self, client: usize) -> Client {
        self.current_client = client;
        let pause_ms_max = if self.phase == Phase::Faulty { 2_000 } else { 500 };
        let pause_ms = self.rng.skewed(30, pause_ms_max);
        self.after(pause_ms, Event::Acts(client));

        let Client {
            heard_ms, timeout_ms, ..
        } = self.clients[client];
        if self.now_ms > heard_ms + timeout_ms {
            self.hang_up();
        }
        self.clients[client]
    }

    /// The current client's connection, if it has one.
    pub(super) fn current_line(&self) -> Option<Line> {
        self.clients[self.current_client].line
    }

    pub(super) fn is_connected(&self) -> bool {
        self.current_line().is_some()
    }

    /// Connects the current client to a random node, usually one that is ready. Returns `false` if there is no such
    /// node.
    pub(super) fn connect(&mut self, protocol: Protocol, opening: Opening) -> bool {
        let mut nodes = self.running();
        let must_be_ready = self.rng.chance(0.9);
        nodes.retain(|it| {
            self.processes[*it]
                .state()
                .is_some_and(|state| state == NodeState::Live || !must_be_ready)
        });
        let Some(&process) = self.rng.pick(&nodes) else {
            return false;
        };

        let client = self.current_client;
        let line = self.conns.len();
        let at = (process, self.rng.below(self.plan.shards));
        self.conns.push(Conn {
            client,
            protocol,
            accepted: at,
            // No engine holds the session until the shard handles `Input::Opened`, and only a forwarded connection has
            // an `owner`.
            holder: None,
            is_forwarded: false,
            owner: None,
            is_paused: false,
            unread: VecDeque::new(),
            has_left: false,
            delivered_ms: 0,
        });
        self.open.insert(line);

        // The client hangs up once it has heard nothing for its timeout. A fault can last four leases, so while faults
        // strike, some clients wait long enough to outlast it.
        let timeout_ms_max = if self.phase == Phase::Faulty {
            5 * self.lease_ms
        } else {
            4_000
        };
        let timeout_ms = self.rng.between(1_000, timeout_ms_max);
        let state = &mut self.clients[client];
        state.line = Some(line);
        state.heard_ms = self.now_ms;
        state.timeout_ms = timeout_ms;

        self.note(line, || {
            format!("client {client} opens connection {line} to {at:?}, {protocol:?}")
        });
        self.post(at, Input::Opened(line, opening));
        true
    }

    /// The current client sends a message, if it is connected.
    pub(super) fn send(&mut self, message: impl Into<Bytes>) {
        if let Some(line) = self.current_line() {
            let message = message.into();
            self.trace.hash_bytes(&message);
            self.note(line, || {
                format!("sent on connection {line}: {}", hex(&message, 48))
            });
            self.conns[line].unread.push_back(message);
            self.wake_holder(line);
        }
    }

    /// The current client closes its connection. What it has sent may still arrive.
    pub(super) fn hang_up(&mut self) {
        if let Some(line) = self.current_line() {
            self.disconnect(line);
            self.conns[line].has_left = true;
            self.wake_holder(line);
        }
    }

    fn wake_holder(&mut self, line: Line) {
        if let Some((process, _)) = self.conns[line].holder {
            let latency_ms = self.faults.skewed(1, 8);
            self.wake(process, latency_ms);
        }
    }

    /// Whether the client still has this connection: it has neither hung up nor learned that the connection has ended.
    pub(super) fn is_held(&self, line: Line) -> bool {
        self.clients[self.conns[line].client].line == Some(line)
    }

    /// The client learns that its connection has ended.
    pub(super) fn disconnect(&mut self, line: Line) {
        if self.is_held(line) {
            self.note(line, || format!("connection {line} has ended"));
            self.clients[self.conns[line].client].line = None;
        }
    }

    /// Schedules a delivery after a random latency, but never before the connection's earlier ones.
    pub(super) fn deliver(&mut self, line: Line, delivery: Delivery) {
        let at_ms = self.conns[line]
            .delivered_ms
            .max(self.now_ms + self.faults.skewed(1, 8));
        self.conns[line].delivered_ms = at_ms;
        self.after(at_ms - self.now_ms, Event::Delivered(line, delivery));
    }

    /// Traces a message that arrives on `line`, makes its recipient the current client, and returns that client.
    /// Returns `None` if the client has given up the connection.
    pub(super) fn receive(&mut self, line: Line, message: &[u8]) -> Option<Client> {
        if !self.is_held(line) {
            return None;
        }

        self.current_client = self.conns[line].client;
        self.trace.hash_bytes(message);
        self.note(line, || {
            format!("received on connection {line}: {}", hex(message, 48))
        });
        self.clients[self.current_client].heard_ms = self.now_ms;
        Some(self.clients[self.current_client])
    }

    pub(super) fn report_written(&mut self, line: Line) {
        if let Some(at) = self.conns[line].holder
            && self.is_held(line)
        {
            self.post(at, Input::Written(line));
        }
    }
}
