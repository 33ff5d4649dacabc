//! A compaction replaces sealed segments with new ones that hold their live records, sorted by realm, stream and number.
//!
//! A deletion is itself an entry in the log. It is carried over into the new segments while another segment still holds
//! the deleted records, or while it is the only evidence of the highest number that its stream has used. For a queue or
//! inbox, that number is recorded in the kind's floor (`Kind::floor`) instead.
//!
//! Compaction writes files that no reader sees yet, in small steps with pauses, and blocks nobody. One commit of the
//! manifest switches to the new segments. Reads in progress keep the old files open.

use super::compactor::Steps;
use super::cursor::Cursor;
use super::manifest::{Change, State};
use super::placement::{self, Output, Paths, Piece};
use super::ranges::Ranges;
use super::rewrite::{Finished, Rewriter};
use super::view::Sealed;
use super::{Core, Purpose, candidates};
use crate::StoreError;
use crate::stream::{Append, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most bytes and records that are read in one step. In a segment that is not sorted yet, each record can take a read.
const STEP_BYTES: usize = 256 * 1024;
const STEP_RECORDS: usize = 256;

/// Errors that may clear up: no space, or a folder that was moved.
const TRANSIENT: [ErrorKind; 4] = [
    ErrorKind::StaleNetworkFileHandle,
    ErrorKind::StorageFull,
    ErrorKind::QuotaExceeded,
    ErrorKind::FileTooLarge,
];

/// Why a compaction ended early. Readers then still see the old segments.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stopped {
    #[error("the log is being closed")]
    Closed,
    #[error("{0}")]
    Store(#[from] StoreError),
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The manifest may list either the old segments or the new.
    #[error("the outcome of a switch of segments is unknown: they are not rewritten again before a restart")]
    Undecided,
}

impl Stopped {
    /// Whether the same compaction may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Io(error) => TRANSIENT.contains(&error.kind()),
            Self::Store(error) => *error == StoreError::NotCommitted,
            Self::Closed => true,
            Self::Undecided => false,
        }
    }
}

/// Replaces `inputs` with new segments that hold their live records and the deletions that are still needed.
pub(super) fn compact(core: &Core, steps: &Steps<'_>, inputs: &[Arc<Sealed>]) -> Result<(), Stopped> {
    if inputs
        .iter()
        .any(|input| input.is_undecided.load(Ordering::Relaxed))
    {
        return Err(Stopped::Undecided);
    }
    let numbers: Vec<u64> = inputs.iter().map(|segment| segment.of.number).collect();
    let streams = streams_of(core, steps, inputs)?;

    let next_number = || core.next_number.fetch_add(1, Ordering::Relaxed);
    let next_lsn = || core.next_lsn();
    let pause = |_| steps.pause();
    let mut compaction = Compaction {
        core,
        steps,
        inputs: &numbers,
        rewriter: Rewriter::new(
            &core.files,
            core.store,
            core.options.segment_bytes,
            &next_number,
            &next_lsn,
            Some(&pause),
        ),
        finished: Vec::new(),
    };
    match compaction.write(&streams).and_then(|()| compaction.commit()) {
        Ok(()) => {}
        // Both the old and the new files stay, and the next start keeps those that the manifest lists. Rewriting the old
        // ones again before that could list their records twice.
        Err(Stopped::Undecided) => {
            for input in inputs {
                input.is_undecided.store(true, Ordering::Relaxed);
            }
            return Err(Stopped::Undecided);
        }
        Err(stopped) => {
            compaction.abandon();
            return Err(stopped);
        }
    }

    let finished = compaction.finished;
    let new: Vec<_> = finished.iter().map(|new| (&new.sealed, &new.table)).collect();
    core.reader
        .catalog
        .replace(&numbers, &streams, &new, &|| steps.pause());
    core.view
        .write()
        .switch(&numbers, finished.iter().map(|new| new.sealed.clone()));
    for segment in inputs {
        segment.remove();
    }
    Ok(())
}

/// The streams that have records or deletions in these segments.
fn streams_of(core: &Core, steps: &Steps<'_>, segments: &[Arc<Sealed>]) -> Result<Vec<Stream>, Stopped> {
    let mut streams = BTreeSet::new();
    for segment in segments {
        let table = core.reader.ask(|_| segment.table())?;
        let deleting = table.deletions.iter().map(|(stream, _)| stream);
        for stream in table.records.iter().map(|(stream, _)| stream).chain(deleting) {
            steps.tick()?;
            streams.insert(*stream);
        }
    }
    Ok(Vec::from_iter(streams))
}

/// A compaction that is writing its segments.
struct Compaction<'a> {
    core: &'a Core,
    steps: &'a Steps<'a>,
    /// The numbers of the segments to replace.
    inputs: &'a [u64],
    rewriter: Rewriter<'a>,
    finished: Vec<Finished>,
}

