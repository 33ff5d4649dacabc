//! One client's QUIC connection, without I/O: what it has received, and how it closes.
//!
//! CONNECTION_CLOSE discards stream data in flight. So a connection first finishes its streams, or resets them for an
//! eviction, and sends the close code once the peer has acknowledged that.

use super::causes;
use super::connections::ConnectionKey;
use super::ecn::EcnFallback;
use super::listener::QuicListener;
use super::output::Output;
use super::qlog::Trace;
use super::quinn_internals::new_address::NewAddress;
use super::quinn_internals::pacing::Pacer;
use super::quinn_internals::probes::Probes;
use super::quinn_internals::{controller, hooks};
use super::repeats::Repeats;
use super::scheduler::SendScheduler;
use super::stats::Sampled;
use super::webtransport::{self, Progress, WebTransport};
use crate::clock;
use crate::limits::connections::Permit;
use crate::limits::half_open::HalfOpenPermit;
use crate::limits::timeouts::{FLUSH_MS, LINGER_MS};
use crate::prefetch::prefetch;
use bytes::{Bytes, BytesMut};
use drover_engine::{Cause, ConnId};
use drover_wire::quic::CloseCode;
use quinn_proto::crypto::rustls::HandshakeData;
use quinn_proto::{
    Connection, ConnectionError, ConnectionEvent, Dir, EndpointEvent, Event, ReadError, StreamEvent,
    StreamId, Transmit,
};
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Bytes read from the control stream at a time.
const READ_BYTES: usize = 64 << 10;
/// Consecutive malformed datagrams that end a connection.
const MALFORMED_MAX: u8 = 10;
/// The most unreadable bytes, such as stream data behind a gap, that an unauthenticated peer may send before its
/// connection is closed.
const UNREADABLE_BYTES_MAX: u64 = 256 << 10;
const LINGER: Duration = Duration::from_millis(LINGER_MS);

/// An event on a QUIC connection, which [`QuicConnection::poll`] returns for the shard loop.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Input {
    /// The TLS handshake is complete.
    Connected,
    /// Bytes of the control stream.
    Data(BytesMut),
    /// A well-formed message in a datagram.
    Datagram(Bytes),
    /// A datagram without a well-formed message, which was dropped.
    Malformed,
    /// The peer has answered the PING that [`QuicConnection::ping`] sent.
    Activity,
    /// Output that was blocked may fit now.
    Writable,
    /// The peer has broken a rule of how the protocol uses QUIC, for example by opening a forbidden stream.
    Violation,
    /// A WebTransport request was answered with 404.
    UnknownPath,
    /// The peer sends nothing more.
    Ended,
    /// The connection is gone.
    Lost,
}

/// A connection's state, with its deadline.
#[derive(Clone, Copy)]
enum State {
    Handshake(Instant),
    Open,
    /// Waiting for the peer to acknowledge the end of the streams.
    Closing(Instant),
    /// The WebTransport session has been closed, and the browser is given time to act on that before the connection
    /// closes.
    SessionClosed(Instant),
    /// Repeating CONNECTION_CLOSE to a peer that still sends.
    Closed(Instant),
    /// The peer has closed, or timed out.
    Gone,
}

/// The events that are pending for the shard loop. Each flag leads to an [`Input`].
#[derive(Default)]
struct Due {
    data: bool,
    writable: bool,
    violation: bool,
    unknown_path: bool,
    ended: bool,
    lost: bool,
}

