//! The queue of wakes (docs/protocol/wake.md). It holds at most one wake for each handle, which is a device's name at
//! the push gateway. Wakes for calls are sent first and dropped last. Other wakes wait for a *window* of time, in which
//! later wakes for the same handle are merged into them.
//!
//! Workspaces take turns, and a full queue drops from the workspace that has the most wakes. The queue reads no clock:
//! callers pass in monotonic milliseconds.

use crate::base::tenant_queue::{Place, TenantQueue};
use drover_engine::weald::wake::{Category, Wake, WakeHandle};
use drover_storage::RealmId;
use std::collections::HashMap;

/// The `due` time under which a wake for a call is queued. Being zero, it sorts calls ahead of the workspace's other
/// wakes.
const CALLS_DUE_MS: u64 = 0;
/// The lowest queue position that a wake other than a call can have. All wakes for calls sort before it.
const AFTER_CALLS: Place<u64> = Place {
    due: CALLS_DUE_MS + 1,
    serial: 0,
};

/// A wake that waits to be sent.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) wake: Wake,
    /// When it should be sent.
    pub(super) due_ms: u64,
}

/// Where the queued wake for one device's handle is found in `Queue::waiting`.
#[derive(Debug)]
struct Position {
    realm: RealmId,
    place: Place<u64>,
    /// The end of the window of the last wake that was merged into the queued one, or 0 if none was. Until then the
    /// shard assumes that a wake is still queued, and requests none for new events. If the queued wake is sent earlier,
    /// another is therefore queued for this time, to announce those events.
    covers_until_ms: u64,
}

/// Wakes that wait to be sent, and the number of those in flight.
#[derive(Debug)]
pub(super) struct Queue {
    /// The capacity in waiting wakes.
    bound: usize,
    /// How long a wake other than a call is delayed, to coalesce it with later ones for the same handle.
    window_ms: u64,
    /// Set at shutdown. From then on every wake is due at once, without waiting for `window_ms`.
    have_windows_ended: bool,
    waiting: TenantQueue<RealmId, u64, Queued>,
    places: HashMap<WakeHandle, Position>,
    next_serial: u64,
    in_flight: usize,
    /// The number of wakes discarded because the queue was full.
    dropped: u64,
    /// For each workspace, the number of discarded wakes that have not been reported to its shard yet.
    drops: HashMap<RealmId, u64>,
}

impl Queue {
    pub(super) fn new(bound: usize, window_ms: u64) -> Self {
        Self {
            bound,
            window_ms,
            have_windows_ended: false,
            waiting: TenantQueue::new(),
            places: HashMap::new(),
            next_serial: 0,
            in_flight: 0,
            dropped: 0,
            drops: HashMap::new(),
        }
    }

    /// Adds a wake, or coalesces it with the one queued for the same handle. A call replaces a queued wake of another
    /// category.
    pub(super) fn push(&mut self, wake: Wake, now_ms: u64) {
        let window_end_ms = now_ms.saturating_add(self.window_ms);
        let serial = match self.places.get_mut(&wake.handle) {
            Some(waiting) if waiting.place.due == CALLS_DUE_MS => return,
            Some(waiting) if wake.category == Category::Call => waiting.place.serial,
            Some(waiting) => {
                waiting.covers_until_ms = window_end_ms;
                return;
            }
            None => self.new_serial(),
        };
        self.insert(wake, serial, window_end_ms, now_ms);
    }

    fn new_serial(&mut self) -> u64 {
        self.next_serial += 1;
        self.next_serial
    }

    /// Queues a wake, replacing the one that is queued for the same handle, if any. If the queue then exceeds its
    /// capacity, one wake is discarded.
    fn insert(&mut self, wake: Wake, serial: u64, window_end_ms: u64, now_ms: u64) {
        let (due, due_ms) = if wake.category == Category::Call {
            (CALLS_DUE_MS, now_ms)
        } else {
            (window_end_ms.max(AFTER_CALLS.due), window_end_ms)
        };
        let place = Place { due, serial };
        let realm = wake.realm.clone();
        let position = Position {
            realm: realm.clone(),
            place,
            covers_until_ms: 0,
        };
        let replaced = self.places.insert(wake.handle, position);
        self.waiting
            .insert(&realm, place, Queued { wake, due_ms }, now_ms);

        if let Some(replaced) = replaced {
            self.waiting.remove(&replaced.realm, &replaced.place);
        } else if self.waiting.len() > self.bound {
            self.drop_one(&realm);
        }
    }

