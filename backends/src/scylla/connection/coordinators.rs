//! Which node of the database coordinates a request.
//!
//! A conditional write goes to the first replica of its partition, so that writers do not contend in Paxos. The driver does
//! that by itself only on ScyllaDB, and never for a batch. A node that has failed or is silent is avoided until it answers
//! one of the reads that probe it, and a request that waits for a silent node is also sent to another.

use super::fault::Fault;
use arc_swap::ArcSwap;
use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use scylla::cluster::{ClusterState, NodeRef};
use scylla::errors::{DbError, ExecutionError, RequestAttemptError};
use scylla::policies::load_balancing::{DefaultPolicy, FallbackPlan, LoadBalancingPolicy, RoutingInfo};
use scylla::routing::Shard;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The shortest time without any answer after which a database node counts as silent, and is avoided. The limit rises
/// to [`LATENCIES`] times the average latency if that is longer.
const SILENCE_MIN: Duration = Duration::from_millis(250);
/// A database node counts as silent after this many times the average latency of a request. A fixed limit is not
/// enough, because between datacenters a conditional write can take longer than [`SILENCE_MIN`].
const LATENCIES: u32 = 4;
/// How often an avoided database node is sent one read, to find out whether it answers again.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// How many nodes of the driver's load-balancing plan are considered as a request's coordinator. The plan lists the
/// replicas of the request's partition first.
const CANDIDATES: usize = 8;
/// The most times that a request is repeated because the database node has forgotten its prepared statement.
const UNPREPARED_REPEATS: usize = 4;

/// A node's host id.
type Id = u128;

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
    Conditional,
}

/// What is known of the database's nodes. All threads share it without a lock, so that each avoids a node that another
/// has found silent. An update that is lost in a race costs at most a further probe.
#[derive(Debug)]
pub(super) struct Coordinators {
    plans: Arc<dyn LoadBalancingPolicy>,
    timeout: Duration,
    /// The origin of the times in `nodes`.
    began: Instant,
    nodes: ArcSwap<BTreeMap<Id, Arc<NodeTimes>>>,
    /// The moving average of the latency of each kind of request, indexed by [`Access`].
    latencies_ns: [AtomicU64; 3],
}

/// The times of one node, by [`Coordinators::now_ns`].
#[derive(Debug, Default)]
struct NodeTimes {
    /// When the node last answered, or 0 if it never has.
    heard_ns: AtomicU64,
    /// When the node is probed next, or 0 if it is not being avoided.
    probe_ns: AtomicU64,
}

impl Coordinators {
    /// With a `datacenter`, only its nodes are used. `timeout` is that of a request.
    pub(super) fn new(datacenter: Option<String>, timeout: Duration) -> Arc<Self> {
        let plans = match datacenter {
            Some(name) => DefaultPolicy::builder().prefer_datacenter(name),
            None => DefaultPolicy::builder(),
        };
        Arc::new(Self {
            plans: plans.build(),
            timeout,
            began: Instant::now(),
            nodes: ArcSwap::default(),
            latencies_ns: Default::default(),
        })
    }

