//! Runs a log through restarts on the simulated disk, with a model of its content.

use super::sabotage::Sabotage;
use super::sim::{Random, SECTOR, Sim, Work};
use super::{FOLDER, STORE, open};
use crate::contract::{realm, sample, wait};
use crate::log::IndexEntry;
use crate::segments::Batch;
use crate::segments::closed::verify::verify;
use crate::segments::layout::direct::Limits;
use crate::segments::layout::manifest;
use crate::segments::tests::stream;
use crate::segments::{Options, SegmentLog};
use crate::stream::{Append, Delete, Kind, Stream};
use drover_common::process::pools::Pools;
use drover_test_features::wait::Wait;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc;

/// Commits in flight at once.
const WINDOW: usize = 3;

pub(super) fn streams() -> Vec<Stream> {
    let envelopes = (0..4).map(|group| stream(Kind::ENVELOPES, group));
    envelopes.chain([stream(Kind::QUEUE, 0)]).collect()
}

pub(super) fn small() -> Options {
    Options {
        pools: Pools::smallest(),
        is_paced: false,
        // Every write that fills a sector is direct, if the disk allows it.
        direct: Limits {
            burst_bytes: 0,
            write_bytes_min: 0,
            page_bytes: SECTOR,
        },
        zeros_ahead_bytes: 2_000,
        ..Options::new(6_000, 0)
    }
}

/// The log's expected content after some number of batches.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Model {
    pub(super) batches: u64,
    pub(super) streams: BTreeMap<Stream, BTreeMap<u64, usize>>,
    heads: BTreeMap<Stream, u64>,
    next: BTreeMap<Stream, u64>,
}

impl Model {
    fn apply(&mut self, batch: &Batch) {
        self.batches += 1;
        for append in &batch.appends {
            let records = self.streams.entry(append.stream).or_default();
            records.insert(append.seq, append.bytes.len());
            self.heads.insert(append.stream, append.seq);
        }
        for delete in &batch.deletes {
            let records = self.streams.entry(delete.stream()).or_default();
            for range in delete.ranges() {
                records.retain(|seq, _| !range.contains(seq));
            }
        }
    }

    /// Generates the next batch. It deletes only records that are in `durable`.
    fn next_batch(&mut self, durable: &Self, random: &mut Random) -> Batch {
        let mut batch = Batch {
            usage: vec![(realm("ws:a"), self.batches + 1)],
            ..Batch::default()
        };
        for stream in streams() {
            if random.below(2) == 0 {
                continue;
            }
            let next = self.next.entry(stream).or_insert(1);
            for _ in 0..=random.below(3) {
                batch
                    .appends
                    .push(sample(stream, *next, random.below(700) as usize));
                *next += 1 + random.below(5) / 4;
            }
        }
        if random.below(3) == 0 {
            let stream = streams()[random.below(5) as usize];
            let held = durable.streams.get(&stream).into_iter().flatten();
            let newest = held.clone().map(|(seq, _)| *seq).max();
            let entries: Vec<_> = held
                .filter(|(seq, _)| Some(**seq) != newest && random.below(8) != 0)
                .map(|(seq, length)| IndexEntry {
                    seq: *seq,
                    id: sample(stream, *seq, 1).id,
                    bytes: *length as u32,
                    budget_bytes: 0,
                })
                .collect();
            if let Some(newest) = newest.filter(|_| random.below(2) == 0) {
                batch.deletes.push(Delete::Range(stream, 0..=newest));
            } else if !entries.is_empty() {
                batch.deletes.push(Delete::Entries(stream, entries));
            }
        }
        batch
    }
}

