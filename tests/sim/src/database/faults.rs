//! Simulates faults of the database itself, under the real cluster membership and CQL store. A seed picks one of four:
//! a restore from an old snapshot, datacenters that are cut apart, a silent replica, or damaged membership rows.
//!
//! All nodes share one runtime with a paused clock. After the fault every realm must be served again, and all that was
//! acknowledged must be there.

use super::Value;
use super::relays::{Relay, Relays};
use super::site::{COORDINATORS, Place, Shared};
use crate::harness::{Summary, report};
use crate::plan::Seed;
use crate::trace::Text;
use drover_backends::scylla::{ConnectError, NodeState, Options, simulated};
use std::ops::RangeInclusive;

/// This simulation's name on the command line.
pub const NAME: &str = "database";
/// The names that `--saboteur` takes. Each makes the simulated database defeat one of the store's safeguards, to show
/// that the simulation's checks then fail.
pub const SABOTEURS: &[&str] = &[
    "no-history",
    "no-floors",
    "no-home",
    "local-claim",
    "any-coordinator",
    "whole-rows",
];

const EAST: Place = Place(0, false);
const PLACES: [Place; 3] = [EAST, Place(1, false), Place(1, true)];

/// The longest that a write may take while a replica is silent. A request or its answer can be stuck there for the
/// store's whole request timeout of 5 s, and the rest is a margin.
const SILENT_WRITE_MS_MAX: u64 = 6_500;
/// The default of `NodeOptions::lease`.
const DEFAULT_LEASE_MS: u64 = 8_000;

/// Runs one seed.
pub fn run(seed: &Seed, saboteur: Option<&str>, text: Text) -> Summary {
    report::guarded(|| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build();
        runtime.expect("a runtime").block_on(async {
            let site = Shared::new(seed.seed, saboteur, text);
            let mut run = FaultRun {
                relays: Relays::new(site.clone()),
                site,
                running: Vec::new(),
            };
            match seed.seed % 4 {
                0 => run.time_goes_back().await,
                1 => run.two_quorums().await,
                2 => run.a_silent_replica().await,
                _ => run.damaged_rows().await,
            }
            run.audit().await;
            run.site.lock().summary()
        })
    })
}

struct FaultRun {
    site: Shared,
    relays: Relays,
    running: Vec<Relay>,
}

impl FaultRun {
    fn chance(&self, probability: f64) -> bool {
        self.site.lock().rng.chance(probability)
    }

    fn require(&self, holds: bool, rule: &'static str) {
        let states = Vec::from_iter(self.running.iter().map(|it| (it.link.place, it.node.state())));
        self.site
            .lock()
            .require(holds, rule, || format!("the nodes are {states:?}"));
    }

    fn store_options(&self, place: Place) -> Options {
        let (options, _link) = self.relays.options(place);
        options
    }

    /// Waits for a random time within this range, which is in quarters of a lease.
    async fn pause_lease_quarters(&self, quarters: RangeInclusive<u64>) {
        let quarter_ms = self.relays.lease_ms / 4;
        let (min, max) = quarters.into_inner();
        self.site.pause(min * quarter_ms, max * quarter_ms).await;
    }

    /// Starts one node for each of `places`, concurrently, and adds those that manage to join the cluster to `running`.
    async fn start(&mut self, places: &[Place]) {
        let start = |&place: &Place| {
            let relays = self.relays.clone();
            tokio::spawn(async move {
                relays.site.pause(0, 10).await;
                relays.start(place).await
            })
        };
        for started in Vec::from_iter(places.iter().map(start)) {
            self.running
                .extend(started.await.expect("a start does not panic"));
        }
    }

    /// Starts one node for each of `places`, and fails the run unless every realm is then served.
    async fn serve(&mut self, places: &[Place]) {
        self.start(places).await;
        self.relays.await_service().await;
    }

