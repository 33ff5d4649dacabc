//! Loads an index, one request at a time.
//!
//! A load opens the stream's id files, compares them with the store, and reads only the records that follow them.
//! Without usable files it reads the whole stream, and files the ids as it goes. The numbers of the *older* records,
//! which the files have spared it, are read when a RECON or a DROP needs them.

use super::filing::Occasion;
use super::page_items;
use crate::core::index::Index;
use crate::core::internal::Effects;
use crate::core::{Answer, Ticket};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::log::Log;
use crate::weald::realm::group::{IndexRead, Loaded, Need};
use drover_storage::internal::ids::{Fault, Job, Output, Summary};
use drover_storage::log::IndexEntry;
use drover_storage::stream::Kind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Where a read of an index stands after an answer.
pub(super) enum Progress {
    /// It waits for the answer with this ticket.
    Asked(Ticket),
    Done,
    Failed,
}

/// A load that is taking its next step.
pub(super) struct Loading<'a> {
    pub(super) log: &'a mut Log,
    pub(super) group: GroupIdx,
    pub(super) read: &'a mut IndexRead,
    /// The lowest number for a new envelope. It rises with each restore, import or repair, because new envelopes must
    /// not get numbers that clients have seen. So it also tells which id files are from before one of those.
    pub(super) epoch: u64,
    pub(super) env: &'a Env,
    pub(super) fx: &'a mut dyn Effects,
}

impl Loading<'_> {
    /// Continues the load of an index with the answer to its last request.
    pub(super) fn advance(mut self, answer: Answer) -> Progress {
        match answer {
            Answer::Ids(Output::Open(None) | Output::Erase) => self.ask_page(0),
            Answer::Ids(Output::Open(Some(summary))) if summary.epoch() != self.epoch => self.start_over(),
            Answer::Ids(Output::Open(Some(summary))) => self.probe(summary, 0, &[]),
            Answer::Ids(Output::Add(Err(Fault::Unreadable))) => {
                // These may be the files that this load has written, so writing them again might never end.
                self.read.may_file = false;
                self.start_over()
            }
            Answer::Ids(Output::Add(result)) => {
                if let Err(Fault::Unwritable(error)) = &result {
                    self.log.pause_filing(error, self.env);
                }
                let mut index = self.take_index();
                index.end_filing(result);
                self.read_on(index)
            }
            Answer::Index(Ok(entries)) if self.read.need == Need::Older => self.add_older(&entries),
            Answer::Index(Ok(entries)) => {
                let Some((summary, number)) = self.read.probe.take() else {
                    return self.add_page(&entries);
                };
                let is_accepted = summary
                    .probes()
                    .nth(number)
                    .is_some_and(|probe| probe.accepts(&entries));
                if is_accepted {
                    self.probe(summary, number + 1, &entries)
                } else {
                    self.start_over()
                }
            }
            _ => Progress::Failed,
        }
    }

    /// Makes the summary's probe with this number. After the last one, the index begins with that probe's answer,
    /// `previous`.
    fn probe(mut self, summary: Arc<Summary>, number: usize, previous: &[IndexEntry]) -> Progress {
        let next = summary.probes().nth(number).map(|probe| (probe.from, probe.max));
        if let Some((from, max)) = next {
            self.read.probe = Some((summary, number));
            return Progress::Asked(
                self.log
                    .read_entries(self.group, self.read.kind, from, max, self.fx),
            );
        }

        let mut index = self.take_index();
        index.continue_from(summary);
        index.load(previous, self.keeps_pages());
        self.read_on(index)
    }

    /// Discards the stream's files, and what has been loaded.
    fn start_over(self) -> Progress {
        self.read.partial = None;
        let ticket = self
            .log
            .discard_files(self.group, self.read.kind, self.env, self.fx);
        ticket.map_or(Progress::Failed, Progress::Asked)
    }

    fn add_page(mut self, entries: &[IndexEntry]) -> Progress {
        let mut index = self.take_index();
        // A program that embeds the engine and has no paged reads sends the whole index each time.
        let known = entries.partition_point(|entry| Some(entry.seq) <= index.head());
        let entries = &entries[known..];

        // Only a full page can be followed by another.
        let Some(last) = entries.last().filter(|_| entries.len() == page_items(self.env)) else {
            index.load(entries, self.keeps_pages());
            *self.log.groups[self.group].stream(self.read.kind) = Loaded::Warm(index);
            self.env.directory.index_counts.loads.fetch_add(1, Relaxed);
            return Progress::Done;
        };

        let group = &self.log.groups[self.group];
        let stream = group.stream_name(self.read.kind);
        let has_enough = index.unfiled() + entries.len() >= Occasion::Growth.records_min(group, self.env);
        let progress = match self.log.writable_files(self.env) {
            // The next page waits for the files, so that a long history is never in memory at once.
            Some(files) if has_enough && self.read.may_file => {
                index.load(entries, self.keeps_pages());
                let job = Job::Add(index.begin_filing(stream, None));
                Progress::Asked(self.log.write_files(self.group, files, job, self.fx))
            }
            // The store reads the next page while this one is added.
            _ => {
                let progress = self.ask_page(last.seq + 1);
                index.load(entries, self.keeps_pages());
                progress
            }
        };
        self.read.partial = Some(index);
        progress
    }

    /// Continues the load of the records that precede those in the group's index.
    fn add_older(mut self, entries: &[IndexEntry]) -> Progress {
        let keeps_pages = self.keeps_pages();
        let Loaded::Warm(index) = self.log.groups[self.group].stream(self.read.kind) else {
            return Progress::Failed;
        };

        let mut older = self
            .read
            .partial
            .take()
            .unwrap_or_else(|| Box::new(index.for_older()));
        let count = entries.partition_point(|entry| entry.seq < index.seq(0));
        if count < page_items(self.env) {
            older.load(&entries[..count], keeps_pages);
            index.prepend(*older);
            return Progress::Done;
        }

        let progress = self.ask_page(entries[count - 1].seq + 1);
        older.load(&entries[..count], keeps_pages);
        self.read.partial = Some(older);
        progress
    }

    /// Takes the part of the index that has been loaded so far.
    fn take_index(&mut self) -> Box<Index> {
        let first_seq = if self.read.kind == Kind::ENVELOPES {
            self.epoch
        } else {
            0
        };
        let empty = || {
            Box::new(Index::new(
                first_seq,
                self.epoch,
                page_items(self.env),
                self.env.secret,
            ))
        };
        self.read.partial.take().unwrap_or_else(empty)
    }

    /// Asks for the page that follows `index`.
    fn read_on(mut self, index: Box<Index>) -> Progress {
        let from = index.head().map_or(0, |head| head + 1);
        self.read.partial = Some(index);
        self.ask_page(from)
    }

    fn ask_page(&mut self, from: u64) -> Progress {
        let max = page_items(self.env);
        Progress::Asked(
            self.log
                .read_entries(self.group, self.read.kind, from, max, self.fx),
        )
    }

    /// Pages are kept only for a request that will scan them, and only while there is memory to spare.
    fn keeps_pages(&self) -> bool {
        self.read.is_for_scan && self.log.index_memory.is_ample(self.env)
    }
}
