//! The end of a shard's turn, in which its connections send their packets. Connections with urgent output go first, and
//! the time for the others is limited.

use super::{ConnectionKey, Connections, ShardMessage, catch_panic};
use crate::clock;
use crate::driver::PacketSender;
use crate::front_end::quic::batch::Offload;
use crate::front_end::quic::connection::QuicConnection;
use crate::front_end::quic::port::Port;
use crate::front_end::quic::stats::Count;
use crate::front_end::quic::udp::LARGE_BYTES;
use drover_wire::quic::CloseCode;
use std::mem;
use std::time::{Duration, Instant};

/// The most UDP sends, each of one or more packets, that one connection makes in one turn.
const SENDS_MAX: usize = 8;
/// The least time per turn that is spent on sending for the connections in `Connections::queue`, whose output [may
/// wait](crate::front_end::quic::output::Output::may_wait). The time is short so that a large fan-out is spread over many turns. That
/// has two benefits. Acknowledgements arrive while their connection is still in the CPU cache. And a connection that is
/// still waiting can send newly committed messages together with its earlier ones.
const QUEUE_TIME_MIN: Duration = Duration::from_micros(100);
/// The most time per turn that is spent on sending for the connections in `Connections::queue`, whose output is not
/// urgent.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(2);
/// Time per turn for sending, after which connections with [little
/// output](crate::front_end::quic::output::Output::is_small) are postponed.
const SEND_TIME: Duration = Duration::from_micros(1500);
/// The least time until the timer of a connection whose port is blocked. Some timers stay due until a packet leaves,
/// and would keep the shard from sleeping.
const STALLED_TIMER_MS: u64 = 10;

/// What one connection has sent in a turn.
#[derive(Default)]
struct Sent {
    /// The UDP sends, each of one or more packets.
    sends: usize,
    bytes: usize,
}

