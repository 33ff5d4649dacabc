//! The log's file system interface. Tests substitute a disk that fails, fills up and loses unsynced writes.
//!
//! The real one uses blocking `pwrite` and `fdatasync`. A commit, which may hold many batches, has one sync.

use crate::anchor::{Anchor, MOVED};
use drover_common::folder;
use drover_common::pace::Durable;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::num::NonZero;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A file system.
pub(crate) trait Disk: Send + Sync {
    /// Creates an empty file, replacing any of that name. It is durable after [`DiskFile::sync`] and
    /// [`Disk::sync_folder`].
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens an existing file, for writing too unless the disk is read-only.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Lists a folder's entries.
    fn list(&self, folder: &Path) -> io::Result<Vec<PathBuf>>;
    /// Makes a folder's entries durable.
    fn sync_folder(&self, folder: &Path) -> io::Result<()>;
    /// Free bytes on the folder's file system, if known.
    fn free_bytes(&self, folder: &Path) -> Option<u64>;
    /// Whether the path of the log still names the folder that was opened.
    fn is_in_place(&self) -> bool {
        true
    }
}

/// An open file.
pub(crate) trait DiskFile: Send + Sync {
    /// Fills the whole buffer from offset `at`.
    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()>;
    /// Starts to bring `bytes` from offset `at` into the page cache, without waiting for the disk.
    fn will_read(&self, at: u64, bytes: u64);
    /// Writes all bytes at offset `at`.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Makes the file's data and length durable.
    fn sync(&self) -> io::Result<()>;
    /// The file's length in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Truncates the file.
    fn set_length(&self, bytes: u64) -> io::Result<()>;
    /// Extends the file with zeros to a length of `bytes`, and preallocates the space.
    fn reserve(&self, bytes: u64) -> io::Result<()>;
    /// Opens the file again, for writes that bypass the page cache. Their offset, length and memory must be aligned.
    fn direct(&self) -> io::Result<Arc<dyn DiskFile>>;
    /// Whether the file is known to have no name left, not even a hard link.
    fn is_unlinked(&self) -> bool {
        false
    }
}

/// The real file system.
pub(crate) enum System {
    Plain,
    /// Opens files only for reading.
    ReadOnly,
    /// Refuses to open or change files as long as the folder is not at its original path, since that path may now name
    /// another store.
    Anchored(Anchor),
}

impl System {
    fn check(&self) -> io::Result<()> {
        if !self.is_in_place() {
            return Err(io::Error::new(io::ErrorKind::StaleNetworkFileHandle, MOVED));
        }
        Ok(())
    }
}

impl Disk for System {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check()?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)?;
        Ok(Arc::new(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.check()?;
        let is_writable = !matches!(self, Self::ReadOnly);
        match OpenOptions::new().read(true).write(is_writable).open(path) {
            // A file system that has become read-only can still serve reads.
            Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                Ok(Arc::new(File::open(path)?))
            }
            opened => Ok(Arc::new(opened?)),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check()?;
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check()?;
        fs::remove_file(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn sync_folder(&self, folder: &Path) -> io::Result<()> {
        self.check()?;
        folder::sync(folder)
    }

    fn is_in_place(&self) -> bool {
        !matches!(self, Self::Anchored(anchor) if !anchor.is_in_place())
    }

    fn free_bytes(&self, folder: &Path) -> Option<u64> {
        Some(folder::Space::of(folder)?.free_bytes)
    }
}

impl DiskFile for File {
    fn read_at(&self, bytes: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(bytes, at)
    }

    fn will_read(&self, at: u64, bytes: u64) {
        // The result is ignored, since this is only advice. The later read reports any failure itself.
        let _ = rustix::fs::fadvise(self, at, NonZero::new(bytes), rustix::fs::Advice::WillNeed);
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.write_all_at(bytes, at)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_length(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }

    fn is_unlinked(&self) -> bool {
        self.metadata().is_ok_and(|file| file.nlink() == 0)
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        match rustix::fs::fallocate(self, rustix::fs::FallocateFlags::empty(), 0, bytes.max(1)) {
            // Without `fallocate`, blocks are allocated as they are written.
            Err(e) if e == rustix::io::Errno::OPNOTSUPP => {}
            done => done?,
        }

        if bytes > self.metadata()?.len() {
            self.set_len(bytes)?;
        }
        Ok(())
    }

    fn direct(&self) -> io::Result<Arc<dyn DiskFile>> {
        // The file is reopened through its descriptor, because its path may name another file by now.
        let file = OpenOptions::new()
            .write(true)
            .custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed())
            .open(format!("/proc/self/fd/{}", self.as_raw_fd()))?;
        Ok(Arc::new(file))
    }
}

/// Writes a file piece by piece, for a [`PacedWriter`](drover_common::pace::PacedWriter).
pub(crate) struct Appender {
    file: Arc<dyn DiskFile>,
    at: u64,
}

impl Appender {
    /// An appender whose first byte goes to the offset `at`.
    pub(crate) fn new(file: Arc<dyn DiskFile>, at: u64) -> Self {
        Self { file, at }
    }
}

impl io::Write for Appender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Durable for Appender {
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}
