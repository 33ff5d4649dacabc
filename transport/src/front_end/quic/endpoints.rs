//! Several quinn-proto endpoints that together act as one shard's endpoint on one UDP port.
//!
//! An endpoint of quinn-proto finds connections in hash tables, with several ids for each. A table that grows is rebuilt at
//! once, which would stop a shard with tens of thousands of connections for tens of milliseconds. So the connections are
//! spread over several endpoints. During the handshake, the client's address selects the endpoint. After that the
//! [connection id](super::ids) does, since the address may change.
//!
//! A *stand-in* is a handle under which one of the endpoints serves a connection that another shard accepted.

use super::ids::{ENDPOINTS, EndpointKey, ShardIds};
use super::quinn_internals::stand_in::stand_in;
use super::udp::Packet;
use quinn_proto::{
    AcceptError, Connection, ConnectionEvent, ConnectionHandle, DatagramEvent, Endpoint, EndpointConfig,
    EndpointEvent, Incoming, ServerConfig, crypto,
};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest average time between two stateless resets, over all endpoints together. It is short because after a
/// restart, every client of the previous process needs a reset.
const RESET_INTERVAL: Duration = Duration::from_micros(100);

/// One shard's endpoints on a port. The handles that the methods take and return are unique among all of them.
pub(super) struct Endpoints {
    endpoints: Vec<Endpoint>,
    key: EndpointKey,
    /// The index of the endpoint that makes the next [stand-in](stand_in). The endpoints take turns, so that their
    /// tables grow evenly.
    next_for_stand_in: usize,
}

/// Converts a connection's `handle` within `endpoint` to one that is unique among all endpoints.
fn common_handle(endpoint: usize, handle: ConnectionHandle) -> ConnectionHandle {
    ConnectionHandle(handle.0 * ENDPOINTS + endpoint)
}

impl Endpoints {
    pub(super) fn new(
        config: &EndpointConfig,
        server: &Arc<ServerConfig>,
        can_probe_mtu: bool,
        shard: usize,
        shards: usize,
    ) -> Self {
        let key = EndpointKey::default();
        let new_endpoint = |endpoint| {
            let ids = ShardIds {
                shard,
                shards,
                endpoint,
                key: key.clone(),
            };
            // Each endpoint limits its stateless resets on its own, so each gets an equal part of the total rate.
            let reset_interval = RESET_INTERVAL * ENDPOINTS as u32;
            let mut config = config.clone();
            config
                .cid_generator(move || Box::new(ids.clone()))
                .min_reset_interval(reset_interval);

            let rng_seed = None;
            Endpoint::new(Arc::new(config), Some(server.clone()), can_probe_mtu, rng_seed)
        };

        Self {
            endpoints: (0..ENDPOINTS).map(new_endpoint).collect(),
            key,
            next_for_stand_in: 0,
        }
    }

    /// See [`Endpoint::handle`].
    pub(super) fn handle(
        &mut self,
        now: Instant,
        packet: Packet,
        buffer: &mut Vec<u8>,
    ) -> Option<DatagramEvent> {
        let index = match packet.data.split_first() {
            // A first byte below 0x80 marks a short header, which is used after the handshake.
            Some((0..0x80, id)) => self.key.endpoint_of_id(id)?,
            _ => self.key.endpoint_of_address(packet.from),
        };

        let endpoint = &mut self.endpoints[index];
        match endpoint.handle(now, packet.from, packet.to, packet.ecn, packet.data, buffer)? {
            DatagramEvent::ConnectionEvent(handle, event) => Some(DatagramEvent::ConnectionEvent(
                common_handle(index, handle),
                event,
            )),
            other => Some(other),
        }
    }

    /// See [`Endpoint::handle_event`].
    pub(super) fn handle_event(
        &mut self,
        handle: ConnectionHandle,
        event: EndpointEvent,
    ) -> Option<ConnectionEvent> {
        let own_handle = ConnectionHandle(handle.0 / ENDPOINTS);
        self.endpoints[handle.0 % ENDPOINTS].handle_event(own_handle, event)
    }

    /// See [`Endpoint::accept`].
    pub(super) fn accept(
        &mut self,
        incoming: Incoming,
        now: Instant,
        buffer: &mut Vec<u8>,
        server: Arc<ServerConfig>,
    ) -> Result<(ConnectionHandle, Connection), Box<AcceptError>> {
        let index = self.key.endpoint_of_address(incoming.remote_address());
        match self.endpoints[index].accept(incoming, now, buffer, Some(server)) {
            Ok((handle, connection)) => Ok((common_handle(index, handle), connection)),
            Err(error) => Err(Box::new(error)),
        }
    }

    /// The endpoint that holds the state of `incoming`, and so must be the one to send a Retry packet, refuse it or
    /// ignore it. To accept it, use `Self::accept`, which also converts the handle.
    pub(super) fn of(&mut self, incoming: &Incoming) -> &mut Endpoint {
        &mut self.endpoints[self.key.endpoint_of_address(incoming.remote_address())]
    }

    /// Reserves a handle under which one of these endpoints can serve a connection that another shard accepted. See
    /// [`stand_in`].
    pub(super) fn stand_in(&mut self, tls: Arc<dyn crypto::ServerConfig>) -> Option<ConnectionHandle> {
        let index = self.next_for_stand_in;
        self.next_for_stand_in = (index + 1) % ENDPOINTS;

        let handle = stand_in(&mut self.endpoints[index], tls, Instant::now())?;
        Some(common_handle(index, handle))
    }
}
