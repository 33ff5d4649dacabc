//! One process of a node: its runtime, its clocks, and the mailboxes of its shards.

use super::io::{At, Event, Io};
use super::links::Route;
use super::server::Reply;
use crate::database;
use crate::harness::{EPOCH_MS, Line};
use crate::rng::Rng;
use bytes::Bytes;
use drover_backends::scylla::simulated::{self, Columns, Environment, Request, Response};
use drover_backends::scylla::{Node, NodeOptions, NodeState, Options, Scylla};
use drover_engine::core::{Answer, Caller, Destination, Migration, RequestId, RpcError};
use drover_engine::{MonoTime, WallTime};
use drover_engine::{Now, Opening, Protocol};
use drover_storage::Generation;
use drover_storage::cluster::{Host, Map, NodeId, SLOTS, SlotSet, Survey, Tenure, View};
use scylla::errors::ExecutionError;
use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, mpsc};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

/// The callback that tells the membership that every shard has stopped using the slots that a new view takes away. The
/// shards share it, and the last one to finish calls it.
pub(super) type Settled = Rc<Box<dyn FnOnce() + Send>>;

/// A query for the node's load that not all shards have answered yet. Each shard adds the slots that it has in use to
/// `so_far`, and the last one calls `done`.
pub(super) struct PendingSurvey {
    pub(super) so_far: Cell<Survey>,
    pub(super) done: Box<dyn FnOnce(Survey) + Send>,
}

/// What waits in a shard's mailbox.
pub(super) enum Input {
    View(Arc<View>, Settled),
    Renew(u64),
    Survey(Rc<PendingSurvey>),
    Opened(Line, Opening),
    Arrived(Line, Box<Migration>),
    Joined(Line, Destination, Bytes),
    Orphaned(Line),
    Written(Line),
    RpcReceived(Protocol, Caller, Destination, Bytes),
    Replied(RequestId, Result<Bytes, RpcError>),
    Stored(RequestId, Answer),
    Event(drover_engine::Event),
}

/// A request or report from a process's store and membership tasks to the simulation's event loop.
pub(super) enum Output {
    Request(Request, Reply),
    Opened(Arc<Scylla>, Arc<Node>),
    Publish(Arc<View>, Box<dyn FnOnce() + Send>),
    Renew(u64),
    Survey(Box<dyn FnOnce(Survey) + Send>),
    Calls(Box<dyn FnOnce(SlotSet) + Send>),
    Stored(usize, RequestId, Answer),
    Exited(String),
}

/// A process's clocks, its reachable peers and its randomness. The event loop updates the first two each time before it
/// runs the process.
struct Surroundings {
    now: Now,
    reachable: Vec<NodeId>,
    rng: Rng,
}

/// Connects a process's real code to the simulation. It implements the store's [`Environment`] and the membership's
/// [`Host`].
struct Boundary {
    surroundings: Mutex<Surroundings>,
    /// How many coordinators (database nodes that take requests) the process can use: one or three. With three, the
    /// store may send a copy of a slow request to a second coordinator, and the copy may arrive first. With one, that
    /// cannot happen.
    coordinators: usize,
    outputs: mpsc::Sender<Output>,
}

impl Boundary {
    fn surroundings(&self) -> MutexGuard<'_, Surroundings> {
        self.surroundings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn output(&self, output: Output) {
        drop(self.outputs.send(output));
    }
}

impl Environment for Boundary {
    fn boot_ms(&self) -> u64 {
        self.surroundings().now.mono.as_ms()
    }

    fn wall_us(&self) -> i64 {
        self.surroundings().now.wall.as_ms() as i64 * 1_000
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(self.surroundings().rng.bytes())
    }

    fn columns(&self, statement: usize) -> &Columns {
        database::columns(statement)
    }

    fn token(&self, statement: usize, values: Bytes) -> i64 {
        database::token(statement, values)
    }

    fn coordinators(&self) -> usize {
        self.coordinators
    }

    fn send(
        &self,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, ExecutionError>> + Send>> {
        let (reply, response) = oneshot::channel();
        self.output(Output::Request(request, reply));
        Box::pin(async move {
            match response.await {
                Ok(response) => response,
                Err(_) => std::future::pending().await,
            }
        })
    }
}

impl Host for Boundary {
    fn publish(&self, view: Arc<View>, settled: Box<dyn FnOnce() + Send>) {
        self.output(Output::Publish(view, settled));
    }

    fn renew(&self, until_boot_ms: u64) {
        self.output(Output::Renew(until_boot_ms));
    }

    fn survey(&self, done: Box<dyn FnOnce(Survey) + Send>) {
        self.output(Output::Survey(done));
    }

    fn reaches(&self, node: NodeId) -> bool {
        self.surroundings().reachable.contains(&node)
    }

