//! What a stream's id files cover, and the few reads that tell whether the store has anything that they lack.
//!
//! The reads are samples, and would miss a history that differs only in its middle. So whoever puts a store back by other
//! means than Drover's commands should delete the folder `ids`.

use super::run::Run;
use super::{Entry, prefix};
use crate::log::IndexEntry;
use crate::stream::Stream;
use bytes::{Buf as _, BufMut as _};
use std::cmp::Reverse;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// The length of an encoded summary. It has room for 64 runs, and each run is twice as long as the next.
pub(super) const SUMMARY_BYTES: usize = 2048;
/// The name and version of the format. Files of another format are rebuilt.
const MAGIC: &[u8] = b"drover-ids-1";
/// The newest records whose ids are compared with the store.
const NEWEST_MAX: usize = 16;
/// The spans that are compared with the store: the first, and the newest ones.
const SPANS_MAX: usize = 4;
/// The records at the front of a span that are compared with the store. History is deleted from the front, but a few
/// checkpoints stay there.
const SPAN_RECORDS_MAX: u64 = 64;

/// Consecutive numbers of records, and the gap before them.
#[derive(Clone, Debug)]
struct Span {
    gap_from: u64,
    seqs: Range<u64>,
}

/// The sequence numbers of the records that are left after a stream's old history was deleted, such as its checkpoints.
#[derive(Debug)]
pub(super) struct Remainder {
    /// The deletion has touched only records with a lower number, so only those are listed.
    pub(super) barrier: u64,
    /// The ranges of consecutive numbers, ascending.
    ranges: Vec<Range<u64>>,
    pub(super) records: u64,
}

impl Remainder {
    pub(super) fn below(barrier: u64) -> Self {
        Self {
            barrier,
            ranges: Vec::new(),
            records: 0,
        }
    }

    /// Adds a number that is higher than all others.
    pub(super) fn push(&mut self, seq: u64) {
        match self.ranges.last_mut() {
            Some(last) if last.end == seq => last.end += 1,
            _ => self.ranges.push(seq..seq + 1),
        }
        self.records += 1;
    }

    /// Whether the record with the number `seq` has survived the deletion, so that its id must stay in the files.
    pub(super) fn keeps(&self, seq: u64) -> bool {
        if seq >= self.barrier {
            return true;
        }

        // The ranges ascend, so only the first one that ends after `seq` can contain it.
        let ranges_before = self.ranges.partition_point(|range| range.end <= seq);
        match self.ranges.get(ranges_before) {
            Some(range) => range.contains(&seq),
            None => false,
        }
    }
}

/// The state of a stream's files, which list all its records below [`Summary::end`], and perhaps deleted ones too. Each
/// run's file ends with the summary that held when it was written.
#[derive(Clone, Debug)]
pub struct Summary {
    pub(super) stream: Stream,
    epoch: u64,
    /// The key of the runs' fingerprints.
    pub(super) key: u64,
    /// The runs, oldest first.
    pub(super) runs: Vec<Run>,
    spans: Vec<Span>,
    newest: Vec<Entry>,
    /// The barrier of the last trimming, or 0. This field and the next are encoded last, where release 0.6.0 writes
    /// zeros and reads nothing.
    trimmed_below: u64,
    /// How many records the last trimming has left below its barrier.
    records_left: u64,
}

/// A read of the store's index whose result a [`Summary`] predicts.
pub struct Probe<'a> {
    /// The number to read from.
    pub from: u64,
    /// The number of entries to read.
    pub max: usize,
    expected: Expected<'a>,
}

enum Expected<'a> {
    Seqs(Range<u64>),
    Entries(&'a [Entry]),
}

impl Probe<'_> {
    /// Whether the id files may be used, given the store's answer to this probe. Older records may have been deleted,
    /// which does no harm because the store confirms each match. If one of the newest records has been deleted, the
    /// files are rejected. So little of the stream is left then that new files cost next to nothing.
    pub fn accepts(&self, stored: &[IndexEntry]) -> bool {
        let mut stored = stored.iter().map(|entry| Entry {
            seq: entry.seq,
            prefix: prefix(&entry.id),
        });
        match &self.expected {
            Expected::Seqs(seqs) => stored.all(|entry| entry.seq >= seqs.start),
            Expected::Entries(entries) => stored.eq(entries.iter().copied()),
        }
    }

    /// The highest of the predicted numbers that an accepted answer lacks.
    pub(super) fn highest_missing(&self, stored: &[IndexEntry]) -> Option<u64> {
        let Expected::Seqs(seqs) = &self.expected else {
            return None;
        };
        seqs.clone()
            .rfind(|seq| stored.iter().all(|entry| entry.seq != *seq))
    }
}

impl Summary {
    pub(super) fn empty(stream: Stream, epoch: u64, key: u64) -> Self {
        Self {
            stream,
            epoch,
            key,
            runs: Vec::new(),
            spans: Vec::new(),
            newest: Vec::new(),
            trimmed_below: 0,
            records_left: 0,
        }
    }

    /// The [`Addition::epoch`](super::Addition::epoch) with which the files were begun.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// One more than the highest number in the files.
    pub fn end(&self) -> u64 {
        self.newest.last().map_or(0, |last| last.seq + 1)
    }

    /// The number of records in the files.
    pub fn records(&self) -> usize {
        self.runs.iter().map(|run| run.pairs as usize).sum()
    }

