//! Several writers on one keyspace: what a former owner can still do, and what others may do beside an owner.

use crate::Keyspace;
use crate::nodes::block_on;
use crate::proxy::{Fault, Proxy};
use drover_backends::scylla::{Node, NodeOptions, Scylla};
use drover_common::prometheus::Page;
use drover_storage::StoreError::{self, NotCommitted, Unknown};
use drover_storage::archive::{Loader, Source, dump};
use drover_storage::cluster::{Host, Membership as _, NodeId, Owner, Slot, Survey, View};
use drover_storage::contract::{Subject, outcomes, part, queue, realm, sample, wait};
use drover_storage::control::{Check, ControlBatch, DirectoryKey, DirectoryKind, Names, Outcome, Write};
use drover_storage::memory::Memory;
use drover_storage::stream::{Delete, Kind, Part};
use drover_storage::workspaces::{TOTALS_KEY, TOTALS_PART};
use drover_storage::{Generation, Partition, Store};
use drover_test_features::wait::until;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

/// Shards without connections.
struct Idle;

impl Host for Idle {
    fn publish(&self, _: Arc<View>, settled: Box<dyn FnOnce() + Send>) {
        settled();
    }

    fn renew(&self, _: u64) {}

    fn survey(&self, done: Box<dyn FnOnce(Survey) + Send>) {
        done(Survey::default());
    }

    fn reaches(&self, _: NodeId) -> bool {
        true
    }
}

/// A node behind a proxy of its own. In these tests, the realm with the name of a number owns the queue of that number.
struct Member {
    store: Scylla,
    node: Arc<Node>,
    proxy: Proxy,
}

impl Member {
    /// Joins. A member with the same identity is fenced at once.
    fn join(keyspace: &Keyspace, identity: i64) -> Self {
        let (proxy, mut options) = (Proxy::start(&keyspace.0.hosts[0]), keyspace.0.clone());
        options.hosts = vec![proxy.address.to_string()];
        (options.identity, options.timeout) = (Some(identity), Duration::from_secs(600));
        let mut settings = NodeOptions::default();
        // Nobody dials it.
        (settings.address, settings.lease) = (Some(proxy.address), Duration::from_secs(60));
        let (store, node) = Scylla::open_node(options, settings).unwrap();
        block_on(node.join(Arc::new(Idle))).unwrap();
        Self { store, node, proxy }
    }

    /// Stops its beats and its polls of the map, so that it notices nothing, like a node whose clocks stood still.
    fn freeze(&self) {
        self.proxy.stall_membership(self.node.view().unwrap().me.0);
        self.node.refresh();
        until(|| self.proxy.has_stalled_a_poll());
    }

    /// Starts the member that takes over, behind this one's back.
    fn successor(&self, keyspace: &Keyspace) -> Self {
        self.freeze();
        Self::join(keyspace, 1)
    }

    fn serves(&self, name: &str) -> Option<Generation> {
        match self.node.view()?.owner(Slot::of(&realm(name))) {
            Owner::Here(generation) => Some(generation),
            _ => None,
        }
    }

    fn take(&self, key: u8) -> Result<Option<u64>, StoreError> {
        let name = key.to_string();
        let generation = self.serves(&name).unwrap();
        wait(|done| self.store.take(realm(&name), queue(key), generation, done))
    }

    fn write(&self, part: Part) -> Result<(), StoreError> {
        let generation = self.serves(&part.realm.0).unwrap();
        outcomes(&self.store, vec![Part { generation, ..part }])[0]
    }

    fn append(&self, key: u8, seqs: RangeInclusive<u64>, length: usize) -> Result<(), StoreError> {
        let appends = seqs.map(|seq| sample(queue(key), seq, length)).collect();
        self.write(part(&key.to_string(), appends, vec![]))
    }

    fn delete(&self, key: u8, seqs: RangeInclusive<u64>) -> Result<(), StoreError> {
        self.write(part(
            &key.to_string(),
            vec![],
            vec![Delete::Range(queue(key), seqs)],
        ))
    }

