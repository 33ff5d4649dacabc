//! Removes deleted data from the disk, where a deletion alone leaves it in the files. A pass rewrites the log's affected
//! segments and then the control store's database ([`super::control::rewrite`]), unless that has had no commit since
//! the last pass. A thread runs a pass at every interval, and on request. After a start, or a failure other than damage,
//! the next pass comes within [`ERASE_RETRY`]. In between, the thread frees the space of deleted control records
//! whenever the disk is short of it.
//!
//! The log is erased beside backups if the disk has ample room. The control store's rewrite, and with it the end of the
//! pass, waits until no backup runs.

use super::control::fjall_control::FjallControl;
use crate::segments::LogEraser;
use crate::{Done, ERASE_INTERVAL, ERASE_RETRY, StoreError};
use drover_common::pace::PAUSE_FACTOR;
use drover_common::process::threads::Thread;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How often the thread looks at the disk's free space, and whether a backup has ended.
const WATCH: Duration = Duration::from_secs(3);
/// The longest pause after an attempt to free space. The pause grows with the time that the attempt took, and needs
/// this bound because that time includes any suspension of the process.
const WATCH_MAX: Duration = Duration::from_secs(300);

/// The handle of the thread that erases deleted data from the disk. Drop it after the log is closed, since closing the
/// log ends an erasure pass in progress.
pub(super) struct Eraser {
    parts: Arc<Mutex<Parts>>,
    /// When the last complete pass began. It can be read during a pass.
    erased_through: Arc<Mutex<Option<Instant>>>,
    opened: Instant,
    interval: Mutex<Duration>,
    /// Dropping the sender ends the thread.
    thread: Option<(mpsc::Sender<Order>, JoinHandle<()>)>,
}

/// A message to the thread.
enum Order {
    SetInterval(Duration),
    /// Run a pass now, and report its result.
    Pass(Done<()>),
}

/// The log and the control store, from which deleted data is erased. An erasure pass holds the lock on this struct.
struct Parts {
    log: LogEraser,
    control: Arc<FjallControl>,
    /// The number of the control store's last commit group when it was last rewritten. While that is still its last
    /// group, there is nothing new to erase, and the rewrite is skipped.
    rewritten_at: Option<u64>,
    /// When the pass began that has erased the log, and whose rewrite of the control store a backup has put off.
    put_off: Option<Instant>,
    /// See [`Eraser::erased_through`].
    erased_through: Arc<Mutex<Option<Instant>>>,
}

impl Eraser {
    pub(super) fn start(log: LogEraser, control: Arc<FjallControl>) -> io::Result<Self> {
        let erased_through = Arc::new(Mutex::new(None));
        let parts = Arc::new(Mutex::new(Parts {
            log,
            control,
            rewritten_at: None,
            put_off: None,
            erased_through: erased_through.clone(),
        }));

        let (sender, orders) = mpsc::channel();
        let shared = parts.clone();
        let thread = Thread::needed("drover-erase").spawn(move || run(&shared, &orders))?;
        Ok(Self {
            parts,
            erased_through,
            opened: Instant::now(),
            interval: Mutex::new(ERASE_INTERVAL),
            thread: Some((sender, thread)),
        })
    }

    pub(super) fn interval(&self) -> Duration {
        *lock(&self.interval)
    }

    pub(super) fn set_interval(&self, interval: Duration) {
        *lock(&self.interval) = interval;
        if let Some((sender, _)) = &self.thread {
            let _ = sender.send(Order::SetInterval(interval));
        }
    }

    /// The time since the last complete pass began, or else since the store was opened.
    pub(super) fn age(&self) -> Duration {
        self.erased_through().unwrap_or(self.opened).elapsed()
    }

    /// [`crate::Store::erased_through`].
    pub(super) fn erased_through(&self) -> Option<Instant> {
        *lock(&self.erased_through)
    }

    /// [`crate::Store::request_erasure`].
    pub(super) fn request(&self, done: Done<()>) {
        let order = Order::Pass(done);
        let unsent = match &self.thread {
            Some((sender, _)) => sender.send(order).err().map(|error| error.0),
            None => Some(order),
        };
        if let Some(Order::Pass(done)) = unsent {
            done(Err(StoreError::NotCommitted));
        }
    }

    /// [`crate::Store::erase`].
    pub(super) fn erase(&self) -> Result<(), StoreError> {
        lock(&self.parts).pass()
    }

    /// The control store's part of [`crate::Store::reclaim`].
    pub(super) fn reclaim(&self) {
        reclaim(&self.parts, &mut false);
    }
}

impl Drop for Eraser {
    fn drop(&mut self) {
        let Some((sender, thread)) = self.thread.take() else {
            return;
        };
        drop(sender);
        if thread.join().is_err() {
            tracing::error!("the thread that erases deleted data panicked");
        }
    }
}

/// When the next erasure pass begins.
struct Schedule {
    interval: Duration,
    /// When the last pass began. Before the first pass, it is when the thread started.
    last_pass: Instant,
    /// Whether the next pass is due early, because the last one has failed for a reason other than damage. It is also
    /// set before the first pass: the store may have been closed for a long time, or the process may never run for a
    /// whole interval.
    is_overdue: bool,
}

