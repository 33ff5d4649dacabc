//! The two ways in which tenants share a resource (docs/reference/limits.md). Requests that can wait go through the
//! fair queue [`Shares`]. Requests that must be granted or refused at once ask [`may_take_more`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Whether a tenant that holds `held` of a resource may take more, if `left` would remain free afterwards.
///
/// A tenant may hold seven times as much as it leaves free. One tenant alone therefore gets seven eighths of the
/// resource. As the rest fills, the tenants that hold most are refused first, and one that holds nothing never is.
/// The answer does not depend on who holds the rest, so it needs no comparison between tenants.
pub fn may_take_more(held: u64, left: u64) -> bool {
    left >= must_leave(held)
}

/// How much of a resource must remain free, so that a tenant that holds `held` [may take more](may_take_more).
pub fn must_leave(held: u64) -> u64 {
    held.div_ceil(7)
}

/// How much of a shared resource may be in use before further requests wait.
#[derive(Clone, Copy, Debug)]
pub enum Bounds {
    /// For a resource whose requests all end soon. The last request that is let in may exceed either bound.
    Fixed {
        /// How much all tenants may hold together, in the caller's unit, such as bytes or requests.
        total: usize,
        /// How much one tenant may hold. Keeping this below `total` lets another tenant start without waiting for this
        /// one's slow requests.
        tenant: usize,
    },
    /// For a pool of places whose requests may hang, as those to a database do. Any tenant may take what is free. A
    /// request that hangs cannot be called back, so a full pool still lets a tenant take its *share*, which is an equal
    /// part among the tenants that hold any.
    ///
    /// The pool is thus overdrawn until those who hold more than their share have given it back. If none ever does, the
    /// k-th tenant adds a k-th of `size`: 20 tenants hold 3.6 times the size, and `size` tenants, which is the most that
    /// get a share, about 1 + ln(`size`) times.
    Elastic {
        /// The number of places.
        size: usize,
    },
}

/// A fair queue of requests `T` for a resource that tenants `K` share. It tracks how much of the resource each tenant
/// holds, and serves the tenant that holds least first.
///
/// Tenants that hold equally much take turns, and each tenant's requests keep their order. A caller that never
/// [takes](Self::take) anything therefore gets a round robin between tenants. A tenant that neither holds nor awaits
/// anything uses no memory.
pub struct Shares<K, T> {
    tenants: BTreeMap<K, Tenant<T>>,
    /// The tenants with waiting requests, in the order in which they are served.
    order: BTreeSet<(Rank, K)>,
    held: usize,
    /// The number of tenants that hold anything.
    holders: usize,
    waiting: usize,
    next_turn: u64,
}

/// A tenant's position in the order of service. Ranks are compared by `held` first and then by `turn`, and the lowest
/// is served next.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    held: usize,
    /// When the tenant began to wait, or was last served.
    turn: u64,
}

struct Tenant<T> {
    rank: Rank,
    requests: VecDeque<T>,
}

impl<K, T> Default for Shares<K, T> {
    fn default() -> Self {
        Self {
            tenants: BTreeMap::new(),
            order: BTreeSet::new(),
            held: 0,
            holders: 0,
            waiting: 0,
            next_turn: 0,
        }
    }
}

impl<K: Ord + Clone, T> Shares<K, T> {
    /// Queues a request behind the tenant's others.
    pub fn push(&mut self, tenant: K, request: T) {
        let turn = self.new_turn();
        self.waiting += 1;
        self.change(&tenant, |tenant| {
            if tenant.requests.is_empty() {
                tenant.rank.turn = turn;
            }
            tenant.requests.push_back(request);
        });
    }

    /// Removes the request whose turn it is.
    pub fn pop(&mut self) -> Option<(K, T)> {
        let (_, key) = self.order.first()?.clone();
        let turn = self.new_turn();
        self.waiting -= 1;
        let request = self.change(&key, |tenant| {
            tenant.rank.turn = turn;
            tenant.requests.pop_front()
        });
        Some((key, request?))
    }

    /// Like [`Self::pop`], but returns `None` while `bounds` let no waiting tenant take more.
    pub fn pop_within(&mut self, bounds: Bounds) -> Option<(K, T)> {
        // If the tenant that holds least may not take more, no other may.
        let (least, _) = self.order.first()?;
        if !self.fits(least.held, 1, bounds) {
            return None;
        }
        self.pop()
    }

    /// [Takes](Self::take) `amount` if `bounds` allow it and no request of the tenant waits. Returns whether it has.
    pub fn try_take(&mut self, tenant: &K, amount: usize, bounds: Bounds) -> bool {
        let own = self.tenants.get(tenant);
        let is_waiting = own.is_some_and(|own| !own.requests.is_empty());
        let own_held = own.map_or(0, |own| own.rank.held);
        if is_waiting || !self.fits(own_held, amount, bounds) {
            return false;
        }

        self.take(tenant, amount);
        true
    }

    /// Whether a tenant that holds `own_held` may take `amount` more.
    fn fits(&self, own_held: usize, amount: usize, bounds: Bounds) -> bool {
        match bounds {
            Bounds::Fixed { total, tenant } => self.held + amount <= total && own_held + amount <= tenant,
            Bounds::Elastic { size } => {
                let holders = self.holders + usize::from(own_held == 0);
                self.held + amount <= size || own_held + amount <= size / holders
            }
        }
    }

