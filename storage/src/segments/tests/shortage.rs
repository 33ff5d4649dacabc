//! A log that is short of disk space or memory, beside backups and damage.

use super::erasure::is_on_disk;
use super::hosting::Host;
use super::open;
use super::sim::Random;
use super::world::small;
use crate::StoreError;
use crate::contract::sample;
use crate::report::OpenError;
use crate::segments::Options;
use crate::segments::layout::timeline::STAMP_BYTES;
use crate::segments::write::maintenance::{Ended, Task, lock};
use drover_test_features::wait::until;
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};

const SEGMENT_BYTES: u64 = 64 << 10;
const RESERVE_BYTES: u64 = 256 << 10;
const RECORD_BYTES: usize = 2000;

/// A host whose ten tenants have written a record each on 40 days, so that each has a tenth of every segment.
fn mixed() -> Host {
    let mut host = Host::new(SEGMENT_BYTES, RESERVE_BYTES, 10, RECORD_BYTES);
    for _ in 0..40 {
        for tenant in 0..10 {
            host.write_day(tenant, 1).expect("writes");
        }
    }
    host.settle();
    host
}

fn sealed_numbers(host: &Host) -> Vec<u64> {
    host.log.core.sealed().iter().map(|it| it.of.number).collect()
}

#[test]
fn deleted_records_are_freed_without_any_request_once_other_files_make_the_disk_short() {
    let mut host = mixed();
    let deleted_bytes = host.usage(0) + host.usage(1);
    let before = sealed_numbers(&host);
    host.delete(1);
    host.delete(0);
    host.settle();
    assert!(sealed_numbers(&host).starts_with(&before), "space is ample");

    // A spare segment may be created at any time, and then takes some of the freed space.
    host.leave_free(2 * RESERVE_BYTES);
    until(|| host.free_bytes() + SEGMENT_BYTES > 2 * RESERVE_BYTES + deleted_bytes * 3 / 4);
}

#[test]
fn on_a_short_disk_the_remnants_of_segments_are_not_merged_with_a_large_one() {
    const DAYS: u64 = 60;
    let mut host = Host::new(16 * SEGMENT_BYTES, 16 * RESERVE_BYTES, 2, RECORD_BYTES);
    host.leave_free(32 * RESERVE_BYTES);

    // Like queues, these streams belong to no workspace. The first keeps its records, and the second passes its own on.
    host.sim.state().owners.clear();
    host.write_day(0, 120).expect("writes");
    let before_bytes = host.sim.state().bytes_written;
    for _ in 0..DAYS {
        host.write_day(1, 35).expect("writes");
        host.keep_days(1, 0);
        host.settle();
    }

    let sent_bytes = DAYS * 35 * RECORD_BYTES as u64;
    let written_bytes = host.sim.state().bytes_written - before_bytes;
    assert!(
        written_bytes < 3 * sent_bytes / 2,
        "{written_bytes} for {sent_bytes}"
    );
    assert!(sealed_numbers(&host).len() < 8, "the remnants are still merged");
    host.check("after the merges");
}

#[test]
fn on_a_tight_disk_a_backup_is_left_alone_and_newer_segments_are_freed() {
    let mut host = mixed();
    let held = sealed_numbers(&host);
    let tenants = host.tenants.clone();
    let (backup, ()) = host.log.freeze(|| ());
    host.leave_free(5 * RESERVE_BYTES);
    for _ in 0..6 {
        host.delete(0);
    }

    // This tenant writes and drops more than the disk has room for.
    for _ in 0..40 {
        host.write_day(0, 20).expect("writes");
        host.keep_days(0, 0);
        host.settle();
    }
    assert_eq!(host.erase(), Err(StoreError::NotCommitted));
    assert!(sealed_numbers(&host).starts_with(&held));
    assert!(host.log.core.pins.bytes(&host.log.core.sealed()) > 6 * 40 * RECORD_BYTES as u64 * 3 / 4);
    host.check_backup(&backup, &tenants, "held")
        .expect("the backup can be read");

    drop(backup);
    host.settle();
    assert!(!sealed_numbers(&host).contains(&held[0]));
}

