//! What the contract keeps for callers that know only the earlier pair of traits, [`LogStore`] and [`ControlStore`].
//! [`Subject`] still names that pair, so this file turns what a subject opens into the [`Store`] that the rules use.

use super::{Subject, sample};
use crate::Store;
use crate::compat::Joined;
use crate::control::ControlStore;
use crate::log::{Append, LogStore, StreamId, StreamKind};
use drover_wire::id::GroupId;
use std::sync::Arc;

/// An open store under test. Dropping the handle closes the store.
pub(super) struct Handle<S>(Joined<Arc<S>, Arc<S>>);

impl<S: LogStore + ControlStore> Handle<S> {
    /// The [`Store`] behind the implementation under test, or an adapter if that has only [`LogStore`] and
    /// [`ControlStore`].
    pub(super) fn store(&self) -> &dyn Store {
        let Joined(log, control) = &self.0;
        if let Some(store) = LogStore::backing_store(&**log)
            && ControlStore::backing_store(&**control).is_some()
        {
            return store;
        }
        &self.0
    }
}

/// Opens the store under test, for a contract test whose requests can all be made through [`LogStore`] and
/// [`ControlStore`].
pub(super) fn open<S: Subject>(subject: &S) -> Handle<S::Store> {
    let store = Arc::new(subject.open());
    Handle(Joined(store.clone(), store))
}

/// Opens the store under test, calls `run` with it, and closes it. This is for a contract test that needs a real
/// [`Store`], and not an adapter around [`LogStore`] and [`ControlStore`].
pub(super) fn opened(subject: &impl Subject, run: impl FnOnce(&dyn Store)) {
    run(LogStore::backing_store(&subject.open()).expect("implements Store"));
}

/// A stream id for tests of [`LogStore`], which [`Store`] has replaced. New code uses [`stream_of`](super::stream_of).
pub fn stream(kind: StreamKind, group: u8) -> StreamId {
    StreamId {
        kind,
        group: GroupId([group; 32]),
    }
}

/// A record for tests of [`LogStore`], which [`Store`] has replaced. The record's id and payload are derived from its
/// stream and number. New code uses [`sample`].
pub fn record(stream: StreamId, seq: u64, length: usize) -> Append {
    let new = sample(stream.into(), seq, length);
    Append {
        stream,
        seq,
        id: new.id,
        bytes: new.bytes,
        budget_bytes: new.budget_bytes,
    }
}

/// Runs the contract tests on a store that exposes only `LogStore` and `ControlStore`. Each request is converted from
/// `Store` to these two traits, and then back to `Store`.
#[cfg(test)]
mod tests {
    use crate::compat::split;
    use crate::contract::Subject;
    use crate::control::{ControlBatch, ControlStore, DirectoryEntry, DirectoryKey, DirectoryKind, Outcome};
    use crate::log::{AppendBatch, IndexEntry, LogStore, Record, Snapshot, StreamId};
    use crate::memory::Memory;
    use crate::{Done, RealmId, Records, StoreError};
    use bytes::Bytes;
    use std::sync::Arc;

    #[derive(Default)]
    struct InMemory(Memory);

    impl Subject for InMemory {
        type Store = EarlierStore;

        fn open(&self) -> EarlierStore {
            let (log, control) = split(Arc::new(self.0.clone()));
            EarlierStore { log, control }
        }
    }

    struct EarlierStore {
        log: Arc<dyn LogStore>,
        control: Arc<dyn ControlStore>,
    }

    impl LogStore for EarlierStore {
        fn append(&self, batch: AppendBatch, done: Done<()>) {
            self.log.append(batch, done);
        }

        fn index(&self, stream: StreamId, done: Done<Vec<IndexEntry>>) {
            self.log.index(stream, done);
        }

        fn read(&self, stream: StreamId, from: u64, max: usize, bytes_max: usize, done: Done<Vec<Record>>) {
            self.log.read(stream, from, max, bytes_max, done);
        }

        fn read_seqs(&self, stream: StreamId, seqs: Vec<u64>, bytes_max: usize, done: Done<Vec<Record>>) {
            self.log.read_seqs(stream, seqs, bytes_max, done);
        }

        fn usage(&self, realm: RealmId, done: Done<u64>) {
            self.log.usage(realm, done);
        }

        fn snapshot(&self) -> Result<Box<dyn Snapshot>, StoreError> {
            self.log.snapshot()
        }
    }

    impl ControlStore for EarlierStore {
        fn load(&self, realm: RealmId, done: Done<Records>) {
            self.control.load(realm, done);
        }

        fn get(&self, realm: RealmId, key: Vec<u8>, done: Done<Option<Bytes>>) {
            self.control.get(realm, key, done);
        }

        fn commit(&self, realm: RealmId, batch: ControlBatch, done: Done<Outcome>) {
            self.control.commit(realm, batch, done);
        }

        fn claim(&self, realm: RealmId, keys: Vec<DirectoryKey>, done: Done<Vec<RealmId>>) {
            self.control.claim(realm, keys, done);
        }

        fn directory(&self, kind: DirectoryKind) -> Result<Vec<DirectoryEntry>, StoreError> {
            self.control.directory(kind)
        }
    }

    crate::contract!(InMemory::default);
}
