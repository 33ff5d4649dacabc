//! Divides the requests in flight between tenants.
//!
//! One request to the store can take many requests to the database, which are sent from deep within the operations. So
//! the task that runs it carries the [`Account`] that they all count against.

use super::threads;
use crate::permits::{Permit, Permits, Tenant};
use drover_storage::{INBOX_PREFIX, RealmId};
use std::sync::Arc;

/// The size of the pool of requests in flight, for each thread. Further requests wait, and are never refused here.
pub(crate) const REQUESTS_PER_THREAD: usize = 512;

tokio::task_local! {
    static ACCOUNT: Account;
}

/// What a task's requests to the database count against.
#[derive(Clone)]
pub(crate) enum Account {
    /// A tenant's share of the pool.
    Share(Tenant),
    /// Nothing, because the task has a limit of its own.
    Exempt,
}

impl Account {
    /// Runs `task`, and counts its requests to the database against this account.
    pub(crate) fn scope<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        ACCOUNT.scope(self, task)
    }
}

/// The tenant whose shares a realm's requests use.
///
/// Anybody can create any number of TrueSeal inboxes. With a share for each, they would leave a workspace next to
/// nothing, so they all count as the relay's own work.
pub(crate) fn tenant_of(realm: &RealmId) -> Tenant {
    if realm.0.starts_with(INBOX_PREFIX) {
        None
    } else {
        Some(realm.clone())
    }
}

/// The pools of requests in flight, one for each thread.
pub(crate) struct InFlight(Vec<Arc<Permits>>);

impl InFlight {
    pub(super) fn new(threads: usize) -> Self {
        Self(
            (0..threads)
                .map(|_| Permits::elastic(REQUESTS_PER_THREAD))
                .collect(),
        )
    }

    /// Waits until the calling task may send a request. A task without an account does the relay's own work.
    pub(super) async fn admit(&self) -> Option<Permit> {
        match ACCOUNT.try_with(Account::clone).unwrap_or(Account::Share(None)) {
            Account::Share(tenant) => self.0[threads::index()].acquire(tenant).await.ok(),
            Account::Exempt => None,
        }
    }

    /// The number of places that are taken.
    pub(super) fn held(&self) -> usize {
        self.0.iter().map(|pool| pool.held()).sum()
    }
}
