//! The owner's side of forwarding: the connections that other nodes have forwarded to a shard (*guests*), as a
//! [`Multiplexer`]. Each guest is a channel, whose byte stream consists of the link records that carry the client's
//! input. Its output is sent back as records too, as far as the flow-control window of the node that accepted the
//! client allows.

mod input;
mod output;

use super::pipe::Pipe;
use super::record::{self, Frames, NO_PONG, Record};
use super::state::{Command, State};
use crate::driver::PacketSender;
use crate::front_end::accept::Context;
use crate::front_end::forwarder::Client;
use crate::front_end::framing::{Failure, Framer, payload};
use crate::front_end::multiplexer::{
    ChannelId, Channels, Event, Flushed, Guests, Joining, Multiplexer, Streams, TakenMedia,
};
use crate::limits::connections::Permit;
use bytes::Bytes;
use drover_engine::core::outbox::{Capacity, Outbound, Outbox};
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{CloseHow, CloseReason, ConnId, Protocol};
use drover_media::time::MonoTime;
use drover_media::{Drops, QueueLimit, Reason};
use drover_storage::cluster::Slot;
use drover_wire::quic::Features;
use hashbrown::HashMap;
use input::{Incoming, RecordFraming};
use output::{Amount, Outgoing};
use std::any::Any;
use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

/// What the link's thread tells a shard's [`Owning`].
pub(super) enum GuestNotice {
    Opened(Box<Opened>),
    /// Records have arrived in the inbox with this key, or its stream has ended.
    Readable(u64),
}

/// A new forwarded connection. See [`Record::Open`].
pub(super) struct Opened {
    pub(super) pipe: Pipe,
    pub(super) slot: Option<Slot>,
    pub(super) protocol: Protocol,
    pub(super) client: Client,
    pub(super) is_paused: bool,
    pub(super) window: u64,
    pub(super) session: Bytes,
}

/// One connection that another node has accepted and forwarded to this shard.
struct Guest {
    pipe: Pipe,
    /// The connection's id in the shard loop. `None` until the loop has taken the connection.
    conn: Option<ConnId>,
    client: Client,
    input: Incoming,
    output: Outgoing,
    /// The record to send when the connection closes, which tells the accepting node how to close the client. Without
    /// one, the accepting node tells the client to try again.
    last: Option<Record<'static>>,
    /// Whether the guest is listed in [`Owning::dirty`].
    is_dirty: bool,
}

impl Guest {
    /// Takes the records that have arrived from the accepting node. Those with the client's input are queued for the
    /// shard loop. All others, such as window updates, take effect at once.
    fn receive(&mut self) {
        let (mut records, is_ended) = self.pipe.receive();
        let input = &mut self.input;
        input.is_lost |= is_ended;
        // If the stream has ended, have the loop try to write, so that waiting output fails. Otherwise a protocol that
        // has paused the input until its output drains might never resume it.
        input.due.writable |= is_ended;

        loop {
            // Find where the leading records of client input end. Usually the buffer holds nothing else, and is passed
            // on whole without a copy.
            let mut rest = &records[..];
            while let Some(after) = after_input(rest) {
                rest = after;
            }
            if rest.is_empty() {
                input.push(records);
                return;
            }

            // A record that is not client input comes next. Queue the input that precedes it, and then apply it.
            let input_bytes = records.len() - rest.len();
            let length = record::length(rest);
            input.push(records.split_to(input_bytes));
            // The inbox holds only whole records. A bad length would give an empty slice, which fails to decode.
            let bytes = records.split_to(length.ok().flatten().unwrap_or(0));
            match Record::decode(&bytes) {
                Ok(Record::Datagram { .. }) => input.push_datagram(bytes),
                // `Activity` reports a pong, or after this marker progress, such as part of a message. The marker is an
                // empty `StreamTook`, which older releases ignore, whereas a new kind of record would end the stream.
                Ok(record) if record == NO_PONG => input.expects_progress = true,
                Ok(Record::Activity) if mem::take(&mut input.expects_progress) => input.due.progress = true,
                Ok(Record::Activity) => input.due.activity = true,
                // The client's input has ended, but unlike with `is_lost`, output can still reach it.
                Ok(Record::Left) => input.due.left = true,
                Ok(Record::Window { limit }) => {
                    self.output.limit = limit;
                    input.due.writable = true;
                }
                Ok(Record::Written { bytes }) => {
                    self.output.written = bytes;
                    input.due.written = true;
                }
                // Each extra stream to the client, such as a group's, has a window of its own.
                Ok(Record::StreamTook { stream, bytes }) => {
                    self.output.took(stream, bytes);
                    input.due.writable = true;
                }
                _ => {
                    input.is_lost = true;
                    return;
                }
            }
        }
    }
}

