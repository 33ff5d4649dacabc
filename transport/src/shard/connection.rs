//! One connection's state. Most are idle, so rare fields are boxed and empty buffers are freed.
//!
//! The relay takes a connection through its [`Phase`]s, while [`PeerState`] follows what the other end does:
//!
//! ```text
//! Handshake --> Open --> Closing --> Lingering --> removed
//!     |           |
//!     |           +--> Migrating --> Open, on another shard
//!     +--> Detaching --> a thread for file transfers
//! ```
//!
//! A handshake that is refused with an answer goes straight to `Closing`. A missed deadline or a failure of TLS removes a
//! connection at once, whereas a reset waits until its input has been handled. A multiplexer's channel never lingers.
//!
//! In a cluster, a forwarded connection is `Open` on two nodes, which `client_node` and `serving_node` tell apart.

use super::causes::Reporting;
use crate::front_end::accept::{Handshaker, TakeOver};
use crate::front_end::forwarder::Client;
use crate::front_end::framing::Framer;
use crate::front_end::tls::TlsSession;
use crate::limits::connections::Permit;
use crate::limits::half_open::HalfOpenPermit;
use crate::limits::outbound::OutboundUsage;
use crate::limits::unsent::UnsentLimit;
use crate::shard::liveness::Liveness;
use crate::shard::logins::Progress;
use crate::shard::schedule::{Account, Tenant};
use crate::shard::sockets::Socket;
use bytes::{Bytes, BytesMut};
use drover_engine::core::Migration;
use drover_engine::core::outbox::{Outbound, Outbox};
use drover_media::time::MonoTime;
use std::net::SocketAddr;
use std::sync::Arc;

/// The stage of a connection's life cycle.
pub(crate) enum Phase {
    /// The handshake is not complete.
    Handshake(Box<PendingHandshake>),
    /// The engine is serving the connection.
    Open,
    /// The connection is on its way to another shard; the engine here has forgotten it.
    Migrating(Box<Migrating>),
    /// The connection is about to leave the shard loop, because its front end takes over the socket.
    Detaching(Box<TakeOver>),
    /// Closing: queued output is still written and input is discarded. The engine already treats it as closed.
    Closing,
    /// All output is written. Input is discarded for a short time, so that the peer sees EOF instead of a reset.
    Lingering,
}

/// What the other end of a connection still does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerState {
    /// The peer sends and reads, as far as the engine knows.
    Present,
    /// The engine has been told that the peer sends no more. The peer may still read its outstanding replies.
    Left,
    /// The peer cannot be written to. Output is discarded, and the connection ends once all its input has been handled.
    Lost,
}

/// A node of the cluster, as this one sees it. A relay without a cluster knows only `This`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Node {
    This,
    Other,
}

/// The state of a handshake in progress.
pub(crate) struct PendingHandshake {
    pub(crate) handshaker: Arc<dyn Handshaker>,
    /// When the socket was accepted, plus the time for which its opening has waited for the shard.
    pub(crate) accepted_at: MonoTime,
    /// When the handshake must be complete. The time for which its opening has waited is added here too.
    pub(crate) deadline: MonoTime,
    /// Until when its opening may wait for the shard. Meanwhile `deadline` does not apply.
    pub(crate) wait_until: MonoTime,
    pub(crate) progress: Progress,
    pub(crate) peer: SocketAddr,
    /// Bytes of the handshake that earlier attempts have already scanned.
    pub(crate) scanned_bytes: usize,
    /// What has arrived of a PROXY protocol header, while one is expected.
    pub(crate) proxy_header: Option<BytesMut>,
}

/// The target shard and the session of a migrating connection.
pub(crate) struct Migrating {
    pub(crate) shard: usize,
    pub(crate) session: Box<Migration>,
}

