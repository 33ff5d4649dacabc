//! The QUIC connections of one shard.
//!
//! A connection is accepted by its *home* shard, and moves to its realm's shard, the *owner*. There it gets
//! [ids](super::ids) that bring its packets to the owner's socket. The home forwards those that still have the first id, one
//! batch per turn. Where the kernel does not steer by id, all ids are the home's, and it forwards every packet.

mod sending;
mod stalled;
mod timers;

pub(super) use stalled::Stalled;

use super::connection::QuicConnection;
use super::ids::ENDPOINTS;
use super::openings::is_opening;
use super::port::{Port, Route};
use super::stats::Count;
use super::udp::{LARGE_BYTES, Packet};
use crate::clock;
use crate::front_end::multiplexer::ChannelId;
use drover_media::time::MonoTime;
use hashbrown::HashMap;
use quinn_proto::{ConnectionEvent, ConnectionHandle, EndpointEvent};
use std::collections::VecDeque;
use std::mem;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use timers::{Timer, Timers};

/// Packets for another shard are dropped while it has this many unread [`ShardMessage`]s of the same listener.
///
/// The limit cannot be per workspace, because packets are still encrypted here and their workspace is unknown. A sender
/// whose packets are dropped slows down and repeats them, as on any congested path.
const FORWARDED_MAX: usize = 4096;
/// Time per port and turn for routing openings, and again for starting handshakes.
const ACCEPT_TIME: Duration = Duration::from_micros(500);
/// The most endpoint events that a connection holds back until it is known which shard will issue its connection ids.
/// A handshake causes two or three. Beyond this maximum, the accepting shard issues the ids instead of the realm's.
const WITHHELD_MAX: usize = 8;
/// During a voice or video call, how long the acknowledgement of a packet smaller than [`LARGE_BYTES`] may wait to
/// share a packet with the next outgoing datagram. It is the length of one audio frame, and below the 25 ms of
/// acknowledgement delay that peers are promised.
const ANSWER_MS: u64 = 20;

/// Identifies a QUIC connection on every shard: by its port, the shard that accepted it (`home`), and its handle in
/// that shard's endpoint. A stand-in, which is a second handle for the connection in another shard's endpoint, has
/// a `ConnectionKey` of its own, with that other shard as `home`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ConnectionKey {
    pub(super) port: u16,
    home: u16,
    handle: u32,
}

impl From<ConnectionKey> for ChannelId {
    fn from(id: ConnectionKey) -> Self {
        Self([u32::from(id.port) << 16 | u32::from(id.home), id.handle])
    }
}

impl From<ChannelId> for ConnectionKey {
    fn from(ChannelId([place, handle]): ChannelId) -> Self {
        Self {
            port: (place >> 16) as u16,
            home: place as u16,
            handle,
        }
    }
}

/// A packet or event that one shard passes to another.
pub(crate) enum ShardMessage {
    /// A packet that the kernel gave to the wrong shard, with the index of its port. It goes to the shard that its
    /// connection id names.
    Packet(u16, Packet),
    /// An event for a connection, sent to the shard that the connection lives on. The flag says whether the QUIC ACK
    /// for the packet in the event may be delayed.
    ForConnection(ConnectionKey, ConnectionEvent, bool),
    /// An event that a connection has produced for its quinn-proto endpoint. It is sent to the shard whose endpoint
    /// issues that connection's ids.
    ForEndpoint(ConnectionKey, EndpointEvent),
    /// Tells the shard whose endpoint routes a connection's packets that the connection has moved to the shard with
    /// this index.
    Moved(ConnectionKey, u16),
}

impl ShardMessage {
    fn port(&self) -> usize {
        match self {
            Self::Packet(port, _) => (*port).into(),
            Self::ForConnection(id, ..) | Self::ForEndpoint(id, _) | Self::Moved(id, _) => id.port.into(),
        }
    }
}

/// A connection, and where it stands in the lists of [`Connections`].
struct Entry {
    connection: Box<QuicConnection>,
    timer: Timer,
    /// The connection is in `Connections::dirty` or `Connections::postponed`.
    dirty: bool,
    /// The connection waits in `Connections::queue`.
    is_queued: bool,
    /// The connection waits among its port's [`Stalled`] ones.
    is_stalled: bool,
    /// The connection sent at least [`LARGE_BYTES`] when it could last send.
    is_bulk: bool,
    /// Whether the connection seems to be in a voice or video call, because the relay's last output was small and held
    /// a datagram. The relay will soon send another, so its ACKs for the peer's small packets may wait to leave with
    /// that.
    is_in_call: bool,
}

