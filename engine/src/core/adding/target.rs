//! The store that tenants are added to. Beside a running relay, a tenant is *held* while it is written, so that its shard
//! neither loads nor changes it. Unless the relay is idle, its writes are small and spaced out, so that other tenants' commits
//! seldom wait.

use super::{Problem, Tenant};
use crate::server::running::Running;
use bytes::Bytes;
use drover_engine::core::{Mail, Protocol, shard_of};
use drover_engine::{skald, trueseal, weald};
use drover_storage::archive::Item;
use drover_storage::cluster::{Owner, Slot};
use drover_storage::control::{ControlBatch, Outcome};
use drover_storage::internal::pace::Pace;
use drover_storage::stream::{Append, Delete, Part, Stream};
use drover_storage::{Done, Generation, Partition, RealmId, Store, StoreError, wait};
use std::ops::RangeInclusive;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Limits of one write, in bytes and in control records or names.
pub(super) const WRITE_BYTES: usize = 64 << 10;
pub(super) const COMMIT_ITEMS: usize = 128;
/// The size of a write to a stream while nobody else waits for the store.
const IDLE_WRITE_BYTES: usize = 2 << 20;
/// How long a realm's own writes may take to end, and the pause before its shard is asked again.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);
const HOLD_RETRY: Duration = Duration::from_millis(5);

/// One realm of the store.
pub(super) struct Target<'a> {
    pub(super) store: &'a dyn Store,
    /// `None` in a command that has the store to itself.
    pub(super) running: Option<&'a Running>,
    pub(super) realm: RealmId,
    generation: Generation,
    /// The pace of its writes, unless the relay is idle.
    pub(super) pace: Pace,
    /// Where the realm is held.
    held: Option<(usize, Protocol)>,
    /// Stream records that are not written yet, and their size.
    part: Part,
    part_bytes: usize,
    /// The size at which they are written, unless the relay is idle.
    part_bytes_max: usize,
}

impl<'a> Target<'a> {
    /// Fails if this node does not serve the realm.
    pub(super) fn new(
        store: &'a dyn Store,
        running: Option<&'a Running>,
        realm: RealmId,
    ) -> Result<Self, Problem> {
        let member = running.and_then(|running| running.member.as_ref());
        let generation = match member.map(|member| Some(member.node.view()?.owner(Slot::of(&realm)))) {
            None => Generation::FIRST,
            Some(Some(Owner::Here(generation))) => generation,
            Some(_) => return Err(Problem::Failed("its owner is changing".into())),
        };
        Ok(Self {
            store,
            running,
            part: Part::new(realm.clone(), generation),
            realm,
            generation,
            // On the embedded store, other tenants' commits usually share a writer and a sync with these.
            pace: Pace::pausing(running.map_or(0, |running| if running.member.is_none() { 3 } else { 1 })),
            held: None,
            part_bytes: 0,
            part_bytes_max: WRITE_BYTES,
        })
    }

    /// Whether other tenants may be waiting for the store now.
    pub(super) fn is_gentle(&self) -> bool {
        self.pace.pauses() && !self.running.is_some_and(Running::is_idle)
    }

    /// Holds the realm until this is dropped.
    pub(super) fn hold(&mut self, tenant: Tenant) -> Result<(), Problem> {
        let Some(running) = self.running else {
            return Ok(());
        };
        let shards = running.config.shards();
        let (shard, protocol) = match tenant {
            Tenant::Workspace => (shard_of(&self.realm, shards), weald::PROTOCOL),
            Tenant::Namespace => (shard_of(&self.realm, shards), skald::PROTOCOL),
            Tenant::Inbox(key) => (trueseal::transfer::shard_of(key, shards), trueseal::PROTOCOL),
        };
        self.held = Some((shard, protocol));
        let began = Instant::now();
        while began.elapsed() < HOLD_TIMEOUT && !running.is_stopping() {
            let (sender, receiver) = mpsc::channel();
            let reply = Box::new(move |is_held| _ = sender.send(is_held));
            running.with_relay(|relay| relay.post(shard, Mail::hold(protocol, self.realm.clone(), reply)));
            match receiver.recv_timeout(HOLD_TIMEOUT) {
                // Without a reply, the protocol is turned off.
                Ok(true) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Ok(false) | Err(RecvTimeoutError::Timeout) => std::thread::sleep(HOLD_RETRY),
            }
        }
        Err(Problem::Failed("the relay keeps using it".into()))
    }

