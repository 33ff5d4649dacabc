//! The clocks, which a shard reads once per turn, and the batching delay between turns.

use drover_engine::Now;
use drover_media::time::{MonoTime, WallTime};
use rustix::time::ClockId;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The origin of monotonic time, shared by all shards.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sets the origin of monotonic time, unless it is already set.
pub(crate) fn begin() {
    LazyLock::force(&START);
}

/// Converts an instant to a point on the monotonic clock, rounded down to a millisecond.
pub(crate) fn mono(at: Instant) -> MonoTime {
    MonoTime::from_ms(at.saturating_duration_since(*START).as_millis() as u64)
}

/// The instant at which the millisecond `mono` begins.
pub(crate) fn instant(mono: MonoTime) -> Instant {
    *START + Duration::from_millis(mono.as_ms())
}

/// The engine's time for a turn that begins at `at`. The wall clock is read anew each time, so that clock changes (and
/// libfaketime) take effect.
pub(crate) fn now(at: Instant) -> Now {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Now {
        mono: mono(at),
        wall: WallTime::from_ms(wall.as_millis() as u64),
    }
}

/// Milliseconds of `CLOCK_BOOTTIME`, which also counts while the machine is suspended. It is read through the C library.
pub(crate) fn boot_ms() -> u64 {
    let time = rustix::time::clock_gettime(ClockId::Boottime);
    time.tv_sec as u64 * 1_000 + time.tv_nsec as u64 / 1_000_000
}

/// A turn that lasts at least this long has its CPU time measured.
const LONG_TURN: Duration = Duration::from_millis(1);

/// The CPU time that the calling thread has used.
fn thread_cpu() -> Duration {
    cpu_time(ClockId::ThreadCPUTime)
}

fn cpu_time(clock: ClockId) -> Duration {
    let time = rustix::time::clock_gettime(clock);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Measures how long the calling thread has not been asleep: it ran, waited for a core, or was throttled by a quota.
///
/// A process that exhausts its quota stands still for tens of milliseconds, which a shard must see coming. So the thread
/// counts as awake at least for the share of the quota that the process uses.
#[derive(Default)]
pub(crate) struct AwakeClock {
    /// The kernel's counts at the last reading.
    ran: Duration,
    waited: Duration,
    /// `None` if there was no quota at that reading.
    process_ran: Option<Duration>,
}

impl AwakeClock {
    /// The time awake since the last call, for a process whose quota is now `quota_cores`. While the kernel's count of
    /// the waits cannot be read, as at the limit on open files, it leaves those out.
    pub(crate) fn lap(&mut self, quota_cores: Option<f64>) -> Duration {
        let before = self.ran + self.waited;
        self.ran = thread_cpu();
        let statistics = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        if let Some(Ok(waited_ns)) = statistics.split(' ').nth(1).map(str::parse) {
            self.waited = Duration::from_nanos(waited_ns);
        }
        let awake = (self.ran + self.waited).saturating_sub(before);

        let Some(cores) = quota_cores else {
            self.process_ran = None;
            return awake;
        };
        let process_ran = cpu_time(ClockId::ProcessCPUTime);
        let before = self.process_ran.replace(process_ran).unwrap_or(process_ran);
        awake.max(process_ran.saturating_sub(before).div_f64(cores))
    }
}

/// Measures the CPU time of a thread's long turns. That shows whether a turn was long because the shard had much to do,
/// or because the thread was not running.
///
/// Reading the thread's CPU clock is a system call, so it is read at most once per [`LONG_TURN`]. A result may
/// therefore include up to that much CPU time of earlier turns, but it is never too low.
pub(crate) struct TurnCpu {
    read_at: Instant,
    used: Duration,
}

impl TurnCpu {
    /// Starts to measure the calling thread.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            read_at: now,
            used: thread_cpu(),
        }
    }

    /// Notes the end of a turn, and returns its CPU time if it was long.
    pub(crate) fn of_long_turn(&mut self, began: Instant, ended: Instant) -> Option<Duration> {
        if ended - self.read_at < LONG_TURN {
            return None;
        }
        let earlier = std::mem::replace(self, Self::new(ended));

        let length = ended - began;
        if length < LONG_TURN {
            return None;
        }
        Some(self.used.saturating_sub(earlier.used).min(length))
    }
}

/// The messages per second between which a shard's turns grow linearly, from nothing to their full length. A few clients
/// with one request in flight each are thus not slowed to one request per full-length turn.
const MESSAGES_PER_S: Range<u64> = 10_000..50_000;
/// Sampling interval of the message rate.
const WINDOW: Duration = Duration::from_millis(20);