#[test]
fn backups_that_overlap_keep_only_what_was_deleted_while_they_ran() {
    for (deleted_tenants, erases) in [(6, false), (1, true)] {
        let mut host = mixed();
        host.leave_free(100 * RESERVE_BYTES);
        let tenants = host.tenants.clone();
        let deleted = sample(tenants[0].stream, 2, RECORD_BYTES);
        let (earlier, ()) = host.log.freeze(|| ());
        for _ in 0..deleted_tenants {
            host.delete(0);
        }
        if erases {
            host.erase().expect("erases");
        }
        host.settle();

        let (later, ()) = host.log.freeze(|| ());
        host.check_backup(&earlier, &tenants, "earlier").expect("reads");
        assert!(is_on_disk(&host.sim, &deleted.id.0));
        drop(earlier);
        until(|| !is_on_disk(&host.sim, &deleted.id.0));
        host.check_backup(&later, &host.tenants, "later").expect("reads");
    }
}

#[test]
fn copies_of_held_segments_take_a_small_part_of_the_room() {
    let mut host = mixed();
    let _backup = host.log.freeze(|| ());
    host.leave_free(9 * RESERVE_BYTES);
    for _ in 0..6 {
        host.delete(0);
    }
    host.settle();
    assert!((1..=3 * SEGMENT_BYTES).contains(&host.log.core.pins.copied_bytes()));
}

#[test]
fn a_backup_is_ended_only_for_a_refused_write_that_fits_without_it() {
    let is_ended = |deleted_tenants: usize, free_bytes: u64, records: u64| {
        let mut host = mixed();
        let (backup, ()) = host.log.freeze(|| ());
        host.leave_free(3 * RESERVE_BYTES);
        for _ in 0..deleted_tenants {
            host.delete(0);
        }

        // The first shortage ends the open segment, which changes the free space.
        host.log.reclaim();
        host.settle();
        host.leave_free(free_bytes);
        if records > 0 {
            let _ = host.write_day(0, records);
        }
        host.log.reclaim();

        let is_ended = backup.problem().is_some();
        let read = backup.index(host.tenants[0].stream, 0, 1);
        assert_eq!(read.is_err(), is_ended);
        is_ended
    };

    assert!(is_ended(3, RESERVE_BYTES - 1000, 1), "the disk is full");
    // The batch is too large even with the space of a spare segment, which the writer may have.
    assert!(
        is_ended(3, RESERVE_BYTES + 60_000, 70),
        "a large batch is refused"
    );
    assert!(!is_ended(3, RESERVE_BYTES - 1000, 0), "nobody writes");
    assert!(!is_ended(3, 2 * RESERVE_BYTES, 1), "nobody is refused");
    assert!(!is_ended(0, RESERVE_BYTES - 1000, 1), "it holds nothing deleted");
    assert!(!is_ended(1, RESERVE_BYTES / 4, 1), "its end would not be enough");
}

#[test]
fn a_backup_that_holds_nothing_deleted_outlasts_one_that_is_ended() {
    let mut host = mixed();
    let (earlier, ()) = host.log.freeze(|| ());
    host.delete(0);
    host.erase().expect("erases");
    let (later, ()) = host.log.freeze(|| ());

    host.leave_free(RESERVE_BYTES - 1000);
    assert!(host.write_day(0, 1).is_err());
    host.log.reclaim();
    assert!(earlier.problem().is_some() && later.problem().is_none());

    drop(earlier);
    host.settle();
    host.write_day(0, 1).expect("writes");
}

