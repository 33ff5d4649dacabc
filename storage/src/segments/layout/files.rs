//! [`Files`] names the log's files, and keeps those of the sealed segments open between reads.

use super::disk::{Disk, DiskFile};
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// The most files of sealed segments that are kept open. The transport leaves up to 512 descriptors unused by client
/// sockets, and fjall keeps up to 128 of those open for its own files.
///
/// The cache is not divided between workspaces, because a segment holds the records of all of them, and a miss only
/// means opening the file again.
const OPEN_FILES_MAX: usize = 128;

/// The log's file paths, and an LRU cache of open files.
pub(crate) struct Files {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) folder: PathBuf,
    open: Mutex<FileCache>,
}

#[derive(Default)]
struct FileCache {
    /// Each open file, with the value of `clock` at its last use.
    files: HashMap<PathBuf, (Arc<dyn DiskFile>, u64)>,
    /// A counter that orders the uses.
    clock: u64,
    /// How often [`Files::close`] has been called.
    closes: u64,
}

impl Files {
    pub(crate) fn new(disk: Arc<dyn Disk>, folder: &Path) -> Self {
        Self {
            disk,
            folder: folder.into(),
            open: Mutex::default(),
        }
    }

    pub(crate) fn segment_path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{number:016x}.seg"))
    }

    pub(crate) fn index_path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{number:016x}.idx"))
    }

    /// Opens a file through the cache.
    pub(crate) fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.clock += 1;
        let clock = open.clock;
        if let Some((file, used)) = open.files.get_mut(path) {
            *used = clock;
            return Ok(file.clone());
        }

        // All readers share the cache's lock, so it is released while files are opened and closed.
        let closes = open.closes;
        drop(open);
        let file = self.disk.open(path)?;
        let mut evicted = Vec::new();

        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if open.closes != closes {
            // The file may have been replaced or removed meanwhile, so this handle is not cached.
            return Ok(file);
        }
        if open.files.len() >= OPEN_FILES_MAX {
            // Evict half at once, so that the search for the oldest is rare.
            let mut uses: Vec<u64> = open.files.values().map(|(_, used)| *used).collect();
            uses.sort_unstable();
            let keep_from = uses[uses.len() / 2];
            evicted.extend(open.files.extract_if(|_, (_, used)| *used < keep_from));
        }
        open.files.insert(path.into(), (file.clone(), clock));
        Ok(file)
    }

    /// Evicts a file from the cache, so that its next use reopens it.
    pub(crate) fn close(&self, path: &Path) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.closes += 1;
        open.files.remove(path);
    }

    /// Removes a segment's index and data files. A failure is only logged.
    pub(crate) fn remove(&self, number: u64) {
        for path in [self.index_path(number), self.segment_path(number)] {
            self.close(&path);
            if let Err(error) = self.disk.remove(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, file = %path.display(), "a segment that is not needed any more could not be removed");
            }
        }
    }
}