    /// Discards one wake of the workspace that has the most wakes queued. Wakes for calls are spared as long as that
    /// workspace has other wakes. Among the candidates, the oldest is discarded.
    fn drop_one(&mut self, arriving: &RealmId) -> Option<()> {
        // In a tie for the most wakes, the workspace `arriving` is the one that loses a wake. Without this rule, many
        // small workspaces would keep displacing each other's wakes.
        let mut loser = self.waiting.largest()?.clone();
        if self.waiting.len_of(arriving) == self.waiting.len_of(&loser) {
            loser = arriving.clone();
        }

        let line = self.waiting.line(&loser)?;
        let (&place, _) = line.range(AFTER_CALLS..).next().or(line.first_key_value())?;
        let dropped = self.waiting.remove(&loser, &place)?;
        self.places.remove(&dropped.wake.handle);

        // The loser's other wakes become due when the dropped one would have been. Under steady overload, each wake
        // would otherwise be dropped before its window is over, and none would be sent. A dropped call had no window.
        if place >= AFTER_CALLS {
            self.waiting.hurry(&loser, place.due);
        }

        self.dropped += 1;
        *self.drops.entry(loser).or_default() += 1;
        Some(())
    }

    /// Takes a wake that is due. It is in flight until [`Self::finish`].
    pub(super) fn take(&mut self, now_ms: u64) -> Option<Queued> {
        let queued = self.waiting.take(self.horizon_ms(now_ms))?;
        if let Some(position) = self.places.remove(&queued.wake.handle)
            && position.covers_until_ms > self.horizon_ms(now_ms)
        {
            let serial = self.new_serial();
            self.insert(queued.wake.clone(), serial, position.covers_until_ms, now_ms);
        }
        self.in_flight += 1;
        Some(queued)
    }

    /// Records that the request for a wake from [`Self::take`] has ended.
    pub(super) fn finish(&mut self) {
        self.in_flight -= 1;
    }

    /// Stops delaying wakes to coalesce them: from now on, every wake is due at once.
    pub(super) fn end_windows(&mut self) {
        self.have_windows_ended = true;
    }

    /// The time against which due times are compared: `now_ms`, or `u64::MAX` during shutdown, which makes every wake
    /// due.
    fn horizon_ms(&self, now_ms: u64) -> u64 {
        if self.have_windows_ended { u64::MAX } else { now_ms }
    }

    pub(super) fn has_due(&self, now_ms: u64) -> bool {
        self.next_due_ms()
            .is_some_and(|due_ms| due_ms <= self.horizon_ms(now_ms))
    }

