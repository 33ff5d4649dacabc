//! Writes an archive to the disk of a running relay's store. If the kernel wrote it back in bulk, every commit would wait
//! behind hundreds of megabytes. So it is synced in small steps, and a commit waits for one of those.

use std::fs::File;
use std::io::{self, Write};
use std::time::{Duration, Instant};

/// The size of a step for each millisecond that a sync takes, and the smallest size. With steps of a fixed size, an
/// export would take far too long on a disk with slow syncs.
const STEP_BYTES_PER_MS: usize = 128 << 10;
/// A sync that takes longer than a hard disk's has waited for other work, and does not enlarge the steps further.
const SYNC_MAX: Duration = Duration::from_millis(16);

/// A writer that syncs its file after each step.
pub(super) struct SyncedSteps<'a, W> {
    writer: W,
    file: &'a File,
    /// The bytes that may be written before the next sync.
    room_bytes: usize,
    quickest_sync: Duration,
}

impl<'a, W> SyncedSteps<'a, W> {
    /// Wraps a `writer` that writes to `file` without buffering.
    pub(super) fn new(writer: W, file: &'a File) -> Self {
        Self {
            writer,
            file,
            room_bytes: STEP_BYTES_PER_MS,
            quickest_sync: SYNC_MAX,
        }
    }

    fn begin_step(&mut self, last_sync: Duration) {
        // Only the quickest sync counts, or large steps and slow syncs would drive each other up.
        self.quickest_sync = self.quickest_sync.min(last_sync);
        self.room_bytes = STEP_BYTES_PER_MS * self.quickest_sync.as_millis().max(1) as usize;
    }
}

impl<W: Write> Write for SyncedSteps<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.room_bytes == 0 {
            let began = Instant::now();
            self.file.sync_data()?;
            self.begin_step(began.elapsed());
        }

        let written = self.writer.write(&bytes[..bytes.len().min(self.room_bytes)])?;
        self.room_bytes -= written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_follows_the_quickest_sync_and_is_bounded() {
        let file = tempfile::tempfile().unwrap();
        let mut steps = SyncedSteps::new(io::sink(), &file);
        let written_kib = [5000, 8, 30, 0].map(|sync_ms| {
            steps.begin_step(Duration::from_millis(sync_ms));
            steps.write(&vec![0; 4 << 20]).unwrap() >> 10
        });
        assert_eq!(written_kib, [2048, 1024, 1024, 128]);
    }
}
