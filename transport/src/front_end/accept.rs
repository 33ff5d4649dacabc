//! How a front end turns an accepted socket into an open connection. The shard loop owns the socket and does all I/O. It
//! asks the listener's [`Admission`] once, and then its [`Handshaker`] each time that bytes arrive.

use super::framing::Framer;
use super::tls::TlsSession;
use crate::limits::connections::{ConnectionLimit, Permit};
use crate::limits::half_open::{HalfOpenLimit, HalfOpenPermit};
use crate::metrics::Metrics;
use crate::metrics::causes::{CauseLog, ConnFacts};
use bytes::{Bytes, BytesMut};
use drover_engine::Cause;
use drover_engine::core::{Opening, Peer, Protocol};
use drover_media::time::MonoTime;
use std::any::Any;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// A non-blocking listening socket whose connections are byte streams, such as TCP or Unix sockets.
///
/// A shard waits until the descriptor is readable, and then accepts on its own thread.
pub trait Acceptor: AsFd + Send + 'static {
    /// Accepts one connection. Returns its socket, and the client address under which per-source limits count the
    /// connection.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if none is waiting. After an aborted connection the shard goes on; other errors
    /// are counted, and pause its accepting for 100 ms.
    fn accept(&mut self) -> io::Result<(OwnedFd, SocketAddr)>;
}

impl Acceptor for TcpListener {
    fn accept(&mut self) -> io::Result<(OwnedFd, SocketAddr)> {
        Self::accept(self).map(|(stream, peer)| (stream.into(), peer))
    }
}

/// One listening socket of one shard.
pub(crate) struct Listener {
    /// Accepts from the socket. `None` if the shard's I/O driver owns the socket and accepts from it itself.
    pub(crate) acceptor: Option<Box<dyn Acceptor>>,
    pub(crate) admission: Arc<dyn Admission>,
    /// Whether connections may be waiting to be accepted.
    pub(crate) ready: bool,
}

/// The part of the shards' shared state that front ends use.
pub(crate) trait Shards {
    /// The limit on sockets whose handshake is not complete.
    fn half_open_limit(&self) -> &Arc<HalfOpenLimit>;

    /// The number of admitted connections, over all listeners, that use a file descriptor.
    fn sockets(&self) -> u64;

    /// Called when a client was refused. If `limit` is nearly reached, makes every shard probe for dead connections, whose
    /// permits new clients can then take. This happens at most four times a second.
    fn make_room(&self, limit: &Arc<ConnectionLimit>, now: MonoTime);

    /// Sends a message to another shard. `multiplexer` is the index of the receiver among that shard's multiplexers.
    fn post(&self, shard: usize, multiplexer: u8, message: Box<dyn Any + Send>);

    /// Sends a message to a shard's [`Forwarder`](super::forwarder::Forwarder).
    fn post_to_forwarder(&self, shard: usize, message: Box<dyn Any + Send>);
}

/// The shard state that a front end may use during one call.
pub(crate) struct Context<'a> {
    pub(crate) shards: &'a dyn Shards,
    /// This shard's counters.
    pub(crate) metrics: &'a Metrics,
    pub(crate) now: MonoTime,
    /// Whether the shard has lately had little time to spare.
    pub(crate) is_saturated: bool,
    /// Set while new connections are refused, because the relay is stopping or is a cluster node that takes no clients.
    pub(crate) draining: bool,
    /// The cause to report for a refusal while `draining`. It tells a stopping relay from a node that takes no clients.
    pub(crate) why_draining: Cause,
}

/// Applies a listener's limits to new sockets.
pub(crate) trait Admission: Send + Sync {
    /// Admits a socket, or counts the refusal in the metrics and returns its cause. `is_proxy` says that `peer` is a
    /// proxy, which will name the real client in a PROXY protocol header.
    fn admit(
        self: Arc<Self>,
        peer: SocketAddr,
        is_proxy: bool,
        context: &Context<'_>,
    ) -> Result<Admitted, Cause>;
}

/// The initial state of an admitted connection.
pub(crate) struct Admitted {
    pub(crate) peer: SocketAddr,
    pub(crate) handshaker: Arc<dyn Handshaker>,
    pub(crate) framer: Framer,
    pub(crate) tls: Option<Box<TlsSession>>,
    /// Counts the socket against the limit on unfinished handshakes. It is released when the handshake is complete.
    pub(crate) half_open: Option<HalfOpenPermit>,
    /// The permit of the connection limit. `None` if the handshake takes one later.
    pub(crate) permit: Option<Permit>,
    /// When the socket was accepted or, for a connection of a multiplexer such as QUIC, when its first packet arrived.
    pub(crate) accepted_at: MonoTime,
    /// Time allowed for the handshake, from `accepted_at`.
    pub(crate) timeout_ms: u64,
}

/// Runs the exchange that precedes a connection's first message.
pub(crate) trait Handshaker: Send + Sync {
    /// Examines all unconsumed plaintext, and consumes what belongs to the handshake.
    fn advance(&self, attempt: Attempt<'_>, data: &mut BytesMut, context: &Context<'_>) -> Outcome;
}

/// A connection during its handshake.
pub(crate) struct Attempt<'a> {
    pub(crate) peer: SocketAddr,
    pub(crate) accepted_at: MonoTime,
    /// How many bytes of input the previous call of [`Handshaker::advance`] saw, so that they need not be scanned
    /// again.
    pub(crate) scanned_bytes: usize,
    /// The connection's framing. The handshake may replace it.
    pub(crate) framer: &'a mut Framer,
}

/// The result of [`Handshaker::advance`].
pub(crate) enum Outcome {
    /// More bytes are needed.
    Partial,
    /// The handshake is complete. `reply` is sent, and then the connection carries messages of `protocol`.
    Open {
        protocol: Protocol,
        opening: Opening,
        reply: Option<Bytes>,
        /// The permit of the connection limit. `None` if the connection has held one since its socket was accepted
        /// (`Admitted::permit`).
        permit: Option<Permit>,
    },
    /// The connection is closed for this cause, after the bytes, if any, have been sent.
    Close(Option<Bytes>, Cause),
    /// The connection is dropped because the relay is stopping.
    Stopping,
    /// The shard loop stops serving the connection and passes it to the enclosed function. Bulk transfers use this.
    TakeOver(TakeOver),
}

/// A function that takes a connection over from the shard loop. It is called on the shard's thread, and must not block.
/// It fails if the system refuses it a thread, and has then closed the connection.
pub(crate) type TakeOver = Box<dyn FnOnce(Detached) -> std::io::Result<()>>;

/// A connection that the shard loop gave up during its handshake, so that a [`TakeOver`] function can serve it.
pub(crate) struct Detached {
    pub(crate) socket: TcpStream,
    pub(crate) tls: Option<Box<TlsSession>>,
    /// The plaintext that was not consumed.
    pub(crate) received: BytesMut,
    pub(crate) half_open: Option<HalfOpenPermit>,
    pub(crate) facts: ConnFacts,
    /// The log of why connections end. Whoever takes the connection over must report its end there.
    pub(crate) causes: Arc<CauseLog>,
}

/// Builds what a protocol is told about a new connection: the client's address as per-source limits count it, what the
/// client asked for (such as a URL path), and the public key that the client proved to hold.
pub(super) fn opening(source: Box<str>, target: Box<str>, identity: Option<[u8; 32]>) -> Opening {
    let mut opening = Opening::from(Peer { source });
    opening.target = target;
    opening.identity = identity;
    opening
}
