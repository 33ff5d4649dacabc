//! A request costs what it touches: its reads are the same in a log of a hundred segments and in one of ten thousand, and
//! sorting keeps a tenant's history in few segments.

use super::erasure::is_on_disk;
use super::sim::{Random, Sim};
use super::world::{open_intact, settle, small};
use super::{FOLDER, STORE, open};
use crate::contract::{realm, sample, wait};
use crate::segments::layout::disk::Disk as _;
use crate::segments::{Batch, Options, SegmentLog};
use crate::stream::{Append, Delete, Kind, Stream};
use drover_test_features::runs::usual_or_long;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

/// The tenant that fills the log. The others are small teams.
const LARGE: u8 = 255;
const MESSAGE_BYTES: usize = 40;
/// A record of this size fills a segment.
const BULK_BYTES: usize = 5_000;

/// One of a tenant's groups.
fn group(tenant: u8, number: u8) -> Stream {
    let mut key = [number; 32];
    key[1] = tenant;
    Stream {
        kind: Kind::ENVELOPES,
        key,
    }
}

#[derive(Clone, Copy, Debug)]
struct Cost {
    reads: u64,
    bytes_read: u64,
    bytes_written: u64,
    /// Lookups of a stream in memory.
    lookups: u64,
}

/// A log with tenants.
struct Host {
    sim: Sim,
    log: SegmentLog,
    /// The number of the large tenant's last record.
    bulk_seq: u64,
}

impl Host {
    fn new(options: Options) -> Self {
        let sim = Sim::new(1);
        SegmentLog::create(&sim, Path::new(FOLDER), &STORE).expect("creates");
        let log = open(&sim, options).expect("opens");
        Self {
            sim,
            log,
            bulk_seq: 0,
        }
    }

    fn write(&self, appends: Vec<Append>, deletes: Vec<Delete>) {
        for Append { stream, .. } in &appends {
            let owner = realm(&format!("ws:{}", stream.key[1]));
            self.sim.state().owners.insert(stream.key, owner);
        }
        let batch = Batch {
            appends,
            deletes,
            usage: Vec::new(),
        };
        wait(|done| self.log.append(batch, done)).expect("appends");
    }

    /// Writes a segment with a record of the large tenant, and these others.
    fn fill_segment(&mut self, mut others: Vec<Append>) {
        self.bulk_seq += 1;
        others.push(sample(group(LARGE, 0), self.bulk_seq, BULK_BYTES));
        self.write(others, vec![]);
    }

    /// Writes a segment for each of `teams`, with the message numbered `seq` in both of its groups.
    fn chat(&mut self, teams: u8, seq: u64) {
        for team in 0..teams {
            self.fill_segment([0, 1].map(|n| sample(group(team, n), seq, MESSAGE_BYTES)).into());
        }
    }

    fn erase(&self) {
        self.log.eraser().erase().expect("erases");
        settle(&self.log, &self.sim);
    }

    fn seqs(&self, stream: Stream, from: u64, max: usize) -> Vec<u64> {
        let records = wait(|done| self.log.read(stream, from, max, usize::MAX, done));
        records.expect("reads").iter().map(|record| record.seq).collect()
    }

    /// The costs so far, once the background work has ended.
    fn spent(&self) -> Cost {
        settle(&self.log, &self.sim);
        let state = self.sim.state();
        Cost {
            reads: state.reads,
            bytes_read: state.bytes_read,
            bytes_written: state.bytes_written,
            lookups: self.log.core.reader.visited.load(Relaxed),
        }
    }

    /// The cost of an operation, with the background work that it causes.
    fn cost(&self, operation: &dyn Fn()) -> Cost {
        let before = self.spent();
        operation();
        let after = self.spent();
        Cost {
            reads: after.reads - before.reads,
            bytes_read: after.bytes_read - before.bytes_read,
            bytes_written: after.bytes_written - before.bytes_written,
            lookups: after.lookups - before.lookups,
        }
    }

    /// The extents in the catalog for a stream, which decide its memory.
    fn extents(&self, stream: Stream) -> usize {
        let reader = &self.log.core.reader;
        reader.with_stream(stream, |found| found.route.extents_from(0).count())
    }

    fn restarted(self) -> Self {
        drop(self.log);
        Self {
            log: open(&self.sim, small()).expect("opens"),
            sim: self.sim,
            bulk_seq: self.bulk_seq,
        }
    }
}