    /// Starts three nodes. Some runs begin on the older schema, and migrate it while the nodes are running. No fault
    /// strikes before the migration, because the older schema does not keep a realm's count of stored bytes exact in a
    /// failover.
    async fn serve_three(&mut self) {
        if self.chance(0.7) {
            self.serve(&[EAST; 3]).await;
            return;
        }

        let older = "UPDATE $.meta SET version = ? WHERE id = 0 IF map_version = null";
        let version = Value::Int(simulated::VERSION.into());
        self.site.lock().database.run(older, &[version], None);
        self.serve(&[EAST; 3]).await;

        let migrated = simulated::migrate(self.store_options(EAST)).await;
        self.require(migrated.is_ok(), "a keyspace is migrated under its nodes");
        self.site.lock().happens("migrations");
        self.pause_lease_quarters(2..=2).await;
        let have_followed = self.running.iter().all(Relay::has_newest_version);
        self.require(have_followed, "every node learns of a migration");
    }

    /// Stops or kills each node.
    async fn stop(&mut self) {
        for relay in std::mem::take(&mut self.running) {
            if self.chance(0.5) {
                relay.node.leave().await;
            }
        }
    }

    async fn audit(&mut self) {
        let place = self.running.first().map_or(EAST, |relay| relay.link.place);
        self.stop().await;
        self.serve(&[place]).await;
        if let Some(relay) = self.running.first() {
            self.relays.audit(relay).await;
        }
    }

    /// Restores an older snapshot of the database. Every running node must notice that and leave the cluster. No node
    /// may start until the operator has raised the floors, the lower bounds that keep sequence numbers from being given
    /// out twice.
    async fn time_goes_back(&mut self) {
        let raise_floors = async |run: &Self| simulated::raise_floors(run.store_options(EAST)).await;
        self.serve(&[EAST; 2]).await;
        self.pause_lease_quarters(0..=4).await;
        let taken_ms = self.relays.now_ms();
        let snapshot = self.site.lock().database.clone();
        // In half of the runs another node joins, so that the cluster map is newer than the snapshot. In the other
        // half, the nodes can detect the restore only by their heartbeats having gone back.
        if self.chance(0.5) {
            self.serve(&[EAST]).await;
        }

        let refused = raise_floors(self).await;
        self.require(
            matches!(refused, Err(ConnectError::InUse)),
            "the floors rise only without nodes",
        );

        self.pause_lease_quarters(1..=4).await;
        if self.chance(0.3) {
            self.stop().await;
            self.site.lock().happens("restores under stopped nodes");
        }
        self.site.lock().restore(snapshot);
        let restored_ms = self.relays.now_ms();
        self.relays.ledger().lost_ms = Some((taken_ms, restored_ms));

        // The nodes get one lease to notice the restore.
        self.pause_lease_quarters(4..=4).await;
        let have_ended = self.running.iter().all(|it| it.node.state() == NodeState::Left);
        // A start is refused because a running node has marked the keyspace as restored. If none ran, there is no mark.
        let is_refused = self.running.is_empty() || self.relays.start(EAST).await.is_err();

        self.stop().await;
        self.require(raise_floors(self).await.is_ok(), "the floors can be raised");
        self.serve(&[EAST; 2]).await;
        self.audit().await;

        // A run reports only its first broken rule. These checks come last, so they hide none of the audit's.
        self.require(have_ended, "every node ends when time goes back");
        self.require(is_refused, "no node starts before the floors are raised");
    }

