//! Fairness between the connections of one shard. No sockets here: the loop reports what happened and asks what is next.
//!
//! 1. In each turn a connection gets one *share*: at most [`FRAMES_MAX`] frames, about [`BYTES_MAX`] bytes and
//!    [`RECEIVES_MAX`] receives. The rest is its *backlog*, served first in the next turn; until then it is not read.
//! 2. A connection that is expensive to serve waits in the [`FairQueue`] of its [`Class`]. Each class has one time budget
//!    per turn, however many connections are in it. Within a class, tenants take turns.
//! 3. [`Class::Slow`] pauses between its rounds, but only for [`PAUSES_AFTER_INPUT`] after an ordinary request, which a
//!    MEDIA frame is not. Otherwise it may take the whole shard.
//!
//! Ordinary input needs no queue by tenant: a share of it takes microseconds, and a tenant that sends more than its rate
//! limits allow is refused, which makes its connections [`Class::Unproductive`]. Writing has [its own budget](super::output).

mod fair_queue;

use crate::front_end::framing::{Item, MESSAGE_BYTES_MAX};
use crate::metrics::Metrics;
use drover_engine::ConnId;
use drover_engine::core::Counter;
use drover_storage::RealmId;
pub(crate) use fair_queue::{FairQueue, Job};
use std::mem;
use std::time::{Duration, Instant};

/// The most receives that are handled for one connection in one turn.
const RECEIVES_MAX: u32 = 4;
/// The most frames that are handled for one connection in one turn. One receive can hold ten thousand small ones.
const FRAMES_MAX: usize = 64;
/// The message bytes that are handled for one connection in one turn. The message that crosses this limit is still
/// handled whole.
const BYTES_MAX: usize = 64 << 10;
/// A connection's share (its input of one turn) counts as slow if handling it takes longer than this, plus
/// [`SLOW_FRAME`] per productive frame and [`SLOW_BYTE`] per byte. Handling as many ordinary SENDs as `FRAMES_MAX`
/// and `BYTES_MAX` allow must take much less than that, decryption included.
const SLOW: Duration = Duration::from_micros(100);
const SLOW_FRAME: Duration = Duration::from_micros(5);
const SLOW_BYTE: Duration = Duration::from_nanos(1);
/// Each of a share's first [`BYTES_MAX`] bytes is allowed this much in addition, since a SEND is decrypted, hashed and
/// copied. A longer share may take a millisecond, and should then wait its turn.
const SLOW_FIRST_BYTE: Duration = Duration::from_nanos(5);
/// How long after an ordinary request [`Class::Slow`] goes on pausing. That covers the request's commit, for which the
/// store's threads need a core, and its answer.
const PAUSES_AFTER_INPUT: Duration = Duration::from_millis(5);
/// A connection becomes [`Class::Slow`] after its input was slow to handle this many times in a row. A single time may
/// only mean that the thread was preempted.
const SLOW_SHARES: u8 = 3;
/// Buffered bytes of an incomplete message that make a connection [`Class::Long`].
const LONG_BYTES: usize = 128 << 10;
/// A connection becomes [`Class::Unproductive`] with this many unproductive frames, such as pings or refused messages,
/// in one turn. Real clients send far fewer.
const UNPRODUCTIVE_FRAMES: usize = 32;
/// A refused message counts once more towards `UNPRODUCTIVE_FRAMES` for every so many of its bytes. A connection that
/// spends its turn's [`BYTES_MAX`] on a few large refused messages thus has to wait in the queue of
/// `Class::Unproductive` too.
const REFUSED_BYTES: usize = BYTES_MAX / UNPRODUCTIVE_FRAMES;
/// The shortest fragment of a message that counts as useful input. A shorter one counts towards
/// [`Class::Unproductive`]. Real clients that fragment their messages use pieces of a KiB or more.
const FRAGMENT_BYTES: usize = 64;

/// The workspace of a connection, by which the shard's time is divided fairly. All connections without a workspace
/// together count as one tenant, `None`. These are the unauthenticated connections, and those of protocols other than Weald.
pub(crate) type Tenant = Option<RealmId>;