    fn commit(&self, name: &str, batch: ControlBatch) -> Result<Outcome, StoreError> {
        let generation = self.serves(name).unwrap();
        wait(|done| {
            self.store
                .commit(Partition::main(realm(name)), generation, batch, done)
        })
    }

    /// Runs `request`, holds back its first batch that contains `marker`, and lets that go on after `meanwhile`.
    fn late<T: Send, U>(
        &self,
        marker: &[u8],
        request: impl FnOnce() -> T + Send,
        meanwhile: impl FnOnce() -> U,
    ) -> (T, U) {
        self.proxy.fail(marker, Fault::Hold);
        std::thread::scope(|scope| {
            let request = scope.spawn(request);
            until(|| self.proxy.is_holding());
            let other = meanwhile();
            self.proxy.release();
            (request.join().unwrap(), other)
        })
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.proxy.heal();
    }
}

/// Number and length of each record of a queue, on which its index agrees.
fn stored(store: &dyn Store, key: u8) -> Vec<(u64, usize)> {
    let records = wait(|done| store.read(queue(key), 0, usize::MAX, usize::MAX, done)).unwrap();
    let records: Vec<_> = records.iter().map(|it| (it.seq, it.bytes.len())).collect();
    let index = wait(|done| store.index(queue(key), 0, usize::MAX, done)).unwrap();
    assert_eq!(
        Vec::from_iter(index.iter().map(|it| (it.seq, it.bytes as usize))),
        records
    );
    records
}

fn run(seqs: RangeInclusive<u64>, length: usize) -> Vec<(u64, usize)> {
    seqs.map(|seq| (seq, length)).collect()
}

fn group(name: &str) -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::Group,
        name: format!("group {name}").into(),
    }
}

/// Writes the record `name` with the value `record NAME`, and the directory entry `group NAME` with the value `entry`.
fn founding(name: &str) -> ControlBatch {
    ControlBatch {
        checks: vec![],
        writes: vec![Write {
            key: name.into(),
            value: Some(format!("record {name}").into()),
        }],
        directory: vec![(group(name), Some("entry".into()))],
    }
}

/// Whether realm `owner` has committed [`founding`]. The entry is read first, so it is not the load that resolves it.
fn is_founded(store: &dyn Store, owner: &str, name: &str) -> bool {
    let entry = wait(|done| store.lookup(vec![group(name)], done))
        .unwrap()
        .remove(0);
    let entry = entry.filter(|entry| entry.realm == realm(owner));
    let listed = wait(|done| store.names(Names::GroupsOf(realm(owner)), done)).unwrap();
    assert_eq!(listed.into_iter().find(|entry| entry.key == group(name)), entry);
    let record = wait(|done| store.get(Partition::main(realm(owner)), name.into(), done)).unwrap();
    assert_eq!(
        entry.map(|entry| entry.value),
        record.as_ref().map(|_| "entry".into()),
        "half a commit"
    );
    record.is_some()
}