    fn realtime_slots(&self, done: Box<dyn FnOnce(SlotSet) + Send>) {
        self.output(Output::Calls(done));
    }
}

/// The state that the real transport would keep for a shard, outside its engine.
pub(super) struct ShardState {
    pub(super) mailbox: VecDeque<Input>,
    pub(super) routes: Vec<Route>,
    pub(super) view: Arc<View>,
    pub(super) lease_until_ms: u64,
    pub(super) is_lapsed: bool,
    /// The callbacks of the views that this shard has received, until it has stopped using the slots they take away.
    pub(super) unsettled: Vec<Settled>,
    pub(super) hung_until_ms: u64,
}

pub(super) struct Process {
    pub(super) machine: usize,
    /// The process's runtime, or `None` once the process is dead.
    pub(super) runtime: Option<Runtime>,
    /// How far the runtime's clock has come.
    runtime_ms: u64,
    boundary: Arc<Boundary>,
    outputs: mpsc::Receiver<Output>,
    pub(super) store: Option<(Arc<Scylla>, Arc<Node>)>,
    /// Dropping this sender stands for SIGTERM.
    pub(super) terminate: Option<oneshot::Sender<()>>,
    /// The view that the process published last.
    pub(super) view: Arc<View>,
    pub(super) shards: Vec<ShardState>,
    /// The simulated time minus the process's monotonic clock. It begins as the process's start time, and grows by the
    /// length of each freeze of its clocks.
    pub(super) origin_ms: u64,
    /// When the process runs next.
    pub(super) due_ms: u64,
    pub(super) paused_until_ms: u64,
    /// The period in which the process's links to other nodes are down, because it is paused or dead.
    pub(super) unlinked: Range<u64>,
}

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Installs a panic hook that sets `HAS_PANICKED`, and clears that flag. tokio catches the panics of its tasks, so they
/// would otherwise go unnoticed.
fn watch_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let earlier = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            earlier(info);
        }));
    });
    HAS_PANICKED.set(false);
}

impl Process {
    /// The node's state, or `None` until its store is open.
    pub(super) fn state(&self) -> Option<NodeState> {
        self.store.as_ref().map(|(_, node)| node.state())
    }

    pub(super) fn sender(&self) -> mpsc::Sender<Output> {
        self.boundary.outputs.clone()
    }

    pub(super) fn next_output(&self) -> Option<Output> {
        self.outputs.try_recv().ok()
    }

    pub(super) fn observe(&self, now: Now, reachable: Vec<NodeId>) {
        let mut surroundings = self.boundary.surroundings();
        surroundings.now = now;
        surroundings.reachable = reachable;
    }

    /// Moves the runtime's clock to `mono_ms`, and runs its tasks until all of them are waiting. The clock jumps to one
    /// millisecond before that time, and the rest is a sleep. With a paused clock, tokio ends a sleep only when no task
    /// can run, so all tasks are waiting by then.
    pub(super) fn run_tasks(&mut self, mono_ms: u64) {
        let jump_ms = mono_ms.saturating_sub(self.runtime_ms + 1);
        self.runtime_ms += jump_ms + 1;

        watch_panics();
        self.runtime.as_ref().expect("a running process").block_on(async {
            if jump_ms > 0 {
                tokio::time::advance(Duration::from_millis(jump_ms)).await;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        });
        assert!(!HAS_PANICKED.get(), "a task of the store has panicked");
    }
}

/// The main task of a simulated process. It opens the store, joins the cluster, waits for `terminated`, and then drains
/// and leaves. Returns the reason for the exit.
async fn life(
    boundary: Arc<Boundary>,
    options: Options,
    node: NodeOptions,
    terminated: oneshot::Receiver<()>,
) -> String {
    let (store, node) = match simulated::open_node(options, node).await {
        Ok(opened) => opened,
        Err(error) => return error.to_string(),
    };
    boundary.output(Output::Opened(Arc::new(store), node.clone()));
    if let Err(error) = node.join(boundary).await {
        return error.to_string();
    }

    let _ = terminated.await;
    node.drain().await;
    node.leave().await;
    "it was stopped".into()
}

/// The view of a node that has not joined.
fn first_view() -> Arc<View> {
    let free = Tenure {
        node: None,
        generation: Generation::FIRST,
    };
    Arc::new(View {
        me: NodeId(0),
        map: Arc::new(Map {
            version: 0,
            members: Vec::new(),
            slots: Box::new([free; SLOTS]),
        }),
        stopped: SlotSet::default(),
        has_clients: true,
    })
}

impl Io {
    /// Starts a new process on this machine.
    pub(super) fn start(&mut self, machine: usize) {
        let process = self.processes.len();
        let (sender, outputs) = mpsc::channel();
        let view = first_view();
        self.note(process, || {
            format!("process {process} starts on machine {machine}")
        });

        // The store can copy a slow request to a second coordinator (database node) only if it has several, so both
        // cases are covered.
        let coordinators = if process.is_multiple_of(2) { 1 } else { 3 };
        let boundary = Arc::new(Boundary {
            surroundings: Mutex::new(Surroundings {
                now: Now {
                    mono: MonoTime::ZERO,
                    wall: WallTime::ZERO,
                },
                reachable: Vec::new(),
                rng: Rng::new(self.plan.seed.seed, &format!("process {process}")),
            }),
            coordinators,
            outputs: sender,
        });

        let mut options = simulated::options(boundary.clone());
        options.timeout = Duration::from_millis(self.faults.between(1_000, 5_000));
        options.bucket_records = self.faults.skewed(4, 1_000) as usize;
        // Half of the processes get their machine's identity, as if they had kept the previous process's data folder.
        // Such a node can fence its predecessor at once, without waiting for that one's lease to run out.
        options.identity = self.faults.chance(0.5).then_some(machine as i64);
        let mut node = NodeOptions::default();
        node.address = Some(([192, 0, 2, machine as u8], 7800).into());
        node.lease = Duration::from_millis(self.lease_ms);
        node.set_policy(self.policy(machine));

        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime");
        let (terminate, terminated) = oneshot::channel();
        let inside = boundary.clone();
        runtime.spawn(async move {
            let reason = life(inside.clone(), options, node, terminated).await;
            inside.output(Output::Exited(reason));
        });

        // Until the node has joined, its shards have no lease, and no published view waits for them to settle.
        let shard = |_| ShardState {
            mailbox: VecDeque::new(),
            routes: Vec::new(),
            view: view.clone(),
            lease_until_ms: 0,
            is_lapsed: true,
            unsettled: Vec::new(),
            hung_until_ms: 0,
        };
        let never = 0..0;
        self.processes.push(Process {
            machine,
            runtime: Some(runtime),
            runtime_ms: 0,
            boundary,
            outputs,
            store: None,
            terminate: Some(terminate),
            shards: (0..self.plan.shards).map(shard).collect(),
            view,
            origin_ms: self.now_ms,
            due_ms: u64::MAX,
            paused_until_ms: 0,
            unlinked: never,
        });
        self.wake_soon(process);
    }

