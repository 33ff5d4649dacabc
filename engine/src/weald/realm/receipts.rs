//! Which events a connected device may not have seen (docs/protocol/wake.md).
//!
//! An open socket does not show that its app runs, because a phone's system freezes apps and goes on acknowledging their
//! packets. So a device that is registered for wakes gets a ping behind each event, and the pong is its *receipt*. Events
//! without a receipt are owed a wake when the device's last connection ends, or when the pong is overdue. From then until
//! its next pong the device is *silent*, and counts as absent.

use crate::core::wake::Category;
use drover_media::time::MonoTime;
use drover_wire::id::EntryHash;
use std::collections::{BTreeMap, BTreeSet};

/// How long a pong may take before the device is woken instead. It is several round trips of a poor mobile link, and
/// short enough that a person who is calling the device has not hung up yet.
const PONG_TIMEOUT_MS: u64 = 5_000;
/// The number of pings that the relay may send to a device in a burst before the rate limit applies. In an ordinary
/// chat, each message is therefore followed at once by a ping, whose pong confirms that the device has read it.
const PING_BURST: u64 = 8;
/// Once a device has had `PING_BURST` pings in quick succession, it gets only one in this time, so that confirming
/// delivery costs a busy workspace little.
const PING_INTERVAL_MS: u64 = 2_000;

/// A set of wake categories (call, message, handshake), as a mask of `Category::bit`.
pub(crate) type Categories = u8;

/// A workspace's events that can cause a wake: messages, handshakes and calls. They are numbered from 1 since the
/// workspace was loaded.
#[derive(Debug, Default)]
struct Events {
    count: u64,
    /// The number of each category's newest event.
    newest: BTreeMap<Category, u64>,
}

impl Events {
    /// The categories of the events whose number is higher than `event`.
    fn categories_after(&self, event: u64) -> Categories {
        let later = self.newest.iter().filter(|(_, newest)| **newest > event);
        later.fold(0, |all, (category, _)| all | category.bit())
    }
}

/// A ping that has not been answered.
#[derive(Clone, Copy, Debug)]
struct Ping {
    /// The number, as counted by `Events`, of the last message, handshake or call that was sent before the ping.
    follows_event: u64,
    deadline: MonoTime,
}

/// The receipt state of one connected device that is registered for wakes.
#[derive(Debug, Default)]
struct Listener {
    /// The number of the last event that needs no wake any more: the device has confirmed all events up to it, or was
    /// woken for them.
    settled_event: u64,
    ping: Option<Ping>,
    /// The state of the rate limit on pings. Each ping moves this time [`PING_INTERVAL_MS`] further into the future,
    /// and a ping is allowed while it is less than [`PING_BURST`] intervals ahead.
    paced_until: MonoTime,
    is_silent: bool,
    /// When the device's timer for its next ping or its overdue pong fires; see
    /// [`Timers::arm`](crate::core::Timers::arm).
    armed_at: Option<MonoTime>,
}

/// What the shard has to do next so that a connected device either confirms the latest events or is woken for them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Nothing is due until the next event.
    Rest,
    /// Nothing is due until this time or a pong.
    Wait { until: MonoTime },
    /// The device's connections are to be pinged.
    Ping { deadline: MonoTime },
    /// The device's pong is overdue, so it now counts as absent and is to be woken for events of these categories.
    Wake(Categories),
}

/// Tracks which events (messages, handshakes and calls) a device has confirmed by answering a later ping. It covers the
/// devices that are both connected and registered for wakes.
#[derive(Debug, Default)]
pub(crate) struct Receipts {
    events: Events,
    listeners: BTreeMap<EntryHash, Listener>,
    /// The devices in `listeners` that need no ping until the next message, handshake or call. Such an event is handled
    /// only for these, because every other device is looked at again when its pong arrives or its timer fires.
    resting: BTreeSet<EntryHash>,
}

