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
    w: World,
    ws: Workspace,
    c: C,
    files: IdFiles,
    folder: tempfile::TempDir,
}

impl Scene {
    fn new(history: usize, index_bytes_max: usize) -> Self {
        let mut w = World::with(config(|c| {
            c.recon_piece_items = PAGE;
            c.index_bytes_max = index_bytes_max;
            c.send_frames_per_minute = u64::MAX;
        }));
        let folder = tempfile::tempdir().unwrap();
        let files = w.keep_ids_in(&folder.path().join("ids"));
        let ws = w.found("ws:one", &[], &[group(1), group(2)]);
        let c = w.login(&ws.founder, &[group(1)]);
        w.fill(c, group(1), history);
        w.advance(SWEEP_MS);
        Self {
            w,
            ws,
            c,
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
        self.w.login(&self.ws.founder, &[group(1)])
    }

    fn restart(&mut self) {
        self.w.restart();
        self.w.directory.set_id_files(self.files.clone());
        self.c = self.login();
    }

    fn send(&mut self, n: usize) -> u64 {
        self.w.stored(self.c, group(1), &distinct(n))
    }

    /// Sends these envelopes at once. Each must be acknowledged with the number that is one higher.
    #[track_caller]
    fn send_all(&mut self, all: Range<usize>) {
        for n in all.clone() {
            self.w.push(self.c, send(group(1), &distinct(n)));
        }
        let seqs = Vec::from_iter(self.w.got(self.c).iter().map(Got::ack_seq));
        assert_eq!(seqs, Vec::from_iter(all.map(|n| Some(n as u64 + 1))));
    }

    /// Changes the stream behind the relay's back, as another release or node does.
    fn write_behind(&self, appends: Vec<Append>, deletes: Vec<Delete>) {
        let part = Part {
            appends,
            deletes,
            ..Part::new(realm(), Generation::FIRST)
        };
        let answer = self.w.store.run(Request::Append(vec![part]));
        assert_matches!(answer, Answer::Append(outcomes) if outcomes == [Ok(())]);
    }

    /// Replaces the stream with the envelopes `distinct(n)`, numbered from 1.
    fn replace_behind(&self, all: impl Iterator<Item = usize>) {
        self.w
            .store
            .inner
            .reset(&realm(), stream(), Generation::FIRST)
            .unwrap();
        self.write_behind(all.zip(1..).map(|(n, seq)| record(n, seq)).collect(), Vec::new());
    }

    fn rebuilds(&self) -> u64 {
        self.w.directory.index_counts().rebuilds.load(Relaxed)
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
        let mut s = Scene::new(history, 0);
        s.restart();
        s.send_all(history..history + 1);
        s.w.advance(SWEEP_MS);
        assert!((1..2048).contains(&s.w.directory.index_bytes()));
        s.w.store.index_entries()
    });
    assert!(long <= short + PAGE && long < HISTORY / 2, "{short}, {long}");
}

#[test]
fn without_memory_a_burst_of_sends_shares_one_search_and_one_commit_and_reads_no_index() {
    let mut s = Scene::new(HISTORY, 0);
    let calls = |s: &Scene| [Kind::IdSearch, Kind::Append, Kind::Index].map(|kind| s.w.store.calls(kind));
    let [searches, commits, reads] = calls(&s);
    s.send_all(HISTORY..HISTORY + 30);
    assert_eq!(calls(&s), [searches + 1, commits + 1, reads]);
}

#[test]
fn a_busy_group_earns_a_filter_that_spares_the_searches() {
    let mut s = Scene::new(HISTORY, usize::MAX);
    s.restart();
    s.send_all(HISTORY..HISTORY + 5);
    let searches = s.w.store.calls(Kind::IdSearch);
    for n in HISTORY + 5..HISTORY + 200 {
        s.send(n);
    }
    assert!(s.w.store.calls(Kind::IdSearch) < searches + 5);
    s.send_all(0..HISTORY + 200);
}

#[test]
fn envelopes_and_handshakes_keep_their_numbers_and_recon_sees_them_all() {
    let mut s = Scene::new(HISTORY, 0);
    for _ in 0..2 {
        for n in 0..40 {
            assert_eq!(s.w.stored_handshake(s.c, group(1), &distinct(n)), n as u64);
        }
        s.send_all(0..HISTORY + 10);
        s.w.advance(SWEEP_MS);
        s.restart();
    }
    let (pushed, _) = s.w.reconcile(s.c, group(1), &mut Vec::new());
    assert_eq!(pushed.len(), HISTORY + 10);
    assert_eq!(s.rebuilds(), 0);
}

