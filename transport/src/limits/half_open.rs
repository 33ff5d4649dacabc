//! Limits *half-open* sockets: those that were accepted, but have not completed their handshake, such as the WebSocket
//! upgrade. They are cheap to open and could otherwise use up the descriptors that the store needs.
//!
//! A WebSocket listener's socket holds a permit until its handshake or its bulk transfer ends. One address (for IPv6,
//! one /64) may hold a quarter of the permits, up to 1024, or any number if proxy hops are trusted. Each QUIC listener has a separate
//! limit of this type for its handshakes. This module also derives from the process's limit on open files how many client
//! sockets there may be in all.

use crate::limits::connections::Shares;
use drover_common::process::pools::Pools;
use rustix::process::{Resource, getrlimit};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Descriptors that client sockets may not use. They are for the store, which keeps up to 256 files open and more while
/// it compacts, for the private listener, and for requests to the ringer (the push service). If the process's limit is
/// below twice this number, half of the limit is reserved.
pub const DESCRIPTORS_RESERVED: u64 = 512;
/// Under a low limit on open files, this many clients come before the descriptors that the shards may not need. If the
/// shards do need those, they take them from the reserve. A relay with many shards would otherwise serve nobody.
const FIRST_CLIENTS: u64 = 512;
/// The lowest limit on half-open sockets. It applies even if the connection limit is lower, so that clients beyond that
/// limit still get an HTTP refusal. A bulk transfer counts as half-open until it ends, but transfers are limited to
/// half of this number.
const PERMITS_MIN: u64 = 1_024;
/// The most sockets that may ever be in their handshake at once. Below this cap, as many are allowed as the relay may
/// have connections, so that all clients can reconnect at once. A client that waits for its turn costs no CPU time,
/// whereas one that is turned away comes back every few seconds.
///
/// A half-open socket has no workspace yet, so the permits are rationed by client address and not by workspace.
const PERMITS_MAX: u64 = 16_384;
/// The most permits of one address, so that a few addresses cannot use up the descriptors of a large relay.
const SHARE_MAX: u64 = 1_024;

/// Why an accepted socket got no permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// Too many sockets are half-open, in total or from this address.
    HalfOpen,
    /// The process is near its limit on open files. The remaining file descriptors are reserved for other uses, such as
    /// the store.
    Descriptors,
}

/// How clients reach a listener.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clients {
    Direct,
    /// They share the proxy's address, so half-open sockets are not limited per address.
    BehindProxy,
}

/// The count of sockets that have not upgraded, over all shards.
pub(crate) struct HalfOpenLimit {
    permits: u64,
    /// Permits per address; `None` behind a trusted proxy, whose address all clients share.
    share: Option<u64>,
    /// Maximum client sockets, upgraded or not.
    sockets_max: u64,
    taken: AtomicU64,
    addresses: Shares,
}

impl HalfOpenLimit {
    /// Creates the limit on half-open sockets, which are those that have not completed their handshake.
    /// `max_connections` is the sum of the relay's connection limits, or `None` if any of them is unlimited. In that
    /// case [`PERMITS_MAX`] half-open sockets are allowed.
    pub(crate) fn new(max_connections: Option<u64>, clients: Clients, sockets_max: u64) -> Arc<Self> {
        let permits = max_connections.map_or(PERMITS_MAX, |ceiling| ceiling.clamp(PERMITS_MIN, PERMITS_MAX));
        Arc::new(Self {
            permits,
            // One address may hold as much as a quarter of the permits, since many clients may sit behind one company's
            // or carrier's NAT.
            share: (clients == Clients::Direct).then_some(SHARE_MAX.min(permits / 4)),
            sockets_max,
            taken: AtomicU64::new(0),
            addresses: Shares::new(),
        })
    }

    /// How many more client sockets the limit on open files allows, beside the half-open ones and the `admitted` ones
    /// that have completed their handshake.
    pub(crate) fn sockets_left(&self, admitted: u64) -> u64 {
        self.sockets_max.saturating_sub(self.taken() + admitted)
    }

    /// The number of half-open sockets, each of which holds a permit.
    pub(crate) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// Takes a permit for a socket from `address`. `admitted` is the number of sockets that have completed their
    /// handshake, which use descriptors too.
    pub(crate) fn enter(self: &Arc<Self>, address: IpAddr, admitted: u64) -> Result<HalfOpenPermit, Refusal> {
        self.enter_from(Some(address), admitted)
    }

    /// Like [`Self::enter`], but `address` is `None` if the client's address is not known yet. No limit per address
    /// applies then. `admitted` is the number of the relay's sockets that have completed their handshake.
    pub(crate) fn enter_from(
        self: &Arc<Self>,
        address: Option<IpAddr>,
        admitted: u64,
    ) -> Result<HalfOpenPermit, Refusal> {
        // `site` makes all IPv6 addresses of one /64 count as one address.
        let share = match self.share.zip(address) {
            Some((per_address_max, address)) => Some(
                self.addresses
                    .take(crate::limits::source::site(address), per_address_max)
                    .ok_or(Refusal::HalfOpen)?,
            ),
            None => None,
        };

        // From here on, an early return drops the permit, which undoes the count against the address.
        let mut permit = HalfOpenPermit {
            limit: self.clone(),
            share,
            counted: false,
        };
        let free = self.sockets_max.saturating_sub(admitted);
        let most = self.permits.min(free);
        let take = |taken| (taken < most).then_some(taken + 1);

        match self.taken.try_update(Ordering::Relaxed, Ordering::Relaxed, take) {
            Ok(_) => {
                permit.counted = true;
                Ok(permit)
            }
            Err(taken) if taken >= free => Err(Refusal::Descriptors),
            Err(_) => Err(Refusal::HalfOpen),
        }
    }
}