/// If the first of `records` is client input that counts against the flow-control window, returns the bytes after it.
/// Otherwise returns `None`.
fn after_input(mut records: &[u8]) -> Option<&[u8]> {
    match Record::take(&mut records) {
        Ok(Record::Message { .. } | Record::Ping { .. } | Record::Text | Record::Failed { .. }) => {
            Some(records)
        }
        _ => None,
    }
}

impl From<ChannelId> for u64 {
    fn from(ChannelId([high, low]): ChannelId) -> Self {
        u64::from(high) << 32 | u64::from(low)
    }
}

/// One shard's [`Multiplexer`] for the connections that other nodes have forwarded to it. A channel's id is the key of
/// that connection's inbox.
pub(super) struct Owning {
    state: Arc<State>,
    /// Tells which frames are video.
    queue_limit: QueueLimit,
    guests: HashMap<u64, Box<Guest>>,
    opened: VecDeque<Box<Opened>>,
    /// The keys of the forwarded connections that may have an event for the shard loop.
    ready: VecDeque<u64>,
    /// The keys of the forwarded connections that may have records to send.
    dirty: Vec<u64>,
    commands: Vec<Command>,
    /// How many batches of `GuestNotice`s have arrived since the last [`Multiplexer::take_work`], as a measure of the
    /// shard's load. The clients' messages are not included, because the shard loop counts those itself.
    work: u64,
}

impl Owning {
    pub(super) fn new(state: Arc<State>, queue_limit: QueueLimit) -> Self {
        Self {
            state,
            queue_limit,
            guests: HashMap::new(),
            opened: VecDeque::new(),
            ready: VecDeque::new(),
            dirty: Vec::new(),
            commands: Vec::new(),
            work: 0,
        }
    }

    /// Runs `work` on the forwarded connection with this key, and marks it as having records to send. `None` if there
    /// is no such connection.
    fn with<R>(&mut self, key: impl Into<u64>, work: impl FnOnce(&mut Guest) -> R) -> Option<R> {
        let key = key.into();
        let guest = self.guests.get_mut(&key)?;
        if !mem::replace(&mut guest.is_dirty, true) {
            self.dirty.push(key);
        }
        Some(work(guest))
    }

    fn put(&mut self, channel: ChannelId, record: Record<'_>) {
        self.with(channel, |guest| guest.pipe.put(record));
    }

    /// Sends a record that holds `message` and may be lost. Returns `Some(true)` if it was dropped, and `None` if the channel is unknown.
    fn put_unreliable(
        &mut self,
        channel: ChannelId,
        record: Record<'_>,
        message: &[u8],
        now: MonoTime,
    ) -> Option<bool> {
        let is_video = self.queue_limit.video_in(payload(message)).is_some();
        let mut commands = mem::take(&mut self.commands);
        let is_sent = self.with(channel, |guest| {
            guest
                .pipe
                .put_unreliable(record, message.len(), is_video, now, &mut commands)
        });
        self.commands = commands;
        is_sent.map(|is_sent| !is_sent)
    }

    /// Starts tracking a newly forwarded connection. Returns the event that offers it to the shard loop, which may
    /// decline it.
    fn join(&mut self, opened: Opened) -> Event {
        let key = opened.pipe.inbox.key;
        let client = opened.client;
        let mut guest = Guest {
            pipe: opened.pipe,
            conn: None,
            client,
            input: Incoming::default(),
            output: Outgoing::new(opened.window),
            last: None,
            is_dirty: false,
        };
        guest.receive();
        self.guests.insert(key, Box::new(guest));

        let joining = Joining {
            slot: opened.slot,
            protocol: opened.protocol,
            session: opened.session,
            is_paused: opened.is_paused,
            framer: Framer::peeking(
                Box::new(RecordFraming::new(client.has_variable_limit)),
                input::peek,
            ),
            carrier: client.carrier(),
        };
        Event::Joined(ChannelId([(key >> 32) as u32, key as u32]), joining)
    }
}

