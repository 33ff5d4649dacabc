//! Reads the file that is being imported, and scratch files, by offset, so that the files' cursors do not move.

use flate2::bufread::MultiGzDecoder;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

pub(crate) const BUFFER_BYTES: usize = 128 << 10;

/// A callback that reports progress. Its arguments are the name of the current step, the bytes that the step has
/// processed so far, and the step's total bytes.
pub type Progress<'a> = &'a dyn Fn(&'static str, u64, u64);

/// The part of a file that is still to be read.
pub(crate) struct Section<'a> {
    file: &'a File,
    range: Range<u64>,
}

impl<'a> Section<'a> {
    pub(crate) fn new(file: &'a File, range: Range<u64>) -> Self {
        Self { file, range }
    }

    /// The file from its start to its end.
    pub(crate) fn whole(file: &'a File) -> Self {
        Self::new(file, 0..u64::MAX)
    }
}

impl Read for Section<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.range.end.saturating_sub(self.range.start);
        let wanted = left.min(buffer.len() as u64) as usize;
        let read = self.file.read_at(&mut buffer[..wanted], self.range.start)?;
        self.range.start += read as u64;
        Ok(read)
    }
}

/// Reads a section, and reports how far it has come.
struct ProgressReader<'a> {
    section: Section<'a>,
    progress: Progress<'a>,
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.section.read(buffer)?;
        (self.progress)("reading", self.section.range.start, self.section.range.end);
        Ok(read)
    }
}

pub(crate) fn is_gzip(file: &File) -> bool {
    let mut magic = [0; 2];
    file.read_exact_at(&mut magic, 0).is_ok() && magic == [0x1f, 0x8b]
}

/// The file's content, decompressed if it is gzipped.
pub(crate) fn content<'a>(file: &'a File, progress: Progress<'a>) -> io::Result<Box<dyn Read + 'a>> {
    let section = Section::new(file, 0..file.metadata()?.len());
    let raw = ProgressReader { section, progress };
    if is_gzip(file) {
        let buffered = BufReader::with_capacity(BUFFER_BYTES, raw);
        Ok(Box::new(MultiGzDecoder::new(buffered)))
    } else {
        Ok(Box::new(raw))
    }
}

/// Reads the big-endian length of what follows in a scratch file; `None` at its end.
fn length(input: &mut impl io::BufRead) -> io::Result<Option<usize>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(Some(u32::from_be_bytes(bytes) as usize))
}

/// Replaces `bytes` with the next string that [`write_framed`] wrote. Returns false at the end.
pub(crate) fn read_framed(input: &mut impl io::BufRead, bytes: &mut Vec<u8>) -> io::Result<bool> {
    let Some(length) = length(input)? else {
        return Ok(false);
    };
    bytes.resize(length, 0);
    input.read_exact(bytes).map(|()| true)
}

/// Writes the parts as one string with its length.
pub(crate) fn write_framed(out: &mut impl io::Write, parts: &[&[u8]]) -> io::Result<()> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    out.write_all(&(length as u32).to_be_bytes())?;
    parts.iter().try_for_each(|part| out.write_all(part))
}