    /// Ends a process. Its requests may still reach the database, and its machine starts another.
    pub(super) fn kill(&mut self, process: usize) {
        self.note(process, || format!("process {process} ends"));
        let dead = &mut self.processes[process];
        dead.runtime = None;
        dead.store = None;
        dead.shards.clear();
        // A dead process stays in `processes`, so its receiver is replaced to free the outputs that wait in it, which
        // can hold on to its store and node.
        dead.outputs = mpsc::channel().1;
        let machine = dead.machine;

        self.fall_silent(process, u64::MAX);
        for line in self.open.clone() {
            let conn = &self.conns[line];
            if conn.accepted.0 == process {
                if conn.owner.is_none_or(|owner| owner == process) {
                    self.open.remove(&line);
                }
                self.disconnect(line);
            }
        }

        let pause_ms = self.faults.skewed(100, 3 * self.lease_ms);
        self.after(pause_ms, Event::Start(machine));
    }

    /// Notes that the process sends nothing until `until_ms`. Its links to other nodes end if the silence lasts longer
    /// than half a lease, which is when the real transport times out a link.
    pub(super) fn fall_silent(&mut self, process: usize, until_ms: u64) {
        let unlinked = self.now_ms + self.lease_ms / 2..until_ms;
        if !unlinked.is_empty() {
            self.processes[process].unlinked = unlinked;
            self.after(self.lease_ms / 2, Event::Silence(process));
        }
    }

    pub(super) fn running(&self) -> Vec<usize> {
        Vec::from_iter((0..self.processes.len()).filter(|it| self.processes[*it].runtime.is_some()))
    }

    /// What the process reads off its clocks.
    pub(super) fn now(&self, process: usize) -> Now {
        let process = &self.processes[process];
        Now {
            mono: MonoTime::from_ms(self.now_ms.saturating_sub(process.origin_ms)),
            wall: WallTime::from_ms(
                (EPOCH_MS + self.now_ms).saturating_add_signed(self.wall_offsets_ms[process.machine]),
            ),
        }
    }

    /// Schedules the process to run in `ms` milliseconds, or when its pause ends if that is later. Does nothing if it
    /// is dead or due to run earlier.
    pub(super) fn wake(&mut self, process: usize, ms: u64) {
        let state = &mut self.processes[process];
        let at_ms = (self.now_ms + ms.max(1)).max(state.paused_until_ms);
        if at_ms < state.due_ms && state.runtime.is_some() {
            state.due_ms = at_ms;
            self.after(at_ms - self.now_ms, Event::Run(process));
        }
    }

    /// Schedules the process to run in the next millisecond, which is the earliest possible, or when its pause ends.
    pub(super) fn wake_soon(&mut self, process: usize) {
        self.wake(process, 1);
    }

    pub(super) fn shard(&mut self, at: At) -> &mut ShardState {
        &mut self.processes[at.0].shards[at.1]
    }

    /// Whether the shard's event loop is running: the shard does not hang, and its process is neither paused nor dead.
    pub(super) fn is_turning(&self, at: At) -> bool {
        let process = &self.processes[at.0];
        let shard = process.shards.get(at.1);
        shard.is_some_and(|shard| self.now_ms >= shard.hung_until_ms.max(process.paused_until_ms))
    }

    /// Puts an input into a shard's mailbox. The input is lost if the process is dead.
    pub(super) fn post(&mut self, at: At, input: Input) {
        if let Some(shard) = self.processes[at.0].shards.get_mut(at.1) {
            shard.mailbox.push_back(input);
            self.wake_soon(at.0);
        }
    }
}
