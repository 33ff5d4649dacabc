//! The model of push notifications: exactly the registered, absent devices are woken, in the turn of the call or
//! commit, unless the wake is coalesced (docs/protocol/wake.md). A connected device may be woken only while its pong is
//! overdue.
//!
//! Crashes and concurrent changes leave a device's registration uncertain. So the model keeps every registration that
//! the device has sent, and separately the one that is certainly in force. A wake is *allowed* if it matches any that
//! was sent. A wake is *required* only by the certain one, and only if every proposed access set lists the device.

use super::{Access, Violation};
use crate::harness::Line;
use drover_engine::Now;
use drover_engine::weald::wake::Category;
use drover_wire::id::PublicKey;
use std::collections::{BTreeMap, BTreeSet};

/// A device's registration for wakes (push notifications), as sent in a WAKE frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// The device's handle at the push gateway.
    pub handle: [u8; 16],
    /// The categories that wake the device, as a bit mask.
    pub categories: u8,
    /// The expiry, in Unix milliseconds.
    pub expires_ms: u64,
}

/// What the model knows of one device in one workspace: its wake registrations, its connections and its pings.
#[derive(Default)]
struct Sleeper {
    /// Every registration that the device has sent, even if it was replaced or cleared since.
    ever_sent: Vec<Row>,
    /// The registration that is certainly in force.
    sure: Option<Row>,
    /// The device's admitted connections, with the time of admission.
    awake: BTreeMap<Line, u64>,
    /// The monotonic time of the oldest ping that the device has not answered.
    pinged_ms: Option<u64>,
    /// The monotonic time of the device's last pong that came `PONG_TIMEOUT_MS` or more after its ping. The relay may
    /// already have decided to wake the device in that turn, so the model allows a wake in that same millisecond.
    late_pong_ms: Option<u64>,
    /// The device's unacknowledged requests to set or clear its registration, by connection.
    asked: BTreeMap<Line, PendingRequest>,
}

impl Sleeper {
    fn is_pong_overdue(&self, mono_ms: u64) -> bool {
        let is_unanswered = self
            .pinged_ms
            .is_some_and(|at_ms| mono_ms >= at_ms + PONG_TIMEOUT_MS);
        is_unanswered || self.late_pong_ms == Some(mono_ms)
    }
}

/// A change of a registration that is not acknowledged yet.
struct PendingRequest {
    /// The new registration, or `None` to clear it.
    row: Option<Row>,
    /// Whether the connection that sent the request has ended. The relay then either applies the change before any
    /// later change, or never applies it.
    is_gone: bool,
}

/// The known registrations and the wakes that are due.
#[derive(Default)]
pub struct Wakes {
    sleepers: BTreeMap<(usize, PublicKey), Sleeper>,
    /// Handles that the gateway reported as unknown. The relay deletes them at some later time.
    forgotten: BTreeSet<[u8; 16]>,
    /// By shard: the handles that must be woken before its turn ends, with the cause.
    owed: BTreeMap<usize, BTreeSet<([u8; 16], Cause)>>,
    /// For each handle, the monotonic time of its last wake for a message or handshake. No further such wake is
    /// required within `WINDOW_MS` of it.
    last_record_wake_ms: BTreeMap<[u8; 16], u64>,
    /// The workspaces that had a write with an unknown outcome. The relay may have to reload such a workspace from the
    /// store before it can wake anybody. Each has the handles that must be woken after that reload.
    awaiting_reload: BTreeMap<usize, BTreeSet<[u8; 16]>>,
}

/// Why a wake is required. Messages and handshakes share a cause, because the relay merges their wakes: one of
/// `Category::Message` can stand for a handshake, and one of `Category::Handshake` for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// A call offer.
    Call,
    /// A message or handshake was stored in the shard's current turn.
    Stored,
    /// A message or handshake was stored in an earlier turn, and its wake had to wait until the relay had reloaded the
    /// workspace from the store.
    StoredBefore,
}

/// The time within which the relay merges a device's wakes for messages and handshakes into one. Wakes for calls are
/// not merged.
pub const WINDOW_MS: u64 = 2_000;
/// How long a connected device may take to answer a ping before it counts as absent.
const PONG_TIMEOUT_MS: u64 = 5_000;

impl Wakes {
    fn of(&mut self, workspace: usize, device: &PublicKey) -> &mut Sleeper {
        self.sleepers.entry((workspace, *device)).or_default()
    }

    /// Called when the relay receives a device's registration for wakes, or, if `row` is `None`, its request to clear
    /// the registration. Until the answer, the old and the new registration both allow wakes, and neither requires one.
    pub fn asks(&mut self, workspace: usize, device: &PublicKey, line: Line, row: Option<Row>) {
        let sleeper = self.of(workspace, device);
        sleeper.ever_sent.extend(row);
        sleeper.sure = None;
        sleeper.asked.retain(|_, asked| !asked.is_gone);
        sleeper.asked.insert(line, PendingRequest { row, is_gone: false });
    }

