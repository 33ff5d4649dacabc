//! The state that all runs of one command share.

use super::quic_client::NewQuicClient;
use crate::error::Error;
use drover_wire::id::GroupId;
use ed25519_dalek::SigningKey;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// The admitted devices of a workspace, its groups, and whether they may create more.
type Members = (Vec<SigningKey>, Vec<GroupId>, bool);

/// State shared by all runs of one command.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The workspace that `--invite` opened.
    pub(crate) workspace: OnceLock<Members>,
    pub(crate) quic_client: OnceLock<NewQuicClient>,
    conditions: Mutex<BTreeMap<String, String>>,
    failures: Mutex<Vec<Error>>,
}

impl Shared {
    /// The errors that ended a scenario after it had measured something. The runner reports them.
    pub(crate) fn failures(&self) -> MutexGuard<'_, Vec<Error>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Conditions of the measurement for the report to print, by name.
    pub(crate) fn conditions(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.conditions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
