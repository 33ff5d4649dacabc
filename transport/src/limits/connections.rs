//! The connection limit, and the limit on unauthenticated connections per source (docs/protocol/session.md).
//!
//! A connection holds a [`Permit`] for as long as it is open. Until it authenticates, the permit also counts against the
//! *share* of its [source](super::source), so that one address cannot fill the relay with connections that prove nothing.
//!
//! A permit is taken before the connection's workspace is known, and is never revoked in favour of another client. When
//! the connection logs in, its permit is counted for its workspace. The login is refused if few permits are left and the
//! workspace holds many, so that the last ones remain for other workspaces (docs/reference/limits.md).

use drover_common::shares::may_take_more;
use drover_media::time::MonoTime;
use drover_storage::RealmId;
use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// The number of partitions of [`Shares`], each with its own lock. A lock is taken only when a connection opens, logs
/// in or closes.
const PARTS: usize = 16;

/// The shortest time between two searches for dead connections while a limit is reached.
const PROBE_INTERVAL_MS: u64 = 250;

/// Why a connection was refused a [`Permit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The connection's source (its client address) already has as many unauthenticated connections as one source may.
    Share,
    /// All permits are taken.
    Ceiling,
}

/// Counts the permits that each peer holds.
pub(crate) struct Shares {
    /// The random key with which peers are hashed. Only the hash of a peer is stored, never its address.
    key: RandomState,
    held: [Mutex<HashMap<u64, u64>>; PARTS],
}

impl Shares {
    pub(crate) fn new() -> Self {
        Self {
            key: RandomState::new(),
            held: Default::default(),
        }
    }

    /// Takes a permit for this peer, unless it already holds `max` (at least 1). Returns the key for
    /// [`Self::release_permit`].
    pub(crate) fn take(&self, peer: impl Hash, max: u64) -> Option<u64> {
        let (hash, held_before) = self.add(peer);
        if held_before >= max {
            self.release_permit(hash);
            return None;
        }
        Some(hash)
    }

    /// Counts one more permit for this peer. Returns the key for [`Self::release_permit`], and how many permits the peer
    /// held before.
    fn add(&self, peer: impl Hash) -> (u64, u64) {
        let hash = self.key.hash_one(peer);
        let mut held = self.part(hash).lock().unwrap_or_else(PoisonError::into_inner);
        let count = held.entry(hash).or_default();
        *count += 1;
        (hash, *count - 1)
    }

    /// Counts one permit less for the peer with this `hash`, which is the key that `take` or `add` has returned.
    pub(crate) fn release_permit(&self, hash: u64) {
        let mut held = self.part(hash).lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = held.get_mut(&hash) {
            *count -= 1;
            if *count == 0 {
                held.remove(&hash);
            }
        }
    }

    fn part(&self, hash: u64) -> &Mutex<HashMap<u64, u64>> {
        &self.held[hash as usize % PARTS]
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.held.iter().all(|part| part.lock().unwrap().is_empty())
    }
}

/// A limit on open connections, over all shards.
pub struct ConnectionLimit {
    /// The name of the setting that `ceiling` comes from. It is logged when a connection is refused.
    setting: OnceLock<&'static str>,
    /// How many connections were refused at `ceiling`. Those refused for their source's `share` are not included.
    refused: AtomicU64,
    next_probe_ms: AtomicU64,
    /// The most open connections. `u64::MAX` stands for no limit.
    ceiling: AtomicU64,
    /// The most unauthenticated connections from one source. `u64::MAX` stands for no limit.
    share: AtomicU64,
    /// Whether `share` was set explicitly. If not, it is a quarter of `ceiling` and changes with it.
    is_share_fixed: bool,
    taken: AtomicU64,
    unauthenticated: AtomicU64,
    /// How many of the permits taken belong to connections that use no file descriptor.
    without_socket: AtomicU64,
    sources: Shares,
    /// The permits that are counted for each workspace.
    tenants: Shares,
    /// The sum of the counts in `tenants`.
    held_by_tenants: AtomicU64,
}

impl ConnectionLimit {
    /// Creates a limit of `ceiling` open connections, of which a quarter may be unauthenticated ones from one source
    /// (client address). `None` means no limit.
    pub fn new(ceiling: Option<u64>) -> Arc<Self> {
        Self::of(ceiling, ceiling.map(|ceiling| ceiling / 4), false)
    }

    /// Creates a limit of `ceiling` open connections, of which `share` (at least 1) may be unauthenticated ones from
    /// one source (client address). For either, `None` means no limit.
    pub fn with_share(ceiling: Option<u64>, share: Option<u64>) -> Arc<Self> {
        Self::of(ceiling, share, true)
    }

