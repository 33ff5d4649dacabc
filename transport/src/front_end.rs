//! Front ends: the listeners of a relay, and the interfaces through which the shard loop serves them.
//!
//! | Interface | What it decides |
//! | --- | --- |
//! | [`bound`] | [`Transport`](bound::Transport): which sockets a front end has, and what serves them |
//! | [`accept`] | for stream sockets: whether a connection is admitted, and its handshake |
//! | [`framing`] | how a byte stream is cut into messages |
//! | [`multiplexer`] | for a front end that does its own I/O: connections that share its sockets |
//! | [`forwarder`] | for the front end that reaches other nodes: forwarded connections and RPCs |
//!
//! | Implementation | Contents |
//! | --- | --- |
//! | [`ws_listener`], [`route`], [`http`], [`ws`] | WebSocket listeners; their paths; the HTTP request; the frames |
//! | [`framed_listener`], [`noise`] | listeners with another framing; TrueSeal's framing |
//! | [`quic`] | QUIC and WebTransport, a multiplexer |
//! | [`federation`] | the listeners of the federation hub |
//! | [`link`] | the links between the nodes of a cluster, a multiplexer and a forwarder |
//! | [`bulk`] | HTTP requests with large bodies, served off the shards |
//! | [`copies`] | one copy of a message for all its recipients |
//! | [`sniff`] | what a client speaks that has come to the wrong port |
//! | [`listen`], [`inherited`], [`tls`] | binding TCP ports; sockets from a service manager; certificates and TLS records |

pub(crate) mod accept;
pub(crate) mod bound;
pub(crate) mod bulk;
pub(crate) mod copies;
pub mod federation;
pub(crate) mod forwarder;
pub(crate) mod framed_listener;
pub mod framing;
pub mod http;
pub(crate) mod inherited;
pub mod link;
pub(crate) mod listen;
pub(crate) mod multiplexer;
pub mod noise;
pub mod quic;
pub(crate) mod route;
pub(crate) mod sniff;
pub(crate) mod tls;
pub mod ws;
pub(crate) mod ws_listener;

/// Whether the peers of this protocol are other servers, which stream their messages and do not wait for each answer.
pub(crate) fn is_between_servers(protocol: drover_engine::core::Protocol) -> bool {
    protocol == drover_engine::federation::PROTOCOL
}

/// Whether a message, without its framing, is a frame of a call.
#[inline]
pub(crate) fn is_media(payload: &[u8]) -> bool {
    drover_media::MediaFrame::parse(payload).is_some()
}
