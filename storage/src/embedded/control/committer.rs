//! The control store's writer thread. The requests that arrived during the last sync become one commit group, of up to
//! [`GROUP_BYTES_MAX`]. A request is refused if it would use too much of the [reserve](super::reserve), while the store's folder is
//! moved, and after a failure ([`super::recovery`]).
//!
//! A group is one fjall batch, with one checksum, one lock and one sync. It is atomic as a whole, and so is each request
//! in it. Its first item holds its number, for [`crate::embedded::checks::audit`]. fjall syncs the journal before the
//! batch becomes visible, so readers see only durable data.
//!
//! Several writes to one key within a group are merged into one item, because a batch's items share a sequence number.
//! The overlay that merges them also lets each request's checks see the writes of earlier requests.

use super::name_counts::NameCounts;
use super::reserve::Urgency;
use super::state::{Handle, Health};
use crate::answer::{Responder, guarded};
use crate::control::{Check, ControlBatch, DirectoryKey, Outcome};
use crate::embedded::layout::marker::Marker;
use crate::embedded::layout::synced::Synced;
use crate::embedded::layout::tables::{self, GroupMark, KEY_BYTES_MAX, Tables};
use crate::formats::Formats;
use crate::space::Gauge;
use crate::{RealmId, StoreError};
use bytes::Bytes;
use drover_common::wake_queue::{Parked, WakeQueue};
use fjall::{OwnedWriteBatch, PersistMode};
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

/// A commit group (the requests that share one sync) takes no further requests at this size, so that a burst of large
/// records does not delay the first request for long.
const GROUP_BYTES_MAX: usize = 8 << 20;

/// A request to the committer.
pub(super) enum Request {
    /// [`crate::Store::commit`].
    Commit(RealmId, ControlBatch, Responder<Outcome>),
    /// [`crate::Store::claim`].
    Claim(RealmId, Vec<DirectoryKey>, Responder<Vec<RealmId>>),
    /// Replaces the database with this [copy](super::rewrite).
    Switch(Box<Tables>, Responder<std::io::Result<()>>),
}

impl Request {
    /// Fails the request as not committed.
    pub(super) fn refuse(self) {
        match self {
            Self::Commit(_, _, done) => done.give(Err(StoreError::NotCommitted)),
            Self::Claim(_, _, done) => done.give(Err(StoreError::NotCommitted)),
            Self::Switch(copy, done) => {
                // Close the copied database first, because the answer makes the caller remove that database's folder.
                drop(copy);
                done.give(Err(StoreError::NotCommitted));
            }
        }
    }

    fn urgency(&self) -> Urgency {
        match self {
            Self::Commit(partition, batch, _) => Urgency::of_commit(partition, batch),
            Self::Claim(owner, keys, _) => Urgency::of_claim(owner, keys),
            Self::Switch(..) => Urgency::Relief,
        }
    }

    fn deletes(&self) -> bool {
        matches!(self, Self::Commit(_, batch, _) if batch.writes.iter().any(|write| write.value.is_none()))
    }

    /// Estimates the bytes that the request adds to the journal.
    fn bytes(&self) -> usize {
        const ITEM: usize = 96;
        match self {
            Self::Commit(_, batch, _) => {
                let values = batch
                    .writes
                    .iter()
                    .map(|w| w.value.as_ref().map_or(0, Bytes::len));
                values.map(|bytes| ITEM + bytes).sum::<usize>() + ITEM * batch.directory.len()
            }
            Self::Claim(_, keys, _) => keys.len() * ITEM,
            Self::Switch(..) => 0,
        }
    }
}

/// A request whose result is decided, waiting for the sync.
pub(super) struct Decided {
    /// Whether the request added any write to its commit group. If the group fails, such a request gets the group's
    /// error, and any other gets `NotCommitted`.
    wrote: bool,
    /// Answers the request: with the given error, or with the request's own result if given `None`.
    answer: Box<dyn FnOnce(Option<StoreError>) + Send>,
}