impl Multiplexer for Owning {
    fn posted(&mut self, message: Box<dyn Any + Send>) {
        self.work += 1;
        let notices = message.downcast::<Vec<GuestNotice>>().map(|notices| *notices);
        for notice in notices.into_iter().flatten() {
            match notice {
                GuestNotice::Opened(opened) => self.opened.push_back(opened),
                GuestNotice::Readable(key) => {
                    self.with(key, Guest::receive);
                    self.ready.push_back(key);
                }
            }
        }
    }

    fn next_event(&mut self, _: &Context<'_>) -> Option<Event> {
        // Return one event at a time, since handling it may pause the connection or move it to another shard.
        while let Some(&key) = self.ready.front() {
            let event = self.with(key, |guest| Some(Event::Input(guest.conn?, guest.input.next()?)));
            if let Some(event) = event.flatten() {
                return Some(event);
            }
            self.ready.pop_front();
        }
        let opened = self.opened.pop_front()?;
        Some(self.join(*opened))
    }

    fn transmit(&mut self, _: &Context<'_>, _: Option<&mut dyn PacketSender>) {
        for key in self.dirty.drain(..) {
            if let Some(guest) = self.guests.get_mut(&key) {
                guest.is_dirty = false;
                if let Some(limit) = guest.input.move_window() {
                    guest.pipe.put(Record::Window { limit });
                }
                guest.pipe.transmit(&mut self.commands);
            }
        }
        self.state.submit(&mut self.commands);
    }

    fn take_work(&mut self) -> u64 {
        mem::take(&mut self.work)
    }

    fn has_pending_work(&self) -> bool {
        !self.ready.is_empty()
    }

    fn shut_down(&mut self, context: &Context<'_>) {
        // The shard need not wait for its last records, because the link's thread outlives it and delivers them.
        self.transmit(context, None);
    }

    fn guests(&mut self) -> Option<&mut dyn Guests> {
        Some(self)
    }
}

impl Channels for Owning {
    fn attach(&mut self, channel: ChannelId, conn: ConnId) {
        self.with(channel, |guest| guest.conn = Some(conn));
        self.put(channel, Record::Accepted);
        self.ready.push_back(channel.into());
    }

    fn authenticated(&mut self, channel: ChannelId) {
        self.put(channel, Record::Authenticated);
    }

    fn release(&mut self, channel: ChannelId, shard: usize) -> Option<Box<dyn Any + Send>> {
        let mut guest = self.guests.remove(&u64::from(channel))?;
        guest.pipe.move_to(shard);
        guest.is_dirty = false;
        Some(guest)
    }

    fn adopt(&mut self, channel: ChannelId, state: Box<dyn Any + Send>, conn: ConnId) {
        if let Ok(mut guest) = state.downcast::<Guest>() {
            guest.conn = Some(conn);
            self.guests.insert(channel.into(), guest);
            self.with(channel, Guest::receive);
            self.ready.push_back(channel.into());
        }
    }

    fn set_paused(&mut self, channel: ChannelId, paused: bool) {
        let has_input = self.with(channel, |guest| guest.input.set_paused(paused));
        if has_input == Some(true) {
            self.ready.push_back(channel.into());
        }
    }

    fn flush(
        &mut self,
        channel: ChannelId,
        outbox: &mut Outbox,
        _: &mut Framer,
        _: MonoTime,
        _: bool,
    ) -> Option<Flushed> {
        self.with(channel, |guest| {
            // As with a socket, writing fails once the peer is gone.
            if guest.input.is_lost && guest.output.has_backlog(outbox) {
                return None;
            }

            // A closing connection sends all its output regardless of the flow-control windows. The accepting node then
            // does the waiting for the client to read it.
            let amount = if guest.last.is_some() {
                Amount::Everything
            } else {
                Amount::WithinWindow
            };
            Some(guest.output.flush(outbox, amount, &mut guest.pipe))
        })?
    }

