//! Loads an index, one request at a time.
//!
//! A load opens the stream's id files, compares them with the store, and reads only the records that follow them.
//! Without usable files it reads the whole stream, and files the ids as it goes. The numbers of the *older* records,
//! which the files have spared it, are read when a RECON needs them.
//!
//! Whole pages are read only in the load's [turn](super::turns).

use super::filing::Occasion;
use super::page_items;
use super::turns::{LoadClass, Turn};
use crate::core::index::Index;
use crate::core::{Answer, Effects, Request, RequestId};
use crate::weald::context::env::Env;
use crate::weald::ids::GroupIdx;
use crate::weald::log::{Log, Pending};
use crate::weald::realm::group::{IndexRead, LoadStep, Loaded, Need};
use drover_storage::ids::{Fault, Job, Output, Summary};
use drover_storage::log::IndexEntry;
use drover_storage::stream::Kind;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Where a read of an index stands after an answer.
pub(super) enum Progress {
    /// It waits for the answer with this request id.
    Asked(RequestId),
    Done,
    Failed,
}

/// A load that is taking its next step.
pub(super) struct Loading<'a> {
    pub(super) log: &'a mut Log,
    pub(super) group: GroupIdx,
    pub(super) read: &'a mut IndexRead,
    pub(super) turn: &'a mut Option<Turn>,
    /// The lowest number for a new envelope. It rises with each restore, import or repair, because new envelopes must
    /// not get numbers that clients have seen. So it also tells which id files are from before one of those.
    pub(super) epoch: u64,
    pub(super) env: &'a Env,
    pub(super) fx: &'a mut dyn Effects,
}

impl Log {
    /// Requests a load's next page, from the number `from` on. If the load has no turn and none is free, it requests
    /// only the first few entries of that page (`LoadStep::Glance`).
    pub(super) fn request_page(
        &mut self,
        group: GroupIdx,
        kind: Kind,
        from: u64,
        turn: &mut Option<Turn>,
        env: &Env,
        fx: &mut dyn Effects,
    ) -> (RequestId, LoadStep) {
        if turn.is_none() {
            *turn = self.begin_turn(self.groups[group].realm, env);
        }
        let step = if turn.is_some() {
            LoadStep::Page
        } else {
            LoadStep::Glance { from }
        };
        let request_id = self.read_entries(group, kind, from, entries_max(step, env), fx);
        (request_id, step)
    }
}

/// The number of entries that a load asks for in this step.
fn entries_max(step: LoadStep, env: &Env) -> usize {
    match step {
        LoadStep::Page | LoadStep::LastFiling => page_items(env),
        LoadStep::Glance { .. } => page_items(env).div_ceil(16),
        LoadStep::Measure { .. } => 1,
    }
}

