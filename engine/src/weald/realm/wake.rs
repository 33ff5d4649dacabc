//! A workspace's push registrations (docs/protocol/wake.md). The frames are handled in `control::wake`, and the
//! transport delivers each [`Wake`].

pub use crate::core::wake::{Category, Wake, WakeHandle};

use super::receipts::Categories;
use super::records::WakeRow;
use crate::core::event::Now;
use drover_media::time::{MonoTime, WallTime};
use drover_wire::id::EntryHash;
use std::collections::BTreeMap;

/// A device's registration for wakes (push notifications), as it is held in memory.
#[derive(Debug)]
struct Registration {
    row: WakeRow,
    /// The monotonic time at which the device's queued wake, for a message or for a handshake, is due to leave the
    /// queue. Another wake before then would be redundant. 0 if none is queued.
    queued_until: MonoTime,
}

impl Registration {
    fn wants(&self, category: Category, now: Now) -> bool {
        self.row.categories & category.bit() != 0 && self.row.is_live(now.wall)
    }

    /// Notes a wake as queued. Returns `false` if one that is still queued makes it redundant.
    fn queue(&mut self, category: Category, now: Now, window_ms: u64) -> bool {
        if category == Category::Call {
            // The wake for a call is sent at once, and replaces any queued wake.
            self.queued_until = MonoTime::ZERO;
            return true;
        }
        if now.mono < self.queued_until {
            return false;
        }
        self.queued_until = now.mono.saturating_add(window_ms);
        true
    }
}

/// The registrations of a workspace's devices for wakes (push notifications).
///
/// A wake for a message or a handshake waits in a queue for a while, and the queue merges a device's wakes. Scanning
/// all registrations after every commit would therefore mostly find wakes that are already queued. To avoid that, each
/// registration remembers when its wake leaves the queue, and the earliest such time is kept once for messages and once
/// for handshakes. A new message or handshake causes no scan before that time, unless [`Registrations::force_scan`] is
/// called.
///
/// This has only one visible effect. If a full queue drops a wake, it is not requested again until the time at which it
/// would have left the queue.
#[derive(Debug, Default)]
pub(crate) struct Registrations {
    by_entry: BTreeMap<EntryHash, Registration>,
    /// Until this monotonic time a handshake needs no scan of the registrations, because every absent device that is
    /// registered for handshakes already has a wake queued.
    handshakes_quiet_until: MonoTime,
    /// Until this monotonic time a message needs no scan of the registrations, because every absent device that is
    /// registered for messages already has a wake queued.
    messages_quiet_until: MonoTime,
}

impl Registrations {
    /// A device's registration.
    pub(crate) fn get(&self, entry: &EntryHash) -> Option<&WakeRow> {
        self.by_entry.get(entry).map(|r| &r.row)
    }

    /// The entry hash of the device that registered this push handle.
    pub(crate) fn holder(&self, handle: &WakeHandle) -> Option<EntryHash> {
        self.by_entry
            .iter()
            .find(|(_, r)| r.row.handle == handle.0)
            .map(|(entry, _)| *entry)
    }