    /// Called when the relay acknowledges this connection's change of the wake registration. That registration becomes
    /// certain only if no other change is pending, because the order of concurrent changes is unknown.
    pub fn done(&mut self, workspace: usize, device: &PublicKey, line: Line) {
        let sleeper = self.of(workspace, device);
        if let Some(asked) = sleeper.asked.remove(&line) {
            sleeper.sure = if sleeper.asked.is_empty() { asked.row } else { None };
        }
    }

    /// Called when the push gateway reports that it does not know this handle. The relay may then delete the
    /// registrations with that handle, so the model no longer relies on them.
    pub fn forgets(&mut self, handle: &[u8; 16]) {
        self.forgotten.insert(*handle);
        for sleeper in self.sleepers.values_mut() {
            sleeper.sure = sleeper.sure.filter(|row| row.handle != *handle);
        }
    }

    /// Notes that a write of this workspace has an unknown outcome, so that the relay may have to reload the workspace
    /// from the store. Wakes for its stored records are not required until the admission of a device shows that the
    /// reload is over.
    pub fn mark_uncertain(&mut self, workspace: usize) {
        self.awaiting_reload.entry(workspace).or_default();
    }

    /// Called when the relay fails to reload this workspace from the store. The wakes that were waiting for the reload
    /// are no longer required.
    pub fn reload_failed(&mut self, workspace: usize) {
        if let Some(waiting) = self.awaiting_reload.get_mut(&workspace) {
            waiting.clear();
        }
    }

    /// A connection of this device is admitted on this shard.
    pub fn connects(&mut self, shard: usize, workspace: usize, device: &PublicKey, line: Line, now_us: u64) {
        let waiting = self.awaiting_reload.remove(&workspace).unwrap_or_default();
        let sleeper = self.of(workspace, device);
        sleeper.awake.insert(line, now_us);

        // An admission shows that the relay has finished reloading the workspace after an uncertain write. The wakes
        // that were waiting for that are therefore required now. Wakes addressed to this device are exempt, since the
        // relay may have admitted it before sending them.
        let own: Vec<_> = sleeper.ever_sent.iter().map(|row| row.handle).collect();
        let in_force = self.sleepers.values().filter_map(|sleeper| sleeper.sure);
        let waiting = in_force.filter(|row| waiting.contains(&row.handle));
        let owed = self.owed.entry(shard).or_default();
        owed.extend(waiting.map(|row| (row.handle, Cause::StoredBefore)));
        owed.retain(|(handle, cause)| *cause != Cause::StoredBefore || !own.contains(handle));
    }

    /// The relay pings a connection of this device.
    pub fn pinged(&mut self, workspace: usize, device: &PublicKey, mono_ms: u64) {
        self.of(workspace, device).pinged_ms.get_or_insert(mono_ms);
    }

    /// Called when the relay reads a pong from this device. The model counts the pong only if `line` is the device's
    /// only admitted connection. With several, the relay may have ended this one's session unobserved, and then does
    /// not count the pong either.
    pub fn ponged(&mut self, workspace: usize, device: &PublicKey, line: Line, mono_ms: u64) {
        let sleeper = self.of(workspace, device);
        if sleeper.awake.len() != 1 || !sleeper.awake.contains_key(&line) {
            return;
        }
        if sleeper.is_pong_overdue(mono_ms) {
            sleeper.late_pong_ms = Some(mono_ms);
        }
        sleeper.pinged_ms = None;
    }

    /// A connection of this device has ended.
    pub fn goes(&mut self, workspace: usize, device: &PublicKey, line: Line) {
        let sleeper = self.of(workspace, device);
        sleeper.awake.remove(&line);
        if let Some(asked) = sleeper.asked.get_mut(&line) {
            asked.is_gone = true;
        }
    }

    /// The process has crashed. Nobody is connected, and pending changes may or may not have taken effect. The next
    /// process has a new monotonic clock and an empty wake queue.
    pub fn restarts(&mut self) {
        self.owed.clear();
        self.last_record_wake_ms.clear();
        self.awaiting_reload.clear();
        for sleeper in self.sleepers.values_mut() {
            sleeper.awake.clear();
            sleeper.pinged_ms = None;
            sleeper.asked.clear();
        }
    }

    /// Called when `shard` has accepted a call offer in `workspace`. Notes which devices must be woken.
    pub fn rings(&mut self, shard: usize, workspace: usize, wall_ms: u64, access: &Access) {
        for ((of, device), sleeper) in &self.sleepers {
            if let Some(row) = sleeper.sure
                && *of == workspace
                && sleeper.awake.is_empty()
                && !self.forgotten.contains(&row.handle)
                && row.categories & Category::Call.bit() != 0
                && wall_ms < row.expires_ms
                && access.always_lists(device)
            {
                self.owed
                    .entry(shard)
                    .or_default()
                    .insert((row.handle, Cause::Call));
            }
        }
    }

