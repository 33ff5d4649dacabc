//! Erasure of deleted records from the log's files.

use super::sim::{Random, Sim};
use super::world::{open_intact, settle};
use super::{FOLDER, STORE, stream};
use crate::contract::{sample, wait};
use crate::segments::layout::disk::Disk as _;
use crate::segments::layout::parse::read_all;
use crate::segments::{Batch, SegmentLog};
use crate::stream::{Delete, Kind, Stream};
use std::io::BufRead as _;
use std::path::Path;

const RECORD_BYTES: usize = 500;

fn group() -> Stream {
    stream(Kind::ENVELOPES, 1)
}

fn inbox() -> Stream {
    stream(Kind::INBOX, 1)
}

/// A closed log with `count` envelopes, of which the second and the last are deleted, and an emptied inbox.
fn with_deletions(count: u64) -> Sim {
    let sim = Sim::new(1);
    SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
    let log = open_intact(&sim, "new");
    let write = |appends, deletes| {
        let batch = Batch {
            appends,
            deletes,
            usage: Vec::new(),
        };
        wait(|done| log.append(batch, done)).expect("appends");
    };
    write(vec![sample(inbox(), 77, RECORD_BYTES)], vec![]);
    (1..=count).for_each(|seq| write(vec![sample(group(), seq, RECORD_BYTES)], vec![]));
    let deletes = [(group(), 2), (group(), count), (inbox(), 77)];
    write(
        vec![],
        deletes
            .map(|(stream, seq)| Delete::Range(stream, seq..=seq))
            .into(),
    );
    settle(&log, &sim);
    drop(log);
    sim
}

pub(super) fn is_on_disk(sim: &Sim, bytes: &[u8]) -> bool {
    sim.list(Path::new(FOLDER)).expect("lists").iter().any(|path| {
        // The next segment may be replaced meanwhile.
        let file = sim
            .open(path)
            .and_then(|file| read_all(&*file))
            .unwrap_or_default();
        contains(&file, bytes)
    })
}

/// Whether `text` contains `needle`. Without optimisation, `skip_until` is many times faster than `windows`.
fn contains(mut text: &[u8], needle: &[u8]) -> bool {
    assert!(needle.len() > 1, "an empty rest would match at the end");
    while text.skip_until(needle[0]).expect("reads") > 0 {
        if text.starts_with(&needle[1..]) {
            return true;
        }
    }
    false
}

fn check_erased(sim: &Sim, log: &SegmentLog, count: u64) {
    for (stream, seq) in [(group(), 2), (group(), count), (inbox(), 77)] {
        assert!(!is_on_disk(sim, &sample(stream, seq, 1).id.0), "{stream:?} {seq}");
    }
    assert!(!is_on_disk(
        sim,
        &[&4_u32.to_le_bytes()[..], &1_u32.to_le_bytes(), &inbox().key].concat()
    ));
    assert!(is_on_disk(sim, &sample(group(), 3, RECORD_BYTES).bytes));
    let records = wait(|done| log.read(group(), 0, usize::MAX, usize::MAX, done)).expect("reads");
    assert!(
        records
            .iter()
            .map(|it| it.seq)
            .eq((1..count).filter(|seq| *seq != 2))
    );
    assert_eq!(wait(|done| log.head(group(), done)), Ok(Some(count)));
    assert_eq!(wait(|done| log.head(inbox(), done)), Ok(Some(77)));
    assert_eq!(
        wait(|done| log.streams(Some(Kind::INBOX), None, 9, done)),
        Ok(vec![])
    );
}

#[test]
fn a_pass_rewrites_only_the_segments_with_deleted_records() {
    for count in [30, 300] {
        let sim = with_deletions(count);
        let log = open_intact(&sim, "reopened");
        let numbers = || -> Vec<_> {
            log.core
                .view
                .read()
                .sealed
                .iter()
                .map(|it| it.of.number)
                .collect()
        };
        let before = numbers();
        assert!(is_on_disk(&sim, &sample(group(), 2, RECORD_BYTES).bytes));
        assert_eq!(log.eraser().erase(), Ok(()));
        check_erased(&sim, &log, count);
        let after = numbers();
        assert!(before.iter().filter(|number| !after.contains(number)).count() <= 2);
        assert_eq!(log.eraser().erase(), Ok(()));
        assert_eq!(numbers(), after, "nothing is left for a second pass");
    }
}

#[test]
fn a_crash_at_any_step_of_a_pass_loses_no_record_and_no_head() {
    for steps in 0.. {
        let sim = with_deletions(14);
        let log = open_intact(&sim, "reopened");
        sim.state().left = Some(steps);
        let _ = log.eraser().erase();
        let has_survived = !sim.is_dead();
        sim.state().left = Some(0);
        drop(log);
        let sim = sim.crashed(&mut Random(steps));
        let log = open_intact(&sim, &format!("after {steps} steps"));
        assert_eq!(log.eraser().erase(), Ok(()));
        check_erased(&sim, &log, 14);
        if has_survived {
            return assert!(steps > 10);
        }
    }
}
