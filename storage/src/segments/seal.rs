//! Seals one segment that its writer has ended. Segments of different writers may be sealed at the same time.

use super::index::{self, MemoryIndex, SegmentVersion, Summary};
use super::manifest::{Change, State};
use super::view::{HotSegment, Sealed};
use super::{Core, dead, direct};
use crate::StoreError;
use std::cell::Cell;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::time::Instant;

/// An index encoding buffer larger than this is freed after use.
const INDEX_BYTES_KEPT: usize = 32 << 20;

/// Truncates a full segment, writes its index file, and lists it in the manifest and the catalog. Returns its in-memory
/// index, for reuse. `pause` is called after each step, with the time at which that began.
pub(super) fn seal(
    core: &Core,
    segment: Arc<HotSegment>,
    buffer: &mut Vec<u8>,
    pause: &dyn Fn(Instant),
) -> Result<Arc<MemoryIndex>, StoreError> {
    let number = segment.number;
    let io = |error: std::io::Error| {
        tracing::error!(%error, number, "sealing a segment failed");
        StoreError::Unknown
    };
    let (version, file, memory_index) = {
        let hot = segment.read();
        (hot.of, hot.file.clone(), hot.held.clone())
    };
    if core.health.has_failed() {
        return Err(StoreError::NotCommitted);
    }

    file.set_length(version.length).map_err(io)?;
    // A failed sync is fatal: a retry could succeed although the data was lost.
    if let Err(error) = file.sync() {
        core.health.fail();
        return Err(io(error));
    }

    let path = core.files.index_path(number);
    write_index(core, &path, &memory_index, &version, buffer, pause).map_err(io)?;
    let index = core.files.disk.open(&path).map_err(io)?;
    let summary = Summary::read(&*index, &version)
        .map_err(io)?
        .ok_or(StoreError::Damaged)?;
    let table = summary.table(&*index)?;
    list(core, &segment, &version, summary.last_lsn)?;

    let mut sealed = Sealed::new(version, summary, &table, core.files.clone());
    // Reads and snapshots may still hold this handle, and `release` must not shrink the file while they do.
    sealed.hot_file = Some(Arc::downgrade(&file));
    let sealed = Arc::new(sealed);
    let began = Cell::new(Instant::now());
    core.reader.catalog.add(&sealed, &table, &|| {
        pause(began.get());
        began.set(Instant::now());
    });
    dead::count_at_sealing(&core.reader, &sealed, &memory_index);

    let mut view = core.view.write();
    view.switch(&[number], [sealed]);
    core.compactor.was_sealed(table.records.len());
    Ok(memory_index)
}

/// Lists a segment as sealed in the manifest. Recovery does not read sealed segments, so the usages that its commits have
/// set are saved there too.
fn list(
    core: &Core,
    segment: &HotSegment,
    version: &SegmentVersion,
    last_lsn: u64,
) -> Result<(), StoreError> {
    let _listing = core.listing.lock().unwrap_or_else(PoisonError::into_inner);
    let saved = segment.read().usage.clone();

    // Another writer's segment may have earlier usages of these realms, which would hide and later replace the saved
    // ones. They are dropped first, because a commit that fails may have taken effect.
    let mut others = core.view.read().hot.clone();
    others.retain(|other| other.writer != segment.writer);
    for other in others {
        let usages = &mut other.write().usage;
        usages.retain(|realm, usage| saved.get(realm).is_none_or(|saved| saved.lsn < usage.lsn));
    }

    let mut change = Change::default();
    for (realm, usage) in &saved {
        change.usage(realm, usage.lsn, usage.bytes);
    }
    let state = State::Sealed {
        writer: segment.writer as u64,
        salt: version.salt,
        length: version.length,
        last_lsn,
    };
    change.set(segment.number, state);

    // Recovery needs the writer's last commit number even after a compaction has removed this segment's entry.
    let has_commits = last_lsn > 0;
    if has_commits {
        change.wrote(segment.writer as u32, segment.number, last_lsn);
    }
    change.commit(&*core.control)
}

/// Encodes a segment's index and writes it to `path`, in synced pieces with pauses between them.
fn write_index(
    core: &Core,
    path: &Path,
    held: &MemoryIndex,
    of: &SegmentVersion,
    bytes: &mut Vec<u8>,
    pause: &dyn Fn(Instant),
) -> std::io::Result<()> {
    index::encode_into(bytes, held, of, pause);

    index::write_with(&*core.files.disk, path, |file| {
        let mut descriptor = None;
        for (n, piece) in direct::align(bytes).chunks(index::SYNC_BYTES).enumerate() {
            let began = Instant::now();
            let at = (n * index::SYNC_BYTES) as u64;
            core.bypass.write_at(file, &mut descriptor, piece, at)?;
            file.sync()?;
            pause(began);
        }
        Ok(())
    })?;

    if bytes.capacity() > INDEX_BYTES_KEPT {
        *bytes = Vec::new();
    }
    Ok(())
}
