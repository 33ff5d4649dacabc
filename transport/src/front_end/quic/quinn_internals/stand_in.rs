//! Lets one endpoint issue the [connection ids](crate::front_end::quic::ids) of a connection that another has accepted.
//!
//! An endpoint of quinn-proto issues ids only for a connection that it made. So it makes a dummy connection, whose handle
//! the real one then uses.

use quinn_proto::crypto::{self, Session};
use quinn_proto::transport_parameters::TransportParameters;
use quinn_proto::{ClientConfig, ConnectError, ConnectionHandle, Endpoint};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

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
pub(crate) fn stand_in(
    endpoint: &mut Endpoint,
    tls: Arc<dyn crypto::ServerConfig>,
    now: Instant,
) -> Option<ConnectionHandle> {
    let config = ClientConfig::new(Arc::new(Silent(tls)));
    let nowhere = (Ipv4Addr::LOCALHOST, 1);
    let (handle, _unused) = endpoint.connect(now, config, nowhere.into(), "").ok()?;
    Some(handle)
}