impl Loading<'_> {
    /// Continues the load of an index with the answer to its last request.
    pub(super) fn advance(mut self, answer: Answer) -> Progress {
        match answer {
            Answer::Ids(Output::Open(None) | Output::Erase) => self.ask_page(0),
            Answer::Ids(Output::Open(Some(summary))) if summary.epoch() != self.epoch => self.start_over(),
            Answer::Ids(Output::Open(Some(summary))) => self.probe(summary, 0, &[]),
            Answer::Ids(Output::Add(Err(Fault::Unreadable))) => {
                // The unreadable files may be the ones that this load has written. It starts over without writing
                // files, because it might otherwise repeat for ever.
                self.read.may_file = false;
                self.start_over()
            }
            Answer::Ids(Output::Add(result)) => {
                if let Err(Fault::Unwritable(error)) = &result {
                    self.log.pause_filing(error, self.env);
                }
                let mut index = self.take_index();
                index.end_filing(result);
                if self.read.step == LoadStep::LastFiling {
                    index.evict_all();
                    return self.finish(index);
                }

                // The load holds the least memory just after it has filed its ids, so this is where it may pass its
                // turn to a waiting load.
                let from = index.head().map_or(0, |head| head + 1);
                self.read.partial = Some(index);
                self.yield_turn(from).unwrap_or_else(|| self.ask_page(from))
            }
            Answer::Index(Ok(entries)) => {
                let Some((summary, number)) = self.read.probe.take() else {
                    return self.take_entries(&entries);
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
        let request_id = self
            .log
            .discard_files(self.group, self.read.kind, self.env, self.fx);
        request_id.map_or(Progress::Failed, Progress::Asked)
    }

    /// Takes the entries that the load has asked for in its present step.
    fn take_entries(mut self, entries: &[IndexEntry]) -> Progress {
        if let Some(turn) = self.turn {
            turn.pages += 1;
        }

        let is_full = entries.len() == entries_max(self.read.step, self.env);
        match (self.read.step, entries.last()) {
            // The entries are not kept, because thousands of loads may be waiting.
            (LoadStep::Glance { from }, Some(last)) if is_full => {
                self.read.step = LoadStep::Measure { from };
                let beyond = last.seq + page_items(self.env) as u64;
                let request_id = self
                    .log
                    .read_entries(self.group, self.read.kind, beyond, 1, self.fx);
                Progress::Asked(request_id)
            }
            (LoadStep::Measure { from }, None) => self.queue(LoadClass::Short, from),
            (LoadStep::Measure { from }, Some(_)) => self.queue(LoadClass::Long, from),
            _ if self.read.need == Need::Older => self.add_older(entries),
            _ => self.add_page(entries),
        }
    }

    /// If the load's turn is over, passes it on and queues the request for the page at `from` until the load's next
    /// turn. Returns `None` if the load may go on at once.
    fn yield_turn(&mut self, from: u64) -> Option<Progress> {
        let turn = self.turn.take_if(|turn| self.log.turns.is_over(turn))?;
        self.log.end_turn(Some(turn), self.env, self.fx);
        Some(self.queue(turn.class, from))
    }

    /// Asks for the page at `from` in the load's next turn.
    fn queue(&mut self, class: LoadClass, from: u64) -> Progress {
        if !self.keeps_pages()
            && let Some(index) = &mut self.read.partial
        {
            index.evict_all();
        }
        self.read.step = LoadStep::Page;
        self.read.has_queued = true;

        let group = &self.log.groups[self.group];
        let realm = group.realm;
        let request = Request::Index {
            stream: group.stream_name(self.read.kind),
            from,
            max: page_items(self.env),
        };
        let request_id = self
            .log
            .pending_requests
            .issue(Pending::Index { group: self.group });
        self.log
            .await_turn(realm, class, request_id, request, self.env, self.fx);
        Progress::Asked(request_id)
    }

    fn add_page(mut self, entries: &[IndexEntry]) -> Progress {
        let mut index = self.take_index();
        // A program that embeds the engine and has no paged reads sends the whole index each time.
        let known = entries.partition_point(|entry| Some(entry.seq) <= index.head());
        let entries = &entries[known..];

        // Only a full page can be followed by another.
        let last_of_full = entries.last().filter(|_| entries.len() == page_items(self.env));

        let group = &self.log.groups[self.group];
        let stream = group.stream_name(self.read.kind);
        // While loads are queued and memory is short, a load ends only when its ids have left memory. A slow disk then
        // slows the loads down, instead of letting their ids pile up.
        let is_crowded = self.read.has_queued && !self.log.index_memory.is_ample(self.env);
        let occasion = match last_of_full {
            Some(_) => Some(Occasion::Growth),
            None => is_crowded.then_some(Occasion::Shortage),
        };
        let unfiled = index.unfiled() + entries.len();
        let is_filing_due = self.read.may_file
            && occasion.is_some_and(|occasion| unfiled >= occasion.records_min(group, self.env));

        let progress = match (self.log.writable_files(self.env), last_of_full) {
            // The next page waits for the files, so that a long history is never in memory at once.
            (Some(files), _) if is_filing_due => {
                if last_of_full.is_none() {
                    self.read.step = LoadStep::LastFiling;
                }
                index.load(entries, self.keeps_pages());
                let job = Job::Add(index.begin_filing(stream, None));
                Progress::Asked(self.log.write_files(self.group, files, job, self.fx))
            }
            // The store reads the next page while this one is added.
            (_, Some(last)) => {
                let progress = self.ask_page(last.seq + 1);
                index.load(entries, self.keeps_pages());
                progress
            }
            (_, None) => {
                index.load(entries, self.keeps_pages());
                return self.finish(index);
            }
        };
        self.read.partial = Some(index);
        progress
    }

    fn finish(&mut self, index: Box<Index>) -> Progress {
        *self.log.groups[self.group].stream(self.read.kind) = Loaded::Warm(index);
        self.env.directory.index_counts.loads.fetch_add(1, Relaxed);
        Progress::Done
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

        let from = entries[count - 1].seq + 1;
        older.load(&entries[..count], keeps_pages);
        self.read.partial = Some(older);
        self.yield_turn(from).unwrap_or_else(|| self.ask_page(from))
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
        let (request_id, step) =
            self.log
                .request_page(self.group, self.read.kind, from, self.turn, self.env, self.fx);
        self.read.step = step;
        Progress::Asked(request_id)
    }

    /// Pages are kept only for a request that will scan them, and only while there is memory to spare.
    fn keeps_pages(&self) -> bool {
        self.read.is_for_scan && self.log.index_memory.is_ample(self.env)
    }
}
