//! What a shard asks of a store, as values: one variant for each method of [`Store`], which documents them.

use bytes::Bytes;
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, Names, Outcome};
use drover_storage::log::{IndexEntry, Record};
use drover_storage::stream::{Kind, Listed, Part, Stream};
use drover_storage::{Done, Generation, Partition, RealmId, Records, Store, StoreError, ids};

/// A request to a store.
#[derive(Debug)]
#[expect(missing_docs)]
#[non_exhaustive]
pub enum Request {
    Append(Vec<Part>),
    Head(Stream),
    Take(RealmId, Stream, Generation),
    Index {
        stream: Stream,
        from: u64,
        max: usize,
    },
    Read {
        stream: Stream,
        from: u64,
        records_max: usize,
        bytes_max: usize,
    },
    ReadSeqs {
        stream: Stream,
        seqs: Vec<u64>,
        bytes_max: usize,
    },
    Usage(RealmId),
    Streams {
        kind: Kind,
        after: Option<Stream>,
        max: usize,
    },
    Load(Partition),
    Scan {
        partition: Partition,
        from: Vec<u8>,
        bytes_max: usize,
    },
    Get(Partition, Vec<u8>),
    Commit(Partition, Generation, ControlBatch),
    Partitions {
        prefix: String,
        after: Option<Partition>,
        max: usize,
    },
    Claim(Partition, Vec<DirectoryKey>),
    Lookup(Vec<DirectoryKey>),
    Names(Names),
    /// A job for the id files beside the store.
    Ids(Box<ids::Task>),
}

/// The answer to the [`Request`] of the same name. `Take` is answered by `Head`, `ReadSeqs` by `Read`, and
/// `Scan` by `Load`.
#[derive(Debug)]
#[expect(missing_docs)]
#[non_exhaustive]
pub enum Answer {
    Append(Vec<Result<(), StoreError>>),
    Head(Result<Option<u64>, StoreError>),
    Index(Result<Vec<IndexEntry>, StoreError>),
    Read(Result<Vec<Record>, StoreError>),
    Usage(Result<u64, StoreError>),
    Streams(Result<Vec<Listed>, StoreError>),
    Load(Result<Records, StoreError>),
    Get(Result<Option<Bytes>, StoreError>),
    Commit(Result<Outcome, StoreError>),
    Partitions(Result<Vec<Partition>, StoreError>),
    Claim(Result<Vec<RealmId>, StoreError>),
    Lookup(Result<Vec<Option<DirectoryEntry>>, StoreError>),
    Names(Result<Vec<DirectoryEntry>, StoreError>),
    /// The result of a job for the id files.
    Ids(ids::Output),
}

impl Request {
    /// Hands the request to `store`. `done` is called once, on any thread.
    pub fn submit(self, store: &dyn Store, done: impl FnOnce(Answer) + Send + 'static) {
        /// Makes the store's callback, which wraps the result in its [`Answer`] and passes that to `done`.
        fn via<T: 'static>(
            wrap: fn(Result<T, StoreError>) -> Answer,
            done: impl FnOnce(Answer) + Send + 'static,
        ) -> Done<T> {
            Box::new(move |result| done(wrap(result)))
        }

        match self {
            Self::Append(parts) => {
                debug_assert!(parts.iter().all(numbers_ascend), "a stream's numbers ascend");
                let count = parts.len();
                let done = move |outcomes: Vec<_>| {
                    debug_assert_eq!(outcomes.len(), count, "each part has an outcome");
                    done(Answer::Append(outcomes));
                };
                store.append(parts, Box::new(done));
            }
            Self::Head(stream) => store.head(stream, via(Answer::Head, done)),
            Self::Take(realm, stream, generation) => {
                store.take(realm, stream, generation, via(Answer::Head, done))
            }
            Self::Index { stream, from, max } => store.index(stream, from, max, via(Answer::Index, done)),
            Self::Read {
                stream,
                from,
                records_max,
                bytes_max,
            } => store.read(stream, from, records_max, bytes_max, via(Answer::Read, done)),
            Self::ReadSeqs {
                stream,
                seqs,
                bytes_max,
            } => store.read_seqs(stream, seqs, bytes_max, via(Answer::Read, done)),
            Self::Usage(realm) => store.usage(realm, via(Answer::Usage, done)),
            Self::Streams { kind, after, max } => {
                store.streams(Some(kind), after, max, via(Answer::Streams, done))
            }
            Self::Load(partition) => store.load(partition, via(Answer::Load, done)),
            Self::Scan {
                partition,
                from,
                bytes_max,
            } => store.scan(partition, from, bytes_max, via(Answer::Load, done)),
            Self::Get(partition, key) => store.get(partition, key, via(Answer::Get, done)),
            Self::Commit(partition, generation, batch) => {
                store.commit(partition, generation, batch, via(Answer::Commit, done))
            }
            Self::Partitions { prefix, after, max } => {
                store.partitions(prefix, after, max, via(Answer::Partitions, done))
            }
            Self::Claim(owner, keys) => store.claim(owner, keys, via(Answer::Claim, done)),
            Self::Lookup(keys) => store.lookup(keys, via(Answer::Lookup, done)),
            Self::Names(names) => store.names(names, via(Answer::Names, done)),
            Self::Ids(task) => task.submit(Box::new(|output| done(Answer::Ids(output)))),
        }
    }
}

fn numbers_ascend(part: &Part) -> bool {
    part.appends
        .is_sorted_by(|a, b| a.stream != b.stream || a.seq < b.seq)
}
