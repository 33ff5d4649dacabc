//! Outages, unknown outcomes, competing writers and unusable keyspaces.

use crate::Keyspace;
use crate::proxy::{Fault, Proxy};
use drover_backends::scylla::{ConnectError, Options, Scylla};
use drover_common::prometheus::Page;
use drover_storage::StoreError::{self, NotCommitted, Unknown};
use drover_storage::contract::{Subject, outcomes, part, queue, realm, sample, wait};
use drover_storage::control::{ControlBatch, DirectoryKey, DirectoryKind, Outcome, Write};
use drover_storage::stream::{Append, Delete, Part};
use drover_storage::{Generation, Health, Partition, Store};
use drover_test_features::wait::until;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The value of every control record in these tests. No other request contains these bytes.
const VALUE: &[u8] = b"a control value";
/// The payload of the records whose writes are left unanswered.
const HANGS: &[u8] = b"a record that hangs";

fn proxied() -> (Keyspace, Proxy, Scylla) {
    proxied_with(|_| ())
}

fn proxied_with(adjust: impl FnOnce(&mut Options)) -> (Keyspace, Proxy, Scylla) {
    let keyspace = Keyspace::new();
    let proxy = Proxy::start(&keyspace.0.hosts[0]);
    let mut options = keyspace.0.clone();
    options.hosts = vec![proxy.address.to_string()];
    adjust(&mut options);
    (keyspace, proxy, Scylla::open(options).unwrap())
}

/// One record for a queue with a realm of its own.
fn one(key: u8, seq: u64, length: usize) -> Part {
    part(&key.to_string(), vec![sample(queue(key), seq, length)], vec![])
}

/// One record with the payload [`HANGS`] for each of this many queues of one realm.
fn hanging_records(queues: u16) -> Part {
    let record = |number: u16| {
        let mut append = sample(queue(1), 1, 1);
        append.stream.key[..2].copy_from_slice(&number.to_be_bytes());
        append.bytes = HANGS.into();
        append
    };
    part("1", (0..queues).map(record).collect(), vec![])
}

fn append(store: &Scylla, seq: u64) -> Result<(), StoreError> {
    outcomes(store, vec![one(1, seq, 1)])[0]
}

/// Number and length of each record of a queue.
fn stored(store: &Scylla, key: u8) -> Vec<(u64, usize)> {
    let records = wait(|done| store.read(queue(key), 0, usize::MAX, usize::MAX, done)).unwrap();
    records
        .iter()
        .map(|record| (record.seq, record.bytes.len()))
        .collect()
}

fn token(key: u8) -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::Token,
        name: vec![key],
    }
}

/// Commits a record together with a directory entry.
fn commit(store: &Scylla, key: u8, generation: u64) -> Result<Outcome, StoreError> {
    let batch = ControlBatch {
        checks: vec![],
        writes: vec![Write {
            key: vec![key],
            value: Some(VALUE.into()),
        }],
        directory: vec![(token(key), Some("entry".into()))],
    };
    wait(|done| store.commit(Partition::main(realm("a")), Generation(generation), batch, done))
}

fn is_committed(store: &Scylla, key: u8) -> bool {
    let record = wait(|done| store.get(Partition::main(realm("a")), vec![key], done)).unwrap();
    let owners = wait(|done| store.claim(Partition::main(realm("b")), vec![token(key)], done)).unwrap();
    let entry = wait(|done| store.lookup(vec![token(key)], done))
        .unwrap()
        .remove(0)
        .unwrap();
    assert_eq!(
        (owners == [realm("a")], entry.value == "entry"),
        (record.is_some(), record.is_some()),
        "half a commit"
    );
    record.is_some()
}

fn counter(store: &Scylla, name: &str) -> u64 {
    let mut page = Page::default();
    store.metrics(&mut page);
    let name = format!("weald_relay_scylla_{name} ");
    page.0
        .lines()
        .find_map(|line| line.strip_prefix(&name))
        .unwrap()
        .parse()
        .unwrap()
}

