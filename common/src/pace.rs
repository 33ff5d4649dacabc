//! The pace of background work that blocks its thread, such as a compaction, a backup, an import or a removal.
//!
//! Beside clients, the work runs in small steps, and each is followed by a pause in proportion to its length. So the work
//! takes a quarter of a core or a disk however fast that is, and a client's commit waits for one step at most.
//!
//! The work does not pause if it is urgent, as a compaction is on a disk that is short of space. A command in another
//! process asks the relay whether it has clients. Uploads are not background work, since a client waits for each.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::time::{Duration, Instant};

/// A pause lasts this many times as long as the step before it.
pub const PAUSE_FACTOR: u32 = 3;
/// The longest pause. A step that took very long was probably blocked rather than busy.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A step that writes nothing ends after this long.
const STEP: Duration = Duration::from_micros(500);

/// The bytes between two syncs while there are no clients. The first client to come may wait for one such sync.
const IDLE_STEP_BYTES: usize = 8 << 20;
/// On a disk whose syncs take [`SLOW_SYNC`] or longer, a step has this many bytes for each of their milliseconds. With
/// steps of a fixed size, the work would take far too long there.
const STEP_BYTES_PER_MS: usize = 128 << 10;
const SLOW_SYNC: Duration = Duration::from_millis(2);
/// The longest sync time that enlarges the steps. It is about that of a hard disk, so a sync that takes longer has
/// waited for other work.
const SYNC_MAX: Duration = Duration::from_millis(16);

/// How fast background work runs at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// No client is being served, so the work takes large steps and no pauses.
    Idle,
    /// The work cannot wait, or its source already pauses. It takes small steps and no pauses.
    Urgent,
    /// The work takes small steps, and runs for a quarter of the time.
    Shared,
}

impl Pace {
    /// The pace of work that is not urgent.
    pub fn beside(has_clients: bool) -> Self {
        if has_clients { Self::Shared } else { Self::Idle }
    }

    /// Whether this pace has any pauses.
    pub fn pauses(self) -> bool {
        self == Self::Shared
    }

    /// The bytes between two syncs, for work whose steps have `small_bytes` beside clients.
    pub fn step_bytes(self, small_bytes: usize) -> usize {
        if self == Self::Idle {
            IDLE_STEP_BYTES
        } else {
            small_bytes
        }
    }

    fn pause(self, step: Duration) -> Duration {
        if !self.pauses() {
            return Duration::ZERO;
        }
        step.saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX)
    }

    /// Sleeps in proportion to `step`, the time that the last step took.
    pub fn pause_after(self, step: Duration) {
        std::thread::sleep(self.pause(step));
    }

    /// Runs a step. If it succeeds, sleeps in proportion to the time that it took.
    pub fn step<T, E>(self, step: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let began = Instant::now();
        let output = step()?;
        self.pause_after(began.elapsed());
        Ok(output)
    }
}

/// Cuts a long piece of work into steps, and asks for the pace anew after each.
pub struct Pacer<'a> {
    pace: Box<dyn Fn() -> Pace + 'a>,
    step_began: Cell<Instant>,
}

impl<'a> Pacer<'a> {
    /// Begins the first step.
    pub fn new(pace: impl Fn() -> Pace + 'a) -> Self {
        Self {
            pace: Box::new(pace),
            step_began: Cell::new(Instant::now()),
        }
    }

    /// Ends the step, and pauses in proportion to its length.
    pub fn pause(&self) {
        (self.pace)().pause_after(self.step_began.get().elapsed());
        self.step_began.set(Instant::now());
    }

    /// Ends the step if it has lasted long enough.
    pub fn tick(&self) {
        if self.step_began.get().elapsed() >= STEP {
            self.pause();
        }
    }

    /// Writes all bytes. The writer makes the pauses for its own steps.
    pub fn write_all(&self, writer: &mut PacedWriter<impl Durable>, mut bytes: &[u8]) -> io::Result<()> {
        self.pause();
        while !bytes.is_empty() {
            match writer.write(bytes, (self.pace)())? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => bytes = &bytes[written..],
            }
        }
        self.step_began.set(Instant::now());
        Ok(())
    }
}

/// A file that is written without a buffer, and can be synced.
pub trait Durable: Write {
    /// Makes all that was written durable.
    fn sync(&mut self) -> io::Result<()>;
}