impl Schedule {
    /// The time until the next pass, which is `Duration::MAX` if that waits for a backup.
    ///
    /// On a tight disk, a pass fails beside a backup. If it were just tried again later, a backup that runs every ten
    /// minutes could meet each attempt, for months.
    fn time_left(&self, now: Instant, waits_for_backups: bool) -> Duration {
        let pause = if self.is_overdue {
            self.interval.min(ERASE_RETRY)
        } else {
            self.interval
        };
        let left = pause.saturating_sub(now - self.last_pass);
        if left.is_zero() && waits_for_backups {
            Duration::MAX
        } else {
            left
        }
    }

    /// Runs a pass, from which the time until the next one then counts.
    fn run_pass(&mut self, parts: &Mutex<Parts>) -> Result<(), StoreError> {
        self.last_pass = Instant::now();
        let mut parts = lock(parts);
        let result = parts.pass();

        // Damage is permanent, so an early retry would not help.
        let has_failed = result.is_err_and(|error| error != StoreError::Damaged);
        self.is_overdue = has_failed && parts.put_off.is_none();
        result
    }

    /// Carries out these orders. All that ask for a pass share one.
    fn obey(&mut self, orders: impl Iterator<Item = Order>, parts: &Mutex<Parts>) {
        let mut waiters = Vec::new();
        for order in orders {
            match order {
                Order::SetInterval(interval) => self.interval = interval,
                Order::Pass(done) => waiters.push(done),
            }
        }

        if !waiters.is_empty() {
            let result = self.run_pass(parts);
            for done in waiters {
                done(result);
            }
        }
    }
}

/// The thread's main loop. It erases deleted data at each interval, and watches the disk's free space in between.
fn run(parts: &Mutex<Parts>, orders: &mpsc::Receiver<Order>) {
    let mut schedule = Schedule {
        interval: ERASE_INTERVAL,
        last_pass: Instant::now(),
        is_overdue: true,
    };
    let time_left =
        |schedule: &Schedule| schedule.time_left(Instant::now(), lock(parts).log.waits_for_backups());
    let mut space_check_interval = WATCH;
    // `reclaim` keeps this flag, to log only the first failure in a row.
    let mut has_reclaim_failed = false;

    loop {
        match orders.recv_timeout(time_left(&schedule).min(space_check_interval)) {
            Ok(first) => schedule.obey(std::iter::once(first).chain(orders.try_iter()), parts),
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) if time_left(&schedule).is_zero() => {
                // A pass logs its own failure.
                let _ = schedule.run_pass(parts);
            }
            Err(RecvTimeoutError::Timeout) => {
                let began = Instant::now();
                schedule.is_overdue |= lock(parts).resume().is_err();
                reclaim(parts, &mut has_reclaim_failed);
                // Freeing space reads the whole database, so a slow attempt is followed by a longer pause.
                space_check_interval = (began.elapsed() * PAUSE_FACTOR).clamp(WATCH, WATCH_MAX);
            }
        }
    }
}

/// Frees the space of deleted control records if the disk is short of it. Logs only the first failure in a row.
fn reclaim(parts: &Mutex<Parts>, has_failed: &mut bool) {
    let parts = lock(parts);
    let reclaimed = parts.control.reclaim(&|| parts.log.pace());
    let had_failed = std::mem::replace(has_failed, reclaimed.is_err());
    if let Err(error) = reclaimed
        && !had_failed
    {
        tracing::warn!(%error, "the space of deleted control records cannot be freed yet");
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Parts {
    /// Erases deleted data from the log and from the control store.
    fn pass(&mut self) -> Result<(), StoreError> {
        let began = Instant::now();

        // The log goes first. Erasing its deleted records changes its manifest in the control store, and the rewrite
        // then erases the outdated manifest entries too.
        let log = self.log.erase();
        if self.log.is_closed() {
            return Err(StoreError::NotCommitted);
        }
        self.finish(log.is_ok().then_some(began)).and(log)
    }

    /// Finishes a pass that was put off, if no backup runs now. It is no failure if another one puts it off again.
    fn resume(&mut self) -> Result<(), StoreError> {
        if self.put_off.is_none() || self.log.has_backup() {
            return Ok(());
        }
        let finished = self.finish(self.put_off);
        if self.put_off.is_some() { Ok(()) } else { finished }
    }

    /// Rewrites the control store. That completes the pass that has erased the log through this time, if there is one.
    fn finish(&mut self, log_erased_through: Option<Instant>) -> Result<(), StoreError> {
        self.put_off = None;
        let rewritten = self.control.rewrite(self.rewritten_at, &|| self.log.pace());
        let group = rewritten.map_err(|error| {
            if error.kind() == io::ErrorKind::ResourceBusy {
                tracing::info!(reason = %error, "erasure is put off");
                self.put_off = log_erased_through;
            } else {
                tracing::error!(%error, "deleted records could not be erased from the control store");
            }
            StoreError::NotCommitted
        })?;

        self.rewritten_at = Some(group);
        if log_erased_through.is_some() {
            *lock(&self.erased_through) = log_erased_through;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_with_the_period_of_the_retries_do_not_keep_a_pass_from_running() {
        let start = Instant::now();
        let mut schedule = Schedule {
            interval: ERASE_INTERVAL,
            last_pass: start,
            is_overdue: true,
        };

        let period_s = ERASE_RETRY.as_secs();
        let first_success = (0..10 * period_s).find(|second| {
            let now = start + Duration::from_secs(*second);
            let has_backup = second % period_s < 30;
            let begins = schedule.time_left(now, has_backup).is_zero();
            if begins {
                schedule.last_pass = now;
            }
            begins && !has_backup
        });
        assert_eq!(first_success, Some(period_s + 30));
    }
}