/// One QUIC connection.
pub(crate) struct QuicConnection {
    pub(super) quic: Connection,
    pub(super) config: Arc<QuicListener>,
    pub(crate) output: Output,
    pub(super) web: Option<Box<WebTransport>>,
    /// The connection's id in the shard loop, while the loop serves it. As long as this is set, the connection stays.
    pub(crate) conn: Option<ConnId>,
    /// Events for the endpoint that will issue this connection's [ids](super::ids). They are held back until
    /// authentication shows which shard the connection will live on, since that shard's endpoint should issue the ids.
    pub(super) withheld: Option<Vec<EndpointEvent>>,
    /// The handle under which another shard's endpoint issues the QUIC connection ids after the connection has moved
    /// there, so that the kernel delivers its packets to that shard. `None` while the shard that accepted the
    /// connection issues them.
    pub(super) stand_in: Option<ConnectionKey>,
    /// The client's address at the time of the handshake, which validated it.
    pub(super) peer: SocketAddr,
    /// The connection's number in reports and qlog file names.
    pub(super) serial: u64,
    pub(super) began: Instant,
    pub(super) trace: Option<Trace>,
    /// Counts the connection against the limit on half-open connections, until the peer is authenticated.
    pub(crate) half_open: Option<HalfOpenPermit>,
    /// Holds one of two permits. During the TLS handshake, it counts the connection among the handshakes in progress.
    /// While the connection closes, it counts against the connection limit. In between it is `None`.
    pub(super) permit: Option<Permit>,
    /// Set while the shard loop has paused the input. The control stream and datagrams are not read then.
    pub(crate) paused: bool,
    /// A packet has arrived since the last [`Input::Alive`](crate::front_end::multiplexer::Input::Alive).
    pub(super) has_received: bool,
    /// Set after a panic in a call on this connection. Its QUIC state is not used again.
    pub(super) broken: bool,
    /// The code that the connection will close with. It is the listener's generic error code until a reason is known.
    pub(super) code: u32,
    /// Set once the shard loop has given the reason for closing. Later protocol violations by the peer are not
    /// reported.
    pub(super) has_close_reason: bool,
    /// The cause to report if the connection ends during its TLS handshake. `None` after the handshake, when reporting
    /// the connection's end is up to the shard loop.
    pub(super) handshake_failure: Option<Cause>,
    /// The time that closing may take.
    pub(super) grace: Duration,
    pub(super) sampled: Sampled,
    pub(super) datagrams_read: u64,
    state: State,
    /// `None` with RFC 9002's recovery, as are `probes` and `new_address`.
    ecn: Option<EcnFallback>,
    pacer: Option<Box<Pacer>>,
    probes: Option<Probes>,
    /// The round trip of the old path, from a change of the client's address until the next [`Self::advance`].
    round_trip_before_move: Option<Duration>,
    new_address: Option<Box<NewAddress>>,
    /// Whether a packet to the client's present address was acknowledged after that address had been validated.
    pub(super) is_address_proven: bool,
    /// Made with the first packet that the settings allow to be repeated, and dropped when the client's address changes.
    repeats: Option<Box<Repeats>>,
    /// The copies of packets that were sent since the listener's statistics last took this number.
    pub(super) copies_sent: u64,
    due: Due,
    /// The number of malformed datagrams since the last well-formed one.
    malformed: u8,
    bytes_read: u64,
    /// While a [`Self::ping`] is unanswered, the number of ACK and PING frames that had been received before it. Any
    /// further ACK or PING shows that the peer is alive, and so counts as the answer.
    received_before_ping: Option<u64>,
}

/// Passes up to `bytes_max` bytes of a stream to `take`. Returns whether the stream has ended.
pub(super) fn read(
    quic: &mut Connection,
    id: StreamId,
    mut bytes_max: usize,
    mut take: impl FnMut(&[u8]),
) -> bool {
    let mut stream = quic.recv_stream(id);
    let Ok(mut chunks) = stream.read(true) else {
        return true;
    };

    while bytes_max > 0 {
        match chunks.next(bytes_max) {
            Ok(Some(chunk)) => {
                bytes_max -= chunk.bytes.len();
                take(&chunk.bytes);
            }
            Err(ReadError::Blocked) => break,
            Ok(None) | Err(ReadError::Reset(_)) => return true,
        }
    }
    false
}

impl QuicConnection {
    pub(super) fn new(quic: Connection, config: Arc<QuicListener>, serial: u64, began: Instant) -> Box<Self> {
        let is_for_calls = config.tuning.is_for_calls();
        if is_for_calls {
            // A handshake that loses a packet needs a larger minimum congestion window, or it can deadlock.
            controller::set_handshaking(&quic, true);
        }

        Box::new(Self {
            ecn: is_for_calls.then(|| EcnFallback::new(began)),
            pacer: Pacer::for_controller(config.tuning.congestion),
            probes: is_for_calls.then(Probes::default),
            round_trip_before_move: None,
            new_address: None,
            is_address_proven: false,
            repeats: None,
            copies_sent: 0,
            peer: quic.remote_address(),
            state: State::Handshake(began + Duration::from_millis(config.handshake_timeout_ms)),
            // The connection closes with the generic error code unless a more specific reason replaces it.
            code: config.error_code,
            output: Output::new(&config),
            quic,
            config,
            web: None,
            conn: None,
            // These two serve to let another shard issue the connection's ids, once it moves there.
            withheld: None,
            stand_in: None,
            serial,
            began,
            trace: None,
            half_open: None,
            permit: None,
            paused: false,
            has_received: false,
            broken: false,
            has_close_reason: false,
            // This cause is reported unless the handshake completes or fails for another reason.
            handshake_failure: Some(Cause::HandshakeTooSlow),
            grace: Duration::from_millis(FLUSH_MS),
            sampled: Sampled::default(),
            datagrams_read: 0,
            due: Due::default(),
            malformed: 0,
            bytes_read: 0,
            received_before_ping: None,
        })
    }

