//! A shard's QUIC connections as a [`Multiplexer`]: each link is a channel, whose byte stream is the control stream.

use super::link::{self, QuicLink};
use super::links::{LinkId, Links, ShardMessage};
use super::listener::Profile;
use super::listing::Listing;
use super::mapping::close_code;
use super::output::SharedChunk;
use super::stats::{Count, PathReport, Stats};
use crate::clock;
use crate::driver::{Burst, PacketSender};
use crate::front_end::accept::Context;
use crate::front_end::framing::{Framer, Item, payload};
use crate::front_end::is_media;
use crate::front_end::multiplexer::{ChannelId, Event, Flushed, Input, Multiplexer};
use crate::limits::connections::Permit;
use crate::limits::source;
use crate::limits::timeouts::LINGER_MS;
use bytes::Bytes;
use drover_engine::core::outbox::{Outbound, Outbox, Room};
use drover_engine::core::streams::{Lane, StreamNumber};
use drover_engine::core::{CloseHow, CloseReason, ConnId};
use drover_engine::internal::{Cause, ConnPhase};
use drover_wire::quic::CloseCode;
use std::any::Any;
use std::collections::VecDeque;
use std::os::fd::OwnedFd;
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
    pub(super) links: Links,
    /// This multiplexer's index among those of the shard.
    index: u8,
    /// The link whose input `next_event` is returning to the shard loop. It is polled until it has no more.
    serving: Option<LinkId>,
    /// Messages from another shard that are not applied yet.
    messages: vec::IntoIter<ShardMessage>,
    reading: Option<Reading>,
    /// The operator's pending requests for a list of connections. In each turn, only the first one is worked on.
    listings: VecDeque<Listing>,
    last_run: SharedChunk,
    /// The load since [`Multiplexer::take_work`] was last called, from which the shard derives its batching delay. The
    /// unit is one message, and the `_WEIGHT` constants convert datagrams and packets to it.
    work: u64,
}

impl Quic {
    pub(super) fn new(index: u8, shard: usize, shards: usize) -> Self {
        Self {
            links: Links::new(shard, shards),
            index,
            serving: None,
            messages: Default::default(),
            reading: None,
            listings: VecDeque::new(),
            last_run: SharedChunk::default(),
            work: 0,
        }
    }

    /// Finds the QUIC multiplexer among a shard's `multiplexers`. Returns its index, and the shared state of each of
    /// its listeners.
    pub(crate) fn find(multiplexers: &[Box<dyn Multiplexer>]) -> Option<(u8, Vec<Arc<Profile>>)> {
        let quic: &Self = multiplexers
            .iter()
            .find_map(|existing| (&**existing as &dyn Any).downcast_ref())?;
        let mut profiles: Vec<_> = quic.links.ports.iter().map(|port| port.profile.clone()).collect();
        // A listener whose host name resolves to several addresses has a `Port` for each, so remove the duplicates.
        profiles.dedup_by(|a, b| Arc::ptr_eq(a, b));
        Some((quic.index, profiles))
    }

    fn stats(&self, id: LinkId) -> &Stats {
        self.links.ports[usize::from(id.port)].stats()
    }

    fn with<R>(&mut self, channel: ChannelId, work: impl FnOnce(&mut QuicLink) -> R) -> Option<R> {
        self.links.with(channel.into(), work)
    }

    /// Sends the turn's packets, posts its messages to other shards, and reports the handshakes that have failed.
    fn send(&mut self, context: &Context<'_>, sender: Option<&mut dyn PacketSender>) {
        self.last_run = SharedChunk::default();
        self.links.transmit(sender, |shard, messages| {
            context
                .shards
                .post(shard, self.index, Box::new(Posted::Messages(messages)))
        });

        for port in &mut self.links.ports {
            while let Some(cause) = port.failed_handshakes.pop() {
                context.metrics.causes.turned_away(ConnPhase::Tls, cause);
            }
        }
    }

