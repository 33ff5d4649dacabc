//! What long histories cost a DROP, a takeover and a RECON: entries read, memory for indexes, and the order of answers.
//! The usual run scales the pages and the budget down with the histories.

use bytes::Bytes;
use drover_engine::weald::stored_barrier;
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
use drover_storage::ids::{IdFiles, Job, Output, prefix};
use drover_storage::log::{IndexEntry, Record};
use drover_storage::stream::{self, Append, Listed, Part, Stream};
use drover_storage::{Appended, Done, Generation, Health, Partition, RealmId, Records, StoreError, wait};
use drover_test_features::runs::usual_or_long;
use drover_test_host::weald::*;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::recon;
use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const MIB: usize = 1 << 20;
/// The records in a page of the relay's indexes, by default.
const FULL_PAGE: usize = 4096;
const APPENDS_PER_PART: usize = 1 << 16;
const APPEND_ATTEMPTS_MAX: usize = 30;
/// Long enough for a sweep of the indexes.
const SWEEP_MS: u64 = 11_000;

fn nth_group(n: usize) -> GroupId {
    GroupId(Hash::of(&[&n.to_le_bytes()]).0)
}

fn stream_of(group: GroupId) -> Stream {
    Stream {
        kind: stream::Kind::ENVELOPES,
        key: group.0,
    }
}

/// The id of an invented envelope. It is no real hash, because millions of those would take too long.
fn invented_id(seq: u64) -> Hash {
    let mut id = Hash([0; 32]);
    id.0[..8].copy_from_slice(&seq.to_le_bytes());
    id
}

/// A relay with id files, and a workspace with two authorizers.
struct Scene {
    world: World,
    workspace: Workspace,
    second: Device,
    files: IdFiles,
    _folder: tempfile::TempDir,
}

impl Scene {
    fn new(page: usize, index_bytes_max: usize) -> Self {
        let config = config(|c| (c.recon_piece_items, c.index_bytes_max) = (page, index_bytes_max));
        let folder = tempfile::tempdir().unwrap();
        let mut world = World::on(Store::open(&folder.path().join("store")), config);
        let files = world.keep_ids_in(&folder.path().join("ids"));

        let second = Device::new(6);
        let mut workspace = world.found("ws:one", &[&second], &[group(1)]);
        let c = world.login(&workspace.founder.clone(), &[group(1)]);
        let set = workspace.next().with(|set| set.authorizers.push(second.public()));
        let set = set.by(&workspace.founder);
        world.accept(c, &mut workspace, set);
        Self {
            world,
            workspace,
            second,
            files,
            _folder: folder,
        }
    }

    /// Stores a group's history behind the relay's back, as its previous owner would have.
    fn invent(&self, group: GroupId, count: usize) {
        let append = |seq| Append {
            stream: stream_of(group),
            seq,
            id: invented_id(seq),
            bytes: Bytes::from_static(&[0]),
            budget_bytes: 0,
        };
        for first in (1..=count).step_by(APPENDS_PER_PART) {
            let seqs = (first as u64..=count as u64).take(APPENDS_PER_PART);
            self.append(seqs.map(append).collect());
        }
    }

    /// Stores these records. Millions of them come faster than an unoptimised store seals its segments, so it refuses
    /// some after a wait. They are then sent again, as a client's would be.
    fn append(&self, appends: Vec<Append>) {
        let store = &self.world.store.inner;
        for _ in 0..APPEND_ATTEMPTS_MAX {
            let parts = vec![Part {
                appends: appends.clone(),
                ..Part::new(RealmId("ws:one".into()), Generation::FIRST)
            }];
            let outcome = wait(|done| store.append(parts, Box::new(|outcomes| done(outcomes[0]))));
            if outcome != Err(StoreError::NotCommitted) {
                return outcome.unwrap();
            }
        }
        panic!("the store keeps refusing records");
    }

    fn login(&mut self, group: GroupId) -> C {
        self.world
            .login(&self.workspace.founder, &[self::group(1), group])
    }

    fn restart(&mut self) {
        self.world.restart();
        self.world.directory.set_id_files(self.files.clone());
    }

    /// Allows DROPs in a group.
    fn authorize(&mut self, c: C, group: GroupId) -> Chain {
        let chain = self.world.begin_chain(c, group, Device::new(801));
        let p = a_policy(group, 1, 0, &[&self.workspace.founder, &self.second]);
        assert_eq!(self.world.ask1(c, policy(&p)), acked(p.digest()));
        chain
    }

    /// Answers the held reads of indexes in their order, and calls `after_each`. Returns the most memory that the
    /// indexes have taken meanwhile.
    fn read_indexes(&mut self, mut after_each: impl FnMut(&mut World)) -> usize {
        let mut most = 0;
        self.world.pump();
        while self.world.waiting(Kind::Index) > 0 {
            self.world.release_one(Kind::Index);
            // A search of the id files is submitted only at the end of a turn.
            self.world.pump();
            most = most.max(self.world.directory.index_bytes());
            after_each(&mut self.world);
        }
        self.world.release(Kind::Index);
        most
    }