    /// Begins to load the connection's state into the CPU cache.
    pub(super) fn prefetch(&self) {
        prefetch(self);
        if let Some(scheduler) = self.output.scheduler.as_deref() {
            prefetch(scheduler);
        }
    }

    /// Takes a packet or another event of the endpoint. [`Self::poll`] must follow.
    pub(super) fn handle(&mut self, event: ConnectionEvent) {
        let address = self.quic.remote_address();
        let round_trip = self.quic.rtt();
        let is_window_wanted = self
            .output
            .scheduler
            .as_deref()
            .is_some_and(SendScheduler::does_video_wait_for_model);
        let handle = || match &self.trace {
            Some(trace) => trace.handle_event(&mut self.quic, event),
            None => self.quic.handle_event(event),
        };
        let ((), seen) = hooks::observe(|| hooks::with_window_wanted(is_window_wanted, handle));

        if let Some(probes) = &mut self.probes {
            probes.receive(seen.has_acknowledged);
        }
        if let Some(scheduler) = &mut self.output.scheduler {
            scheduler.receive(seen, round_trip, self.quic.rtt());
        }
        self.is_address_proven |= seen.acknowledged.is_some();
        if self.quic.remote_address() != address && self.config.tuning.is_for_calls() {
            self.round_trip_before_move = Some(round_trip);
            self.is_address_proven = false;
            self.repeats = None;
            if let Some(scheduler) = &mut self.output.scheduler {
                scheduler.elastic.forget_path();
            }
        }

        self.has_received = true;
        self.due.writable |= self.output.has_backlog();
    }

    /// Runs the library's timers that are due. [`Self::poll`] must follow.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let ((), seen) = hooks::observe(|| self.quic.handle_timeout(now));