    fn now_ns(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Calls `visit` with a node's times, which are created at their first use.
    fn with_times<R>(&self, node: Id, visit: impl FnOnce(&NodeTimes) -> R) -> R {
        if let Some(times) = self.nodes.load().get(&node) {
            return visit(times);
        }

        self.nodes.rcu(|nodes| {
            let mut nodes = BTreeMap::clone(nodes);
            nodes.entry(node).or_default();
            nodes
        });
        visit(&self.nodes.load()[&node])
    }

    fn avoid(&self, node: Id) {
        let probe_ns = self.now_ns() + PROBE_EVERY.as_nanos() as u64;
        self.with_times(node, |times| times.probe_ns.store(probe_ns, Relaxed));
    }

    /// When a node is probed next, if it is being avoided.
    fn probe_ns(&self, node: Id) -> Option<u64> {
        let probe_ns = self.with_times(node, |times| times.probe_ns.load(Relaxed));
        (probe_ns > 0).then_some(probe_ns)
    }

    /// How long a node may leave a request of the kind `access` unanswered before it counts as silent.
    fn silence(&self, access: Access) -> Duration {
        let usual = Duration::from_nanos(self.latencies_ns[access as usize].load(Relaxed)) * LATENCIES;
        usual.min(self.timeout / 3).max(SILENCE_MIN)
    }

    fn route(self: &Arc<Self>, access: Access, except: Option<Id>) -> Arc<Route> {
        Arc::new(Route {
            coordinators: self.clone(),
            access,
            except,
            choice: OnceLock::new(),
        })
    }

    /// Sends a request by calling `attempt`. If the chosen database node falls silent and `on_silence` returns true, a
    /// copy of the request goes to another node.
    ///
    /// A request that was sent twice succeeds if `has_effect` returns true for either result, as it does for any answer
    /// to a read. Otherwise a write counts as timed out, even if its condition has failed: one copy may have been
    /// applied unnoticed, and so have made the other's condition fail.
    #[expect(clippy::result_large_err, reason = "the driver's error type")]
    pub(super) async fn send<T, F>(
        self: &Arc<Self>,
        access: Access,
        attempt: impl Fn(Arc<Route>) -> F,
        has_effect: fn(&T) -> bool,
        on_silence: impl FnOnce() -> bool,
    ) -> Result<T, ExecutionError>
    where
        F: Future<Output = Result<T, ExecutionError>>,
    {
        // The attempt is boxed because the driver's futures are large. Inline, they would take up memory in every
        // request that is still waiting to be sent.
        let start = |route: Arc<Route>| {
            let began = Instant::now();
            let sent = while_unprepared(&attempt, route.clone());
            Box::pin(sent).inspect(move |result| route.note(result.as_ref().err(), began))
        };
        let route = self.route(access, None);
        let mut first = start(route.clone());

        // A node that answers other requests meanwhile is not silent, so the wait for it goes on.
        let silent = loop {
            let silence = self.silence(access);
            if let Ok(result) = timeout(silence, &mut first).await {
                return result;
            }
            // There is no choice if the driver has not used this route, or found no connected node through it. There is
            // then no known node to avoid.
            let Some(&Choice {
                node,
                has_alternatives: true,
            }) = route.choice.get()
            else {
                return first.await;
            };

            let heard_ns = self.with_times(node, |times| times.heard_ns.load(Relaxed));
            if heard_ns + silence.as_nanos() as u64 <= self.now_ns() {
                self.avoid(node);
                break node;
            }
        };
        if !on_silence() {
            return first.await;
        }

        let is_success = |result: &Result<T, _>| result.as_ref().is_ok_and(has_effect);
        let (first, second) = match select(first, start(self.route(access, Some(silent)))).await {
            Either::Left((result, _)) | Either::Right((result, _)) if is_success(&result) => return result,
            Either::Left((first, second)) => (first, second.await),
            Either::Right((second, first)) => (first.await, second),
        };

        if is_success(&first) {
            first
        } else if is_success(&second) || access == Access::Read {
            // If both copies of a read have failed, either error will do.
            second
        } else {
            Err(ExecutionError::RequestTimeout(self.timeout))
        }
    }
}

/// Repeats an attempt that the node has refused because it does not know the statement, and so has not carried out. The driver
/// prepares it again once, but Cassandra can evict a statement right after preparing it.
#[expect(clippy::result_large_err, reason = "the error is the driver's own")]
async fn while_unprepared<T, F>(
    attempt: impl Fn(Arc<Route>) -> F,
    route: Arc<Route>,
) -> Result<T, ExecutionError>
where
    F: Future<Output = Result<T, ExecutionError>>,
{
    let mut repeats = 0;
    loop {
        match attempt(route.clone()).await {
            Err(ExecutionError::LastAttemptError(RequestAttemptError::DbError(
                DbError::Unprepared { .. },
                _,
            ))) if repeats < UNPREPARED_REPEATS => repeats += 1,
            result => return result,
        }
    }
}

/// The load balancing policy of one attempt. It remembers which node it chose.
#[derive(Debug)]
pub(super) struct Route {
    coordinators: Arc<Coordinators>,
    access: Access,
    /// Set if this attempt sends a request a second time because the first node is silent. It names that node, which is
    /// then chosen only if there is no other.
    except: Option<Id>,
    choice: OnceLock<Choice>,
}

/// The node that an attempt was sent to.
#[derive(Clone, Copy, Debug)]
struct Choice {
    node: Id,
    /// Whether another node could take a copy of the request.
    has_alternatives: bool,
}

impl Route {
    /// Chooses the node for this attempt, and returns its index in `candidates`. It is the first one that is not being
    /// avoided after a failure or silence, or simply the first one if all are.
    pub(super) fn choose(&self, candidates: &[Id]) -> Option<usize> {
        let coordinators = &self.coordinators;
        let now_ns = coordinators.now_ns();

        // A database node that has failed or been silent is avoided, except that a read probes it whenever a probe is
        // due. A read that is being sent a second time never probes, because it has waited for a silent node already.
        let is_usable = |node: &Id| {
            let probe_at = coordinators.probe_ns(*node);
            probe_at.is_none_or(|at| self.access == Access::Read && self.except.is_none() && at <= now_ns)
        };
        let (at, node) = candidates
            .iter()
            .enumerate()
            .min_by_key(|(_, node)| (Some(**node) == self.except, !is_usable(node)))?;

        // The next probe is due a whole interval after this one.
        if coordinators.probe_ns(*node).is_some() {
            coordinators.avoid(*node);
        }
        self.choice.get_or_init(|| Choice {
            node: *node,
            has_alternatives: candidates.len() > 1,
        });
        Some(at)
    }

