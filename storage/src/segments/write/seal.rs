//! Seals one segment that its writer has ended. Segments of different writers may be sealed at the same time.

use super::Writing;
use crate::StoreError;
use crate::segments::layout::alignment;
use crate::segments::layout::direct::{Bypass, Descriptor};
use crate::segments::layout::disk::DiskFile;
use crate::segments::layout::format::Entry;
use crate::segments::layout::index::{self, MemoryIndex, SegmentVersion, Summary};
use crate::segments::layout::manifest::{Change, State};
use crate::segments::read::locate::within;
use crate::segments::read::reader::Reader;
use crate::segments::read::view::{HotSegment, Sealed};
use drover_common::pace::{Durable, PacedWriter, Pacer};
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError};

/// The bytes of an index file that are written between two syncs.
const STEP_BYTES: usize = 1 << 20;
/// An index encoding buffer larger than this is freed after use.
const INDEX_BYTES_KEPT: usize = 32 << 20;

/// Truncates a full segment, writes its index file, and lists it in the manifest and the catalog. Returns its in-memory
/// index, for reuse.
pub(crate) fn seal(
    writing: &Writing,
    segment: Arc<HotSegment>,
    buffer: &mut Vec<u8>,
    pacer: &Pacer<'_>,
) -> Result<Arc<MemoryIndex>, StoreError> {
    let number = segment.number;
    let io = |error: io::Error| {
        tracing::error!(%error, number, "sealing a segment failed");
        StoreError::Unknown
    };
    let (version, file, memory_index) = {
        let hot = segment.read();
        (hot.of, hot.file.clone(), hot.held.clone())
    };
    if writing.health.has_failed() {
        return Err(StoreError::NotCommitted);
    }

    file.set_length(version.length).map_err(io)?;
    // A failed sync is fatal: a retry could succeed although the data was lost.
    if let Err(error) = file.sync() {
        writing.health.fail();
        return Err(io(error));
    }

    let path = writing.core.files.index_path(number);
    write_index(writing, &path, &memory_index, &version, buffer, pacer).map_err(io)?;
    let index = writing.core.files.disk.open(&path).map_err(io)?;
    let summary = Summary::read(&*index, &version)
        .map_err(io)?
        .ok_or(StoreError::Damaged)?;
    let table = summary.table(&*index)?;
    list(writing, &segment, &version, summary.last_lsn)?;

    let mut sealed = Sealed::new(version, summary, &table, writing.core.files.clone());
    // Reads and snapshots may still hold this handle, and `release` must not shrink the file while they do.
    sealed.hot_file = Some(Arc::downgrade(&file));
    let sealed = Arc::new(sealed);
    writing
        .core
        .reader
        .catalog
        .add(&sealed, &table, &|| pacer.pause());
    count_dead(&writing.core.reader, &sealed, &memory_index);

    let mut view = writing.core.view.write();
    view.switch(&[number], [sealed]);
    writing.core.agenda.was_sealed(table.records.len());
    Ok(memory_index)
}

/// Counts the records of a segment that were deleted before it was sealed, from its index in memory. The segment must be
/// in the catalog already, so that the compactor finds it for any later deletion.
fn count_dead(reader: &Reader, segment: &Sealed, index: &MemoryIndex) {
    for (stream, entries) in &index.streams {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            continue;
        };
        let deleted = reader.with_stream(*stream, |found| found.deleted_from(first.seq));
        let measure = |ranges: &[(u64, u64)]| {
            let dead = ranges.iter().flat_map(|range| within(entries, *range));
            Ok::<_, Infallible>(dead.map(Entry::weight).sum())
        };
        let Ok(()) = segment.count_dead(*stream, &deleted, (first.seq, last.seq), measure);
    }
}

/// Lists a segment as sealed in the manifest. Recovery does not read sealed segments, so the usages that its commits have
/// set are saved there too.
fn list(
    writing: &Writing,
    segment: &HotSegment,
    version: &SegmentVersion,
    last_lsn: u64,
) -> Result<(), StoreError> {
    let _listing = writing.listing.lock().unwrap_or_else(PoisonError::into_inner);
    let saved = segment.read().usage.clone();

    // Another writer's segment may have earlier usages of these realms, which would hide and later replace the saved
    // ones. They are dropped first, because a commit that fails may have taken effect.
    let mut others = writing.core.view.read().hot.clone();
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
    change.commit(&*writing.core.control)
}

/// Encodes a segment's index and writes it to `path`, in synced pieces with pauses between them.
fn write_index(
    writing: &Writing,
    path: &Path,
    held: &MemoryIndex,
    of: &SegmentVersion,
    bytes: &mut Vec<u8>,
    pacer: &Pacer<'_>,
) -> io::Result<()> {
    index::encode_into(bytes, held, of, &|| pacer.tick());

    index::write_with(&*writing.core.files.disk, path, |file| {
        let file = IndexFile {
            file,
            bypass: &writing.bypass,
            direct: None,
            at: 0,
        };
        pacer.write_all(&mut PacedWriter::new(file, STEP_BYTES), alignment::align(bytes))
    })?;

    if bytes.capacity() > INDEX_BYTES_KEPT {
        *bytes = Vec::new();
    }
    Ok(())
}

/// A new index file. During a flood it bypasses the page cache, as its segment has.
struct IndexFile<'a> {
    file: Arc<dyn DiskFile>,
    bypass: &'a Bypass,
    direct: Descriptor,
    at: u64,
}

impl io::Write for IndexFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bypass
            .write_at(&*self.file, &mut self.direct, bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Durable for IndexFile<'_> {
    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}