        if let Some(scheduler) = &mut self.output.scheduler {
            scheduler.elastic.note_losses(seen.lost_bytes);
            let resume_at = scheduler.elastic.resume_at();
            self.due.writable |= resume_at.is_some_and(|at| at <= clock::mono(now));
        }
    }

    /// Puts the next packets to send into `buffer`: at most `segments` new ones, or else the copy of an earlier send.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<Transmit> {
        if let Some(transmit) = self.build_packets(now, segments, buffer) {
            self.offer_for_repeating(&transmit, buffer, now);
            return Some(transmit);
        }

        let copy = self.repeats.as_mut()?.transmit(&self.quic, now, buffer)?;
        self.copies_sent += copy.size.div_ceil(copy.segment_size.unwrap_or(copy.size)) as u64;
        Some(copy)
    }

    /// Tells [`Repeats`] of new packets, if the connection receives a call whose packets may be repeated.
    fn offer_for_repeating(&mut self, transmit: &Transmit, buffer: &[u8], now: Instant) {
        if let Some(scheduler) = &self.output.scheduler
            && let Some(call) = scheduler.call(clock::mono(now))
            && self.config.tuning.repeats(call)
            && self.is_address_proven
        {
            let repeats = self
                .repeats
                .get_or_insert_with(|| Box::new(Repeats::new(&self.quic)));
            repeats.sent(&self.quic, scheduler.path(), call, transmit, buffer, now);
        }
    }

    /// Notes that the shard is saturated. What it drops or delays then says nothing about the path, so this suspends the
    /// repeating of packets and the model of the path, which would also add to its load.
    pub(super) fn note_saturation(&mut self, now: Instant) {
        if let Some(repeats) = &mut self.repeats {
            repeats.suspend(now);
        }
        if let Some(scheduler) = &mut self.output.scheduler {
            scheduler.elastic.suspend(clock::mono(now));
        }
    }

    /// Builds at most `segments` new packets in `buffer`.
    fn build_packets(&mut self, now: Instant, segments: usize, buffer: &mut Vec<u8>) -> Option<Transmit> {
        let mut does_call_wait = false;
        if let Some(scheduler) = &mut self.output.scheduler {
            // A call's steady packets put off the probe timeout until the window is full, which may take a minute.
            if self
                .probes
                .as_ref()
                .is_some_and(|probes| probes.is_path_down(now))
            {
                scheduler.fall_silent();
            }
            does_call_wait = scheduler.is_shut();
        }

        let mut poll = |quic: &mut Connection, segments| match &mut self.output.scheduler {
            Some(scheduler) => scheduler.transmit(quic, now, segments, buffer),
            None => quic.poll_transmit(now, segments, buffer),
        };
        let mut paced = |quic: &mut Connection, segments| match &mut self.pacer {
            Some(pacer) => pacer.transmit(quic, now, segments, &mut poll),
            None => poll(quic, segments),
        };
        let mut transmit = match &mut self.probes {
            Some(probes) => probes.transmit(&mut self.quic, now, segments, does_call_wait, paced),
            None => paced(&mut self.quic, segments),
        }?;

        if let Some(new_address) = &mut self.new_address
            && !new_address.admit(&self.quic, &transmit, now)
        {
            // The library probes the MTU only when it has nothing else to send.
            buffer.clear();
            return None;
        }
        if transmit.ecn.is_some()
            && let Some(ecn) = &mut self.ecn
            && !ecn.may_mark(&self.quic, now)
        {
            transmit.ecn = None;
        }
        Some(transmit)
    }

    /// Called after sending. Returns whether streams may write again after the `SendScheduler` has held them back to keep
    /// queues short for media. If so, [`Self::poll`] must be called, which reports [`Input::Writable`].
    pub(super) fn has_made_room(&mut self) -> bool {
        let Some(scheduler) = &mut self.output.scheduler else {
            return false;
        };
        let is_renewed = scheduler.take_renewed();
        self.due.writable |= is_renewed;
        is_renewed
    }

    /// Sends a PING. The answer is reported as [`Input::Activity`].
    pub(crate) fn ping(&mut self) {
        self.received_before_ping = Some(self.acks_and_pings_received());
        self.quic.ping();
    }

    /// Sends a PING whose answer is not reported as [`Input::Activity`].
    pub(crate) fn keep_alive(&mut self) {
        self.quic.ping();
    }

    fn acks_and_pings_received(&self) -> u64 {
        let frames = self.quic.stats().frame_rx;
        frames.acks + frames.ping
    }

    /// Handles the library's events, and returns the next input for the loop.
    pub(super) fn poll(&mut self) -> Option<Input> {
        while let Some(event) = self.quic.poll() {
            match event {
                Event::Connected if matches!(self.state, State::Handshake(_)) => {
                    return Some(self.connected());
                }
                Event::ConnectionLost { reason } => {
                    // `handshake_failure` is `Some` only until the handshake is complete.
                    if let Some(cause) = &mut self.handshake_failure {
                        *cause = causes::of_handshake_error(&reason);
                    }
                    // An orderly close first ends the input, like a TCP FIN. In any case the connection is then gone.
                    self.due.ended |= matches!(reason, ConnectionError::ApplicationClosed(_));
                    self.due.lost = true;
                    self.state = State::Gone;
                    // Make the shard loop try to write, so that it finds out that waiting output can never be sent.
                    // Otherwise a protocol that has paused the input until its output drains might never resume it.
                    self.due.writable = true;
                }
                Event::Stream(StreamEvent::Readable { id }) if Some(id) == self.output.control.id => {
                    self.due.data = true
                }
                Event::Stream(StreamEvent::Opened { .. } | StreamEvent::Readable { .. }) => {
                    self.accept_streams()
                }
                Event::Stream(StreamEvent::Stopped { id, error_code }) => {
                    // STOP_SENDING calls for a reset (RFC 9000, section 3.5), which fails only if the stream is closed
                    // already. Stopping a stream that carries the protocol's messages would lose some of them.
                    let _ = self.quic.send_stream(id).reset(error_code);
                    self.due.violation |= self.output.uses(id);
                }
                _ => {}
            }
        }

        // The remaining inputs are addressed by `ConnId`, so they wait until the shard loop has given the connection one.
        self.conn?;
        if !self.paused
            && !self.due.violation
            && let Some(input) = self.datagram().or_else(|| self.data())
        {
            return Some(input);
        }

        // QUIC has no pong, so any ACK or PING that arrives after `Self::ping` counts as its answer.
        if self
            .received_before_ping
            .is_some_and(|before| self.acks_and_pings_received() > before)
        {
            self.received_before_ping = None;
            return Some(Input::Activity);
        }
        self.take_due()
    }

    /// Takes the most urgent of the inputs that carry no data.
    fn take_due(&mut self) -> Option<Input> {
        let due = &mut self.due;
        // The end or loss of the connection is reported only after the data that has arrived was read. After a protocol
        // violation nothing more is read, so the report does not wait.
        let is_read = !due.data || due.violation;

        if mem::take(&mut due.unknown_path) {
            Some(Input::UnknownPath)
        } else if is_read && mem::take(&mut due.ended) {
            Some(Input::Ended)
        } else if is_read && mem::take(&mut due.lost) {
            Some(Input::Lost)
        } else if mem::take(&mut due.violation) {
            Some(Input::Violation)
        } else if mem::take(&mut due.writable) {
            Some(Input::Writable)
        } else {
            None
        }
    }

    /// Opens the connection at the end of the TLS handshake, and starts HTTP/3 if the client has chosen it.
    fn connected(&mut self) -> Input {
        self.state = State::Open;
        self.permit = None;
        self.handshake_failure = None;
        controller::set_handshaking(&self.quic, false);

        let data = self.quic.crypto_session().handshake_data();
        let alpn = data.and_then(|data| data.downcast::<HandshakeData>().ok()?.protocol);
        if let Some(path) = self.config.webtransport
            && alpn.as_deref() == Some(webtransport::ALPN)
        {
            self.web = Some(WebTransport::start(&mut self.quic, path));
        }
        Input::Connected
    }

    /// Finds the control stream. On plain QUIC, this also refuses all other streams. With WebTransport,
    /// `WebTransport::advance` deals with those.
    fn accept_streams(&mut self) {
        let mut web_progress = None;
        if let Some(web) = &mut self.web {
            web_progress = Some(web.advance(&mut self.quic));
            self.due.unknown_path |= mem::take(&mut web.has_refused_path);
        }

        let control = match web_progress {
            // On plain QUIC, the control stream is the first bidirectional one.
            None if self.output.control.id.is_none() => self.quic.streams().accept(Dir::Bi),
            None | Some(Progress::Nothing) => None,
            Some(Progress::Control { session, stream }) => {
                self.output.session = Some(session);
                Some(stream)
            }
            Some(Progress::Violation) => {
                self.due.violation = true;
                return;
            }
            Some(Progress::Ended) => {
                // The client has closed the WebTransport session, which ends both directions: no more input comes
                // (`ended`), and no more output can be delivered (`lost`).
                self.code = CloseCode::Bye.code();
                self.output.abort(&mut self.quic, self.code);
                self.due.ended = true;
                self.due.lost = true;
                return;
            }
        };
        if let Some(id) = control {
            self.output.set_control(&mut self.quic, id);
            self.due.data = true;
        }

        if self.web.is_none() {
            self.refuse_streams();
        }
    }

    /// Stops and resets every stream that the client has opened besides the control stream.
    fn refuse_streams(&mut self) {
        for dir in [Dir::Bi, Dir::Uni] {
            while let Some(id) = self.quic.streams().accept(dir) {
                let code = self.config.error_code.into();
                let _ = self.quic.recv_stream(id).stop(code);
                if dir == Dir::Bi {
                    let _ = self.quic.send_stream(id).reset(code);
                }
                self.due.violation |= self.config.application.spare_streams == 0;
            }
        }
    }

    /// Reads the next bytes of the control stream.
    fn data(&mut self) -> Option<Input> {
        if !self.due.data {
            return None;
        }
        let id = self.output.control.id?;

        let mut data = BytesMut::new();
        self.due.ended |= read(&mut self.quic, id, READ_BYTES, |bytes| {
            data.extend_from_slice(bytes)
        });
        self.due.data = data.len() == READ_BYTES;
        self.bytes_read += data.len() as u64;
        (!data.is_empty()).then_some(Input::Data(data))
    }

    /// Reads and checks the next datagram.
    fn datagram(&mut self) -> Option<Input> {
        let datagram = self.quic.datagrams().recv()?;
        self.datagrams_read += 1;

        let message = match self.output.session {
            Some(session) => webtransport::open_datagram(session, &datagram),
            None => Some(datagram),
        };
        if let Some(message) =
            message.filter(|message| super::mapping::is_datagram(self.output.features, message))
        {
            self.malformed = 0;
            return Some(Input::Datagram(message));
        }

        self.malformed = self.malformed.saturating_add(1);
        self.due.violation |= self.malformed == MALFORMED_MAX;
        Some(Input::Malformed)
    }

    /// Begins a graceful close, once the shard loop is done with the connection. [`Self::advance`] takes the remaining
    /// steps.
    pub(super) fn close(&mut self, now: Instant) {
        self.conn = None;
        if let State::Open = self.state {
            self.state = State::Closing(now + self.grace);
        }
    }

    /// Sends CONNECTION_CLOSE without waiting for the streams to be delivered.
    pub(super) fn close_now(&mut self, now: Instant, code: u32) {
        self.quic.close(now, code.into(), Bytes::new());
        self.state = State::Closed(now + LINGER);
        self.permit = None;
        self.due.lost = true;
    }

    pub(super) fn is_closing(&self) -> bool {
        matches!(self.state, State::Closing(_) | State::SessionClosed(_))
    }

    /// Applies deadlines and takes the next step of closing. Called before packets are sent.
    pub(super) fn advance(&mut self, now: Instant) {
        self.watch_address(now);

        match self.state {
            // Unless a reason for closing was given, `self.code` is still the listener's generic error code.
            State::Handshake(until) if now >= until => self.close_now(now, self.code),
            State::Open | State::Closing(_) if self.buffers_too_much() => self.close_now(now, self.code),
            State::Closing(until) => {
                // quinn-proto counts a finished stream until the peer has acknowledged all of it. HTTP/3's own streams
                // stay open, so everything is delivered when only they remain.
                let http_streams = self.web.as_ref().map_or(0, |web| web.open_streams());
                let is_delivered =
                    self.output.finish(&mut self.quic) && self.quic.streams().send_streams() <= http_streams;
                if !is_delivered && now < until {
                    return;
                }

                let Some(web) = &self.web else {
                    self.close_now(now, self.code);
                    return;
                };
                let had_session = web.close(&mut self.quic, self.code);
                // A browser sees a close code only through a WebTransport session. If there is none yet, give the
                // browser the rest of the grace period to open one, unless the code is the generic one, which names no
                // specific reason.
                let awaits_session = now < until && self.code != self.config.error_code;
                if had_session {
                    self.state = State::SessionClosed(now + LINGER);
                    // As in `close_now`, a connection that only lingers no longer counts against the connection limit.
                    self.permit = None;
                } else if !awaits_session {
                    self.close_now(now, self.code);
                }
            }
            State::SessionClosed(until) if now >= until => self.close_now(now, webtransport::NO_ERROR),
            _ => {}
        }
    }

    /// Follows the validation of the client's new address, if it has one.
    fn watch_address(&mut self, now: Instant) {
        if let Some(round_trip) = self.round_trip_before_move.take() {
            let last = self.new_address.as_deref();
            self.new_address = Some(Box::new(NewAddress::new(&self.quic, last, round_trip, now)));
        }
        if let Some(new_address) = &mut self.new_address {
            new_address.advance(&mut self.quic, now);
        }
    }

    /// Whether an unauthenticated peer has sent more than [`UNREADABLE_BYTES_MAX`] that could not be read.
    fn buffers_too_much(&self) -> bool {
        // While the relay itself is not reading, unread data is not the peer's fault, and only QUIC's flow control
        // limits it.
        let is_waiting_for_us = self.due.data || self.paused;
        self.half_open.is_some()
            && !is_waiting_for_us
            && self.quic.stats().udp_rx.bytes > self.bytes_read / 8 * 9 + UNREADABLE_BYTES_MAX
    }

    /// When the library's timers, the pacer, a probe, a copy or [`Self::advance`] are due.
    pub(super) fn timeout(&mut self) -> Option<Instant> {
        let own = match self.state {
            State::Handshake(at) | State::Closing(at) | State::SessionClosed(at) | State::Closed(at) => {
                Some(at)
            }
            State::Open | State::Gone => None,
        };
        let paced = self.pacer.as_ref().and_then(|pacer| pacer.timeout());
        let validation = self.new_address.as_ref().and_then(|address| address.timeout());
        let timers = [
            own,
            paced,
            validation,
            self.probes.as_ref().and_then(Probes::timeout),
            self.repeats.as_deref().and_then(Repeats::timeout),
            self.quic.poll_timeout(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Whether the connection is over and the shard loop is done with it, so that its state can be dropped.
    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.conn.is_none()
            && match self.state {
                State::Closed(until) => now >= until || self.quic.is_drained(),
                state => matches!(state, State::Gone),
            }
    }
}
