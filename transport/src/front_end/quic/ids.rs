//! Connection ids, by which the kernel gives a packet to the shard that its connection lives on.
//!
//! An id names the shard whose endpoint issued it. A connection's first id names its *home*, the shard that accepted
//! it, because its realm is not known yet. It gets no other id until it is authenticated. Then the endpoint of its
//! *owner*, the shard of its realm, issues the ids, and the client is asked to retire the first.
//!
//! quinn-proto offers neither step. An endpoint issues ids only for a connection that it made, so the owner's endpoint
//! makes a dummy connection whose handle the real one then uses ([`stand_in`]). And quinn-proto retires ids only
//! periodically, for the life of a connection, so the request to retire the first id is added to the packets as they
//! are encrypted ([`retire_first`]).

use super::padding::{NEW_CONNECTION_ID, skip_frame};
use hashbrown::DefaultHashBuilder;
use quinn_proto::crypto::{self, Session};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{
    ClientConfig, ConnectError, ConnectionHandle, ConnectionId, ConnectionIdGenerator, Endpoint,
    RandomConnectionIdGenerator,
};
use std::hash::BuildHasher;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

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

/// A client TLS configuration for the dummy connection of [`stand_in`]. Instead of a client's TLS session, it starts a
/// server's. That session only waits for a ClientHello, so the dummy connection costs no key exchange.
struct Silent(Arc<dyn crypto::ServerConfig>);

impl crypto::ClientConfig for Silent {
    fn start_session(
        self: Arc<Self>,
        version: u32,
        _: &str,
        parameters: &TransportParameters,
    ) -> Result<Box<dyn Session>, ConnectError> {
        Ok(self.0.clone().start_session(version, parameters))
    }
}

/// Makes a *stand-in*: a handle under which `endpoint` can issue ids for, and route packets to, a connection that
/// another endpoint accepted. No id but the first may have been issued for that connection, because `endpoint` numbers
/// the ids that it issues from 1. The handle comes from a dummy outgoing connection, which is dropped unused, so
/// nothing is sent.
pub(super) fn stand_in(
    endpoint: &mut Endpoint,
    tls: Arc<dyn crypto::ServerConfig>,
    now: Instant,
) -> Option<ConnectionHandle> {
    let config = ClientConfig::new(Arc::new(Silent(tls)));
    let nowhere = (Ipv4Addr::LOCALHOST, 1);
    let (handle, _unused) = endpoint.connect(now, config, nowhere.into(), "").ok()?;
    Some(handle)
}

/// Asks the client to retire the connection's first id, by raising Retire Prior To from 0 to 1 in the NEW_CONNECTION_ID
/// frames of an outgoing packet. That is valid in every such frame, since none carries id 0 (RFC 9000, section 5.1.1).
/// These frames precede a packet's datagrams and stream data, so the search can stop at the first unknown frame.
pub(super) fn retire_first(mut payload: &mut [u8]) {
    while let Some(rest) = skip_frame(payload).map(<[u8]>::len) {
        let (frame, after) = payload.split_at_mut(payload.len() - rest);
        if let [NEW_CONNECTION_ID, fields @ ..] = frame {
            // Retire Prior To follows the sequence number, a varint whose top two bits give its length.
            let sequence_bytes = 1_usize << (fields[0] >> 6);
            fields[sequence_bytes] = fields[sequence_bytes].max(1);
        }
        payload = after;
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

    #[test]
    fn only_the_field_of_new_ids_is_changed() {
        let new_id = |fields: &[u8]| [&[NEW_CONNECTION_ID], fields, &[8], &[0; 24]].concat();
        let packet = |prior_to| {
            let (handshake_done, ack, ack_frequency) = ([0x1e], [2, 9, 0, 0, 0], [0x40, 0xaf, 0, 5, 1, 2]);
            let (challenge, max_data, datagram) = ([0x1a; 9], [0x10, 0x40, NEW_CONNECTION_ID], [0x30]);
            [
                &handshake_done[..],
                &ack,
                &ack_frequency,
                &challenge,
                &max_data,
                &new_id(&[1, prior_to]),
                &new_id(&[0x40, 0, prior_to]),
                &new_id(&[9, 7]),
                &datagram,
                &new_id(&[1, 0]),
            ]
            .concat()
        };
        let mut payload = packet(0);
        retire_first(&mut payload);
        assert_eq!(payload, packet(1));
        (0..payload.len()).for_each(|cut| retire_first(&mut packet(0)[..cut]));
    }
}