fn reader(keyspace: &Keyspace) -> Scylla {
    Scylla::open_read_only(keyspace.0.clone()).unwrap()
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn writes_that_land_after_the_seal_are_never_served_or_acknowledged() {
    let keyspace = Keyspace::new();
    let (old, reader) = (Member::join(&keyspace, 1), reader(&keyspace));
    assert_eq!(old.append(1, 1..=63, 1), Ok(()));
    // The 64th record completes a pack.
    let (outcome, new) = old.late(
        &[1; 32],
        || old.append(1, 64..=65, 2),
        || {
            let new = old.successor(&keyspace);
            assert_eq!((new.take(1), new.append(1, 64..=133, 3)), (Ok(Some(63)), Ok(())));
            new
        },
    );
    assert_eq!(outcome, Err(Unknown));
    // Nor can it open a bucket, or seal that of its successor.
    assert_eq!(
        (old.append(1, 66..=300, 2), old.take(1)),
        (Err(Unknown), Err(Unknown))
    );
    assert_eq!(new.append(1, 134..=140, 3), Ok(()));
    let expected = [run(1..=63, 1), run(64..=140, 3)].concat();
    assert_eq!(
        (stored(&new.store, 1), stored(&reader, 1)),
        (expected.clone(), expected.clone())
    );

    // A late deletion removes what was decided, and nothing of the successor's.
    let (outcome, newest) = new.late(
        &[1; 32],
        || new.delete(1, 100..=140),
        || {
            let newest = new.successor(&keyspace);
            assert_eq!(
                (newest.take(1), newest.append(1, 141..=141, 4)),
                (Ok(Some(140)), Ok(()))
            );
            newest
        },
    );
    assert_eq!(outcome, Err(Unknown));
    assert_eq!(stored(&newest.store, 1), [&expected[..99], &[(141, 4)]].concat());
    let some = wait(|done| newest.store.read_seqs(queue(1), vec![100, 141], usize::MAX, done));
    assert_eq!(some.unwrap().len(), 1);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_fenced_writer_acknowledges_nothing_and_creates_no_record() {
    let keyspace = Keyspace::new();
    let old = Member::join(&keyspace, 1);
    assert_eq!(old.append(1, 1..=1, 1), Ok(()));
    for name in ["a", "b", "c"] {
        assert_eq!(old.commit(name, founding(name)), Ok(Outcome::Applied));
    }
    // The successor has touched none of them, so every write below succeeds in the database.
    let new = old.successor(&keyspace);
    assert_eq!(
        (old.append(1, 2..=2, 1), old.take(1)),
        (Err(Unknown), Err(Unknown))
    );
    let failing = ControlBatch {
        checks: vec![Check::Absent("a".into())],
        ..ControlBatch::default()
    };
    for (name, batch) in [
        ("a", failing),
        ("a", founding("b")),
        ("b", ControlBatch::default()),
    ] {
        assert_eq!(old.commit(name, batch), Err(Unknown));
    }
    let claim = wait(|done| {
        old.store
            .claim(Partition::main(realm("c")), vec![group("c")], done)
    });
    assert_eq!(
        (claim, old.commit("c", founding("d"))),
        (Err(Unknown), Err(Unknown))
    );
    assert_eq!(
        (new.take(1), is_founded(&new.store, "c", "d")),
        (Ok(Some(2)), true)
    );

    // What the successor has found missing stays empty, however often the former owner tries.
    assert_eq!((new.take(2), is_founded(&new.store, "e", "e")), (Ok(None), false));
    for _ in 0..2 {
        assert_eq!(old.append(2, 1..=1, 1), Err(NotCommitted));
        assert_eq!(old.commit("e", founding("e")), Err(NotCommitted));
    }
    assert_eq!(
        new.append(2, 1..=1, 2),
        Err(Unknown),
        "the condition catches the creation"
    );
    assert_eq!((new.take(2), new.append(2, 1..=1, 2)), (Ok(None), Ok(())));
    assert_eq!(new.commit("e", founding("f")), Ok(Outcome::Applied));
    assert!(!is_founded(&new.store, "e", "e") && stored(&new.store, 2) == [(1, 2)]);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn one_read_confirms_a_whole_batch_and_does_not_wait_for_the_usage() {
    let keyspace = Keyspace::new();
    let member = Member::join(&keyspace, 1);
    let append = |seq| {
        let parts = (1..=8).map(|key| {
            let name = format!("realm {key}");
            Part {
                generation: member.serves(&name).unwrap(),
                usage: Some(seq),
                ..part(&name, vec![sample(queue(key), seq, 1)], vec![])
            }
        });
        outcomes(&member.store, parts.collect())
    };
    assert_eq!(append(1), [Ok(()); 8]);
    member.freeze();
    let before = member.proxy.executed();
    // Only a usage write names its realm.
    let (outcomes, ()) = member.late(
        b"realm 3",
        || append(2),
        || until(|| member.proxy.executed() > before),
    );
    assert_eq!((outcomes, member.proxy.executed() - before), (vec![Ok(()); 8], 1));
}

/// Appends one record to each of these queues of realm "a", and passes the usage that follows from them.
fn counted(member: &Member, usage: &mut u64, queues: &[u8], seq: u64) -> Result<(), StoreError> {
    let appends = Vec::from_iter(queues.iter().map(|key| sample(queue(*key), seq, 10)));
    *usage += appends.iter().map(|it| u64::from(it.budget_bytes)).sum::<u64>();
    let part = Part {
        generation: member.serves("a").unwrap(),
        usage: Some(*usage),
        ..part("a", appends, vec![])
    };
    outcomes(&member.store, vec![part])[0]
}

/// How many requests of this kind a store has made.
fn requests(store: &Scylla, kind: &str) -> u64 {
    let mut page = Page::default();
    store.metrics(&mut page);
    let name = format!("weald_relay_scylla_{kind}_seconds_count ");
    page.0
        .lines()
        .find_map(|line| line.strip_prefix(&name)?.parse().ok())
        .unwrap()
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_usage_costs_no_write_and_is_exact_after_a_takeover() {
    let keyspace = Keyspace::new();
    let (old, mut usage) = (Member::join(&keyspace, 1), 0);
    let of = |store: &Scylla| wait(|done| store.usage(realm("a"), done)).unwrap();
    counted(&old, &mut usage, &[1, 2], 0).unwrap();
    let before = requests(&old.store, "write");
    (1..=100).for_each(|seq| counted(&old, &mut usage, &[1 + seq as u8 % 2], seq).unwrap());
    assert_eq!(requests(&old.store, "write") - before, 100);
    // Enough for the checkpoint to be renewed twice, the second time without the mark of queue 2.
    let many = Vec::from_iter(3..=102);
    (101..200).for_each(|seq| counted(&old, &mut usage, &many, seq).unwrap());
    counted(&old, &mut usage, &[2], 200).unwrap();
    let reader = reader(&keyspace);
    assert_eq!(
        wait(|done| reader.usages(None, 9, done)),
        Ok(vec![(realm("a"), usage)])
    );

    let new = old.successor(&keyspace);
    assert_eq!(of(&new.store), usage);
    // The former owner's records lie beyond the seal, or are not written for want of a mark.
    for key in [2, 200] {
        assert!(counted(&old, &mut usage.clone(), &[key], 201).is_err());
    }
    assert_eq!(of(&reader), usage);
    counted(&new, &mut usage, &[2, 200], 201).unwrap();
    assert_eq!([of(&new.store), of(&reader)], [usage; 2]);
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn an_upgraded_keyspace_keeps_its_version_and_its_usage_rows_until_it_is_migrated() {
    let keyspace = Keyspace::new();
    Scylla::migrate(keyspace.0.clone()).unwrap();
    assert!(keyspace.execute("UPDATE $.meta SET version = 3 WHERE id = 0 IF EXISTS"));
    let (mut usage, mut row) = (0, 0);
    for (seq, version) in [(0, 3), (1, 4)] {
        let member = Member::join(&keyspace, 1);
        counted(&member, &mut usage, &[1], seq).unwrap();
        row = if version == 3 { usage as i64 } else { row };
        assert_eq!(
            keyspace.row::<(i32,)>("SELECT version FROM $.meta WHERE id = 0"),
            (version,)
        );
        assert_eq!(keyspace.row::<(i64,)>("SELECT bytes FROM $.usage"), (row,));
        assert_eq!(wait(|done| reader(&keyspace).usage(realm("a"), done)), Ok(usage));
        Scylla::migrate(keyspace.0.clone()).unwrap();
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_keyspace_that_no_node_has_joined_can_be_migrated() {
    let keyspace = Keyspace::new();
    Scylla::migrate(keyspace.0.clone()).unwrap();
    assert!(keyspace.execute("UPDATE $.meta SET version = 3 WHERE id = 0 IF EXISTS"));
    let (before, after) = Scylla::migrate(keyspace.0.clone()).unwrap();
    assert_eq!((before, after.current), (3, 4));
    counted(&Member::join(&keyspace, 1), &mut 0, &[1], 0).unwrap();
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn totals_are_saved_without_a_conditional_write_and_a_late_save_loses() {
    let keyspace = Keyspace::new();
    let (old, reader) = (Member::join(&keyspace, 1), reader(&keyspace));
    let totals = Partition::new(realm("a"), TOTALS_PART);
    let save = |member: &Member, value: Option<&'static str>| {
        let mut batch = ControlBatch::default();
        batch.writes.push(Write {
            key: TOTALS_KEY.into(),
            value: value.map(Into::into),
        });
        wait(|done| {
            member
                .store
                .commit(totals.clone(), member.serves("a").unwrap(), batch, done)
        })
    };
    let saved = || {
        let value = wait(|done| reader.get(totals.clone(), TOTALS_KEY.into(), done)).unwrap();
        let scanned = wait(|done| reader.load(totals.clone(), done)).unwrap();
        assert_eq!(scanned.first().map(|record| &record.1), value.as_ref());
        value
    };
    assert_eq!(save(&old, Some("created")), Ok(Outcome::Applied));
    old.freeze();
    let before = requests(&old.store, "conditional");
    assert_eq!(save(&old, Some("plain")), Ok(Outcome::Applied));
    assert_eq!(
        (saved(), requests(&old.store, "conditional")),
        (Some("plain".into()), before)
    );

    let new = Member::join(&keyspace, 1);
    assert_eq!(save(&new, Some("successor")), Ok(Outcome::Applied));
    assert_eq!(
        (save(&old, Some("late")), saved()),
        (Err(Unknown), Some("successor".into()))
    );
    for value in [None, Some("another workspace")] {
        assert_eq!(
            (save(&new, value), saved()),
            (Ok(Outcome::Applied), value.map(Into::into))
        );
    }
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn a_commit_across_a_takeover_is_whole_or_absent_and_never_acknowledged() {
    let keyspace = Keyspace::new();
    let (mut old, reader) = (Member::join(&keyspace, 1), reader(&keyspace));
    // What is held back, whether the successor loads the realm meanwhile, and whether a rival wants the name.
    for (name, marker, loads, has_rival) in [
        ("a", "record a", true, false),
        ("b", "record b", false, true),
        ("c", "record c", false, false),
        ("d", "entry", true, false),
    ] {
        let (outcome, new) = old.late(
            marker.as_bytes(),
            || old.commit(name, founding(name)),
            || {
                let new = old.successor(&keyspace);
                assert!(!is_founded(if loads { &new.store } else { &reader }, name, name));
                if has_rival {
                    assert_eq!(new.commit("rival", founding(name)), Ok(Outcome::Applied));
                }
                new
            },
        );
        assert_eq!(outcome, Err(Unknown), "{name}");
        let is_in_force = !loads && !has_rival;
        assert_eq!(is_founded(&new.store, name, name), is_in_force, "{name}");
        let expected = if is_in_force {
            Outcome::Refused
        } else {
            Outcome::Applied
        };
        assert_eq!(new.commit("rival", founding(name)), Ok(expected), "{name}");
        old = new;
    }

    // The owner dies between its commit and the resolution of the entry.
    old.late(
        "record e".as_bytes(),
        || _ = old.commit("e", founding("e")),
        || old.proxy.fail(b"entry", Fault::Reject),
    );
    let pending = || keyspace.row::<(i64,)>("SELECT count(pending) FROM $.directory").0;
    assert!(pending() == 1 && is_founded(&reader, "e", "e"));
    let new = old.successor(&keyspace);
    assert_eq!(new.commit("rival", founding("e")), Ok(Outcome::Refused));
    assert_eq!(new.commit("e", founding("f")), Ok(Outcome::Applied));
    assert!(pending() == 0 && is_founded(&reader, "e", "e"));
}

/// Two members with even shares, and for each the number of a realm that it serves.
fn pair(keyspace: &Keyspace, first: Member) -> [(Member, u8); 2] {
    let members = [first, Member::join(keyspace, 2)];
    let share = |member: &Member| {
        let view = member.node.view().unwrap();
        Slot::all()
            .filter(|slot| matches!(view.owner(*slot), Owner::Here(_)))
            .count()
    };
    until(|| members.iter().all(|member| share(member) == 512));
    members.map(|member| {
        let key = (1..=u8::MAX).find(|key| member.serves(&key.to_string()).is_some());
        (member, key.unwrap())
    })
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn others_list_export_and_erase_beside_a_writer_and_change_nothing_of_its() {
    let keyspace = Keyspace::new();
    let [(writer, key), (other, _)] = pair(&keyspace, Member::join(&keyspace, 1));
    let (name, reader) = (key.to_string(), reader(&keyspace));
    let versions = || {
        let (stream,): (i64,) = keyspace.row("SELECT max(version) FROM $.streams");
        (
            stream,
            keyspace.row::<(i64,)>("SELECT max(version) FROM $.control"),
        )
    };
    for round in 1..=3 {
        assert_eq!(writer.append(key, round * 40 - 39..=round * 40, 1), Ok(()));
        assert_eq!(
            writer.commit(&name, founding(&round.to_string())),
            Ok(Outcome::Applied)
        );
        let before = versions();
        for store in [&writer.store, &other.store, &reader] {
            let copy = Memory::default();
            let mut loader = Loader::new(&copy);
            let source = Source::Live(tempfile::tempfile().unwrap());
            dump(store, source, &mut |chunk| loader.load(&chunk.to_vec().into())).unwrap();
            assert_eq!(stored(&copy, key), run(1..=round * 40, 1));
            assert!(is_founded(&copy, &name, &round.to_string()));
        }
        assert_eq!((other.store.erase(), versions()), (Ok(()), before));
    }

    // Neither another node's generation nor an earlier one writes.
    let generation = writer.serves(&name).unwrap();
    for (store, generation) in [(&other.store, generation), (&writer.store, Generation::FIRST)] {
        let part = Part {
            generation,
            ..part(&name, vec![sample(queue(key), 121, 1)], vec![])
        };
        assert_eq!(outcomes(store, vec![part]), [Err(NotCommitted)]);
        let commit =
            wait(|done| store.commit(Partition::main(realm(&name)), generation, founding("x"), done));
        let take = wait(|done| store.take(realm(&name), queue(key), generation, done));
        assert_eq!((commit, take), (Err(NotCommitted), Err(NotCommitted)));
    }

    // Only its owner removes an empty queue, and the floor is then the same everywhere.
    let queues = || {
        wait(|done| reader.streams(Some(Kind::QUEUE), None, 9, done))
            .unwrap()
            .len()
    };
    assert_eq!(
        (writer.delete(key, 0..=120), other.store.erase(), queues()),
        (Ok(()), Ok(()), 1)
    );
    assert_eq!(wait(|done| other.store.head(queue(0), done)), Ok(None));
    assert_eq!((writer.store.erase(), queues()), (Ok(()), 0));
    assert_eq!(wait(|done| other.store.head(queue(0), done)), Ok(Some(120)));
    assert_eq!(
        (writer.take(key), writer.append(key, 121..=121, 1)),
        (Ok(Some(120)), Ok(()))
    );
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn nothing_cached_outlives_its_generation_and_offline_commands_fit_in_between() {
    let keyspace = Keyspace::new();
    let first = Member::join(&keyspace, 1);
    let keys = 1..=12;
    for key in keys.clone() {
        assert_eq!(first.append(key, 1..=1, 1), Ok(()));
        assert_eq!(
            first.commit(&key.to_string(), ControlBatch::default()),
            Ok(Outcome::Applied)
        );
    }
    let [(first, _), (second, key)] = pair(&keyspace, first);
    let name = key.to_string();
    assert!(keys.contains(&key));
    assert_eq!(
        (second.take(key), second.append(key, 2..=2, 1)),
        (Ok(Some(1)), Ok(()))
    );
    assert_eq!(second.commit(&name, founding("a")), Ok(Outcome::Applied));
    assert_eq!(stored(&first.store, key), run(1..=2, 1));
    drop(second);
    until(|| first.serves(&name).is_some());
    assert_eq!(
        (first.take(key), first.append(key, 3..=3, 1)),
        (Ok(Some(2)), Ok(()))
    );
    assert_eq!(first.commit(&name, founding("b")), Ok(Outcome::Applied));
    drop(first);

    let offline = keyspace.open();
    let emptied = part(&name, vec![], vec![Delete::Range(queue(key), 0..=3)]);
    assert_eq!(outcomes(&offline, vec![emptied]), [Ok(())]);
    let partition = Partition::main(realm(&name));
    assert_eq!(
        wait(|done| offline.commit(partition, Generation::FIRST, founding("c"), done)),
        Ok(Outcome::Applied)
    );
    drop(offline);

    let last = Member::join(&keyspace, 1);
    assert_eq!(last.store.erase(), Ok(()));
    let queues = wait(|done| last.store.streams(Some(Kind::QUEUE), None, 99, done)).unwrap();
    assert_eq!((queues.len(), last.take(key)), (11, Ok(Some(3))));
    assert!(
        ["a", "b", "c"]
            .iter()
            .all(|it| is_founded(&last.store, &name, it))
    );
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn the_upgrade_resolves_and_indexes_the_entries_of_schema_2() {
    let keyspace = Keyspace::new();
    drop(keyspace.open());
    // There, `pending` is the version that the commit sets.
    let entries = [
        ("a", "value", "null"),
        ("b", "pending_value", "7"),
        ("c", "pending_value", "8"),
    ];
    let entries = entries.map(|(name, column, pending)| {
        format!(
            "INSERT INTO $.directory (kind, name, owner, {column}, pending) \
             VALUES (2, textAsBlob('group {name}'), '{name}', textAsBlob('entry'), {pending})"
        )
    });
    let records = [("a", b'a'), ("b", b'b'), ("c", b'x')].map(|(name, key)| {
        format!(
            "INSERT INTO $.control (name, key, value, version, generation) \
             VALUES ('{name}', 0x00{key:x}, 0x01, 7, 1)"
        )
    });
    // An interrupted upgrade has listed a group that the earlier release removed afterwards.
    let others = [
        "INSERT INTO $.names (kind, realm, name, owner, value) VALUES (2, 'd', 0x01, 'd', 0x01)",
        "UPDATE $.meta SET version = 2 WHERE id = 0 IF EXISTS",
    ];
    keyspace
        .queries(&[&entries[..], &records, &others.map(String::from)].concat())
        .unwrap();
    let store = keyspace.open();
    assert_eq!(
        keyspace.row::<(i64,)>("SELECT count(pending) FROM $.directory"),
        (0,)
    );
    let (version,): (i64,) = keyspace.row("SELECT version FROM $.control WHERE name = 'c' LIMIT 1");
    assert_ne!(version, 7, "the old commit must not apply late");
    assert_eq!(
        ["a", "b", "c"].map(|name| is_founded(&store, name, name)),
        [true, true, false]
    );
    assert_eq!(
        wait(|done| store.names(Names::GroupsOf(realm("d")), done)),
        Ok(vec![])
    );
    // The process that upgraded reads the index too, and no longer the whole directory.
    assert!(keyspace.execute("DELETE FROM $.names WHERE kind = 2 AND realm = 'a'"));
    assert_eq!(
        wait(|done| store.names(Names::GroupsOf(realm("a")), done)),
        Ok(vec![])
    );
}