    /// The expired registrations.
    pub(crate) fn expired(&self, wall: WallTime) -> impl Iterator<Item = (EntryHash, WakeHandle)> + '_ {
        self.by_entry
            .iter()
            .filter(move |(_, r)| !r.row.is_live(wall))
            .map(|(entry, r)| (*entry, WakeHandle(r.row.handle)))
    }

    pub(crate) fn insert(&mut self, entry: EntryHash, row: WakeRow) {
        let registration = Registration {
            row,
            queued_until: MonoTime::ZERO,
        };
        self.by_entry.insert(entry, registration);
        self.force_scan();
    }

    pub(crate) fn remove(&mut self, entry: &EntryHash) {
        self.by_entry.remove(entry);
    }

    /// Makes the next event go through all registrations. Call it when a further device may need wakes, because it has
    /// disconnected or the access set has changed.
    pub(crate) fn force_scan(&mut self) {
        self.handshakes_quiet_until = MonoTime::ZERO;
        self.messages_quiet_until = MonoTime::ZERO;
    }

    /// Calls `wake` for each device that an event of this category wakes, in the order of their entry hashes.
    /// `is_absent` says whether a device is in the newest access set and not listening. `window_ms` is how long the
    /// transport queues a wake other than for a call; a device gets no second such wake in that time.
    pub(crate) fn wake(
        &mut self,
        category: Category,
        now: Now,
        window_ms: u64,
        is_absent: impl Fn(&EntryHash) -> bool,
        mut wake: impl FnMut(WakeHandle),
    ) {
        let quiet_until = match category {
            Category::Call => None,
            Category::Handshake => Some(self.handshakes_quiet_until),
            Category::Message => Some(self.messages_quiet_until),
        };
        // Every absent device still has a wake queued, so the scan of the registrations below would wake nobody.
        if quiet_until.is_some_and(|until| now.mono < until) {
            return;
        }

        // Later events can skip this scan until the earliest of the queued wakes leaves the queue. If no device is
        // absent, they skip it until `force_scan` is called.
        let mut all_queued_until = MonoTime::MAX;
        for (entry, registration) in &mut self.by_entry {
            if !registration.wants(category, now) || !is_absent(entry) {
                continue;
            }
            if registration.queue(category, now, window_ms) {
                wake(WakeHandle(registration.row.handle));
            }
            all_queued_until = all_queued_until.min(registration.queued_until);
        }

        match category {
            // A call's wake has replaced the queued ones, so the next message or handshake must queue them anew.
            Category::Call => self.force_scan(),
            Category::Handshake => self.handshakes_quiet_until = all_queued_until,
            Category::Message => self.messages_quiet_until = all_queued_until,
        }
    }

    /// Chooses the wake for one device that has missed `events`: the most urgent category that it has registered for.
    /// Returns `None` if there is none, or if a wake that is still queued makes it redundant.
    pub(crate) fn wake_one(
        &mut self,
        entry: &EntryHash,
        events: Categories,
        now: Now,
        window_ms: u64,
    ) -> Option<(WakeHandle, Category)> {
        let registration = self.by_entry.get_mut(entry)?;
        let category = [Category::Call, Category::Message, Category::Handshake]
            .into_iter()
            .find(|category| events & category.bit() != 0 && registration.wants(*category, now))?;
        let is_new = registration.queue(category, now, window_ms);
        is_new.then_some((WakeHandle(registration.row.handle), category))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW_MS: u64 = 2_000;

    fn now(mono: MonoTime) -> Now {
        Now {
            mono,
            wall: WallTime::from_ms(1),
        }
    }

    fn entry(n: u8) -> EntryHash {
        EntryHash([n; 32])
    }

    fn registrations(masks: &[u8]) -> Registrations {
        let mut all = Registrations::default();
        for (n, &categories) in (0..).zip(masks) {
            let row = WakeRow {
                handle: [n; 16],
                categories,
                expires_ms: 100,
                updated_ms: 0,
            };
            all.insert(entry(n), row);
        }
        all
    }

    fn woken(all: &mut Registrations, category: Category, mono: MonoTime) -> Vec<u8> {
        let mut handles = Vec::new();
        all.wake(category, now(mono), WINDOW_MS, |_| true, |h| handles.push(h.0[0]));
        handles
    }

    #[test]
    fn a_queued_wake_is_not_queued_twice() {
        let mut all = registrations(&[1, 7, 4]);
        assert_eq!(woken(&mut all, Category::Message, MonoTime::ZERO), [0, 1]);
        assert!(woken(&mut all, Category::Message, MonoTime::from_ms(1_999)).is_empty());
        // Device 1 waits for a message already; device 2 does not.
        assert_eq!(woken(&mut all, Category::Handshake, MonoTime::from_ms(500)), [2]);
        assert!(woken(&mut all, Category::Handshake, MonoTime::from_ms(1_999)).is_empty());
        assert_eq!(
            woken(&mut all, Category::Handshake, MonoTime::from_ms(2_000)),
            [1],
            "its message has left"
        );
        assert_eq!(
            woken(&mut all, Category::Handshake, MonoTime::from_ms(2_500)),
            [2]
        );
        assert_eq!(woken(&mut all, Category::Message, MonoTime::from_ms(2_500)), [0]);
    }

    #[test]
    fn a_call_wake_flushes_queued_wakes() {
        let mut all = registrations(&[3, 1]);
        assert_eq!(woken(&mut all, Category::Message, MonoTime::ZERO), [0, 1]);
        assert_eq!(woken(&mut all, Category::Call, MonoTime::from_ms(100)), [0]);
        assert_eq!(
            woken(&mut all, Category::Call, MonoTime::from_ms(101)),
            [0],
            "calls are never held back"
        );
        assert_eq!(woken(&mut all, Category::Message, MonoTime::from_ms(200)), [0]);
    }

    #[test]
    fn a_new_candidate_is_found() {
        let mut all = registrations(&[1, 1]);
        let mut handles = Vec::new();
        let mut message = |all: &mut Registrations, present: u8, mono| {
            handles.clear();
            let absent = |e: &EntryHash| *e != entry(present);
            all.wake(Category::Message, now(mono), WINDOW_MS, absent, |h| {
                handles.push(h.0[0])
            });
            handles.clone()
        };
        assert_eq!(message(&mut all, 0, MonoTime::ZERO), [1]);
        assert!(
            message(&mut all, 9, MonoTime::from_ms(1)).is_empty(),
            "no rescan was requested"
        );
        all.force_scan();
        assert_eq!(message(&mut all, 9, MonoTime::from_ms(2)), [0]);
        assert_eq!(
            message(&mut all, 9, MonoTime::from_ms(2_000)),
            [1],
            "each has its own window"
        );
        assert_eq!(message(&mut all, 9, MonoTime::from_ms(2_002)), [0]);
    }

    #[test]
    fn without_a_window_every_event_counts() {
        let mut all = registrations(&[1]);
        for mono in [5, 5, 6] {
            let mut count = 0;
            all.wake(
                Category::Message,
                now(MonoTime::from_ms(mono)),
                0,
                |_| true,
                |_| count += 1,
            );
            assert_eq!(count, 1);
        }
    }
}
