//! Several writers: the order of a realm's batches, crashes, and deletions of another writer's records.

use super::erasure::is_on_disk;
use super::sim::{Direct, Random, Sim};
use super::world::{open_intact, seeds, small};
use super::{FOLDER, STORE, open, stream};
use crate::contract::{part, realm, sample, wait};
use crate::segments::write::writers::Request;
use crate::segments::{Options, SegmentLog};
use crate::stream::{Delete, Kind, Part, Stream};
use crate::{Done, StoreError};
use drover_common::process::pools::Pools;
use drover_test_features::runs::run_length;
use drover_test_features::wait::Wait;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

const WRITERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

fn options() -> Options {
    Options {
        pools: Pools {
            log_writers: WRITERS,
            log_sealers: 2,
            ..Pools::smallest()
        },
        spill_bytes: 1000,
        ..small()
    }
}

fn new_log(sim: &Sim, options: Options) -> SegmentLog {
    SegmentLog::create(sim, Path::new(FOLDER), &STORE).expect("creates");
    open(sim, options).expect("opens")
}

/// Realm `n` has one stream.
fn group(n: u8) -> Stream {
    stream(Kind::ENVELOPES, n)
}

fn record(n: u8, seq: u64, length: usize) -> Part {
    Part {
        usage: Some(seq),
        ..part(&format!("ws:{n}"), vec![sample(group(n), seq, length)], vec![])
    }
}

fn deletion(n: u8, through: u64) -> Part {
    part(
        &format!("ws:{n}"),
        vec![],
        vec![Delete::Range(group(n), 0..=through)],
    )
}

fn seqs(log: &SegmentLog, n: u8) -> Vec<u64> {
    let records = wait(|done| log.read(group(n), 0, usize::MAX, usize::MAX, done));
    records.expect("reads").iter().map(|record| record.seq).collect()
}

fn give_to(log: &SegmentLog, writer: usize, parts: Vec<Part>, done: Done<()>) {
    log.writing.has_spilled.fetch_or(writer > 0, Ordering::Relaxed);
    let request = Request::new(parts.into(), Vec::new(), done);
    assert!(log.writing.writers[writer].push(request).is_ok());
}

fn commit(log: &SegmentLog, writer: usize, parts: Vec<Part>) {
    wait(|done| give_to(log, writer, parts, done)).expect("commits");
}

fn end_segment(log: &SegmentLog, writer: usize) {
    let through = log.core.next_number.load(Ordering::Relaxed) - 1;
    log.writing.writers[writer]
        .end_through
        .store(through, Ordering::Relaxed);
    commit(log, writer, vec![]);
}

/// Appends a batch whose answer occupies its writer until the returned sender is dropped.
fn occupy(log: &SegmentLog, parts: Vec<Part>) -> mpsc::Sender<()> {
    let ((began, has_begun), (release, released)) = (mpsc::channel(), mpsc::channel());
    let done = move |result| {
        began.send(result).expect("heard");
        _ = released.recv();
    };
    log.append_parts(parts, Box::new(done));
    assert_eq!(has_begun.recv_timeout(TIMEOUT), Ok(Ok(())));
    release
}

#[test]
fn light_load_has_one_writer() {
    let log = new_log(&Sim::new(1), options());
    let busy = occupy(&log, vec![record(0, 1, 100)]);
    log.append_parts(vec![record(1, 1, 100)], Box::new(drop));
    drop(busy);
    wait(|done| log.append_parts(vec![record(1, 2, 100)], done)).expect("commits");
    assert!(log.core.view.read().hot.iter().all(|hot| hot.writer == 0));
}