#[test]
fn a_damaged_record_keeps_only_its_own_segment_from_being_freed_and_erased() {
    let mut host = mixed();
    let before = sealed_numbers(&host);
    let path = host.log.core.files.segment_path(before[1]);
    let mut bytes = host.sim.read(&path);
    let find = |seq| {
        let record = sample(host.tenants[9].stream, seq, 64).bytes;
        bytes.windows(64).position(|window| window == record)
    };
    let at = (1..20)
        .find_map(find)
        .expect("the last tenant has a record there");
    bytes[at + 100] ^= 1;
    host.sim.put(&path, &bytes);

    // On a tight disk, the backup makes the segments become candidates all at once.
    host.leave_free(7 * RESERVE_BYTES);
    let backup = host.log.freeze(|| ());
    for _ in 0..8 {
        host.delete(0);
    }
    host.settle();
    drop(backup);
    host.settle();
    let left =
        |host: &Host| Vec::from_iter(sealed_numbers(host).into_iter().filter(|it| before.contains(it)));
    assert_eq!(left(&host), [before[1]]);
    assert_eq!(host.erase(), Err(StoreError::Damaged));

    host.delete(1);
    assert_eq!(host.erase(), Ok(()), "the damaged record is deleted");
    assert!(left(&host).is_empty());
    host.check("in the end");
}

#[test]
fn a_start_rebuilds_an_index_whose_last_rebuilding_was_interrupted() {
    let host = mixed();
    let files = host.log.core.files.clone();
    let index = files.index_path(sealed_numbers(&host)[0]);
    files
        .disk
        .rename(&index, &index.with_extension("idx.new"))
        .expect("renames");
    files.disk.sync_folder(&files.folder).expect("syncs");

    host.crashed(&mut Random(1)).check("after the start");
}

#[test]
fn a_writer_takes_at_most_twice_what_it_has_written_and_zeros_only_for_small_commits() {
    const SEGMENT_BYTES: u64 = 4 << 20;
    let written_percent = |record_bytes: usize, commits: usize| {
        let mut host = Host::new(SEGMENT_BYTES, 0, 1, record_bytes);
        let mut content_bytes = 0;
        for _ in 0..commits {
            host.write_day(0, 1).expect("writes");
            content_bytes += (record_bytes + STAMP_BYTES) as u64;
            assert!(host.used_bytes() <= (5 * content_bytes / 2).max(SEGMENT_BYTES / 60));
        }
        let written = host.sim.state().bytes_written;
        let percent = 100 * written / content_bytes;
        host.crashed(&mut Random(1)).check("after a crash");
        percent
    };

    assert!((200..260).contains(&written_percent(1000, 200)));
    assert!(written_percent(20_000, 40) < 105);
}

#[test]
fn a_start_says_how_much_memory_a_catalog_needs_that_cannot_fit() {
    let Host { sim, log, .. } = mixed();
    let rows: u64 = log
        .core
        .sealed()
        .iter()
        .map(|it| u64::from(it.summary.rows))
        .sum();
    drop(log);
    let with = |memory_bytes, swap_bytes| Options {
        memory_bytes,
        swap_bytes,
        segment_bytes: SEGMENT_BYTES,
        ..small()
    };

    let before = sim.contents();
    let Err(OpenError::Unusable { reason, .. }) = open(&sim, with(rows * 40, 0)) else {
        panic!("it opens");
    };
    assert!(
        reason.contains("needs about 1 MiB") && reason.contains("Give it 2 MiB"),
        "{reason}"
    );
    assert!(sim.contents() == before);

    // A catalog that barely fits is sorted at once.
    let log = open(&sim, with(rows * 40, rows * 20)).expect("opens");
    until(|| log.core.sealed().iter().any(|segment| segment.is_rewritten));
}

#[test]
fn a_start_counts_the_memory_of_streams_that_have_one_row_each() {
    const STREAMS: usize = 200;
    let mut host = Host::new(SEGMENT_BYTES, RESERVE_BYTES, STREAMS as _, RECORD_BYTES);
    for tenant in 0..STREAMS {
        host.write_day(tenant, 1).expect("writes");
    }
    host.settle();
    let Host { sim, log, .. } = host;
    let rows: u64 = log
        .core
        .sealed()
        .iter()
        .map(|it| u64::from(it.summary.rows))
        .sum();
    drop(log);
    let with = |memory_bytes| Options {
        memory_bytes,
        swap_bytes: 0,
        segment_bytes: SEGMENT_BYTES,
        ..small()
    };

    let Err(OpenError::Unusable { reason, .. }) = open(&sim, with(rows * 150)) else {
        panic!("it opens");
    };
    assert!(reason.contains(&format!("about {rows} groups")), "{reason}");
    open(&sim, with(rows * 170)).expect("opens");
}