    /// Creates a group for each of the `histories`, with that many stored envelopes, and logs a connection in for it.
    fn take_over(&mut self, histories: impl Iterator<Item = usize>) -> Vec<(GroupId, C)> {
        let mut groups = Vec::new();
        for (n, history) in histories.enumerate() {
            self.invent(nth_group(n), history);
            groups.push((nth_group(n), self.login(nth_group(n))));
        }
        groups
    }

    /// Runs a pass of the eraser, and returns how many entries it has read.
    fn erase(&self) -> usize {
        let counted = Arc::new(Counted {
            store: self.world.store.inner.clone(),
            entries: Arc::default(),
        });
        let store: Arc<dyn drover_storage::Store> = counted.clone();
        assert_eq!(self.files.erase_stale(&Arc::downgrade(&store), stored_barrier), 0);
        counted.entries.load(Relaxed)
    }

    /// Whether the id files list this invented envelope.
    fn is_filed(&self, group: GroupId, seq: u64) -> bool {
        let Output::Open(Some(summary)) = self.files.task(Job::Open(stream_of(group))).run() else {
            panic!("the group has id files");
        };
        let sought = vec![(summary, prefix(&invented_id(seq)))];
        matches!(self.files.task(Job::Find(sought)).run(), Output::Find(found) if found == [Ok(vec![seq])])
    }
}

/// A store that counts the entries that are read from it. It has only the methods that the eraser needs.
struct Counted {
    store: Arc<dyn drover_storage::Store>,
    entries: Arc<AtomicUsize>,
}

