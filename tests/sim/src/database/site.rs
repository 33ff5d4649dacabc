//! A simulated database deployment: two datacenters that can be cut apart, coordinators (the database nodes that take
//! requests) that can fall silent, and snapshots that can be restored. It also keeps the run's trace, coverage and
//! first broken rule.

use super::{Batch, Database, Outcome, Value, error};
use crate::coverage::Coverage;
use crate::harness::{EPOCH_MS, Summary, Violation};
use crate::rng::Rng;
use crate::trace::{Text, Trace};
use bytes::Bytes;
use drover_backends::scylla::simulated::{Columns, Environment, Request, Response};
use scylla::errors::{DbError, ExecutionError};
use scylla::statement::Consistency;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const DATACENTERS: [&str; 2] = ["east", "west"];
pub(super) const COORDINATORS: usize = 3;

/// Where a relay process reads and writes: the index of its datacenter, and whether it uses the consistency level
/// `QUORUM` instead of `LOCAL_QUORUM`. The `Debug` form is part of the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place(pub(super) usize, pub(super) bool);

impl Place {
    /// The datacenter's index in [`DATACENTERS`].
    pub(super) fn datacenter(self) -> usize {
        self.0
    }

    pub(super) fn uses_global_quorum(self) -> bool {
        self.1
    }
}

pub(super) struct Site {
    pub(super) database: Database,
    /// While the datacenters are cut apart, each one's own copy of the data, and whether that copy has taken a write.
    copies_while_cut: Option<[(Database, bool); 2]>,
    pub(super) silent: Option<usize>,
    pub(super) saboteur: Option<String>,
    /// Used only by the saboteur `no-home`. Normally just one `Place` wins the claim to be the keyspace's *home*, where
    /// conditional writes are decided. With the saboteur, each place's claim is kept here separately. Each place then
    /// reads back its own claim, and believes that it has won.
    claims: BTreeMap<Place, Value>,
    pub(super) rng: Rng,
    pub(super) coverage: Coverage,
    violation: Option<Violation>,
    trace: Trace,
    began: Instant,
}

/// A [`Site`] that tasks share.
#[derive(Clone)]
pub(super) struct Shared(Arc<Mutex<Site>>);