impl Decided {
    fn new<T: Send + 'static>(wrote: bool, result: Result<T, StoreError>, done: Responder<T>) -> Self {
        let answer = Box::new(move |failed: Option<StoreError>| match failed {
            Some(error) => done.give(Err(error)),
            None => done.give(result),
        });
        Self { wrote, answer }
    }
}

/// Whether the committer accepts writes.
#[derive(Clone, Copy, Debug)]
pub(super) enum State {
    /// Writes are accepted.
    Accepting,
    /// A write failed. Writes are refused until a retry succeeds.
    Down { retry_at: Instant, backoff: Duration },
    /// Writes are refused until a restart; see [`crate::embedded::Embedded::has_failed`].
    Failed,
}

/// While writes fail, how often the committer refuses queued requests and checks for shutdown.
const REFUSE_EVERY: Duration = Duration::from_millis(20);
/// While no requests come, how often the committer checks that fjall's background work has not failed.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The state of the committer thread.
pub(super) struct Committer<'a> {
    pub(super) database: &'a Handle,
    pub(super) health: &'a Health,
    pub(super) name_counts: &'a NameCounts,
    pub(super) marker: &'a OnceLock<Arc<Marker>>,
    /// The number of the last commit group that was written or attempted.
    pub(super) group: u64,
    pub(super) store: [u8; 16],
    pub(super) synced: Synced,
    pub(super) folder: PathBuf,
    pub(super) state: State,
    /// For each [`Urgency`], whether the last check found too little disk space for it. Only changes are logged.
    pub(super) full: [bool; Urgency::COUNT],
}

/// The outcome of writing a commit group: the requests that share one fjall batch and one sync.
pub(super) enum Written {
    /// The group is durable, or had nothing to write.
    Durable,
    /// fjall rejected the batch without writing it, because it accepts no more writes after an earlier failure.
    Refused,
    /// The write or the sync failed. `Committer::outcome` finds out which, since a failed write can be recovered from.
    Broken,
    /// The outcome is unknown: fjall panicked, the database is closed, or the group is durable but `SYNCED` could not
    /// be written.
    Unknown,
}

