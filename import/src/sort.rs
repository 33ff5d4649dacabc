//! An external merge sort of keys with values. Sorted runs go to one unnamed file, and are merged from there.

use crate::error::Result;
use crate::options::Options;
use crate::scratch::Scratch;
use crate::source::{BUFFER_BYTES, Section, read_framed, write_framed};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _, Write as _};
use std::ops::Range;

/// The sorter's memory budget. Once the entries in memory reach this size, they are sorted and written to the scratch
/// file as one *run*. During a merge, the read buffers of all runs together have this size too.
const RUN_BYTES: usize = if cfg!(test) { 256 } else { 4 << 20 };
/// The most sorted runs that are merged at once. If there are more, an extra pass first merges them into fewer, longer
/// runs.
const MERGED_MAX: usize = if cfg!(test) { 4 } else { 1024 };

/// A scratch file of runs. A run is a sorted sequence of entries, as the sorter writes it out when its memory is full.
struct Runs {
    writer: BufWriter<Scratch>,
    /// Where each finished run lies in the file.
    ranges: Vec<Range<u64>>,
}

impl Runs {
    fn new(options: &Options) -> io::Result<Self> {
        let file = options.scratch_file()?;
        Ok(Self {
            writer: BufWriter::with_capacity(BUFFER_BYTES, file),
            ranges: Vec::new(),
        })
    }

    fn end_run(&mut self) -> io::Result<()> {
        let start = self.ranges.last().map_or(0, |last| last.end);
        self.writer.flush()?;
        let end = self.file().stream_position()?;
        self.ranges.push(start..end);
        Ok(())
    }

    fn file(&self) -> &File {
        self.writer.get_ref().file()
    }
}

/// The first 16 bytes of a key as a number, padded with zeros. Comparing these numbers decides most comparisons without
/// reading the keys themselves.
fn prefix(key: &[u8]) -> u128 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
    u128::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

/// Where a key and its value lie in the sorter's buffer.
struct Entry {
    /// The key's [`prefix`].
    prefix: u128,
    key_start: u32,
    key_end: u32,
    value_end: u32,
}

impl Entry {
    fn key<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        &buffer[self.key_start as usize..self.key_end as usize]
    }

    fn value<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        &buffer[self.key_end as usize + FRAME..self.value_end as usize]
    }

    /// The key and the value, each preceded by its length, which is how they are written to the scratch file.
    fn framed<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        &buffer[self.key_start as usize - FRAME..self.value_end as usize]
    }
}

/// Collects keys with values, and gives them back in order.
pub(crate) struct Sorter {
    options: Options,
    /// The keys and values that are still in memory. Each is preceded by its length, as in the scratch file.
    buffer: Vec<u8>,
    entries: Vec<Entry>,
    runs: Option<Runs>,
    bytes: u64,
}

/// The bytes of the length that precedes each key and each value.
const FRAME: usize = 4;

