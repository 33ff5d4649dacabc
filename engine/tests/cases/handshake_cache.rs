//! A loaded group's handshakes are replayed from memory, and are always those of the store.

use super::tenants::{one, order, remove, show};
use bytes::Bytes;
use drover_common::pace::Pace;
use drover_engine::core::blocking::{Host, Problem, Target};
use drover_engine::core::{EngineMessage, shard_of};
use drover_engine::weald::tenant::Request;
use drover_engine::weald::transfer::{select, streams_of};
use drover_engine::weald::{PROTOCOL, adding as workspace, blob};
use drover_storage::archive::frames::Frames;
use drover_storage::archive::{CHUNK_BYTES, Rules, Scope, Source, State, dump_since, frames};
use drover_storage::{Generation, RealmId, wait};
use drover_test_features::runs::run_length;
use drover_test_host::weald::*;
use drover_wire::id::GroupId;
use std::cell::RefCell;
use std::time::{Duration, SystemTime};

/// Lets a device come back and subscribe, checks its handshakes against the store, and returns the number of reads.
#[track_caller]
fn reads_of_a_wake(w: &mut World, ws: &Workspace, id: GroupId) -> usize {
    let c = w.login(&ws.founder, &[id]);
    let before = w.store.calls(Kind::Read);
    let got = w.subscribe(c, id, u64::MAX);
    w.hang_up(c);

    let [_, stream] = streams_of(id.0);
    let stored = wait(|done| w.store.inner.read(stream, 0, 10_000, usize::MAX, done)).unwrap();
    let stored = stored
        .iter()
        .map(|record| Got::Handshake(id, record.seq, record.bytes.to_vec()));
    assert!(
        got[1..] == Vec::from_iter(stored),
        "the replay differs from the store"
    );
    w.store.calls(Kind::Read) - before
}

/// Group 1 has three short handshakes, and group 2 has 400 kB of them.
fn short_and_long(index_bytes_max: usize) -> (World, Workspace, C) {
    let mut w = World::with(config(|c| c.index_bytes_max = index_bytes_max));
    let ws = w.found("ws:one", &[], &[group(1), group(2)]);
    let c = w.login(&ws.founder, &[group(1)]);
    for n in 0..3 {
        w.stored_handshake(c, group(1), &[n; 600]);
    }
    for n in 0..40 {
        w.stored_handshake(c, group(2), &[n; 10_000]);
    }
    (w, ws, c)
}

#[test]
fn handshakes_are_read_once_and_counted_until_they_have_long_been_unused() {
    let (mut w, ws, c) = short_and_long(256 << 20);
    assert_eq!([(); 2].map(|()| reads_of_a_wake(&mut w, &ws, group(2))), [1, 0]);
    w.stored_handshake(c, group(2), b"new");
    assert_eq!(reads_of_a_wake(&mut w, &ws, group(2)), 0);

    w.advance(20_000);
    assert!(w.directory.index_bytes() > 400_000);
    w.advance(25 * 3_600_000);
    assert!(w.directory.index_bytes() < 100_000);
}

#[test]
fn a_log_that_does_not_fit_displaces_no_short_one_and_indexes_displace_both() {
    let (mut w, ws, c) = short_and_long(200_000);
    let reads = [2, 1, 2, 1].map(|n| reads_of_a_wake(&mut w, &ws, group(n)));
    assert_eq!(reads, [1, 1, 1, 0]);

    for first in (0..3500).step_by(500) {
        let writer = w.login(&ws.founder, &[group(1)]);
        for n in first..first + 500 {
            w.push(writer, send(group(1), &distinct(n)));
        }
        assert!(w.got(writer).iter().all(|got| got.ack_seq().is_some()));
        w.hang_up(writer);
    }
    assert_eq!(reads_of_a_wake(&mut w, &ws, group(1)), 1);
    w.stored(c, group(1), b"the index has stayed");
    assert_eq!(w.store.index_entries(), 0);
}

/// The process in which an import runs.
struct Importer<'a>(RefCell<&'a mut World>);

