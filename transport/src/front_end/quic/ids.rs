//! Connection ids, by which the kernel gives a packet to the shard that its connection lives on.
//!
//! An id names the shard whose endpoint issued it. A connection's first id names its *home*, the shard that accepted
//! it, because its realm is not known yet. It gets no other id until it is authenticated. Then the endpoint of its
//! *owner*, the shard of its realm, issues the ids, and the client is asked to retire the first.
//!
//! quinn-proto offers neither step. The owner's endpoint issues the ids through a
//! [stand-in](super::quinn_internals::stand_in), and the [packet keys](super::quinn_internals::packet_keys) add the request.

use hashbrown::DefaultHashBuilder;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, RandomConnectionIdGenerator};
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::time::Duration;

const ID_BYTES: usize = 8;
/// The byte of an id that names its endpoint. The two before it name the shard.
const ENDPOINT_BYTE: usize = 2;
/// The number of [endpoints](super::endpoints) that a shard has on one port. It is a power of two, so that an
/// endpoint's index takes whole bits of a connection id.
pub(super) const ENDPOINTS: usize = 64;

/// A keyed hash that maps connection ids and client addresses to a shard's endpoints. The key is random, so that the
/// endpoint's index does not show as bits that all ids of one connection have in common. An observer could use those to
/// follow the connection to a new address.
#[derive(Clone, Default)]
pub(super) struct EndpointKey(DefaultHashBuilder);

impl EndpointKey {
    /// The index of the endpoint that issued the connection id at the start of `bytes`. `None` if `bytes` is shorter
    /// than an id.
    pub(super) fn endpoint_of_id(&self, bytes: &[u8]) -> Option<usize> {
        let id: &[u8; ID_BYTES] = bytes.first_chunk()?;
        let mask = self.0.hash_one(&id[ENDPOINT_BYTE + 1..]) as u8;
        Some(usize::from(id[ENDPOINT_BYTE] ^ mask) % ENDPOINTS)
    }

    /// The endpoint that handles the handshakes from this address.
    pub(super) fn endpoint_of_address(&self, address: SocketAddr) -> usize {
        self.0.hash_one((address.ip(), address.port())) as usize % ENDPOINTS
    }
}

/// Generates random connection ids that name one shard, and one of its endpoints.
#[derive(Clone)]
pub(super) struct ShardIds {
    pub(super) shard: usize,
    pub(super) shards: usize,
    pub(super) endpoint: usize,
    pub(super) key: EndpointKey,
}

/// The shard that an id names. [`crate::driver::steer`] computes the same in the kernel.
pub(super) fn shard_of(id: &[u8], shards: usize) -> Option<usize> {
    Some(usize::from(u16::from_be_bytes(*id.first_chunk()?)) % shards)
}

impl ConnectionIdGenerator for ShardIds {
    fn generate_cid(&mut self) -> ConnectionId {
        loop {
            let mut id = RandomConnectionIdGenerator::new(ID_BYTES).generate_cid();
            if shard_of(&id, self.shards) == Some(self.shard)
                && let Some(named) = self.key.endpoint_of_id(&id)
            {
                id[ENDPOINT_BYTE] ^= (named ^ self.endpoint) as u8;
                return id;
            }
        }
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn an_id_names_its_shard_and_endpoint_without_showing_the_endpoint() {
        let key = EndpointKey::default();
        for endpoint in 0..ENDPOINTS {
            let mut generator = ShardIds {
                shard: 2,
                shards: 3,
                endpoint,
                key: key.clone(),
            };
            let ids = Vec::from_iter((0..100).map(|_| generator.generate_cid()));
            for id in &ids {
                assert_eq!(shard_of(id, 3), Some(2));
                assert_eq!(key.endpoint_of_id(id), Some(endpoint));
            }

            let visible = ids.iter().map(|id| usize::from(id[ENDPOINT_BYTE]) % ENDPOINTS);
            assert!(BTreeSet::from_iter(visible).len() > 1);
        }
        assert_eq!(key.endpoint_of_id(&[0; ID_BYTES - 1]), None);
    }
}
