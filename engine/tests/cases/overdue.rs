//! Counting the envelopes past the retention window costs what has changed since the last pass, however much is stored.

use drover_engine::weald::removal;
use drover_media::time::WallTime;
use drover_test_host::weald::*;

#[derive(Debug, Default, PartialEq)]
struct Cost {
    requests: usize,
    index_entries: usize,
}

/// Runs a pass at this time, checks its count, and returns what it has read of the log.
#[track_caller]
fn count_at(w: &mut World, wall: WallTime, expected: usize) -> Cost {
    let requests =
        |w: &World| w.store.calls(Kind::Read) + w.store.calls(Kind::ReadSeqs) + w.store.calls(Kind::Index);
    let requests_before = requests(w);
    let entries_before = w.store.index_entries();

    w.set_wall(wall);
    assert_eq!(
        w.run_pass(Pass::Ordinary).retention_overdue.envelopes,
        expected as u64
    );
    Cost {
        requests: requests(w) - requests_before,
        index_entries: w.store.index_entries() - entries_before,
    }
}

fn world() -> World {
    World::with(config(|c| c.retention_days = Some(1)))
}

#[test]
fn a_pass_reads_no_more_of_a_store_ten_times_as_large() {
    let [small, large] = [1, 10].map(|scale| {
        let mut w = world();
        let groups = Vec::from_iter((1..=2 * scale as u64).map(group));
        let ws = w.found("ws:one", &[], &groups);
        let c = w.login(&ws.founder, &groups);

        // Five envelopes lie between two long stretches of history. `fill` stores only those that are new.
        let old = 70 * scale;
        for (at_ms, total) in [(0, old), (10, old + 5), (20, 2 * old)] {
            w.set_wall(EPOCH + at_ms);
            w.fill(c, group(1), total);
        }

        count_at(&mut w, EPOCH + DAY_MS + 1, old);
        assert_eq!(count_at(&mut w, EPOCH + DAY_MS + 10, old), Cost::default());
        count_at(&mut w, EPOCH + DAY_MS + 11, old + 5)
    });
    assert_eq!(small, large);
}

#[test]
fn the_count_follows_a_clock_that_is_set_back_and_a_group_that_was_empty() {
    let mut w = world();
    let ws = w.found("ws:one", &[], &[group(1)]);
    let c = w.login(&ws.founder, &[group(1)]);
    count_at(&mut w, EPOCH, 0);

    w.fill(c, group(1), 3);
    count_at(&mut w, EPOCH + DAY_MS + 1, 3);
    count_at(&mut w, EPOCH + DAY_MS, 0);
}

#[test]
fn the_groups_of_a_deleted_workspace_are_not_read() {
    let mut w = world();
    let ws = w.found("ws:one", &[], &[group(1), group(2)]);
    removal::remove(&*w.store.inner, &ws.minted.realm).unwrap();
    w.restart();
    assert_eq!(count_at(&mut w, EPOCH, 0), Cost::default());
}