impl Shared {
    pub(super) fn new(seed: u64, saboteur: Option<&str>, text: Text) -> Self {
        Self(Arc::new(Mutex::new(Site {
            database: Database::default(),
            copies_while_cut: None,
            silent: None,
            saboteur: saboteur.map(str::to_owned),
            claims: BTreeMap::new(),
            rng: Rng::new(seed, "database"),
            coverage: Coverage::default(),
            violation: None,
            trace: Trace::new(text),
            began: Instant::now(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Site> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a random time within these bounds.
    pub(super) async fn pause(&self, min_ms: u64, max_ms: u64) {
        let ms = self.lock().rng.between(min_ms, max_ms);
        sleep(Duration::from_millis(ms)).await;
    }

    pub(super) async fn pause_exactly(&self, ms: u64) {
        self.pause(ms, ms).await;
    }

    /// Delays a message to or from a coordinator (the database node that handles a request) by the network's latency.
    /// If that node is currently made unresponsive, the message also waits until it responds again.
    async fn delay_in_network(&self, coordinator: usize) {
        self.pause(1, 4).await;
        while self.lock().silent == Some(coordinator) {
            self.pause(100, 500).await;
        }
    }
}

impl Site {
    pub(super) fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    /// Whether the run was started with this saboteur (deliberate fault).
    pub(super) fn sabotaged(&self, saboteur: &str) -> bool {
        self.saboteur.as_deref() == Some(saboteur)
    }

    pub(super) fn note(&mut self, text: &str) {
        let now_us = self.now_ms() * 1000;
        for line in crate::log::lines().iter().map(String::as_str).chain([text]) {
            if self.violation.is_none() {
                self.trace.note(now_us, &[], |out| *out += line);
            }
        }
    }

    /// Counts a situation, and adds it to the trace.
    pub(super) fn happens(&mut self, what: &'static str) {
        self.coverage.add(what, 1);
        self.note(what);
    }

    pub(super) fn require(&mut self, holds: bool, rule: &'static str, what: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.note(rule);
            self.violation = Some(Violation { rule, what: what() });
        }
    }

    pub(super) fn summary(&mut self) -> Summary {
        let trace = std::mem::replace(&mut self.trace, Trace::new(Text::Dropped));
        Summary {
            happened: trace.entries,
            coverage: self.coverage.clone(),
            hash: trace.hash(),
            violation: self.violation.clone(),
            lines: trace.into_lines(),
        }
    }

    pub(super) fn cut(&mut self) {
        self.happens("datacenters cut apart");
        self.copies_while_cut = Some([(); 2].map(|()| (self.database.clone(), false)));
    }

    pub(super) fn heal(&mut self) {
        self.note("the datacenters are joined");
        let changed = self
            .copies_while_cut
            .take()
            .into_iter()
            .flatten()
            .filter(|(_, has_changed)| *has_changed);
        let mut changed = Vec::from_iter(changed);
        self.require(changed.len() < 2, "one place decides", || {
            "both datacenters have taken writes".into()
        });
        if let Some((database, _)) = changed.pop() {
            self.database = database;
        }
    }

    pub(super) fn restore(&mut self, mut snapshot: Database) {
        self.happens("restored snapshots");
        // The saboteur `no-history` hides the restore from the nodes, by keeping the current contents of the tables in
        // which they would notice it.
        if self.sabotaged("no-history") {
            snapshot.copy_tables(&self.database, &["meta", "nodes"]);
        }
        snapshot.ballot = self.database.ballot;
        self.database = snapshot;
    }

    #[expect(clippy::result_large_err, reason = "the driver's error type")]
    /// Answers a request from a node in `place`, unless the run's saboteur (deliberate fault) falsifies the answer.
    fn answer(&mut self, place: Place, request: Request) -> Result<Response, ExecutionError> {
        // `local-claim` lets one datacenter alone decide the claim to be the keyspace's home, the one place that may
        // make conditional writes. That claim needs both datacenters.
        let is_global = request.is_global && !self.sabotaged("local-claim");
        let mut batch = Batch::decode(request);

        let are_cut_apart = self.copies_while_cut.is_some();
        let outcome = match (self.saboteur.as_deref(), batch.calls[0].name()) {
            _ if is_global && are_cut_apart => {
                // The numbers are those of three replicas in each datacenter.
                let unavailable = DbError::Unavailable {
                    consistency: Consistency::Quorum,
                    required: 4,
                    alive: 3,
                };
                return Err(error(unavailable, ""));
            }
            // Each place reads back its own claim, and so believes that it is the home.
            (Some("no-home"), "ClaimHome") => {
                self.claims.insert(place, batch.calls[0].values[0].clone());
                Ok(Outcome::of_write(true))
            }
            (Some("no-home"), "Home" | "GlobalHome") => Ok(Outcome {
                is_applied: true,
                rows: Vec::from_iter(self.claims.get(&place).map(|claim| vec![claim.clone()])),
            }),
            // The first value is `first_seq`, so sequence numbers are given out again after a restore.
            (Some("no-floors"), "RaiseFloors") => {
                batch.calls[0].values[0] = Value::Int(1);
                self.execute(place, &batch)
            }
            // This imitates a store that cannot read a row without `id`, `fenced`, `beat`, `lease_ms` or `ceiling`, as
            // the fault `damaged_rows` leaves them.
            (Some("whole-rows"), "Nodes") => self.execute(place, &batch).and_then(|outcome| {
                let is_whole = outcome.rows.iter().all(|row| !row[..5].contains(&Value::Null));
                is_whole.then_some(outcome).ok_or("a damaged row")
            }),
            _ => self.execute(place, &batch),
        };

        Ok(batch.encode(&outcome.map_err(|why| error(DbError::Invalid, why))?))
    }

    fn execute(&mut self, place: Place, batch: &Batch) -> Result<Outcome, &'static str> {
        self.coverage.add("statements", 1);
        let Some(copies_while_cut) = &mut self.copies_while_cut else {
            return self.database.execute(batch);
        };
        let (database, has_changed) = &mut copies_while_cut[place.datacenter()];
        let outcome = database.execute(batch)?;
        *has_changed |= outcome.is_applied && !batch.is_read();
        Ok(outcome)
    }
}

/// One relay process's connection to the simulated database. It also supplies that process's clocks and randomness.
pub(super) struct DatabaseLink {
    pub(super) site: Shared,
    pub(super) place: Place,
    /// Set once the process has been killed. It then sends nothing more.
    pub(super) is_dead: AtomicBool,
}

impl Environment for DatabaseLink {
    fn boot_ms(&self) -> u64 {
        self.site.lock().now_ms() + 1
    }

    fn wall_us(&self) -> i64 {
        (EPOCH_MS + self.site.lock().now_ms()) as i64 * 1000
    }

    fn random(&self) -> u64 {
        u64::from_le_bytes(self.site.lock().rng.bytes())
    }

    fn columns(&self, statement: usize) -> &Columns {
        super::columns(statement)
    }

    fn token(&self, statement: usize, values: Bytes) -> i64 {
        super::token(statement, values)
    }

    fn datacenters(&self) -> Vec<String> {
        DATACENTERS.map(str::to_owned).into()
    }

    fn coordinators(&self) -> usize {
        COORDINATORS
    }

    fn send(
        &self,
        request: Request,
    ) -> Pin<Box<dyn Future<Output = Result<Response, ExecutionError>> + Send>> {
        if self.is_dead.load(Relaxed) {
            return Box::pin(std::future::pending());
        }

        let site = self.site.clone();
        let place = self.place;
        // This deliberate fault ignores the store's choice, so that the store cannot avoid a silent coordinator.
        let is_random = site.lock().sabotaged("any-coordinator");
        let coordinator = if is_random {
            site.lock().rng.below(COORDINATORS)
        } else {
            request.coordinator
        };

        // The request gets a task of its own, since it arrives even if its sender has given up.
        let served = tokio::spawn(async move {
            site.delay_in_network(coordinator).await;
            let response = site.lock().answer(place, request);
            site.delay_in_network(coordinator).await;
            response
        });
        Box::pin(async { served.await.expect("the model does not panic") })
    }
}