    /// Records that the tenant holds `amount` more of the shared resource, until [`Self::release`].
    pub fn take(&mut self, tenant: &K, amount: usize) {
        self.held += amount;
        self.change(tenant, |tenant| tenant.rank.held += amount);
    }

    /// Gives back what [`Self::take`] has recorded.
    pub fn release(&mut self, tenant: &K, amount: usize) {
        self.held -= amount;
        self.change(tenant, |tenant| tenant.rank.held -= amount);
    }

    /// How much of the shared resource all tenants hold together.
    pub fn held(&self) -> usize {
        self.held
    }

    /// The number of waiting requests.
    pub fn len(&self) -> usize {
        self.waiting
    }

    /// Whether no request waits.
    pub fn is_empty(&self) -> bool {
        self.waiting == 0
    }

    /// The number of one tenant's waiting requests.
    pub fn len_of(&self, tenant: &K) -> usize {
        self.tenants.get(tenant).map_or(0, |tenant| tenant.requests.len())
    }

    /// The waiting requests, tenant by tenant.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.tenants.values().flat_map(|tenant| &tenant.requests)
    }

    fn new_turn(&mut self) -> u64 {
        self.next_turn += 1;
        self.next_turn
    }

    /// Changes a tenant, and keeps `order` in step with it.
    fn change<R>(&mut self, key: &K, change: impl FnOnce(&mut Tenant<T>) -> R) -> R {
        let tenant = self.tenants.entry(key.clone()).or_insert_with(|| Tenant {
            rank: Rank::default(),
            requests: VecDeque::new(),
        });
        self.order.remove(&(tenant.rank, key.clone()));

        self.holders -= usize::from(tenant.rank.held > 0);
        let result = change(tenant);
        self.holders += usize::from(tenant.rank.held > 0);

        if !tenant.requests.is_empty() {
            self.order.insert((tenant.rank, key.clone()));
        } else if tenant.rank.held == 0 {
            self.tenants.remove(key);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queued(tenants: &str) -> Shares<char, usize> {
        let mut shares = Shares::default();
        for (number, tenant) in tenants.chars().enumerate() {
            shares.push(tenant, number);
        }
        shares
    }

    #[test]
    fn each_greedy_tenant_leaves_an_eighth_of_what_it_finds() {
        let taken_in_turn = |size: u64| {
            let mut free = size;
            [(); 4].map(|()| {
                let mut held = 0;
                while free > 0 && may_take_more(held, free - 1) {
                    held += 1;
                    free -= 1;
                }
                held
            })
        };
        assert_eq!(taken_in_turn(256), [224, 28, 3, 1]);
        assert_eq!(taken_in_turn(8), [7, 1, 0, 0]);
        assert_eq!(taken_in_turn(1), [1, 0, 0, 0]);
    }

    #[test]
    fn tenants_take_turns_and_each_keeps_its_order() {
        let mut shares = queued("bbbbaca");
        assert_eq!((shares.len(), shares.len_of(&'a')), (7, 2));

        let served = std::iter::from_fn(|| shares.pop()).map(|(_, number)| number);
        assert_eq!(Vec::from_iter(served), [0, 4, 5, 1, 6, 2, 3]);
        assert!(shares.is_empty() && shares.tenants.is_empty());
    }

    #[test]
    fn what_is_freed_goes_to_the_tenant_that_holds_least() {
        const BOUNDS: Bounds = Bounds::Fixed { total: 3, tenant: 2 };
        let admit = |shares: &mut Shares<char, usize>| {
            let mut admitted = String::new();
            while let Some((tenant, _)) = shares.pop_within(BOUNDS) {
                shares.take(&tenant, 1);
                admitted.push(tenant);
            }
            admitted
        };

        let mut shares = queued("aaaa");
        assert_eq!(admit(&mut shares), "aa");
        shares.push('b', 0);
        shares.push('c', 0);
        assert_eq!(admit(&mut shares), "b");

        shares.release(&'a', 1);
        assert_eq!(admit(&mut shares), "c");
        shares.release(&'b', 1);
        assert_eq!(admit(&mut shares), "a");
        assert_eq!((shares.held(), shares.len()), (3, 1));
    }

    /// Takes places of an elastic pool of 12 for as long as the tenant may, and returns how many.
    fn take_all(shares: &mut Shares<usize, ()>, tenant: usize) -> usize {
        let mut taken = 0;
        while shares.try_take(&tenant, 1, Bounds::Elastic { size: 12 }) {
            taken += 1;
        }
        taken
    }

    #[test]
    fn an_elastic_pool_goes_whole_to_the_first_tenant_and_still_has_a_share_for_the_next() {
        let mut shares = Shares::default();
        let taken = Vec::from_iter((0..13).map(|tenant| take_all(&mut shares, tenant)));
        assert_eq!(taken, [12, 6, 4, 3, 2, 2, 1, 1, 1, 1, 1, 1, 0]);
    }

    #[test]
    fn an_overdrawn_pool_returns_to_its_size_and_then_to_the_tenant_that_stays() {
        let mut shares = Shares::default();
        assert_eq!([0, 1].map(|tenant| take_all(&mut shares, tenant)), [12, 6]);

        shares.release(&0, 12);
        assert_eq!([take_all(&mut shares, 0), shares.held()], [6, 12]);
        shares.release(&1, 6);
        assert_eq!([take_all(&mut shares, 0), shares.held()], [6, 12]);
    }
}
