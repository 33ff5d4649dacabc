//! A node's membership of the cluster that shares a keyspace. The database is the only coordinator.
//!
//! The *map* says who the members are and who owns each slot; every change is one conditional write on its version. Each
//! node also has a row of its own, which it renews with a *beat* every eighth of its lease. It serves for three quarters
//! of a lease after it sent a successful beat, and has *lapsed* after that. Whoever sees a row unchanged for its whole
//! lease *fences* it, which is final, and only then gives that node's slots to others. Otherwise only its owner moves a slot.
//!
//! A node stops beating if one of its shards hangs, and fences another only while its own beats succeed. A fenced process
//! drops everything, and joins under a new id.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `options` | a node's settings, and which must agree |
//! | `map`, `rows` | what is stored, and the requests that read and change it |
//! | `policy` | the settings by which an owner decides, and their comparison |
//! | `beats`, `report` | the node's own row, and what it says there about its links and its policy |
//! | `steering` | the loop that joins, fences, takes, hands over and leaves |
//! | `detector` | when another node counts as dead |
//! | `reach`, `standing` | which members reach each other; whether this node should own slots |
//! | `placement` | shares by weight, and which slots move where |
//! | `version` | raising the keyspace's version once every member knows the new one |
//! | `admin` | listing, draining and balancing, for an operator's commands |
//! | `offline` | raising the floors and moving the home, while every node is stopped |
//! | `witness` | recording what the node has seen of the database |
//! | `metrics` | counters and gauges |

pub(super) mod admin;
mod beats;
mod detector;
mod map;
mod metrics;
pub(super) mod offline;
pub(crate) mod options;
mod placement;
mod policy;
mod reach;
mod report;
mod rows;
mod standing;
mod steering;
pub(super) mod version;
mod witness;

pub use admin::{AdminError, NodeInfo};
pub use options::NodeOptions;
pub use policy::Policy;

use self::beats::Beats;
use self::metrics::Metrics;
use self::report::Report;
use self::steering::{Steering, Stop};
use super::connection::{Bound, Cql, RETRY_EVERY, maintenance};
use super::error::{ConnectError, Result};
use super::tables::origin::Origin;
use arc_swap::ArcSwap;
use drover_common::process::threads::needed_task;
use drover_common::prometheus::Page;
use drover_storage::StoreError;
use drover_storage::cluster::{Host, Membership, NodeId, SlotSet, Survey, View};
use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

/// How long [`Node::drain`] may take.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a node that leaves waits for its last writes. Any that end later find it fenced.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node that leaves tries to remove itself from the map. If it cannot, others do that after its lease.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node is doing. Only a live node should be sent new clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeState {
    /// The node has not been a member yet, or a member that is set to refuse writes still owns slots and would refuse
    /// those of this node's clients.
    Joining,
    /// The node is a member with a valid lease.
    Live,
    /// The node's lease has run out, or it was fenced and is joining again.
    Lapsed,
    /// The node gives up its slots and clients, or has done so.
    Draining,
    /// The node has left, or cannot join.
    Left,
    /// The node lacks links with the other members, and gives up its slots until it has them again.
    CutOff,
}

/// What the program has asked the node to do. The request only moves forward, from `Serve` through `Drain` to `Leave`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    Serve,
    Drain,
    Leave,
}

/// The membership's state, which its task publishes and the methods of [`Node`] read or wait for.
#[derive(Clone, Default)]
struct Progress {
    /// Where the keyspace's sequence numbers start, and the state of any import. `None` until the node has found that
    /// no running member's address or settings keep it from joining.
    origin: Option<Origin>,
    has_joined: bool,
    /// The version of the latest map in which every member had exactly its share of the slots.
    even_version: Option<u64>,
    /// Whether the map lists the node as draining. The flag is kept if the node is fenced and joins again.
    is_draining: bool,
    /// Whether the node has been outside the [core](reach), the set of members that all have links to each other, for a
    /// whole lease. The flag is kept if the node is fenced and joins again.
    is_cut_off: bool,
    /// Whether this node accepts writes while another member, which is read-only, still owns slots. That member would
    /// refuse the writes of this node's clients, so this node reports `Joining` until the slots have moved.
    awaits_slots: bool,
    /// How many settings of this node's `Policy` have a different value on some other member.
    settings_differing: usize,
    /// Whether [`Node::drain`] should return, because nothing is left to hand over or its time is up.
    has_drained: bool,
    /// Why the node's task has ended.
    end: Option<ConnectError>,
}

