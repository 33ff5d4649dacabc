//! Opens, extends, trims and searches a stream's id files.
//!
//! A file never changes and its name is never used again, so a search takes no lock. The eraser replaces files without
//! telling the holder of their summary. A job that misses a file therefore goes on with the summary's *successor*: the
//! folder's present summary, if that has the same key and covers as much.

use super::run::{Pair, Reader, Run, Writer};
use super::summary::{Remainder, SUMMARY_BYTES};
use super::{Disk, Entry, Filter, Summary, fingerprint};
use crate::stream::Stream;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A run is merged into the new one unless it is more than this many times as long. Both the number of runs and the
/// number of times that a record is rewritten then grow with the logarithm of the stream's length.
const RUN_RATIO: u64 = 2;
/// A run of up to this many records is always merged, since that costs little more than creating a file.
const SHORT_RUN_PAIRS: u64 = 4096;
/// About how many records a merge holds in memory at a time.
const MERGE_STEP_PAIRS: u64 = 4096;
/// The most disk space that a run takes beyond its pairs: for its summary, the unused rest of its last block, and the
/// stream's folder.
const FILE_OVERHEAD_BYTES: u64 = 10 << 10;

/// A request to the id files.
#[derive(Debug)]
pub enum Job {
    /// Reads a stream's summary. The caller must check its [epoch](Summary::epoch) and its [probes](Summary::probes).
    Open(Stream),
    /// Adds records to a stream's files.
    Add(Addition),
    /// Searches the files of each summary for the prefix beside it.
    Find(Vec<(Arc<Summary>, u64)>),
    /// Deletes a stream's files.
    Erase(Stream),
}

/// The result of the [`Job`] of the same name.
#[derive(Debug)]
pub enum Output {
    /// The newest summary that is intact, if there is one.
    Open(Option<Arc<Summary>>),
    /// The files' new state. After a failure they are as they were.
    Add(Result<Added, Fault>),
    /// For each prefix, the numbers of the records that have it.
    Find(Vec<Result<Vec<u64>, Fault>>),
    /// Files that could not be deleted are left to the next addition, or to the eraser.
    Erase,
}

/// The arguments of [`Job::Add`].
#[derive(Debug)]
pub struct Addition {
    /// The stream.
    pub stream: Stream,
    /// A number that changes whenever the stream is restored, imported or repaired.
    pub epoch: u64,
    /// The files to extend. With `None`, any files of the stream are replaced.
    pub base: Option<Arc<Summary>>,
    /// The stream's next durable records, ascending. There may be none if `base` is given.
    pub entries: Vec<Entry>,
    /// The size of a filter to build of all records in the files, if one is wanted.
    pub filter_bytes: Option<usize>,
}

/// The result of an [`Addition`].
#[derive(Debug)]
pub struct Added {
    /// The summary that replaces the addition's base.
    pub summary: Arc<Summary>,
    /// The filter, if one was wanted.
    pub filter: Option<Filter>,
}

/// Why a job has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A file is missing, damaged or cannot be read.
    Unreadable,
    /// A new file could not be written.
    Unwritable(io::ErrorKind),
}

fn unwritable(error: io::Error) -> Fault {
    Fault::Unwritable(error.kind())
}