/// Chooses how long a turn of the shard loop should last at least, so that input accumulates and is handled as one
/// batch. That time is zero at low load, and grows to a maximum at high load. Batching saves a busy shard work, since
/// one write and one sync cover a whole turn's messages.
#[derive(Debug)]
pub(crate) struct Batching {
    turn_max: Duration,
    window_began: Instant,
    messages: u64,
    turn: Duration,
}

impl Batching {
    /// Creates a batching policy whose turns last at most `turn_max`. Zero disables batching.
    pub(crate) fn new(turn_max: Duration) -> Self {
        Self {
            turn_max,
            window_began: Instant::now(),
            messages: 0,
            turn: Duration::ZERO,
        }
    }

    /// Records a turn that handled `messages` between `began` and `ended`. Returns the batching delay before the next.
    pub(crate) fn next_delay(&mut self, began: Instant, ended: Instant, messages: u64) -> Duration {
        self.messages += messages;
        let window = ended.saturating_duration_since(self.window_began);
        if window >= WINDOW {
            let per_s = (self.messages as u128 * 1_000_000 / window.as_micros().max(1)) as u64;
            self.turn = self.turn_length_at(per_s);
            self.window_began = ended;
            self.messages = 0;
        }

        if messages == 0 {
            // Nothing was batched, so waiting would gain nothing.
            return Duration::ZERO;
        }
        self.turn.saturating_sub(ended.saturating_duration_since(began))
    }

    fn turn_length_at(&self, per_s: u64) -> Duration {
        let Range { start, end } = MESSAGES_PER_S;
        self.turn_max * (per_s.clamp(start, end) - start) as u32 / (end - start) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_shard_never_waits_and_a_busy_one_fills_the_turn() {
        let mut batching = Batching::new(Duration::from_micros(500));
        let start = batching.window_began;
        assert_eq!(
            batching.next_delay(start, start + Duration::from_micros(30), 1),
            Duration::ZERO
        );
        // 40 messages in 20 ms: 2 000 a second.
        assert_eq!(batching.next_delay(start, start + WINDOW, 39), Duration::ZERO);
        let later = start + WINDOW;
        // 2 000 messages in 20 ms: 100 000 a second.
        batching.next_delay(later, later + WINDOW, 2_000);
        let busy = later + WINDOW;
        assert_eq!(
            batching.next_delay(busy, busy + Duration::from_micros(100), 50),
            Duration::from_micros(400)
        );
        assert_eq!(
            batching.next_delay(busy, busy + Duration::from_micros(100), 0),
            Duration::ZERO
        );
    }

    fn work(length: Duration) {
        let until = thread_cpu() + length;
        while thread_cpu() < until {}
    }

    #[test]
    fn under_a_quota_work_counts_by_its_share_of_that() {
        let length = Duration::from_millis(2);
        let mut awake = AwakeClock::default();
        for (quota, at_least) in [(None, length), (Some(64.0), length), (Some(0.01), 99 * length)] {
            awake.lap(quota);
            work(length);
            assert!(awake.lap(quota) >= at_least, "{quota:?}");
        }
    }

    #[test]
    fn work_from_before_a_quota_does_not_count_against_it() {
        let tiny_quota = Some(1e-6);
        let mut awake = AwakeClock::default();
        awake.lap(tiny_quota);
        work(Duration::from_millis(2));
        awake.lap(None);
        assert!(awake.lap(tiny_quota) < Duration::from_secs(1000));
    }

    #[test]
    fn a_long_turn_counts_its_own_work_and_not_the_time_without_a_core() {
        let start = Instant::now();
        let second = |number| start + Duration::from_secs(number);
        let mut cpu = TurnCpu::new(start);

        work(20 * LONG_TURN);
        assert_eq!(cpu.of_long_turn(second(1), second(1) + LONG_TURN / 2), None);

        work(2 * LONG_TURN);
        let used = cpu.of_long_turn(second(2), second(9)).unwrap();
        assert!((2 * LONG_TURN..20 * LONG_TURN).contains(&used), "{used:?}");
    }

    #[test]
    fn the_turn_grows_with_the_rate() {
        let batching = Batching::new(Duration::from_micros(500));
        assert_eq!(batching.turn_length_at(10_000), Duration::ZERO);
        assert_eq!(batching.turn_length_at(30_000), Duration::from_micros(250));
        assert_eq!(batching.turn_length_at(u64::MAX), Duration::from_micros(500));
    }
}
