//! Duplicates among the records whose ids have left memory.

use drover_engine::core::{Answer, Request};
use drover_engine::weald::stored_barrier;
use drover_storage::ids::{Disk as _, Folder, IdFiles};
use drover_storage::stream::{self, Append, Delete, Part, Stream};
use drover_storage::{Generation, RealmId};
use drover_test_host::weald::*;
use drover_wire::weald::error::Code;
use std::assert_matches;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

const PAGE: usize = 16;
const HISTORY: usize = 300;
/// Long enough for a sweep of the indexes.
const SWEEP_MS: u64 = 11_000;

fn stream() -> Stream {
    Stream {
        kind: stream::Kind::ENVELOPES,
        key: group(1).0,
    }
}

fn realm() -> RealmId {
    RealmId("ws:one".into())
}

/// A relay with id files, and a connection. Group 1 has the envelopes `distinct(0..history)`.
struct Scene {
    world: World,
    workspace: Workspace,
    admin: C,
    files: IdFiles,
    folder: tempfile::TempDir,
}

impl Scene {
    fn new(history: usize, index_bytes_max: usize) -> Self {
        let mut world = World::with(config(|c| {
            c.recon_piece_items = PAGE;
            c.index_bytes_max = index_bytes_max;
            c.send_frames_per_minute = u64::MAX;
        }));
        let folder = tempfile::tempdir().unwrap();
        let files = world.keep_ids_in(&folder.path().join("ids"));
        let workspace = world.found("ws:one", &[], &[group(1), group(2)]);
        let admin = world.login(&workspace.founder, &[group(1)]);
        world.fill(admin, group(1), history);
        world.advance(SWEEP_MS);
        Self {
            world,
            workspace,
            admin,
            files,
            folder,
        }
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("ids")
    }

    fn has_files(&self) -> bool {
        !Folder(self.path()).names(stream()).is_empty()
    }

    fn login(&mut self) -> C {
        self.world.login(&self.workspace.founder, &[group(1)])
    }

    fn restart(&mut self) {
        self.world.restart();
        self.world.directory.set_id_files(self.files.clone());
        self.admin = self.login();
    }

    fn send(&mut self, n: usize) -> u64 {
        self.world.stored(self.admin, group(1), &distinct(n))
    }

    /// Sends these envelopes at once. Each must be acknowledged with the number that is one higher.
    #[track_caller]
    fn send_all(&mut self, all: Range<usize>) {
        for n in all.clone() {
            self.world.push(self.admin, send(group(1), &distinct(n)));
        }
        let seqs = Vec::from_iter(self.world.got(self.admin).iter().map(Got::ack_seq));
        assert_eq!(seqs, Vec::from_iter(all.map(|n| Some(n as u64 + 1))));
    }

    /// Changes the stream behind the relay's back, as another release or node does.
    fn write_behind(&self, appends: Vec<Append>, deletes: Vec<Delete>) {
        let part = Part {
            appends,
            deletes,
            ..Part::new(realm(), Generation::FIRST)
        };
        let answer = self.world.store.run(Request::Append(vec![part]));
        assert_matches!(answer, Answer::Append(outcomes) if outcomes == [Ok(())]);
    }

    /// Replaces the stream with the envelopes `distinct(n)`, numbered from 1.
    fn replace_behind(&self, all: impl Iterator<Item = usize>) {
        self.world
            .store
            .inner
            .reset(&realm(), stream(), Generation::FIRST)
            .unwrap();
        self.write_behind(all.zip(1..).map(|(n, seq)| record(n, seq)).collect(), Vec::new());
    }

    fn rebuilds(&self) -> u64 {
        self.world.directory.index_counts().rebuilds.load(Relaxed)
    }
}

fn record(n: usize, seq: u64) -> Append {
    let (bytes, id) = envelope(group(1), &distinct(n));
    Append {
        stream: stream(),
        seq,
        id,
        bytes: bytes.into(),
        budget_bytes: 0,
    }
}