    /// Does the next step of this turn's input work. For each port in order, the steps receive and route packets, and
    /// then start the waiting handshakes. After the last port, one more step runs the timers. Returns `false` if no
    /// step was left.
    fn read(&mut self, now_ms: u64) -> bool {
        let links = &mut self.links;
        let Some(reading) = &mut self.reading else {
            return false;
        };
        if reading.port == links.ports.len() {
            // All ports are read, so the packets to forward to other shards can be counted. They add to the load from
            // which the shard derives its batching delay.
            self.work += FORWARDED_WEIGHT * links.forwarding() as u64;
            links.expire(now_ms);
            self.reading = None;
            return true;
        }

        let has_packets = !links.ports[reading.port].received.is_empty();
        if has_packets && Instant::now() < reading.until {
            // Route only the packets that GRO joined into one receive, and then return so that their events are
            // reported. Datagrams and stream data thus reach the engine in the order in which they arrived.
            while let Some(packet) = links.ports[reading.port].received.pop_front() {
                let more = packet.more;
                links.route_or_put_off(reading.at, reading.port, packet);
                if !more {
                    break;
                }
            }
        } else if !has_packets && reading.packets < PACKETS_MAX && links.receive(reading.port) {
            // A receive may yield nothing, as with an oversized packet. Count it anyway, so that the reading ends.
            reading.packets += links.ports[reading.port].received.len().max(1);
            reading.at = Instant::now();
        } else {
            // Any packets that are left stay queued for the next turn.
            links.accept(reading.port);
            *reading = Reading::new(reading.port + 1);
        }
        true
    }

