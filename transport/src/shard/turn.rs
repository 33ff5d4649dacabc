//! A shard's event loop (docs/internals/architecture.md). One iteration is a *turn*: wait, read input, pass it to the engine,
//! write the queued output. The engine sees one time throughout a turn. Unless it is long, a turn submits the engine's
//! batch to the store once and flushes each connection once.
//!
//! In order, a turn checks the node's lease, reads the mailbox, serves input left over from the last turn, handles new
//! input from sockets and multiplexers, accepts connections, serves handshakes ([`super::logins`]) and other expensive
//! connections ([`super::schedule`]), fires timers, releases held media that is due, and flushes. Last, it reports whether the
//! shard has applied the cluster's latest view, and whether it has drained for a shutdown. Under load, a *batching
//! delay* before the next turn lets more input collect.
//!
//! The mailbox, the timers and a multiplexer's packets each get a bounded part of a turn, and the rest waits for the next.
//! So a turn stays short when thousands of connections do the same thing at once.

use super::deferred::{ConnEvent, Task};
use crate::clock::{self, AwakeClock, Batching, TurnCpu};
use crate::driver::{Driver, Ready};
use crate::front_end::accept::Listener;
use crate::front_end::bound::FrontEnds;
use crate::front_end::forwarder::{ClientEvent, Forwarder};
use crate::front_end::listen::SpareDescriptor;
use crate::front_end::multiplexer::UdpSockets;
use crate::metrics::{LONG_TURN_SCALE, TURN_SCALE};
use crate::shard::Shard;
use crate::shard::cluster::ClusterState;
use crate::shard::connection::{Node, Phase};
use crate::shard::io::ShardIo;
use crate::shard::mailbox::{Mailbox, ShardEvent};
use crate::shard::pressure::{Pressure, Work};
use crate::shard::schedule::{Class, InputUsage, Schedule};
use crate::shard::stop::Stop;
use crate::shard::timers::Deadline;
use drover_common::process::resources::cpu_quota;
use drover_engine::core::effects::ConnectionEffects as _;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::core::store::Answer;
use drover_engine::{Cause, Event};
use drover_media::time::MonoTime;
use std::io;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A long turn flushes after this many messages, so that the disk and the clients work while it handles the rest.
const FLUSH_MESSAGES: u64 = 1024;
/// Mailbox events read at a time.
const EVENTS_MAX: usize = 8_192;
/// How long mailbox events are handled at a stretch, after which the rest wait. Their number alone is no good measure,
/// because a connection that arrives from another shard costs far more than other events.
const EVENTS_TIME: Duration = Duration::from_millis(1);
/// One turn handles at most this many of the transport's expired deadlines.
const DEADLINES_MAX: usize = 256;

/// The tokens of the descriptors that the driver watches are allotted in blocks of this size. The listeners have the
/// first block, and each multiplexer has one of the following blocks.
const TOKENS_PER_BLOCK: u32 = 1 << 10;
/// The token of descriptors that only have to cause a turn. It is the last one of the listeners' block.
const WAKE_TOKEN: u32 = TOKENS_PER_BLOCK - 1;

/// Registers the listeners and the multiplexers' sockets with the driver.
pub(crate) fn watch_front_ends(driver: &mut impl Driver, front_ends: &mut FrontEnds) -> io::Result<()> {
    if front_ends.listeners.len() > WAKE_TOKEN as usize {
        return Err(io::Error::other("too many listeners"));
    }

    for (token, listener) in (0..).zip(&front_ends.listeners) {
        if let Some(acceptor) = &listener.acceptor {
            driver.watch_readable(acceptor.as_fd().try_clone_to_owned()?, token)?;
        }
    }
    for (block, multiplexer) in (1..).zip(&mut front_ends.multiplexers) {
        let Some(udp) = multiplexer.udp() else { continue };
        for (token, descriptors) in (block * TOKENS_PER_BLOCK..).zip(udp.descriptors()?) {
            driver.watch_packets(descriptors.socket, token)?;
            driver.watch_readable(descriptors.room, WAKE_TOKEN)?;
        }
    }
    Ok(())
}