    /// A number that tells this summary from all others.
    pub fn version(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.name)
    }

    /// The memory that the summary takes.
    pub fn bytes(&self) -> usize {
        let lists = size_of_val(&*self.runs) + size_of_val(&*self.spans) + size_of_val(&*self.newest);
        size_of::<Self>() + lists
    }

    /// A sort key for the summaries in a stream's folder, of which the highest is the current one. That is the summary
    /// that covers the most records, and among those the one that has been trimmed furthest.
    pub(super) fn precedence(&self) -> impl Ord + use<> {
        (self.end(), self.trimmed_below, Reverse(self.records_left))
    }

    /// The reads whose results must all be [accepted](Probe::accepts) before the files are used. The first ones notice
    /// deleted history that has come back. The last one reads the newest records in the files, and notices a stream that
    /// has been rolled back or replaced.
    pub fn probes(&self) -> impl Iterator<Item = Probe<'_>> {
        let spans = self.spans.iter().map(|Span { gap_from, seqs }| {
            let count = (seqs.end - seqs.start).min(SPAN_RECORDS_MAX);
            Probe {
                from: *gap_from,
                max: count as usize,
                expected: Expected::Seqs(seqs.start..seqs.start + count),
            }
        });
        spans.chain(self.newest.first().map(|first| Probe {
            from: first.seq,
            max: self.newest.len(),
            expected: Expected::Entries(&self.newest),
        }))
    }

    /// Notes the stream's next records, which ascend.
    pub(super) fn cover(&mut self, entries: &[Entry]) {
        for entry in entries {
            self.cover_seqs(entry.seq..entry.seq + 1);
        }

        let newest = self.newest.iter().chain(entries).rev().take(NEWEST_MAX);
        self.newest = newest.copied().collect();
        self.newest.reverse();
    }

    /// Notes numbers that are higher than those of all spans.
    fn cover_seqs(&mut self, seqs: Range<u64>) {
        match self.spans.last_mut() {
            Some(last) if last.seqs.end == seqs.start => last.seqs.end = seqs.end,
            last => {
                let gap_from = last.map_or(0, |last| last.seqs.end);
                self.push_span(Span { gap_from, seqs });
            }
        }
    }

    fn push_span(&mut self, span: Span) {
        if self.spans.len() == SPANS_MAX {
            self.spans.remove(1);
        }
        self.spans.push(span);
    }

    /// Whether the files list nothing below the remainder's barrier but the remainder.
    pub(super) fn is_trimmed_to(&self, remainder: &Remainder) -> bool {
        (self.trimmed_below, self.records_left) == (remainder.barrier, remainder.records)
    }

    /// Notes that the files have been trimmed. The probes then notice if the deleted records come back.
    pub(super) fn trim(&mut self, remainder: &Remainder) {
        let barrier = remainder.barrier;
        self.trimmed_below = barrier;
        self.records_left = remainder.records;

        let mut above = std::mem::take(&mut self.spans);
        above.retain(|span| span.seqs.end > barrier);
        for seqs in &remainder.ranges {
            self.cover_seqs(seqs.clone());
        }

        // The barrier is the number of a record. If no span covers that record, it gets a span of its own, so that the
        // gap of deleted records before it is probed too.
        if above.first().is_some_and(|first| first.gap_from > barrier) {
            self.cover_seqs(barrier..barrier + 1);
        }
        for span in above {
            if span.gap_from <= barrier {
                self.cover_seqs(span.seqs.start.max(barrier)..span.seqs.end);
            } else {
                self.push_span(span);
            }
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut words = vec![self.epoch, self.key];
        words.push(self.runs.len() as u64);
        for run in &self.runs {
            words.extend([run.name, run.pairs, run.blocks]);
        }
        words.push(self.spans.len() as u64);
        for span in &self.spans {
            words.extend([span.gap_from, span.seqs.start, span.seqs.end]);
        }
        words.push(self.newest.len() as u64);
        for entry in &self.newest {
            words.extend([entry.seq, entry.prefix]);
        }
        words.extend([self.trimmed_below, self.records_left]);

        let mut bytes = heading(self.stream);
        for word in words {
            bytes.put_u64_le(word);
        }
        bytes.resize(SUMMARY_BYTES - 8, 0);
        bytes.put_u64_le(xxh3_64(&bytes));
        bytes
    }

    /// Returns `None` unless the bytes are an intact summary of this stream.
    pub(super) fn decode(stream: Stream, bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk()?;
        if xxh3_64(body) != u64::from_le_bytes(*checksum) {
            return None;
        }
        let mut rest = body.strip_prefix(&heading(stream)[..])?;
        let mut word = || rest.try_get_u64_le().ok();

        let mut summary = Self::empty(stream, word()?, word()?);
        for _ in 0..word()? {
            summary.runs.push(Run {
                name: word()?,
                pairs: word()?,
                blocks: word()?,
            });
        }
        for _ in 0..word()? {
            summary.spans.push(Span {
                gap_from: word()?,
                seqs: word()?..word()?,
            });
        }
        for _ in 0..word()? {
            summary.newest.push(Entry {
                seq: word()?,
                prefix: word()?,
            });
        }
        summary.trimmed_below = word()?;
        summary.records_left = word()?;
        Some(summary)
    }
}

fn heading(stream: Stream) -> Vec<u8> {
    [MAGIC, &[stream.kind.0], &stream.key].concat()
}