/// The cost of each operation beside a neighbour that has filled this many segments.
fn costs(segments: u64) -> Vec<(&'static str, Cost)> {
    let team = group(0, 0);
    let large = group(LARGE, 0);
    let inbox = Stream {
        kind: Kind::INBOX,
        ..team
    };

    let mut host = Host::new(small());
    host.fill_segment(vec![
        sample(team, 1, MESSAGE_BYTES),
        sample(inbox, 1, MESSAGE_BYTES),
    ]);
    // These groups were erased long ago, and only their heads are left.
    host.write(
        vec![],
        (0..50).map(|n| Delete::Range(group(1, n), 0..=9)).collect(),
    );
    // Without the compactor, the log fills more quickly.
    host.log.begin_import();
    for _ in 1..segments {
        host.fill_segment(vec![]);
    }

    // This begins a segment that stays open after the restart.
    host.write(vec![sample(group(LARGE, 1), 1, BULK_BYTES / 2)], vec![]);

    let before = host.spent();
    let host = host.restarted();
    let reads = host.spent().reads - before.reads;
    assert!(
        reads <= 3 * segments + 20,
        "a start reads only each index's ends: {reads}"
    );
    assert_eq!(host.extents(large) as u64, segments);

    let log = &host.log;
    let head = |stream| wait(|done| log.head(stream, done)).expect("reads");
    let index = |from| wait(|done| log.index(large, from, 3, done)).expect("reads");
    let chosen = |seqs| wait(|done| log.read_seqs(large, seqs, usize::MAX, done)).expect("reads");
    let list = |kind| wait(|done| log.streams(kind, None, 99, done)).expect("lists");
    let delete = |stream, seq| host.write(vec![], vec![Delete::Range(stream, seq..=seq)]);
    let operations: [(&str, &dyn Fn()); 14] = [
        ("the outline for an increment", &|| {
            let outline = log.freeze(|| ()).0.outline(large, segments).expect("reads");
            assert_eq!(outline.runs, [1..=segments]);
        }),
        ("the head of a new group", &|| assert_eq!(head(group(2, 0)), None)),
        ("the head of a long group", &|| {
            assert_eq!(head(large), Some(segments))
        }),
        ("a small group", &|| assert_eq!(host.seqs(team, 0, 99), [1])),
        ("the newest records", &|| {
            assert_eq!(host.seqs(large, segments - 2, 99).len(), 3)
        }),
        ("the oldest records", &|| {
            assert_eq!(host.seqs(large, 0, 3), [1, 2, 3])
        }),
        ("a page of the index", &|| {
            assert_eq!(index(segments / 2).len(), 3)
        }),
        ("scattered records", &|| {
            assert_eq!(chosen(vec![segments - 9, 2]).len(), 2)
        }),
        ("a sweep of the inboxes", &|| {
            assert_eq!(list(Some(Kind::INBOX)).len(), 1)
        }),
        ("a listing of all streams", &|| assert_eq!(list(None).len(), 54)),
        ("an append", &|| {
            host.write(vec![sample(team, 2, MESSAGE_BYTES)], vec![])
        }),
        ("a deletion", &|| delete(team, 1)),
        ("freeing a segment", &|| delete(large, 50)),
        ("reclaiming", &|| log.reclaim()),
    ];
    operations
        .map(|(name, operation)| (name, host.cost(operation)))
        .into()
}

#[test]
fn no_operation_costs_more_in_a_log_with_many_times_the_segments() {
    for ((name, young), (_, old)) in costs(100).into_iter().zip(costs(usual_or_long(1_000, 10_000))) {
        println!("{name}: {young:?}, {old:?}");
        assert!(
            old.reads <= young.reads && old.bytes_read <= young.bytes_read && old.lookups <= young.lookups,
            "{name}: {young:?}, {old:?}"
        );
    }
}

