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

/// Identifies a channel, which is one client connection that a multiplexer carries. The id is the same on every shard,
/// and only that multiplexer interprets it.
#[derive(Clone, Copy)]
pub(crate) struct ChannelId(pub(super) [u32; 2]);

/// An event that a multiplexer reports to the loop.
pub(crate) enum Event {
    /// The connection limits have admitted a new channel. The loop answers with [`Multiplexer::attach`].
    Admitted(ChannelId, Admitted),
    /// Another node has forwarded a connection to this one. The shard loop accepts it with [`Multiplexer::attach`], or
    /// declines it with [`Multiplexer::close`].
    Joined(ChannelId, Joining),
    /// Something has happened on the channel of this connection.
    Input(ConnId, Input),
}

/// A connection that another node has forwarded to this one. Its handshake was completed on that node.
pub(crate) struct Joining {
    /// The cluster slot of the connection's realm, if one is named. The connection is declined unless this node serves
    /// that slot.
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
    /// The peer has answered a ping that the application protocol asked for.
    Activity,
    /// The client of a forwarded connection has sent part of a message or has read waiting output, so it is alive. The
    /// node that has its socket reports this.
    Progress,
    /// Output that was blocked may fit now.
    Writable,
    /// [`Multiplexer::is_written`] may return `true` now, so the loop should ask again.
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
    /// The size of what is still queued for the channel's extra outbound streams, in outbox cost: payload bytes plus a
    /// fixed amount per message.
    pub(crate) queued_on_streams: usize,
    /// Some of the channel's output is waiting.
    pub(crate) has_backlog: bool,
}

/// One shard's part of a front end that reads and writes its connections itself, instead of leaving that to the shard
/// loop. No method blocks, and those that take a channel ignore an unknown one.
pub(crate) trait Multiplexer: Any + Send {
    /// The multiplexer's UDP sockets, for the driver to watch. Called once, before the first turn.
    fn descriptors(&self) -> io::Result<Vec<OwnedFd>>;

    /// Called when a socket has become readable. `index` is its position in the result of [`Self::descriptors`].
    fn readable(&mut self, index: usize);

    /// Hands over packets that the driver has itself received from the socket with this index, in place of
    /// [`Self::readable`]. [`Self::begin_turn`] follows.
    fn received(&mut self, _index: usize, _burst: Burst) {}

    /// Handles a message from another thread. Events may follow.
    fn posted(&mut self, message: Box<dyn Any + Send>);

    /// Called once per turn. The multiplexer must take in only a bounded amount of new input, and run the timers that
    /// are due. It reports the results through `next_event`.
    fn begin_turn(&mut self);

