//! Spaces out a writer's commits while many realms each write a little.
//!
//! A sync costs more CPU time than all else that a small record needs. A writer that begins a commit as soon as the last has
//! ended would make thousands a second on a fast disk, with one or two records in each.

use crate::RealmId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time from the start of one commit to the start of the next, if they are spaced out.
const INTERVAL: Duration = Duration::from_millis(1);
/// A realm is busy for this long after a commit. A client that sends its next record when the last is acknowledged is back
/// within that time, if the network is so fast that a wait would slow it down noticeably.
const BUSY_FOR: Duration = Duration::from_millis(5);

struct Commit {
    began: Instant,
    realms: Vec<RealmId>,
}

/// What a writer remembers of its last commits.
#[derive(Default)]
pub(super) struct Spacing {
    /// The last commit, and those that began less than [`BUSY_FOR`] before it. The newest is first.
    recent: VecDeque<Commit>,
}

impl Spacing {
    /// Notes a commit of these realms.
    pub(super) fn note(&mut self, began: Instant, realms: Vec<RealmId>) {
        let kept = self
            .recent
            .partition_point(|commit| began < commit.began + BUSY_FOR);
        self.recent.truncate(kept);
        self.recent.push_front(Commit { began, realms });
    }

    /// How long the next commit should wait for further requests, if its first request begins with `realm`.
    pub(super) fn delay(&self, realm: &RealmId, now: Instant) -> Duration {
        let Some(last) = self.recent.front() else {
            return Duration::ZERO;
        };

        // If the last commit had a single realm, nothing suggests that a wait would bring others.
        let was_shared = last.realms.iter().any(|other| *other != last.realms[0]);
        if !was_shared || self.recent.iter().any(|commit| commit.realms.contains(realm)) {
            return Duration::ZERO;
        }
        (last.began + INTERVAL).saturating_duration_since(now)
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
        let mut spacing = Spacing::default();
        for commit in commits {
            let realms = commit.chars().map(|name| realm(&name.to_string()));
            spacing.note(now, realms.collect());
            now += STEP;
        }
        spacing.delay(&realm(next), now)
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
