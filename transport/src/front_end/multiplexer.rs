//! The interface of a front end that does its own I/O. It has sockets or threads of its own, and carries many connections
//! over them. To the loop, each is a *channel*: an ordered byte stream that takes the place of a socket, with the same
//! framing, outbox, scheduling and limits. A channel may also have further outbound streams, and datagrams.
//!
//! A multiplexer never calls the engine. The loop pulls [`Event`]s from it, and passes the engine's effects to it. No
//! method blocks, and those that take a channel ignore an unknown one.
//!
//! | Trait | Its job | QUIC | The cluster's link |
//! | --- | --- | --- | --- |
//! | [`Multiplexer`] | takes part in the shard's turn | yes | yes |
//! | [`Channels`] | opens, moves, flushes and closes connections | yes | yes |
//! | [`Streams`] | sends on further streams and in datagrams | yes | yes |
//! | [`UdpSockets`] | reads packets | yes | no, its own threads do that |
//! | [`Guests`] | reaches a client's socket on another node | no | yes |

use super::accept::{Admitted, Context};
use super::framing::{Failure, Framer, Item};
use crate::driver::{Burst, PacketSender};
use crate::limits::connections::Permit;
use crate::metrics::connections::Carrier;
use bytes::{Bytes, BytesMut};
use drover_engine::Cause;
use drover_engine::core::outbox::{Capacity, Outbound, Outbox};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{CloseHow, CloseReason, ConnId, Protocol};
use drover_media::Drops;
use drover_media::time::MonoTime;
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
    /// The connection limits have admitted a new channel. The loop answers with [`Channels::attach`].
    Admitted(ChannelId, Admitted),
    /// Another node has forwarded a connection to this one. The shard loop accepts it with [`Channels::attach`], or
    /// declines it with [`Channels::close`].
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
    /// [`Guests::is_written`] may return `true` now, so the loop should ask again.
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

/// The result of [`Channels::flush`].
pub(crate) struct Flushed {
    /// Bytes that the channel took.
    pub(crate) bytes: usize,
    /// Media frames dropped because they were too old.
    pub(crate) media_shed: Drops,
    /// The size of what is still queued for the channel's extra outbound streams, in outbox cost: payload bytes plus a
    /// fixed amount per message.
    pub(crate) queued_on_streams: usize,
    /// Some of the channel's output is waiting.
    pub(crate) has_backlog: bool,
}

/// How [`Streams::media`] has taken a frame. `shed` counts the frames that were dropped for lack of room or time.
pub(crate) enum TakenMedia {
    /// The frame is on its way, as in a datagram.
    Sent { shed: Drops },
    /// The frame waits in the queue of a stream until the next [`Channels::flush`].
    Queued { shed: Drops },
}

/// One shard's part of a front end that reads and writes its connections itself, instead of leaving that to the shard
/// loop. These methods are its part in a turn.
pub(crate) trait Multiplexer: Channels + Streams + Any + Send {
    /// Handles a message from another thread. The loop takes all the events that follow before it posts the next.
    fn posted(&mut self, message: Box<dyn Any + Send>);

