//! Adding a tenant to a store that may be in use: what the protocols' `blocking` modules share for that. They wait for
//! the store, so a relay runs them beside its shards.

mod target;

pub(crate) use drover_storage::archive::frames::{Frames, invalid};
pub use target::Target;
pub(crate) use target::{COMMIT_ITEMS, Heads, WRITE_BYTES};

use drover_common::pace::Pace;
use drover_storage::{RealmId, StoreError};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::SystemTime;

/// What adding a tenant needs from the process that has the store open.
pub trait Host {
    /// Locks the realm: keeps its shard from loading or changing it, and waits until the shard's writes to it have
    /// ended.
    fn lock(&self, realm: &RealmId) -> Result<(), Problem>;

    /// Lets the realm's shard use the realm again. It must be called even if [`Self::lock`] has failed.
    fn release(&self, realm: &RealmId);

    /// How the writes for the new tenant are to be spaced out at present, so that other tenants' commits seldom wait.
    fn pace(&self) -> Pace;

    /// Whether the process is shutting down, in which case no further write may begin.
    fn is_stopping(&self) -> bool;

    /// The current wall-clock time.
    fn now(&self) -> SystemTime;
}

/// Why a tenant was not added. The relay sends this value in its answers, so its JSON form must not change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Problem {
    /// The relay has a tenant of that name.
    Exists,
    /// The relay already has this tenant, and it was added from the same file.
    Added,
    /// The tenant was refused for the given reason, and repeating the step would not help.
    Refused(String),
    /// The store or a node was not available.
    Failed(String),
}

impl From<io::Error> for Problem {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Refused(format!("its data is not valid: {error}")),
            _ => Self::Failed(error.to_string()),
        }
    }
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        Self::Failed(error.to_string())
    }
}
