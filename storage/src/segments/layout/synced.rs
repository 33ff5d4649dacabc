//! The log's `SYNCED` file: the number of each writer's last synced commit. It lets recovery detect acknowledged commits
//! that are missing from the segments.
//!
//! It is written after each sync and before the acknowledgements, without a sync of its own, so it is exact after a
//! killed process. After a power cut it may be behind, never ahead, which only weakens the check. A clean close syncs it.

use super::disk::{Disk, DiskFile};
use crate::report::OpenError;
use drover_common::process::pools::WRITERS_MAX;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const NAME: &str = "SYNCED";
const ENTRY_BYTES: usize = 16;
const BYTES: usize = WRITERS_MAX * ENTRY_BYTES;

/// The log's open `SYNCED` file, which records the number of each writer's last durable commit.
pub(crate) struct Synced {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    store: [u8; 16],
    /// Whether the file is empty. An operator may replace it with an empty file, to skip the check for lost commits.
    is_empty: bool,
}

fn encode(lsn: u64, writer: usize, store: &[u8; 16]) -> [u8; ENTRY_BYTES] {
    let mut bytes = [0; ENTRY_BYTES];
    bytes[..8].copy_from_slice(&lsn.to_le_bytes());
    bytes[8..12].copy_from_slice(&(writer as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(store), &bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

impl Synced {
    pub(crate) fn path(folder: &Path) -> PathBuf {
        folder.join(NAME)
    }

    /// Creates the file for a new log.
    pub(crate) fn create(disk: &dyn Disk, folder: &Path, store: &[u8; 16]) -> io::Result<()> {
        let file = disk.create(&Self::path(folder))?;
        let entries: Vec<u8> = (0..WRITERS_MAX)
            .flat_map(|writer| encode(0, writer, store))
            .collect();
        file.write_at(&entries, 0)?;
        file.sync()
    }

    /// Opens the file and returns each writer's commit number. Changes nothing.
    pub(crate) fn open(
        disk: &dyn Disk,
        folder: &Path,
        store: &[u8; 16],
    ) -> Result<(Self, Vec<u64>), OpenError> {
        let path = Self::path(folder);
        let unusable = |what: &str| OpenError::Unusable {
            file: path.clone(),
            reason: format!(
                "{what}, so it can't be told whether the log lost anything. Restore the folder from a backup. If there \
                 is none: `drover repair` makes a new store of what there is, and gives no number twice. An empty file in \
                 its place starts the store without this check"
            ),
        };

        let file = match disk.open(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(unusable("this file is missing")),
            opened => opened,
        };
        let io = |error| OpenError::Io {
            file: path.clone(),
            error,
        };
        let file = file.map_err(io)?;
        let length = file.length().map_err(io)?;
        let synced = Self {
            file,
            path: path.clone(),
            store: *store,
            is_empty: length == 0,
        };
        if synced.is_empty {
            return Ok((synced, vec![0; WRITERS_MAX]));
        }

        let mut bytes = [0; BYTES];
        if length != BYTES as u64 {
            return Err(unusable("this file is damaged"));
        }
        synced.file.read_at(&mut bytes, 0).map_err(io)?;

        let mut numbers = Vec::with_capacity(WRITERS_MAX);
        for (writer, entry) in bytes.as_chunks::<ENTRY_BYTES>().0.iter().enumerate() {
            let lsn = u64::from_le_bytes(entry[..8].try_into().unwrap_or_default());
            // Encoding the number again verifies the entry's checksum.
            if *entry != encode(lsn, writer, store) {
                return Err(unusable("this file is damaged"));
            }
            numbers.push(lsn);
        }
        Ok((synced, numbers))
    }

    /// Initialises the entries if the file is empty. Call before the first commit.
    pub(crate) fn begin(&self) -> Result<(), OpenError> {
        if self.is_empty {
            tracing::warn!("the log's SYNCED is empty: this start does not check for lost commits");
            let begun = (0..WRITERS_MAX).try_for_each(|writer| self.advance(writer, 0));
            begun.map_err(|error| OpenError::Io {
                file: self.path.clone(),
                error,
            })?;
        }
        Ok(())
    }

    /// Records that a commit is durable.
    pub(crate) fn advance(&self, writer: usize, lsn: u64) -> io::Result<()> {
        self.file
            .write_at(&encode(lsn, writer, &self.store), (writer * ENTRY_BYTES) as u64)
    }

    /// Makes the recorded numbers durable.
    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Syncs the file at a clean close.
    pub(crate) fn close(&self) {
        if let Err(error) = self.sync() {
            tracing::warn!(%error, "syncing SYNCED failed");
        }
    }
}
