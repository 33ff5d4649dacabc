//! Spaces out a writer's commits while many realms each write a little.
//!
//! A sync costs more CPU time than all else that a small record needs. A writer that begins a commit as soon as the last has
//! ended would make thousands a second on a fast disk, with one or two records in each.

use crate::RealmId;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time from the start of one commit to the start of the next, if they are spaced out.
const INTERVAL: Duration = Duration::from_millis(1);
/// A realm that was in one of this many commits before is busy. A client that sends its next record when the last is
/// acknowledged is back within them, if the network is so fast that a wait would slow it down noticeably.
const RECENT_COMMITS: usize = 6;

/// What a writer remembers of its last commits.
#[derive(Default)]
pub(super) struct Spacing {
    last_began: Option<Instant>,
    /// The realms of the last commits, the newest first.
    recent: VecDeque<Vec<RealmId>>,
}

impl Spacing {
    /// Notes a commit of these realms.
    pub(super) fn note(&mut self, began: Instant, realms: Vec<RealmId>) {
        self.last_began = Some(began);
        self.recent.truncate(RECENT_COMMITS - 1);
        self.recent.push_front(realms);
    }

    /// How long the next commit should wait for further requests, if its first request begins with `realm`.
    pub(super) fn delay(&self, realm: &RealmId, now: Instant) -> Duration {
        let (Some(began), Some(last)) = (self.last_began, self.recent.front()) else {
            return Duration::ZERO;
        };

        // If the last commit had a single realm, nothing suggests that a wait would bring others.
        let was_shared = last.iter().any(|other| *other != last[0]);
        if !was_shared || self.recent.iter().any(|realms| realms.contains(realm)) {
            return Duration::ZERO;
        }
        (began + INTERVAL).saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::realm;

    /// The delay for the realm `next`, a quarter of the interval after the last of these commits. A letter is a realm.
    fn delay_after(commits: &[&str], next: &str) -> Duration {
        let began = Instant::now();
        let mut spacing = Spacing::default();
        for commit in commits {
            let realms = commit.chars().map(|name| realm(&name.to_string()));
            spacing.note(began, realms.collect());
        }
        spacing.delay(&realm(next), began + INTERVAL / 4)
    }

    #[test]
    fn only_a_quiet_realm_among_others_waits() {
        assert_eq!(delay_after(&["ab"], "c"), INTERVAL * 3 / 4);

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
    fn a_realm_is_quiet_again_after_some_commits() {
        let mut commits = vec!["c"];
        commits.extend(["ab"; RECENT_COMMITS - 1]);
        assert_eq!(delay_after(&commits, "c"), Duration::ZERO);
        commits.push("ab");
        assert!(delay_after(&commits, "c") > Duration::ZERO);
    }
}
