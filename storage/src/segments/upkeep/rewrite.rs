//! Writes segments for an import or a compaction. They are valid only once the manifest lists them; leftovers of a crash
//! are removed.

use crate::segments::layout::disk::{Appender, DiskFile};
use crate::segments::layout::files::Files;
use crate::segments::layout::format::Batch;
use crate::segments::layout::format::{Encoder, SEGMENT_HEAD, SegmentHead, SegmentKind};
use crate::segments::layout::index::{self, MemoryIndex, SegmentVersion, Summary, Table};
use crate::segments::layout::manifest::{REWRITTEN, State};
use crate::segments::layout::ranges::Ranges;
use crate::segments::read::view::Sealed;
use crate::stream::{Append, Stream};
use drover_common::pace::{PacedWriter, Pacer};
use std::io;
use std::sync::Arc;

/// The target size of a commit in a rewritten segment. It only serves to bound the memory used.
const COMMIT_BYTES: usize = 2 << 20;

/// The bytes that are written between two syncs. The amount is small, because the writer threads' syncs wait behind each.
const STEP_BYTES: usize = 256 << 10;

/// Builds segments from records, in the order given.
pub(crate) struct Rewriter<'a> {
    files: &'a Arc<Files>,
    store: [u8; 16],
    segment_bytes: u64,
    /// Allocators of segment numbers and commit numbers.
    next_number: &'a dyn Fn() -> u64,
    next_lsn: &'a dyn Fn() -> u64,
    open: Option<OpenSegment>,
    pending: Batch,
    pending_deletes: Vec<(Stream, Ranges)>,
    pending_bytes: usize,
    encoder: Encoder,
    pacer: &'a Pacer<'a>,
}

/// The segment being built.
struct OpenSegment {
    version: SegmentVersion,
    file: Arc<dyn DiskFile>,
    writer: PacedWriter<Appender>,
    index: MemoryIndex,
}

/// A complete, durable segment with its index.
pub(crate) struct Finished {
    pub(crate) sealed: Arc<Sealed>,
    pub(crate) table: Table,
    pub(crate) state: State,
}

impl<'a> Rewriter<'a> {
    pub(crate) fn new(
        files: &'a Arc<Files>,
        store: [u8; 16],
        segment_bytes: u64,
        next_number: &'a dyn Fn() -> u64,
        next_lsn: &'a dyn Fn() -> u64,
        pacer: &'a Pacer<'a>,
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
            pacer,
        }
    }

    /// Adds a record. Returns the segment if this filled it.
    pub(crate) fn add(&mut self, append: Append) -> io::Result<Option<Finished>> {
        self.pending_bytes += append.bytes.len() + 64;
        self.pending.appends.push(append);
        if self.pending_bytes < COMMIT_BYTES.min(self.segment_bytes as usize) {
            return Ok(None);
        }
        self.flush()?;
        match &self.open {
            Some(segment) if segment.version.length >= self.segment_bytes => self.finish(),
            _ => Ok(None),
        }
    }

    /// Adds deletions from a compaction's input segments that are still needed after those segments are removed.
    pub(crate) fn delete(&mut self, stream: Stream, ranges: Ranges) {
        self.pending_deletes.push((stream, ranges));
    }

    /// Ends the segment, if anything was added since the last one ended.
    pub(crate) fn finish(&mut self) -> io::Result<Option<Finished>> {
        self.flush()?;
        // The segment stays open until it is complete, so that `abandon` removes it after a failure.
        let Some(segment) = &self.open else {
            return Ok(None);
        };
        segment.file.set_length(segment.version.length)?;
        segment.file.sync()?;

        let path = self.files.index_path(segment.version.number);
        let bytes = index::encode(&segment.index, &segment.version);
        index::write_with(&*self.files.disk, &path, |file| {
            let mut writer = PacedWriter::new(Appender::new(file, 0), STEP_BYTES);
            self.pacer.write_all(&mut writer, &bytes)
        })?;

        // The index is read back from its file, for the parts that readers keep in memory.
        let index = self.files.disk.open(&path)?;
        let summary = Summary::read(&*index, &segment.version)?.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "an index was just written and can't be read",
            )
        })?;
        let state = State::Sealed {
            writer: REWRITTEN,
            salt: segment.version.salt,
            length: segment.version.length,
            last_lsn: summary.last_lsn,
        };
        let table = summary.table(&*index).map_err(io::Error::other)?;
        let mut sealed = Sealed::new(segment.version, summary, &table, self.files.clone());
        sealed.is_rewritten = true;

        self.open = None;
        Ok(Some(Finished {
            sealed: Arc::new(sealed),
            table,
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

        let segment = match &mut self.open {
            Some(segment) => segment,
            None => {
                let segment = create(self.files, self.store, (self.next_number)())?;
                self.open.insert(segment)
            }
        };

        // A rewritten segment continues no writer's chain of commits, so its commits name no predecessor.
        let previous_lsn = None;
        let at = segment.version.length;
        let contents = self.encoder.encode(
            &[&batch],
            deletes,
            segment.version.salt,
            previous_lsn,
            (self.next_lsn)(),
            at,
        );
        self.pacer.write_all(&mut segment.writer, self.encoder.bytes())?;

        segment.version.length += self.encoder.bytes().len() as u64;
        segment.index.add(&contents);
        self.encoder.recycle(contents);
        Ok(())
    }

    /// Removes the unfinished segment.
    pub(crate) fn abandon(mut self) {
        if let Some(segment) = self.open.take() {
            self.files.remove(segment.version.number);
        }
    }
}

/// Creates a segment without preallocation: on a nearly full disk, the log's writer threads may need that space.
fn create(files: &Files, store: [u8; 16], number: u64) -> io::Result<OpenSegment> {
    let mut salt = [0; 8];
    getrandom::fill(&mut salt).map_err(io::Error::other)?;
    let head = SegmentHead {
        kind: SegmentKind::Rewritten,
        store,
        number,
        // No writer thread has this number.
        writer: REWRITTEN as u32,
        salt: u64::from_le_bytes(salt),
    };

    let file = files.disk.create(&files.segment_path(number))?;
    // As in every segment, the header is synced first, so that recovery can identify what a crash leaves.
    file.write_at(&head.encode(), 0)
        .and_then(|()| file.sync())
        .and_then(|()| files.disk.sync_folder(&files.folder))
        .inspect_err(|_| files.remove(number))?;
    Ok(OpenSegment {
        version: SegmentVersion {
            store,
            number,
            salt: head.salt,
            length: SEGMENT_HEAD as u64,
        },
        writer: PacedWriter::new(Appender::new(file.clone(), SEGMENT_HEAD as u64), STEP_BYTES),
        file,
        index: MemoryIndex::default(),
    })
}