/// The disk, and the source of names and keys.
pub(super) struct Files {
    pub(super) disk: Arc<dyn Disk>,
    seed: u64,
    drawn: AtomicU64,
    /// The bytes that have been written since the files' share of the disk was last checked.
    pub(super) written_bytes: AtomicU64,
    /// The locks under which the streams' files are changed. The first byte of a stream's key selects its lock.
    locks: [Mutex<()>; 256],
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, seed: u64) -> Self {
        Self {
            disk,
            seed,
            drawn: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            locks: [const { Mutex::new(()) }; 256],
        }
    }

    /// Takes the lock under which a stream's files are changed. Without it, the eraser and an addition would remove
    /// each other's new file.
    pub(super) fn lock(&self, stream: Stream) -> MutexGuard<'_, ()> {
        let lock = &self.locks[usize::from(stream.key[0])];
        lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All streams that have a folder.
    pub(super) fn streams(&self) -> impl Iterator<Item = Stream> {
        (0..=u8::MAX).flat_map(|first_byte| self.disk.streams(first_byte))
    }

    pub(super) fn run(&self, job: Job) -> Output {
        match job {
            Job::Open(stream) => Output::Open(self.open(stream).map(Arc::new)),
            Job::Add(addition) => Output::Add(self.add(addition)),
            Job::Find(sought) => {
                let mut found = Vec::with_capacity(sought.len());
                for neighbours in sought.chunk_by(|(a, _), (b, _)| Arc::ptr_eq(a, b)) {
                    match self.find(neighbours) {
                        Ok(seqs) => found.extend(seqs.into_iter().map(Ok)),
                        Err(fault) => found.extend(neighbours.iter().map(|_| Err(fault))),
                    }
                }
                Output::Find(found)
            }
            Job::Erase(stream) => {
                let _writing = self.lock(stream);
                let _ = self.disk.erase(stream);
                Output::Erase
            }
        }
    }

    fn random(&self) -> u64 {
        let count = self.drawn.fetch_add(1, Ordering::Relaxed);
        xxh3_64_with_seed(&count.to_le_bytes(), self.seed)
    }

    /// Returns the summary that covers most. If a crash has cut the newest run short, an older one still serves.
    pub(super) fn open(&self, stream: Stream) -> Option<Summary> {
        let read = |name| {
            let file = self.disk.open(stream, name).ok()?;
            let at = file.length().ok()?.checked_sub(SUMMARY_BYTES as u64)?;
            let mut bytes = [0; SUMMARY_BYTES];
            file.fill(&mut bytes, at).ok()?;
            Summary::decode(stream, &bytes)
        };
        self.disk
            .names(stream)
            .into_iter()
            .filter_map(read)
            .max_by_key(Summary::precedence)
    }

    /// Returns the summary that has replaced `old`, and lists all of its records that the store still has.
    fn successor(&self, old: &Summary) -> Option<Summary> {
        self.open(old.stream)
            .filter(|new| new.key == old.key && new.end() >= old.end() && new.version() != old.version())
    }

    /// Searches for prefixes that all have the same summary, so that each file is opened once.
    fn find(&self, sought: &[(Arc<Summary>, u64)]) -> Result<Vec<Vec<u64>>, Fault> {
        let mut summary = sought[0].0.clone();
        loop {
            match self.find_in(&summary, sought) {
                Ok(found) => return Ok(found),
                Err(fault) => summary = Arc::new(self.successor(&summary).ok_or(fault)?),
            }
        }
    }

    fn find_in(&self, summary: &Summary, sought: &[(Arc<Summary>, u64)]) -> Result<Vec<Vec<u64>>, Fault> {
        let mut found = vec![Vec::new(); sought.len()];
        for run in &summary.runs {
            let file = self
                .disk
                .open(summary.stream, run.name)
                .map_err(|_| Fault::Unreadable)?;
            for ((_, prefix), seqs) in sought.iter().zip(&mut found) {
                run.find(&*file, fingerprint(*prefix, summary.key), seqs)?;
            }
        }
        Ok(found)
    }

    fn add(&self, addition: Addition) -> Result<Added, Fault> {
        let stream = addition.stream;
        let _writing = self.lock(stream);
        let mut summary = match addition.base {
            Some(base) => self.present(base)?,
            None => Summary::empty(stream, addition.epoch, self.random()),
        };

        let filter = match addition.filter_bytes {
            Some(bytes) => Some(self.build_filter(&summary, &addition.entries, bytes)?),
            None => None,
        };

        if !addition.entries.is_empty() {
            self.extend(&mut summary, &addition.entries)?;
            // What cannot be removed is left to the eraser.
            let _ = self.remove_unlisted(&summary);
        }

        let summary = Arc::new(summary);
        Ok(Added { summary, filter })
    }

    /// Returns the summary to extend, which is `base` unless its files have been trimmed.
    fn present(&self, base: Arc<Summary>) -> Result<Summary, Fault> {
        let names = self.disk.names(base.stream);
        if base.runs.iter().all(|run| names.contains(&run.name)) {
            return Ok(Arc::unwrap_or_clone(base));
        }
        self.successor(&base)
            .filter(|new| new.end() == base.end())
            .ok_or(Fault::Unreadable)
    }

    /// Removes the runs that were merged, and whatever an earlier crash or failure has left.
    pub(super) fn remove_unlisted(&self, summary: &Summary) -> io::Result<()> {
        for name in self.disk.names(summary.stream) {
            if summary.runs.iter().all(|run| run.name != name) {
                self.disk.remove(summary.stream, name)?;
            }
        }
        Ok(())
    }

    fn build_filter(&self, summary: &Summary, entries: &[Entry], bytes: usize) -> Result<Filter, Fault> {
        let mut filter = Filter::new(bytes, summary.key);
        for run in &summary.runs {
            self.reader(summary.stream, *run)?
                .take_through(u64::MAX, |pairs| {
                    for pair in pairs {
                        filter.insert_fingerprint(pair.fingerprint);
                    }
                })?;
        }
        for entry in entries {
            filter.insert(entry.prefix);
        }
        Ok(filter)
    }

    /// Writes `entries` and the newest runs into one new run, and updates the summary.
    fn extend(&self, summary: &mut Summary, entries: &[Entry]) -> Result<(), Fault> {
        let mut pairs = entries.len() as u64;
        let mut merged = Vec::new();
        while let Some(run) = summary
            .runs
            .pop_if(|run| run.pairs <= SHORT_RUN_PAIRS.max(RUN_RATIO * pairs))
        {
            pairs += run.pairs;
            merged.push(run);
        }

        let pair = |entry: &Entry| Pair {
            fingerprint: fingerprint(entry.prefix, summary.key),
            seq: entry.seq,
        };
        let mut new: Vec<Pair> = entries.iter().map(pair).collect();
        new.sort_unstable_by_key(|pair| pair.fingerprint);

        summary.cover(entries);
        let contents = Contents {
            new: &new,
            old: &merged,
            remainder: None,
            pairs,
        };
        self.write_run(summary, &contents)
    }

    /// Merges all runs into one new run, and updates the summary. Below the barrier of `remainder`, the new run keeps
    /// only the records that `remainder` lists.
    pub(super) fn trim(&self, summary: &mut Summary, remainder: &Remainder) -> Result<(), Fault> {
        // A run's layout depends on its length, so the pairs that stay are counted first.
        let mut pairs = 0;
        let mut pairs_below = 0;
        for run in &summary.runs {
            self.reader(summary.stream, *run)?
                .take_through(u64::MAX, |taken| {
                    for pair in taken.iter().filter(|pair| remainder.keeps(pair.seq)) {
                        pairs += 1;
                        pairs_below += u64::from(pair.seq < remainder.barrier);
                    }
                })?;
        }
        // Trimming fails if the files lack a record that the store has, because they would let its duplicate in.
        if pairs == 0 || pairs_below != remainder.records || summary.end() < remainder.barrier {
            return Err(Fault::Unreadable);
        }

        let old = std::mem::take(&mut summary.runs);
        summary.trim(remainder);
        let contents = Contents {
            new: &[],
            old: &old,
            remainder: Some(remainder),
            pairs,
        };
        self.write_run(summary, &contents)
    }

    /// Writes a run and adds it to the summary, with which its file ends.
    fn write_run(&self, summary: &mut Summary, contents: &Contents<'_>) -> Result<(), Fault> {
        let stream = summary.stream;
        let readers = contents.old.iter().map(|run| self.reader(stream, *run));
        let mut readers = readers.collect::<Result<Vec<_>, _>>()?;

        let name = self.random();
        let bytes = Run::bytes_for(contents.pairs);
        let mut file = self.disk.create(stream, name, bytes).map_err(unwritable)?;
        self.written_bytes
            .fetch_add(bytes + FILE_OVERHEAD_BYTES, Ordering::Relaxed);

        let mut write = || {
            let mut writer = Writer::new(name, contents.pairs, &mut *file);
            merge(contents, &mut readers, &mut writer)?;
            summary.runs.push(writer.finish().map_err(unwritable)?);
            file.write_all(&summary.encode()).map_err(unwritable)?;
            file.flush().map_err(unwritable)
        };
        write().inspect_err(|_| {
            let _ = self.disk.remove(stream, name);
        })
    }

    fn reader(&self, stream: Stream, run: Run) -> Result<Reader, Fault> {
        let file = self.disk.open(stream, run.name).map_err(|_| Fault::Unreadable)?;
        Ok(Reader::new(run, file))
    }
}