impl Durable for File {
    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}

/// Writes a file in steps, with a sync after each. If the kernel wrote a large file to the disk all at once, the syncs of
/// clients' commits would have to wait for it. The last step is left for the caller to sync.
pub struct PacedWriter<W> {
    /// The file.
    pub file: W,
    /// The size of a step beside clients, on a fast disk.
    step_bytes: usize,
    unsynced_bytes: usize,
    /// The time that writing the unsynced bytes has taken.
    writing_time: Duration,
    /// The time of the quickest sync so far, which decides the size of a step. If slower syncs counted, large steps and
    /// slow syncs would drive each other up.
    quickest_sync: Option<Duration>,
}

impl<W: Durable> PacedWriter<W> {
    /// Wraps a file. `step_bytes` is the size of a step beside clients, on a fast disk.
    pub fn new(file: W, step_bytes: usize) -> Self {
        Self {
            file,
            step_bytes,
            unsynced_bytes: 0,
            writing_time: Duration::ZERO,
            quickest_sync: None,
        }
    }

    /// As [`Write::write`]. If the last step is complete, it first syncs that and pauses.
    pub fn write(&mut self, bytes: &[u8], pace: Pace) -> io::Result<usize> {
        if self.unsynced_bytes >= self.step_bytes(pace) {
            let began = Instant::now();
            self.file.sync()?;
            let sync_time = began.elapsed();
            self.note_sync(sync_time);
            pace.pause_after(std::mem::take(&mut self.writing_time) + sync_time);
        }

        let room_bytes = self.step_bytes(pace) - self.unsynced_bytes;
        let began = Instant::now();
        let written = self.file.write(&bytes[..bytes.len().min(room_bytes)])?;
        self.writing_time += began.elapsed();
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn note_sync(&mut self, sync_time: Duration) {
        self.unsynced_bytes = 0;
        self.quickest_sync = Some(self.quickest_sync.unwrap_or(SYNC_MAX).min(sync_time));
    }

    fn step_bytes(&self, pace: Pace) -> usize {
        let slow_sync = self.quickest_sync.filter(|time| *time >= SLOW_SYNC);
        let slow_ms = slow_sync.unwrap_or_default().as_millis() as usize;
        pace.step_bytes(self.step_bytes.max(STEP_BYTES_PER_MS * slow_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes how many bytes each sync has covered.
    #[derive(Default)]
    struct Syncs {
        unsynced: usize,
        steps: Vec<usize>,
    }

    impl Write for Syncs {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.unsynced += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Durable for Syncs {
        fn sync(&mut self) -> io::Result<()> {
            self.steps.push(std::mem::take(&mut self.unsynced));
            Ok(())
        }
    }

    #[test]
    fn only_work_beside_clients_pauses_and_never_for_long() {
        let pause_ms = |pace: Pace, step_ms| pace.pause(Duration::from_millis(step_ms)).as_millis();
        assert_eq!([10, 60_000].map(|step| pause_ms(Pace::Shared, step)), [30, 100]);
        assert_eq!([Pace::Idle, Pace::Urgent].map(|pace| pause_ms(pace, 10)), [0, 0]);
    }

    #[test]
    fn a_write_ends_with_its_step_even_if_the_steps_become_smaller() {
        let mut writer = PacedWriter::new(Syncs::default(), 8);
        writer.note_sync(Duration::ZERO);
        let writes = [
            (5, Pace::Urgent),
            (5, Pace::Urgent),
            (20, Pace::Idle),
            (20, Pace::Urgent),
        ];
        let written = writes.map(|(bytes, pace)| writer.write(&[0; 20][..bytes], pace).expect("writes"));
        assert_eq!(written, [5, 3, 20, 8]);
        assert_eq!(writer.file.steps, [28]);
    }

    #[test]
    fn a_step_follows_the_quickest_sync_and_is_bounded() {
        let mut writer = PacedWriter::new(Syncs::default(), 32 << 10);
        let steps_kib = [5000, 8, 30, 1].map(|sync_ms| {
            writer.note_sync(Duration::from_millis(sync_ms));
            writer.step_bytes(Pace::Shared) >> 10
        });
        assert_eq!(steps_kib, [2048, 1024, 1024, 32]);
    }
}