impl Sorter {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            options: options.clone(),
            buffer: Vec::new(),
            entries: Vec::new(),
            runs: None,
            bytes: 0,
        }
    }

    /// Adds an entry. Key and value are each the concatenation of their parts.
    pub(crate) fn push(&mut self, key: &[&[u8]], value: &[&[u8]]) -> io::Result<()> {
        let start = self.buffer.len();
        write_framed(&mut self.buffer, key)?;
        let key_end = self.buffer.len();
        write_framed(&mut self.buffer, value)?;

        self.entries.push(Entry {
            prefix: prefix(&self.buffer[start + FRAME..key_end]),
            key_start: (start + FRAME) as u32,
            key_end: key_end as u32,
            value_end: self.buffer.len() as u32,
        });
        self.bytes += (self.buffer.len() - start) as u64;

        if self.buffer.len() + self.entries.len() * size_of::<Entry>() >= RUN_BYTES {
            self.spill()
        } else {
            Ok(())
        }
    }

    fn sort(&mut self) {
        // The position in the buffer breaks ties, so that equal keys keep the order in which they were added.
        let key = |entry: &Entry| (entry.key(&self.buffer), entry.key_start);
        self.entries
            .sort_unstable_by(|a, b| a.prefix.cmp(&b.prefix).then_with(|| key(a).cmp(&key(b))));
    }

    /// Writes the entries in memory to the file, as a sorted run.
    fn spill(&mut self) -> io::Result<()> {
        self.sort();
        let runs = match &mut self.runs {
            Some(runs) => runs,
            none => none.insert(Runs::new(&self.options)?),
        };
        for entry in self.entries.drain(..) {
            runs.writer.write_all(entry.framed(&self.buffer))?;
        }
        self.buffer.clear();
        runs.end_run()
    }

    /// Visits the entries by ascending key, and those with equal keys in the order in which they were added. While
    /// entries are merged from the scratch file, `progress` is called with the bytes visited so far and the total.
    pub(crate) fn drain(
        mut self,
        progress: impl Fn(u64, u64),
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        if self.runs.is_some() {
            self.spill()?;
        }
        let Some(mut runs) = self.runs.take() else {
            // Everything has fitted into memory.
            self.sort();
            for entry in &self.entries {
                visit(entry.key(&self.buffer), entry.value(&self.buffer))?;
            }
            return Ok(());
        };
        drop((self.buffer, self.entries));

        while runs.ranges.len() > MERGED_MAX {
            let mut longer = Runs::new(&self.options)?;
            for some in runs.ranges.chunks(MERGED_MAX) {
                merge(runs.file(), some, |key, value| {
                    write_framed(&mut longer.writer, &[key])?;
                    Ok(write_framed(&mut longer.writer, &[value])?)
                })?;
                longer.end_run()?;
            }
            runs = longer;
        }

        let mut done = 0;
        let mut shown = 0;
        merge(runs.file(), &runs.ranges, |key, value| {
            done += (2 * FRAME + key.len() + value.len()) as u64;
            if done - shown >= BUFFER_BYTES as u64 || done == self.bytes {
                shown = done;
                progress(done, self.bytes);
            }
            visit(key, value)
        })
    }
}

/// Visits the entries of `runs` in order. Only the next key of each run, and one value, are in memory at a time.
fn merge(file: &File, runs: &[Range<u64>], mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
    let mut readers = Vec::new();
    // Each tuple begins with the key's prefix, which is faster to compare than the key. The run's index comes last, so
    // that of equal keys the earlier one is visited first.
    let mut keys = BinaryHeap::new();
    for run in runs {
        let mut reader = BufReader::with_capacity(RUN_BYTES / runs.len(), Section::new(file, run.clone()));
        let mut key = Vec::new();
        if read_framed(&mut reader, &mut key)? {
            keys.push(Reverse((prefix(&key), key, readers.len())));
            readers.push(reader);
        }
    }

    let mut value = Vec::new();
    while let Some(mut least) = keys.peek_mut() {
        let Reverse((key_prefix, key, run)) = &mut *least;
        read_framed(&mut readers[*run], &mut value)?;
        visit(key, &value)?;
        if read_framed(&mut readers[*run], key)? {
            *key_prefix = prefix(key);
        } else {
            PeekMut::pop(least);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sort_is_stable_in_memory_in_one_merge_and_in_several_passes() {
        for count in [0, 5, 40, 5000_u32] {
            let entry = |n: u32| {
                (
                    // Some keys differ only after their prefix, or in their length.
                    [vec![0; n as usize % 3 * 8], vec![(n * 7919 % 101) as u8 / 4]].concat(),
                    n.to_be_bytes().repeat(n as usize % 4),
                )
            };
            let mut entries = Vec::from_iter((0..count).map(entry));
            let (mut sorter, mut sorted) = (Sorter::new(&Options::new(std::env::temp_dir())), Vec::new());
            for (key, value) in &entries {
                sorter.push(&[key], &[value]).expect("has room");
            }
            let collect = |key: &[u8], value: &[u8]| {
                sorted.push((key.to_vec(), value.to_vec()));
                Ok(())
            };
            sorter.drain(|_, _| {}, collect).expect("sorts");
            entries.sort_by(|a, b| a.0.cmp(&b.0));
            assert_eq!(sorted, entries);
        }
    }
}