fn unusable(options: &Options) -> String {
    match Scylla::open(options.clone()).err() {
        Some(ConnectError::Unusable(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_silent_server_does_not_hold_up_the_start() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut options = Options::new(vec![silent.local_addr().unwrap().to_string()], "k");
    options.timeout = Duration::from_millis(100);
    assert!(matches!(Scylla::open(options), Err(ConnectError::Unavailable(_))));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn writes_are_refused_during_an_outage_or_on_a_full_disk_and_work_afterwards() {
    let (_keyspace, proxy, store) = proxied();
    for (seq, fault) in (1..).zip([None, Some(Fault::Reject), Some(Fault::Fail)]) {
        match fault {
            None => proxy.cut(),
            Some(fault) => proxy.fail(b"", fault),
        }
        until(|| matches!(store.health(), Health::Degraded(_)));
        assert_eq!(
            (append(&store, seq), commit(&store, 1, 1)),
            (Err(NotCommitted), Err(NotCommitted))
        );
        proxy.heal();
        until(|| store.health() == Health::Ready);
        assert_eq!(append(&store, seq), Ok(()));
    }
    assert_eq!(stored(&store, 1), [(1, 1), (2, 1), (3, 1)]);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn recovery_from_a_silent_outage_waits_for_no_timeout() {
    let (_keyspace, proxy, store) = proxied_with(|options| options.timeout = Duration::from_secs(600));
    proxy.silence();
    until(|| store.health() != Health::Ready);
    proxy.heal();
    let healed = Instant::now();
    until(|| store.health() == Health::Ready);
    println!("ready {:?} after the network", healed.elapsed());
    assert_eq!(append(&store, 1), Ok(()));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn each_realm_has_its_own_outcome_and_a_late_write_is_never_served() {
    let (keyspace, proxy, store) = proxied();
    for (key, fault, error) in [
        (2, Fault::Reject, NotCommitted),
        (3, Fault::LoseAnswer, Unknown),
        (4, Fault::Delay, Unknown),
        (5, Fault::Fail, Unknown),
    ] {
        assert_eq!(outcomes(&store, vec![one(key, 1, 1)]), [Ok(())]);
        proxy.fail(&[key; 32], fault);
        assert_eq!(
            outcomes(&store, vec![one(key, 2, 7), one(1, key.into(), 1)]),
            [Err(error), Ok(())]
        );
        proxy.heal();
        assert_eq!(
            stored(&store, key).len(),
            1 + usize::from(fault == Fault::LoseAnswer),
            "{fault:?}"
        );
    }
    assert_eq!(proxy.deliver_late(), 2, "the batch and its retry");
    for (name, least) in [
        ("retries_total", 2),
        ("timeouts_total", 4),
        ("unknown_outcomes_total", 2),
        ("batch_rows_sum", 6),
    ] {
        assert!(counter(&store, name) >= least, "{name}");
    }
    drop(store);
    let store = keyspace.open();
    assert_eq!(outcomes(&store, vec![one(4, 2, 9)]), [Ok(())]);
    assert_eq!(stored(&store, 4), [(1, 1), (2, 9)]);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_late_deletion_of_the_newest_record_does_not_free_its_number() {
    let (_keyspace, proxy, store) = proxied();
    for queries in 0..5 {
        let key = 1 + queries;
        for seq in 1..=2 {
            assert_eq!(outcomes(&store, vec![one(key, seq, 1)]), [Ok(())]);
        }

        proxy.fail(&[key; 32], Fault::Delay);
        let deletion = part(&key.to_string(), vec![], vec![Delete::Range(queue(key), 2..=2)]);
        assert_eq!(outcomes(&store, vec![deletion]), [Err(Unknown)]);
        proxy.heal();

        // After the unknown outcome, `head` seals the stream's bucket, which takes several queries. The delayed
        // deletion arrives at another point among them in each round.
        proxy.deliver_late_after_queries(&[key; 32], queries.into());
        let head = wait(|done| store.head(queue(key), done));
        assert_eq!(head, Ok(Some(2)), "after {queries} queries");
        proxy.deliver_late();
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_commit_with_an_unknown_outcome_is_decided_before_it_is_answered() {
    let (_keyspace, proxy, store) = proxied();
    proxy.fail(VALUE, Fault::LoseAnswer);
    assert_eq!(commit(&store, 1, 1), Ok(Outcome::Applied));
    proxy.fail(VALUE, Fault::Delay);
    assert_eq!(commit(&store, 2, 1), Err(NotCommitted));
    assert_eq!(proxy.deliver_late(), 1, "a conditional write is never retried");
    proxy.fail(VALUE, Fault::CutAfter);
    assert_eq!(commit(&store, 3, 1), Err(Unknown));
    until(|| store.health() != Health::Ready);
    proxy.heal();
    until(|| store.health() == Health::Ready);
    assert_eq!(
        [1, 2, 3].map(|key| is_committed(&store, key)),
        [true, false, true]
    );
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_next_start_completes_or_undoes_an_interrupted_commit() {
    for fault in [Fault::CutBefore, Fault::CutAfter] {
        let (keyspace, proxy, store) = proxied();
        proxy.fail(VALUE, fault);
        assert_eq!(commit(&store, 1, 1), Err(Unknown));
        drop(store);
        assert_eq!(is_committed(&keyspace.open(), 1), fault == Fault::CutAfter);
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_slow_database_fills_a_bounded_queue() {
    let (_keyspace, proxy, store) = proxied();
    proxy.fail(&[1; 32], Fault::Stall);
    let (large, (sender, answers)) = (one(1, 1, 1 << 20), std::sync::mpsc::channel());
    for _ in 0..300 {
        let sender = sender.clone();
        store.append(
            vec![large.clone()],
            Box::new(move |outcomes| sender.send(outcomes[0]).unwrap()),
        );
    }
    let refused = answers
        .try_iter()
        .filter(|outcome| *outcome == Err(NotCommitted))
        .count();
    assert!((240..=256).contains(&(300 - refused)), "{refused}");
    proxy.cut();
    drop(store);
    assert_eq!(answers.try_iter().filter(Result::is_err).count(), 300 - refused);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_realm_whose_writes_hang_keeps_no_other_from_writing() {
    // The writes that hang must outlast the test, or they would make room by timing out.
    let (_keyspace, proxy, store) = proxied_with(|options| options.timeout = Duration::from_secs(600));
    let _cut = proxy.cut_on_drop();
    proxy.fail(HANGS, Fault::Stall);

    // These are more streams than there may be requests in flight, and then more appends than the queue takes.
    store.append(vec![hanging_records(600)], Box::new(drop));
    until(|| proxy.stalled() >= 512);
    for _ in 0..20_000 {
        store.append(vec![one(1, 2, 1)], Box::new(drop));
    }

    assert_eq!(outcomes(&store, vec![one(2, 1, 1)]), [Ok(())]);
    assert_eq!(proxy.stalled(), 512);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_session_is_replaced_before_the_driver_closes_it_for_its_unanswered_requests() {
    let (_keyspace, proxy, store) = proxied();
    proxy.fail(HANGS, Fault::Stall);

    // Each write is tried twice, so these leave 600 requests unanswered. The driver would give up at 1024.
    assert_eq!(outcomes(&store, vec![hanging_records(300)]), [Err(Unknown)]);

    until(|| {
        let mut metrics = Page::default();
        store.metrics(&mut metrics);
        metrics.0.contains("reconnects_total 1")
    });
    assert_eq!(outcomes(&store, vec![one(2, 1, 1)]), [Ok(())]);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_full_batches_of_eight_shards_all_wait_for_a_slow_database() {
    let (_keyspace, proxy, store) = proxied();
    proxy.fail(&[1; 32], Fault::Stall);
    let record = one(1, 1, 1 << 20);
    let appends = (1..=64).map(|seq| Append {
        seq,
        ..record.appends[0].clone()
    });
    let batch = Part {
        appends: appends.collect(),
        ..record.clone()
    };

    let (sender, answers) = std::sync::mpsc::channel();
    for _ in 0..8 {
        let sender = sender.clone();
        store.append(
            vec![batch.clone()],
            Box::new(move |outcomes| _ = sender.send(outcomes[0])),
        );
    }
    let refused = answers
        .try_iter()
        .filter(|outcome| *outcome == Err(NotCommitted))
        .count();

    proxy.cut();
    assert_eq!(refused, 0);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_keyspace_has_one_writer_and_older_generations_are_refused() {
    let (mut keyspace, proxy, first) = proxied();
    assert_eq!(append(&first, 1), Ok(()));
    keyspace.0.identity = Some(2);
    assert!(matches!(
        Scylla::open(keyspace.0.clone()),
        Err(ConnectError::InUse)
    ));
    let reader = Scylla::open_read_only(keyspace.0.clone()).unwrap();
    assert_eq!(
        (stored(&reader, 1).len(), append(&reader, 2)),
        (1, Err(NotCommitted))
    );
    assert_eq!((append(&first, 2), stored(&reader, 1).len()), (Ok(()), 2));

    proxy.cut();
    until(|| first.health() != Health::Ready);
    let second = keyspace.open();
    proxy.heal();
    assert_eq!(append(&first, 3), Err(NotCommitted));
    until(|| matches!(first.health(), Health::Failed(_)));

    let newer = Part {
        generation: Generation(2),
        ..one(1, 3, 1)
    };
    assert_eq!(
        outcomes(&second, vec![newer, one(1, 4, 1)]),
        [Ok(()), Err(NotCommitted)]
    );
    assert_eq!(
        (commit(&second, 1, 2), commit(&second, 2, 1)),
        (Ok(Outcome::Applied), Ok(Outcome::Refused))
    );
    assert_eq!(stored(&second, 1).len(), 3);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn an_unusable_keyspace_is_refused_with_the_remedy() {
    let keyspace = Keyspace::new();
    let store = keyspace.open();
    assert!(keyspace.execute("ALTER TABLE $.records DROP budget"));
    assert_eq!(append(&store, 1), Err(NotCommitted));
    until(|| {
        store
            .health()
            .problem()
            .is_some_and(|it| it.contains("drover migrate"))
    });
    assert!(unusable(&keyspace.0).contains("records.budget: run drover migrate"));
    Scylla::migrate(keyspace.0.clone()).unwrap();
    until(|| store.health() == Health::Ready);
    assert_eq!(append(&store, 1), Ok(()));
    assert!(store.replace(|_| Err(std::io::Error::other("cut"))).is_err());
    assert!(keyspace.open().was_interrupted());
    keyspace.open().replace(|_| Ok(1)).unwrap();
    assert!(!keyspace.open().was_interrupted());
    assert!(keyspace.open().first_seq() > 1 << 32);

    assert!(keyspace.execute("UPDATE $.meta SET version = 99 WHERE id = 0 IF EXISTS"));
    assert!(unusable(&keyspace.0).contains("upgrade Drover"));

    // Even three nodes are no quorum of seven replicas. ScyllaDB refuses this change on tablets.
    let (datacenter,): (String,) = keyspace.row("SELECT data_center FROM system.local");
    let too_many = format!("{{'class': 'NetworkTopologyStrategy', '{datacenter}': 7}}");
    if keyspace.execute(&format!("ALTER KEYSPACE $ WITH replication = {too_many}")) {
        assert!(matches!(
            Scylla::open(keyspace.0.clone()),
            Err(ConnectError::Unavailable(_))
        ));
    } else {
        assert!(
            keyspace.execute("SELECT table_id FROM system.tablets LIMIT 1"),
            "refused without tablets"
        );
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_advised_statements_raise_the_replication_one_by_one() {
    // The keyspace gets no tables, because a table on tablets cannot have more replicas than there are nodes.
    let mut keyspace = Keyspace::new();
    keyspace.0.replicas_min = 3;
    let (datacenter,): (String,) = keyspace.row("SELECT data_center FROM system.local");
    assert!(keyspace.execute(&format!(
        "CREATE KEYSPACE $ WITH replication = {{'class': 'NetworkTopologyStrategy', '{datacenter}': 1}}"
    )));

    for replicas in ["2", "3"] {
        let advice = unusable(&keyspace.0);
        let (_, remedy) = advice.split_once("is less durable than required. Run: ").unwrap();
        let (statement, goal) = remedy.split_once(';').unwrap();
        assert!(goal.contains(&format!("'{datacenter}': 3")), "{advice}");
        assert!(keyspace.execute(statement), "{advice}");

        let (factors,): (BTreeMap<String, String>,) =
            keyspace.row("SELECT replication FROM system_schema.keyspaces WHERE keyspace_name = '$'");
        assert_eq!(factors[&datacenter], replicas);
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_replay_after_100_000_deletions_meets_no_tombstone_limit() {
    let mut keyspace = Keyspace::new();
    keyspace.0.bucket_records = Options::new(vec![], "").bucket_records;
    let store = keyspace.open();
    let records = (0..120_000).map(|seq| sample(queue(1), seq, 1)).collect();
    assert_eq!(outcomes(&store, vec![part("a", records, vec![])]), [Ok(())]);
    let is_kept = |seq: &u64| *seq > 40_000 && seq.is_multiple_of(10);
    let mut entries = wait(|done| store.index(queue(1), 0, usize::MAX, done)).unwrap();
    entries.retain(|entry| !is_kept(&entry.seq));
    assert!(entries.len() > 100_000);
    assert_eq!(
        outcomes(
            &store,
            vec![part("a", vec![], vec![Delete::Entries(queue(1), entries)])]
        ),
        [Ok(())]
    );
    assert!(
        stored(&store, 1)
            .iter()
            .map(|it| it.0)
            .eq((0..120_000).filter(is_kept))
    );
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn lookups_of_many_names_hold_up_no_other_request() {
    const LOOKUPS: usize = 16;
    const NAMES: usize = 256;
    let (_keyspace, proxy, store) = proxied();
    let before = proxy.executed();
    for _ in 0..LOOKUPS {
        store.lookup((0..=u8::MAX).map(token).collect(), Box::new(drop));
    }
    // A read that follows the lookups competes with them for the session's capacity, as a write would.
    let executed = wait(|done| {
        let proxy = proxy.clone();
        let count = move |usage: Result<u64, _>| done(usage.map(|_| proxy.executed() - before));
        store.usage(realm("a"), Box::new(count));
    });
    assert!(executed.unwrap() < LOOKUPS * NAMES / 4, "{executed:?}");
}