#[test]
fn a_finding_does_not_outlive_the_files_that_were_searched() {
    let mut s = Scene::new(HISTORY, 0);
    // One search covers both. The second waits while the store confirms the first.
    let slow = s.login();
    s.w.hold(Kind::Index);
    s.w.push(slow, send(group(1), &distinct(0)));
    s.w.say(slow, send(group(1), &distinct(HISTORY)));

    s.send_all(HISTORY..HISTORY + 10);
    s.w.advance(SWEEP_MS);
    s.w.release(Kind::Index);
    let seqs = Vec::from_iter(s.w.got(slow).iter().filter_map(Got::ack_seq));
    assert_eq!(seqs, [1, HISTORY as u64 + 1]);
}

#[test]
fn a_match_counts_only_if_the_store_confirms_it() {
    let mut s = Scene::new(HISTORY, 0);
    s.w.store.fail_next(Kind::Index, Fault::UnknownLost);
    assert_retry(&s.w.ask1(s.c, send(group(1), &distinct(0))), Code::Backpressure);

    let mut twin = record(1000, HISTORY as u64 + 1);
    twin.id.0[20] ^= 1;
    s.write_behind(vec![twin], Vec::new());
    s.restart();
    s.send(0);
    s.w.advance(SWEEP_MS);
    assert_eq!(s.send(1000), HISTORY as u64 + 2);
}

#[test]
fn files_that_are_lost_beside_an_uncommitted_send_are_rebuilt() {
    let mut s = Scene::new(HISTORY, 0);
    let other = s.login();
    s.w.hold(Kind::Append);
    s.w.say(other, send(group(1), &distinct(HISTORY)));

    fs::remove_dir_all(s.path()).unwrap();
    s.w.say(s.c, send(group(1), &distinct(7)));
    s.w.release(Kind::Append);
    assert_eq!(only(s.w.got(s.c)).ack_seq(), Some(8));
    s.send_all(0..HISTORY + 2);
    assert!(s.has_files());
    assert_eq!(s.rebuilds(), 1);
}

#[test]
fn a_disk_that_takes_no_files_still_serves_and_is_tried_again() {
    let mut s = Scene::new(HISTORY, usize::MAX);
    fs::remove_dir_all(s.path()).unwrap();
    fs::write(s.path(), "not a folder").unwrap();
    s.send_all(0..2 * HISTORY);
    assert_eq!(s.w.directory.index_counts().failed_writes.load(Relaxed), 1);

    fs::remove_file(s.path()).unwrap();
    s.w.advance(60_000 + SWEEP_MS);
    assert!(s.has_files());
}

#[test]
fn records_that_another_relay_has_added_are_caught_up_with() {
    let mut s = Scene::new(HISTORY, 0);
    let added = (HISTORY..2 * HISTORY).map(|n| record(n, n as u64 + 1));
    s.write_behind(added.collect(), Vec::new());
    s.restart();
    s.send_all(0..2 * HISTORY + 1);
    assert_eq!(s.rebuilds(), 0);
}

#[test]
fn a_stream_that_was_rolled_back_and_written_again_gets_new_files() {
    let mut s = Scene::new(HISTORY, 0);
    s.replace_behind((0..100).chain(1000..1000 + HISTORY));
    s.restart();
    assert_eq!(s.send(1000), 101);
}

#[test]
fn a_restore_gets_new_files_even_if_both_ends_of_the_stream_are_the_same() {
    let mut s = Scene::new(HISTORY, 0);
    s.replace_behind((0..100).chain([1000]).chain(101..HISTORY));
    s.w.restart_with(|c| c.first_seq = 5000);
    s.restart();
    assert_eq!(s.send(1000), 101);
}

#[test]
fn deleted_history_that_comes_back_is_known_again() {
    let mut s = Scene::new(HISTORY, 0);
    s.write_behind(Vec::new(), vec![Delete::Range(stream(), 2..=100)]);
    fs::remove_dir_all(s.path()).unwrap();
    s.restart();
    s.send_all(100..110);
    assert!(s.has_files());

    s.replace_behind(0..HISTORY);
    s.restart();
    s.send_all(0..HISTORY);
}

#[test]
fn files_are_erased_once_they_list_records_that_were_deleted_without_a_drop() {
    for deleted in [3..=50, 0..=HISTORY as u64] {
        let s = Scene::new(HISTORY, 0);
        let store = Arc::downgrade(&s.w.store.inner);
        assert_eq!(s.files.erase_stale(&store, stored_barrier), 0);
        assert!(s.has_files());

        s.write_behind(Vec::new(), vec![Delete::Range(stream(), deleted)]);
        assert_eq!(s.files.erase_stale(&store, stored_barrier), 0);
        assert_eq!(Folder(s.path()).streams(stream().key[0]), []);
    }
}

#[test]
fn a_shutdown_does_not_wait_for_the_files() {
    let mut s = Scene::new(HISTORY, usize::MAX);
    s.w.hold(Kind::IdWrite);
    s.send_all(HISTORY..2 * HISTORY);
    s.w.drain();
    s.w.pump();
    assert_eq!(s.w.waiting(Kind::IdWrite), 1);
    assert!(s.w.drained());
}