    /// The next event of the links that may have input.
    fn link_event(&mut self, context: &Context<'_>) -> Option<Event> {
        loop {
            let id = self.serving.take().or_else(|| self.links.ready.pop_front())?;
            let event = match self.links.with_input(id, true, |link| (link.poll(), link.conn)) {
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
    fn last_event(&mut self, id: LinkId) -> Option<Event> {
        let link = self.links.get(id)?;
        if link.half_open.is_some() {
            self.work += HANDSHAKE_WEIGHT;
        }

        let conn = link.conn;
        let has_received = mem::take(&mut link.has_received);
        if link.broken {
            self.links.forget(id);
            return Some(Event::Input(conn?, Input::Failed));
        }
        has_received.then_some(Event::Input(conn?, Input::Alive))
    }

    /// Converts a link's input to the `Input` that the shard loop takes, and counts datagrams and violations in the
    /// listener's statistics. `None` if the shard loop need not see it.
    fn input(&mut self, id: LinkId, input: link::Input) -> Option<Input> {
        Some(match input {
            link::Input::Connected => return None,
            link::Input::Data(data) => Input::Data(data),
            link::Input::Datagram(message) => {
                self.stats(id)[Count::DatagramsReceived].add(1);
                Input::Datagram(Item::Message(message.into()))
            }
            link::Input::Malformed => {
                self.stats(id)[Count::DatagramsMalformed].add(1);
                Input::Datagram(Item::Part(0))
            }
            link::Input::Violation if self.links.get(id)?.has_close_reason => return None,
            link::Input::Violation => {
                self.stats(id)[Count::Violations].add(1);
                Input::Violation
            }
            link::Input::UnknownPath => Input::Refused(Cause::UnknownPath),
            link::Input::Activity => Input::Activity,
            link::Input::Writable => Input::Writable,
            link::Input::Ended => Input::Ended,
            link::Input::Lost => Input::Lost,
        })
    }

    /// Applies the connection limit to a connection whose TLS handshake is complete. Returns the event that offers it
    /// to the shard loop, or starts to close it and returns `None`.
    fn admit(&mut self, id: LinkId, context: &Context<'_>) -> Option<Event> {
        let profile = self.links.ports[usize::from(id.port)].profile.clone();
        let shard = self.links.me;
        let link = self.links.get(id)?;
        let service = &profile.service;
        profile.stats[shard].connected(link);

        let (code, cause) = match service.limit.enter(&source::of_address(link.peer.ip())) {
            // A draining relay refuses the connection whatever the limit says. Any permit is released at once.
            _ if context.draining => {
                context.metrics.refused_stopping.add(1);
                (CloseCode::Draining, context.why_draining)
            }
            Err(refusal) => {
                let cause = context.metrics.refused(refusal, &service.limit, context.now_ms);
                // Start a search for dead connections. It takes time, so this client is refused all the same.
                context.shards.make_room(&service.limit, context.now_ms);
                (CloseCode::AtCapacity, cause)
            }
            Ok(permit) => {
                // The connection shares the port's UDP socket, so it does not count against the limit on open files.
                let admitted =
                    service
                        .clone()
                        .admitted(link.peer, permit.without_socket(), clock::mono_ms(link.began));
                return Some(Event::Admitted(id.into(), admitted));
            }
        };

        context.metrics.causes.turned_away(ConnPhase::Handshake, cause);
        link.code = code.code();
        link.close(Instant::now());
        None
    }
}

impl Multiplexer for Quic {
    fn descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        self.links.ports.iter().map(|port| port.descriptor()).collect()
    }

    fn readable(&mut self, index: usize) {
        self.links.ports[index].readable = true;
    }

    fn received(&mut self, index: usize, burst: Burst) {
        self.links.ports[index].take_burst(&burst);
    }

    fn posted(&mut self, message: Box<dyn Any + Send>) {
        match message.downcast::<Posted>().map(|posted| *posted) {
            Ok(Posted::Messages(messages)) => self.messages = messages.into_iter(),
            Ok(Posted::Paths(reply)) => self.listings.push_back(Listing::new(&self.links, reply)),
            Err(_) => debug_assert!(false, "a message for another multiplexer"),
        }
    }

    fn begin_turn(&mut self) {
        if let Some(listing) = self.listings.pop_front()
            && let Some(unfinished) = listing.advance(&mut self.links)
        {
            self.listings.push_front(unfinished);
        }
        self.reading = Some(Reading::new(0));
    }

    fn next_event(&mut self, context: &Context<'_>) -> Option<Event> {
        self.links.now_ms = context.now_ms;
        loop {
            if let Some(event) = self.link_event(context) {
                return Some(event);
            } else if let Some(message) = self.messages.next() {
                self.links.posted(message);
            } else if !self.read(context.now_ms) {
                return None;
            }
        }
    }

    fn transmit(&mut self, context: &Context<'_>) {
        self.send(context, None);
    }

    fn transmit_through(&mut self, context: &Context<'_>, sender: &mut dyn PacketSender) {
        self.send(context, Some(sender));
    }

    fn take_work(&mut self) -> u64 {
        mem::take(&mut self.work)
    }

    fn next_ms(&self) -> Option<u64> {
        self.links.next_ms()
    }

    fn has_pending_work(&self) -> bool {
        self.links.has_pending_work() || !self.listings.is_empty()
    }

    fn is_closing(&self) -> bool {
        self.links.is_closing()
    }

    fn shut_down(&mut self, context: &Context<'_>) {
        self.links.close_all();
        self.transmit(context);
    }

    fn attach(&mut self, channel: ChannelId, conn: ConnId) {
        if let Some(link) = self.links.get(channel.into()) {
            link.conn = Some(conn);
        }
    }

    fn opened(&mut self, channel: ChannelId, framer: &Framer) {
        if let Framer::Other(framed) = framer {
            self.with(channel, |link| link.output.features = framed.framing.features());
        }
    }

    fn authenticated(&mut self, channel: ChannelId) {
        self.with(channel, |link| link.half_open = None);
        self.links.settle(channel.into());
    }

    fn set_paused(&mut self, channel: ChannelId, paused: bool) {
        self.with(channel, |link| link.paused = paused);
        if !paused {
            self.links.ready.push_back(channel.into());
        }
    }

    fn keep_unsent_short(&mut self, channel: ChannelId, now_ms: u64) {
        self.with(channel, |link| link.output.carry_media(&mut link.quic, now_ms));
    }

    fn release(&mut self, channel: ChannelId, shard: usize) -> Option<Box<dyn Any + Send>> {
        let link = self.links.release(channel.into())?;
        self.links.moved(channel.into(), &link, shard);
        Some(link)
    }

    fn adopt(&mut self, channel: ChannelId, state: Box<dyn Any + Send>, conn: ConnId) {
        if let Ok(link) = state.downcast() {
            self.links.insert(channel.into(), link);
            self.attach(channel, conn);
        }
    }

    fn flush(
        &mut self,
        channel: ChannelId,
        outbox: &mut Outbox,
        framer: &mut Framer,
        now_ms: u64,
        is_memory_short: bool,
    ) -> Option<Flushed> {
        let Framer::Other(framed) = framer else {
            return None;
        };
        self.with(channel, |link| {
            let (bytes, media_shed) =
                link.output
                    .flush(&mut link.quic, outbox, framed, now_ms, is_memory_short);
            (!link.quic.is_closed()).then(|| Flushed {
                bytes,
                media_shed,
                queued_on_streams: link.output.queued_cost,
                has_backlog: link.output.has_backlog(),
            })
        })?
    }

    fn ping(&mut self, channel: ChannelId, report: bool) {
        self.with(
            channel,
            if report {
                QuicLink::ping
            } else {
                QuicLink::keep_alive
            },
        );
    }

    fn closing(&mut self, channel: ChannelId, how: CloseHow, reason: CloseReason, code: Option<u16>) {
        self.with(channel, |link| {
            link.code = code.map_or(close_code(reason).code(), u32::from);
            link.has_close_reason = true;
            if how == CloseHow::Evict {
                link.output.abort(&mut link.quic, link.code);
            }
            if !matches!(reason, CloseReason::Client | CloseReason::Protocol) {
                // Wait only briefly for the last data to be acknowledged: with these reasons the peer may be gone, or
                // the relay may be shutting down.
                link.grace = link
                    .grace
                    .min(Duration::from_millis(LINGER_MS) + 3 * link.quic.rtt());
            }
        });
    }

    fn close(&mut self, channel: ChannelId, permit: Option<Permit>) {
        self.with(channel, |link| {
            link.close(Instant::now());
            link.permit = if link.is_closing() { permit } else { None };
        });
    }

    fn open_stream(&mut self, channel: ChannelId, stream: StreamNumber, name: [u8; 32], first: Outbound) {
        self.with(channel, |link| {
            link.output.open(&mut link.quic, stream, name, first)
        });
    }

    fn room_on(&mut self, channel: ChannelId, stream: StreamNumber) -> Option<Room> {
        self.with(channel, |link| link.output.room(&mut link.quic, stream))?
    }

    fn send_on(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        lane: Lane,
        out: Outbound,
        outbox: &mut Outbox,
    ) -> bool {
        self.links.with(channel.into(), |link| {
            link.output
                .send(&mut link.quic, stream, lane, out, outbox, &mut self.last_run)
        }) == Some(true)
    }

    fn restart_stream(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        first: Outbound,
        outbox: &mut Outbox,
    ) -> bool {
        self.with(channel, |link| {
            link.output.restart(&mut link.quic, stream, first, outbox)
        }) == Some(true)
    }

    fn datagram(&mut self, channel: ChannelId, message: &Bytes, now_ms: u64) -> Option<usize> {
        self.links.prefetch(channel.into());
        let dropped = self.with(channel, |link| {
            link.output.datagram(&mut link.quic, message, now_ms)
        })??;
        let stats = self.stats(channel.into());
        stats[Count::DatagramsSent].add(1);
        stats[Count::DatagramsShed].add(dropped as u64);
        if !is_media(payload(message)) {
            self.work += DATAGRAM_WEIGHT;
        }
        Some(dropped)
    }

    fn queue_media(&mut self, channel: ChannelId, message: &Bytes, now_ms: u64) -> Option<usize> {
        self.with(channel, |link| {
            let queue = link.output.media_queue(&mut link.quic, now_ms)?;
            Some(queue.push_media(now_ms, Bytes::copy_from_slice(message)))
        })?
    }
}