/// Asserts that the log matches the model exactly.
pub(super) fn check(log: &SegmentLog, model: &Model, what: &str) {
    let listed = wait(|done| log.streams(None, None, 9, done)).expect(what);
    for (stream, head) in &model.heads {
        // The one queue may have been removed: the floor is then its head.
        let found = wait(|done| log.head(*stream, done)).expect(what);
        assert_eq!(found, Some(*head), "{what}: head of {stream:?}");
        assert!(
            model.streams[stream].is_empty() || listed.iter().any(|it| it.stream == *stream && !it.is_empty),
            "{what}: {stream:?} is not listed"
        );
    }
    for stream in streams() {
        let expected: Vec<_> = model
            .streams
            .get(&stream)
            .into_iter()
            .flatten()
            .map(|(seq, length)| sample(stream, *seq, *length))
            .collect();
        let records = wait(|done| log.read(stream, 0, usize::MAX, usize::MAX, done)).expect(what);
        let found: Vec<_> = records.iter().map(|r| r.seq).collect();
        assert_eq!(
            found,
            expected.iter().map(|a| a.seq).collect::<Vec<_>>(),
            "{what}: {stream:?}"
        );
        assert!(
            records.iter().zip(&expected).all(|(r, a)| r.bytes == a.bytes),
            "{what}"
        );
        let index = wait(|done| log.index(stream, 0, usize::MAX, done)).expect(what);
        let found: Vec<_> = index
            .iter()
            .map(|e| (e.seq, e.id, e.bytes, e.budget_bytes))
            .collect();
        let entry = |a: &Append| (a.seq, a.id, a.bytes.len() as u32, a.budget_bytes);
        assert_eq!(found, expected.iter().map(entry).collect::<Vec<_>>(), "{what}");
        let outline = wait(|done| log.outline(stream, u64::MAX, done)).expect(what);
        let outlined = outline.expect(what).runs.into_iter().flatten();
        assert!(outlined.eq(index.iter().map(|entry| entry.seq)), "{what}");
        // A page that begins in the middle takes only some of the stream's segments.
        if let Some(page) = index.chunks(4).nth(index.len() / 8) {
            let found = wait(|done| log.index(stream, page[0].seq, 4, done)).expect(what);
            assert_eq!(found, page, "{what}");
        }
        let asked: Vec<u64> = expected.iter().map(|a| a.seq).rev().step_by(3).collect();
        let some = wait(|done| log.read_seqs(stream, asked.clone(), usize::MAX, done)).expect(what);
        assert_eq!(some.iter().map(|r| r.seq).collect::<Vec<_>>(), asked, "{what}");
    }
}

/// Writes until the disk crashes. Returns the log's possible states afterwards, by number of batches.
pub(super) fn run(log: &SegmentLog, sim: &Sim, begin: Model, random: &mut Random) -> Vec<Model> {
    let (mut states, mut durable) = (vec![begin.clone()], 0);
    let (sender, answers) = mpsc::channel();
    let mut submitted = begin;
    let mut under_way = 0;
    while !sim.is_dead() {
        while under_way < WINDOW {
            let batch = submitted.next_batch(&states[durable], random);
            submitted.apply(&batch);
            states.push(submitted.clone());
            let sender = sender.clone();
            log.append(batch, Box::new(move |result| sender.send(result).expect("heard")));
            under_way += 1;
        }
        under_way -= 1;
        match answers.recv().expect("answered") {
            Ok(()) => durable += 1,
            Err(_) => break,
        }
    }
    // The batches still in flight are answered too.
    for _ in 0..under_way {
        if answers.recv().expect("answered").is_ok() {
            durable += 1;
        }
    }
    states.drain(..durable);
    states
}

pub(super) fn usage(log: &SegmentLog) -> u64 {
    wait(|done| log.usage(realm("ws:a"), done)).expect("reads")
}