/// The state of one shard's event loop.
pub(crate) struct Turn<D: Driver> {
    pub(crate) shard: Shard,
    pub(crate) io: ShardIo<D>,
    /// What the shard knows of its cluster. `None` unless the store is shared.
    pub(crate) cluster: Option<Box<ClusterState>>,
    /// Carries connections and RPCs to other nodes. `None` unless this node has links.
    pub(crate) forwarder: Option<Box<dyn Forwarder>>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) stop: Arc<Stop>,
    pub(crate) listeners: Vec<Listener>,
    pub(crate) schedule: Schedule,
    /// The frames and bytes that the connection being served has used of its input budget in this turn.
    pub(crate) used: InputUsage,
    /// When that connection's share ends, if it is a slow one. Its full share could take many milliseconds.
    pub(crate) share_deadline: Option<Instant>,
    /// Events that were taken from the mailbox and are not handled yet, the oldest last.
    events: Vec<ShardEvent>,
    batching: Batching,
    /// Computes a second batching delay (the wait before a turn, in which input collects) from the work of the
    /// multiplexers. The longest delay applies. A multiplexer does in the shard loop what the kernel does
    /// for TCP, so waking for a single packet is expensive. Its turns may therefore be twice as long as `batching`
    /// allows.
    multiplexer_batching: Batching,
    /// The length of a turn with MEDIA at full pressure. Frames arrive one at a time, so waking for each is much of their
    /// cost. By default, these turns add less than 1 ms to a chat message's median wait, which is what limits them.
    media_turn_max: Duration,
    pressure: Pressure,
    awake: AwakeClock,
    /// The time that this turn has spent on writing MEDIA frames.
    media_writes: Duration,
    pub(crate) spare: SpareDescriptor,
    /// Accepting is suspended until this time, after an error.
    pub(crate) accept_suspended_until: MonoTime,
    /// This shard has reported to [`Stop`] that it is drained.
    drained: bool,
}

impl<D: Driver> Turn<D> {
    pub(crate) fn new(
        shard: Shard,
        io: ShardIo<D>,
        listeners: Vec<Listener>,
        stop: Arc<Stop>,
        turn_max: Duration,
    ) -> Self {
        Self {
            shard,
            mailbox: io.shared.mailboxes[io.me].clone(),
            io,
            cluster: None,
            forwarder: None,
            stop,
            listeners,
            schedule: Schedule::new(),
            used: InputUsage::default(),
            share_deadline: None,
            events: Vec::new(),
            batching: Batching::new(turn_max),
            multiplexer_batching: Batching::new(2 * turn_max),
            media_turn_max: turn_max * 9 / 4,
            pressure: Pressure::new(Instant::now()),
            awake: AwakeClock::default(),
            media_writes: Duration::ZERO,
            spare: SpareDescriptor::new(),
            accept_suspended_until: MonoTime::ZERO,
            drained: false,
        }
    }

    /// Runs until the relay stops.
    ///
    /// # Errors
    /// Only if waiting for events fails, after which the shard cannot continue.
    pub(crate) fn run(mut self) -> io::Result<()> {
        let mut ended = Instant::now();
        let mut delay = Duration::ZERO;
        let mut cpu = TurnCpu::new(ended);
        // In a cluster, the protocols must know from the start which slots this node owns.
        self.place();

        while !self.stop.is_over(clock::mono(ended)) {
            self.wait(ended, delay)?;

            let began = Instant::now();
            self.io.now = clock::now(began);
            self.turn();
            self.io.metrics.turns.add(1);
            self.io.metrics.count_buffers(self.io.sockets.driver.buffers());

            ended = Instant::now();
            TURN_SCALE.observe(&self.io.metrics.turn_us, (ended - began).as_micros() as u64);
            if let Some(used) = cpu.of_long_turn(began, ended) {
                LONG_TURN_SCALE.observe(&self.io.metrics.long_turn_cpu_us, used.as_micros() as u64);
            }
            delay = self.next_delay(began, ended);
        }

        self.shut_down();
        Ok(())
    }