#[test]
fn daily_passes_keep_a_small_tenant_in_few_segments() {
    const TEAMS: u8 = 20;
    const DAYS: u64 = 40;
    let mut host = Host::new(small());
    for day in 1..=DAYS {
        host.chat(TEAMS, day);
        host.erase();
    }
    let log_bytes = host.bulk_seq * BULK_BYTES as u64;
    // Each tiny segment has an index of about its own size.
    assert!(
        host.spent().bytes_written < 5 * log_bytes,
        "a record is copied about once"
    );

    // A start finds the order again, so a pass has nothing to sort, and the next has nothing to read either.
    let host = host.restarted();
    assert!(host.cost(&|| host.erase()).bytes_written < log_bytes / 50);
    assert_eq!(host.cost(&|| host.erase()).reads, 0);

    for team in 0..TEAMS {
        let stream = group(team, 0);
        assert!(host.extents(stream) <= 10, "{}", host.extents(stream));
        let replay = host.cost(&|| assert_eq!(host.seqs(stream, 0, 99), Vec::from_iter(1..=DAYS)));
        assert!(replay.reads <= 20, "{replay:?}");
    }
    for team in 0..3 {
        let erasure = host.cost(&|| {
            host.write(
                vec![],
                [0, 1].map(|n| Delete::Range(group(team, n), 0..=DAYS)).into(),
            );
            host.erase();
        });
        assert!(erasure.bytes_written < log_bytes / 50, "{erasure:?}");
        assert_eq!(host.extents(group(team, 0)), 0);
    }
    assert_eq!(
        host.seqs(group(LARGE, 0), 0, usize::MAX).len() as u64,
        host.bulk_seq
    );
}

/// A log whose next pass erases the first group of team 0, and sorts the rest.
fn unsorted(options: Options) -> Host {
    let mut host = Host::new(options);
    for seq in 1..=2 {
        host.chat(3, seq);
    }
    host.write(vec![], vec![Delete::Range(group(0, 0), 0..=2)]);
    settle(&host.log, &host.sim);
    host
}

/// Asserts that a pass over the [`unsorted`] log can be completed, and that it has lost nothing.
fn finish_pass(host: &Host) {
    host.erase();
    assert!(!is_on_disk(&host.sim, &sample(group(0, 0), 1, 1).id.0));
    assert!(host.seqs(group(0, 0), 0, 9).is_empty());
    assert_eq!(host.seqs(group(LARGE, 0), 0, 9), [1, 2, 3, 4, 5, 6]);
    for stream in [group(0, 1), group(1, 0), group(2, 1)] {
        assert_eq!(host.seqs(stream, 0, 9), [1, 2]);
    }
}

#[test]
fn a_frozen_log_keeps_its_records_through_an_erasure() {
    let host = unsorted(small());
    let (frozen, ()) = host.log.freeze(|| ());
    host.write(vec![], vec![Delete::Range(group(1, 1), 0..=2)]);
    host.erase();
    host.log.reclaim();

    assert_eq!(
        frozen.read(group(1, 1), 0, 9, usize::MAX).expect("reads").len(),
        2
    );
    drop(frozen);
    finish_pass(&host);
}

#[test]
fn a_crash_at_any_step_of_sorting_loses_nothing() {
    for steps in 0.. {
        let Host { sim, log, bulk_seq } = unsorted(small());
        sim.state().left = Some(steps);
        let _ = log.eraser().erase();
        settle(&log, &sim);
        let has_survived = sim.state().left.replace(0) != Some(0);
        drop(log);

        let sim = sim.crashed(&mut Random(steps));
        let log = open_intact(&sim, &format!("after {steps} steps"));
        let host = Host { sim, log, bulk_seq };
        finish_pass(&host);
        if has_survived {
            assert_eq!(host.extents(group(1, 0)), 1, "the log was sorted");
            return;
        }
    }
}

#[test]
fn a_full_disk_at_any_write_of_sorting_loses_nothing_and_leaves_no_file() {
    for writes in 0.. {
        let host = unsorted(small());
        host.sim.state().writes_left = Some(writes);
        let _ = host.log.eraser().erase();
        settle(&host.log, &host.sim);
        let has_failed = host.sim.state().writes_left.take().is_none();

        finish_pass(&host);
        let view = host.log.core.view.read();
        let segments = view.sealed.len() + view.hot.len();
        drop(view);
        drop(host.log);
        assert_eq!(host.sim.paths("seg").len(), segments, "write {writes}");
        assert!(host.sim.paths("new").is_empty());
        if !has_failed {
            return assert!(writes > 10);
        }
    }
}

#[test]
fn a_disk_without_room_for_sorting_is_still_erased() {
    const RESERVE_BYTES: u64 = 80_000;
    let host = unsorted(Options {
        reserve_bytes: RESERVE_BYTES,
        ..small()
    });
    host.sim.state().capacity = Some(u64::MAX);
    let used = u64::MAX - host.sim.free_bytes(Path::new(FOLDER)).expect("limited");
    host.sim.state().capacity = Some(used + RESERVE_BYTES);

    finish_pass(&host);
    assert_eq!(host.extents(group(1, 0)), 2, "nothing was sorted");
}
