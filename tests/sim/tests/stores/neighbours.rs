//! A workspace whose partitions do not answer holds only its share of each pool of the real CQL store, and one that is
//! alone gets the whole. The clock is paused, so the times are exact.

use crate::relay::{HANGS, Relay, Workspace, ask, timed};
use drover_storage::contract::{append_part, realm, sample};
use drover_storage::control::{ControlBatch, DirectoryKey, DirectoryKind, Names, Write};
use drover_storage::stream::Part;
use drover_storage::{Done, Partition, Store, StoreError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// The sizes of the store's pools of requests in flight and of running reads.
const IN_FLIGHT: usize = 512;
const READERS: usize = 128;

impl Relay {
    /// How long the store takes for what a new workspace needs: a login with its load, a SEND, a SUB, a RECON and a
    /// control record. Each must succeed.
    async fn times_of(&self, name: &str) -> [Duration; 5] {
        let ws = self.workspace(name);
        let store = &*ws.store;
        let stream = ws.stream(0);

        let login = timed(async {
            let groups = Vec::from_iter((0..4).map(|number| ws.group(number)));
            ask(|done| self.store.lookup(groups.clone(), done)).await;
            ask(|done| self.store.load(ws.main(), done)).await;
            ask(|done| self.store.names(Names::GroupsOf(ws.id.clone()), done)).await;
            ask(|done| self.store.usage(ws.id.clone(), done)).await;
            ask(|done| self.store.claim(ws.main(), groups, done)).await;
        });
        let send = timed(async {
            ask(|done| store.take(ws.id.clone(), stream, ws.generation, done)).await;
            ask(|done| append_part(store, ws.records(8), done)).await;
        });
        let sub = timed(async {
            assert_eq!(ask(|done| store.read(stream, 0, 10, 1000, done)).await.len(), 1);
        });
        let recon = timed(async {
            assert_eq!(ask(|done| store.index(stream, 0, 10, done)).await.len(), 1);
            assert_eq!(
                ask(|done| store.read_seqs(stream, vec![1], 1000, done))
                    .await
                    .len(),
                1
            );
        });
        let commit = timed(async {
            // The second commit is queued behind the first.
            ws.commit(Box::new(drop));
            ask(|done| ws.commit(done)).await;
        });
        [login.await, send.await, sub.await, recon.await, commit.await]
    }
}

impl Workspace {
    fn group(&self, number: u32) -> DirectoryKey {
        DirectoryKey {
            kind: DirectoryKind::Group,
            name: self.stream(number).key.to_vec(),
        }
    }

    /// The first record of each of this many streams.
    fn records(&self, streams: u32) -> Part {
        let mut part = Part::new(self.id.clone(), self.generation);
        part.appends = Vec::from_iter((0..streams).map(|number| sample(self.stream(number), 1, 20)));
        part
    }

    fn commit(&self, done: Done<()>) {
        let batch = ControlBatch {
            writes: vec![Write {
                key: vec![1],
                value: Some("a value".into()),
            }],
            ..ControlBatch::default()
        };
        let done = Box::new(|outcome: Result<_, _>| done(outcome.map(drop)));
        self.store.commit(self.main(), self.generation, batch, done);
    }

    /// Asks for more reads than run at once, of each kind that sessions, loads and the collector make.
    fn flood_with_reads(&self) {
        let store = &self.store;
        for number in 1000..1000 + READERS as u32 / 4 {
            let stream = self.stream(number);
            store.take(
                self.id.clone(),
                self.stream(1000 + number),
                self.generation,
                Box::new(drop),
            );
            store.read(stream, 0, 10, 1000, Box::new(drop));
            store.read_seqs(stream, vec![1], 1000, Box::new(drop));
            store.index(stream, 0, 10, Box::new(drop));
            // Reads of one partition would wait for each other's lock, and not at the database.
            let partition = |kind| Partition::new(self.id.clone(), format!("{kind}-{number}"));
            store.load(partition("loaded"), Box::new(drop));
            store.get(partition("read"), vec![1], Box::new(drop));
            store.lookup(vec![self.group(number)], Box::new(drop));
        }
    }

    /// Writes to more streams than there may be requests in flight.
    fn flood_with_writes(&self, done: Done<()>) {
        append_part(&*self.store, self.records(2 * IN_FLIGHT as u32), done);
    }
}

async fn neighbours_are_served_beside(troubled: usize) {
    let relay = Relay::start().await;
    let usual = relay.times_of("first").await;

    for number in 0..troubled {
        let ws = relay.workspace(&format!("{HANGS}-{number}"));
        ws.flood_with_writes(Box::new(drop));
        ws.flood_with_reads();
        // These are the logins of its members, whose workspace is not known yet.
        for member in 0..40 {
            relay.store.lookup(vec![ws.group(member)], Box::new(drop));
        }
        // Together, these fill the pools of the requests that wait.
        for _ in 0..17_000 / troubled {
            ws.commit(Box::new(drop));
            ws.store.get(ws.main(), vec![1], Box::new(drop));
        }
        assert!(relay.hanging().await > IN_FLIGHT);
    }

    // The rounds span the requests' timeouts, after which the next ones of the same workspaces hang.
    for round in 0..8 {
        let times = relay.times_of(&format!("neighbour-{round}")).await;
        for (time, usual) in times.iter().zip(usual) {
            let allowed = usual * 3 / 2 + Duration::from_millis(50);
            assert!(*time <= allowed, "round {round}: {times:?}, usually {usual:?}");
        }
        sleep(Duration::from_millis(1_500)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
async fn neighbours_are_served_beside_a_workspace_that_hangs() {
    neighbours_are_served_beside(1).await;
}

#[tokio::test(start_paused = true)]
async fn neighbours_are_served_beside_twenty_workspaces_that_hang() {
    neighbours_are_served_beside(20).await;
}

#[tokio::test(start_paused = true)]
async fn a_workspace_that_is_alone_gets_the_whole_of_each_pool() {
    let relay = Relay::start().await;
    let ws = relay.workspace(HANGS);

    ws.flood_with_reads();
    assert_eq!(relay.hanging().await, READERS);
    ws.flood_with_writes(Box::new(drop));
    assert_eq!(relay.hanging().await, IN_FLIGHT);
}

#[tokio::test(start_paused = true)]
async fn each_further_workspace_that_hangs_gets_only_its_share() {
    let relay = Relay::start().await;
    let mut shares = 0;
    for holders in 1..=20 {
        let ws = relay.workspace(&format!("{HANGS}-{holders}"));
        ws.flood_with_writes(Box::new(drop));
        shares += IN_FLIGHT / holders;
        assert_eq!(relay.hanging().await, shares);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_has_failed_begins_no_further_streams() {
    let relay = Relay::start().await;
    let (done, answer) = oneshot::channel();
    let began = Instant::now();
    relay
        .workspace(HANGS)
        .flood_with_writes(Box::new(move |result| _ = done.send(result)));

    // A request is tried twice, for 5 s each.
    assert_eq!(answer.await.unwrap(), Err(StoreError::NotCommitted));
    assert_eq!(began.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn any_number_of_inboxes_hold_one_share_together() {
    let relay = Relay::start().await;
    let ws = relay.workspace(HANGS);
    for number in 0..2 * READERS {
        let inbox = realm(&format!("trueseal:{HANGS}-{number}"));
        relay.store.load(Partition::main(inbox), Box::new(drop));
    }
    assert_eq!(relay.hanging().await, READERS);

    ws.flood_with_reads();
    assert_eq!(relay.hanging().await, READERS + READERS / 2);
}