#[test]
fn the_first_send_after_a_restart_costs_the_same_with_ten_times_the_history() {
    let [short, long] = [HISTORY, 10 * HISTORY].map(|history| {
        let mut scene = Scene::new(history, 0);
        scene.restart();
        scene.send_all(history..history + 1);
        scene.world.advance(SWEEP_MS);
        assert!((1..2048).contains(&scene.world.directory.index_bytes()));
        scene.world.store.index_entries()
    });
    assert!(long <= short + PAGE && long < HISTORY / 2, "{short}, {long}");
}

#[test]
fn without_memory_a_burst_of_sends_shares_one_search_and_one_commit_and_reads_no_index() {
    let mut scene = Scene::new(HISTORY, 0);
    let calls =
        |scene: &Scene| [Kind::IdSearch, Kind::Append, Kind::Index].map(|kind| scene.world.store.calls(kind));
    let [searches, commits, reads] = calls(&scene);
    scene.send_all(HISTORY..HISTORY + 30);
    assert_eq!(calls(&scene), [searches + 1, commits + 1, reads]);
}

#[test]
fn a_busy_group_earns_a_filter_that_spares_the_searches() {
    let mut scene = Scene::new(HISTORY, usize::MAX);
    scene.restart();
    scene.send_all(HISTORY..HISTORY + 5);
    let searches = scene.world.store.calls(Kind::IdSearch);
    for n in HISTORY + 5..HISTORY + 200 {
        scene.send(n);
    }
    assert!(scene.world.store.calls(Kind::IdSearch) < searches + 5);
    scene.send_all(0..HISTORY + 200);
}

#[test]
fn envelopes_and_handshakes_keep_their_numbers_and_recon_sees_them_all() {
    let mut scene = Scene::new(HISTORY, 0);
    for _ in 0..2 {
        for n in 0..40 {
            assert_eq!(
                scene.world.stored_handshake(scene.admin, group(1), &distinct(n)),
                n as u64
            );
        }
        scene.send_all(0..HISTORY + 10);
        scene.world.advance(SWEEP_MS);
        scene.restart();
    }
    let (pushed, _) = scene.world.reconcile(scene.admin, group(1), &mut Vec::new());
    assert_eq!(pushed.len(), HISTORY + 10);
    assert_eq!(scene.rebuilds(), 0);
}

#[test]
fn a_finding_does_not_outlive_the_files_that_were_searched() {
    let mut scene = Scene::new(HISTORY, 0);
    // One search covers both. The second waits while the store confirms the first.
    let slow = scene.login();
    scene.world.hold(Kind::Index);
    scene.world.push(slow, send(group(1), &distinct(0)));
    scene.world.say(slow, send(group(1), &distinct(HISTORY)));

    scene.send_all(HISTORY..HISTORY + 10);
    scene.world.advance(SWEEP_MS);
    scene.world.release(Kind::Index);
    let seqs = Vec::from_iter(scene.world.got(slow).iter().filter_map(Got::ack_seq));
    assert_eq!(seqs, [1, HISTORY as u64 + 1]);
}

#[test]
fn a_match_counts_only_if_the_store_confirms_it() {
    let mut scene = Scene::new(HISTORY, 0);
    scene.world.store.fail_next(Kind::Index, Fault::UnknownLost);
    assert_retry(
        &scene.world.ask1(scene.admin, send(group(1), &distinct(0))),
        Code::Backpressure,
    );

    let mut twin = record(1000, HISTORY as u64 + 1);
    twin.id.0[20] ^= 1;
    scene.write_behind(vec![twin], Vec::new());
    scene.restart();
    scene.send(0);
    scene.world.advance(SWEEP_MS);
    assert_eq!(scene.send(1000), HISTORY as u64 + 2);
}

