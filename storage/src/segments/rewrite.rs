//! Writes segments for an import or a compaction. They are valid only once the manifest lists them; leftovers of a crash
//! are removed.

use super::disk::{DiskFile, write_paced};
use super::format::{Encoder, SEGMENT_HEAD, SegmentHead, SegmentKind};
use super::index::{self, MemoryIndex, SegmentVersion, Summary};
use super::manifest::{REWRITTEN, State};
use super::ranges::Ranges;
use super::view::{Files, Sealed};
use crate::segments::Batch;
use crate::stream::{Append, Stream};
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// The target size of a commit in a rewritten segment. It only serves to bound the memory used.
const COMMIT_BYTES: usize = 2 << 20;

/// The bytes that a throttled rewrite writes between two syncs. The amount is small, because the writer threads' syncs
/// wait behind each of these.
const PIECE_BYTES: usize = 64 << 10;

/// Builds segments from records, in the order given.
pub(super) struct Rewriter<'a> {
    files: &'a Arc<Files>,
    store: [u8; 16],
    segment_bytes: u64,
    /// Allocators of segment numbers and commit numbers.
    next_number: &'a dyn Fn() -> u64,
    next_lsn: &'a dyn Fn() -> u64,
    open: Option<Part>,
    pending: Batch,
    pending_deletes: Vec<(Stream, Ranges)>,
    pending_bytes: usize,
    encoder: Encoder,
    /// Called after each synced piece with its start time, and may pause. If `None`, a segment's commits are synced only
    /// when it is complete.
    throttle: Option<&'a dyn Fn(Instant)>,
}

/// The segment being built.
struct Part {
    of: SegmentVersion,
    file: Arc<dyn DiskFile>,
    held: MemoryIndex,
}

/// A complete, durable segment with its index.
pub(super) struct Finished {
    pub(super) sealed: Sealed,
    pub(super) state: State,
}

impl<'a> Rewriter<'a> {
    pub(super) fn new(
        files: &'a Arc<Files>,
        store: [u8; 16],
        segment_bytes: u64,
        next_number: &'a dyn Fn() -> u64,
        next_lsn: &'a dyn Fn() -> u64,
        throttle: Option<&'a dyn Fn(Instant)>,
    ) -> Self {
        Self {
            files,
            store,
            segment_bytes,
            next_number,
            next_lsn,
            open: None,
            pending: Batch::default(),
            pending_deletes: Vec::new(),
            pending_bytes: 0,
            encoder: Encoder::default(),
            throttle,
        }
    }

    /// Adds a record. Returns the segment if this filled it.
    pub(super) fn add(&mut self, append: Append) -> io::Result<Option<Finished>> {
        self.pending_bytes += append.bytes.len() + 64;
        self.pending.appends.push(append);
        if self.pending_bytes < COMMIT_BYTES {
            return Ok(None);
        }
        self.flush()?;
        match &self.open {
            Some(part) if part.of.length >= self.segment_bytes => self.finish(),
            _ => Ok(None),
        }
    }

    /// Adds deletions from a compaction's input segments that are still needed after those segments are removed.
    pub(super) fn delete(&mut self, stream: Stream, ranges: Ranges) {
        self.pending_deletes.push((stream, ranges));
    }

    /// Ends the segment, if anything was added since the last one ended.
    pub(super) fn finish(&mut self) -> io::Result<Option<Finished>> {
        self.flush()?;
        let Some(part) = self.open.take() else {
            return Ok(None);
        };
        part.file.set_length(part.of.length)?;
        part.file.sync()?;

        let path = self.files.index_path(part.of.number);
        let bytes = index::encode(&part.held, &part.of);
        match self.throttle {
            Some(throttle) => index::write_paced(&*self.files.disk, &path, &bytes, PIECE_BYTES, throttle)?,
            None => index::write(&*self.files.disk, &path, &bytes)?,
        }

        // The index is read back from its file, for the summary that readers keep in memory.
        let index = self.files.disk.open(&path)?;
        let summary = Summary::read(&*index, &part.of)?.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "an index was just written and can't be read",
            )
        })?;
        let state = State::Sealed {
            writer: REWRITTEN,
            salt: part.of.salt,
            length: part.of.length,
            last_lsn: summary.last_lsn,
        };
        Ok(Some(Finished {
            sealed: Sealed::new(part.of, summary, self.files.clone()),
            state,
        }))
    }

    /// Writes the pending records and deletions as one commit, creating a segment if none is open.
    fn flush(&mut self) -> io::Result<()> {
        if self.pending.appends.is_empty() && self.pending_deletes.is_empty() {
            return Ok(());
        }
        let batch = std::mem::take(&mut self.pending);
        let deletes = std::mem::take(&mut self.pending_deletes);
        self.pending_bytes = 0;

        let part = match &mut self.open {
            Some(part) => part,
            None => {
                let part = create(self.files, self.store, (self.next_number)())?;
                self.open.insert(part)
            }
        };

        let at = part.of.length;
        let contents = self
            .encoder
            .encode(&[&batch], deletes, part.of.salt, None, (self.next_lsn)(), at);
        match self.throttle {
            Some(throttle) => write_paced(&*part.file, self.encoder.bytes(), at, PIECE_BYTES, throttle)?,
            None => part.file.write_at(self.encoder.bytes(), at)?,
        }

        part.of.length += self.encoder.bytes().len() as u64;
        part.held.add(&contents);
        self.encoder.recycle(contents);
        Ok(())
    }

    /// Removes the unfinished segment.
    pub(super) fn abandon(mut self) {
        if let Some(part) = self.open.take() {
            self.files.remove(part.of.number);
        }
    }
}

/// Creates a segment without preallocation: on a nearly full disk, writers may need that space.
fn create(files: &Files, store: [u8; 16], number: u64) -> io::Result<Part> {
    let mut salt = [0; 8];
    getrandom::fill(&mut salt).map_err(io::Error::other)?;
    let head = SegmentHead {
        kind: SegmentKind::Rewritten,
        store,
        number,
        writer: REWRITTEN as u32,
        salt: u64::from_le_bytes(salt),
    };

    let file = files.disk.create(&files.segment_path(number))?;
    // As in every segment, the header is synced first, so that recovery can identify what a crash leaves.
    file.write_at(&head.encode(), 0)?;
    file.sync()?;
    files.disk.sync_folder(&files.folder)?;
    Ok(Part {
        of: SegmentVersion {
            store,
            number,
            salt: head.salt,
            length: SEGMENT_HEAD as u64,
        },
        file,
        held: MemoryIndex::default(),
    })
}