/// This process as a node of a cluster, from [`Scylla::open_node`](super::Scylla::open_node). The work is done on the
/// store's thread, so the async methods run on any executor.
pub struct Node {
    cql: Arc<Cql>,
    options: NodeOptions,
    /// The rules and limits that this node applies to clients, which each beat stores for the other members to compare.
    /// It is that of `options` until `set_policy` replaces it.
    policy: ArcSwap<Policy>,
    host: OnceLock<Arc<dyn Host>>,
    request: watch::Sender<Request>,
    progress: watch::Sender<Progress>,
    /// The node id that was last passed to [`Membership::removed`]. If it is the current id, the node treats itself as
    /// fenced.
    removed: watch::Sender<Option<NodeId>>,
    metrics: Metrics,
}

impl Node {
    /// Starts the node's task, and returns once the node has found that it conflicts with no running member. If the
    /// store has no `Host`, nobody will call [`Self::join`], so this joins too.
    pub(super) async fn start(
        cql: Arc<Cql>,
        options: NodeOptions,
    ) -> Result<(Arc<Self>, Origin), ConnectError> {
        let node = Arc::new(Self {
            cql,
            policy: ArcSwap::from_pointee(options.policy.clone()),
            options,
            host: OnceLock::new(),
            request: watch::Sender::new(Request::Serve),
            progress: watch::Sender::default(),
            removed: watch::Sender::default(),
            metrics: Metrics::default(),
        });

        let task = Task(node.clone());
        tokio::spawn(needed_task("membership", async move { task.run().await }));

        if !node.cql.has_host {
            node.join(Arc::new(NoHost)).await?;
        }
        let origin = node.until(|progress| progress.origin).await?;
        Ok((node, origin))
    }

    /// Joins the cluster. `host` stands for the node's shards, and this returns once they have been told which slots
    /// they serve and until when. Call it once.
    ///
    /// # Errors
    /// As [`Scylla::open_node`](super::Scylla::open_node), whose checks are repeated.
    pub async fn join(&self, host: Arc<dyn Host>) -> Result<(), ConnectError> {
        self.host.get_or_init(|| host);
        self.refresh();
        self.until(|progress| progress.has_joined.then_some(())).await
    }

    /// Hands over the slots that other members can take, for at most 7 s, and closes the client connections if no slot
    /// is left. The shards must still be running. If no other member can take slots, this node goes on serving, and
    /// returns once no other member is handing slots over to it.
    pub async fn drain(&self) {
        self.ask(Request::Drain);
        if self.cql.has_lease() {
            let _ = self.until(|progress| progress.has_drained.then_some(())).await;
        }
    }

    /// Stops serving and leaves the cluster, within a few seconds. Its remaining slots go to the other members, or are
    /// free for the next start. Dropping the store does this too.
    pub async fn leave(&self) {
        self.ask(Request::Leave);
        let _ = self.until(|_| None::<()>).await;
    }

    /// What the node is doing.
    pub fn state(&self) -> NodeState {
        let progress = self.progress.borrow().clone();
        if progress.end.is_some() {
            NodeState::Left
        } else if progress.is_draining || self.request() > Request::Serve {
            NodeState::Draining
        } else if !progress.has_joined {
            NodeState::Joining
        } else if !self.cql.has_lease() {
            NodeState::Lapsed
        } else if progress.is_cut_off {
            NodeState::CutOff
        } else if progress.awaits_slots {
            NodeState::Joining
        } else {
            NodeState::Live
        }
    }

    /// The view of the cluster (its map, and the slots that this node serves) that the shards were given last. `None`
    /// before the node has joined.
    pub fn view(&self) -> Option<Arc<View>> {
        self.cql.view()
    }

    pub(super) fn add_metrics(&self, page: &mut Page) {
        let view = self.view();
        let is_lapsed = !self.cql.has_lease();
        let progress = self.progress.borrow().clone();
        self.metrics.add_to(page, view.as_deref(), is_lapsed, &progress);
    }

    fn has_link(&self, node: NodeId) -> bool {
        self.host.get().is_some_and(|host| host.reaches(node))
    }

    /// The other members that this node has a link to, in the map's order. The list is empty until the node has joined
    /// under the id `me`. A node that joins again has a new id, while its view still has the old one.
    fn links(&self, me: NodeId) -> Vec<NodeId> {
        let view = self.view().filter(|view| view.me == me);
        let ids = view.iter().flat_map(|view| &view.map.members).map(|it| it.id);
        ids.filter(|id| *id != me && self.has_link(*id)).collect()
    }

