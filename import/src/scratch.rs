//! Scratch files that do not hold up the syncs of a relay on the same disk.

use drover_storage::internal::pace::{Pace, PacedFile};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// The bytes that a gentle file frees with one sync.
const FREED_BYTES: u64 = 1 << 20;
/// A gentle file leaves the disk to others half of the time.
const PACE: Pace = Pace::pausing(1);

/// A file whose content is lost when this is dropped.
///
/// Other syncs wait while the kernel writes back a large file, or frees its blocks. A *gentle* one does both in small steps,
/// and pauses as long as each has taken.
pub struct Scratch {
    paced: PacedFile,
    is_gentle: bool,
}

impl Scratch {
    /// The bytes that a gentle file writes with one sync. Syncing this much takes hardly longer than a small commit does.
    pub const SYNCED_BYTES: usize = 32 << 10;

    /// An unnamed file in this folder.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn new(folder: &Path, is_gentle: bool) -> io::Result<Self> {
        Ok(Self::of(tempfile::tempfile_in(folder)?, is_gentle))
    }

    /// Takes a file that is open for writing.
    pub fn of(file: File, is_gentle: bool) -> Self {
        Self {
            paced: PacedFile::new(file),
            is_gentle,
        }
    }

    /// The file, for reading.
    pub fn file(&self) -> &File {
        &self.paced.file
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_gentle {
            self.paced.write(bytes, Self::SYNCED_BYTES, PACE)
        } else {
            self.paced.file.write(bytes)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let mut bytes = self.file().metadata().map_or(0, |meta| meta.len());
        while self.is_gentle && bytes > FREED_BYTES {
            bytes -= FREED_BYTES;
            let free = || self.file().set_len(bytes).and_then(|()| self.file().sync_data());
            self.is_gentle = PACE.step(free).is_ok();
        }
    }
}
