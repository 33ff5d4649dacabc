//! Pacing of background work that blocks its thread, such as a compaction, a snapshot, an import or a removal.
//!
//! The work runs in small steps, and each is followed by a pause in proportion to its length. So the work takes a fixed
//! share of a core or a disk however fast that is, and a client's commit waits for one step at most.

use std::fs::File;
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

/// The rule for how long background work pauses after each step: in proportion to the time that the step took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    factor: u32,
    pause_max: Duration,
}

impl Pace {
    /// Never pauses.
    pub const FULL_SPEED: Self = Self::pausing(0);

    /// Pauses `factor` times as long as the step took.
    pub const fn pausing(factor: u32) -> Self {
        Self {
            factor,
            pause_max: Duration::MAX,
        }
    }

    /// Caps the pause, which otherwise grows with the step's duration. A step that took long was probably blocked
    /// rather than busy, and needs no long pause.
    pub const fn at_most_ms(self, pause_ms: u64) -> Self {
        Self {
            pause_max: Duration::from_millis(pause_ms),
            ..self
        }
    }

    /// Whether this pace has any pauses.
    pub fn pauses(self) -> bool {
        self.factor > 0
    }

    pub(crate) fn pause(self, step: Duration) -> Duration {
        step.saturating_mul(self.factor).min(self.pause_max)
    }

    /// Sleeps in proportion to `step`, the time that the last step took.
    pub fn pause_after(self, step: Duration) {
        std::thread::sleep(self.pause(step));
    }

    /// Runs a step. If it succeeds, sleeps in proportion to the time that it took, to leave room for other work.
    pub fn step<T, E>(self, step: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
        let began = Instant::now();
        let output = step()?;
        self.pause_after(began.elapsed());
        Ok(output)
    }
}

/// A file that is synced in small steps as it is written. If the kernel wrote a large file to the disk all at once, the
/// syncs of other files would have to wait for it.
pub struct PacedFile {
    /// The file.
    pub file: File,
    unsynced_bytes: usize,
}

impl PacedFile {
    /// Takes a file that is open for writing.
    pub fn new(file: File) -> Self {
        Self {
            file,
            unsynced_bytes: 0,
        }
    }

    /// As [`io::Write::write`], but syncs whenever `step_bytes` have been written. `pace` sets the pause after a sync.
    pub fn write(&mut self, bytes: &[u8], step_bytes: usize, pace: Pace) -> io::Result<usize> {
        if self.unsynced_bytes >= step_bytes {
            pace.step(|| self.file.sync_data())?;
            self.unsynced_bytes = 0;
        }
        let step = &bytes[..bytes.len().min(step_bytes - self.unsynced_bytes)];
        let written = self.file.write(step)?;
        self.unsynced_bytes += written;
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_grows_with_its_step_up_to_the_limit() {
        let pause_ms = |pace: Pace, step_ms| pace.pause(Duration::from_millis(step_ms)).as_millis();
        let limited = Pace::pausing(3).at_most_ms(50);
        assert_eq!([10, 20].map(|step| pause_ms(limited, step)), [30, 50]);
        assert_eq!(pause_ms(Pace::pausing(2), 60_000), 120_000);
        assert_eq!(pause_ms(Pace::FULL_SPEED, 60_000), 0);
    }

    #[test]
    fn a_write_ends_with_its_step_even_if_the_steps_become_smaller() {
        let mut file = PacedFile::new(tempfile::tempfile().expect("a file"));
        let mut write = |bytes, step_bytes| {
            file.write(&[0; 9][..bytes], step_bytes, Pace::FULL_SPEED)
                .expect("a file")
        };
        assert_eq!([write(5, 8), write(5, 8), write(5, 8), write(9, 2)], [5, 3, 5, 2]);
    }
}
