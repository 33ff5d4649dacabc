//! A shard's QUIC connections as a [`Multiplexer`]: each is a channel, whose byte stream is the control stream.

use super::connection::{self, QuicConnection};
use super::connections::{ConnectionKey, Connections, ShardMessage};
use super::listener::Profile;
use super::listing::Listing;
use super::mapping::close_code;
use super::stats::{Count, PathReport, Stats};
use crate::clock;
use crate::driver::{Burst, PacketSender};
use crate::front_end::accept::Context;
use crate::front_end::copies::SharedCopies;
use crate::front_end::framing::{Framer, Item, payload};
use crate::front_end::is_media;
use crate::front_end::multiplexer::{
    ChannelId, Channels, Event, Flushed, Input, Multiplexer, Streams, TakenMedia, UdpDescriptors, UdpSockets,
};
use crate::limits::connections::Permit;
use crate::limits::source;
use crate::limits::timeouts::LINGER_MS;
use bytes::Bytes;
use drover_engine::Cause;
use drover_engine::core::outbox::{Capacity, Outbound, Outbox};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{CloseHow, CloseReason, ConnId, ConnPhase};
use drover_media::Drops;
use drover_media::QueueLimit;
use drover_media::time::MonoTime;
use drover_wire::quic::CloseCode;
use std::any::Any;
use std::collections::VecDeque;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, mem, vec};

/// The most packets that are read from one port in one turn. The last batch is read whole, and may exceed this.
const PACKETS_MAX: usize = 256;
/// The most time that one turn spends on handling the packets of one port. A time limit is needed besides
/// [`PACKETS_MAX`], because a handshake's packet costs twenty times as much as other packets.
const READ_TIME: Duration = Duration::from_micros(1500);
/// When the shard derives its batching delay from its load, a sent datagram counts as this many messages. It costs
/// about twice a TCP write. MEDIA does not count, because calls wait only when the shard is short of time.
const DATAGRAM_WEIGHT: u64 = 2;
/// When the shard derives its batching delay from its load, a packet forwarded to another shard counts as this many
/// messages. A packet that is forwarded alone costs a wake-up of both shards, and a longer delay lets more packets
/// share one.
const FORWARDED_WEIGHT: u64 = 16;
/// When the shard derives its batching delay from its load, a packet of a peer that is not authenticated yet counts as
/// this many messages, so that a storm of reconnects is batched.
const HANDSHAKE_WEIGHT: u64 = 16;

/// What other threads send to a shard's [`Quic`].
pub(crate) enum Posted {
    /// Another shard's packets and events of one turn.
    Messages(Vec<ShardMessage>),
    /// The operator asks for the state of the connections.
    Paths(mpsc::Sender<Vec<PathReport>>),
}

/// How far a turn has read the ports.
struct Reading {
    port: usize,
    /// Packets read from the current port in this turn.
    packets: usize,
    /// When the last batch was read.
    at: Instant,
    /// The deadline for handling the current port's packets. Any that remain then are left for the next turn.
    until: Instant,
}

impl Reading {
    fn new(port: usize) -> Self {
        let now = Instant::now();
        Self {
            port,
            packets: 0,
            at: now,
            until: now + READ_TIME,
        }
    }
}

/// All QUIC listeners on one shard.
pub(crate) struct Quic {
    pub(super) connections: Connections,
    /// This multiplexer's index among those of the shard.
    index: u8,
    /// The connection whose input `next_event` is returning to the shard loop. It is polled until it has no more.
    serving: Option<ConnectionKey>,
    /// Messages from another shard that are not applied yet.
    messages: vec::IntoIter<ShardMessage>,
    reading: Option<Reading>,
    /// The operator's pending requests for a list of connections. In each turn, only the first one is worked on.
    listings: VecDeque<Listing>,
    copies: SharedCopies,
    queue_limit: QueueLimit,
    /// The load since [`Multiplexer::take_work`] was last called, from which the shard derives its batching delay. The
    /// unit is one message, and the `_WEIGHT` constants convert datagrams and packets to it.
    work: u64,
}