impl Compaction<'_> {
    /// Writes and syncs the new segments.
    fn write(&mut self, streams: &[Stream]) -> Result<(), Stopped> {
        for output in self.plan(streams)? {
            let first = self.finished.len();
            for stream in &output.streams {
                self.copy_records(*stream)?;
            }
            self.copy_deletions(&output.streams)?;
            self.finished.extend(self.rewriter.finish()?);

            for finished in &self.finished[first..] {
                finished.sealed.placement.get_or_init(|| output.placement);
            }
        }
        Ok(self.core.files.disk.sync_folder(&self.core.files.folder)?)
    }

    /// Decides which streams share the new segments.
    fn plan(&self, streams: &[Stream]) -> Result<Vec<Output>, Stopped> {
        let mut paths = Paths::new(self.core);
        let mut pieces = Vec::new();
        let mut unowned = Vec::new();
        let mut emptied = Vec::new();
        for &stream in streams {
            self.steps.tick()?;
            let bytes = self.core.reader.ask(|_| self.live_bytes(stream))?;
            match paths.leaf(stream)? {
                None => unowned.push(stream),
                Some(_) if bytes == 0 => emptied.push(stream),
                Some(leaf) => pieces.push(Piece { stream, leaf, bytes }),
            }
        }

        let capacity = candidates::node_capacity(self.core);
        let mut outputs = placement::divide(pieces, capacity, self.core.options.segment_bytes);
        outputs.push(Output::unowned(unowned));
        // Only deletions are left of these streams, and they may lie in any segment.
        outputs[0].streams.extend(emptied);
        Ok(outputs)
    }

    /// A cursor on a stream's live records in the inputs.
    fn records(&self, stream: Stream) -> Cursor {
        self.core
            .reader
            .with_stream(stream, |found| found.cursor_inside(self.inputs))
    }

    fn live_bytes(&self, stream: Stream) -> Result<u64, StoreError> {
        let mut records = self.records(stream);
        let mut bytes = 0;
        while let Some(location) = records.next()? {
            bytes += u64::from(location.entry.bytes);
        }
        Ok(bytes)
    }

    /// Copies a stream's live records to the rewriter.
    fn copy_records(&mut self, stream: Stream) -> Result<(), Stopped> {
        let mut records = self.records(stream);
        loop {
            self.steps.tick()?;
            let found = records.next_page(STEP_RECORDS, STEP_BYTES)?;
            if found.is_empty() {
                return Ok(());
            }

            // A compaction frees its inputs in the end, so it may use as much of the disk's reserve as a deletion.
            if !self.core.has_room(Purpose::Deletions) {
                return Err(io::Error::from(ErrorKind::StorageFull).into());
            }
            for (record, location) in records.fetch(&found)?.into_iter().zip(&found) {
                let append = Append {
                    stream,
                    seq: record.seq,
                    id: location.entry.id,
                    // The record shares its buffer with all that lay between it and its neighbours, which must not stay
                    // in memory until the rewriter's next commit.
                    bytes: record.bytes.to_vec().into(),
                    budget_bytes: location.entry.budget_bytes,
                };
                self.finished.extend(self.rewriter.add(append)?);
            }
        }
    }

    /// Copies these streams' deletions that are still needed, and drops the others.
    ///
    /// A deletion is needed if a segment outside the inputs holds records that it deletes. It is also needed if it covers
    /// the highest number that the stream has used, so that this number is remembered. Queues and inboxes are exempt from
    /// the second rule. All streams of such a kind share one floor, a lower bound on their heads, which is raised instead.
    fn copy_deletions(&mut self, streams: &[Stream]) -> Result<(), Stopped> {
        let reader = &self.core.reader;
        let mut floors = BTreeMap::<Stream, u64>::new();
        for &stream in streams {
            let (head, deleted) = reader.with_stream(stream, |found| {
                (found.head(), found.route.deleted_by(self.inputs))
            });
            let floor = stream.kind.floor();

            let mut needed = Ranges::default();
            for &(from, to) in deleted.as_slice() {
                self.steps.tick()?;
                let holds_head = floor.is_none() && Some(to) == head;
                if holds_head || reader.ask(|_| self.has_records_outside(stream, from, to))? {
                    needed.add(from, to);
                } else if let Some(floor) = floor {
                    let highest = floors.entry(floor).or_default();
                    *highest = to.max(*highest);
                }
            }
            if !needed.is_empty() {
                self.rewriter.delete(stream, needed);
            }
        }

        // A floor is stored as a deletion in a stream of its own, whose head is its value.
        for (floor, highest) in floors {
            if Some(highest) > reader.own_head(floor) {
                let mut ranges = Ranges::default();
                ranges.add(0, highest);
                self.rewriter.delete(floor, ranges);
            }
        }
        Ok(())
    }

    /// Whether a segment that is not an input holds records of the stream in `from..=to`, deleted or not.
    fn has_records_outside(&self, stream: Stream, from: u64, to: u64) -> Result<bool, StoreError> {
        let reader = &self.core.reader;
        let mut records = reader.with_stream(stream, |found| found.cursor_outside(self.inputs, (from, to)));
        Ok(records.next_through(to)?.is_some())
    }

    /// Switches the manifest from the inputs to the new segments.
    fn commit(&self) -> Result<(), Stopped> {
        let mut change = Change::default();
        for number in self.inputs {
            change.set(*number, State::Removed);
        }
        for finished in &self.finished {
            change.set(finished.sealed.of.number, finished.state);
        }
        change.commit(&*self.core.control).map_err(|error| match error {
            StoreError::NotCommitted => error.into(),
            _ => Stopped::Undecided,
        })
    }

    /// Removes the new segments.
    fn abandon(self) {
        self.rewriter.abandon();
        for finished in &self.finished {
            self.core.files.remove(finished.sealed.of.number);
        }
    }
}