macro_rules! unused {
    ($(fn $name:ident($($parameter:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $(_: $parameter),*) $(-> $result)? {
            unreachable!("the eraser does not call {}", stringify!($name))
        })*
    };
}

impl drover_storage::Store for Counted {
    fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>) {
        let entries = self.entries.clone();
        let count = move |result: Result<Vec<IndexEntry>, StoreError>| {
            entries.fetch_add(result.as_ref().map_or(0, Vec::len), Relaxed);
            done(result);
        };
        self.store.index(stream, from, max, Box::new(count));
    }

    fn scan(&self, partition: Partition, from: Vec<u8>, bytes_max: usize, done: Done<Records>) {
        self.store.scan(partition, from, bytes_max, done);
    }

    fn lookup(&self, keys: Vec<DirectoryKey>, done: Done<Vec<Option<DirectoryEntry>>>) {
        self.store.lookup(keys, done);
    }

    unused! {
        fn append(Vec<Part>, Appended);
        fn head(Stream, Done<Option<u64>>);
        fn read(Stream, u64, usize, usize, Done<Vec<Record>>);
        fn read_seqs(Stream, Vec<u64>, usize, Done<Vec<Record>>);
        fn usage(RealmId, Done<u64>);
        fn streams(Option<stream::Kind>, Option<Stream>, usize, Done<Vec<Listed>>);
        fn usages(Option<RealmId>, usize, Done<Vec<(RealmId, u64)>>);
        fn get(Partition, Vec<u8>, Done<Option<Bytes>>);
        fn commit(Partition, Generation, ControlBatch, Done<Outcome>);
        fn partitions(String, Option<Partition>, usize, Done<Vec<Partition>>);
        fn claim(Partition, Vec<DirectoryKey>, Done<Vec<RealmId>>);
        fn directory(DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError>;
        fn health() -> Health;
    }
}

/// The entries read must not exceed twice those below the barrier plus 50 000. The usual run scales that allowance down
/// with its pages. The id files are used first as the DROP has left them, and then as the eraser has left them, each
/// time before and after a restart.
#[test]
fn a_drop_with_its_erasure_and_the_next_sends_reads_little_more_than_it_deletes() {
    let page = usual_or_long(256, FULL_PAGE);
    let history = usual_or_long(20_000, 10_000_000);
    let mut scene = Scene::new(page, usual_or_long(MIB, 256 * MIB));
    let [(g, mut c)] = scene.take_over([history].into_iter())[..] else {
        unreachable!()
    };
    let chain = scene.authorize(c, g);
    let mut head = scene.world.stored(c, g, b"kept");
    scene.world.advance(SWEEP_MS);

    // A snapshot of 70 envelopes stays at the front, and so hides the deletions from a sample of the first ones.
    let snapshot = Vec::from_iter((1..=70).map(invented_id));
    for (barrier, deleted) in [(171, 100), (5172, 5000)] {
        let mut before = scene.world.store.index_entries();
        let mut read = 0;
        let request = chain.drop(invented_id(barrier), &snapshot);
        let kept = if barrier == 171 { 70 } else { 71 };
        assert_eq!(
            scene.world.ask1(c, drop_frame(&request)),
            drop_ran(deleted, 0, kept)
        );

        for step in 0..4 {
            match step {
                1 | 3 => {
                    scene.restart();
                    c = scene.login(g);
                }
                2 => read += scene.erase(),
                _ => {}
            }
            head += 1;
            assert_eq!(scene.world.stored(c, g, &head.to_le_bytes()), head);
            assert_eq!(scene.world.stored(c, g, b"kept"), history as u64 + 1);
            read += scene.world.store.index_entries() - before;
            before = scene.world.store.index_entries();
        }

        let bound = 2 * (deleted + kept) as usize + 50_000 * page / FULL_PAGE;
        assert!(read <= bound, "{read} entries for {deleted} deleted");
        let filed = [70, 71, barrier - 1, barrier].map(|seq| scene.is_filed(g, seq));
        assert_eq!(filed, [true, false, false, true]);
    }
}

#[test]
fn a_recon_and_a_drop_of_a_long_history_keep_to_the_memory_for_indexes() {
    let budget = usual_or_long(MIB, 16 * MIB);
    let history = usual_or_long(70_000, 10_000_000);
    let mut scene = Scene::new(usual_or_long(1024, FULL_PAGE), budget);
    let [(g, c)] = scene.take_over([history].into_iter())[..] else {
        unreachable!()
    };
    let chain = scene.authorize(c, g);

    scene.world.hold(Kind::Index);
    scene
        .world
        .say(c, recon(g, &recon::opening(&[recon::item(1, &invented_id(0))])));
    let most = scene.read_indexes(|_| {});
    assert_matches!(
        scene.world.take_all(c).last().map(|last| Got::of(last)),
        Some(Got::Recon(..))
    );
    assert!((1..=2 * budget).contains(&most), "the RECON takes {most} bytes");

    scene.world.hold(Kind::Index);
    scene.world.say(c, drop_frame(&chain.drop(invented_id(101), &[])));
    let most = scene.read_indexes(|_| {});
    assert_eq!(only(scene.world.got(c)), drop_ran(100, 0, 0));
    assert!(most <= 2 * budget, "the DROP takes {most} bytes");
}

#[test]
fn a_takeover_keeps_to_the_memory_for_indexes() {
    let budget = usual_or_long(MIB, 16 * MIB);
    let page = usual_or_long(512, FULL_PAGE);
    let mut scene = Scene::new(page, budget);
    // Most groups are too short to file their ids as they load.
    let history = |n: usize| page * if n.is_multiple_of(20) { 7 } else { 2 };
    let groups = scene.take_over((0..usual_or_long(80, 2000)).map(history));

    scene.world.hold(Kind::Index);
    for (g, c) in &groups {
        scene.world.push(*c, send(*g, b"first"));
    }
    let most = scene.read_indexes(|_| {});
    for (n, (_, c)) in groups.iter().enumerate() {
        assert_eq!(only(scene.world.got(*c)).ack_seq(), Some(history(n) as u64 + 1));
    }
    assert!((1..=2 * budget).contains(&most), "{most} bytes");
}

/// A wait is counted in the entries that the store reads meanwhile. The short groups' SENDs arrive last.
#[test]
fn short_groups_pass_long_ones_that_load() {
    let page = usual_or_long(128, FULL_PAGE);
    let long_groups = usual_or_long(80, 200);
    let mut scene = Scene::new(page, 16 * MIB * page / FULL_PAGE);
    let histories = std::iter::repeat_n(6 * page, long_groups).chain([3, page / 2]);
    let groups = scene.take_over(histories);

    scene.world.hold(Kind::Index);
    for (g, c) in &groups {
        scene.world.push(*c, send(*g, b"first"));
    }
    let mut waits = vec![0; groups.len()];
    scene.read_indexes(|world| {
        for (wait, (_, c)) in waits.iter_mut().zip(&groups) {
            if let Some(answer) = world.take(*c).as_ref().map(|answer| Got::of(answer)) {
                assert!(answer.ack_seq().is_some(), "{answer:?}");
                *wait = world.store.index_entries();
            }
        }
    });

    let (long, short) = waits.split_at(long_groups);
    let mean = long.iter().sum::<usize>() / long_groups;
    assert!(!waits.contains(&0), "some are not acknowledged: {waits:?}");
    assert!(
        short.iter().all(|wait| 10 * wait <= mean),
        "{short:?} beside {mean}"
    );
}

/// A group of a few pages gets a turn long before two very long ones have ended, which hold all turns at first.
#[test]
fn long_loads_take_turns() {
    let mut scene = Scene::new(16, 0);
    let groups = scene.take_over([2000, 2000, 100].into_iter());
    scene.world.hold(Kind::Index);
    for (g, c) in &groups {
        scene.world.push(*c, send(*g, b"first"));
    }

    let mut wait = None;
    scene.read_indexes(|world| {
        if world.take(groups[2].1).is_some() {
            wait = Some(world.store.index_entries());
        }
    });
    assert!(wait.is_some_and(|entries| entries < 1000), "{wait:?}");
}