impl Quic {
    pub(super) fn new(index: u8, shard: usize, shards: usize, queue_limit: QueueLimit) -> Self {
        Self {
            connections: Connections::new(shard, shards),
            index,
            serving: None,
            messages: Default::default(),
            reading: None,
            listings: VecDeque::new(),
            copies: SharedCopies::default(),
            queue_limit,
            work: 0,
        }
    }

    /// Finds the QUIC multiplexer among a shard's `multiplexers`. Returns its index, and the shared state of each of
    /// its listeners.
    pub(crate) fn find(multiplexers: &[Box<dyn Multiplexer>]) -> Option<(u8, Vec<Arc<Profile>>)> {
        let quic: &Self = multiplexers
            .iter()
            .find_map(|existing| (&**existing as &dyn Any).downcast_ref())?;
        let mut profiles: Vec<_> = quic
            .connections
            .ports
            .iter()
            .map(|port| port.profile.clone())
            .collect();
        // A listener whose host name resolves to several addresses has a `Port` for each, so remove the duplicates.
        profiles.dedup_by(|a, b| Arc::ptr_eq(a, b));
        Some((quic.index, profiles))
    }

    fn stats(&self, id: ConnectionKey) -> &Stats {
        self.connections.ports[usize::from(id.port)].stats()
    }

    /// Counts a datagram that was queued, and the earlier ones that were dropped.
    fn count_datagram(&self, channel: ChannelId, shed: &Drops) {
        let stats = self.stats(channel.into());
        stats[Count::DatagramsSent].add(1);
        stats[Count::DatagramsShed].add(shed.total() as u64);
    }

    fn with<R>(&mut self, channel: ChannelId, work: impl FnOnce(&mut QuicConnection) -> R) -> Option<R> {
        self.connections.with(channel.into(), work)
    }

    /// Does the next step of this turn's input work. For each port in order, the steps receive and route packets, and
    /// then start the waiting handshakes. After the last port, one more step runs the timers. Returns `false` if no
    /// step was left.
    fn read(&mut self, now: MonoTime) -> bool {
        let connections = &mut self.connections;
        let Some(reading) = &mut self.reading else {
            return false;
        };
        if reading.port == connections.ports.len() {
            // All ports are read, so the packets to forward to other shards can be counted. They add to the load from
            // which the shard derives its batching delay.
            self.work += FORWARDED_WEIGHT * connections.forwarding() as u64;
            connections.expire(now);
            self.reading = None;
            return true;
        }

        let has_packets = !connections.ports[reading.port].received.is_empty();
        if has_packets && Instant::now() < reading.until {
            // Route only the packets that GRO joined into one receive, and then return so that their events are
            // reported. Datagrams and stream data thus reach the engine in the order in which they arrived.
            while let Some(packet) = connections.ports[reading.port].received.pop_front() {
                let more = packet.more;
                connections.route_or_put_off(reading.at, reading.port, packet);
                if !more {
                    break;
                }
            }
        } else if !has_packets && reading.packets < PACKETS_MAX && connections.receive(reading.port) {
            // A receive may yield nothing, as with an oversized packet. Count it anyway, so that the reading ends.
            reading.packets += connections.ports[reading.port].received.len().max(1);
            reading.at = Instant::now();
        } else {
            // Any packets that are left stay queued for the next turn.
            connections.accept(reading.port);
            *reading = Reading::new(reading.port + 1);
        }
        true
    }

    /// The next event of the connections that may have input.
    fn connection_event(&mut self, context: &Context<'_>) -> Option<Event> {
        loop {
            let id = self
                .serving
                .take()
                .or_else(|| self.connections.ready.pop_front())?;
            let event = match self
                .connections
                .with_input(id, true, |connection| (connection.poll(), connection.conn))
            {
                Some((Some(input), conn)) => {
                    self.serving = Some(id);
                    match conn {
                        Some(conn) => self.input(id, input).map(|input| Event::Input(conn, input)),
                        None => self.admit(id, context),
                    }
                }
                _ => self.last_event(id),
            };
            if event.is_some() {
                return event;
            }
        }
    }

