//! The interface of a front end that does its own I/O. It has its own sockets on each shard, and carries many connections
//! over them. To the loop, each is a *channel*: an ordered byte stream that takes the place of a socket, with the same
//! framing, outbox, scheduling and limits. A channel may also have further outbound streams, and datagrams.
//!
//! A multiplexer never calls the engine. The loop pulls [`Event`]s from it, and passes the engine's effects to it.

use super::accept::{Admitted, Context};
use super::framing::{Failure, Framer, Item};
use crate::driver::{Burst, PacketSender};
use crate::limits::connections::Permit;
use crate::metrics::connections::Carrier;
use bytes::{Bytes, BytesMut};
use drover_engine::core::outbox::{Outbound, Outbox, Room};
use drover_engine::core::streams::{Lane, StreamNumber};
use drover_engine::core::{CloseHow, CloseReason, ConnId, Protocol};
use drover_engine::internal::Cause;
use drover_storage::cluster::Slot;
use std::any::Any;
use std::io;
use std::os::fd::OwnedFd;

/// Names a channel within its multiplexer, on every shard. Only the multiplexer interprets it.
#[derive(Clone, Copy)]
pub(crate) struct ChannelId(pub(super) [u32; 2]);

/// An event that a multiplexer reports to the loop.
pub(crate) enum Event {
    /// A new channel has passed the limits. The loop answers with [`Multiplexer::attach`].
    Admitted(ChannelId, Admitted),
    /// Another node has forwarded a connection. The loop answers with [`Multiplexer::attach`], or declines with
    /// [`Multiplexer::close`].
    Joined(ChannelId, Joining),
    /// Something has happened on the channel of this connection.
    Input(ConnId, Input),
}

/// A forwarded connection, which is past its handshake.
pub(crate) struct Joining {
    /// The slot that this node must serve, if any.
    pub(crate) slot: Option<Slot>,
    pub(crate) protocol: Protocol,
    pub(crate) session: Bytes,
    pub(crate) is_paused: bool,
    pub(crate) framer: Framer,
    pub(crate) carrier: Carrier,
}

/// What can happen on a channel.
pub(crate) enum Input {
    /// Bytes of the channel's stream.
    Data(BytesMut),
    /// An item that arrived outside the stream.
    Datagram(Item),
    /// A packet has arrived, so the peer is alive.
    Alive,
    /// The peer has answered a ping of the protocol.
    Activity,
    /// On another node, the client sends part of a message or reads a backlog.
    Progress,
    /// Output that was blocked may fit now.
    Writable,
    /// [`Multiplexer::is_written`] may hold now.
    Written,
    /// The peer has broken a rule of the front end.
    Violation,
    /// The front end has refused a request of the peer, and the channel stays open.
    Refused(Cause),
    /// The peer sends nothing more.
    Ended,
    /// The peer is gone. Like [`Input::Ended`], it follows all of the stream's bytes, even if the channel is paused.
    Lost,
    /// The channel has failed, and the connection ends at once.
    Failed,
}

/// The result of [`Multiplexer::flush`].
pub(crate) struct Flushed {
    /// Bytes that the channel took.
    pub(crate) bytes: usize,
    /// Media frames dropped because they were too old.
    pub(crate) media_shed: usize,
    /// The cost of what is still queued for the channel's further streams.
    pub(crate) queued_on_streams: usize,
    /// Some of the channel's output is waiting.
    pub(crate) has_backlog: bool,
}

/// One shard's part of a front end with its own I/O. No method blocks, and those that take a channel ignore an unknown one.
pub(crate) trait Multiplexer: Any + Send {
    /// The multiplexer's UDP sockets, for the driver to watch. Called once, before the first turn.
    fn descriptors(&self) -> io::Result<Vec<OwnedFd>>;

    /// The socket with this index among its descriptors has become readable.
    fn readable(&mut self, index: usize);

    /// Hands over packets that the driver has itself received from the socket with this index, in place of
    /// [`Self::readable`]. [`Self::begin_turn`] follows.
    fn received(&mut self, _index: usize, _burst: Burst) {}

    /// Handles a message from another thread. Events may follow.
    fn posted(&mut self, message: Box<dyn Any + Send>);

    /// Called once per turn. The events that follow include a bounded amount of new input, and timers that are due.
    fn begin_turn(&mut self);