    /// Returns how long input may collect after the turn that has just ended, and resets the counts of its work.
    fn next_delay(&mut self, began: Instant, ended: Instant) -> Duration {
        let for_media = self.pace_calls(began, ended);
        let requests = self.io.turn_requests();
        self.io.turn_messages = 0;
        self.io.turn_media = 0;

        let forwarded = match &mut self.forwarder {
            Some(forwarder) => forwarder.take_work(),
            None => 0,
        };
        let multiplexers = self.io.sockets.multiplexers.iter_mut();
        let multiplexer_work = multiplexers.map(|multiplexer| multiplexer.take_work()).sum();

        let for_messages = self.batching.next_delay(began, ended, requests + forwarded);
        let for_multiplexers = self
            .multiplexer_batching
            .next_delay(began, ended, multiplexer_work);

        // A chat message has waited for the calls once, before it was read. Its answer does not wait for them again.
        let delay = for_messages.max(for_multiplexers);
        if self.io.commits_in_flight > 0 {
            return delay;
        }
        delay.max(for_media)
    }

    /// Updates the pressure after a turn, and fits the hold to it. Returns the batching delay that calls ask for.
    fn pace_calls(&mut self, began: Instant, ended: Instant) -> Duration {
        let work = Work {
            total: ended - began,
            media_writes: mem::take(&mut self.media_writes),
        };
        self.pressure
            .note_turn(ended, work, || self.awake.lap(cpu_quota()));
        let fraction = self.pressure.fraction().max(self.io.shared.policy.pressure_min);
        self.io.hold.set_pressure(fraction);
        self.io.is_saturated = self.pressure.is_saturated();

        let had_media = self.io.turn_media > 0 || !work.media_writes.is_zero();
        if !had_media {
            return Duration::ZERO;
        }
        self.media_turn_max.mul_f64(fraction).saturating_sub(work.total)
    }

    /// Evicts the connections that remain, and shuts the multiplexers down.
    fn shut_down(&mut self) {
        for id in self.io.conns.ids() {
            self.io
                .close(id, CloseHow::Evict, CloseReason::Shutdown, Cause::RelayStopping);
        }

        let (context, sockets, _) = self.io.split();
        for multiplexer in &mut sockets.multiplexers {
            multiplexer.shut_down(&context);
        }
    }

    /// Lets events collect for `delay`, so that one turn handles several, and then waits until there is work. `ended`
    /// is when the last turn ended.
    fn wait(&mut self, ended: Instant, delay: Duration) -> io::Result<()> {
        if self.has_pending_work() {
            // Work is pending, so skip the batching delay.
            return self.io.sockets.driver.wait(Duration::ZERO, Some(Duration::ZERO));
        }

        let timers_due_in = self.timeout(clock::mono(ended + delay));
        let forwarder_due_in = self.forwarder_due_in(ended + delay);
        let timeout = timers_due_in.into_iter().chain(forwarder_due_in).min();
        if timeout != Some(Duration::ZERO) && self.mailbox.may_sleep() {
            let waited = self.io.sockets.driver.wait(delay, timeout);
            self.mailbox.awake();
            waited
        } else {
            self.io.sockets.driver.wait(delay, Some(Duration::ZERO))
        }
    }