impl Receipts {
    /// Begins to track which messages, handshakes and calls a device has confirmed, or starts over. All earlier ones
    /// count as seen, because a device that has just logged in fetches them by itself.
    pub(crate) fn follow(&mut self, entry: EntryHash) {
        let listener = self.listeners.entry(entry).or_default();
        listener.settled_event = self.events.count;
        listener.ping = None;
        listener.is_silent = false;
        self.resting.insert(entry);
    }

    /// Stops tracking a device. Returns the categories of the events that it has neither confirmed with a pong nor been
    /// woken for.
    pub(crate) fn forget(&mut self, entry: &EntryHash) -> Categories {
        self.resting.remove(entry);
        match self.listeners.remove(entry) {
            Some(listener) if !listener.is_silent => self.events.categories_after(listener.settled_event),
            _ => 0,
        }
    }

    pub(crate) fn is_followed(&self, entry: &EntryHash) -> bool {
        self.listeners.contains_key(entry)
    }

    pub(crate) fn is_silent(&self, entry: &EntryHash) -> bool {
        self.listeners
            .get(entry)
            .is_some_and(|listener| listener.is_silent)
    }

    /// Notes a new message, handshake or call. Returns the devices that may now need a ping. The caller must call
    /// [`Self::next_step`] for each.
    pub(crate) fn add_event(&mut self, category: Category) -> BTreeSet<EntryHash> {
        self.events.count += 1;
        self.events.newest.insert(category, self.events.count);
        std::mem::take(&mut self.resting)
    }

    /// Records a device's pong, which confirms the events sent before the ping. The caller must call
    /// [`Self::next_step`] afterwards.
    pub(crate) fn confirm(&mut self, entry: &EntryHash) {
        let Some(listener) = self.listeners.get_mut(entry) else {
            return;
        };
        if let Some(ping) = listener.ping.take() {
            listener.settled_event = ping.follows_event;
        }
        // Since its pong became overdue, the device has counted as absent and was woken for each event. So no further
        // wake is owed for any of them.
        if std::mem::take(&mut listener.is_silent) {
            listener.settled_event = self.events.count;
        }
    }

    /// The time for which the device's timer is armed, for the caller to update. `None` if the device is not tracked.
    pub(crate) fn timer(&mut self, entry: &EntryHash) -> Option<&mut Option<MonoTime>> {
        Some(&mut self.listeners.get_mut(entry)?.armed_at)
    }

    /// Decides whether a device is to be pinged, woken or left alone now. The state is updated on the assumption that
    /// the caller carries out the returned step.
    pub(crate) fn next_step(&mut self, entry: &EntryHash, now: MonoTime) -> Step {
        let Some(listener) = self.listeners.get_mut(entry) else {
            return Step::Rest;
        };

        if let Some(ping) = listener.ping {
            if now < ping.deadline {
                return Step::Wait { until: ping.deadline };
            }

            // The pong is overdue, so the device counts as absent. It rests, which means that the next event pings it
            // again.
            let unseen = self.events.categories_after(listener.settled_event);
            listener.settled_event = self.events.count;
            listener.ping = None;
            self.resting.insert(*entry);
            // If the device already counted as absent, it was woken as soon as each of these events happened.
            let was_silent = std::mem::replace(&mut listener.is_silent, true);
            return if was_silent {
                Step::Rest
            } else {
                Step::Wake(unseen)
            };
        }

        if listener.settled_event == self.events.count {
            self.resting.insert(*entry);
            return Step::Rest;
        }

        // The rate limit is a GCRA: `paced_until` may run ahead of the clock by the length of one burst.
        let next_ping_at = listener
            .paced_until
            .saturating_sub((PING_BURST - 1) * PING_INTERVAL_MS);
        if now < next_ping_at {
            return Step::Wait { until: next_ping_at };
        }

        let deadline = now + PONG_TIMEOUT_MS;
        listener.paced_until = listener.paced_until.max(now) + PING_INTERVAL_MS;
        listener.ping = Some(Ping {
            follows_event: self.events.count,
            deadline,
        });
        Step::Ping { deadline }
    }
}
