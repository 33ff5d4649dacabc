//! The log's side of the [`crate::Store`] requests. Appends are queued for a writer thread, and reads for the reader threads.

use super::backup::frozen::FrozenLog;
use super::backup::snapshot::LogSnapshot;
use super::layout::format::Batch;
use super::layout::{manifest, timeline};
use super::read::ahead::Ahead;
use super::read::reader::Reader;
use super::upkeep::erase::LogEraser;
use super::write::maintenance::{Task, lock};
use super::write::writers::Request;
use super::{Job, SegmentLog};
use crate::log::{IndexEntry, Outline, Record};
use crate::stream::{Kind, Listed, Part, Stream};
use crate::{Done, RealmId, StoreError, Timelines};
use drover_common::pace::Pace;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

/// These methods follow the contracts of [`crate::Store`].
impl SegmentLog {
    pub(crate) fn append_parts(&self, parts: Vec<Part>, done: Done<()>) {
        let realms = parts.iter().map(|part| part.realm.clone()).collect();
        self.note_clients();
        self.writing.append(Request::new(parts.into(), realms, done));
    }

    /// Appends a batch that belongs to no realm. Order is kept only within a realm, so with several writer threads this
    /// batch may be committed before any earlier batch that is still unanswered, even another one without a realm.
    pub(crate) fn append(&self, batch: Batch, done: Done<()>) {
        self.writing.append(Request::new(batch, Vec::new(), done));
    }

    pub(crate) fn head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.ask(move |reader| Ok(reader.head(stream)), done);
    }

    /// The highest number that the stream itself has used. Unlike `head`, this ignores the [floor](Kind::floor), which
    /// stands in for the numbers of removed streams of the same kind.
    pub(crate) fn own_head(&self, stream: Stream, done: Done<Option<u64>>) {
        self.ask(move |reader| Ok(reader.own_head(stream)), done);
    }

    pub(crate) fn outline(&self, stream: Stream, last: u64, done: Done<Option<Outline>>) {
        let origin = self.core.origin();
        self.ask(
            move |reader| reader.outline(&origin, stream, last).map(Some),
            done,
        );
    }

    pub(crate) fn index(&self, stream: Stream, from: u64, max: usize, done: Done<Vec<IndexEntry>>) {
        self.ask(move |reader| reader.index(stream, from, max), done);
    }

    pub(crate) fn streams(
        &self,
        kind: Option<Kind>,
        after: Option<Stream>,
        max: usize,
        done: Done<Vec<Listed>>,
    ) {
        self.ask(move |reader| reader.streams(kind, after, max), done);
    }

    /// Lists the realms' usages. `scan` reads the manifest as [`crate::Store::scan`] does.
    pub(crate) fn usages(
        &self,
        after: Option<RealmId>,
        max: usize,
        scan: impl Fn(Vec<u8>, usize) -> Result<crate::Records, StoreError> + Send + 'static,
        done: Done<Vec<(RealmId, u64)>>,
    ) {
        let list = move |reader: &Reader| {
            // The usages in memory are read before those in the manifest. Sealing moves them from memory to the
            // manifest, so the other order could miss one.
            let view = reader.view.read();

            // A usage of 0 is not listed, so it does not count towards `max`. It is still kept, to override an older
            // value in the manifest.
            let mut recent = BTreeMap::new();
            let mut listed = 0;
            for (realm, usage) in view.lock_hot().usages(after.as_ref()) {
                if manifest::is_listed(&realm, usage.bytes) {
                    listed += 1;
                }
                if listed > max {
                    break;
                }
                recent.insert(realm, usage.bytes);
            }
            drop(view);

            manifest::usages(&scan, recent, after.as_ref(), max)
        };
        self.ask(list, done);
    }

    /// Lists the timelines. `scan` reads the manifest as [`crate::Store::scan`] does.
    pub(crate) fn timelines(
        &self,
        scan: &dyn Fn(Vec<u8>, usize) -> Result<crate::Records, StoreError>,
    ) -> Result<Timelines, StoreError> {
        let prefix = timeline::prefix_of(&self.core.store);

        // Sealing moves stamps from memory to the manifest, so they are read in this order.
        let mut recent = Vec::new();
        for (realm, usage) in self.core.view.read().lock_hot().usages(Some(&prefix)) {
            if !realm.0.starts_with(&*prefix.0) {
                break;
            }
            recent.push((realm, usage.bytes));
        }
        let saved = manifest::usages_within(scan, &prefix)?;

        // A stamp in memory overrides the manifest's, and as with any usage, 0 stands for none.
        let mut timelines = Timelines::new();
        for (name, lsn) in saved.into_iter().chain(recent) {
            timelines.insert(name.0.to_string(), lsn);
        }
        timelines.retain(|_, lsn| *lsn > 0);
        Ok(timelines)
    }

    pub(crate) fn read(
        &self,
        stream: Stream,
        from: u64,
        records_max: usize,
        bytes_max: usize,
        done: Done<Vec<Record>>,
    ) {
        self.ask_records(
            move |reader| reader.read(stream, from, records_max, bytes_max),
            done,
        );
    }

    pub(crate) fn read_seqs(
        &self,
        stream: Stream,
        seqs: Vec<u64>,
        bytes_max: usize,
        done: Done<Vec<Record>>,
    ) {
        self.ask_records(
            move |reader| Ok((reader.read_seqs(stream, &seqs, bytes_max)?, None)),
            done,
        );
    }

    pub(crate) fn usage(&self, realm: RealmId, done: Done<u64>) {
        let known = self.core.view.read().lock_hot().usage(&realm);
        match known {
            Some(usage) => self.ask(move |_| Ok(usage.bytes), done),
            None => manifest::usage(&*self.core.control, &realm, done),
        }
    }

    pub(crate) fn reclaim(&self) {
        let maintenance = &self.writing.maintenance;
        let (waiter, ended) = mpsc::channel();
        lock(&maintenance.waiters).freeing.push(waiter);
        maintenance.request(Task::Compact);
        let _ = ended.recv();
    }
}