    /// Called when a connection has no more input to report. Returns `Failed` if it broke in a panic, `Alive` if a
    /// packet has arrived since the last `Alive`, and otherwise nothing.
    fn last_event(&mut self, id: ConnectionKey) -> Option<Event> {
        let connection = self.connections.get(id)?;
        if connection.half_open.is_some() {
            self.work += HANDSHAKE_WEIGHT;
        }

        let conn = connection.conn;
        let has_received = mem::take(&mut connection.has_received);
        if connection.broken {
            self.connections.forget(id);
            return Some(Event::Input(conn?, Input::Failed));
        }
        has_received.then_some(Event::Input(conn?, Input::Alive))
    }

    /// Converts a connection's input to the `Input` that the shard loop takes, and counts datagrams and violations in the
    /// listener's statistics. `None` if the shard loop need not see it.
    fn input(&mut self, id: ConnectionKey, input: connection::Input) -> Option<Input> {
        Some(match input {
            connection::Input::Connected => return None,
            connection::Input::Data(data) => Input::Data(data),
            connection::Input::Datagram(message) => {
                self.stats(id)[Count::DatagramsReceived].add(1);
                Input::Datagram(Item::Message(message.into()))
            }
            connection::Input::Malformed => {
                self.stats(id)[Count::DatagramsMalformed].add(1);
                Input::Datagram(Item::Part(0))
            }
            connection::Input::Violation if self.connections.get(id)?.has_close_reason => return None,
            connection::Input::Violation => {
                self.stats(id)[Count::Violations].add(1);
                Input::Violation
            }
            connection::Input::UnknownPath => Input::Refused(Cause::UnknownPath),
            connection::Input::Activity => Input::Activity,
            connection::Input::Writable => Input::Writable,
            connection::Input::Ended => Input::Ended,
            connection::Input::Lost => Input::Lost,
        })
    }

    /// Applies the connection limit to a connection whose TLS handshake is complete. Returns the event that offers it
    /// to the shard loop, or starts to close it and returns `None`.
    fn admit(&mut self, id: ConnectionKey, context: &Context<'_>) -> Option<Event> {
        let profile = self.connections.ports[usize::from(id.port)].profile.clone();
        let shard = self.connections.me;
        let connection = self.connections.get(id)?;
        let service = &profile.service;
        profile.stats[shard].connected(connection);

        let (code, cause) = match service.limit.enter(&source::of_address(connection.peer.ip())) {
            // A draining relay refuses the connection whatever the limit says. Any permit is released at once.
            _ if context.draining => {
                context.metrics.refused_stopping.add(1);
                (CloseCode::Draining, context.why_draining)
            }
            Err(refusal) => {
                let cause = context.metrics.refused(refusal, &service.limit, context.now);
                // Start a search for dead connections. It takes time, so this client is refused all the same.
                context.shards.make_room(&service.limit, context.now);
                (CloseCode::AtCapacity, cause)
            }
            Ok(permit) => {
                // The connection shares the port's UDP socket, so it does not count against the limit on open files.
                let admitted = service.clone().admitted(
                    connection.peer,
                    permit.without_socket(),
                    clock::mono(connection.began),
                );
                return Some(Event::Admitted(id.into(), admitted));
            }
        };

        context.metrics.causes.turned_away(ConnPhase::Handshake, cause);
        connection.code = code.code();
        connection.close(Instant::now());
        None
    }
}

impl Multiplexer for Quic {
    fn posted(&mut self, message: Box<dyn Any + Send>) {
        match message.downcast::<Posted>().map(|posted| *posted) {
            Ok(Posted::Messages(messages)) => self.messages = messages.into_iter(),
            Ok(Posted::Paths(reply)) => self.listings.push_back(Listing::new(&self.connections, reply)),
            Err(_) => debug_assert!(false, "a message for another multiplexer"),
        }
    }

