//! Opens, extends and searches a stream's id files.
//!
//! Jobs take no locks. A file never changes and its name is never used again, so the worst that one job can do to
//! another is to delete a file that it needs, which that job reports.

use super::run::{Pair, Reader, Run, Writer};
use super::summary::SUMMARY_BYTES;
use super::{Disk, Entry, Filter, Summary, fingerprint};
use crate::stream::Stream;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A run is merged into the new one unless it is more than this many times as long. Both the number of runs and the
/// number of times that a record is rewritten then grow with the logarithm of the stream's length.
const RUN_RATIO: u64 = 2;
/// A run of up to this many records is always merged, since that costs little more than creating a file.
const SHORT_RUN_PAIRS: u64 = 4096;
/// About how many records a merge holds in memory at a time.
const MERGE_STEP_PAIRS: u64 = 4096;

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
}

impl Files {
    pub(super) fn new(disk: Arc<dyn Disk>, seed: u64) -> Self {
        let drawn = AtomicU64::new(0);
        Self { disk, seed, drawn }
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
            .max_by_key(Summary::end)
    }

    /// Searches for prefixes that all have the same summary, so that each file is opened once.
    fn find(&self, sought: &[(Arc<Summary>, u64)]) -> Result<Vec<Vec<u64>>, Fault> {
        let (summary, _) = &sought[0];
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
        let mut summary = match addition.base {
            Some(base) => Arc::unwrap_or_clone(base),
            None => Summary::empty(stream, addition.epoch, self.random()),
        };

        let filter = match addition.filter_bytes {
            Some(bytes) => Some(self.build_filter(&summary, &addition.entries, bytes)?),
            None => None,
        };

        if !addition.entries.is_empty() {
            let name = self.random();
            if let Err(fault) = self.write_run(&mut summary, name, &addition.entries) {
                let _ = self.disk.remove(stream, name);
                return Err(fault);
            }

            // This removes the runs that were merged, and whatever an earlier crash or failure has left.
            for name in self.disk.names(stream) {
                if summary.runs.iter().all(|run| run.name != name) {
                    let _ = self.disk.remove(stream, name);
                }
            }
        }

        let summary = Arc::new(summary);
        Ok(Added { summary, filter })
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
    fn write_run(&self, summary: &mut Summary, name: u64, entries: &[Entry]) -> Result<(), Fault> {
        let mut pairs = entries.len() as u64;
        let mut merged = Vec::new();
        while let Some(run) = summary
            .runs
            .pop_if(|run| run.pairs <= SHORT_RUN_PAIRS.max(RUN_RATIO * pairs))
        {
            pairs += run.pairs;
            merged.push(self.reader(summary.stream, run)?);
        }
        let mut file = self
            .disk
            .create(summary.stream, name, Run::bytes_for(pairs))
            .map_err(unwritable)?;

        let pair = |entry: &Entry| Pair {
            fingerprint: fingerprint(entry.prefix, summary.key),
            seq: entry.seq,
        };
        let mut new: Vec<Pair> = entries.iter().map(pair).collect();
        new.sort_unstable_by_key(|pair| pair.fingerprint);

        let mut writer = Writer::new(name, pairs, &mut *file);
        merge(&new, &mut merged, pairs.div_ceil(MERGE_STEP_PAIRS), &mut writer)?;
        summary.runs.push(writer.finish().map_err(unwritable)?);
        summary.cover(entries);
        file.write_all(&summary.encode()).map_err(unwritable)?;
        file.flush().map_err(unwritable)
    }

    fn reader(&self, stream: Stream, run: Run) -> Result<Reader, Fault> {
        let file = self.disk.open(stream, run.name).map_err(|_| Fault::Unreadable)?;
        Ok(Reader::new(run, file))
    }
}

/// Writes the pairs of `new` and `old` in ascending order. Each of the `steps` takes an equal range of fingerprints.
fn merge(mut new: &[Pair], old: &mut [Reader], steps: u64, writer: &mut Writer<'_>) -> Result<(), Fault> {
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

        // The stable sort recognises the ascending pieces, and only merges them.
        pairs.sort_by_key(|pair| pair.fingerprint);
        writer.extend(&pairs).map_err(unwritable)?;
    }
    Ok(())
}