/// Why a connection is expensive to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// The connection's handshake has begun. A handshake costs hundreds of microseconds, which adds up when all clients
    /// reconnect at once. Those that have yet to begin share this class's budget: see [`super::logins`].
    Fresh,
    /// The connection's input was slow to handle several times in a row.
    Slow,
    /// The connection is in the middle of receiving a long message. Buffering one such message is quick, but doing so
    /// for sixty connections at once would make the turn long.
    Long,
    /// The connection sends pings, pongs, tiny fragments, or messages that are refused or of the wrong kind.
    Unproductive,
}

impl Class {
    const ALL: [Self; 4] = [Self::Fresh, Self::Slow, Self::Long, Self::Unproductive];

    /// The counter of this class's postponed work.
    pub(crate) fn deferred(self, metrics: &Metrics) -> &Counter {
        match self {
            Self::Fresh => &metrics.deferred_fresh,
            Self::Slow => &metrics.deferred_slow,
            Self::Long => &metrics.deferred_long,
            Self::Unproductive => &metrics.deferred_idle,
        }
    }

    fn queue(self) -> FairQueue {
        let (budget_us, pause_factor) = match self {
            Self::Fresh => (500, 0),
            // Pausing for three times the time spent limits this class to at most a quarter of the shard's time.
            Self::Slow => (500, 3),
            Self::Long => (250, 0),
            // Pausing for 19 times the time spent limits this class to a twentieth of the shard's time, which still
            // answers some hundred thousand pings a second.
            Self::Unproductive => (250, 19),
        };
        FairQueue::new(Duration::from_micros(budget_us), pause_factor)
    }
}

/// How much a connection has used of its *share*: the frames and bytes of input that it may have handled in one turn.
#[derive(Clone, Copy, Default)]
pub(crate) struct InputUsage {
    frames: usize,
    bytes: usize,
    unproductive_frames: usize,
    /// The size of the frame that was counted last.
    last_bytes: usize,
}

impl InputUsage {
    pub(crate) fn is_exhausted(&self) -> bool {
        self.frames >= FRAMES_MAX || self.bytes >= BYTES_MAX
    }

    /// Whether the connection has sent a message that was not refused.
    pub(crate) fn is_productive(&self) -> bool {
        self.frames > self.unproductive_frames
    }

    /// Whether the time is up at `deadline`, which it never is before the first frame.
    pub(crate) fn is_overdue(&self, deadline: Option<Instant>) -> bool {
        deadline.is_some_and(|deadline| self.frames > 0 && Instant::now() >= deadline)
    }

    /// Counts one frame.
    #[inline]
    pub(crate) fn count(&mut self, item: &Item) {
        let (bytes, productive) = match item {
            Item::Message(message) => (message.payload().len(), true),
            Item::Part(bytes) => (*bytes, *bytes >= FRAGMENT_BYTES),
            _ => (0, false),
        };

        self.frames += 1;
        self.bytes += bytes;
        self.last_bytes = bytes;
        if !productive {
            self.unproductive_frames += 1;
        }
    }

    /// Notes that the engine has refused the message that was counted last.
    pub(crate) fn refused(&mut self) {
        self.unproductive_frames += 1 + self.last_bytes / REFUSED_BYTES;
    }
}

/// The scheduling state of one connection.
#[derive(Default)]
pub(crate) struct Account {
    /// The connection has buffered input that was postponed to a later turn.
    pub(crate) backlogged: bool,
    /// The connection is in one of the fair queues.
    pub(crate) queued: bool,
    /// The connection is in the queue of [large outputs](super::output).
    pub(crate) awaits_write: bool,
    /// The number of the turn in which `receives` and `used` were counted. Both are reset in a new turn.
    turn: u64,
    receives: u32,
    used: InputUsage,
    slow_shares: u8,
    unproductive: bool,
}