    /// The value of the column `settings` in the row of `me`: the hashes of the settings on which all members must
    /// agree, followed by the node's [`Report`].
    fn settings(&self, me: NodeId) -> String {
        let policy = self.policy.load();
        let is_cut_off = self.progress.borrow().is_cut_off;
        let report = Report {
            links: self.links(me),
            weight: self.options.weight,
            is_read_only: policy.is_read_only,
            is_cut_off,
            enforced: policy.enforced(),
            limits: policy.limits(),
        };
        self.options.fingerprints(me) + &report.encode()
    }

    fn request(&self) -> Request {
        *self.request.borrow()
    }

    fn ask(&self, request: Request) {
        self.request.send_modify(|old| *old = request.max(*old));
        self.refresh();
    }

    async fn until_asked(&self, request: Request) {
        let _ = self.request.subscribe().wait_for(|now| *now >= request).await;
    }

    async fn until_removed(&self, me: NodeId) {
        let _ = self.removed.subscribe().wait_for(|id| *id == Some(me)).await;
    }

    /// Waits until `find` has a result. Fails once the node's background `Task` has ended.
    async fn until<T>(&self, find: impl Fn(&Progress) -> Option<T>) -> Result<T, ConnectError> {
        let mut progress = self.progress.subscribe();
        loop {
            let now = progress.borrow_and_update().clone();
            if let Some(end) = now.end {
                return Err(end);
            }
            if let Some(found) = find(&now) {
                return Ok(found);
            }
            let _ = progress.changed().await;
        }
    }

    /// Joins the cluster and, if the node has an address, joins again under a new id each time it is fenced. Returns
    /// `None` when the node leaves on request, or else the reason why it cannot join.
    async fn serve(&self) -> Option<ConnectError> {
        loop {
            let beats = match self.unless_leaving(self.register()).await? {
                Ok(beats) => beats,
                Err(error) => return Some(error.into()),
            };

            let mut steering = Steering::new(self, &beats);
            let member = async {
                tokio::select! {
                    biased;
                    () = self.until_removed(beats.id) => Stop::Fenced,
                    () = beats.run() => Stop::Fenced,
                    stop = steering.run() => stop,
                }
            };
            let forced_stop = self.unless_leaving(member).await;

            // A node that leaves on request first gives its last writes some time to end.
            let mut stopped = steering.stop_all();
            if forced_stop.is_none()
                && let Some(settled) = stopped.take()
            {
                let _ = timeout(SETTLE_TIMEOUT, settled).await;
            }
            self.end_lease();
            // Even a fenced node may still be in the map. If it cannot remove itself in time, other nodes will.
            let _ = timeout(WITHDRAW_TIMEOUT, steering.withdraw()).await;

            match forced_stop? {
                Stop::Failed(error) => return Some(error.into()),
                Stop::Refused(error) => return Some(error),
                // A node without an address is a cluster of one, so it was fenced by a process that wants the keyspace.
                Stop::Fenced if self.options.address.is_none() => return Some(ConnectError::InUse),
                Stop::Fenced => {
                    tracing::warn!(node = %beats.id, "this node was fenced, and joins again under a new id")
                }
            }

            self.metrics.rejoins.add(1);
            // Wait for the writes that began under the old node id. One that drew its timestamp after the node has
            // joined again could win over the writes of the slot's new owner.
            if let Some(settled) = stopped {
                let _ = self.unless_leaving(settled).await?;
            }
        }
    }