    /// Called when this shard has stored a record of this workspace. `category` is the kind of push notification that
    /// the record causes. Notes which devices must be woken.
    pub fn stored(&mut self, shard: usize, workspace: usize, category: Category, now: Now, access: &Access) {
        let mut awaiting_reload = self.awaiting_reload.get_mut(&workspace);
        for ((of, device), sleeper) in &self.sleepers {
            if let Some(row) = sleeper.sure
                && *of == workspace
                && sleeper.awake.is_empty()
                && !self.forgotten.contains(&row.handle)
                && row.categories & category.bit() != 0
                && now.wall.as_ms() < row.expires_ms
                && access.always_lists(device)
                && self
                    .last_record_wake_ms
                    .get(&row.handle)
                    .is_none_or(|at_ms| at_ms + WINDOW_MS <= now.mono.as_ms())
            {
                if let Some(waiting) = &mut awaiting_reload {
                    waiting.insert(row.handle);
                } else {
                    let owed = self.owed.entry(shard).or_default();
                    owed.insert((row.handle, Cause::Stored));
                }
            }
        }
    }

    /// Records that a wake was sent, checks that it is allowed, and returns its device. Waking a connected device is an
    /// error only if `is_sure`, which says that the model has observed the end of every connection that the relay has
    /// ended. It can miss one because the close of a stalled reader waits behind that reader's queued messages.
    /// `now_us` is the simulated time, and `now` is what the relay's clocks show.
    pub fn woken(
        &mut self,
        shard: usize,
        workspace: usize,
        handle: &[u8; 16],
        category: Category,
        (now_us, now): (u64, Now),
        is_sure: bool,
    ) -> Result<PublicKey, Violation> {
        let is_call = category == Category::Call;
        let wall_ms = now.wall.as_ms();
        if let Some(owed) = self.owed.get_mut(&shard) {
            // A wake for a call settles only an owed call, and any other wake only owed messages and handshakes.
            owed.retain(|(owed_handle, cause)| {
                let is_settled = owed_handle == handle && is_call == (*cause == Cause::Call);
                !is_settled
            });
        }

        // Only wakes for messages and handshakes are merged within `WINDOW_MS`, or wait while the relay reloads the
        // workspace after a write with an unknown outcome.
        if !is_call {
            self.last_record_wake_ms.insert(*handle, now.mono.as_ms());
            if let Some(waiting) = self.awaiting_reload.get_mut(&workspace) {
                waiting.remove(handle);
            }
        }

        let has = |sleeper: &Sleeper| sleeper.ever_sent.iter().any(|row| row.handle == *handle);
        let mut sleepers = self.sleepers.iter();
        let meant = sleepers.find(|((of, _), sleeper)| *of == workspace && has(sleeper));
        let fail = |what: &str| {
            Err(Violation {
                rule: "only registered offline devices are woken",
                what: format!("{category:?} in workspace {workspace}: {what}"),
            })
        };
        let Some(((_, device), sleeper)) = meant else {
            return fail("nobody has this handle");
        };

        let asked = |row: &Row| {
            row.handle == *handle && row.categories & category.bit() != 0 && wall_ms < row.expires_ms
        };
        if !sleeper.ever_sent.iter().any(asked) {
            return fail("it did not ask for that, or no longer");
        }

        // Waking a connected device is an error, with three exceptions. The model may have missed the end of a
        // connection (`is_sure` is false). The device may be late with a pong, and so count as absent. Or it was
        // admitted in this very turn, perhaps after the relay had decided to wake it.
        if is_sure
            && !sleeper.is_pong_overdue(now.mono.as_ms())
            && let Some((line, _)) = sleeper.awake.iter().find(|(_, since_us)| **since_us < now_us)
        {
            return fail(&format!("it is connected by line {line}"));
        }
        Ok(*device)
    }

    /// Stops treating the registrations that have expired by `wall_ms` as certain. The relay may delete such a
    /// registration, and it then stays gone even if the clock is set back.
    pub fn observe_wall_clock(&mut self, wall_ms: u64) {
        for sleeper in self.sleepers.values_mut() {
            sleeper.sure = sleeper.sure.filter(|row| wall_ms < row.expires_ms);
        }
    }

    /// Checks at the end of a shard's turn that every due wake was sent.
    pub fn turn_ends(&mut self, shard: usize) -> Result<(), Violation> {
        let owed = self.owed.remove(&shard).unwrap_or_default();
        if owed.is_empty() {
            return Ok(());
        }

        let rule = if owed.iter().any(|(_, cause)| *cause == Cause::Call) {
            "a call wakes offline devices"
        } else {
            "a commit wakes offline devices"
        };
        let is_owed = |row: &Row| owed.iter().any(|(handle, _)| *handle == row.handle);
        let not_woken: Vec<_> = self
            .sleepers
            .iter()
            .filter(|(_, sleeper)| sleeper.sure.as_ref().is_some_and(is_owed))
            .map(|(name, sleeper)| (name, sleeper.sure))
            .collect();
        let what = format!("not woken: {not_woken:?} of {owed:?}");
        Err(Violation { rule, what })
    }
}
