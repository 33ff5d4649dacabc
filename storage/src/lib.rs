//! This crate keeps a relay's messages and records. It defines the trait [`Store`], which every store implements, and
//! contains the default one, which lives in a folder. Use it to read a relay's data, or to write a store of your own.
//! The store on ScyllaDB or Cassandra is in the crate `drover-backends`, in `backends/src/scylla`.
//!
//! **Only the items that the programs in the `examples` folders use are promised**, as listed in `tests/api/`. All
//! others may change with any release.
//!
//! A store answers through a callback, so that a shard never waits for the disk. Other callers can block with [`wait`].
//! The example writes a record on the condition that it is new, and finds it again after a restart:
//!
//! ```
//! use drover_storage::control::{Check, ControlBatch, Outcome, Write};
//! use drover_storage::embedded::Embedded;
//! use drover_storage::{Generation, Partition, RealmId, Store, wait};
//!
//! let folder = tempfile::tempdir()?;
//! let store = Embedded::open(folder.path())?;
//! let team = Partition::main(RealmId("ws:team.example".into()));
//!
//! let batch = ControlBatch {
//!     checks: vec![Check::Absent(b"greeting".to_vec())],
//!     writes: vec![Write { key: b"greeting".to_vec(), value: Some("hello".into()) }],
//!     ..ControlBatch::default()
//! };
//! let outcome = wait(|done| store.commit(team.clone(), Generation::FIRST, batch, done))?;
//! assert_eq!(outcome, Outcome::Applied);
//!
//! drop(store);
//! let store = Embedded::open(folder.path())?;
//! let value = wait(|done| store.get(team, b"greeting".to_vec(), done))?;
//! assert_eq!(value, Some("hello".into()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `store` | the [`Store`] trait and its types |
//! | [`stream`], [`log`] | numbered records: what is written, and what is read |
//! | [`control`] | ordered records with conditional commits, and the directory of unique names |
//! | [`cluster`] | slots, members and the map, for a store that several nodes share |
//! | [`memory`] | the store of the tests and the simulator |
//! | [`report`] | what opening, verifying and repairing report |
//! | [`embedded`] | the store in one folder: the default |
//! | `segments` | the embedded store's log of append-only files |
//! | `health` | whether one of its committers has failed or is stuck |
//! | `zeros` | recognising the unused, preallocated part of its files |
//! | [`ids`] | a cache on disk, beside any store, that finds a record by its id |
//! | [`blob`] | names and signed URLs of media objects |
//! | [`anchor`] | noticing that a store's folder has moved |
//! | [`answer`] | completion callbacks, for implementations |
//! | [`archive`] | a store's contents as chunks, for export and import |
//! | [`formats`] | which version of a store a kind of record needs |
//! | [`workspaces`] | the names under which workspaces are stored |
//! | [`space`] | how much of the disk each kind of write may take |
//! | `contract` | what every implementation must do, as a test suite (feature `contract`) |

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod anchor;
pub mod answer;
pub mod archive;
pub mod blob;
pub mod cluster;
#[cfg(feature = "contract")]
#[expect(clippy::disallowed_methods, reason = "it consists of tests")]
pub mod contract;
pub mod control;
pub mod embedded;
pub mod formats;
mod health;
pub mod ids;
pub mod log;
pub mod memory;
pub mod report;
mod segments;
pub mod space;
mod store;
pub mod stream;
mod version;
pub mod workspaces;
mod zeros;

pub use answer::{wait, wait_all};
pub use segments::{beyond as first_seq_of_copy, copied_at_ms};
use std::fmt;
use std::sync::Arc;
pub use store::{
    Appended, ERASE_INTERVAL, ERASE_RETRY, Health, IsWanted, Partition, Records, Store, Timelines,
    UNLISTED_KINDS,
};

/// The name of a realm: a unit of state that one shard owns, such as a workspace. For a workspace it is the internal
/// id: `ws:` followed by a host name or a chosen name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RealmId(pub Arc<str>);

impl RealmId {
    /// The number from which the realm's shard is derived. A pool that divides realms by it too gives each of its threads
    /// the work of as few shards as possible.
    pub fn shard_key(&self) -> u64 {
        let hash = blake3::hash(self.0.as_bytes());
        u64::from_le_bytes(hash.as_bytes()[..8].try_into().unwrap_or_default())
    }
}

impl fmt::Debug for RealmId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The prefix of a TrueSeal inbox's realm id. An inbox is a realm, but has no [shares](drover_common::shares) of its own.
pub const INBOX_PREFIX: &str = "trueseal:";

/// A fencing token that every write carries. It is the version of the cluster's [map](cluster::Map) when the realm's
/// [slot](cluster::Slot) last changed its owner. A store that several processes can reach refuses writes of an older
/// generation than it has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

impl Generation {
    /// The generation of every realm on a relay that is not part of a cluster.
    pub const FIRST: Self = Self(1);
}

/// Why a store request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The request had no effect, so the caller may roll back.
    #[error("the store did not take the request")]
    NotCommitted,
    /// The request may or may not have taken effect, so the caller must reload its state.
    #[error("the outcome of the request is unknown")]
    Unknown,
    /// A stored record is corrupt or cannot be decoded.
    #[error("the store holds a damaged record")]
    Damaged,
}

/// A request's completion callback. It is called once, on any thread, and must not block.
pub type Done<T> = Box<dyn FnOnce(Result<T, StoreError>) + Send>;