/// The entries of a shard's connections, in one hash table for each [endpoint](super::endpoints). Like the endpoints' own
/// tables, a single one would take too long to grow.
struct Entries([HashMap<ConnectionKey, Entry>; ENDPOINTS]);

impl Default for Entries {
    fn default() -> Self {
        Self(std::array::from_fn(|_| HashMap::new()))
    }
}

impl Entries {
    fn table_of(&mut self, id: ConnectionKey) -> &mut HashMap<ConnectionKey, Entry> {
        &mut self.0[id.handle as usize % ENDPOINTS]
    }

    fn get_mut(&mut self, id: ConnectionKey) -> Option<&mut Entry> {
        self.table_of(id).get_mut(&id)
    }

    fn iter(&self) -> impl Iterator<Item = (&ConnectionKey, &Entry)> {
        self.0.iter().flatten()
    }
}

/// The QUIC connections of a shard.
#[derive(Default)]
pub(crate) struct Connections {
    /// The index of this shard.
    pub(super) me: usize,
    pub(super) ports: Vec<Port>,
    entries: Entries,
    timers: Timers,
    /// The connections that may have input.
    pub(crate) ready: VecDeque<ConnectionKey>,
    /// The connections that may have packets to send.
    dirty: VecDeque<ConnectionKey>,
    /// The connections that had packets to send when an earlier turn ran out of time. They send first in the next turn.
    postponed: VecDeque<ConnectionKey>,
    /// The connections whose output is not urgent, in the order in which they will send. If one sends earlier, its id
    /// stays here and is skipped later.
    queue: VecDeque<ConnectionKey>,
    /// When the previous turn finished sending, if it left connections in `queue`.
    queue_left_at: Option<Instant>,
    /// For each shard, the messages that are posted to it at the end of the turn.
    messages: Vec<Vec<ShardMessage>>,
    /// The time of this turn.
    pub(super) now: MonoTime,
    /// Whether the shard has little time to spare in this turn.
    pub(super) is_shard_saturated: bool,
    receive_buffer: Vec<u8>,
    send_buffer: Vec<u8>,
}

/// Calls into the QUIC library. `None` if it panics.
fn catch_panic<R>(call: impl FnOnce() -> R) -> Option<R> {
    drover_common::process::threads::catch(call).ok()
}

impl Connections {
    pub(crate) fn new(me: usize, shards: usize) -> Self {
        let messages = (0..shards).map(|_| Vec::new()).collect();
        Self {
            me,
            messages,
            ..Self::default()
        }
    }

    /// Whether work is left for the next turn.
    pub(crate) fn has_pending_work(&self) -> bool {
        let lists = [&self.ready, &self.dirty, &self.postponed, &self.queue];
        lists.iter().any(|list| !list.is_empty()) || self.ports.iter().any(Port::is_busy)
    }

    /// Whether a peer has yet to receive its last messages or its close code.
    pub(crate) fn is_closing(&self) -> bool {
        self.entries
            .iter()
            .any(|(_, entry)| entry.connection.is_closing())
    }

    /// Works on a connection, which then sends at the end of the turn. A panic ends that connection and nothing else.
    pub(crate) fn with<R>(
        &mut self,
        id: ConnectionKey,
        work: impl FnOnce(&mut QuicConnection) -> R,
    ) -> Option<R> {
        self.with_input(id, false, work)
    }

    /// Like [`Self::with`], for handling input. If `may_wait` is set and the connection is in a voice or video call, it
    /// does not send at the end of the turn. Its acknowledgement then leaves with its next datagram, or after
    /// [`ANSWER_MS`].
    pub(super) fn with_input<R>(
        &mut self,
        id: ConnectionKey,
        may_wait: bool,
        work: impl FnOnce(&mut QuicConnection) -> R,
    ) -> Option<R> {
        let entry = self
            .entries
            .get_mut(id)
            .filter(|entry| !entry.connection.broken)?;
        if may_wait && entry.is_in_call && !entry.dirty {
            self.timers
                .bring_forward(id, &mut entry.timer, self.now + ANSWER_MS);
        } else if !mem::replace(&mut entry.dirty, true) {
            self.dirty.push_back(id);
        }

        let result = catch_panic(|| work(&mut entry.connection));
        if result.is_none() {
            self.panicked(id);
        }
        result
    }

    /// Begins to load a connection into the CPU cache, unless it has been worked on since it last sent. With hundreds
    /// of connections in calls, each has left the cache before its next packet.
    pub(super) fn prefetch(&mut self, id: ConnectionKey) {
        if let Some(entry) = self.entries.get_mut(id).filter(|entry| !entry.dirty) {
            entry.connection.prefetch();
        }
    }