    /// Time until the next timer or fair queue is due; `None` if there is none.
    fn timeout(&self, mono: MonoTime) -> Option<Duration> {
        // Accepting is due at once, unless it is suspended after an error or the node has yet to join its cluster.
        let has_pending_accept = self.listeners.iter().any(|listener| listener.ready);
        let accept = if has_pending_accept {
            self.accepts_from()
        } else {
            None
        };
        let stop = if self.io.draining {
            self.stop.deadline()
        } else {
            None
        };

        let next = [
            self.shard.next_wake(),
            self.io.timers.next_due(),
            self.io.hold.next_due(),
            self.cluster.as_ref().and_then(|cluster| cluster.lapse_at),
            self.io
                .sockets
                .multiplexers
                .iter()
                .filter_map(|multiplexer| multiplexer.next_due())
                .min(),
            accept,
            stop,
        ];
        let next = next.into_iter().flatten().min();
        let next = next.map(|at| Duration::from_millis(at.ms_since(mono)));

        [next, self.schedule.due_in()].into_iter().flatten().min()
    }

    /// Whether the last turn left work pending.
    fn has_pending_work(&self) -> bool {
        let io = &self.io;
        self.schedule.has_backlog()
            || !self.events.is_empty()
            || !io.openings.is_empty()
            || io
                .sockets
                .multiplexers
                .iter()
                .any(|multiplexer| multiplexer.has_pending_work())
            || io.hold.next_due().is_some_and(|due_at| due_at <= io.now.mono)
            || !io.dirty.is_empty()
            || !io.large_outputs.is_empty()
            || !io.deferred.is_empty()
    }

    /// Runs one turn. The module's header lists its steps.
    fn turn(&mut self) {
        self.check_lease();
        // Events caused by the last turn's writes come before new input.
        self.run_deferred();
        self.read_mailbox();

        // Backlogged connections are served before new input.
        let mut flush_at = FLUSH_MESSAGES;
        for id in self.schedule.take_backlog() {
            self.serve(id);
            self.flush_if_due(&mut flush_at);
        }

        while let Some(ready) = self.io.sockets.driver.next() {
            match ready {
                Ready::Accept => {
                    // A connection waits at the driver's own listening socket, for `self.accept` to fetch it. The
                    // listener that stands for that socket is the one without an `acceptor`.
                    for listener in &mut self.listeners {
                        listener.ready |= listener.acceptor.is_none();
                    }
                }
                Ready::Readable { token: WAKE_TOKEN } => {}
                Ready::Readable { token } => self.readable(token),
                Ready::Packets { token, burst } => {
                    if let Some((udp, index)) = self.udp_socket(token) {
                        udp.received(index, burst);
                    }
                }
                Ready::Received { conn_index, data } => self.received(conn_index, data),
                Ready::Ended { conn_index } => self.ended(conn_index),
                Ready::Lost { conn_index } => self.lost(conn_index),
                Ready::Writable { conn_index } => self.writable(conn_index),
            }
            self.run_deferred();
            self.flush_if_due(&mut flush_at);
        }
        self.serve_multiplexers();

        self.accept();
        self.serve_handshakes();
        for class in [Class::Slow, Class::Long, Class::Unproductive] {
            self.serve_queue(class);
        }

        self.fire_timers_and_release_media();
        self.flush();
        if self.shard.is_answering() {
            self.schedule.queue(Class::Slow).join_answers();
        }
        self.report_settled();
        self.report_drained();
    }

    /// During a shutdown, tells [`Stop`] once that this shard has nothing left to finish.
    fn report_drained(&mut self) {
        if self.io.draining && !self.drained {
            self.drained = self.shard.drained()
                && !self.has_unfinished_connections()
                && !self
                    .io
                    .sockets
                    .multiplexers
                    .iter()
                    .any(|multiplexer| multiplexer.is_closing());
            if self.drained {
                self.stop.one_drained(&self.io.shared.mailboxes);
            }
        }
    }

    /// Has the engine submit the writes that it has collected to the store, and writes the queued output to the
    /// network.
    fn flush(&mut self) {
        self.run_deferred();
        self.shard.end_of_turn(self.io.now, &mut self.io);
        self.run_deferred();

        let frames = mem::take(&mut self.io.unflushed_media);
        if frames == 0 {
            self.write_output();
            return;
        }

        // All output leaves together, so MEDIA is charged with its part of the writes.
        let writes = self.io.dirty.len().max(frames);
        let began = Instant::now();
        self.write_output();
        self.media_writes += began.elapsed().mul_f64(frames as f64 / writes as f64);
    }