/// Builds a connection's packets in `buffer`, and moves them to the port's batch of sends. Without a `sender`, a batch
/// would save no system call, so each send leaves as soon as it is complete. It stops when the port is blocked.
fn send_packets(
    connection: &mut QuicConnection,
    port: &mut Port,
    now: Instant,
    buffer: &mut Vec<u8>,
    mut sender: Option<&mut (dyn PacketSender + '_)>,
) -> Sent {
    let has_offload = connection.config.tuning.offload;
    let offload = Offload {
        segments_max: if has_offload { port.udp.segments_max() } else { 1 },
        packet_bytes_max: connection.quic.current_mtu().into(),
    };

    let mut sent = Sent::default();
    while sent.sends < SENDS_MAX
        && !port.is_blocked()
        && let Some(transmit) = connection.transmit(now, offload.segments_max, buffer)
    {
        sent.bytes += transmit.size;
        if sent.sends > 0 && port.batch.join(&transmit, buffer, offload) {
            continue;
        }

        if sender.is_none() || port.batch.is_full() {
            port.send_batch(sender.as_deref_mut());
        }
        port.batch.push(transmit, buffer);
        sent.sends += 1;
    }

    if sender.is_none() {
        port.send_batch(None);
    }
    sent
}

impl Connections {
    /// Ends the turn: sends packets, sets timers, and passes the messages for each other shard to `post`.
    pub(crate) fn transmit(
        &mut self,
        mut sender: Option<&mut (dyn PacketSender + '_)>,
        mut post: impl FnMut(usize, Vec<ShardMessage>),
    ) {
        for port in 0..self.ports.len() {
            self.transmit_stalled(port, sender.as_deref_mut());
        }
        if !self.dirty.is_empty() || !self.postponed.is_empty() {
            self.transmit_dirty(sender.as_deref_mut());
        }
        if !self.queue.is_empty() {
            self.transmit_queued(sender.as_deref_mut());
        }
        for port in &mut self.ports {
            port.send_batch(sender.as_deref_mut());
        }
        self.queue_left_at = self.queue.front().map(|_| Instant::now());
        self.relist_timers();

        for (shard, messages) in self.messages.iter_mut().enumerate() {
            if !messages.is_empty() {
                post(shard, mem::take(messages));
            }
        }
    }

    /// Sends what has waited for room in a port's socket: first the packets that it refused, and then those of the stalled
    /// connections, until the socket is full again or [`SEND_TIME`] has passed.
    fn transmit_stalled(&mut self, port: usize, mut sender: Option<&mut (dyn PacketSender + '_)>) {
        self.ports[port].resume();

        let mut until = None;
        while !self.ports[port].is_blocked()
            && let Some(id) = self.ports[port].stalled.pop()
        {
            let now = Instant::now();
            if let Some(entry) = self.entries.get_mut(id) {
                entry.is_stalled = false;
                // Mark the connection as dirty, so that `with` does not add it to the `dirty` list while it sends.
                entry.dirty = true;
                self.transmit_or_fail(id, now, sender.as_deref_mut());
            }
            if now > *until.get_or_insert(now + SEND_TIME) {
                return;
            }
        }
    }

    /// Sends the packets of the connections in `postponed`, and then of those in `dirty`, skipping any that has sent
    /// since it was listed. A connection whose output is not urgent is moved to `queue`, which `transmit_queued` serves
    /// right afterwards.
    ///
    /// Once [`SEND_TIME`] has passed, a connection with little output is postponed to the next turn. One with much output
    /// still sends, because its queues could overflow if it waited.
    fn transmit_dirty(&mut self, mut sender: Option<&mut (dyn PacketSender + '_)>) {
        let mut now = Instant::now();
        let until = now + SEND_TIME;
        while now < until
            && let Some(id) = self.postponed.pop_front()
        {
            if self.entries.get_mut(id).is_some_and(|entry| entry.dirty) {
                self.transmit_or_fail(id, now, sender.as_deref_mut());
                now = Instant::now();
            }
        }

        for _ in 0..self.dirty.len() {
            let Some(id) = self.dirty.pop_front() else { break };
            let Some(entry) = self.entries.get_mut(id).filter(|entry| entry.dirty) else {
                continue;
            };

            if !entry.connection.quic.is_closed() && entry.connection.output.may_wait() {
                entry.dirty = false;
                if !mem::replace(&mut entry.is_queued, true) {
                    self.queue.push_back(id);
                }
            } else if entry.connection.output.is_small() && now >= until {
                entry.connection.output.note_overload();
                self.postponed.push_back(id);
            } else {
                self.transmit_or_fail(id, now, sender.as_deref_mut());
                now = Instant::now();
            }
        }
    }

    /// Lets the connections in `queue` send. They get as much time as the shard has spent on other work since the
    /// previous call, which comes to about half of a busy shard's time. That time is kept between [`QUEUE_TIME_MIN`]
    /// and [`QUEUE_TIME_MAX`].
    fn transmit_queued(&mut self, mut sender: Option<&mut (dyn PacketSender + '_)>) {
        let mut now = Instant::now();
        let until = now + (now - self.queue_left_at.unwrap_or(now)).clamp(QUEUE_TIME_MIN, QUEUE_TIME_MAX);
        while now < until
            && let Some(id) = self.queue.pop_front()
        {
            if let Some(entry) = self.entries.get_mut(id).filter(|entry| entry.is_queued) {
                // Mark the connection as dirty, so that `with` does not add it to the `dirty` list while it sends.
                entry.dirty = true;
                self.transmit_or_fail(id, now, sender.as_deref_mut());
                now = Instant::now();
            }
        }
    }

    /// Lets one connection send, and marks it as broken if the library panics.
    fn transmit_or_fail(
        &mut self,
        id: ConnectionKey,
        now: Instant,
        sender: Option<&mut (dyn PacketSender + '_)>,
    ) {
        if catch_panic(|| self.transmit_one(id, now, sender)).is_none() {
            self.send_buffer.clear();
            self.panicked(id);
        }
    }

    /// Sends one connection's packets. Then forgets the connection if it has finished, and otherwise sets its timer.
    fn transmit_one(
        &mut self,
        id: ConnectionKey,
        now: Instant,
        sender: Option<&mut (dyn PacketSender + '_)>,
    ) {
        while let Some(event) = self
            .with(id, |connection| connection.quic.poll_endpoint_events())
            .flatten()
        {
            // Do not pass on the `drained` event, which would free the connection's handle for reuse. The handle is
            // part of the `ConnectionKey`, so it must stay taken until `forget` frees it.
            if !event.is_drained() {
                self.tell_endpoint(id, event);
            }
        }

        // A connection that has panicked is on the `ready` list, and is forgotten when that list is next polled.
        let Some(entry) = self.entries.get_mut(id).filter(|entry| !entry.connection.broken) else {
            return;
        };
        let connection = &mut entry.connection;
        let port = &mut self.ports[usize::from(id.port)];
        connection.advance(now);
        if self.is_shard_saturated {
            connection.note_saturation(now);
        }

        let sent = send_packets(connection, port, now, &mut self.send_buffer, sender);
        if connection.copies_sent > 0 {
            port.stats()[Count::PacketsRepeated].add(mem::take(&mut connection.copies_sent));
        }

        // Sending may have made room for streams that were held back. Poll the connection, so that it reports them
        // writable.
        if connection.has_made_room() {
            self.ready.push_back(id);
        }

        // A small send with a datagram suggests a call, in which the connection need not send as soon as a packet
        // arrives: its ACK can leave with the next datagram. But held-back output must leave as soon as the peer's ACK
        // comes.
        let output_awaits_ack = connection
            .output
            .scheduler
            .as_ref()
            .is_some_and(|scheduler| scheduler.is_shut() || scheduler.elastic.is_holding());
        entry.is_in_call = mem::take(&mut connection.output.has_datagram)
            && (1..LARGE_BYTES).contains(&sent.bytes)
            && !output_awaits_ack;

        // The connection has sent, so it no longer waits among those with output that is not urgent. `new_bytes` decides
        // whether its next output may wait there.
        entry.is_queued = false;
        connection.output.new_bytes = 0;
        if sent.bytes > 0 {
            entry.is_bulk = sent.bytes >= LARGE_BYTES;
        }

        // A connection that was stopped may have more packets. It goes on when the socket has room, or in the next turn.
        let is_blocked = port.is_blocked();
        if is_blocked {
            connection.output.note_overload();
            if !mem::replace(&mut entry.is_stalled, true) {
                port.stalled.push(id, entry.is_bulk);
            }
        }
        entry.dirty = !is_blocked && sent.sends == SENDS_MAX;
        if entry.dirty {
            self.dirty.push_back(id);
        }

        if connection.is_finished(now) {
            self.forget(id);
            return;
        }
        port.stats().sample(connection, now);
        // `mono` rounds down, so add one to keep the timer from firing early.
        let timeout_at = connection.timeout().map(|at| clock::mono(at) + 1);
        let scheduler = connection.output.scheduler.as_ref();
        let scheduler_due_at = scheduler.and_then(|scheduler| scheduler.due_at());
        let mut timer_at = timeout_at.into_iter().chain(scheduler_due_at).min();
        if is_blocked {
            timer_at = timer_at.map(|at| at.max(clock::mono(now) + STALLED_TIMER_MS));
        }
        self.timers.set(id, &mut entry.timer, timer_at);
    }

    /// Closes every connection at once, with the code that tells its peer to reconnect. Called when the shard exits.
    pub(crate) fn close_all(&mut self) {
        for id in self.ids() {
            self.with(id, |connection| {
                connection.close_now(Instant::now(), CloseCode::Draining.code())
            });
            // No turn follows, so the connection must not be postponed.
            self.ports[usize::from(id.port)].resume();
            self.transmit_or_fail(id, Instant::now(), None);
        }
    }
}