/// What goes into a new run.
struct Contents<'a> {
    /// Pairs that are in no run yet, ascending.
    new: &'a [Pair],
    /// The runs that the new one replaces.
    old: &'a [Run],
    /// Which of their pairs stay, unless all do.
    remainder: Option<&'a Remainder>,
    /// The length of the new run.
    pairs: u64,
}

/// Writes the contents in ascending order, given a reader for each old run. Each step takes an equal range of
/// fingerprints.
fn merge(contents: &Contents<'_>, old: &mut [Reader], writer: &mut Writer<'_>) -> Result<(), Fault> {
    let mut new = contents.new;
    let old_pairs: u64 = contents.old.iter().map(|run| run.pairs).sum();
    let steps = (old_pairs + new.len() as u64).div_ceil(MERGE_STEP_PAIRS);

    let mut pairs = Vec::new();
    for steps_left in (0..steps).rev() {
        let last = u64::MAX - u64::MAX / steps * steps_left;
        let (taken, rest) = new.split_at(new.partition_point(|pair| pair.fingerprint <= last));
        new = rest;

        pairs.clear();
        pairs.extend_from_slice(taken);
        for reader in &mut *old {
            reader.take_through(last, |taken| pairs.extend_from_slice(taken))?;
        }

        if let Some(remainder) = contents.remainder {
            pairs.retain(|pair| remainder.keeps(pair.seq));
        }

        // The stable sort recognises the ascending pieces, and only merges them.
        pairs.sort_by_key(|pair| pair.fingerprint);
        writer.extend(&pairs).map_err(unwritable)?;
    }
    Ok(())
}