impl Committer<'_> {
    /// The thread's main loop.
    pub(super) fn run(mut self, requests: &WakeQueue<Request, Parked>, closed: impl Fn() -> bool) {
        // This thread is the queue's only consumer.
        let consumer = 0;
        requests.waker(consumer).register();
        loop {
            if let State::Down { retry_at, .. } = self.state {
                // Check before draining the queue, so that a request pushed just before the close is still answered.
                let is_closed = closed();
                while let Some(request) = requests.pop() {
                    guarded("an answer to a commit", || request.refuse());
                }
                if is_closed {
                    break;
                }
                if Instant::now() < retry_at || !self.health.folder.is_in_place() {
                    thread::park_timeout(REFUSE_EVERY);
                } else {
                    self.recover();
                }
                continue;
            }

            // This is `WakeQueue::pop_wait`, with a limit on the sleep.
            let is_closed = closed();
            let Some(first) = requests.pop() else {
                if is_closed {
                    break;
                }
                self.check_background_work();
                if requests.sleep_begin(consumer) {
                    if !closed() {
                        thread::park_timeout(CHECK_EVERY);
                    }
                    requests.sleep_end(consumer);
                }
                continue;
            };

            let mut bytes = first.bytes();
            let mut taken = vec![first];
            while bytes < GROUP_BYTES_MAX
                && let Some(next) = requests.pop()
            {
                bytes += next.bytes();
                taken.push(next);
            }

            // A request to replace the database with its rewritten copy is never part of a commit group. It runs after
            // the other requests are committed. Rewrites run one at a time, so there is at most one such request.
            let switch = taken
                .iter()
                .position(|request| matches!(request, Request::Switch(..)));
            let switch = switch.map(|at| taken.remove(at));
            if !taken.is_empty() {
                self.commit(taken, bytes as u64);
            }
            if let Some(Request::Switch(copy, done)) = switch {
                // A switch blocks all commits, so one that hangs is reported as a stuck commit.
                self.health.commits.begin();
                let switched = catch_unwind(AssertUnwindSafe(|| self.switch(*copy)));
                self.health.commits.end();
                // fjall panics on some kinds of damage.
                done.give(switched.or(Err(StoreError::Damaged)));
            }
        }
        // This syncs the `SYNCED` file, which records the last durable commit group.
        self.synced.close();
    }

    /// Commits the requests for which the disk has room, and refuses the others. They are answered in order.
    fn commit(&mut self, requests: Vec<Request>, bytes: u64) {
        let is_usable = !matches!(self.state, State::Failed) && self.health.folder.is_in_place();
        let gauge = self.health.gauge();

        let mut group = Vec::with_capacity(requests.len());
        for request in requests {
            if is_usable && self.has_room(request.urgency(), gauge, bytes) {
                group.push(request);
            } else {
                // Commit the earlier requests first, to keep the answers in order.
                self.commit_group(std::mem::take(&mut group));
                guarded("an answer to a commit", || request.refuse());
            }
        }
        self.commit_group(group);
    }

    /// Writes the requests as one commit group, with one sync, and answers each of them.
    fn commit_group(&mut self, requests: Vec<Request>) {
        if requests.is_empty() || !matches!(self.state, State::Accepting) || !self.has_format(&requests) {
            for request in requests {
                guarded("an answer to a commit", || request.refuse());
            }
            return;
        }

        if requests.iter().any(Request::deletes) {
            self.health.has_deleted.store(true, Ordering::Relaxed);
        }

        self.health.commits.begin();
        let mut decided = Vec::with_capacity(requests.len());
        let written = self.write(requests, &mut decided);
        let outcome = self.outcome(written);
        self.health.commits.end();

        for Decided { wrote, answer } in decided {
            let failed = outcome
                .err()
                .map(|error| if wrote { error } else { StoreError::NotCommitted });
            guarded("an answer to a commit", || answer(failed));
        }
    }

    /// Raises the store's format version, if the requests write records that need a later one. Returns `false` if that
    /// fails.
    fn has_format(&self, requests: &[Request]) -> bool {
        for request in requests {
            if let Request::Commit(partition, batch, _) = request
                && let Some(marker) = self.marker.get()
            {
                let needed = Formats::RELEASE.needed(&partition.0, batch);
                if marker.require(needed).is_err() {
                    return false;
                }
            }
        }
        true
    }

    /// Whether the disk has room for `bytes`, for a request of this urgency. Logs each change of the answer.
    fn has_room(&mut self, urgency: Urgency, gauge: Gauge, bytes: u64) -> bool {
        let database_bytes = || self.database.with(|tables| tables.map_or(0, Tables::bytes));
        let purpose = urgency.purpose(database_bytes);
        let reserve_bytes = gauge.floor(purpose);
        let has_room = gauge.allows(purpose, bytes);
        // Bulk writes are refused early so that they disturb nothing else, which includes backups.
        if !has_room && urgency != Urgency::Bulk {
            self.health.refusals.note(reserve_bytes + bytes);
        }

        let had_room = !std::mem::replace(&mut self.full[urgency as usize], !has_room);
        if has_room == had_room {
            return has_room;
        }
        if has_room {
            tracing::info!("there is free space again");
        } else if urgency == Urgency::Bulk {
            tracing::warn!(
                reserve_bytes,
                "little free space: wraps, key packages and large invites are refused until there is more"
            );
        } else {
            tracing::error!(
                reserve_bytes,
                "too little free space: writes are refused until there is more"
            );
        }
        has_room
    }

    /// Writes the requests as one commit group. Fills `decided` with each request's result, which applies if the group
    /// becomes durable. With no requests, an empty group is written, to test whether writes work.
    pub(super) fn write(&mut self, requests: Vec<Request>, decided: &mut Vec<Decided>) -> Written {
        // A number is never reused, so that what a failed commit group left in the journal is not taken for the next.
        self.group += 1;
        let number = self.group;
        let store = self.store;
        let is_probe = requests.is_empty();

        // `written` is `Some(Ok(true))` if the commit group was written, and `Some(Ok(false))` if it had nothing to write.
        let written = self.database.with(|tables| {
            let tables = tables?;
            let mut group = Group::new(tables, number, &store, requests.len());
            for request in requests {
                decided.push(group.decide(request));
            }

            // Another thread may be rewriting the database by copying a snapshot of it. That thread needs to know which
            // keys change after its snapshot. This lock is held until the commit group is visible to readers, so the
            // group's writes are either in the snapshot or listed in `changed`.
            let mut changed = tables.changed();
            if let Some(changed) = &mut *changed {
                changed.extend(group.overlay.keys().cloned());
            }

            // The counts of names are put back only if this group's outcome is certain. A probe (an empty group that
            // tests whether writes work) discards them, because it follows a group whose outcome was not.
            let mut name_counts = self.name_counts.lock();
            let mut counts = name_counts.take();
            counts.take_if(|counts| is_probe || counts.follow(tables, &group.overlay).is_err());

            let Some(batch) = group.finish(is_probe) else {
                *name_counts = counts;
                return Some(Ok(false));
            };
            let committed = catch_unwind(AssertUnwindSafe(|| batch.commit())).ok()?;
            if committed.is_ok() {
                *name_counts = counts;
            }
            Some(committed.map(|()| true))
        });

        match written {
            // Nothing was written, so `number` is not in the database. It must not go into the `SYNCED` file, or the
            // next start would report a lost commit.
            Some(Ok(false)) => Written::Durable,
            Some(Ok(true)) => match self.synced.advance(number) {
                Ok(()) => Written::Durable,
                // The commit is durable, but is never acknowledged unless `SYNCED` records it. `advance` has logged the
                // error.
                Err(_) => Written::Unknown,
            },
            Some(Err(fjall::Error::Poisoned)) => {
                tracing::error!("the store's background work failed; it refuses writes until restarted");
                Written::Refused
            }
            Some(Err(error)) => {
                tracing::error!(%error, "a commit failed");
                crate::health::LAST_FAILURE.note(error);
                // `Committer::outcome` finds out whether the write or the sync has failed.
                Written::Broken
            }
            // Either fjall has panicked, which the panic hook has logged, or the database is closed.
            None => Written::Unknown,
        }
    }
}

