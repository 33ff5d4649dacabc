//! Decides when a writer begins a group commit. It waits a moment only if more requests are likely to join, and a lone
//! writer never waits. Requests are expected from two sides:
//!
//! - The shards that the last commit has just answered. Each has been filling its next batch meanwhile. If that missed
//!   this commit, the shards would take turns, and a SEND would wait for four fsyncs instead of two.
//! - Many realms that each write a little. An fsync costs more CPU time than all else that a small record needs, and a
//!   fast disk would otherwise get thousands a second, with one or two records in each.

use crate::RealmId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The least time from the start of one commit to the start of the next, while the writer expects requests from many
/// realms that each write a little.
const INTERVAL: Duration = Duration::from_millis(1);
/// A realm counts as busy for this long after a commit, and its requests then do not wait for `INTERVAL`. This spares a
/// client that sends each record when the last is acknowledged, on a network so fast that the wait would slow it down
/// noticeably.
const BUSY_FOR: Duration = Duration::from_millis(5);

/// After a commit, the writer waits 1/`RETURN_DIVISOR` of its fsync's time for the next batches of the shards that it
/// has just answered.
const RETURN_DIVISOR: u32 = 8;
/// The writer waits for the shards that it has just answered only if the last fsync took at least this long. A thread
/// cannot sleep for as little as an eighth of a shorter fsync.
const SLOW_SYNC: Duration = Duration::from_millis(1);
/// The longest wait for the answered shards.
const RETURN_MAX: Duration = Duration::from_millis(5);

/// A commit that has been answered.
pub(crate) struct Commit {
    pub(crate) began: Instant,
    /// When it became durable, before any of its requests was answered.
    pub(crate) synced: Instant,
    /// How long its fsync took.
    pub(crate) sync_time: Duration,
    /// The number of its requests. A shard has one at a time.
    pub(crate) requests: usize,
    pub(crate) realms: Vec<RealmId>,
}

/// What a writer remembers of its last commits.
#[derive(Default)]
pub(crate) struct CommitDelay {
    /// The last commit, and those that began less than [`BUSY_FOR`] before it. The newest is first.
    recent: VecDeque<Commit>,
}

impl CommitDelay {
    /// Notes the writer's latest commit.
    pub(crate) fn note(&mut self, latest: Commit) {
        let kept = self
            .recent
            .partition_point(|commit| latest.began < commit.began + BUSY_FOR);
        self.recent.truncate(kept);
        self.recent.push_front(latest);
    }

    /// The earliest time for the next commit, if its first request begins with `realm` and was queued at `queued`.
    pub(crate) fn begin_at(&self, realm: &RealmId, queued: Instant) -> Instant {
        let Some(last) = self.recent.front() else {
            return queued;
        };
        let mut begin = queued;

        let has_several_shards = last.requests > 1 || queued < last.synced;
        if has_several_shards && last.sync_time >= SLOW_SYNC {
            begin = begin.max(last.synced + RETURN_MAX.min(last.sync_time / RETURN_DIVISOR));
        }

        let has_several_realms = last.realms.iter().any(|other| *other != last.realms[0]);
        if has_several_realms && !self.recent.iter().any(|commit| commit.realms.contains(realm)) {
            begin = begin.max(last.began + INTERVAL);
        }
        begin
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::realm;

    /// The time between the commits of these tests, as on a fast disk.
    const STEP: Duration = Duration::from_micros(250);

    /// The delay for the realm `next`, one step after the last of these commits. A letter is a realm.
    fn delay_after(commits: &[&str], next: &str) -> Duration {
        let mut now = Instant::now();
        let mut delay = CommitDelay::default();
        for commit in commits {
            let realms = commit.chars().map(|name| realm(&name.to_string()));
            delay.note(Commit {
                began: now,
                synced: now + STEP,
                sync_time: STEP,
                requests: 1,
                realms: realms.collect(),
            });
            now += STEP;
        }
        delay.begin_at(&realm(next), now) - now
    }

    #[test]
    fn on_a_slow_disk_shards_wait_for_each_other_but_a_lone_one_does_not() {
        let sync_time = Duration::from_millis(4);
        let began = Instant::now();
        let synced = began + sync_time;
        let begin_at = |requests, queued| {
            let mut delay = CommitDelay::default();
            delay.note(Commit {
                began,
                synced,
                sync_time,
                requests,
                realms: vec![realm("a")],
            });
            delay.begin_at(&realm("a"), queued)
        };

        let returned = synced + Duration::from_micros(500);
        assert_eq!(begin_at(1, began), returned, "another shard was waiting");
        assert_eq!(begin_at(2, synced), returned, "the first of two is back");
        assert_eq!(begin_at(1, synced), synced);
    }

    #[test]
    fn only_a_quiet_realm_among_others_waits() {
        assert_eq!(delay_after(&["ab"], "c"), INTERVAL - STEP);

        assert_eq!(delay_after(&[], "c"), Duration::ZERO);
        assert_eq!(
            delay_after(&["a", "b"], "c"),
            Duration::ZERO,
            "one after the other"
        );
        assert_eq!(
            delay_after(&["aa"], "c"),
            Duration::ZERO,
            "two parts of one realm"
        );
        assert_eq!(
            delay_after(&["cd", "ab"], "c"),
            Duration::ZERO,
            "a client in a loop"
        );
    }

    #[test]
    fn a_realm_stays_busy_for_some_time_however_many_commits_that_is() {
        let mut commits = vec!["c"];
        let steps = BUSY_FOR.div_duration_f64(STEP).round() as usize;
        commits.extend(vec!["ab"; steps - 1]);
        assert_eq!(delay_after(&commits, "c"), Duration::ZERO);
        commits.push("ab");
        assert!(delay_after(&commits, "c") > Duration::ZERO);
    }
}
