//! Checks of free disk space. An import checks that its data fits before it changes anything, and archives are kept
//! from using up the *reserve*: the free space below which the embedded store refuses writes.

use crate::config::{Config, Storage};
use crate::failure::Failure;
use drover_common::folder::Space;
use drover_common::pace::Durable;
use drover_storage::embedded::Embedded;
use drover_storage::space::{Gauge, Purpose};
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// How much disk space a command leaves free on top of the embedded store's reserve, so that a running relay can go on
/// writing.
const MARGIN_BYTES: u64 = 16 << 20;

/// Writes to a file, but not so much that the embedded store on the same disk would refuse writes.
pub(super) struct ReserveKeepingWriter<'a> {
    file: &'a File,
    /// The store's folder, if it is on the same disk as the file.
    store: Option<PathBuf>,
}

impl<'a> ReserveKeepingWriter<'a> {
    /// Creates a writer that leaves enough disk space free for the embedded store of the relay with the settings
    /// `relay`. With `None`, it writes until the disk is full.
    pub(super) fn new(file: &'a File, relay: Option<&Config>) -> Self {
        let device = file.metadata().ok().map(|meta| meta.dev());
        let store = relay.and_then(Config::store_dir);
        let store = store.filter(|folder| folder.metadata().is_ok_and(|meta| Some(meta.dev()) == device));
        Self { file, store }
    }

    /// Whether the file is on the disk of the relay's store.
    pub(super) fn shares_disk(&self) -> bool {
        self.store.is_some()
    }

    /// How many bytes of the file's disk this writer leaves free.
    pub(super) fn kept_bytes(&self) -> u64 {
        if self.shares_disk() {
            Embedded::RESERVE_BYTES + MARGIN_BYTES
        } else {
            0
        }
    }

    /// Fails unless this many bytes may still be written.
    pub(super) fn check_room(&self, bytes: u64) -> io::Result<()> {
        let gauge = self.store.as_deref().map(Gauge::of);
        if gauge.is_none_or(|gauge| gauge.allows(Purpose::Records, bytes.saturating_add(MARGIN_BYTES))) {
            return Ok(());
        }
        Err(io::Error::new(
            ErrorKind::StorageFull,
            "no space is left on the relay's disk, apart from its reserve",
        ))
    }
}

impl Write for ReserveKeepingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_room(bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Durable for ReserveKeepingWriter<'_> {
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
}

/// Fails unless the local disks have room for an import of this size. The old embedded store stays until the new one is
/// complete, so its space does not count as free. A database and a bucket do not report their free space, and are not
/// checked.
pub(super) fn check_stores(config: &Config, store_bytes: u64, object_bytes: u64) -> Result<(), Failure> {
    let store = config.store_dir();
    let storage = config.storage();

    let mut needs = Vec::new();
    if let Some(folder) = &store {
        needs.push((folder.as_path(), store_bytes + Embedded::RESERVE_BYTES));
    }
    if let Storage::Folder(folder) = &storage {
        needs.push((folder.as_path(), object_bytes));
    }
    check(&needs)
}

/// The bytes that an import writes to a folder, and the volume that they go to.
struct Demand<'a> {
    folder: &'a Path,
    bytes: u64,
    device: u64,
    free_bytes: u64,
}

impl<'a> Demand<'a> {
    /// Returns `None` if the volume does not report its free space.
    fn new(folder: &'a Path, bytes: u64) -> Option<Self> {
        // The folder need not exist yet.
        let (existing, meta) = folder.ancestors().find_map(|it| {
            let it = if it == Path::new("") { Path::new(".") } else { it };
            Some((it, it.metadata().ok()?))
        })?;
        Some(Self {
            folder,
            bytes,
            device: meta.dev(),
            free_bytes: Space::of(existing)?.free_bytes,
        })
    }
}

/// Fails unless each folder's volume has enough free space. The needs of folders on one volume add up. A file system that
/// does not report its free space passes.
fn check(needs: &[(&Path, u64)]) -> Result<(), Failure> {
    let demands: Vec<_> = needs
        .iter()
        .filter_map(|&(folder, bytes)| Demand::new(folder, bytes))
        .collect();

    for demand in &demands {
        let on_same_volume = demands.iter().filter(|other| other.device == demand.device);
        let needed: u64 = on_same_volume.map(|other| other.bytes).sum();
        let free = demand.free_bytes;
        if needed > free {
            return Err(Failure::unavailable(format!(
                "too little free space for {}: the import needs {} MiB on its disk, and {} MiB are free. Nothing was changed",
                demand.folder.display(),
                needed.div_ceil(1 << 20),
                free >> 20
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_on_one_volume_share_its_room() {
        let folder = tempfile::tempdir().unwrap();
        let most = Space::of(folder.path()).unwrap().free_bytes / 3 * 2;
        let [store, blobs] = ["store", "missing/blobs"].map(|name| folder.path().join(name));
        assert!(check(&[(&store, most)]).is_ok());
        let refused = check(&[(&store, most), (&blobs, most)]).unwrap_err();
        assert!(refused.message.contains("too little free space"), "{refused}");
    }
}
