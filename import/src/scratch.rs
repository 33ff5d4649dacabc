//! Scratch files that do not hold up the syncs of a relay on the same disk.

use drover_common::pace::{Pace, PacedWriter};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

/// When a gentle [`Scratch`] file (one that must not delay a relay on the same disk) is dropped, it is truncated in
/// steps of this many bytes, with a sync after each.
const FREED_BYTES: u64 = 1 << 20;

/// A file whose content is lost when this is dropped.
///
/// While the kernel writes back a large file, or frees its blocks, the syncs of other files on the disk have to wait. A
/// *gentle* scratch file therefore does both in small steps, and pauses after each step.
pub struct Scratch {
    paced: PacedWriter<File>,
    is_gentle: bool,
}

impl Scratch {
    /// How many bytes are written between two syncs if the file is gentle, that is, must not delay a relay on the same
    /// disk. Syncing this much takes hardly longer than a small commit does.
    pub const SYNCED_BYTES: usize = 32 << 10;

    /// An unnamed file in this folder.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn new(folder: &Path, is_gentle: bool) -> io::Result<Self> {
        Ok(Self::of(tempfile::tempfile_in(folder)?, is_gentle))
    }

    /// Wraps a file that is open for writing. If `is_gentle`, it is written and freed in small steps with pauses, so as
    /// not to delay a relay on the same disk.
    pub fn of(file: File, is_gentle: bool) -> Self {
        Self {
            paced: PacedWriter::new(file, Self::SYNCED_BYTES),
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
            self.paced.write(bytes, Pace::Shared)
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
            self.is_gentle = Pace::Shared.step(free).is_ok();
        }
    }
}