/// A commit group being built.
struct Group<'a> {
    tables: &'a Tables,
    batch: OwnedWriteBatch,
    /// This group's writes so far, on top of the control keyspace.
    overlay: HashMap<Vec<u8>, Option<Bytes>>,
}

impl<'a> Group<'a> {
    fn new(tables: &'a Tables, number: u64, store: &[u8; 16], requests: usize) -> Self {
        let mut batch = OwnedWriteBatch::with_capacity(tables.db.clone(), requests + 1)
            .durability(Some(PersistMode::SyncData));
        let mark = GroupMark {
            group: number,
            store: *store,
            seqno_min: tables.db.seqno(),
        };
        batch.insert(&tables.control, tables::GROUP_KEY, mark.encode());
        Self {
            tables,
            batch,
            overlay: HashMap::new(),
        }
    }

    fn decide(&mut self, request: Request) -> Decided {
        match request {
            Request::Commit(realm, batch, done) => {
                let result = self.control(&realm, batch);
                Decided::new(result == Ok(Outcome::Applied), result, done)
            }
            Request::Claim(realm, keys, done) => {
                let (wrote, result) = self.claim(&realm, &keys);
                Decided::new(wrote, result, done)
            }
            // `Committer::run` handles a switch separately from the other requests, so none should arrive here.
            Request::Switch(_, done) => Decided::new(false, Err(StoreError::NotCommitted), done),
        }
    }