#[test]
fn other_realms_overtake_a_busy_writer_but_its_own_stay_in_order() {
    let sim = Sim::new(1);
    let log = new_log(&sim, options());
    let (answer, answers) = mpsc::channel();
    let append = |name: &'static str, parts| {
        let answer = answer.clone();
        log.append_parts(parts, Box::new(move |result| _ = answer.send((name, result))));
    };
    let next = || answers.recv_timeout(TIMEOUT).expect("an answer");
    let first = occupy(&log, vec![record(0, 1, 2000)]);
    let second = occupy(&log, vec![record(1, 1, 2000)]);
    append("behind the first", vec![record(0, 2, 10)]);
    append("free", vec![record(2, 1, 10)]);
    assert_eq!(next(), ("free", Ok(())));
    append("behind both", vec![record(0, 3, 10), record(1, 2, 10)]);
    append("behind that", vec![record(0, 4, 10)]);
    drop(first);
    assert_eq!(next(), ("behind the first", Ok(())));
    assert_eq!(seqs(&log, 0), [1, 2]);
    // Closing completes them, although the other writers end at once.
    log.core.closed.store(true, Ordering::Release);
    drop(second);
    drop(log);
    assert_eq!(
        [next(), next()],
        [("behind both", Ok(())), ("behind that", Ok(()))]
    );
    let log = open_intact(&sim, "with one writer");
    assert_eq!([0, 1, 2].map(|n| seqs(&log, n).len()), [4, 2, 1]);
}

/// Each batch of a realm goes to a random writer. It adds a record, and every fourth deletes all earlier ones.
#[test]
fn crashes_of_several_writers_lose_nothing() {
    const REALMS: u8 = 4;
    for seed in seeds(run_length(30) as u64) {
        let (mut sim, mut random) = (Sim::new(seed), Random(seed));
        sim.state().direct = Direct::Works;
        let mut log = new_log(&sim, options());
        let mut last = [0_u64; REALMS as usize];
        for life in 0..4 {
            sim.state().left = Some(random.below(600));
            let (answer, answers) = mpsc::channel::<(u8, Result<(), StoreError>)>();
            let mut append = |n: u8, seq: u64| {
                let mut parts = vec![record(n, seq, random.below(1200) as usize)];
                parts.extend(seq.is_multiple_of(4).then(|| deletion(n, seq - 1)));
                let (answer, writer) = (answer.clone(), random.below(WRITERS as u64) as usize);
                give_to(
                    &log,
                    writer,
                    parts,
                    Box::new(move |result| _ = answer.send((n, result))),
                );
            };
            (0..REALMS).for_each(|n| append(n, last[usize::from(n)] + 1));
            for _ in 0..REALMS {
                while let (n, Ok(())) = answers.recv_timeout(TIMEOUT).expect("an answer") {
                    last[usize::from(n)] += 1;
                    append(n, last[usize::from(n)] + 1);
                }
            }
            sim.state().left = Some(0);
            drop(log);
            sim = sim.crashed(&mut random);
            let what = format!("seed {seed} life {life}");
            drop(open_intact(&sim.killed(), &what));
            log = open(&sim, options()).expect(&what);
            for (n, last) in (0..).zip(&mut last) {
                let found = wait(|done| log.usage(realm(&format!("ws:{n}")), done)).expect("reads");
                assert!(found == *last || found == *last + 1, "{what}");
                assert_eq!(
                    seqs(&log, n),
                    Vec::from_iter((found / 4 * 4).max(1)..=found),
                    "{what}"
                );
                *last = found;
            }
        }
    }
}

#[test]
fn erasure_reaches_the_open_segment_of_another_writer() {
    for restarts in [false, true] {
        let sim = Sim::new(1);
        let mut log = new_log(&sim, options());
        commit(&log, 0, vec![record(0, 1, 100), record(1, 1, 100)]);
        commit(&log, 1, vec![deletion(0, 1)]);
        log.eraser().erase().expect("erases");
        commit(&log, 0, vec![record(0, 2, 100)]);
        commit(&log, 1, vec![deletion(0, 2)]);
        end_segment(&log, 1);
        if restarts {
            drop(log);
            log = open_intact(&sim, "with one writer");
        }
        log.eraser().erase().expect("erases");
        let is_there = |n, seq| is_on_disk(&sim, &sample(group(n), seq, 100).bytes);
        assert_eq!(
            [is_there(0, 1), is_there(0, 2), is_there(1, 1)],
            [false, false, true]
        );
    }
}

