//! Crashes during writes, sealing, compaction, migration and startup lose nothing acknowledged and leave nothing
//! partial.

use super::sim::{Random, Sim, Work};
use super::world::{
    Model, Tally, check, crash_cycles, found, open_intact, run, seeds, settle, small, streams, usage,
};
use super::{FOLDER, STORE, open};
use crate::RealmId;
use crate::contract::{realm, sample};
use crate::segments::closed::import::{Origin, Records, import};
use crate::segments::{Options, SegmentLog};
use crate::stream::Append;
use drover_test_features::runs::run_length;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

#[test]
fn some_crashes_while_sealing_and_compacting_lose_nothing() {
    crash_during_maintenance(8, 10);
}

#[test]
#[ignore = "needs DROVER_TEST_LONG_RUNS"]
fn a_thousand_crashes_while_sealing_and_compacting_lose_nothing() {
    crash_during_maintenance(400, 1_000);
}

/// Crashes a log in use under this many seeds, and under more until `crashes_min` crashes have interrupted its
/// maintenance. How many do so depends on the timing of its threads.
fn crash_during_maintenance(seed_count: u64, crashes_min: u64) {
    let mut tally = Tally::default();
    let of_maintenance = |tally: &Tally| {
        let of = |work| tally.deaths.get(&work).copied().unwrap_or_default();
        of(Work::Sealing) + of(Work::Rewriting) + of(Work::Listing)
    };
    for seed in seeds(10 * seed_count) {
        if seed >= seed_count && of_maintenance(&tally) >= crashes_min && tally.rewritten > 0 {
            break;
        }
        crash_cycles(seed, None, &mut tally);
    }
    println!(
        "crashes of a log in use, by running operation: {:?}",
        tally.deaths
    );
    assert!(tally.rewritten > 0, "nothing was ever compacted");
    let of_maintenance = of_maintenance(&tally);
    assert!(
        std::env::var("DROVER_SEED").is_ok() || of_maintenance >= crashes_min,
        "{of_maintenance}"
    );
}

/// Wherever a power cut or a kill interrupts a start, later starts find all acknowledged data, even with no writes in
/// between.
#[test]
fn recovery_survives_a_crash_at_any_step() {
    const CRASH_CYCLES: u64 = 5;
    // The number of steps in a seed's recovery depends on the timing of threads, so seeds are tried until enough starts
    // have been checked.
    let starts_min = 30 * run_length(10);
    let mut starts = 0;
    for seed in seeds(100) {
        if starts > starts_min {
            break;
        }
        let mut random = Random(seed);
        // Several runs that each leave a short segment, usually torn: enough to trigger a compaction.
        let mut base = Sim::new(seed);
        SegmentLog::create(&base, Path::new(FOLDER), &STORE).expect("creates");
        let mut states = vec![Model::default()];
        for life in 0..CRASH_CYCLES {
            let log = open(&base, small()).expect("opens");
            log.core.tasks_closed.store(true, Ordering::Release);
            let begin = found(&log, &states, &format!("seed {seed} life {life}"))[0].clone();
            base.state().left = Some(3 + random.below(8));
            states = run(&log, &base, begin, &mut random);
            drop(log);
            base = base.crashed(&mut random);
        }
        for step in 0.. {
            let mut sim = base.killed();
            sim.state().left = Some(step);
            if let Ok(log) = open(&sim, small()) {
                settle(&log, &sim);
            }
            let died = sim.is_dead();
            sim = match random.below(2) {
                0 => sim.killed(),
                _ => sim.crashed(&mut random),
            };
            let mut states = &states[..];
            for start in 0..3 {
                let what = format!("seed {seed}, died at step {step}, start {start} after that");
                let log = open_intact(&sim, &what);
                states = &found(&log, states, &what)[..1];
                settle(&log, &sim);
                check(&log, &states[0], &what);
                starts += 1;
                // Killed, not closed.
                let next = sim.killed();
                drop(log);
                sim = next;
            }
            if !died {
                break;
            }
        }
    }
    println!("crashes of starts: {starts} starts after one that died");
    assert!(
        std::env::var("DROVER_SEED").is_ok() || starts > starts_min,
        "{starts}: starts have few steps"
    );
}

/// An import source that yields the model's records.
struct ModelSource {
    records: Vec<Append>,
}

impl Origin for ModelSource {
    fn records(&self, cursor: Option<&[u8]>) -> Records<'_> {
        let from = match cursor {
            None => 0,
            Some(cursor) if cursor.len() == 8 => {
                u64::from_be_bytes(cursor.try_into().expect("eight")) as usize + 1
            }
            Some(_) => self.records.len(),
        };
        let records = self.records.iter().enumerate().skip(from);
        Box::new(records.map(|(n, append)| Ok((append.clone(), (n as u64).to_be_bytes().to_vec()))))
    }

    fn usage(&self) -> Result<Vec<(RealmId, u64)>, crate::report::OpenError> {
        Ok(vec![(realm("ws:a"), self.records.len() as u64)])
    }
}

#[test]
fn a_migration_may_be_interrupted_anywhere() {
    let seed_count = run_length(60) as u64;
    let mut all = 0;
    for seed in seeds(seed_count) {
        let mut random = Random(seed);
        let mut records = Vec::new();
        let mut model = Model::default();
        for stream in streams() {
            // Long enough for several commits.
            for seq in 1..=120 {
                let append = sample(stream, seq, random.below(40_000) as usize);
                model
                    .streams
                    .entry(stream)
                    .or_default()
                    .insert(seq, append.bytes.len());
                records.push(append);
            }
        }
        let origin = ModelSource { records };
        let mut sim = Sim::new(seed);
        SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
        let options = Options {
            segment_bytes: 1_000_000,
            ..small()
        };
        let mut crashes = 0;
        loop {
            // On average, each attempt gets further than the last.
            sim.state().left = Some(5 + random.below(20 + 10 * crashes));
            let disk = Arc::new(sim.clone());
            let folder = Path::new(FOLDER);
            let done = import(disk, folder, STORE, &sim, options.segment_bytes, &origin, |_| {});
            sim.state().left = Some(0);
            sim = sim.crashed(&mut random);
            if done.is_ok() {
                break;
            }
            crashes += 1;
            all += 1;
        }
        // A finished import is not repeated.
        let disk = Arc::new(sim.clone());
        import(
            disk,
            Path::new(FOLDER),
            STORE,
            &sim,
            options.segment_bytes,
            &origin,
            |_| {},
        )
        .expect("is complete");
        let log = open(&sim, options).expect("opens");
        check(&log, &model, &format!("seed {seed} after {crashes} crashes"));
        assert_eq!(usage(&log), origin.records.len() as u64);
    }
    println!("crashes of migrations: {all}");
    assert!(
        std::env::var("DROVER_SEED").is_ok() || all > 10 * seed_count / 3,
        "{all}"
    );
}