    /// Writes the queued output to sockets, other nodes and multiplexers.
    fn write_output(&mut self) {
        self.io.flush_dirty();
        self.write_large_outputs();
        self.flush_forwarder();
        self.io.media_copies.clear();

        let (context, sockets, _) = self.io.split();
        for multiplexer in &mut sockets.multiplexers {
            multiplexer.transmit(&context, sockets.driver.packet_sender());
        }
    }

    /// Flushes in the middle of a long turn, once the turn has handled `at_messages` messages. Then raises
    /// `at_messages` to the count at which to flush next.
    fn flush_if_due(&mut self, at_messages: &mut u64) {
        if self.io.turn_messages >= *at_messages {
            self.read_mailbox();
            self.flush();
            *at_messages = self.io.turn_messages + FLUSH_MESSAGES;
        }
    }

    /// Handles mailbox events for up to [`EVENTS_TIME`]. The rest stay in `events` for the next call.
    fn read_mailbox(&mut self) {
        if self.events.is_empty() {
            self.mailbox.take(EVENTS_MAX, &mut self.events);
            self.events.reverse();
        }

        let now = self.io.now;
        let mut until = None;
        while let Some(event) = self.events.pop() {
            match event {
                ShardEvent::Stored(request_id, answer) => {
                    self.io.commits_in_flight -= usize::from(matches!(answer, Answer::Append(_)));
                    self.shard.stored(now, request_id, answer, &mut self.io);
                }
                // An invite code has been hashed on another thread and compared with the stored hash.
                ShardEvent::Offloaded(request_id, matches) => {
                    self.shard
                        .handle(now, Event::Offloaded { request_id, matches }, &mut self.io);
                }
                ShardEvent::Posted(message) => self.shard.handle(now, Event::Posted(message), &mut self.io),
                ShardEvent::MigratingConn(migrant) => self.migrate_in(*migrant),
                ShardEvent::Drain => {
                    if !mem::replace(&mut self.io.draining, true) {
                        self.shard.handle(now, Event::Drain, &mut self.io);
                        // The engine closes only the connections that it serves. Those that another node serves are
                        // closed here, and their clients are told to reconnect.
                        self.close_all_for_retry(|conn| conn.serving_node == Node::Other);
                    }
                }
                ShardEvent::Multiplexer(index, message) => {
                    self.io.sockets.multiplexers[usize::from(index)].posted(message);
                    self.serve_multiplexer(index);
                }
                ShardEvent::Cluster(event) => self.cluster_event(event),
                ShardEvent::Inspect(inspection) => self.inspect(*inspection),
                // This connection limit has few permits left, so look for dead connections that count against it.
                ShardEvent::Probe(limit) => self.io.probe(&limit),
                // This event only wakes the loop, which checks for a stop after every turn.
                ShardEvent::CheckStop => {}
            }
            self.run_deferred();

            // Most turns have a single event, and need not read the clock.
            if !self.events.is_empty() {
                let at = Instant::now();
                if at >= *until.get_or_insert(at + EVENTS_TIME) {
                    return;
                }
            }
        }
    }

    fn readable(&mut self, token: u32) {
        match self.udp_socket(token) {
            Some((udp, index)) => udp.readable(index),
            None => self.listeners[token as usize].ready = true,
        }
    }

    /// The multiplexer's sockets to which a token belongs, and its index among them. `None` for a listener's token.
    fn udp_socket(&mut self, token: u32) -> Option<(&mut dyn UdpSockets, usize)> {
        let multiplexer = (token / TOKENS_PER_BLOCK).checked_sub(1)?;
        let udp = self.io.sockets.multiplexers[multiplexer as usize].udp()?;
        Some((udp, (token % TOKENS_PER_BLOCK) as usize))
    }

