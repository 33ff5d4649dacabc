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

/// A run ends with the entry that takes its memory past this size. The buffers of a merge share as much.
const RUN_BYTES: usize = if cfg!(test) { 256 } else { 4 << 20 };
/// Runs that are merged at once. More take another pass.
const MERGED_MAX: usize = if cfg!(test) { 4 } else { 1024 };

/// Sorted runs in a file.
struct Runs(BufWriter<Scratch>, Vec<Range<u64>>);

impl Runs {
    fn new(options: &Options) -> io::Result<Self> {
        let file = options.scratch_file()?;
        Ok(Self(BufWriter::with_capacity(BUFFER_BYTES, file), Vec::new()))
    }

    fn end_run(&mut self) -> io::Result<()> {
        let start = self.1.last().map_or(0, |last| last.end);
        self.0.flush()?;
        self.1.push(start..self.file().stream_position()?);
        Ok(())
    }

    fn file(&self) -> &File {
        self.0.get_ref().file()
    }
}

/// The start of a key. It decides most comparisons without a look at the key itself.
fn prefix(key: &[u8]) -> u128 {
    let padded = || std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
    u128::from_be_bytes(key.first_chunk().copied().unwrap_or_else(padded))
}

/// A key's [`prefix`], where the key starts and ends in the buffer, and where its value ends.
type Entry = (u128, [u32; 3]);

pub(crate) struct Sorter {
    options: Options,
    /// Framed keys and values, as they are in a run.
    buffer: Vec<u8>,
    entries: Vec<Entry>,
    runs: Option<Runs>,
    bytes: u64,
}

/// The length of what frames a key or value.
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
        let places = [start + FRAME, key_end, self.buffer.len()].map(|at| at as u32);
        self.entries
            .push((prefix(&self.buffer[start + FRAME..key_end]), places));
        self.bytes += (self.buffer.len() - start) as u64;
        if self.buffer.len() + self.entries.len() * size_of::<Entry>() >= RUN_BYTES {
            self.spill()
        } else {
            Ok(())
        }
    }

    fn sort(&mut self) {
        let key = |[start, end, _]: [u32; 3]| (&self.buffer[start as usize..end as usize], start);
        self.entries
            .sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| key(a.1).cmp(&key(b.1))));
    }

    fn spill(&mut self) -> io::Result<()> {
        self.sort();
        let runs = match &mut self.runs {
            Some(runs) => runs,
            none => none.insert(Runs::new(&self.options)?),
        };
        for (_, [start, _, end]) in self.entries.drain(..) {
            runs.0
                .write_all(&self.buffer[start as usize - FRAME..end as usize])?;
        }
        self.buffer.clear();
        runs.end_run()
    }

    /// Visits the entries by ascending key; equal keys in the order they were added. `progress` is told bytes done and in all.
    pub(crate) fn drain(
        mut self,
        progress: impl Fn(u64, u64),
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
    ) -> Result<()> {
        if self.runs.is_some() {
            self.spill()?;
        }
        let Some(mut runs) = self.runs.take() else {
            self.sort();
            return self.entries.iter().try_for_each(|(_, places)| {
                let [start, key_end, end] = places.map(|at| at as usize);
                visit(&self.buffer[start..key_end], &self.buffer[key_end + FRAME..end])
            });
        };
        drop((self.buffer, self.entries));
        while runs.1.len() > MERGED_MAX {
            let mut longer = Runs::new(&self.options)?;
            for some in runs.1.chunks(MERGED_MAX) {
                merge(runs.file(), some, |key, value| {
                    write_framed(&mut longer.0, &[key])?;
                    Ok(write_framed(&mut longer.0, &[value])?)
                })?;
                longer.end_run()?;
            }
            runs = longer;
        }
        let (mut done, mut shown) = (0, 0);
        merge(runs.file(), &runs.1, |key, value| {
            done += (2 * FRAME + key.len() + value.len()) as u64;
            if done - shown >= BUFFER_BYTES as u64 || done == self.bytes {
                shown = done;
                progress(done, self.bytes);
            }
            visit(key, value)
        })
    }
}

/// Holds the next key of each run, and one value.
fn merge(file: &File, runs: &[Range<u64>], mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
    let (mut readers, mut keys, mut value) = (Vec::new(), BinaryHeap::new(), Vec::new());
    for run in runs {
        let mut reader = BufReader::with_capacity(RUN_BYTES / runs.len(), Section(file, run.clone()));
        let mut key = Vec::new();
        if read_framed(&mut reader, &mut key)? {
            keys.push(Reverse((prefix(&key), key, readers.len())));
            readers.push(reader);
        }
    }
    while let Some(mut least) = keys.peek_mut() {
        let Reverse((start, key, run)) = &mut *least;
        read_framed(&mut readers[*run], &mut value)?;
        visit(key, &value)?;
        if read_framed(&mut readers[*run], key)? {
            *start = prefix(key);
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