impl Account {
    /// Returns how much the connection has used of its input budget in `turn`. The counts are reset if that is a
    /// new turn.
    pub(crate) fn usage_in(&mut self, turn: u64) -> InputUsage {
        if mem::replace(&mut self.turn, turn) != turn {
            self.receives = 0;
            self.used = InputUsage::default();
        }
        self.used
    }

    /// Counts a receive against `RECEIVES_MAX` for this turn. Returns whether its bytes may be handled now instead of
    /// being buffered.
    pub(crate) fn receive(&mut self, turn: u64) -> bool {
        self.usage_in(turn);
        self.receives += 1;
        self.receives <= RECEIVES_MAX && !self.backlogged && self.class().is_none()
    }

    /// Records `used`, the connection's updated usage in this turn, and the time that the work took. Then decides anew
    /// whether the connection's input takes too long to handle (`Class::Slow`), or has too many frames such as pings
    /// and refused messages (`Class::Unproductive`).
    pub(crate) fn charge(&mut self, used: InputUsage, elapsed: Duration) {
        let before = mem::replace(&mut self.used, used);

        // Decide anew whether the connection is slow or unproductive only if a frame was completed. A piece of a long
        // frame says nothing about what the whole frame will cost.
        if used.frames > before.frames {
            self.unproductive = used.unproductive_frames >= UNPRODUCTIVE_FRAMES;
            let productive = used.frames.saturating_sub(used.unproductive_frames) as u32;
            let allowed = SLOW
                + SLOW_FRAME * productive
                + SLOW_BYTE * used.bytes.min(MESSAGE_BYTES_MAX) as u32
                + SLOW_FIRST_BYTE * used.bytes.min(BYTES_MAX) as u32;
            self.slow_shares = if elapsed > allowed {
                self.slow_shares.saturating_add(1)
            } else {
                0
            };
        }
    }

    /// The class whose fair queue the connection must wait in, because its recent input was unproductive or slow to
    /// handle. `None` if it can be served at once.
    pub(crate) fn class(&self) -> Option<Class> {
        if self.unproductive {
            Some(Class::Unproductive)
        } else if self.slow_shares >= SLOW_SHARES {
            Some(Class::Slow)
        } else {
            None
        }
    }

    /// Whether the connection has to wait in the queue of [`Class::Long`]. It does if `buffered_bytes`, the part of an
    /// incomplete message that has arrived, is large. A backlogged connection is exempt, because its socket is not read
    /// anyway and its buffer may hold whole messages.
    pub(crate) fn is_long(&self, buffered_bytes: usize) -> bool {
        !self.backlogged && buffered_bytes >= LONG_BYTES
    }
}

/// The connections of a shard whose input waits to be handled: in the next turn, or when their fair queue gets to them.
pub(crate) struct Schedule {
    backlog: Vec<ConnId>,
    queues: [FairQueue; 4],
}

impl Schedule {
    pub(crate) fn new() -> Self {
        let mut queues = Class::ALL.map(Class::queue);
        queues[Class::Slow as usize].limit_pauses(Instant::now());
        Self {
            backlog: Vec::new(),
            queues,
        }
    }

    /// Notes that an ordinary request was handled at this time, for whose sake slow work pauses.
    #[inline]
    pub(crate) fn note_ordinary_input(&mut self, at: Instant) {
        self.queue(Class::Slow).limit_pauses(at + PAUSES_AFTER_INPUT);
    }