/// The seeds to run: one per crash, or only the one in `DROVER_SEED`.
pub(super) fn seeds(crashes: u64) -> std::ops::Range<u64> {
    match std::env::var("DROVER_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
    {
        Some(seed) => seed..seed + 1,
        None => 0..crashes,
    }
}

/// Waits until maintenance is idle or the disk has crashed.
pub(super) fn settle(log: &SegmentLog, sim: &Sim) {
    let is_done = || log.core.view.read().hot.len() <= 1 && log.core.agenda.is_idle();
    Wait::BUSY.until(|| sim.is_dead() || is_done());
}

/// Finds which of the possible states the log is in, and returns that one with all newer ones.
pub(super) fn found<'a>(log: &SegmentLog, states: &'a [Model], what: &str) -> &'a [Model] {
    let batches = usage(log);
    let at = states.iter().position(|state| state.batches == batches);
    let states = &states[at.unwrap_or_else(|| panic!("{what}: {batches} batches"))..];
    check(log, &states[0], what);
    states
}

/// Statistics over several runs.
#[derive(Default)]
pub(super) struct Tally {
    /// Number of crashes and kills during each activity.
    pub(super) deaths: BTreeMap<Work, u64>,
    /// Number of segments at the end that a compaction produced.
    pub(super) rewritten: usize,
}

/// Opens the log after a crash, first asserting that verification finds no damage and changes nothing.
pub(super) fn open_intact(sim: &Sim, what: &str) -> SegmentLog {
    if sim.state().sabotage.is_none() {
        let before = sim.contents();
        let found = verify(Arc::new(sim.clone()), Path::new(FOLDER), sim, &STORE);
        assert_eq!(found.damage, [], "{what}");
        assert!(sim.contents() == before, "{what}: verification changed something");
    }
    open(sim, small()).unwrap_or_else(|e| panic!("{what}: {e}"))
}

/// Crashes a log repeatedly, under load and during maintenance. Panics if acknowledged data is lost or a batch is partly
/// present.
pub(super) fn crash_cycles(seed: u64, sabotage: Option<Sabotage>, tally: &mut Tally) {
    let sim = Sim::new(seed);
    sim.state().sabotage = sabotage;
    crash_cycles_on(sim, seed, tally);
}

/// [`crash_cycles`] on this empty disk.
pub(super) fn crash_cycles_on(mut sim: Sim, seed: u64, tally: &mut Tally) {
    const CRASH_CYCLES: u64 = 5;
    let mut random = Random(seed);
    SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
    // Two tenants own three of the groups, so that compactions sort them.
    for (stream, owner) in streams().iter().zip(["ws:a", "ws:a", "ws:b"]) {
        sim.state().owners.insert(stream.key, realm(owner));
    }
    let mut model = Model::default();
    for life in 0..CRASH_CYCLES {
        let what = format!("seed {seed} life {life}");
        let mut die = |sim: &Sim, random: &mut Random| {
            let work = sim.state().work;
            // Count it only if the crash point was reached before the log went idle.
            if sim.state().left.replace(0) == Some(0) {
                *tally.deaths.entry(work).or_default() += 1;
            }
            // Either a power cut or a killed process.
            match random.below(3) {
                0 => sim.killed(),
                _ => sim.crashed(random),
            }
        };
        let log = open_intact(&sim, &what);
        assert_eq!(usage(&log), model.batches, "{what}");
        sim.state().left = Some(random.below(400));
        let states = run(&log, &sim, model, &mut random);
        drop(log);
        sim = die(&sim, &mut random);
        {
            let log = open_intact(&sim, &what);
            model = found(&log, &states, &what)[0].clone();
        }
        sim.state().left = Some(random.below(60));
        if let Ok(log) = open(&sim, small()) {
            settle(&log, &sim);
            if life == 2 {
                // This fails if the disk crashes.
                let _ = log.eraser().erase();
            }
        }
        sim = die(&sim, &mut random);
    }
    let log = open_intact(&sim, &format!("seed {seed}"));
    check(&log, &model, &format!("seed {seed} in the end"));
    let listed = manifest::load(&sim).expect("reads");
    tally.rewritten += listed
        .segments
        .iter()
        .filter(|(_, state)| state.is_rewritten())
        .count();
}