    /// Returns a connection for access to its fields. Unlike `with`, this does not schedule the connection to send, and
    /// it also returns a connection that a panic has broken.
    pub(super) fn get(&mut self, id: ConnectionKey) -> Option<&mut QuicConnection> {
        self.entries.get_mut(id).map(|entry| &mut *entry.connection)
    }

    /// Marks a connection as broken after a panic, so that it is not used again. Its peer gets a stateless reset at its
    /// next packet.
    #[cold]
    fn panicked(&mut self, id: ConnectionKey) {
        if let Some(connection) = self.get(id) {
            connection.broken = true;
        }
        self.ports[usize::from(id.port)].stats()[Count::Panics].add(1);
        self.ready.push_back(id);
    }

    /// Works on a port. A panic is counted, and gives `None`.
    fn with_port<R>(&mut self, port: usize, work: impl FnOnce(&mut Port) -> Option<R>) -> Option<R> {
        let port = &mut self.ports[port];
        catch_panic(|| work(port)).unwrap_or_else(|| {
            port.stats()[Count::Panics].add(1);
            None
        })
    }

    pub(crate) fn insert(&mut self, id: ConnectionKey, connection: Box<QuicConnection>) {
        self.ports[usize::from(id.port)].stats().connections.add(1);
        self.entries.table_of(id).insert(
            id,
            Entry {
                connection,
                timer: Timer::default(),
                dirty: false,
                is_queued: false,
                is_stalled: false,
                is_bulk: false,
                is_in_call: false,
            },
        );
        self.ready.push_back(id);
    }

    /// Takes a connection off this shard.
    pub(crate) fn release(&mut self, id: ConnectionKey) -> Option<Box<QuicConnection>> {
        let entry = self.entries.table_of(id).remove(&id)?;
        self.ports[usize::from(id.port)].stats().connections.sub(1);
        self.timers.remove(id, &entry.timer);
        Some(entry.connection)
    }

    /// Reports that a connection has moved to `shard`, after [`Self::release`] has taken it off this one. The report
    /// goes to both shards that may route `connection`'s packets: the one that accepted it, and that of its stand-in,
    /// if any.
    pub(crate) fn moved(&mut self, id: ConnectionKey, connection: &QuicConnection, shard: usize) {
        for id in connection.stand_in.into_iter().chain([id]) {
            self.send_to_shard(id.home.into(), ShardMessage::Moved(id, shard as u16));
        }
    }

    /// Makes this shard's endpoint issue a connection's ids from now on, so that the kernel delivers its packets here.
    /// Called once the connection is authenticated. Until then it has only its first id, from the accepting shard.
    ///
    /// Does nothing if the kernel cannot steer by id, or if the connection has had more than `WITHHELD_MAX` endpoint
    /// events. The accepting shard then issues all ids.
    pub(super) fn settle(&mut self, id: ConnectionKey) {
        let Some(events) = self.get(id).and_then(|connection| connection.withheld.take()) else {
            return;
        };

        let port = usize::from(id.port);
        if usize::from(id.home) != self.me
            && let Some(handle) = self.with_port(port, Port::stand_in)
        {
            self.ports[port].add_route(handle, id);
            let stand_in = self.id(port, handle);
            self.with(id, |connection| connection.stand_in = Some(stand_in));
        }

        for event in events {
            self.tell_endpoint(id, event);
        }
    }

    /// Passes a connection's event to the endpoint that issues its ids, or withholds it while that endpoint is not
    /// chosen yet.
    fn tell_endpoint(&mut self, id: ConnectionKey, event: EndpointEvent) {
        let Some(connection) = self.get(id) else { return };
        if let Some(events) = &mut connection.withheld
            && events.len() < WITHHELD_MAX
        {
            events.push(event);
            return;
        }

        let to = connection.stand_in.unwrap_or(id);
        for event in connection.withheld.take().into_iter().flatten().chain([event]) {
            self.send_to_shard(to.home.into(), ShardMessage::ForEndpoint(to, event));
        }
    }

    /// Drops a connection and its connection ids.
    pub(super) fn forget(&mut self, id: ConnectionKey) {
        if let Some(mut connection) = self.release(id) {
            self.ports[usize::from(id.port)]
                .failed_handshakes
                .extend(connection.handshake_failure);
            let stats = self.ports[usize::from(id.port)].stats();
            let stand_in = connection.stand_in;
            catch_panic(move || stats.sample_last(&mut connection));

            for id in stand_in.into_iter().chain([id]) {
                self.send_to_shard(
                    id.home.into(),
                    ShardMessage::ForEndpoint(id, EndpointEvent::drained()),
                );
            }
        }
    }

    fn id(&self, port: usize, handle: ConnectionHandle) -> ConnectionKey {
        ConnectionKey {
            port: port as u16,
            home: self.me as u16,
            handle: handle.0 as u32,
        }
    }