    /// Starts nodes with different `Place`s (datacenter and consistency level), whose quorums need not overlap, and
    /// cuts the datacenters apart. Only the nodes of one place, the keyspace's *home*, may be admitted and make
    /// conditional writes. At the end the home is moved to another place.
    async fn two_quorums(&mut self) {
        // In half of the runs the first nodes race to claim the home while the datacenters are cut apart.
        if self.chance(0.5) {
            self.site.lock().cut();
            self.start(&PLACES).await;
            self.pause_lease_quarters(1..=2).await;
            self.site.lock().heal();
        }

        // Two nodes try in each place. Only the home's are admitted, so any running node tells where that is. If none
        // runs, `serve` has failed the run already.
        self.serve(&[PLACES, PLACES].concat()).await;
        let home = self.running.first().map_or(EAST, |relay| relay.link.place);

        // Nodes that start during a cut must not make a second place the home.
        self.site.lock().cut();
        self.start(&PLACES).await;
        // The cut outlasts a lease. Service must go on during it, unless the home needs both datacenters for a quorum.
        self.pause_lease_quarters(6..=10).await;
        if !home.uses_global_quorum() {
            self.relays.await_service().await;
        }
        self.site.lock().heal();
        self.relays.await_service().await;

        let others = Vec::from_iter(PLACES.into_iter().filter(|place| *place != home));
        let other = others[self.site.lock().rng.below(others.len())];
        let move_home = async |run: &Self| simulated::move_home(run.store_options(other)).await;
        let while_nodes_run = move_home(self).await;
        self.require(
            matches!(while_nodes_run, Err(ConnectError::InUse)),
            "the home moves only without nodes",
        );

        self.stop().await;
        self.require(move_home(self).await.is_ok(), "the home can be moved");
        self.site.lock().happens("moved homes");
        self.serve(&PLACES).await;
        let are_all_in_new_home = self.running.iter().all(|it| it.link.place == other);
        self.require(are_all_in_new_home, "one place decides");
    }

    /// Twice silences a random database node, which is both a coordinator and a replica. That may delay writes, but no
    /// outcome may be one after which an engine would close its connections.
    async fn a_silent_replica(&mut self) {
        self.serve_three().await;
        // Let the new cluster settle. Closures from its start are not the fault of a silent replica.
        self.pause_lease_quarters(4..=4).await;
        self.relays.ledger().closures = 0;

        for _ in 0..2 {
            let silent = self.site.lock().rng.below(COORDINATORS);
            self.site.lock().happens("silent replicas");
            self.site.lock().silent = Some(silent);
            // The silence may be shorter or longer than the request timeout and the lease.
            self.site.pause(1_000, 12_000).await;
            self.relays.await_service().await;
            self.site.lock().silent = None;
            // This is long enough for the store to probe the database node and use it again.
            self.site.pause(5_000, 8_000).await;
        }

        let (closures, slowest_ms) = {
            let ledger = self.relays.ledger();
            (ledger.closures, ledger.slowest_ms)
        };
        let holds = closures == 0 && slowest_ms < SILENT_WRITE_MS_MAX;
        self.site
            .lock()
            .require(holds, "a silent replica costs only latency", || {
                format!("{closures} closures, and a wait of {slowest_ms} ms")
            });
    }

    /// Erases or corrupts cells of the nodes' membership rows. Every realm must be served again nevertheless.
    async fn damaged_rows(&mut self) {
        self.serve_three().await;
        let ids = Vec::from_iter(self.running.iter().filter_map(|it| Some(it.node.view()?.me)));
        // Most runs kill all nodes, so that the new node has to remove their rows. The rest damage rows of live nodes.
        if self.chance(0.7) {
            self.running.clear();
        }

        for id in ids {
            let mut site = self.site.lock();
            site.happens("damaged rows");
            for column in [
                "fenced", "beat", "lease_ms", "ceiling", "settings", "release", "drained",
            ] {
                let value = match site.rng.below(6) {
                    0 | 1 => Value::Null,
                    // The store checks the range of these two columns, and must treat an absurd value as missing.
                    2 if ["lease_ms", "ceiling"].contains(&column) => Value::Int(i64::MAX),
                    _ => continue,
                };
                // `IF id = null` makes this a conditional write, which needs no timestamp. The condition always holds,
                // because the database model stores no cell for a key column.
                let damage = format!("UPDATE $.nodes SET {column} = ? WHERE id = ? IF id = null");
                let timestamp = None;
                site.database
                    .run(&damage, &[value, Value::Int(id.0 as i64)], timestamp);
            }
        }

        self.start(&[EAST]).await;
        // A node whose `lease_ms` was damaged is taken to have the default lease, so wait for that to run out.
        self.site.pause_exactly(DEFAULT_LEASE_MS).await;
        self.relays.await_service().await;
    }
}