    /// Notes how the attempt has ended.
    fn note(&self, error: Option<&ExecutionError>, began: Instant) {
        let Some(&Choice { node, .. }) = self.choice.get() else {
            return;
        };

        let coordinators = &self.coordinators;
        if error.is_some_and(|error| !matches!(Fault::of(error), Fault::Rejected | Fault::Tombstones)) {
            coordinators.avoid(node);
            return;
        }

        coordinators.with_times(node, |times| {
            times.probe_ns.store(0, Relaxed);
            times.heard_ns.store(coordinators.now_ns(), Relaxed);
        });
        let usual_ns = &coordinators.latencies_ns[self.access as usize];
        let took_ns = began.elapsed().as_nanos() as u64;
        usual_ns.store((usual_ns.load(Relaxed) * 7 + took_ns) / 8, Relaxed);
    }
}

impl LoadBalancingPolicy for Route {
    fn pick<'a>(
        &'a self,
        request: &'a RoutingInfo<'_>,
        cluster: &'a ClusterState,
    ) -> Option<(NodeRef<'a>, Option<Shard>)> {
        let mut request = request.clone();
        request.is_confirmed_lwt = self.access == Access::Conditional;
        // Statements on `meta` have their partition key as a literal, from which the driver derives no token. The token
        // of the row that holds the cluster's map is computed here, so that the request goes to a replica of that row.
        if let Some(table) = request.table.filter(|table| table.table_name() == "meta") {
            request.token = cluster.compute_token(table.ks_name(), "meta", &(0_i32,)).ok();
        }

        let plan = self.coordinators.plans.fallback(&request, cluster);
        let plan = Vec::from_iter(plan.filter(|(node, _)| node.is_connected()).take(CANDIDATES));
        let ids = Vec::from_iter(plan.iter().map(|(node, _)| node.host_id.as_u128()));
        let (node, shard) = plan[self.choose(&ids)?];
        Some((cluster.get_node_by_host_id(node.host_id)?, shard))
    }