    pub(super) fn main(&self) -> Partition {
        Partition::main(self.realm.clone())
    }

    pub(super) fn failed(&self, error: StoreError) -> Problem {
        Problem::Failed(error.explain(self.store))
    }

    pub(super) fn read<T: Send + 'static>(
        &self,
        request: impl FnOnce(&dyn Store, Done<T>),
    ) -> Result<T, Problem> {
        wait(|done| request(self.store, done)).map_err(|error| self.failed(error))
    }

    fn write<T>(&self, write: impl FnOnce() -> Result<T, StoreError>) -> Result<T, Problem> {
        if self.running.is_some_and(Running::is_stopping) {
            return Err(Problem::Failed("the relay is stopping".into()));
        }
        let began = Instant::now();
        let written = write().map_err(|error| self.failed(error))?;
        if self.is_gentle() {
            self.pace.pause_after(began.elapsed());
        }
        Ok(written)
    }

    pub(super) fn commit(&self, partition: Partition, batch: ControlBatch) -> Result<(), Problem> {
        if batch.writes.is_empty() && batch.directory.is_empty() {
            return Ok(());
        }
        match self.write(|| wait(|done| self.store.commit(partition, self.generation, batch, done)))? {
            Outcome::Applied => Ok(()),
            Outcome::Refused => Err(Problem::Refused("one of its names was taken meanwhile".into())),
        }
    }

    /// A stream's head, after which no earlier owner's write lands.
    pub(super) fn take(&self, stream: Stream) -> Result<Option<u64>, Problem> {
        self.read(|store, done| store.take(self.realm.clone(), stream, self.generation, done))
    }

    /// Makes a stream's numbers free again. Returns the head that it had.
    pub(super) fn reset(&self, stream: Stream) -> Result<Option<u64>, Problem> {
        let head = self.take(stream)?;
        if head.is_some() {
            self.write(|| self.store.reset(&self.realm, stream, self.generation))?;
        }
        Ok(head)
    }

    /// Takes a stream's record or head, which lies in `chunk`, and ignores other items. [`Self::flush`] must follow.
    pub(super) fn push(&mut self, item: Item<'_>, chunk: &Bytes) -> Result<(), Problem> {
        if let Item::Record { bytes, .. } = item {
            if self.part_bytes >= self.part_bytes_max {
                if self.part_bytes >= IDLE_WRITE_BYTES || self.is_gentle() {
                    self.flush(None)?;
                } else {
                    self.part_bytes_max = self.part_bytes + WRITE_BYTES;
                }
            }
            self.part_bytes += size_of::<Append>() + bytes.len();
        }
        item.add_to(&mut self.part, chunk);
        Ok(())
    }

    /// Deletes records. [`Self::flush`] must follow.
    pub(super) fn delete(&mut self, stream: Stream, seqs: RangeInclusive<u64>) {
        self.part.deletes.push(Delete::Range(stream, seqs));
    }

    pub(super) fn flush(&mut self, usage: Option<u64>) -> Result<(), Problem> {
        let mut part = std::mem::replace(&mut self.part, Part::new(self.realm.clone(), self.generation));
        (part.usage, self.part_bytes, self.part_bytes_max) = (usage, 0, WRITE_BYTES);
        if part.is_empty() {
            return Ok(());
        }
        let append = |done: Done<()>| {
            let done = Box::new(|outcomes: Vec<_>| done(outcomes.into_iter().collect()));
            self.store.append(vec![part], done);
        };
        self.write(|| wait(append))
    }

    /// Forgets what was pushed and not written.
    pub(super) fn discard(&mut self) {
        self.part = Part::new(self.realm.clone(), self.generation);
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        if let Some((running, (shard, protocol))) = self.running.zip(self.held) {
            running.with_relay(|relay| relay.post(shard, Mail::release(protocol, self.realm.clone())));
        }
    }
}

/// Checks that the numbers of each stream rise, which the embedded store relies on.
#[derive(Default)]
pub(super) struct Heads(pub(super) std::collections::HashMap<Stream, u64>);

impl Heads {
    /// Notes a record or a head, and ignores other items.
    pub(super) fn note(&mut self, item: Item<'_>) -> std::io::Result<()> {
        match item {
            Item::Record { stream, seq, .. } | Item::Head(stream, seq)
                if self.0.insert(stream, seq) >= Some(seq) =>
            {
                Err(super::invalid("the numbers of a stream do not rise"))
            }
            _ => Ok(()),
        }
    }
}