#[test]
fn files_that_are_lost_beside_an_uncommitted_send_are_rebuilt() {
    let mut scene = Scene::new(HISTORY, 0);
    let other = scene.login();
    scene.world.hold(Kind::Append);
    scene.world.say(other, send(group(1), &distinct(HISTORY)));

    fs::remove_dir_all(scene.path()).unwrap();
    scene.world.say(scene.admin, send(group(1), &distinct(7)));
    scene.world.release(Kind::Append);
    assert_eq!(only(scene.world.got(scene.admin)).ack_seq(), Some(8));
    scene.send_all(0..HISTORY + 2);
    assert!(scene.has_files());
    assert_eq!(scene.rebuilds(), 1);
}

#[test]
fn a_disk_that_takes_no_files_still_serves_and_is_tried_again() {
    let mut scene = Scene::new(HISTORY, usize::MAX);
    fs::remove_dir_all(scene.path()).unwrap();
    fs::write(scene.path(), "not a folder").unwrap();
    scene.send_all(0..2 * HISTORY);
    assert_eq!(
        scene.world.directory.index_counts().failed_writes.load(Relaxed),
        1
    );

    fs::remove_file(scene.path()).unwrap();
    scene.world.advance(60_000 + SWEEP_MS);
    assert!(scene.has_files());
}

#[test]
fn records_that_another_relay_has_added_are_caught_up_with() {
    let mut scene = Scene::new(HISTORY, 0);
    let added = (HISTORY..2 * HISTORY).map(|n| record(n, n as u64 + 1));
    scene.write_behind(added.collect(), Vec::new());
    scene.restart();
    scene.send_all(0..2 * HISTORY + 1);
    assert_eq!(scene.rebuilds(), 0);
}

#[test]
fn a_stream_that_was_rolled_back_and_written_again_gets_new_files() {
    let mut scene = Scene::new(HISTORY, 0);
    scene.replace_behind((0..100).chain(1000..1000 + HISTORY));
    scene.restart();
    assert_eq!(scene.send(1000), 101);
}

#[test]
fn a_restore_gets_new_files_even_if_both_ends_of_the_stream_are_the_same() {
    let mut scene = Scene::new(HISTORY, 0);
    scene.replace_behind((0..100).chain([1000]).chain(101..HISTORY));
    scene.world.restart_with(|c| c.first_seq = 5000);
    scene.restart();
    assert_eq!(scene.send(1000), 101);
}

#[test]
fn deleted_history_that_comes_back_is_known_again() {
    let mut scene = Scene::new(HISTORY, 0);
    scene.write_behind(Vec::new(), vec![Delete::Range(stream(), 2..=100)]);
    fs::remove_dir_all(scene.path()).unwrap();
    scene.restart();
    scene.send_all(100..110);
    assert!(scene.has_files());

    scene.replace_behind(0..HISTORY);
    scene.restart();
    scene.send_all(0..HISTORY);
}

#[test]
fn files_are_erased_once_they_list_records_that_were_deleted_without_a_drop() {
    for deleted in [3..=50, 0..=HISTORY as u64] {
        let scene = Scene::new(HISTORY, 0);
        let store = Arc::downgrade(&scene.world.store.inner);
        assert_eq!(scene.files.erase_stale(&store, stored_barrier), 0);
        assert!(scene.has_files());

        scene.write_behind(Vec::new(), vec![Delete::Range(stream(), deleted)]);
        assert_eq!(scene.files.erase_stale(&store, stored_barrier), 0);
        assert_eq!(Folder(scene.path()).streams(stream().key[0]), []);
    }
}

#[test]
fn a_shutdown_does_not_wait_for_the_files() {
    let mut scene = Scene::new(HISTORY, usize::MAX);
    scene.world.hold(Kind::IdWrite);
    scene.send_all(HISTORY..2 * HISTORY);
    scene.world.drain();
    scene.world.pump();
    assert_eq!(scene.world.waiting(Kind::IdWrite), 1);
    assert!(scene.world.drained());
}
