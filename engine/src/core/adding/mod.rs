//! Adding a tenant to a store that may be in use: what the protocols' `adding` modules share. They block on the store, so a
//! relay runs them beside its shards.

mod target;

pub(crate) use drover_storage::internal::frames::{Frames, invalid};
pub use target::Target;
pub(crate) use target::{COMMIT_ITEMS, Heads, WRITE_BYTES};

use drover_storage::internal::pace::Pace;
use drover_storage::{RealmId, StoreError};
use serde::{Deserialize, Serialize};
use std::io;
use std::time::SystemTime;

/// The process that has the store open.
pub trait Host {
    /// Keeps the realm's shard from loading or changing it, and waits until its own writes have ended.
    fn hold(&self, realm: &RealmId) -> Result<(), Problem>;

    /// Ends a hold, even one that has failed.
    fn release(&self, realm: &RealmId);

    /// The pace that writes have to keep now, so that other tenants' commits seldom wait.
    fn pace(&self) -> Pace;

    /// Whether no further write may begin.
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
    /// The relay has this very tenant, from the same file.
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