impl SegmentLog {
    pub(crate) fn eraser(&self) -> LogEraser {
        LogEraser(self.writing.clone())
    }

    /// See [`FrozenLog::of`].
    pub(crate) fn freeze<T>(&self, also: impl FnOnce() -> T) -> (FrozenLog, T) {
        FrozenLog::of(&self.core, also)
    }

    /// See [`LogSnapshot::of`].
    pub(crate) fn snapshot<T>(&self, also: impl FnOnce() -> T) -> (LogSnapshot, T) {
        LogSnapshot::of(&self.core, also)
    }

    /// See [`crate::Store::note_refusal`].
    pub(crate) fn note_refusal(&self, needed_bytes: u64) {
        self.core.refusals.note(needed_bytes);
    }

    /// Notes that clients are being served, so that background work leaves them most of the time.
    pub(crate) fn note_clients(&self) {
        self.core.clients.note();
    }

    /// The pace for background work that is not urgent.
    pub(crate) fn pace(&self) -> Pace {
        self.core.pace(|| false)
    }

    /// Queues a read for the reader threads. If the queue is full, `done` is called at once with an error.
    fn ask<T: 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, StoreError> + Send + 'static,
        done: Done<T>,
    ) {
        let job: Job = Box::new(move |reader| {
            let result = match reader {
                Some(reader) => {
                    catch_unwind(AssertUnwindSafe(|| reader.ask(&read))).unwrap_or(Err(StoreError::Damaged))
                }
                None => Err(StoreError::NotCommitted),
            };
            done(result);
        });
        self.note_clients();
        if let Err(job) = self.reads.jobs.push(job) {
            crate::health::LAST_FAILURE.note("too many reads are waiting for the disk");
            job(None);
        }
    }

    /// Like [`Self::ask`], for a read that returns records. It reports their size to the logic that decides on direct
    /// I/O, and starts any read-ahead once the records are delivered.
    fn ask_records(
        &self,
        read: impl Fn(&Reader) -> Result<(Vec<Record>, Option<Ahead>), StoreError> + Send + 'static,
        done: Done<Vec<Record>>,
    ) {
        let bypass = self.writing.bypass.clone();
        let deliver = move |result: Result<(Vec<Record>, Option<Ahead>), _>| match result {
            Ok((records, ahead)) => {
                bypass.was_read(records.iter().map(|record| record.bytes.len()).sum());
                done(Ok(records));
                if let Some(ahead) = ahead {
                    ahead.request();
                }
            }
            Err(error) => done(Err(error)),
        };
        self.ask(read, Box::new(deliver));
    }
}