/// A socket with its TLS, framing and outbox.
pub(crate) struct Conn<S> {
    pub(crate) socket: Socket<S>,
    pub(crate) outbox: Outbox,
    pub(crate) framer: Framer,
    pub(crate) tls: Option<Box<TlsSession>>,
    /// The socket's permit from the limit on half-open sockets, held until the handshake completes or the connection
    /// closes.
    pub(crate) half_open: Option<HalfOpenPermit>,
    /// The connection's permit from a connection limit. Only the node with the client's socket holds one.
    pub(crate) permit: Option<Permit>,
    pub(crate) phase: Phase,
    pub(crate) peer: PeerState,
    /// The node that has the client's socket. If that is another node, it has forwarded the connection to this one.
    pub(crate) client_node: Node,
    /// The node whose engine serves the connection. If that is another node, the shard's forwarder carries the traffic.
    pub(crate) serving_node: Node,
    /// No more input will come, after EOF or a reset. The engine is told so only when the input before that has been handled.
    pub(crate) has_eof: bool,
    /// The socket or channel did not take all of the last write.
    pub(crate) blocked: bool,
    /// The connection is in the list of those to flush in this turn.
    pub(crate) dirty: bool,
    /// The engine or the forwarder wants no further message for now.
    pub(crate) paused: bool,
    pub(crate) account: Account,
    pub(crate) liveness: Liveness,
    pub(crate) usage: OutboundUsage,
    /// Limits what is handed to the kernel at a time. It is set once a stream socket carries MEDIA.
    pub(crate) unsent_limit: Option<Box<UnsentLimit>>,
    /// The reply to the peer's close frame, sent when the connection closes.
    pub(crate) close_reply: Option<Box<Bytes>>,
    /// Bytes read and discarded since closing began.
    pub(crate) dropped_bytes: usize,
    /// The engine has asked to be told when the outbox has room.
    pub(crate) awaits_capacity: bool,
    /// The engine has asked to be told when all queued output has been written.
    pub(crate) awaits_written: bool,
    /// The engine has authenticated the peer.
    pub(crate) authenticated: bool,
    /// The bytes that this connection contributes to the shard's total of input buffered before authentication. See
    /// [`ShardIo::count_preauth_bytes`](crate::shard::io::ShardIo::count_preauth_bytes).
    pub(crate) preauth_bytes: usize,
    pub(crate) reporting: Reporting,
}

impl<S> Conn<S> {
    /// Creates a connection with nothing buffered, whose peer is present and has not authenticated.
    pub(crate) fn new(socket: Socket<S>, framer: Framer, phase: Phase, reporting: Reporting) -> Self {
        Self {
            socket,
            outbox: Outbox::default(),
            framer,
            tls: None,
            half_open: None,
            permit: None,
            phase,
            peer: PeerState::Present,
            client_node: Node::This,
            serving_node: Node::This,
            has_eof: false,
            blocked: false,
            dirty: false,
            paused: false,
            account: Account::default(),
            liveness: Liveness::default(),
            usage: OutboundUsage::default(),
            unsent_limit: None,
            close_reply: None,
            dropped_bytes: 0,
            awaits_capacity: false,
            awaits_written: false,
            authenticated: false,
            preauth_bytes: 0,
            reporting,
        }
    }

    /// Buffers received bytes for later.
    pub(crate) fn keep(&mut self, data: &mut BytesMut) {
        match &mut self.tls {
            Some(tls) => tls.keep(data),
            None => self.framer.keep(data),
        }
    }

    /// Describes the transport by which the client is connected. It is meaningful only on the `client_node`.
    pub(crate) fn client(&self) -> Client {
        Client {
            is_channel: matches!(self.socket, Socket::Channel(_)),
            has_variable_limit: self.framer.is_verbatim(),
            features: self.framer.features(),
        }
    }