    fn next_event(&mut self, context: &Context<'_>) -> Option<Event> {
        self.connections.now = context.now;
        loop {
            if let Some(event) = self.connection_event(context) {
                return Some(event);
            } else if let Some(message) = self.messages.next() {
                self.connections.posted(message);
            } else if !self.read(context.now) {
                return None;
            }
        }
    }

    /// Sends the turn's packets, posts its messages to other shards, and reports the handshakes that have failed.
    fn transmit(&mut self, context: &Context<'_>, sender: Option<&mut dyn PacketSender>) {
        self.copies.clear();
        self.connections.is_shard_saturated = context.is_saturated;
        self.connections.transmit(sender, |shard, messages| {
            context
                .shards
                .post(shard, self.index, Box::new(Posted::Messages(messages)))
        });

        for port in &mut self.connections.ports {
            while let Some(cause) = port.failed_handshakes.pop() {
                context.metrics.causes.turned_away(ConnPhase::Tls, cause);
            }
        }
    }

    fn take_work(&mut self) -> u64 {
        mem::take(&mut self.work)
    }

    fn has_pending_work(&self) -> bool {
        self.connections.has_pending_work() || !self.listings.is_empty()
    }

    fn next_due(&self) -> Option<MonoTime> {
        self.connections.next_due()
    }

    fn is_closing(&self) -> bool {
        self.connections.is_closing()
    }

    fn shut_down(&mut self, context: &Context<'_>) {
        self.connections.close_all();
        self.transmit(context, None);
    }

    fn udp(&mut self) -> Option<&mut dyn UdpSockets> {
        Some(self)
    }
}

impl UdpSockets for Quic {
    fn descriptors(&self) -> io::Result<Vec<UdpDescriptors>> {
        self.connections
            .ports
            .iter()
            .map(|port| port.descriptors())
            .collect()
    }

    fn readable(&mut self, index: usize) {
        self.connections.ports[index].readable = true;
    }

    fn received(&mut self, index: usize, burst: Burst) {
        self.connections.ports[index].take_burst(&burst);
    }

    fn begin_turn(&mut self) {
        if let Some(listing) = self.listings.pop_front()
            && let Some(unfinished) = listing.advance(&mut self.connections)
        {
            self.listings.push_front(unfinished);
        }
        self.reading = Some(Reading::new(0));
    }
}

impl Channels for Quic {
    fn attach(&mut self, channel: ChannelId, conn: ConnId) {
        if let Some(connection) = self.connections.get(channel.into()) {
            connection.conn = Some(conn);
        }
    }

    fn opened(&mut self, channel: ChannelId, framer: &Framer) {
        if let Framer::Other(framed) = framer {
            self.connections.with(channel.into(), |connection| {
                connection.output.features = framed.framing.features();
                connection.output.queue_limit = self.queue_limit;
            });
        }
    }

    fn authenticated(&mut self, channel: ChannelId) {
        self.with(channel, |connection| connection.half_open = None);
        self.connections.settle(channel.into());
    }

    fn release(&mut self, channel: ChannelId, shard: usize) -> Option<Box<dyn Any + Send>> {
        let connection = self.connections.release(channel.into())?;
        self.connections.moved(channel.into(), &connection, shard);
        Some(connection)
    }

    fn adopt(&mut self, channel: ChannelId, state: Box<dyn Any + Send>, conn: ConnId) {
        if let Ok(connection) = state.downcast() {
            self.connections.insert(channel.into(), connection);
            self.attach(channel, conn);
        }
    }

    fn set_paused(&mut self, channel: ChannelId, paused: bool) {
        self.with(channel, |connection| connection.paused = paused);
        if !paused {
            self.connections.ready.push_back(channel.into());
        }
    }