#[test]
fn the_manifest_forgets_the_segments_that_an_erasure_has_replaced() {
    let mut host = mixed();
    host.delete(0);
    host.erase().expect("erases");
    host.erase().expect("erases");

    let listed = crate::segments::layout::manifest::load(&host.sim).expect("loads");
    assert!(
        listed
            .segments
            .iter()
            .map(|(number, _)| *number)
            .eq(sealed_numbers(&host))
    );
    for start in 0..2 {
        host = host.crashed(&mut Random(start));
        host.write_day(0, 1).expect("writes");
        host.check("after a crash");
    }
}

#[test]
fn a_backup_that_begins_during_a_compaction_keeps_the_replaced_segments() {
    let mut host = mixed();
    let first = host.log.core.files.segment_path(sealed_numbers(&host)[0]);

    // The compaction stops where it asks for a group's owner.
    let gate = host.sim.state().directory_gate.clone();
    let closed = gate.lock().expect("not poisoned");
    for _ in 0..6 {
        host.delete(0);
    }
    until(|| Arc::strong_count(&gate) > 2);
    let (backup, ()) = host.log.freeze(|| ());
    let tenants = host.tenants.clone();
    host.delete(0);
    drop(closed);
    host.settle();

    assert!(host.log.core.sealed().iter().any(|segment| segment.is_rewritten));
    assert!(host.sim.paths("seg").contains(&first));
    host.check_backup(&backup, &tenants, "replaced")
        .expect("the backup can be read");
    drop(backup);
    until(|| !host.sim.paths("seg").contains(&first));
}

#[test]
fn a_caller_reaches_the_compactor_although_the_sealers_queue_was_full() {
    let mut host = mixed();
    let writing = host.log.writing.clone();
    let open = Ended::of(&writing.core.view.read().hot[0]);

    // The sealer stalls where it lists a segment, and writers that wait for it fill its queue.
    let listing = lock(&writing.listing);
    let index = writing
        .core
        .files
        .index_path(writing.core.view.read().hot[0].number);
    while writing.core.view.read().hot.len() == 1 {
        host.write_day(0, 1).expect("writes");
    }
    until(|| host.sim.paths("idx").contains(&index));
    for _ in 0..10_000 {
        writing.maintenance.request(Task::Seal(open));
    }

    let (waiter, ended) = mpsc::channel();
    lock(&writing.maintenance.waiters).freeing.push(waiter);
    writing.maintenance.request(Task::Compact);
    drop(listing);
    until(|| ended.try_recv() == Err(TryRecvError::Disconnected));
}

#[test]
fn a_commit_that_fits_neither_the_spare_segment_nor_the_disk_leaves_no_file_behind() {
    let mut host = Host::new(SEGMENT_BYTES, RESERVE_BYTES, 1, RECORD_BYTES);
    host.write_day(0, 1).expect("writes");
    let before = host.sim.paths("seg");
    host.leave_free(RESERVE_BYTES + 2 * SEGMENT_BYTES);

    // The sealer does its tasks in order, so the spare segment is ready when `reclaim` returns.
    host.log.writing.maintenance.request(Task::NextSegment(0));
    host.log.reclaim();
    assert_eq!(host.sim.paths("seg").len(), before.len() + 1);

    let records = 3 * SEGMENT_BYTES / RECORD_BYTES as u64;
    assert_eq!(host.write_day(0, records), Err(StoreError::NotCommitted));
    assert_eq!(host.sim.paths("seg"), before);
}

#[test]
fn an_index_that_cannot_get_its_name_leaves_no_file_behind() {
    let mut host = mixed();
    host.sim.state().rename_fails = true;
    for _ in 0..6 {
        host.delete(0);
    }
    assert_eq!(host.log.eraser().erase(), Err(StoreError::NotCommitted));

    drop(host.log);
    assert!(host.sim.paths("new").is_empty());
}
