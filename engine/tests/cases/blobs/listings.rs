//! Which of the scheduled passes list the object store.

use super::*;

const INTERVAL_MS: u64 = 900_000;
const HOUR_MS: u64 = 3_600_000;

impl Media {
    /// A workspace with one object, so that a listing pass has a group to list.
    fn scheduled() -> Self {
        let mut m = Self::on(World::with(config(|c| c.janitor_interval_ms = INTERVAL_MS)));
        m.store(1, 100);
        m.claim(&[1]);
        m
    }

    /// Waits for the next scheduled pass, and returns whether it has listed the object store.
    fn next_pass_lists(&mut self) -> bool {
        self.w.advance(INTERVAL_MS + INTERVAL_MS / 10);
        let mut has_listed = false;
        while let Ok(job) = self.jobs.try_recv() {
            has_listed |= matches!(job.0, Job::List(..));
            self.finish(job);
        }
        has_listed
    }

    /// Restarts every five hours, with one pass in between. Returns the hours in which that pass has listed.
    fn listings_in(&mut self, hours: u64) -> Vec<u64> {
        let began_at = self.w.now.wall;
        let lists = |hour: &u64| {
            self.w.now.wall = began_at + hour * HOUR_MS;
            self.restart();
            self.next_pass_lists()
        };
        (0..hours).step_by(5).filter(lists).collect()
    }
}

#[test]
fn a_relay_that_restarts_often_lists_daily() {
    assert_eq!(Media::scheduled().listings_in(80), [25, 50, 75]);
}

#[test]
fn restarts_use_up_the_restore_marker_no_sooner() {
    let mut m = Media::scheduled();
    m.listings_in(1);

    // The backup is a week old, and the marker covers the listings of two days.
    m.later(7 * DAY_MS);
    set_restore_marker(&*m.w.store.inner, 2).unwrap();
    assert_eq!(m.listings_in(80), [75]);
}

#[test]
fn a_start_on_an_old_snapshot_lists_only_after_a_day() {
    let mut m = Media::scheduled();
    m.listings_in(1);

    m.later(7 * DAY_MS);
    let now = std::time::UNIX_EPOCH + std::time::Duration::from_millis(m.w.now.wall.as_ms());
    let first_seq = drover_storage::first_seq_of_copy(1, now);
    m.w.restart_with(|c| c.first_seq = first_seq);
    assert_eq!(m.listings_in(30), [25]);
}

#[test]
fn a_start_on_a_disk_that_was_rolled_back_lists_only_after_a_day() {
    let mut m = Media::scheduled();
    m.listings_in(1);

    m.later(5 * DAY_MS);
    assert_eq!(m.listings_in(30), [25]);
}

#[test]
fn a_relay_that_runs_only_once_a_week_still_lists() {
    let mut m = Media::scheduled();
    m.listings_in(1);

    let weeks = [(); 4].map(|()| !m.later(7 * DAY_MS).listings_in(1).is_empty());
    assert_eq!(weeks, [false, true, false, true]);
}

#[test]
fn a_clock_that_was_far_ahead_holds_no_listing_back() {
    let mut m = Media::scheduled();
    let true_time = m.w.now.wall;
    m.later(400 * DAY_MS).listings_in(1);

    m.w.now.wall = true_time;
    assert_eq!(m.listings_in(30), [25]);
}
