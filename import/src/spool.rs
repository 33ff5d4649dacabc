//! The spool: a scratch file that holds the archive items which a conversion produces. Items are written once, in any
//! order. A list of *extents*, which are byte ranges of that file, gives the order in which they are read back as the
//! chunks of an archive.

use crate::options::Options;
use crate::scratch::Scratch;
use crate::source::{BUFFER_BYTES, Section};
use drover_engine::core::import::Sink;
use drover_storage::archive::Item;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

/// The target size of an archive chunk. A chunk consists of whole extents (byte ranges of the spool's file), and ends
/// with the extent that takes it to this size or beyond.
const CHUNK_BYTES: u64 = 2 << 20;
/// The target size of an extent, which is a contiguous range of items in the spool's file. An extent ends with the item
/// that takes it to this size or beyond.
pub(crate) const EXTENT_BYTES: u64 = 64 << 10;

/// Collects the archive items of a conversion in a scratch file, together with the order in which they are to be read.
pub(crate) struct Spool {
    items: BufWriter<Scratch>,
    bytes: u64,
    /// The start and end offsets of each extent (a byte range of `items`), in the order in which they are to be read.
    extents: BufWriter<Scratch>,
    /// The newest byte range of `items` in the output order. It can still grow, so it is not written to `extents` yet.
    open: Range<u64>,
    chunks: u64,
    last_chunk_bytes: u64,
    encoded: Vec<u8>,
    /// The first write error. Later writes are skipped, and [`Self::finish`] returns the error.
    failure: Option<io::Error>,
}

impl Sink for Spool {
    fn item(&mut self, item: Item<'_>) {
        let mut encoded = std::mem::take(&mut self.encoded);
        encoded.clear();
        item.write(&mut encoded);
        self.encoded(&encoded);
        self.encoded = encoded;
    }
}

impl Spool {
    pub(crate) fn new(options: &Options) -> io::Result<Self> {
        Ok(Self {
            items: BufWriter::with_capacity(BUFFER_BYTES, options.scratch_file()?),
            bytes: 0,
            extents: BufWriter::new(options.scratch_file()?),
            open: 0..0,
            chunks: 0,
            last_chunk_bytes: CHUNK_BYTES,
            encoded: Vec::new(),
            failure: None,
        })
    }

    /// Adds an item that is encoded already.
    pub(crate) fn encoded(&mut self, item: &[u8]) {
        let extent = self.keep(item);
        self.list(extent);
    }

    /// Writes an encoded item to the scratch file, and returns its byte range there. The item becomes part of the
    /// output only when that range is passed to [`Self::list`].
    pub(crate) fn keep(&mut self, item: &[u8]) -> Range<u64> {
        if self.failure.is_none() {
            self.failure = self.items.write_all(item).err();
        }
        let start = self.bytes;
        self.bytes += item.len() as u64;
        start..self.bytes
    }

    /// Appends to the output the items in `extent`, a byte range that was written with [`Self::keep`].
    pub(crate) fn list(&mut self, extent: Range<u64>) {
        if self.open.end != extent.start || self.open.end - self.open.start >= EXTENT_BYTES {
            self.end_extent();
            self.open.start = extent.start;
        }
        self.open.end = extent.end;
    }

    fn end_extent(&mut self) {
        let Range { start, end } = self.open;
        if start == end || self.failure.is_some() {
            return;
        }

        if self.last_chunk_bytes >= CHUNK_BYTES {
            self.chunks += 1;
            self.last_chunk_bytes = 0;
        }
        self.last_chunk_bytes += end - start;

        let ends = [start, end].map(u64::to_be_bytes);
        self.failure = self.extents.write_all(ends.as_flattened()).err();
    }

    pub(crate) fn finish(mut self) -> io::Result<Chunks> {
        self.end_extent();
        if let Some(error) = self.failure {
            return Err(error);
        }
        Ok(Chunks {
            items: self.items.into_inner()?,
            extents: self.extents.into_inner()?,
            count: self.chunks,
            bytes: self.bytes,
        })
    }
}

/// A finished [`Spool`], from which the converted items are read back as the chunks of an archive.
pub(crate) struct Chunks {
    items: Scratch,
    extents: Scratch,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl Chunks {
    pub(crate) fn read(&self) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        let mut extents = BufReader::new(Section::whole(self.extents.file()));
        (0..self.count).map(move |_| {
            let mut chunk = Vec::with_capacity((CHUNK_BYTES + 2 * EXTENT_BYTES) as usize);
            while (chunk.len() as u64) < CHUNK_BYTES && !extents.fill_buf()?.is_empty() {
                let mut ends = [[0; 8]; 2];
                extents.read_exact(ends.as_flattened_mut())?;
                let [start, end] = ends.map(u64::from_be_bytes);

                let at = chunk.len();
                chunk.resize(at + (end - start) as usize, 0);
                self.items.file().read_exact_at(&mut chunk[at..], start)?;
            }
            Ok(chunk)
        })
    }
}