    /// Leaves the rest of a connection's input for the next turn.
    pub(crate) fn postpone(&mut self, id: ConnId, account: &mut Account) {
        account.backlogged = true;
        self.backlog.push(id);
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// The postponed connections, oldest first.
    pub(crate) fn take_backlog(&mut self) -> Vec<ConnId> {
        mem::take(&mut self.backlog)
    }

    /// Queues a connection. `false` if it is in a queue already.
    pub(crate) fn enqueue(
        &mut self,
        class: Class,
        tenant: Tenant,
        id: ConnId,
        account: &mut Account,
    ) -> bool {
        let is_new = !mem::replace(&mut account.queued, true);
        if is_new {
            self.queue(class).join(tenant, id);
        }
        is_new
    }

    pub(crate) fn queue(&mut self, class: Class) -> &mut FairQueue {
        &mut self.queues[class as usize]
    }

    /// The time until the next fair queue may be served, or `None` if all are idle.
    pub(crate) fn due_in(&self) -> Option<Duration> {
        self.queues.iter().filter_map(FairQueue::opens_in).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ConnId = ConnId {
        index: 0,
        generation: 0,
    };

    /// Serves up to `count` frames in `turn`; returns how many the share allowed.
    fn serve(account: &mut Account, turn: u64, item: &Item, count: usize, elapsed_us: u64) -> usize {
        let (mut share, mut served) = (account.usage_in(turn), 0);
        while served < count && !share.is_exhausted() {
            share.count(item);
            served += 1;
        }
        account.charge(share, Duration::from_micros(elapsed_us));
        served
    }

    #[test]
    fn a_share_is_bounded_per_turn_in_frames_bytes_and_receives() {
        let mut account = Account::default();
        assert_eq!(serve(&mut account, 1, &Item::Part(100), 40, 0), 40);
        assert_eq!(serve(&mut account, 1, &Item::Part(100), 40, 0), 24);
        assert_eq!(serve(&mut account, 2, &Item::Part(30_000), 40, 0), 3);
        assert_eq!((0..9).filter(|_| account.receive(3)).count(), 4);
        assert!(account.receive(4));
    }

    #[test]
    fn full_shares_of_ordinary_frames_are_not_slow() {
        let mut account = Account::default();
        for turn in 1..=5 {
            serve(&mut account, turn, &Item::Part(350), FRAMES_MAX, 250);
        }
        assert_eq!(account.class(), None);

        for turn in 6..=10 {
            serve(&mut account, turn, &Item::Part(16 << 10), FRAMES_MAX, 400);
        }
        assert_eq!(account.class(), None);
    }

    #[test]
    fn three_slow_shares_demote_and_one_quick_share_restores() {
        let mut account = Account::default();
        for turn in 1..=3 {
            assert_eq!(account.class(), None);
            serve(&mut account, turn, &Item::Part(100), 1, 500);
        }
        serve(&mut account, 4, &Item::Part(100), 0, 0);
        assert_eq!(account.class(), Some(Class::Slow));
        assert!(!account.receive(5));
        serve(&mut account, 5, &Item::Part(1 << 20), 1, 500);
        assert_eq!(account.class(), None, "500 µs is quick for a megabyte");
    }

    #[test]
    fn floods_of_pongs_and_tiny_fragments_are_unproductive() {
        for item in [Item::Pong, Item::Part(63)] {
            let mut account = Account::default();
            serve(&mut account, 1, &item, 32, 0);
            assert_eq!(account.class(), Some(Class::Unproductive));
            serve(&mut account, 2, &item, 31, 0);
            assert_eq!(account.class(), None);
        }
    }

    #[test]
    fn one_large_refused_message_is_unproductive() {
        for (bytes, class) in [(2_000, None), (100_000, Some(Class::Unproductive))] {
            let mut account = Account::default();
            let mut share = account.usage_in(1);
            share.count(&Item::Part(bytes));
            share.refused();
            account.charge(share, Duration::ZERO);
            assert_eq!(account.class(), class);
        }
    }

    #[test]
    fn new_input_never_overtakes_a_backlog_and_nobody_queues_twice() {
        let (mut schedule, mut account) = (Schedule::new(), Account::default());
        schedule.postpone(ID, &mut account);
        assert!(!account.receive(1) && !account.is_long(LONG_BYTES));
        assert_eq!(schedule.take_backlog(), [ID]);
        assert_eq!(schedule.due_in(), None);
        assert!(schedule.enqueue(Class::Slow, None, ID, &mut account));
        assert!(!schedule.enqueue(Class::Long, None, ID, &mut account));
        assert_eq!(schedule.due_in(), Some(Duration::ZERO));
    }
}