    /// The driver uses this plan only if there is no connection to the node that was picked, and so nothing was sent.
    fn fallback<'a>(&'a self, request: &'a RoutingInfo<'_>, cluster: &'a ClusterState) -> FallbackPlan<'a> {
        self.coordinators.plans.fallback(request, cluster)
    }

    fn name(&self) -> String {
        "Drover".into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use tokio::time::sleep;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Sends a request to nodes that answer after these many milliseconds, with whether it has applied. Returns that, and
    /// the nodes that were asked.
    async fn ask(
        coordinators: &Arc<Coordinators>,
        access: Access,
        nodes: &[(u64, bool)],
    ) -> (Option<bool>, Vec<usize>) {
        let asked = &RefCell::new(Vec::new());
        let attempt = |route: Arc<Route>| async move {
            let node = route.choose(&[0, 1, 2][..nodes.len()]).expect("a candidate");
            asked.borrow_mut().push(node);
            let answered = timeout(TIMEOUT, sleep(Duration::from_millis(nodes[node].0))).await;
            answered.map_err(|_| ExecutionError::RequestTimeout(TIMEOUT))?;
            Ok(nodes[node].1)
        };
        let result = coordinators.send(access, attempt, |it| *it, || true).await;
        (result.ok(), asked.take())
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_avoided_until_it_answers_a_read() {
        let coordinators = &Coordinators::new(None, TIMEOUT);
        let (silent, well) = (&[(9000, true), (1, true)], &[(1, true), (1, true)]);
        let asked = async |access, nodes| ask(coordinators, access, nodes).await.1;
        assert_eq!(asked(Access::Write, silent).await, [0, 1]);
        assert_eq!(asked(Access::Read, silent).await, [1]);
        sleep(PROBE_EVERY).await;
        assert_eq!(asked(Access::Conditional, silent).await, [1]);
        assert_eq!(asked(Access::Read, silent).await, [0, 1]);
        sleep(PROBE_EVERY).await;
        assert_eq!(asked(Access::Read, well).await, [0]);
        assert_eq!(asked(Access::Conditional, well).await, [0]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_statement_that_the_node_has_forgotten_is_sent_again_but_not_for_ever() {
        for (refusals, is_applied) in [(UNPREPARED_REPEATS, true), (usize::MAX, false)] {
            let sent = &std::cell::Cell::new(0);
            let attempt = |_| async move {
                let unknown = DbError::Unprepared {
                    statement_id: bytes::Bytes::new(),
                };
                if sent.replace(sent.get() + 1) < refusals {
                    Err(RequestAttemptError::DbError(unknown, String::new()).into())
                } else {
                    Ok(true)
                }
            };
            let coordinators = Coordinators::new(None, TIMEOUT);
            let result = coordinators
                .send(Access::Conditional, attempt, |it| *it, || false)
                .await;
            assert_eq!((result.is_ok(), sent.get()), (is_applied, UNPREPARED_REPEATS + 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_condition_that_fails_beside_a_copy_of_its_write_proves_nothing() {
        for (nodes, outcome) in [
            (&[(1, false), (1, true)][..], Some(false)),
            (&[(400, true), (1, false)], Some(true)),
            (&[(400, false), (900, true)], Some(true)),
            (&[(400, false), (1, false)], None),
            (&[(9000, true), (1, false)], None),
            (&[(400, false)], Some(false)),
        ] {
            let coordinators = Coordinators::new(None, TIMEOUT);
            let (result, _) = ask(&coordinators, Access::Conditional, nodes).await;
            assert_eq!(result, outcome, "{nodes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_database_that_is_always_slow_soon_gets_no_copies() {
        let coordinators = Coordinators::new(None, TIMEOUT);
        let mut asked = Vec::new();
        for _ in 0..5 {
            asked = ask(&coordinators, Access::Conditional, &[(600, true); 3]).await.1;
        }
        assert_eq!(asked.len(), 1);
    }
}