    /// The next event. The loop handles each one before it asks again.
    fn next_event(&mut self, context: &Context<'_>) -> Option<Event>;

    /// Sends the output that its channels have accepted. Called at least once per turn.
    fn transmit(&mut self, context: &Context<'_>);

    /// [`Self::transmit`], which may use the driver's batched sends.
    fn transmit_through(&mut self, context: &Context<'_>, _sender: &mut dyn PacketSender) {
        self.transmit(context);
    }

    /// The multiplexer's work since the last call, in units of one message. The loop derives the batching delay from it.
    fn take_work(&mut self) -> u64;

    /// When the multiplexer's next timer is due, in monotonic milliseconds.
    fn next_ms(&self) -> Option<u64>;

    /// Whether work is left for the next turn.
    fn has_pending_work(&self) -> bool;

    /// Whether a closed channel has yet to deliver its last bytes. A draining relay waits for that.
    fn is_closing(&self) -> bool;

    /// Called when the shard exits: tells every peer to reconnect.
    fn shut_down(&mut self, context: &Context<'_>);

    /// Gives a new channel its connection.
    fn attach(&mut self, channel: ChannelId, conn: ConnId);

    /// The framing's handshake is complete.
    fn opened(&mut self, channel: ChannelId, framer: &Framer);

    /// The engine has authenticated the peer.
    fn authenticated(&mut self, channel: ChannelId);

    /// Stops or resumes the channel's input.
    fn set_paused(&mut self, channel: ChannelId, paused: bool);

    /// The channel's stream carries media from now on, so little may be buffered ahead of it.
    fn keep_unsent_short(&mut self, channel: ChannelId, now_ms: u64);

    /// Takes a channel off this shard and routes its input to `shard`. Returns its state for [`Self::adopt`].
    fn release(&mut self, channel: ChannelId, shard: usize) -> Option<Box<dyn Any + Send>>;

    /// Takes over a channel that another shard has released.
    fn adopt(&mut self, channel: ChannelId, state: Box<dyn Any + Send>, conn: ConnId);

    /// Moves as much from the connection's outbox as the channel accepts. `None` if the peer is gone, whose
    /// remaining input is still reported.
    fn flush(
        &mut self,
        channel: ChannelId,
        outbox: &mut Outbox,
        framer: &mut Framer,
        now_ms: u64,
        is_memory_short: bool,
    ) -> Option<Flushed>;

    /// Probes the peer. If `report` is set, the answer is an [`Input::Activity`].
    fn ping(&mut self, channel: ChannelId, report: bool);

    /// Says why the channel will close. `code` is the protocol's own close code, if it has one.
    fn closing(&mut self, channel: ChannelId, how: CloseHow, reason: CloseReason, code: Option<u16>);

    /// The loop is done with the channel, which closes by itself and holds `permit` until then.
    fn close(&mut self, channel: ChannelId, permit: Option<Permit>);

    /// See [`drover_engine::Effects::open_stream`].
    fn open_stream(&mut self, channel: ChannelId, stream: StreamNumber, name: [u8; 32], first: Outbound);

    /// The room on a further stream. `None` if its messages go to the connection's outbox.
    fn room_on(&mut self, channel: ChannelId, stream: StreamNumber) -> Option<Room>;

    /// See [`drover_engine::Effects::send_on`].
    fn send_on(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        lane: Lane,
        out: Outbound,
        outbox: &mut Outbox,
    ) -> bool;

    /// See [`drover_engine::Effects::restart_stream`].
    fn restart_stream(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        first: Outbound,
        outbox: &mut Outbox,
    ) -> bool;

    /// Sends a message as a datagram. Returns how many were dropped since the last, or `None` if it cannot be one.
    fn datagram(&mut self, channel: ChannelId, message: &Bytes, now_ms: u64) -> Option<usize>;

    /// Queues media on a stream of its own. Returns how many frames were shed, or `None` if there is no such stream.
    fn queue_media(&mut self, channel: ChannelId, message: &Bytes, now_ms: u64) -> Option<usize>;

    // The rest is for channels whose client's socket is on another node.

    /// Passes media to the node that has the client's socket. Returns whether it was dropped, or `None` if the client is
    /// connected here.
    fn relay_media(&mut self, _channel: ChannelId, _message: &Bytes, _now_ms: u64) -> Option<bool> {
        None
    }

    /// See [`drover_engine::Effects::message_limit`].
    fn set_message_limit(&mut self, _channel: ChannelId, _bytes_max: usize) {}

    /// See [`drover_engine::Effects::watch_written`].
    fn watch_written(&mut self, _channel: ChannelId) {}

    /// Whether what was queued before the watch has reached the client's socket. Asked when the channel has taken all of it.
    fn is_written(&mut self, _channel: ChannelId) -> bool {
        true
    }

    /// The framing has failed. Returns `true` if the channel will close as the client's framing does after that. Otherwise
    /// the protocol is told that the peer has left.
    fn fail(&mut self, _channel: ChannelId, _failure: Failure) -> bool {
        false
    }
}