    /// The workspace that the connection has logged in to, whichever node serves it. The workspace that a connection
    /// names before that does not count, because anybody can name one.
    pub(crate) fn tenant(&self) -> Tenant {
        if self.authenticated {
            self.reporting.facts.tenant.clone()
        } else {
            None
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.peer == PeerState::Lost
    }

    /// Whether the connection is closing and discards its input.
    pub(crate) fn discards_input(&self) -> bool {
        matches!(self.phase, Phase::Closing | Phase::Lingering)
    }

    /// Whether the connection's input should be handled now.
    pub(crate) fn accepts_input(&self) -> bool {
        match self.phase {
            Phase::Open => !self.paused,
            Phase::Handshake(_) => true,
            _ => false,
        }
    }

    /// The size of the queued output as the outbox counts it: the payload bytes plus a fixed overhead for each message.
    pub(crate) fn queued(&self) -> usize {
        drover_engine::core::outbox::COST_MAX - self.outbox.capacity().cost
    }

    /// The most bytes that one write takes from the outbox.
    pub(crate) fn quantum_bytes(&self) -> usize {
        let Some(limit) = &self.unsent_limit else {
            return usize::MAX;
        };

        // Do not wait for the peer to confirm earlier output while the connection is paused. Its pongs are not read
        // then, and the engine may be waiting for the output to leave.
        if self.paused {
            return limit.quantum_bytes();
        }

        match limit.unconfirmed.budget() {
            0 => limit.quantum_bytes().min(self.outbox.first_bytes()),
            budget => limit.quantum_bytes().min(budget),
        }
    }

    /// Whether the connection's output is held back until the peer's pong confirms that earlier output has arrived.
    /// This happens only to connections that carry MEDIA.
    pub(crate) fn awaits_confirmation(&self) -> bool {
        self.quantum_bytes() == 0
    }

    /// Removes bytes from the front of the outbox once the socket has taken them, or TLS has made records of them.
    pub(crate) fn advance_outbox(&mut self, bytes: usize) {
        self.outbox.advance(bytes);
        if let Some(limit) = &mut self.unsent_limit {
            limit.unconfirmed.sent(bytes);
        }
    }

    /// On a byte stream that carries MEDIA, puts a numbered ping ahead of the next write if one is due. Its pong confirms
    /// that the bytes before the ping have arrived.
    #[inline]
    pub(crate) fn ask_for_confirmation(&mut self, now: MonoTime) {
        if let Some(limit) = &mut self.unsent_limit
            && limit.unconfirmed.wants_ping(now)
            && let Some(ping) = self.framer.numbered_ping_frame(limit.unconfirmed.next_number())
        {
            self.outbox.put_first(ping);
            limit.unconfirmed.pinged(self.outbox.first_bytes(), now);
        }
    }

    /// Tells the limit on unconfirmed output if the peer is sending a long message, behind which its pongs wait.
    #[inline]
    pub(crate) fn note_upload(&mut self, now: MonoTime) {
        if self.unsent_limit.is_some()
            && self.is_mid_message()
            && let Some(limit) = &mut self.unsent_limit
        {
            limit.unconfirmed.heard(now);
        }
    }

    /// Whether part of a message or TLS record has arrived.
    pub(crate) fn is_mid_message(&self) -> bool {
        self.framer.buffered_bytes() > 0 || self.tls.as_ref().is_some_and(|tls| tls.has_buffered())
    }

    /// Whether anything waits to be written.
    pub(crate) fn has_output(&self) -> bool {
        !self.outbox.is_empty()
            || self.framer.has_unsent()
            || self.tls.as_ref().is_some_and(|tls| tls.has_unsent())
    }

    /// Whether there is output that can be written now. Under TLS, messages wait until the TLS handshake is complete.
    pub(crate) fn can_write(&self) -> bool {
        let has_messages = !self.outbox.is_empty() && !self.awaits_confirmation();
        match &self.tls {
            Some(tls) => tls.has_unsent() || (tls.is_established() && has_messages),
            None => self.framer.has_unsent() || has_messages,
        }
    }

    /// Drops everything that waits to be written.
    pub(crate) fn discard_output(&mut self) {
        self.outbox.clear(false);
        self.framer.put_unsent(&[]);
        if let Some(tls) = &mut self.tls {
            tls.take_unsent();
        }
        self.blocked = false;
        self.usage.on_streams = 0;
    }

    /// Queues the transport's own bytes, such as a handshake reply or a close frame, ignoring the outbox's limits.
    /// They count as `messages` messages in the outbox.
    pub(crate) fn force(&mut self, bytes: Bytes, messages: u32) {
        self.outbox.force(Outbound {
            bytes,
            messages,
            cost: 0,
        });
    }
}
