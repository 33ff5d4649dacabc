//! The I/O side of a shard: its connections, and the queues of what the loop ([`super::turn`]) has yet to write or to tell
//! the engine.

use super::connection::Conn;
use super::deferred::Deferred;
use super::hold::MediaHold;
use super::logins::Openings;
use super::output::LargeOutputs;
use super::shared::Shared;
use super::slab::Slab;
use super::sockets::Sockets;
use super::timers::Timers;
use super::write::{self, Flush};
use crate::driver::Driver;
use crate::front_end::accept::Context;
use crate::front_end::copies::SharedCopies;
use crate::metrics::Metrics;
use crate::metrics::connections::Meters;
use drover_engine::{Cause, ConnId, Now};
use std::sync::Arc;

/// Bytes of an incomplete message that an unauthenticated connection may buffer without being counted. Every useful
/// message before AUTH is shorter: a CONNECT with 256 groups has 9 KiB.
const PREAUTH_ALLOWANCE_BYTES: usize = 64 << 10;
/// The most bytes that all unauthenticated connections of a shard together may buffer beyond
/// [`PREAUTH_ALLOWANCE_BYTES`] each. A 1 MiB message is parsed before AUTH too, so that it gets the proper response,
/// but not for hundreds of connections at once.
///
/// At this limit, only a connection that exceeds its own allowance is closed. Ordinary logins stay within the
/// allowance, so reaching the limit cannot keep a workspace's devices out.
const PREAUTH_BYTES_MAX: usize = 16 << 20;

/// A shard's connections and queues. It implements the engine's `Effects` over real sockets and stores.
pub(crate) struct ShardIo<D: Driver> {
    pub(super) sockets: Sockets<D>,
    pub(super) conns: Slab<Conn<D::Socket>>,
    pub(super) meters: Meters,
    pub(super) timers: Timers,
    pub(super) openings: Openings,
    pub(super) hold: MediaHold,
    /// The copies of the MEDIA frames that have to wait in an outbox.
    pub(super) media_copies: SharedCopies,
    pub(super) now: Now,
    pub(super) metrics: Arc<Metrics>,
    pub(super) shared: Arc<Shared>,
    /// This shard's index.
    pub(super) me: usize,
    /// Messages received in this turn, which set the next batching delay. Outgoing messages do not count: they are
    /// already batched, and a replay to one reader must not be slowed down by its message count.
    pub(super) turn_messages: u64,
    /// How many of those messages were MEDIA frames, which cause a delay only under [pressure](super::pressure).
    pub(super) turn_media: u64,
    /// The MEDIA frames that were queued for their recipients since the shard last wrote its output.
    pub(super) unflushed_media: usize,
    /// The batches of records that the store has yet to answer.
    pub(super) commits_in_flight: usize,
    /// The relay is stopping, and the engine has been told.
    pub(super) draining: bool,
    /// Whether the shard has lately had little time to spare.
    pub(super) is_saturated: bool,
    /// The node takes no clients at present. See [`drover_storage::cluster::View::has_clients`].
    pub(super) refuses_clients: bool,
    pub(super) deferred: Deferred,
    /// Connections that another node serves and that have been flushed here. The forwarder, which carries their traffic
    /// to and from that node, has not been told of these flushes yet.
    pub(super) flushed_forwarded: Vec<ConnId>,
    /// Connections to flush at the end of the turn.
    pub(super) dirty: Vec<ConnId>,
    pub(super) large_outputs: LargeOutputs,
    /// The index in `conns` at which [`ShardIo::probe`] begins its next search for silent connections to ping.
    pub(super) next_probed_index: u32,
    pub(super) scratch: write::Scratch,
    /// The list that [`ShardIo::flush_dirty`] fills, kept for its allocation.
    pub(super) flushes: Vec<Flush>,
    /// Total of the pre-authentication bytes counted by [`ShardIo::count_preauth_bytes`].
    pub(super) preauth_bytes: usize,
    /// See [`crate::RelayOptions::copy_below`].
    pub(super) copy_below: usize,
}

impl<D: Driver> ShardIo<D> {
    /// Creates the I/O side of the shard with index `me`. Adjacent outgoing messages shorter than `copy_below` bytes
    /// are copied into one buffer for writing.
    pub(crate) fn new(
        sockets: Sockets<D>,
        me: usize,
        copy_below: usize,
        metrics: Arc<Metrics>,
        shared: Arc<Shared>,
        now: Now,
    ) -> Self {
        Self {
            sockets,
            conns: Slab::new(),
            meters: Meters::default(),
            timers: Timers::default(),
            openings: Openings::default(),
            hold: MediaHold::new(shared.policy.media_hold_ms),
            media_copies: SharedCopies::default(),
            now,
            metrics,
            shared,
            me,
            turn_messages: 0,
            turn_media: 0,
            unflushed_media: 0,
            commits_in_flight: 0,
            draining: false,
            is_saturated: false,
            refuses_clients: false,
            deferred: Deferred::default(),
            flushed_forwarded: Vec::new(),
            dirty: Vec::new(),
            large_outputs: LargeOutputs::default(),
            next_probed_index: 0,
            scratch: write::Scratch::default(),
            flushes: Vec::new(),
            preauth_bytes: 0,
            copy_below,
        }
    }

    /// Returns the context that is passed to front ends, the sockets and the connection table. Getting them from one
    /// call lets the caller borrow all three at once.
    #[inline]
    pub(crate) fn split(&mut self) -> (Context<'_>, &mut Sockets<D>, &mut Slab<Conn<D::Socket>>) {
        let context = Context {
            shards: &*self.shared,
            metrics: &self.metrics,
            now: self.now.mono,
            is_saturated: self.is_saturated,
            draining: self.draining || self.refuses_clients,
            why_draining: self.why_draining(),
        };
        (context, &mut self.sockets, &mut self.conns)
    }

    /// Updates the shard's total of input buffered before authentication. Only the bytes by which a connection exceeds
    /// `PREAUTH_ALLOWANCE_BYTES` count.
    ///
    /// Closes the connection if it is over its allowance and the shard's total exceeds [`PREAUTH_BYTES_MAX`].
    pub(crate) fn count_preauth_bytes(&mut self, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };

        let bytes = if conn.authenticated {
            0
        } else {
            conn.framer
                .buffered_bytes()
                .saturating_sub(PREAUTH_ALLOWANCE_BYTES)
        };
        self.preauth_bytes = self.preauth_bytes - conn.preauth_bytes + bytes;
        conn.preauth_bytes = bytes;

        if bytes > 0 && self.preauth_bytes > PREAUTH_BYTES_MAX {
            self.metrics.oversize.add(1);
            self.end(id, Cause::TooMuchBeforeLogin);
        }
    }

    /// The messages that were received in this turn, apart from MEDIA frames.
    pub(super) fn turn_requests(&self) -> u64 {
        self.turn_messages - self.turn_media
    }

    /// The connection, if it is open.
    pub(super) fn open(&mut self, id: ConnId) -> Option<&mut Conn<D::Socket>> {
        self.conns.get_mut(id).filter(|conn| conn.is_open())
    }

    /// The connection, if it accepts new outgoing messages: it is open, and not throttled by the relay-wide limit on
    /// queued bytes.
    pub(super) fn accepting(&mut self, id: ConnId) -> Option<&mut Conn<D::Socket>> {
        self.open(id).filter(|conn| !conn.usage.throttled)
    }
}