    fn ping(&mut self, channel: ChannelId, report: bool) {
        if report {
            self.put(channel, Record::SendPing);
            return;
        }

        // A mere liveness probe is answered here at once: the accepting node detects a dead client, and the link
        // detects a dead accepting node.
        self.with(channel, |guest| guest.input.due.alive = true);
        self.ready.push_back(channel.into());
    }

    fn closing(&mut self, channel: ChannelId, how: CloseHow, reason: CloseReason, code: Option<u16>) {
        // When the shard exits without draining, send no close record. The accepting node then tells the client to try
        // again, whereas the record would have it evict the client.
        let is_exit = (how, reason) == (CloseHow::Evict, CloseReason::Shutdown);
        self.with(channel, |guest| {
            guest.last = (!is_exit).then_some(Record::Close { how, reason, code });
            if how == CloseHow::Evict {
                guest.output.clear();
            }
        });
    }

    fn close(&mut self, channel: ChannelId, _: Option<Permit>) {
        let Some(mut guest) = self.guests.remove(&u64::from(channel)) else {
            return;
        };

        if let Some(last) = guest.last {
            guest.pipe.put(last);
        } else if guest.conn.is_none() {
            // The shard loop has declined the connection, so the node that forwarded it may try elsewhere.
            let version = self.state.version();
            guest.pipe.put(Record::Declined { id: 0, version });
        }
        guest.pipe.finish(&mut self.commands);
    }
}

impl Streams for Owning {
    fn open_stream(&mut self, channel: ChannelId, stream: StreamNumber, name: [u8; 32], first: Outbound) {
        self.with(channel, |guest| {
            if guest.client.features.contains(Features::GROUP_STREAMS) {
                guest.output.open(stream, name, first);
            }
        });
    }

    fn capacity_on(&mut self, channel: ChannelId, stream: StreamNumber) -> Option<Capacity> {
        self.with(channel, |guest| guest.output.capacity(stream, &mut guest.pipe))?
    }

    fn send_on(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        class: TrafficClass,
        out: Outbound,
        outbox: &mut Outbox,
    ) -> bool {
        self.with(channel, |guest| {
            guest.output.send(stream, class, out, outbox, &mut guest.pipe)
        }) == Some(true)
    }

    fn restart_stream(
        &mut self,
        channel: ChannelId,
        stream: StreamNumber,
        first: Outbound,
        _: &mut Outbox,
    ) -> bool {
        self.with(channel, |guest| {
            guest.output.restart(stream, &first, &mut guest.pipe)
        }) == Some(true)
    }

    fn datagram(&mut self, channel: ChannelId, message: &Bytes, now: MonoTime) -> bool {
        let guest = self.guests.get(&u64::from(channel));
        if !guest.is_some_and(|guest| guest.client.features.is_datagram(payload(message))) {
            return false;
        }

        let frames = Frames(message);
        self.put_unreliable(channel, Record::SendDatagram { frames }, message, now);
        true
    }

    fn media(&mut self, channel: ChannelId, message: &Bytes, now: MonoTime) -> Option<TakenMedia> {
        let frames = Frames(message);
        let is_dropped = self.put_unreliable(channel, Record::Media { frames }, message, now)?;
        Some(TakenMedia::Sent {
            shed: Drops::of(Reason::NodeLink, is_dropped.into()),
        })
    }
}

impl Guests for Owning {
    fn set_message_limit(&mut self, channel: ChannelId, bytes_max: usize) {
        let bytes = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        self.put(channel, Record::MessageLimit { bytes });
    }

    fn watch_written(&mut self, channel: ChannelId) {
        self.with(channel, |guest| guest.output.awaited = None);
    }

    fn is_written(&mut self, channel: ChannelId) -> bool {
        self.with(channel, |guest| guest.output.is_written(&mut guest.pipe)) == Some(true)
    }

    fn fail(&mut self, channel: ChannelId, failure: Failure) -> bool {
        self.with(channel, |guest| {
            let is_socket = !guest.client.is_channel;
            guest.last = is_socket.then_some(Record::Failed { failure });
            is_socket
        }) == Some(true)
    }
}