    /// Creates this node's row under a new id, and retries for as long as [`Self::may_retry`] allows.
    async fn register(&self) -> Result<Beats<'_>> {
        let began_ms = self.cql.time.boot_ms();
        loop {
            match Beats::register(self).await {
                Err(_) if self.may_retry(began_ms) => sleep(RETRY_EVERY.max(self.options.lease / 16)).await,
                registered => return registered,
            }
        }
    }

    /// Whether to keep trying although every request has failed since `since_ms`. A node that has never joined gives up
    /// after one lease. A node that has been a member never does.
    fn may_retry(&self, since_ms: u64) -> bool {
        self.progress.borrow().has_joined || self.cql.time.boot_ms() < since_ms + self.options.lease_ms()
    }

    /// Runs `work`, but abandons it and returns `None` once the node is asked to leave.
    async fn unless_leaving<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.until_asked(Request::Leave) => None,
            result = work => Some(result),
        }
    }

    /// Runs `request`, but abandons it after half a lease, which leaves time for another attempt before the lease ends.
    /// It also abandons the request if the driver's session is replaced. In both cases the outcome is unknown.
    async fn bounded<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            result = request => result,
            () = self.cql.lease.reconnected.notified() => Err(StoreError::Unknown),
            () = sleep(self.options.lease / 2) => Err(StoreError::Unknown),
        }
    }

    /// Sends one conditional write, and returns whether it was applied.
    async fn write(&self, statement: Bound<'_>) -> Result<bool> {
        self.bounded(self.cql.conditional(&[statement])).await
    }

    /// Gives the view to the store and then to the shards. The returned channel fires once the shards follow the view,
    /// and their writes to slots that they no longer serve have ended.
    fn publish(&self, view: View) -> oneshot::Receiver<()> {
        let view = Arc::new(view);
        let (done, settled) = oneshot::channel();
        self.cql.lease.view.store(Some(view.clone()));
        if let Some(host) = self.host.get() {
            host.publish(view, Box::new(move || _ = done.send(())));
        }
        settled
    }

    /// Tells the store and the shards that they may serve this node's slots until `until_ms`.
    fn renew(&self, until_ms: u64) {
        self.cql.lease.set_valid_until(until_ms);
        if let Some(host) = self.host.get() {
            host.renew(until_ms);
        }
    }

    /// Tells the store and the shards to stop serving this node's slots at once.
    fn end_lease(&self) {
        self.renew(0);
    }

    /// Asks every shard for its busy slots and its number of connections, and waits for all answers. `None` if the
    /// shards have ended.
    async fn survey(&self) -> Option<Survey> {
        let Some(host) = self.host.get() else {
            return Some(Survey::default());
        };
        let (done, survey) = oneshot::channel();
        host.survey(Box::new(move |survey| _ = done.send(survey)));
        survey.await.ok()
    }

    /// The slots in which a realm has a call in progress. Waits for every shard, as [`Self::survey`] does.
    async fn realtime_slots(&self) -> Option<SlotSet> {
        let (done, slots) = oneshot::channel();
        let host = self.host.get()?;
        host.realtime_slots(Box::new(move |slots| _ = done.send(slots)));
        slots.await.ok()
    }

    /// Replaces the policy that the next beats report.
    pub fn set_policy(&self, policy: Policy) {
        self.policy.store(Arc::new(policy));
    }

    /// Whether every member has exactly its share of the slots in the map of `view`, so that no more are about to move.
    pub fn is_even(&self, view: &View) -> bool {
        self.progress.borrow().even_version == Some(view.map.version)
    }
}

impl Membership for Node {
    fn refresh(&self) {
        self.cql.lease.read_now.notify_one();
    }

    fn removed(&self, me: NodeId) {
        self.removed.send_replace(Some(me));
    }
}

/// The background task that runs the node's membership. However the task ends, the callers that are waiting for the
/// node learn that it has ended.
struct Task(Arc<Node>);

impl Task {
    async fn run(&self) {
        let node = &self.0;
        // Makes `Node::drain` return when its time is up, even if slots are left. The future never ends, because the
        // node keeps running until it is asked to leave.
        let limit_drain = async {
            node.until_asked(Request::Drain).await;
            sleep(DRAIN_TIMEOUT).await;
            node.progress.send_modify(|it| it.has_drained = true);
            pending().await
        };

        let refusal = tokio::select! {
            biased;
            // A database that has lost writes, as after the restore of a snapshot, stops the node before it does
            // anything else. `close_history` supplies the error for that.
            () = node.cql.history.until_went_back() => None,
            refusal = node.serve() => refusal,
            // The remaining futures never end.
            () = witness::keep_witness(&node.cql) => None,
            () = maintenance::maintain(&node.cql) => None,
            () = limit_drain => None,
        };

        if let Some(error) = &refusal
            && node.progress.borrow().has_joined
        {
            tracing::error!(%error, "this node was fenced and cannot join again");
            node.cql.lease.note_lost();
        }
        node.end_lease();

        // Lost writes are reported in preference to a refusal, because no node can start until the operator has acted.
        let lost_writes_error = witness::close_history(&node.cql).await;
        node.progress
            .send_modify(|it| it.end = lost_writes_error.or(refusal));
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let left = || ConnectError::Unavailable("the node has left the cluster".into());
        self.0
            .progress
            .send_modify(|it| _ = it.end.get_or_insert_with(left));
    }
}

/// A [`Host`] that does nothing, for a store that is opened without shards, as by `Scylla::open`.
struct NoHost;

impl Host for NoHost {
    fn publish(&self, _: Arc<View>, settled: Box<dyn FnOnce() + Send>) {
        settled();
    }

    fn renew(&self, _: u64) {}

    fn survey(&self, done: Box<dyn FnOnce(Survey) + Send>) {
        done(Survey::default());
    }

    fn reaches(&self, _: NodeId) -> bool {
        false
    }
}
