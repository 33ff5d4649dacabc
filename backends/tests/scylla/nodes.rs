//! Nodes on one keyspace, each behind a proxy of its own, with hosts that record what their shards would serve.

use crate::Keyspace;
use crate::proxy::Proxy;
use drover_backends::scylla::{Admin, ConnectError, Node, NodeOptions, Scylla};
use drover_common::prometheus::Page;
use drover_storage::Generation;
use drover_storage::cluster::{Host, NodeId, Owner, Slot, Survey, View};
use drover_test_features::wait::until;
use rustix::time::{ClockId, clock_gettime};
use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// In every write of the map, and in no other.
pub(crate) const IN_MAP: &[u8] = b"127.0.0.1:";

pub(crate) fn boot_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(future)
}

/// What a node's shards were told, and how they answer.
#[derive(Default)]
pub(crate) struct Shards {
    pub(crate) view: Option<Arc<View>>,
    pub(crate) until_ms: u64,
    pub(crate) survey: Survey,
    pub(crate) surveys: usize,
    pub(crate) has_no_links: bool,
    /// While set, surveys wait here.
    pub(crate) hung: Option<Vec<Box<dyn FnOnce() + Send>>>,
    /// While set, writes stay in flight, and those who wait for them wait here.
    pub(crate) unsettled: Option<Vec<Box<dyn FnOnce() + Send>>>,
}

impl Shards {
    fn owned(&self) -> HashSet<(Slot, Generation)> {
        let owned = |slot| match self.view.as_ref()?.owner(slot) {
            Owner::Here(generation) => Some((slot, generation)),
            _ => None,
        };
        Slot::all().filter_map(owned).collect()
    }
}

#[derive(Default)]
struct Record {
    nodes: Vec<Shards>,
    ended: HashSet<(Slot, Generation)>,
    violation: Option<&'static str>,
}

pub(crate) struct Recorder(Arc<Mutex<Record>>, usize);

impl Recorder {
    fn with<T>(&self, run: impl FnOnce(&mut Shards) -> T) -> T {
        run(&mut self.0.lock().unwrap().nodes[self.1])
    }

    /// The record, after a check that no slot is served twice.
    fn checked(&self) -> MutexGuard<'_, Record> {
        let (mut record, mut served) = (self.0.lock().unwrap(), HashSet::new());
        let live = record.nodes.iter().filter(|node| boot_ms() < node.until_ms);
        if !live.flat_map(Shards::owned).all(|(slot, _)| served.insert(slot)) {
            record.violation = Some("two nodes served a slot at once");
        }
        record
    }
}

impl Host for Recorder {
    fn publish(&self, view: Arc<View>, settled: Box<dyn FnOnce() + Send>) {
        let before = self.with(|shards| shards.owned());
        let after = self.with(|shards| {
            if !view.has_clients {
                // The connections end, and with them the reason why their slots were busy.
                shards.survey.connections = 0;
                shards.survey.busy = Default::default();
            }
            shards.view = Some(view);
            shards.owned()
        });
        let mut record = self.checked();
        record.ended.extend(before.difference(&after));
        if !record.ended.is_disjoint(&after) {
            record.violation = Some("a stopped slot was served again under the same generation");
        }
        match &mut record.nodes[self.1].unsettled {
            Some(waiting) => waiting.push(settled),
            None => settled(),
        }
    }

    fn renew(&self, until_boot_ms: u64) {
        self.with(|shards| shards.until_ms = until_boot_ms);
        drop(self.checked());
    }

    fn survey(&self, done: Box<dyn FnOnce(Survey) + Send>) {
        self.with(|shards| {
            let survey = shards.survey;
            shards.surveys += 1;
            match &mut shards.hung {
                Some(waiting) => waiting.push(Box::new(move || done(survey))),
                None => done(survey),
            }
        });
    }

    fn reaches(&self, _: NodeId) -> bool {
        self.with(|shards| !shards.has_no_links)
    }
}

/// Dropping it fails the test if the nodes broke a rule of ownership.
pub(crate) struct Cluster {
    pub(crate) keyspace: Keyspace,
    record: Arc<Mutex<Record>>,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        Self {
            keyspace: Keyspace::new(),
            record: Arc::default(),
        }
    }

    pub(crate) fn admin(&self) -> Admin {
        Admin::connect(self.keyspace.0.clone()).unwrap()
    }

    /// A node with this data folder and lease.
    pub(crate) fn start(&self, folder: u16, lease_s: u64) -> Running {
        self.try_start(folder, |options| options.lease = Duration::from_secs(lease_s))
            .unwrap()
    }

    /// The shards of one more node.
    pub(crate) fn host(&self) -> Arc<Recorder> {
        let mut record = self.record.lock().unwrap();
        record.nodes.push(Shards::default());
        Arc::new(Recorder(self.record.clone(), record.nodes.len() - 1))
    }

    pub(crate) fn try_start(
        &self,
        folder: u16,
        adjust: impl FnOnce(&mut NodeOptions),
    ) -> Result<Running, ConnectError> {
        let (proxy, mut options) = (Proxy::start(&self.keyspace.0.hosts[0]), self.keyspace.0.clone());
        (options.hosts, options.identity) = (vec![proxy.address.to_string()], Some(1000 + i64::from(folder)));
        let mut node = NodeOptions::default();
        // Only compared, never dialled.
        node.address = Some(([127, 0, 0, 1], folder).into());
        adjust(&mut node);
        let (store, node) = Scylla::open_node(options, node)?;
        let host = self.host();
        block_on(node.join(host.clone()))?;
        Ok(Running {
            store,
            node,
            proxy,
            host,
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.record.lock().unwrap().violation, None);
        }
    }
}

pub(crate) struct Running {
    pub(crate) store: Scylla,
    pub(crate) node: Arc<Node>,
    pub(crate) proxy: Proxy,
    host: Arc<Recorder>,
}

impl Running {
    pub(crate) fn shards<T>(&self, run: impl FnOnce(&mut Shards) -> T) -> T {
        self.host.with(run)
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.shards(|shards| shards.view.clone().unwrap())
    }

    pub(crate) fn id(&self) -> NodeId {
        self.view().me
    }

    pub(crate) fn slots(&self) -> usize {
        self.shards(|shards| shards.owned().len())
    }

    /// Returns after this many more beats have begun.
    pub(crate) fn await_beats(&self, count: usize) {
        let surveys = || self.shards(|shards| shards.surveys);
        let target = surveys() + count;
        until(|| surveys() >= target);
    }

    pub(crate) fn metric(&self, name: &str) -> usize {
        let mut page = Page::default();
        drover_storage::Store::metrics(&self.store, &mut page);
        let name = format!("drover_cluster_{name} ");
        let value = page.0.lines().find_map(|line| line.strip_prefix(&name));
        value.unwrap().parse().unwrap()
    }

    /// Ends it without a word to the database.
    pub(crate) fn kill(self) {
        self.proxy.cut();
    }
}

/// Waits until the nodes serve these numbers of slots, in any order.
#[track_caller]
pub(crate) fn await_shares<const N: usize>(nodes: [&Running; N], shares: [usize; N]) {
    until(|| {
        let mut served = nodes.map(Running::slots);
        served.sort_unstable();
        served == shares
    });
}