    fn writable(&mut self, conn_index: u32) {
        let Some(id) = self.io.conns.id_at(conn_index) else {
            return;
        };
        if let Some(conn) = self.io.conns.get_mut(id)
            && mem::take(&mut conn.blocked)
            && (conn.has_output() || conn.awaits_capacity)
        {
            self.io.mark_dirty(id);
        }
    }

    /// Delivers the events that effects have queued to the engine, until none are left.
    pub(crate) fn run_deferred(&mut self) {
        let now = self.io.now;
        while let Some(task) = self.io.deferred.pop() {
            match task {
                Task::Peer(effect) => self.apply_peer_effect(effect),
                Task::Conn(ConnEvent::Written, id) => self.shard.written(now, id, &mut self.io),
                Task::Conn(ConnEvent::Closed, id) => _ = self.deliver(id, ClientEvent::Closed),
                Task::Conn(ConnEvent::Migrating, id) => self.migrate_out(id),
                Task::Conn(ConnEvent::Resumed, id) => {
                    if let Some(conn) = self.io.conns.get_mut(id) {
                        // Input may have been buffered during the pause, and `serve` handles that only if it is flagged.
                        conn.account.backlogged = true;
                        self.serve(id);
                    }
                }
                Task::Conn(ConnEvent::Progressed | ConnEvent::HasCapacity, id)
                    if self.io.open(id).is_none() => {}
                // `deliver` tells the forwarder instead of the engine if another node serves the connection.
                Task::Conn(ConnEvent::Progressed, id) => _ = self.deliver(id, ClientEvent::Progress),
                Task::Conn(ConnEvent::HasCapacity, id) => {
                    self.shard.handle(now, Event::Capacity { conn: id }, &mut self.io);
                }
            }
        }
    }

    /// Handles what is due: the transport's deadlines, held media, and the engine's timers.
    fn fire_timers_and_release_media(&mut self) {
        let now = self.io.now;
        for _ in 0..DEADLINES_MAX {
            let Some((deadline, id)) = self.io.timers.due(now.mono) else {
                break;
            };
            let Some(conn) = self.io.conns.get_mut(id) else {
                continue;
            };
            match (deadline, &conn.phase) {
                (Deadline::Handshake, Phase::Handshake(pending)) if now.mono < pending.ends_at() => {
                    self.io.timers.start(Deadline::Handshake, pending.ends_at(), id);
                }
                (Deadline::Handshake, Phase::Handshake(_)) => self.io.end_late_handshake(id),
                (Deadline::Flush, Phase::Closing) | (Deadline::Linger, Phase::Lingering) => {
                    self.io.finish_closing(id)
                }
                // The peer is gone, and the time for handling its remaining input has run out.
                (Deadline::Lost, _) => self.io.end_after_peer(id),
                // A ping that tests whether the peer is alive should have been answered by now.
                (Deadline::Probe, _) => self.io.probe_expired(id),
                (Deadline::Silence, _) => self.io.check_silence(id),
                (Deadline::KeepAlive, _) => self.io.keep_alive(id),
                // A ping waits in the kernel's send buffer, whose draining shows that the peer is alive.
                (Deadline::Backlog, _) => self.io.sample_backlog(id),
                (Deadline::RetryWrite, _) => self.io.retry_write(id),
                // Timers are never cancelled, and the connection has left the phase that this one was for.
                _ => {}
            }
        }

        self.io.release_due_media();
        if self.shard.next_wake().is_some_and(|at| at <= now.mono) {
            self.shard.handle(now, Event::Tick, &mut self.io);
        }
    }

    /// Whether any connection may still have output to write, which a shutdown must wait for. Connections that are
    /// still in their handshake do not count.
    fn has_unfinished_connections(&mut self) -> bool {
        let conns = &mut self.io.conns;
        conns.ids().into_iter().any(|id| {
            conns
                .get_mut(id)
                .is_some_and(|conn| !matches!(conn.phase, Phase::Handshake(_)))
        })
    }
}
