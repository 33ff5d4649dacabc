//! The relay's side of `drover export` and `drover import --add` (docs/backup.md).
//!
//! A *tenant* is a workspace, a Skald namespace or a TrueSeal inbox. The command sends each tenant's items in *steps*,
//! which run on its owner, or in the command itself if no relay has the store open.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`export`] | reading one workspace, or what has changed; the time of the last backup |
//! | [`frames`] | chunks in a file |
//! | [`incarnations`] | noticing workspaces that were deleted or replaced during an export |
//! | [`runs`] | what the store remembers of an unfinished import |
//! | [`steps`] | receiving tenants, and finishing those that a crash interrupted |
//! | `target` | holding a realm and writing to it, slowly enough for the other tenants |
//! | `workspace`, `namespace`, `inbox` | checking and writing a tenant of that kind |

pub(crate) mod export;
pub(crate) mod frames;
mod inbox;
pub(crate) mod incarnations;
mod namespace;
pub(crate) mod runs;
pub(crate) mod steps;
mod target;
mod workspace;

use drover_engine::internal::{namespace_of, workspace_name};
use drover_engine::{skald, trueseal};
use drover_storage::{RealmId, StoreError};
use drover_wire::hex;
use serde::{Deserialize, Serialize};
use std::io;

/// Stands for the highest blob id that any inbox of the source has used.
pub(crate) const INBOX_FLOOR: &str = "trueseal:floor";
/// A check of this name succeeds if the relay has no clients that an import could delay.
pub(crate) const IDLE: &str = "relay:idle";

/// Why a step did not succeed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Problem {
    /// The relay has a tenant of that name.
    Exists,
    /// The relay has this very tenant, from the same file.
    Added,
    /// Repeating the step would not help.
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

/// The kinds of tenants.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Tenant {
    Workspace,
    Namespace,
    Inbox(drover_wire::trueseal::Key),
}

impl Tenant {
    pub(crate) fn of(realm: &RealmId) -> Option<Self> {
        match trueseal::transfer::key_of(realm) {
            Some(key) => Some(Self::Inbox(key)),
            None if skald::is_namespace(realm) => Some(Self::Namespace),
            None => workspace_name(&realm.0).map(|_| Self::Workspace),
        }
    }
}

/// A tenant as the operator knows it.
pub(crate) fn describe(realm: &RealmId) -> String {
    if let Some(name) = workspace_name(&realm.0) {
        format!("workspace {}", name.escape_debug())
    } else if let Some(id) = namespace_of(realm) {
        format!("namespace {}", hex::encode(&id.0))
    } else if let Some(key) = trueseal::transfer::key_of(realm) {
        format!("inbox {key}")
    } else {
        realm.0.escape_debug().to_string()
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}