    /// The next event. The loop handles each one before it asks again.
    fn next_event(&mut self, context: &Context<'_>) -> Option<Event>;

    /// Sends the output that its channels have accepted. Called at least once per turn. If the driver can send packets in
    /// batches, it offers its `sender`.
    fn transmit(&mut self, context: &Context<'_>, sender: Option<&mut dyn PacketSender>);

    /// The multiplexer's work since the last call, in units of one message. The loop derives the batching delay from it.
    fn take_work(&mut self) -> u64;

    /// Whether work is left for the next turn.
    fn has_pending_work(&self) -> bool;

    /// When the multiplexer's next timer is due.
    fn next_due(&self) -> Option<MonoTime> {
        None
    }

    /// Whether a closed channel has yet to deliver its last bytes. A draining relay waits for that.
    fn is_closing(&self) -> bool {
        false
    }

    /// Called when the shard exits: tells every peer to reconnect.
    fn shut_down(&mut self, context: &Context<'_>);

    /// The multiplexer's sockets, if it has any on the shard.
    fn udp(&mut self) -> Option<&mut dyn UdpSockets> {
        None
    }

    /// The multiplexer's guests, if its clients are connected to other nodes.
    fn guests(&mut self) -> Option<&mut dyn Guests> {
        None
    }
}

/// What the driver watches of one UDP socket.
pub(crate) struct UdpDescriptors {
    pub(crate) socket: OwnedFd,
    /// Becomes readable when a full socket has room again. That only has to cause a turn.
    pub(crate) room: OwnedFd,
}

/// The input of a multiplexer's own UDP sockets.
pub(crate) trait UdpSockets {
    /// The multiplexer's UDP sockets, for the driver to watch. Called once, before the first turn.
    fn descriptors(&self) -> io::Result<Vec<UdpDescriptors>>;

    /// Called when a socket has become readable. `index` is its position in the result of [`Self::descriptors`].
    fn readable(&mut self, index: usize);

    /// Hands over packets that the driver has itself received from the socket with this index, in place of
    /// [`Self::readable`]. [`Self::begin_turn`] follows.
    fn received(&mut self, index: usize, burst: Burst);

    /// Called once per turn. The multiplexer must take in only a bounded amount of new input, and run the timers that
    /// are due. It reports the results through [`Multiplexer::next_event`].
    fn begin_turn(&mut self);
}

/// The life of a multiplexer's channels, from the first call to the last, and their ordered byte stream.
pub(crate) trait Channels {
    /// Tells the multiplexer that the shard loop has taken a new channel, and knows it as the connection `conn`.
    fn attach(&mut self, channel: ChannelId, conn: ConnId);

    /// Called when the framing's handshake on the channel is complete. A guest has had its handshake on another node.
    fn opened(&mut self, _channel: ChannelId, _framer: &Framer) {}

    /// Called when the engine has authenticated the channel's peer.
    fn authenticated(&mut self, channel: ChannelId);

    /// Takes a channel off this shard and routes its input to `shard`. Returns its state for [`Self::adopt`].
    fn release(&mut self, channel: ChannelId, shard: usize) -> Option<Box<dyn Any + Send>>;

    /// Takes over a channel that another shard has released.
    fn adopt(&mut self, channel: ChannelId, state: Box<dyn Any + Send>, conn: ConnId);

    /// Stops or resumes the channel's input.
    fn set_paused(&mut self, channel: ChannelId, paused: bool);

    /// Moves as much from the connection's outbox as the channel accepts. Returns `None` if the peer is gone. Even
    /// then, `next_event` still reports the input that has already arrived.
    ///
    /// The outbox's messages have WebSocket headers, which `framer` replaces. While `is_memory_short`, the channel should
    /// buffer little.
    fn flush(
        &mut self,
        channel: ChannelId,
        outbox: &mut Outbox,
        framer: &mut Framer,
        now: MonoTime,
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
}

/// A channel's output besides its ordered byte stream: further streams, and datagrams.
pub(crate) trait Streams {
    /// See [`open_stream`](drover_engine::core::effects::StreamEffects::open_stream).
    fn open_stream(&mut self, channel: ChannelId, stream: StreamNumber, name: [u8; 32], first: Outbound);

    /// The free capacity of the queue of one of the channel's extra outbound streams. `None` if that stream's messages
    /// go to the connection's outbox.
    fn capacity_on(&mut self, channel: ChannelId, stream: StreamNumber) -> Option<Capacity>;

    /// See [`send_on`](drover_engine::core::effects::StreamEffects::send_on).
    fn send_on(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        class: TrafficClass,
        out: Outbound,
        outbox: &mut Outbox,
    ) -> bool;

    /// See [`restart_stream`](drover_engine::core::effects::StreamEffects::restart_stream).
    fn restart_stream(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        first: Outbound,
        outbox: &mut Outbox,
    ) -> bool;

    /// Sends a message as a datagram, which may be lost. Returns `false` if the message cannot be sent as one.
    fn datagram(&mut self, channel: ChannelId, message: &Bytes, now: MonoTime) -> bool;

    /// Sends a MEDIA frame outside the connection's outbox. `None` if it has to go through that outbox, in which case the
    /// channel should from now on buffer little unsent data, because media would have to wait behind it.
    fn media(&mut self, channel: ChannelId, message: &Bytes, now: MonoTime) -> Option<TakenMedia>;

    /// Tells that the connection's outbox has dropped MEDIA frames when it took one that [`Self::media`] had left to it.
    /// The multiplexer may [blame](Drops::blame) them on a wait of its own.
    fn media_shed(&mut self, _channel: ChannelId, _shed: &mut Drops, _now: MonoTime) {}
}

/// The requests of this node to the node that has a guest's socket. A *guest* is a connection that was forwarded here.
pub(crate) trait Guests {
    /// See [`message_limit`](drover_engine::core::effects::ConnectionEffects::message_limit).
    fn set_message_limit(&mut self, channel: ChannelId, bytes_max: usize);

    /// See [`watch_written`](drover_engine::core::effects::ConnectionEffects::watch_written).
    fn watch_written(&mut self, channel: ChannelId);

    /// Whether the output that was queued before [`Self::watch_written`] has reached the client's socket. The shard
    /// loop does not ask before the channel has taken all of that output.
    fn is_written(&mut self, channel: ChannelId) -> bool;

    /// Called when the channel's input cannot be parsed. A forwarded channel carries link records, not the framing that
    /// the client speaks, such as WebSocket. Returns `true` if the node with the client's socket will close it as that
    /// framing prescribes for `failure`. With `false`, the protocol is told that the client has left.
    fn fail(&mut self, channel: ChannelId, failure: Failure) -> bool;
}
