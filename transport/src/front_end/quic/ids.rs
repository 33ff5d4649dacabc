//! Connection ids, by which the kernel gives a packet to the shard that its connection lives on.
//!
//! An id names the shard whose endpoint issued it. A connection's first id names its home, because its realm is not known
//! yet. It gets no other until it is authenticated. Then the endpoint of its owner issues them, and the client is asked to
//! retire the first.
//!
//! quinn-proto offers neither step. An endpoint issues ids only for a connection that it made, so the owner's makes a
//! stand-in ([`stand_in`]). And it retires ids only periodically, for the life of a connection, so the request is added to
//! its packets as they are encrypted ([`retire_first`]).

use super::padding::{NEW_CONNECTION_ID, skip_frame};
use quinn_proto::crypto::{self, Session};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{
    ClientConfig, ConnectError, ConnectionHandle, ConnectionId, ConnectionIdGenerator, Endpoint,
    RandomConnectionIdGenerator,
};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

const ID_BYTES: usize = 8;

/// Generates random connection ids that name one shard.
#[derive(Clone, Copy)]
pub(super) struct ShardIds {
    pub(super) shard: usize,
    pub(super) shards: usize,
}

/// The shard that an id names. [`crate::driver::steer`] computes the same in the kernel.
pub(super) fn shard_of(id: &[u8], shards: usize) -> Option<usize> {
    Some(usize::from(u16::from_be_bytes(*id.first_chunk()?)) % shards)
}

impl ConnectionIdGenerator for ShardIds {
    fn generate_cid(&mut self) -> ConnectionId {
        loop {
            let id = RandomConnectionIdGenerator::new(ID_BYTES).generate_cid();
            if shard_of(&id, self.shards) == Some(self.shard) {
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

/// Starts TLS sessions that say nothing and so cost no key exchange: a server's, which waits for a ClientHello.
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

/// Makes a handle under which `endpoint` serves a connection of another endpoint that has had only its first id. The
/// connection that comes with the handle is dropped unused, so nothing is sent.
pub(super) fn stand_in(
    endpoint: &mut Endpoint,
    tls: Arc<dyn crypto::ServerConfig>,
    now: Instant,
) -> Option<ConnectionHandle> {
    let (config, nowhere) = (ClientConfig::new(Arc::new(Silent(tls))), (Ipv4Addr::LOCALHOST, 1));
    Some(endpoint.connect(now, config, nowhere.into(), "").ok()?.0)
}

/// Raises Retire Prior To from 0 to 1 in the NEW_CONNECTION_ID frames of an outgoing packet. That is valid in every such
/// frame, since none carries id 0 (RFC 9000, section 5.1.1). They precede a packet's datagrams and stream data.
pub(super) fn retire_first(mut payload: &mut [u8]) {
    while let Some(rest) = skip_frame(payload).map(<[u8]>::len) {
        let (frame, after) = payload.split_at_mut(payload.len() - rest);
        if let [NEW_CONNECTION_ID, fields @ ..] = frame {
            let sequence_bytes = 1_usize << (fields[0] >> 6);
            fields[sequence_bytes] = fields[sequence_bytes].max(1);
        }
        payload = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