    fn of(ceiling: Option<u64>, share: Option<u64>, is_share_fixed: bool) -> Arc<Self> {
        Arc::new(Self {
            setting: OnceLock::new(),
            is_share_fixed,
            refused: AtomicU64::new(0),
            next_probe_ms: AtomicU64::new(0),
            ceiling: ceiling.unwrap_or(u64::MAX).into(),
            share: share.unwrap_or(u64::MAX).max(1).into(),
            taken: AtomicU64::new(0),
            unauthenticated: AtomicU64::new(0),
            without_socket: AtomicU64::new(0),
            sources: Shares::new(),
            tenants: Shares::new(),
            held_by_tenants: AtomicU64::new(0),
        })
    }

    pub(crate) fn setting(&self) -> Option<&'static str> {
        self.setting.get().copied()
    }

    pub(crate) fn ceiling(&self) -> Option<u64> {
        Some(self.ceiling.load(Ordering::Relaxed)).filter(|ceiling| *ceiling != u64::MAX)
    }

    /// Changes the limit on open connections, or removes it with `None`. Lowering it closes none: connections beyond
    /// the new limit keep their permits.
    pub(crate) fn set_ceiling(&self, ceiling: Option<u64>) {
        let share = ceiling.map_or(u64::MAX, |ceiling| (ceiling / 4).max(1));
        self.ceiling.store(ceiling.unwrap_or(u64::MAX), Ordering::Relaxed);
        if !self.is_share_fixed {
            self.share.store(share, Ordering::Relaxed);
        }
    }

    /// Takes a permit for a connection from `source`. The limit on that source's unauthenticated connections is checked
    /// before the overall limit.
    pub(crate) fn enter(self: &Arc<Self>, source: &str) -> Result<Permit, Refusal> {
        // An early return drops the permit, which gives back what it has taken so far.
        let mut permit = Permit {
            limit: self.clone(),
            source: None,
            tenant: None,
            has_socket: true,
            is_counted: false,
            unauthenticated: false,
        };
        let share = self.share.load(Ordering::Relaxed);
        let is_limited_per_source = share != u64::MAX;
        if is_limited_per_source {
            permit.source = Some(self.sources.take(source, share).ok_or(Refusal::Share)?);
        }

        let ceiling = self.ceiling.load(Ordering::Relaxed);
        let take = |taken| (taken < ceiling).then_some(taken + 1);
        if self
            .taken
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .is_err()
        {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return Err(Refusal::Ceiling);
        }

        permit.is_counted = true;
        permit.unauthenticated = true;
        self.unauthenticated.fetch_add(1, Ordering::Relaxed);
        Ok(permit)
    }

    /// Whether to look for dead connections, which is worthwhile while so few permits are left that a login may be
    /// refused. After returning `true`, it returns `false` for the next `PROBE_INTERVAL_MS`.
    pub(crate) fn probe_due(&self, now: MonoTime) -> bool {
        let taken = self.taken();
        let left = self.ceiling.load(Ordering::Relaxed).saturating_sub(taken);
        let advance =
            |due_ms| (MonoTime::from_ms(due_ms) <= now).then_some((now + PROBE_INTERVAL_MS).as_ms());
        !may_take_more(taken, left)
            && self
                .next_probe_ms
                .try_update(Ordering::Relaxed, Ordering::Relaxed, advance)
                .is_ok()
    }

    /// How many connections have been refused so far because the overall limit was reached.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    pub(crate) fn unauthenticated(&self) -> u64 {
        self.unauthenticated.load(Ordering::Relaxed)
    }

    /// The number of open connections that use a file descriptor.
    pub(crate) fn sockets(&self) -> u64 {
        self.taken()
            .saturating_sub(self.without_socket.load(Ordering::Relaxed))
    }

    /// Connections open now.
    pub fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// Records the name of the setting that this limit comes from, which is logged when a connection is refused.
    #[must_use]
    pub fn set_by(self: Arc<Self>, setting: &'static str) -> Arc<Self> {
        self.setting.get_or_init(|| setting);
        self
    }
}

/// One connection's permit, released on drop.
pub(crate) struct Permit {
    limit: Arc<ConnectionLimit>,
    /// The key under which the permit counts against its source, until the connection authenticates.
    source: Option<u64>,
    /// The key under which the permit counts for its workspace, once that is known.
    tenant: Option<u64>,
    /// Whether the connection uses a file descriptor. A QUIC connection does not.
    has_socket: bool,
    /// Whether the permit is included in the limit's `taken`.
    is_counted: bool,
    unauthenticated: bool,
}

impl Permit {
    pub(crate) fn belongs_to(&self, limit: &Arc<ConnectionLimit>) -> bool {
        Arc::ptr_eq(&self.limit, limit)
    }

    pub(crate) fn limit(&self) -> &Arc<ConnectionLimit> {
        &self.limit
    }

    /// Marks the permit as that of a connection without a socket of its own, as over QUIC. Such a connection does not
    /// count against the limit on open files.
    #[must_use]
    pub(crate) fn without_socket(mut self) -> Self {
        self.has_socket = false;
        self.limit.without_socket.fetch_add(1, Ordering::Relaxed);
        self
    }

