//! A semaphore that tenants share: a free permit goes to the waiting tenant that holds the fewest.

use drover_common::shares::{Bounds, Shares};
use drover_storage::RealmId;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

/// Whose work a permit is for. `None` stands for the relay's own.
pub(crate) type Tenant = Option<RealmId>;

type Waiters = Shares<Tenant, oneshot::Sender<Permit>>;

pub(crate) struct Permits {
    bounds: Bounds,
    waiters: Mutex<Waiters>,
}

/// A permit, which is released when it is dropped.
pub(crate) struct Permit {
    permits: Arc<Permits>,
    tenant: Tenant,
    places: usize,
}

impl Permits {
    /// One tenant gets at most three quarters of `count`, so that its slow requests cannot make a neighbour wait.
    pub(crate) fn fixed(count: usize) -> Arc<Self> {
        Self::new(Bounds::Fixed {
            total: count,
            tenant: count - count / 4,
        })
    }

    /// One tenant may have all of `size`, and its neighbours still get their shares. See [`Bounds::Elastic`].
    pub(crate) fn elastic(size: usize) -> Arc<Self> {
        Self::new(Bounds::Elastic { size })
    }

    fn new(bounds: Bounds) -> Arc<Self> {
        Arc::new(Self {
            bounds,
            waiters: Mutex::default(),
        })
    }

    /// Queues a request. Await the result for the permit, or drop it to give up.
    pub(crate) fn acquire(self: &Arc<Self>, tenant: Tenant) -> oneshot::Receiver<Permit> {
        let (sender, receiver) = oneshot::channel();
        if let Some(permit) = self.try_acquire(&tenant, 1) {
            let _ = sender.send(permit);
        } else {
            self.waiters().push(tenant, sender);
            self.hand_out();
        }
        receiver
    }

    /// A permit that counts as `places` of them, if the tenant may have it without waiting.
    pub(crate) fn try_acquire(self: &Arc<Self>, tenant: &Tenant, places: usize) -> Option<Permit> {
        if !self.waiters().try_take(tenant, places, self.bounds) {
            return None;
        }
        Some(Permit {
            permits: self.clone(),
            tenant: tenant.clone(),
            places,
        })
    }

    /// The number of places that all tenants hold together.
    pub(crate) fn held(&self) -> usize {
        self.waiters().held()
    }

    fn hand_out(self: &Arc<Self>) {
        while let Some((tenant, waiter)) = self.next_waiter() {
            // The lock must not be held here: if the waiter has just given up, the permit is dropped, which takes the lock.
            let _ = waiter.send(Permit {
                permits: self.clone(),
                tenant,
                places: 1,
            });
        }
    }

    /// Dequeues the next waiter that has not given up, and counts one permit as held by its tenant. The caller must
    /// create the `Permit` and send it.
    fn next_waiter(&self) -> Option<(Tenant, oneshot::Sender<Permit>)> {
        let mut waiters = self.waiters();
        loop {
            let (tenant, waiter) = waiters.pop_within(self.bounds)?;
            if !waiter.is_closed() {
                waiters.take(&tenant, 1);
                return Some((tenant, waiter));
            }
        }
    }

    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.permits.waiters().release(&self.tenant, self.places);
        self.permits.hand_out();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbour_overtakes_the_tenant_that_holds_most() {
        let permits = Permits::fixed(4);
        let acquire = |name: &str| permits.acquire(Some(RealmId(name.into())));

        let mut held = Vec::from_iter((0..3).map(|_| acquire("busy").try_recv().ok()));
        assert!(held.iter().all(Option::is_some));
        let abandoned = acquire("busy");
        let mut busy = acquire("busy");
        assert!(busy.try_recv().is_err(), "a quarter is left to the others");

        let first = acquire("first").try_recv().ok();
        let mut second = acquire("second");
        assert!(first.is_some() && second.try_recv().is_err());

        held.pop();
        let second = second.try_recv().ok();
        assert!(second.is_some() && busy.try_recv().is_err());

        drop(abandoned);
        drop(first);
        assert!(busy.try_recv().is_ok());
    }
}
