//! Listeners for protocols that do not use WebSocket. Each connection gets a [`Framing`](super::framing::Framing),
//! which runs the opening handshake and then splits the byte stream into messages.

use super::accept::{Admission, Admitted, Attempt, Context, Handshaker, Outcome, opening};
use super::bound::{Bound, Transport};
use super::framing::{Framer, Handshake, NewFraming};
use super::sniff;
use crate::config::BindError;
use crate::limits::connections::{ConnectionLimit, Permit};
use crate::limits::source;
use bytes::BytesMut;
use drover_engine::Cause;
use drover_engine::core::Protocol;
use drover_media::time::MonoTime;
use std::net::SocketAddr;
use std::sync::Arc;

/// A TCP listener with a [`Framing`](super::framing::Framing) of its own.
pub struct FramedListener {
    /// Host and port.
    pub listen: String,
    /// The protocol that serves the connections.
    pub protocol: Protocol,
    /// The connection limit. It is checked at accept: a connection over the limit is closed before anything is sent to
    /// it.
    pub limit: Arc<ConnectionLimit>,
    /// The time allowed from accept to the end of the framing's handshake.
    pub handshake_timeout_ms: u64,
    /// Creates each connection's framing.
    pub framing: NewFraming,
}

impl Transport for FramedListener {
    fn bind(self, relay: &mut Bound) -> Result<SocketAddr, BindError> {
        let (sockets, address) = relay.bind_tcp(&self.listen)?;
        let service = FramedService {
            handshake_timeout_ms: self.handshake_timeout_ms,
            ..FramedService::new(self.protocol, self.limit, self.framing)
        };
        relay.add_acceptors(sockets, service);
        Ok(address)
    }
}

/// How the connections of an [`Acceptor`](super::accept::Acceptor) are served. See [`Bound::add_acceptors`].
#[non_exhaustive]
pub struct FramedService {
    /// The protocol that serves the connections.
    pub protocol: Protocol,
    /// The connection limit. It is checked at accept: a connection over the limit is closed before anything is sent to
    /// it.
    pub limit: Arc<ConnectionLimit>,
    /// Creates each connection's framing.
    pub framing: NewFraming,
    /// The time allowed from accept to the end of the framing's handshake.
    pub handshake_timeout_ms: u64,
}

impl FramedService {
    /// A service with a handshake timeout of ten seconds.
    pub fn new(protocol: Protocol, limit: Arc<ConnectionLimit>, framing: NewFraming) -> Self {
        Self {
            protocol,
            limit,
            framing,
            handshake_timeout_ms: 10_000,
        }
    }

    /// The initial state of an admitted connection. `permit` counts it against the connection limit until it is
    /// dropped.
    pub(super) fn admitted(
        self: Arc<Self>,
        peer: SocketAddr,
        permit: Permit,
        accepted_at: MonoTime,
    ) -> Admitted {
        Admitted {
            peer,
            framer: Framer::other((self.framing)()),
            tls: None,
            half_open: None,
            permit: Some(permit),
            accepted_at,
            timeout_ms: self.handshake_timeout_ms,
            handshaker: self,
        }
    }
}

impl Admission for FramedService {
    fn admit(self: Arc<Self>, peer: SocketAddr, _: bool, context: &Context<'_>) -> Result<Admitted, Cause> {
        let Context { shards, metrics, .. } = context;
        if shards.half_open_limit().sockets_left(shards.sockets()) == 0 {
            return Err(metrics.refused_open_files(1, context.now));
        }

        let permit = self.limit.enter(&source::of_address(peer.ip()));
        let permit = permit.map_err(|refusal| metrics.refused(refusal, &self.limit, context.now))?;
        Ok(self.admitted(peer, permit, context.now))
    }
}

impl Handshaker for FramedService {
    fn advance(&self, attempt: Attempt<'_>, data: &mut BytesMut, context: &Context<'_>) -> Outcome {
        let Framer::Other(framed) = attempt.framer else {
            return Outcome::Close(None, Cause::InternalError);
        };
        if context.draining {
            context.metrics.refused_stopping.add(1);
            return Outcome::Stopping;
        }

        // Check whether the client speaks another protocol, such as HTTP, to report that if the handshake fails. This
        // must come first, because the framing consumes what it reads.
        let mistake = sniff::instead_of_framing(data);
        match framed.framing.handshake(data, &mut framed.unsent) {
            Handshake::Partial => Outcome::Partial,
            Handshake::Refused => {
                context.metrics.refused_malformed.add(1);
                let cause = mistake.unwrap_or_else(|| framed.framing.refusal());
                Outcome::Close(None, cause)
            }
            Handshake::Open { target, identity } => {
                let mut opening = opening(source::of_address(attempt.peer.ip()), target, identity);
                opening.age_ms = context.now.ms_since(attempt.accepted_at);
                // The framing has put any reply in `framed.unsent`, and the connection has held its permit of the
                // connection limit since it was admitted.
                Outcome::Open {
                    protocol: self.protocol,
                    opening,
                    reply: None,
                    permit: None,
                }
            }
        }
    }
}