    /// Counts the permit for a workspace. Returns `false` if the workspace already held more permits than
    /// `may_take_more` allows, given how many remain free. `sockets_left` is how many more sockets the limit on open
    /// files allows.
    pub(crate) fn count_for(&mut self, tenant: &RealmId, sockets_left: u64) -> bool {
        debug_assert!(self.tenant.is_none(), "a connection logs in once");
        let limit = &self.limit;
        let (hash, held_before) = limit.tenants.add(tenant);
        self.tenant = Some(hash);

        // The permits of connections that have not logged in count as free. They last only seconds, and a crowd that
        // reconnects at once must not be refused because of the permits that it holds while logging in.
        let held_by_tenants = limit.held_by_tenants.fetch_add(1, Ordering::Relaxed) + 1;
        let mut left = limit
            .ceiling
            .load(Ordering::Relaxed)
            .saturating_sub(held_by_tenants);
        if self.has_socket {
            left = left.min(sockets_left);
        }
        may_take_more(held_before, left)
    }

    /// Notes that the connection has authenticated, so that it no longer counts against the limit on unauthenticated
    /// connections from its client address.
    pub(crate) fn authenticated(&mut self) {
        if std::mem::take(&mut self.unauthenticated) {
            self.limit.unauthenticated.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(hash) = self.source.take() {
            self.limit.sources.release_permit(hash);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.authenticated();
        if let Some(hash) = self.tenant {
            self.limit.tenants.release_permit(hash);
            self.limit.held_by_tenants.fetch_sub(1, Ordering::Relaxed);
        }
        if !self.has_socket {
            self.limit.without_socket.fetch_sub(1, Ordering::Relaxed);
        }
        if self.is_counted {
            self.limit.taken.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sources_share_is_checked_before_the_total_and_is_released() {
        let limit = ConnectionLimit::new(Some(8));
        let mut first = limit.enter("a").ok().unwrap();
        let second = limit.enter("a").ok().unwrap();
        assert_eq!(limit.enter("a").err(), Some(Refusal::Share));
        first.authenticated();
        first.authenticated();
        let third = limit.enter("a").ok().unwrap();
        assert_eq!(limit.enter("a").err(), Some(Refusal::Share));
        drop(second);
        let others: Vec<_> = ["b", "c", "d", "e", "f", "g"]
            .map(|s| limit.enter(s).ok().unwrap())
            .into();
        assert_eq!(limit.taken(), 8);
        assert_eq!(limit.enter("h").err(), Some(Refusal::Ceiling));
        drop((first, third, others));
        assert_eq!(limit.taken(), 0);
        assert!(limit.sources.is_empty());
    }

    /// Logs connections of a workspace in until one is refused.
    fn fill(limit: &Arc<ConnectionLimit>, tenant: &str) -> Vec<Permit> {
        let log_in = || {
            let mut permit = limit.enter("a").ok()?;
            permit.authenticated();
            permit
                .count_for(&RealmId(tenant.into()), u64::MAX)
                .then_some(permit)
        };
        std::iter::from_fn(log_in).collect()
    }

    #[test]
    fn a_workspace_leaves_the_last_permits_to_its_neighbours() {
        let limit = ConnectionLimit::new(Some(64));
        let busy = fill(&limit, "busy");
        let quiet = fill(&limit, "quiet");
        assert_eq!((busy.len(), quiet.len()), (56, 7));
        assert!(
            limit.probe_due(MonoTime::ZERO),
            "dead connections are searched for"
        );

        drop((busy, quiet));
        assert!(limit.tenants.is_empty());
        assert_eq!(fill(&limit, "quiet").len(), 56);
    }

    #[test]
    fn only_connections_with_a_socket_depend_on_open_files() {
        let (limit, tenant) = (ConnectionLimit::new(None), RealmId("busy".into()));
        let mut permits = [(); 3].map(|()| limit.enter("a").ok().unwrap());
        assert_eq!(
            permits.each_mut().map(|permit| permit.count_for(&tenant, 0)),
            [true, false, false]
        );

        let mut channel = limit.enter("a").ok().unwrap().without_socket();
        assert!(channel.count_for(&tenant, 0));
        assert_eq!((limit.taken(), limit.sockets()), (4, 3));
        drop(channel);
        assert_eq!((limit.taken(), limit.sockets()), (3, 3));
    }

    #[test]
    fn a_ceiling_of_one_leaves_a_share_of_one() {
        let limit = ConnectionLimit::new(Some(1));
        let only = limit.enter("a");
        assert!(only.is_ok());
        assert_eq!(limit.enter("b").err(), Some(Refusal::Ceiling));
    }

    #[test]
    fn without_a_ceiling_nothing_is_refused() {
        let limit = ConnectionLimit::new(None);
        let permits: Vec<_> = (0..1_000).map(|_| limit.enter("a").ok().unwrap()).collect();
        assert_eq!(limit.taken(), 1_000);
        drop(permits);
    }
}
