//! The store requests of release 0.1, for an [`Effects`](super::Effects) that implements only `store`, and earlier names.
//! The modules adapt the promised traits to those that Drover's own code uses.

pub(crate) mod effects;
pub(crate) mod rules;

pub(super) use super::internal::Effects as InternalEffects;

use super::{Answer, Request};
use bytes::Bytes;
use drover_storage::compat::{Joined, old_batch, old_stream};
use drover_storage::control::{ControlBatch, ControlStore, DirectoryKey, Outcome};
use drover_storage::log::{AppendBatch, IndexEntry, LogStore, Record, StreamId};
use drover_storage::{RealmId, Store, StoreError};
use std::sync::Arc;

/// What a shard asks of a store. Answered by [`crate::Event::Stored`] with the same ticket, never within the call.
#[derive(Debug)]
#[allow(missing_docs)] // The fields are those of the traits in `drover_storage`.
pub enum StoreRequest {
    Append(AppendBatch),
    Index(StreamId),
    Read {
        stream: StreamId,
        from: u64,
        records_max: usize,
        bytes_max: usize,
    },
    ReadSeqs {
        stream: StreamId,
        seqs: Vec<u64>,
        bytes_max: usize,
    },
    Usage(RealmId),
    Load(RealmId),
    Get(RealmId, Vec<u8>),
    Commit(RealmId, ControlBatch),
    Claim(RealmId, Vec<DirectoryKey>),
}

/// The answer of a store, in the shape of the request ([`crate::core::effects::StoreRequest`]).
#[derive(Debug)]
#[allow(missing_docs)] // One for each request, by name.
pub enum StoreAnswer {
    Append(Result<(), StoreError>),
    Index(Result<Vec<IndexEntry>, StoreError>),
    Read(Result<Vec<Record>, StoreError>),
    Usage(Result<u64, StoreError>),
    Load(Result<Vec<(Vec<u8>, Bytes)>, StoreError>),
    Get(Result<Option<Bytes>, StoreError>),
    Commit(Result<Outcome, StoreError>),
    Claim(Result<Vec<RealmId>, StoreError>),
}

/// The stores a relay runs on.
#[derive(Clone)]
pub struct Stores {
    /// The store of envelopes and handshakes.
    pub log: Arc<dyn LogStore>,
    /// The store of control records and of the directory.
    pub control: Arc<dyn ControlStore>,
}

impl Stores {
    /// Presents the two stores as one [`Store`].
    pub fn joined(&self) -> impl Store {
        Joined(&*self.log, &*self.control)
    }

    /// Hands a request to the store it belongs to; `done` is called once, on any thread.
    pub fn submit(&self, request: StoreRequest, done: impl FnOnce(StoreAnswer) + Send + 'static) {
        match request {
            StoreRequest::Append(batch) => self.log.append(batch, Box::new(|r| done(StoreAnswer::Append(r)))),
            StoreRequest::Index(stream) => self.log.index(stream, Box::new(|r| done(StoreAnswer::Index(r)))),
            StoreRequest::Read {
                stream,
                from,
                records_max,
                bytes_max,
            } => {
                self.log.read(
                    stream,
                    from,
                    records_max,
                    bytes_max,
                    Box::new(|r| done(StoreAnswer::Read(r))),
                );
            }
            StoreRequest::ReadSeqs {
                stream,
                seqs,
                bytes_max,
            } => {
                self.log
                    .read_seqs(stream, seqs, bytes_max, Box::new(|r| done(StoreAnswer::Read(r))));
            }
            StoreRequest::Usage(realm) => self.log.usage(realm, Box::new(|r| done(StoreAnswer::Usage(r)))),
            StoreRequest::Load(realm) => self.control.load(realm, Box::new(|r| done(StoreAnswer::Load(r)))),
            StoreRequest::Get(realm, key) => {
                self.control
                    .get(realm, key, Box::new(|r| done(StoreAnswer::Get(r))));
            }
            StoreRequest::Commit(realm, batch) => {
                self.control
                    .commit(realm, batch, Box::new(|r| done(StoreAnswer::Commit(r))));
            }
            StoreRequest::Claim(realm, keys) => {
                self.control
                    .claim(realm, keys, Box::new(|r| done(StoreAnswer::Claim(r))));
            }
        }
    }
}

/// Converts a request to the 0.1 form, if it has one. That form has no paging, so an index or partition is read whole.
/// It has no fencing between nodes either, so generations are dropped.
pub(super) fn old_request(request: Request) -> Option<StoreRequest> {
    Some(match request {
        Request::Append(parts) => StoreRequest::Append(old_batch(parts)?),
        // Without fencing, `Take` only asks for the stream's head, as `Head` does. The index's last entry gives it.
        Request::Head(stream) | Request::Take(_, stream, _) | Request::Index { stream, .. } => {
            StoreRequest::Index(old_stream(stream)?)
        }
        Request::Read {
            stream,
            from,
            records_max,
            bytes_max,
        } => StoreRequest::Read {
            stream: old_stream(stream)?,
            from,
            records_max,
            bytes_max,
        },
        Request::ReadSeqs {
            stream,
            seqs,
            bytes_max,
        } => StoreRequest::ReadSeqs {
            stream: old_stream(stream)?,
            seqs,
            bytes_max,
        },
        Request::Usage(realm) => StoreRequest::Usage(realm),
        Request::Load(partition) | Request::Scan { partition, .. } => StoreRequest::Load(partition.name()),
        Request::Get(partition, key) => StoreRequest::Get(partition.name(), key),
        Request::Commit(partition, _, batch) => StoreRequest::Commit(partition.name(), batch),
        Request::Claim(owner, keys) => StoreRequest::Claim(owner.name(), keys),
        _ => return None,
    })
}

impl From<StoreAnswer> for Answer {
    /// Converts an answer of release 0.1. That form has one outcome for a whole append, which stands for all its parts.
    fn from(old: StoreAnswer) -> Self {
        match old {
            StoreAnswer::Append(result) => Self::Append(vec![result]),
            StoreAnswer::Index(result) => Self::Index(result),
            StoreAnswer::Read(result) => Self::Read(result),
            StoreAnswer::Usage(result) => Self::Usage(result),
            StoreAnswer::Load(result) => Self::Load(result),
            StoreAnswer::Get(result) => Self::Get(result),
            StoreAnswer::Commit(result) => Self::Commit(result),
            StoreAnswer::Claim(result) => Self::Claim(result),
        }
    }
}

impl<R, W> super::Realms<R, W> {
    /// The earlier name of [`Self::find_or_add`].
    pub fn slot(&mut self, id: &RealmId) -> u32 {
        self.find_or_add(id)
    }
}
