//! Scratch files that do not hold up the syncs of a relay on the same disk.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

/// What a gentle file frees with one sync.
const FREED_BYTES: u64 = 1 << 20;

/// A file whose content is lost when this is dropped.
///
/// Other syncs wait while the kernel writes back a large file, or frees its blocks. A *gentle* one does both in small steps,
/// and pauses as long as each has taken.
pub struct Scratch {
    file: File,
    is_gentle: bool,
    unsynced_bytes: usize,
}

impl Scratch {
    /// What a gentle file writes with one sync. Syncing this much takes hardly longer than a small commit does.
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
            file,
            is_gentle,
            unsynced_bytes: 0,
        }
    }

    /// The file, for reading.
    pub fn file(&self) -> &File {
        &self.file
    }

    fn sync_and_pause(&self, began: Instant) -> io::Result<()> {
        self.file.sync_data()?;
        std::thread::sleep(began.elapsed());
        Ok(())
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_gentle {
            return self.file.write(bytes);
        }
        if self.unsynced_bytes == Self::SYNCED_BYTES {
            self.sync_and_pause(Instant::now())?;
            self.unsynced_bytes = 0;
        }
        let step = &bytes[..bytes.len().min(Self::SYNCED_BYTES - self.unsynced_bytes)];
        let written = self.file.write(step)?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let mut bytes = self.file.metadata().map_or(0, |meta| meta.len());
        while self.is_gentle && bytes > FREED_BYTES {
            bytes -= FREED_BYTES;
            let began = Instant::now();
            let freed = self.file.set_len(bytes);
            self.is_gentle = freed.and_then(|()| self.sync_and_pause(began)).is_ok();
        }
    }
}