impl Importer<'_> {
    fn post(&self, realm: &RealmId, message: EngineMessage) {
        let mut w = self.0.borrow_mut();
        let shard = shard_of(realm, w.config.shards);
        w.post(shard, message);
        w.pump();
    }
}

impl Host for Importer<'_> {
    fn lock(&self, realm: &RealmId) -> Result<(), Problem> {
        let (sender, answers) = std::sync::mpsc::channel();
        loop {
            let sender = sender.clone();
            let reply = Box::new(move |is_held| sender.send(is_held).unwrap());
            self.post(realm, EngineMessage::lock(PROTOCOL, realm.clone(), reply));
            if answers.try_recv().unwrap() {
                return Ok(());
            }
        }
    }

    fn release(&self, realm: &RealmId) {
        self.post(realm, EngineMessage::release(PROTOCOL, realm.clone()));
    }

    fn pace(&self) -> Pace {
        Pace::beside(false)
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.borrow().now.wall.as_ms())
    }
}

fn export(w: &World) -> Bytes {
    let store = &*w.store.inner;
    let selection = || Ok(select(store, &one()).unwrap());
    let mut archive = Vec::new();
    let mut sink = |chunk: &[u8]| frames::write(&mut archive, chunk);
    let nothing = State::empty(Default::default());
    dump_since(
        store,
        Source::Frozen,
        Rules::new(blob::ledger_prefixes),
        Scope::Realm(&one(), &selection),
        &nothing,
        CHUNK_BYTES,
        &mut sink,
    )
    .unwrap();
    archive.into()
}

fn import(w: &mut World, archive: Bytes, generation: Generation) {
    let store = w.store.inner.clone();
    let directory = w.directory.clone();
    let host = Importer(RefCell::new(w));
    let target = |realm: &RealmId| Target::new(&*store, &host, realm.clone(), generation);
    let reclaim =
        |realm: &RealmId, names: Vec<u8>| workspace::give_up(&target(realm), &Frames::Memory(names.into()));
    let replaces = true;
    workspace::add(
        target(&one()),
        &Frames::Memory(archive),
        replaces,
        Some(&directory),
        &reclaim,
    )
    .unwrap();
}

/// A seeded simulation of two nodes. Failed commits and imports give a handshake's number to another message.
#[test]
fn replays_equal_the_store_after_failed_commits_moves_deletions_and_imports() {
    let mut replays_from_memory = 0;
    for seed in 0..run_length(40) {
        let mut random = fastrand::Rng::with_seed(seed as u64);
        let budget = random.choice([30_000, 256 << 20]).unwrap();
        let mut w = World::with(config(|c| c.index_bytes_max = budget));
        w.code_verdict = Some(true);
        w.start_nodes(2);
        let ws = w.found("ws:one", &[], &[group(1)]);
        let c = w.login(&ws.founder, &[group(1)]);
        w.stored_handshake(c, group(1), b"first");
        let mut archives = vec![export(&w)];

        for step in 0..80 {
            match random.u8(..12) {
                0 => archives.push(export(&w)),
                1 => {
                    let node = random.usize(..2);
                    w.assign(&one(), node);
                    w.on_node(node);
                }
                2 => {
                    let generation = show(&mut w).generation;
                    if random.bool() {
                        order(&mut w, Request::Delete).unwrap();
                        assert!(remove(&mut w, usize::MAX));
                    }
                    import(&mut w, random.choice(&archives).unwrap().clone(), generation);
                }
                3..8 => {
                    let c = w.login(&ws.founder, &[group(1)]);
                    let faults = [Fault::NotCommitted, Fault::UnknownLost, Fault::UnknownKept];
                    if let Some(fault) = faults.get(random.usize(..10)) {
                        w.store.fail_next(Kind::Append, *fault);
                    }
                    w.ask(c, handshake(group(1), &vec![step; random.usize(1..4000)]));
                    w.hang_up(c);
                }
                _ => replays_from_memory += usize::from(reads_of_a_wake(&mut w, &ws, group(1)) == 0),
            }
            w.advance(2000);
        }
    }
    assert!(replays_from_memory > 50, "{replays_from_memory}");
}