    /// Adds a commit to the group, if its checks hold and no other realm owns its directory entries. Otherwise the
    /// outcome is `Refused`. A key that is too long for fjall is no such conflict, and gives an error instead.
    fn control(&mut self, realm: &RealmId, batch: ControlBatch) -> Result<Outcome, StoreError> {
        for check in &batch.checks {
            let holds = match check {
                Check::Absent(key) => self.get(&tables::record_key(realm, key))?.is_none(),
                Check::Equals(key, value) => {
                    self.get(&tables::record_key(realm, key))?.as_ref() == Some(value)
                }
            };
            if !holds {
                return Ok(Outcome::Refused);
            }
        }

        // Validate the whole request before adding any of its writes to the group, so that a refused request changes
        // nothing.
        let mut changes = Vec::with_capacity(batch.writes.len() + batch.directory.len());
        for (key, value) in batch.directory {
            let key = tables::directory_key(&key);
            if let Some(stored) = self.get(&key)?
                && tables::directory_entry(&stored)?.0 != *realm
            {
                return Ok(Outcome::Refused);
            }
            changes.push((key, value.map(|value| tables::directory_value(realm, &value))));
        }
        let writes = batch.writes.into_iter();
        changes.extend(writes.map(|write| (tables::record_key(realm, &write.key), write.value)));
        if changes.iter().any(|(key, _)| key.len() > KEY_BYTES_MAX) {
            return Err(StoreError::NotCommitted);
        }

        self.overlay.extend(changes);
        Ok(Outcome::Applied)
    }

    /// Claims for `realm` the keys that have no owner yet. Returns whether it claimed any, and the owner of each key.
    fn claim(&mut self, realm: &RealmId, keys: &[DirectoryKey]) -> (bool, Result<Vec<RealmId>, StoreError>) {
        let mut owners = Vec::with_capacity(keys.len());
        let mut claimed = HashMap::new();
        for key in keys {
            let key = tables::directory_key(key);
            // A directory entry stores the length of its owner's name in two bytes.
            if key.len() > KEY_BYTES_MAX || realm.0.len() > usize::from(u16::MAX) {
                return (false, Err(StoreError::NotCommitted));
            }

            let stored = if claimed.contains_key(&key) {
                None
            } else {
                match self.get(&key) {
                    Ok(stored) => stored,
                    Err(error) => return (false, Err(error)),
                }
            };
            match stored.as_ref().map(tables::directory_entry) {
                Some(Ok((owner, _))) => owners.push(owner),
                Some(Err(error)) => return (false, Err(error)),
                None => {
                    // A claimed entry has an owner and an empty value.
                    claimed.insert(key, Some(tables::directory_value(realm, &[])));
                    owners.push(realm.clone());
                }
            }
        }

        let wrote = !claimed.is_empty();
        self.overlay.extend(claimed);
        (wrote, Ok(owners))
    }

    /// Reads a key of the control keyspace, including this group's writes so far.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.overlay.get(key) {
            Some(value) => Ok(value.clone()),
            // fjall panics on some kinds of damage.
            None => {
                catch_unwind(AssertUnwindSafe(|| self.tables.get(key))).unwrap_or(Err(StoreError::Damaged))
            }
        }
    }

    /// Returns the group's fjall batch. Returns `None` if no request wrote anything, unless `even_empty` is set.
    fn finish(mut self, even_empty: bool) -> Option<OwnedWriteBatch> {
        for (key, value) in self.overlay {
            match value {
                Some(value) => self.batch.insert(&self.tables.control, key, value),
                None => self.batch.remove(&self.tables.control, key),
            }
        }
        (even_empty || self.batch.len() > 1).then_some(self.batch)
    }
}