    fn flush(
        &mut self,
        channel: ChannelId,
        outbox: &mut Outbox,
        framer: &mut Framer,
        now: MonoTime,
        is_memory_short: bool,
    ) -> Option<Flushed> {
        let Framer::Other(framed) = framer else {
            return None;
        };
        self.connections.with(channel.into(), |connection| {
            let (bytes, media_shed) = connection.output.flush(
                &mut connection.quic,
                outbox,
                framed,
                &mut self.copies,
                now,
                is_memory_short,
            );
            (!connection.quic.is_closed()).then(|| Flushed {
                bytes,
                media_shed,
                queued_on_streams: connection.output.queued_cost,
                has_backlog: connection.output.has_backlog(),
            })
        })?
    }

    fn ping(&mut self, channel: ChannelId, report: bool) {
        self.with(
            channel,
            if report {
                QuicConnection::ping
            } else {
                QuicConnection::keep_alive
            },
        );
    }

    fn closing(&mut self, channel: ChannelId, how: CloseHow, reason: CloseReason, code: Option<u16>) {
        self.with(channel, |connection| {
            connection.code = code.map_or(close_code(reason).code(), u32::from);
            connection.has_close_reason = true;
            if how == CloseHow::Evict {
                connection.output.abort(&mut connection.quic, connection.code);
            }
            if !matches!(reason, CloseReason::Client | CloseReason::Protocol) {
                // Wait only briefly for the last data to be acknowledged: with these reasons the peer may be gone, or
                // the relay may be shutting down.
                connection.grace = connection
                    .grace
                    .min(Duration::from_millis(LINGER_MS) + 3 * connection.quic.rtt());
            }
        });
    }

    fn close(&mut self, channel: ChannelId, permit: Option<Permit>) {
        self.with(channel, |connection| {
            connection.close(Instant::now());
            connection.permit = if connection.is_closing() { permit } else { None };
        });
    }
}

impl Streams for Quic {
    fn open_stream(&mut self, channel: ChannelId, stream: StreamNumber, name: [u8; 32], first: Outbound) {
        self.with(channel, |connection| {
            connection.output.open(&mut connection.quic, stream, name, first)
        });
    }

    fn capacity_on(&mut self, channel: ChannelId, stream: StreamNumber) -> Option<Capacity> {
        self.with(channel, |connection| {
            connection.output.capacity(&mut connection.quic, stream)
        })?
    }

    fn send_on(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        class: TrafficClass,
        out: Outbound,
        outbox: &mut Outbox,
    ) -> bool {
        self.connections.with(channel.into(), |connection| {
            connection
                .output
                .send(&mut connection.quic, stream, class, out, outbox, &mut self.copies)
        }) == Some(true)
    }

    fn restart_stream(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        first: Outbound,
        outbox: &mut Outbox,
    ) -> bool {
        self.with(channel, |connection| {
            connection
                .output
                .restart(&mut connection.quic, stream, first, outbox)
        }) == Some(true)
    }

    fn datagram(&mut self, channel: ChannelId, message: &Bytes, now: MonoTime) -> bool {
        self.connections.prefetch(channel.into());
        let shed = self.connections.with(channel.into(), |connection| {
            let QuicConnection { output, quic, .. } = connection;
            output.datagram(quic, message, &mut self.copies, now)
        });
        let Some(shed) = shed.flatten() else {
            return false;
        };

        self.count_datagram(channel, &shed);
        if !is_media(payload(message)) {
            self.work += DATAGRAM_WEIGHT;
        }
        true
    }

    fn media(&mut self, channel: ChannelId, message: &Bytes, now: MonoTime) -> Option<TakenMedia> {
        self.connections.prefetch(channel.into());
        let taken = self.connections.with(channel.into(), |connection| {
            let QuicConnection { output, quic, .. } = connection;
            output.media(quic, message, &mut self.copies, now)
        })??;

        if let TakenMedia::Sent { shed } = &taken {
            self.count_datagram(channel, shed);
        }
        Some(taken)
    }

    fn media_shed(&mut self, channel: ChannelId, shed: &mut Drops, now: MonoTime) {
        self.with(channel, |connection| connection.output.note_shed(shed, now));
    }
}