/// The descriptors that `shards` shards need beyond [`DESCRIPTORS_RESERVED`], which covers two shards. Each shard has a
/// poller, a waker and a spare descriptor, up to two for the public TCP listener, and four for QUIC.
pub fn descriptors_of_shards(shards: usize) -> u64 {
    9 * shards.saturating_sub(2) as u64
}

/// The part of [`descriptors_of_shards`] that every relay uses. It leaves out QUIC and a socket from systemd.
pub fn descriptors_of_shards_min(shards: usize) -> u64 {
    4 * shards.saturating_sub(2) as u64
}

/// The most descriptors that the shards and the pools use beyond [`DESCRIPTORS_RESERVED`].
pub fn descriptors_of_threads(shards: usize, has_database: bool) -> u64 {
    let pools = Pools::for_shards(shards);
    let of_pools = if has_database {
        pools.node_files
    } else {
        pools.log_files
    };
    descriptors_of_shards(shards) + of_pools as u64
}

/// How many client sockets fit into `room` descriptors, beside those of the relay's threads.
pub(crate) fn client_sockets_max(room: u64, shards: usize, has_database: bool) -> u64 {
    let beside_all = room.saturating_sub(descriptors_of_threads(shards, has_database));
    let beside_fewest = room.saturating_sub(descriptors_of_shards_min(shards));
    beside_all.max(beside_fewest.min(FIRST_CLIENTS))
}

/// Maximum client sockets under the process's current limit on open files.
pub(crate) fn sockets_max() -> u64 {
    let limit = getrlimit(Resource::Nofile).current;
    limit.map_or(u64::MAX, |limit| limit - DESCRIPTORS_RESERVED.min(limit / 2))
}

/// The most sockets that a driver's table must hold: open connections, half-open sockets, and a few that are being
/// refused.
pub(crate) fn sockets_at_once(max_connections: Option<u64>) -> u32 {
    const TURNED_AWAY: u64 = 128;
    let admitted = max_connections.unwrap_or(u64::MAX);
    let sockets = admitted
        .saturating_add(PERMITS_MAX + TURNED_AWAY)
        .min(sockets_max());
    // The upper bound is the kernel's limit on registered files.
    sockets.clamp(64, 1 << 20) as u32
}

/// One socket's permit, released on drop.
pub(crate) struct HalfOpenPermit {
    limit: Arc<HalfOpenLimit>,
    share: Option<u64>,
    counted: bool,
}

impl Drop for HalfOpenPermit {
    fn drop(&mut self) {
        if let Some(hash) = self.share {
            self.limit.addresses.release_permit(hash);
        }
        if self.counted {
            self.limit.taken.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(limit: &Arc<HalfOpenLimit>, address: &str, admitted: u64) -> (Vec<HalfOpenPermit>, Refusal) {
        let mut permits = Vec::new();
        loop {
            match limit.enter(address.parse().unwrap(), admitted) {
                Ok(permit) => permits.push(permit),
                Err(refusal) => return (permits, refusal),
            }
        }
    }

    #[test]
    fn permits_are_limited_per_address_and_in_total() {
        for (ceiling, permits, share) in [
            (Some(8), 1_024, 256),
            (Some(2_000), 2_000, 500),
            (Some(10_240), 10_240, 1_024),
            (Some(1_000_000), 16_384, 1_024),
            (None, 16_384, 1_024),
        ] {
            let limit = HalfOpenLimit::new(ceiling, Clients::Direct, u64::MAX);
            let all: Vec<_> = (1..=permits / share as u64)
                .map(|n| {
                    let (held, refusal) = fill(&limit, &format!("192.0.2.{n}"), 0);
                    assert_eq!((held.len(), refusal), (share, Refusal::HalfOpen), "{ceiling:?}");
                    held
                })
                .collect();
            assert_eq!(limit.taken.load(Ordering::Relaxed), permits);
            assert_eq!(fill(&limit, "198.51.100.1", 0).0.len(), 0);
            drop(all);
            assert_eq!(fill(&limit, "198.51.100.1", 0).0.len(), share);
            assert!(limit.addresses.is_empty());
            assert_eq!(limit.taken.load(Ordering::Relaxed), 0);
        }
    }

    #[test]
    fn a_network_of_ipv6_is_one_address_and_a_mapped_address_is_itself() {
        let limit = HalfOpenLimit::new(None, Clients::Direct, u64::MAX);
        let (_held, _) = fill(&limit, "2001:db8::1", 0);
        assert!(limit.enter("2001:db8::ffff:2".parse().unwrap(), 0).is_err());
        assert!(limit.enter("2001:db8:0:1::1".parse().unwrap(), 0).is_ok());
        let (_held, _) = fill(&limit, "192.0.2.1", 0);
        assert!(limit.enter("::ffff:192.0.2.1".parse().unwrap(), 0).is_err());
        assert!(limit.enter("192.0.2.2".parse().unwrap(), 0).is_ok());
    }

    #[test]
    fn a_trusted_proxy_may_hold_all_permits() {
        let limit = HalfOpenLimit::new(Some(8), Clients::BehindProxy, u64::MAX);
        let (held, refusal) = fill(&limit, "192.0.2.1", 0);
        assert_eq!((held.len(), refusal), (1_024, Refusal::HalfOpen));
    }

    #[test]
    fn upgraded_connections_count_towards_the_descriptor_limit() {
        let limit = HalfOpenLimit::new(Some(8), Clients::BehindProxy, 100);
        let (held, refusal) = fill(&limit, "192.0.2.1", 90);
        assert_eq!((held.len(), refusal), (10, Refusal::Descriptors));
        drop(held);
        assert_eq!(fill(&limit, "192.0.2.1", 101).0.len(), 0);
    }
}