    /// The next event. The loop handles each one before it asks again.
    fn next_event(&mut self, context: &Context<'_>) -> Option<Event>;

    /// Sends the output that its channels have accepted. Called at least once per turn.
    fn transmit(&mut self, context: &Context<'_>);

    /// Like [`Self::transmit`], but the multiplexer may send its packets in batches through the driver's
    /// `PacketSender`.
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

    /// Tells the multiplexer that the shard loop has taken a new channel, and knows it as the connection `conn`.
    fn attach(&mut self, channel: ChannelId, conn: ConnId);

    /// Called when the framing's handshake on the channel is complete.
    fn opened(&mut self, channel: ChannelId, framer: &Framer);

    /// Called when the engine has authenticated the channel's peer.
    fn authenticated(&mut self, channel: ChannelId);

    /// Stops or resumes the channel's input.
    fn set_paused(&mut self, channel: ChannelId, paused: bool);

    /// Called when the channel's stream begins to carry media. From then on, the multiplexer should buffer little
    /// unsent data, because media would have to wait behind it.
    fn keep_unsent_short(&mut self, channel: ChannelId, now_ms: u64);

    /// Takes a channel off this shard and routes its input to `shard`. Returns its state for [`Self::adopt`].
    fn release(&mut self, channel: ChannelId, shard: usize) -> Option<Box<dyn Any + Send>>;

    /// Takes over a channel that another shard has released.
    fn adopt(&mut self, channel: ChannelId, state: Box<dyn Any + Send>, conn: ConnId);

    /// Moves as much from the connection's outbox as the channel accepts. Returns `None` if the peer is gone. Even
    /// then, `next_event` still reports the input that has already arrived.
    fn flush(
        &mut self,
        channel: ChannelId,
        outbox: &mut Outbox,
        framer: &mut Framer,
        now_ms: u64,
        is_memory_short: bool,
    ) -> Option<Flushed>;

    /// Pings the peer. If `report` is set, the peer's answer is reported as an [`Input::Activity`]. Otherwise the ping
    /// serves only the shard's own liveness checks.
    fn ping(&mut self, channel: ChannelId, report: bool);

    /// Says why the channel will close. `code` is the protocol's own close code, if it has one.
    fn closing(&mut self, channel: ChannelId, how: CloseHow, reason: CloseReason, code: Option<u16>);

    /// Called when the shard loop is done with the channel. The multiplexer finishes closing it, and holds `permit`,
    /// which counts it against the connection limit, until then.
    fn close(&mut self, channel: ChannelId, permit: Option<Permit>);

    /// See [`drover_engine::internal::Effects::open_stream`].
    fn open_stream(&mut self, channel: ChannelId, stream: StreamNumber, name: [u8; 32], first: Outbound);

    /// The free capacity of the queue of one of the channel's extra outbound streams. `None` if that stream's messages
    /// go to the connection's outbox.
    fn room_on(&mut self, channel: ChannelId, stream: StreamNumber) -> Option<Room>;

    /// See [`drover_engine::internal::Effects::send_on`].
    fn send_on(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        lane: Lane,
        out: Outbound,
        outbox: &mut Outbox,
    ) -> bool;

    /// See [`drover_engine::internal::Effects::restart_stream`].
    fn restart_stream(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        first: Outbound,
        outbox: &mut Outbox,
    ) -> bool;

    /// Sends a message as a datagram. Returns how many datagrams were dropped since the previous call, or `None` if the
    /// message cannot be sent as a datagram.
    fn datagram(&mut self, channel: ChannelId, message: &Bytes, now_ms: u64) -> Option<usize>;

    /// Queues a frame on the one stream that carries all of the channel's media. Returns how many frames were shed, or
    /// `None` if there is no such stream.
    fn queue_media(&mut self, channel: ChannelId, message: &Bytes, now_ms: u64) -> Option<usize>;

    // The remaining methods matter only for forwarded connections, whose client's socket is on another node.

    /// Passes media to the node that has the client's socket. Returns `Some(true)` if the message was dropped,
    /// `Some(false)` if it was passed on, and `None` if the client is connected to this node.
    fn relay_media(&mut self, _channel: ChannelId, _message: &Bytes, _now_ms: u64) -> Option<bool> {
        None
    }

    /// See [`drover_engine::internal::Effects::message_limit`].
    fn set_message_limit(&mut self, _channel: ChannelId, _bytes_max: usize) {}

    /// See [`drover_engine::internal::Effects::watch_written`].
    fn watch_written(&mut self, _channel: ChannelId) {}

    /// Whether the output that was queued before [`Self::watch_written`] has reached the client's socket. The shard
    /// loop does not ask before the channel has taken all of that output.
    fn is_written(&mut self, _channel: ChannelId) -> bool {
        true
    }

    /// Called when the channel's input cannot be parsed. A forwarded channel carries link records, not the framing that
    /// the client speaks, such as WebSocket. Returns `true` if the node with the client's socket will close it as that
    /// framing prescribes for `failure`. With `false`, the protocol is told that the client has left.
    fn fail(&mut self, _channel: ChannelId, _failure: Failure) -> bool {
        false
    }
}
