//! Reports why a connection ends, and why its requests are refused, to the [`CauseLog`](crate::metrics::causes::CauseLog).
//!
//! Every connection's end is reported once. The first cause counts, because what follows it, such as a reset while the
//! last frames are written, is only a consequence. If a refused request ends the connection, only the refusal is
//! reported.

use super::connection::{Conn, Node, Phase};
use super::io::ShardIo;
use super::sockets::Socket;
use crate::driver::Driver;
use crate::metrics::causes::ConnFacts;
use drover_engine::Cause;
use drover_engine::core::{CloseHow, ConnId, ConnPhase, RefusedRequest};
use drover_media::time::MonoTime;

/// No proxy's idle timeout is shorter than this. A client that drops its socket right after its last answer is not
/// taken for one that was cut off.
const IDLE_CUT_AFTER_MS_MIN: u64 = 900;

/// The state for reporting why one connection ends: the details that identify it in reports, and what has been reported
/// already.
#[derive(Default)]
pub(crate) struct Reporting {
    pub(crate) facts: ConnFacts,
    last_refusal: Option<Cause>,
    /// The connection's end has been reported.
    pub(crate) has_ended: bool,
    /// The peer has ended its stream, or sent a close frame, so a reset that follows is no failure.
    pub(crate) has_closed_cleanly: bool,
}

impl Reporting {
    pub(crate) fn new(facts: ConnFacts) -> Self {
        Self {
            facts,
            ..Self::default()
        }
    }
}

impl<S> Conn<S> {
    fn reported_phase(&self) -> ConnPhase {
        let is_in_tls = self.tls.as_ref().is_some_and(|tls| !tls.is_established());
        match &self.phase {
            Phase::Handshake(pending) if pending.proxy_header.is_some() => ConnPhase::Accept,
            Phase::Handshake(_) if is_in_tls => ConnPhase::Tls,
            Phase::Handshake(_) => ConnPhase::Handshake,
            Phase::Detaching(_) => ConnPhase::Transfer,
            _ if self.authenticated => ConnPhase::Session,
            _ => ConnPhase::Login,
        }
    }

    /// The cause of the end of a connection whose peer has closed or reset it.
    pub(crate) fn why_peer_left(&mut self) -> Cause {
        let Phase::Handshake(pending) = &self.phase else {
            return if self.reporting.has_closed_cleanly {
                Cause::ClientLeft
            } else {
                Cause::ConnectionLost
            };
        };
        if pending.scanned_bytes > 0 {
            return self.framer.mistaken_port().unwrap_or(Cause::HandshakeAbandoned);
        }

        match &self.tls {
            Some(tls) if tls.is_acme_validation() => Cause::AcmeValidation,
            Some(tls) if tls.is_established() => Cause::ClosedAfterTls,
            Some(tls) if !tls.is_untouched() => Cause::TlsAbandoned,
            None if matches!(self.socket, Socket::Channel(_)) => Cause::ClosedAfterTls,
            _ => Cause::ClosedWithoutRequest,
        }
    }

    /// Whether an idle connection's stream has ended without the close frame that its framing has for that. A proxy such
    /// as nginx cuts a connection in this way, which the protocol cannot tell from a client that has left.
    pub(crate) fn was_cut_while_idle(&self, now: MonoTime) -> bool {
        if !self.authenticated || self.close_reply.is_some() || matches!(self.socket, Socket::Channel(_)) {
            return false;
        }

        // The end of TLS is input too, so input counts only where the client's farewell may be on its way to another
        // node. A protocol on this node has acted on a farewell already.
        let mut active_at = self.liveness.written_at;
        if self.serving_node == Node::Other {
            active_at = active_at.max(self.liveness.received_at);
        }

        let is_idle = !self.has_output() && now >= active_at + IDLE_CUT_AFTER_MS_MIN;
        is_idle && self.framer.close_frame(CloseHow::Flush, None).is_some()
    }

    /// The cause of the end of a connection whose handshake has missed its deadline.
    pub(crate) fn why_handshake_is_late(&mut self) -> Cause {
        let Phase::Handshake(pending) = &self.phase else {
            return Cause::HandshakeTooSlow;
        };
        if pending.proxy_header.is_some() {
            return Cause::ProxyHeaderMissing;
        }
        // The client's input has arrived, and the shard has not got to it.
        if self.account.backlogged {
            return Cause::RelayOverloaded;
        }
        if pending.scanned_bytes > 0 {
            return self.framer.mistaken_port().unwrap_or(Cause::HandshakeTooSlow);
        }

        match &self.tls {
            Some(tls) if tls.is_acme_validation() => Cause::AcmeValidation,
            Some(tls) if !tls.is_untouched() && !tls.is_established() => Cause::HandshakeTooSlow,
            _ => Cause::ClientSentNothing,
        }
    }
}

impl<D: Driver> ShardIo<D> {
    /// Reports that a connection ends, unless that has been reported.
    pub(crate) fn report_end(&mut self, id: ConnId, cause: Cause) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let is_reported = conn.reporting.has_ended || conn.reporting.last_refusal == Some(cause);
        conn.reporting.has_ended = true;

        if !is_reported {
            self.metrics
                .causes
                .ended(&conn.reporting.facts, conn.reported_phase(), cause);
        }
    }

    /// Reports a refused request. Once the connection's end has been reported, refusals are mere consequences and are
    /// ignored.
    #[cold]
    pub(crate) fn report_refusal(&mut self, id: ConnId, request: RefusedRequest) {
        let Some(conn) = self.conns.get_mut(id).filter(|conn| !conn.reporting.has_ended) else {
            return;
        };
        conn.reporting.last_refusal = Some(request.cause);
        self.metrics
            .causes
            .refused(&conn.reporting.facts, conn.reported_phase(), request);
    }

    /// Closes a connection at once, because its peer has closed or reset it.
    pub(crate) fn end_after_peer(&mut self, id: ConnId) {
        if let Some(cause) = self.conns.get_mut(id).map(|conn| conn.why_peer_left()) {
            self.end(id, cause);
        }
    }

    /// The cause to give a client that is turned away because this shard is stopping or its node takes no clients.
    #[inline]
    pub(crate) fn why_draining(&self) -> Cause {
        if self.draining {
            Cause::RelayStopping
        } else {
            Cause::NodeNotServing
        }
    }
}