#[test]
fn sealing_goes_on_during_a_compaction_which_keeps_the_deletions_of_the_sealed_records() {
    let sim = Sim::new(1);
    let log = new_log(&sim, options());
    let sealed = || log.core.view.read().sealed.len();

    // Most of the first writer's segment is deleted. Its compaction stops where it asks for the group's owner.
    let gate = sim.state().directory_gate.clone();
    let closed = gate.lock().expect("not poisoned");
    commit(&log, 1, vec![record(0, 1, 100), record(1, 1, 2000)]);
    commit(
        &log,
        0,
        vec![record(0, 2, 2000), record(0, 3, 100), deletion(0, 2)],
    );
    end_segment(&log, 0);
    Wait::BUSY.until(|| Arc::strong_count(&gate) > 2);

    end_segment(&log, 1);
    Wait::BUSY.until(|| sealed() == 2);
    drop(closed);
    log.reclaim();

    assert!(!is_on_disk(&sim, &sample(group(0), 2, 2000).bytes));
    assert!(is_on_disk(&sim, &sample(group(0), 1, 100).bytes));
    assert_eq!(seqs(&log, 0), [3]);
}

#[test]
fn a_commit_waits_neither_for_the_view_nor_for_another_writers_segment() {
    let log = new_log(&Sim::new(1), options());
    commit(&log, 1, vec![record(1, 1, 100)]);
    commit(&log, 0, vec![record(0, 1, 100)]);

    let view = log.core.view.write();
    let _other = view.hot[0].write();
    let (answer, answers) = mpsc::channel();
    log.append_parts(
        vec![record(0, 2, 100)],
        Box::new(move |result| _ = answer.send(result)),
    );
    assert_eq!(answers.recv_timeout(TIMEOUT), Ok(Ok(())));
}

#[test]
fn the_latest_usage_counts_in_whichever_order_its_segments_are_sealed() {
    let usage = |log: &SegmentLog| wait(|done| log.usage(realm("ws:0"), done));
    for order in [[0, 1], [1, 0]] {
        let sim = Sim::new(1);
        let log = new_log(&sim, options());
        commit(&log, 0, vec![record(0, 1, 100)]);
        commit(&log, 1, vec![record(0, 2, 100)]);

        for writer in order {
            assert_eq!(usage(&log), Ok(2));
            end_segment(&log, writer);
            log.reclaim();
            assert_eq!(usage(&open_intact(&sim.killed(), "with one writer")), Ok(2));
        }
        assert_eq!(usage(&log), Ok(2));
    }
}

#[test]
fn batches_that_many_threads_send_without_waiting_stay_in_order() {
    const THREADS: u8 = 4;
    const BATCHES: usize = 200;
    let log = new_log(&Sim::new(1), options());

    // Each thread has three realms, and a batch covers any of them.
    let send = |thread: u8| {
        let mut random = Random(thread.into());
        let (answer, answers) = mpsc::channel();
        let mut sent = [0; 3];
        for _ in 0..BATCHES {
            let mut numbers = Vec::new();
            for n in (0..3).filter(|_| random.below(2) == 0) {
                sent[usize::from(n)] += 1;
                numbers.push((3 * thread + n, sent[usize::from(n)]));
            }
            let parts = numbers.iter().map(|(n, seq)| record(*n, *seq, 300)).collect();
            let answer = answer.clone();
            log.append_parts(
                parts,
                Box::new(move |result| _ = answer.send(result.map(|()| numbers))),
            );
        }

        let mut answered = [0; 3];
        for _ in 0..BATCHES {
            for (n, seq) in answers
                .recv_timeout(TIMEOUT)
                .expect("an answer")
                .expect("commits")
            {
                answered[usize::from(n % 3)] += 1;
                assert_eq!(seq, answered[usize::from(n % 3)]);
            }
            let visible = seqs(&log, 3 * thread);
            assert_eq!(visible, Vec::from_iter(1..=visible.len() as u64));
        }
        assert_eq!(answered, sent);
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || send(thread));
        }
    });
}