    /// Fills a port's `received` with one batch. `false` if nothing was waiting.
    pub(super) fn receive(&mut self, port: usize) -> bool {
        let port = &mut self.ports[port];
        let was_readable = port.readable;
        port.readable = was_readable && port.udp.receive(&mut self.receive_buffer, &mut port.received);
        was_readable
    }

    /// Routes a packet that a port has received, unless it is an [opening](super::openings). Those wait for
    /// [`Self::accept`].
    pub(super) fn route_or_put_off(&mut self, now: Instant, port: usize, packet: Packet) {
        if is_opening(&packet.data) {
            self.ports[port].put_off(packet);
        } else {
            self.route(now, port, packet);
        }
    }

    /// Passes a packet to its connection, here or on another shard.
    fn route(&mut self, now: Instant, port: usize, packet: Packet) {
        let home = self.ports[port].home_of(&packet);
        let is_small = packet.data.len() < LARGE_BYTES;
        let (shard, message) = if home != self.me {
            (home, ShardMessage::Packet(port as u16, packet))
        } else if let Some((handle, event)) = self.with_port(port, |port| port.handle(now, packet)) {
            let Some(&Route {
                connection: id,
                owner,
            }) = self.ports[port].routes.get(handle.0)
            else {
                return;
            };
            (owner.into(), ShardMessage::ForConnection(id, event, is_small))
        } else {
            return;
        };

        if shard != self.me {
            let port = &self.ports[port];
            if port.profile.forwarded[shard].load(Relaxed) >= FORWARDED_MAX {
                port.stats()[Count::PacketsDropped].add(1);
                return;
            }
            port.stats()[Count::PacketsForwarded].add(1);
        }
        self.send_to_shard(shard, message);
    }

    /// How many messages for other shards wait for the end of the turn.
    pub(super) fn forwarding(&self) -> usize {
        self.messages.iter().map(Vec::len).sum()
    }

    fn send_to_shard(&mut self, shard: usize, message: ShardMessage) {
        if shard == self.me {
            self.apply(message);
            return;
        }
        self.ports[message.port()].profile.forwarded[shard].fetch_add(1, Relaxed);
        self.messages[shard].push(message);
    }

    /// Applies a message that another shard has posted.
    pub(super) fn posted(&mut self, message: ShardMessage) {
        self.ports[message.port()].profile.forwarded[self.me].fetch_sub(1, Relaxed);
        self.apply(message);
    }

    fn apply(&mut self, message: ShardMessage) {
        let port = message.port();
        match message {
            ShardMessage::Packet(_, packet) => self.route(Instant::now(), port, packet),
            ShardMessage::ForConnection(id, event, may_wait) => {
                self.prefetch(id);
                self.with_input(id, may_wait, |connection| connection.handle(event));
                if self.ready.back() != Some(&id) {
                    self.ready.push_back(id);
                }
            }
            ShardMessage::ForEndpoint(id, event) => {
                let handle = ConnectionHandle(id.handle as usize);
                if let Some(event) = self.with_port(port, |port| port.endpoints.handle_event(handle, event)) {
                    let Route {
                        connection: id,
                        owner,
                    } = self.ports[port].routes[handle.0];
                    self.send_to_shard(owner.into(), ShardMessage::ForConnection(id, event, false));
                }
            }
            ShardMessage::Moved(id, owner) => self.ports[port].routes[id.handle as usize].owner = owner,
        }
    }

    /// Routes a port's [openings](super::openings), and then starts its waiting handshakes. Each of the two steps gets
    /// [`ACCEPT_TIME`], and leaves the rest for the next turn.
    pub(super) fn accept(&mut self, port: usize) {
        let mut until = None;
        while let Some(opening) = self.ports[port].openings.pop_front() {
            let now = Instant::now();
            self.route(now, port, opening);
            if now > *until.get_or_insert(now + ACCEPT_TIME) {
                break;
            }
        }

        let mut until = None;
        while !self.ports[port].waiting.is_empty() {
            let now = Instant::now();
            if now > *until.get_or_insert(now + ACCEPT_TIME) {
                return;
            }

            let tls = self.ports[port]
                .profile
                .certificates
                .for_new_connection(clock::mono(now));
            if let Some((handle, connection)) = self.with_port(port, |port| port.accept(now, tls)) {
                let id = self.id(port, handle);
                self.ports[port].add_route(handle, id);
                self.insert(id, connection);
            }
        }
    }

    /// The ids of all connections.
    pub(super) fn ids(&self) -> Vec<ConnectionKey> {
        self.entries.iter().map(|(id, _)| *id).collect()
    }
}