    /// When the next wake is due; `None` if the queue is empty.
    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.waiting.next_due()
    }

    /// How long the most overdue wake has been due.
    pub(super) fn late_ms(&self, now_ms: u64) -> u64 {
        let oldest_of_each_kind = self.waiting.lines().flat_map(|line| {
            let first_other = line.range(AFTER_CALLS..).next();
            line.first_key_value().into_iter().chain(first_other)
        });
        let earliest_ms = oldest_of_each_kind.map(|(_, queued)| queued.due_ms).min();
        earliest_ms.map_or(0, |due_ms| now_ms.saturating_sub(due_ms))
    }

    /// The number of waiting wakes.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// The number of wakes that wait or are in flight.
    pub(super) fn unfinished(&self) -> usize {
        self.waiting.len() + self.in_flight
    }

    /// The number of wakes discarded so far because the queue was full.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// How many wakes of each workspace were discarded since the last call.
    pub(super) fn take_drops(&mut self) -> HashMap<RealmId, u64> {
        std::mem::take(&mut self.drops)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Category::{Call, Handshake, Message};
    use proptest::prelude::*;

    const WINDOW_MS: u64 = 2_000;

    fn queue(bound: usize) -> Queue {
        Queue::new(bound, WINDOW_MS)
    }

    fn wake(n: u8, category: Category) -> Wake {
        Wake {
            realm: RealmId("ws:one".into()),
            handle: WakeHandle([n; 16]),
            category,
        }
    }

    fn due(queue: &mut Queue, now_ms: u64) -> Vec<(u8, Category)> {
        let due = std::iter::from_fn(|| queue.take(now_ms));
        due.map(|queued| (queued.wake.handle.0[0], queued.wake.category))
            .collect()
    }

    /// Wakes of one handle become one, with the first one's category and due time. Another follows only for the rest of
    /// the last one's window, in which its shard stays quiet.
    #[test]
    fn wakes_of_one_handle_are_coalesced() {
        for (taken_ms, follows_ms) in [(2_100, Some(4_099)), (4_099, None)] {
            let mut q = queue(9);
            q.push(wake(1, Handshake), 100);
            q.push(wake(1, Message), 2_099);
            assert_eq!((q.len(), q.next_due_ms()), (1, Some(2_100)));
            assert_eq!(due(&mut q, 2_099), []);
            assert_eq!(due(&mut q, taken_ms), [(1, Handshake)]);
            assert_eq!(q.next_due_ms(), follows_ms);
            assert_eq!(due(&mut q, 9_000).len(), follows_ms.iter().len());
            assert_eq!(q.len(), 0);
        }
    }

    /// A call is due at once and replaces a queued message. A later message adds nothing.
    #[test]
    fn a_call_supersedes_and_is_due_at_once() {
        let mut q = queue(9);
        q.push(wake(1, Message), 0);
        q.push(wake(2, Call), 5);
        q.push(wake(1, Call), 10);
        q.push(wake(1, Call), 11);
        q.push(wake(1, Message), 12);
        assert_eq!((q.len(), q.has_due(12)), (2, true));
        assert_eq!(
            due(&mut q, 12),
            [(1, Call), (2, Call)],
            "it keeps its place in line"
        );
        assert_eq!((q.len(), q.next_due_ms(), q.dropped()), (0, None, 0));
    }

    /// A full queue drops the oldest wake that is not a call, so messages never displace calls. Every drop is counted.
    #[test]
    fn rings_survive_a_flood() {
        let mut q = queue(3);
        q.push(wake(1, Message), 0);
        q.push(wake(2, Call), 0);
        q.push(wake(3, Message), 0);
        q.push(wake(4, Handshake), 0);
        assert_eq!((q.len(), q.dropped()), (3, 1), "1 gave way to 4");
        q.push(wake(5, Call), 0);
        q.push(wake(6, Call), 0);
        assert_eq!(q.dropped(), 3, "3 and 4 gave way to rings");
        for n in 100..200 {
            q.push(wake(n, Message), 0);
        }
        assert_eq!(
            (q.len(), q.dropped()),
            (3, 103),
            "among calls alone a message is turned away"
        );
        q.push(wake(7, Call), 0);
        assert_eq!(q.dropped(), 104, "the oldest call gives way to another");
        q.push(wake(7, Message), 0);
        assert_eq!(q.dropped(), 104, "what a waiting wake speaks for is no loss");
        assert_eq!(due(&mut q, 0), [(5, Call), (6, Call), (7, Call)]);
    }

    /// With a zero window, each event is sent.
    #[test]
    fn a_zero_window_holds_nothing_back() {
        let mut q = Queue::new(9, 0);
        for now_ms in [1, 2] {
            q.push(wake(1, Message), now_ms);
            assert_eq!(due(&mut q, now_ms), [(1, Message)]);
        }
    }

    /// The wake of one of many devices in a workspace.
    fn message_in(workspace: u8, device: u16) -> Wake {
        let mut handle = [workspace; 16];
        handle[1..3].copy_from_slice(&device.to_be_bytes());
        Wake {
            realm: RealmId(format!("ws:{workspace}").into()),
            handle: WakeHandle(handle),
            category: Message,
        }
    }

    #[test]
    fn the_workspace_that_holds_most_loses_and_waits() {
        let mut q = queue(100);
        (0..3).for_each(|device| q.push(message_in(1, device), 0));
        (0..500).for_each(|device| q.push(message_in(2, device), 1));
        (0..2).for_each(|device| q.push(message_in(3, device), 2));
        assert_eq!(q.take_drops(), HashMap::from([(RealmId("ws:2".into()), 405)]));
        assert_eq!(q.late_ms(9_000), 7_000);

        let workspaces: Vec<u8> = due(&mut q, 9_000)
            .iter()
            .map(|(workspace, _)| *workspace)
            .collect();
        assert_eq!(workspaces[..9], [1, 2, 3, 1, 2, 3, 1, 2, 2]);
        assert_eq!((workspaces.len(), q.late_ms(9_000)), (100, 0));
    }

    /// Three times as many wakes arrive in each window as the queue holds, from one workspace or from very many.
    #[test]
    fn steady_overload_costs_only_the_excess() {
        for workspaces in [1, 10, 250] {
            let mut q = queue(100);
            let mut sent = 0;
            for device in 0..3_000 {
                let now_ms = u64::from(device) * WINDOW_MS / 300;
                q.push(message_in((device % workspaces) as u8, device), now_ms);
                sent += due(&mut q, now_ms).len();
            }
            assert!(
                sent >= 850,
                "{sent} wakes of {workspaces} workspaces in ten windows"
            );
        }
    }

    #[test]
    fn a_shutdown_ends_the_windows() {
        let mut q = queue(9);
        q.push(wake(1, Message), 0);
        q.end_windows();
        assert_eq!(due(&mut q, 0), [(1, Message)]);
        assert_eq!(q.unfinished(), 1);
        q.finish();
        assert_eq!(q.unfinished(), 0);
    }

    /// A naive model of the table in docs/protocol/wake.md: a list with linear search.
    #[derive(Default)]
    struct Model {
        entries: Vec<(u8, Category, u64)>,
        shed: u64,
        /// The earliest due time of the wakes that were dropped since the list was last empty, other than calls.
        all_due_ms: Option<u64>,
    }

    impl Model {
        fn push(&mut self, n: u8, category: Category, now_ms: u64, bound: usize) {
            let due_ms = if category == Call {
                now_ms
            } else {
                now_ms + WINDOW_MS
            };
            if let Some(entry) = self.entries.iter_mut().find(|e| e.0 == n) {
                if category == Call && entry.1 != Call {
                    *entry = (n, Call, now_ms);
                }
                return;
            }
            self.entries.push((n, category, due_ms));
            if self.entries.len() > bound {
                self.shed += 1;
                let at = self.entries.iter().position(|e| e.1 != Call).unwrap_or(0);
                let (_, category, due_ms) = self.entries.remove(at);
                if category != Call {
                    self.all_due_ms.get_or_insert(due_ms);
                }
            }
        }

        fn due(&mut self, now_ms: u64) -> Vec<(u8, Category)> {
            let is_all_due = self.all_due_ms.is_some_and(|due_ms| due_ms <= now_ms);
            let due = self.entries.extract_if(.., |e| is_all_due || e.2 <= now_ms);
            let mut due: Vec<_> = due.map(|(n, category, _)| (n, category)).collect();
            due.sort_by_key(|(_, category)| *category != Call);
            if self.entries.is_empty() {
                self.all_due_ms = None;
            }
            due
        }
    }

    proptest! {
        #[test]
        fn behaves_as_the_table_says(
            bound in 1_usize..6,
            events in prop::collection::vec((0_u8..8, 0_u8..3, 0_u64..900, any::<bool>()), 0..200),
        ) {
            let (mut q, mut model, mut now_ms) = (Queue::new(bound, WINDOW_MS), Model::default(), 0);
            for (n, kind, passed_ms, look) in events {
                now_ms += passed_ms;
                let category = [Call, Handshake, Message][usize::from(kind)];
                // Coalescing with a wake other than a call has a test of its own.
                if category != Call && model.entries.iter().any(|e| e.0 == n && e.1 != Call) {
                    continue;
                }
                q.push(wake(n, category), now_ms);
                model.push(n, category, now_ms, bound);
                if look {
                    prop_assert_eq!(due(&mut q, now_ms), model.due(now_ms));
                }
                prop_assert_eq!((q.len(), q.dropped()), (model.entries.len(), model.shed));
            }
        }
    }
}
