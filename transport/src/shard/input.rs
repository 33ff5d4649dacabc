//! The input path: decrypts received bytes, splits them into messages and passes those to the engine.
//!
//! A connection gets one *share* of work per turn ([`super::schedule`]). Input beyond it, or input that arrives while the
//! engine has paused the connection, is buffered, and the socket is not read until that has been handled. EOF, a reset
//! and a failed write end a connection only after all input that has arrived. A closing connection's input is discarded,
//! up to a limit.

use super::deferred::ConnEvent;
use crate::driver::Driver;
use crate::front_end::forwarder::{ClientEvent, Clients as _};
use crate::front_end::framing::{Failure, Framer, Item};
use crate::front_end::tls::{Failed, Step};
use crate::front_end::{is_between_servers, is_media};
use crate::shard::connection::{Conn, Node, PeerState, Phase};
use crate::shard::schedule::{Class, Job};
use crate::shard::turn::Turn;
use bytes::BytesMut;
use drover_engine::{Cause, ConnId, Event, Flow};
use std::time::Instant;

/// The most bytes that are read and discarded from a closing connection that has not upgraded. It equals the largest request
/// head, and is small because discarding takes time from other connections.
const DISCARD_BEFORE_UPGRADE_BYTES_MAX: usize = 16 << 10;
/// The most bytes that are read and discarded from a closing connection that has upgraded. Closing a socket with unread
/// input resets it, and the peer might then miss the reason for the close. A peer that sends more than this is assumed
/// to ignore the close.
const DISCARD_AFTER_UPGRADE_BYTES_MAX: usize = 2 << 20;
/// If a read holds at least this many messages, the engine gets a preview of them before they are handled one by one,
/// so that it can hash them together with SIMD.
const PREVIEWED_MIN: usize = 4;
const PREVIEWED_MAX: usize = drover_wire::weald::envelope_hashes::LANES;

/// Where the bytes come from that are passed to [`Turn::records`] or [`Turn::messages`].
#[derive(Clone, Copy)]
enum Origin {
    /// They have just been received or decrypted.
    JustRead,
    /// They were taken from the connection's own buffer, so a remainder can be put back without a copy.
    Buffered,
}

/// Buffers the input that has not been parsed. What has come from the framer's buffer goes back without a copy.
fn keep_unparsed(framer: &mut Framer, mut data: BytesMut, origin: Origin) {
    if matches!(origin, Origin::Buffered) && !data.is_empty() && framer.buffered().is_empty() {
        *framer.buffered() = data;
    } else {
        framer.keep(&mut data);
    }
}

impl<S> Conn<S> {
    /// Counts bytes that a closing connection discards, and returns whether they are within its limit.
    pub(crate) fn count_discarded(&mut self, bytes: usize) -> bool {
        // A connection holds a permit from its upgrade on, or from its admission if its front end has no upgrade.
        // A guest has upgraded on the other node.
        let has_upgraded = self.permit.is_some() || self.client_node == Node::Other;
        let default_bytes_max = if has_upgraded {
            DISCARD_AFTER_UPGRADE_BYTES_MAX
        } else {
            DISCARD_BEFORE_UPGRADE_BYTES_MAX
        };

        self.dropped_bytes += bytes;
        self.dropped_bytes <= self.framer.linger_bytes().unwrap_or(default_bytes_max)
    }
}

impl<D: Driver> Turn<D> {
    /// Handles bytes received on a connection.
    pub(crate) fn received(&mut self, conn_index: u32, data: BytesMut) {
        let Some(id) = self.io.conns.id_at(conn_index) else {
            return;
        };
        self.io.metrics.bytes_in.add(data.len() as u64);
        self.io.meters.received(id, data.len(), self.io.now.mono);
        self.input(id, data);
    }

    /// Handles received bytes as the connection's phase requires.
    fn input(&mut self, id: ConnId, data: BytesMut) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };

        if conn.discards_input() {
            let is_within_limit = conn.count_discarded(data.len());
            if !is_within_limit {
                self.io.finish_closing(id);
            }
            return;
        }
        if matches!(&conn.phase, Phase::Handshake(pending) if pending.proxy_header.is_some()) {
            if let Some(rest) = self.proxy_header(id, &data).filter(|rest| !rest.is_empty()) {
                self.input(id, rest);
            }
            return;
        }

        conn.liveness.on_receive(self.io.now.mono);
        // Every receive counts against the share, even one that is only buffered.
        let is_within_share = conn.account.receive(self.io.metrics.turns.get());
        if !is_within_share || !conn.is_open() || conn.paused {
            self.buffer(id, data);
        } else if conn.tls.is_some() {
            self.charged(id, |turn| turn.records(id, data, Origin::JustRead));
        } else {
            self.charged(id, |turn| turn.messages(id, data, Origin::JustRead));
        }

        self.note_incomplete_message(id);
        self.io.count_preauth_bytes(id);
    }

    /// Keeps input that cannot be handled now, and sees to it that the connection is served later.
    fn buffer(&mut self, id: ConnId, mut data: BytesMut) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        let bytes = data.len();
        conn.keep(&mut data);

        if matches!(conn.phase, Phase::Handshake(_)) {
            self.queue_handshake(id, bytes);
        } else if !conn.account.backlogged && conn.accepts_input() {
            // A connection that is already postponed, paused or migrating is served when that state ends.
            self.io.sockets.pause(conn.socket);
            self.schedule.postpone(id, &mut conn.account);
        }
    }

    /// Acts on a message of which only a part has arrived, if there is one.
    fn note_incomplete_message(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id).filter(|conn| !conn.paused) else {
            return;
        };

        // The rest of a long message is read only when the fair queue of `Class::Long` gets to the connection.
        let is_long = conn.is_open() && conn.account.is_long(conn.framer.buffered_bytes());
        if is_long
            && self
                .schedule
                .enqueue(Class::Long, conn.tenant(), id, &mut conn.account)
        {
            self.io.sockets.pause(conn.socket);
            Class::Long.deferred(&self.io.metrics).add(1);
        }

        // The engine has no message to see yet, but must not take the connection for idle.
        if conn.authenticated && conn.is_mid_message() {
            self.io.deferred.push(ConnEvent::Progressed, id);
        }
    }

    /// Handles EOF from the peer.
    pub(crate) fn ended(&mut self, conn_index: u32) {
        if let Some(id) = self.io.conns.id_at(conn_index) {
            if let Some(conn) = self.io.conns.get_mut(id) {
                conn.reporting.has_closed_cleanly = true;
            }
            self.peer_ended(id);
        }
    }

    /// Handles a reset or socket error, which follows the last input.
    pub(crate) fn lost(&mut self, conn_index: u32) {
        if let Some(id) = self.io.conns.id_at(conn_index) {
            self.io.lose(id);
            self.peer_ended(id);
        }
    }

    /// Notes that the peer sends no more, and acts on that if all its input has been handled.
    fn peer_ended(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        conn.has_eof = true;
        if conn.has_given_up(self.io.now.mono) {
            self.io.end(id, Cause::RelayOverloaded);
            return;
        }

        let has_more = conn.account.backlogged || !(conn.accepts_input() || conn.discards_input());
        if has_more || matches!(conn.phase, Phase::Closing) {
            // The connection must not end yet. Either some of its input has not been handled, or it is closing and the
            // peer may still be reading the queued output.
            return;
        }

        if conn.is_open() {
            self.report_peer_left(id);
        } else {
            self.io.end_after_peer(id);
        }
    }

    /// Tells the engine that the peer will send nothing more. Such a peer may still be reading, so outstanding replies
    /// are sent before the connection closes. If the peer is known to be gone, the connection is closed at once
    /// instead.
    fn report_peer_left(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id).filter(|conn| !conn.is_lost()) else {
            self.io.end_after_peer(id);
            return;
        };

        conn.peer = PeerState::Left;
        if conn.was_cut_while_idle(self.io.now.mono) {
            self.io.report_end(id, Cause::ConnectionLost);
        }
        self.deliver(id, ClientEvent::Left);
        self.apply_flow(id, Flow::Pause);
    }

    /// Handles a connection's pending input, up to its budget for this turn. A connection that is expensive to serve
    /// is put in the fair queue of its class instead.
    pub(crate) fn serve(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        let Some(class) = conn.account.class() else {
            self.share(id);
            return;
        };
        if self.schedule.enqueue(class, conn.tenant(), id, &mut conn.account) {
            class.deferred(&self.io.metrics).add(1);
        }
    }

    /// Serves the fair queue of one class within its time budget.
    pub(crate) fn serve_queue(&mut self, class: Class) {
        let Some(mut round) = self.schedule.queue(class).open() else {
            return;
        };

        while let Some(job) = self.schedule.queue(class).next(&mut round) {
            // Each slow job may take the same time, so that taking turns divides the shard evenly.
            let deadline = Instant::now() + self.schedule.queue(class).budget();
            match job {
                Job::Answers => self.compute_answers(deadline),
                Job::Input(id) => {
                    let Some(conn) = self.io.conns.get_mut(id) else {
                        continue;
                    };
                    conn.account.queued = false;
                    self.share_deadline = (class == Class::Slow).then_some(deadline);
                    self.share(id);
                    self.share_deadline = None;
                    self.run_deferred();
                }
            }
        }
    }

    /// Lets the engine take steps of its long computations until the deadline, and at least one.
    fn compute_answers(&mut self, deadline: Instant) {
        loop {
            self.shard.handle(self.io.now, Event::Answer, &mut self.io);
            self.run_deferred();
            if !self.shard.is_answering() || Instant::now() >= deadline {
                return;
            }
        }
    }

    /// Gives a connection its budget of work for this turn: handles its buffered input, or lets its socket be read
    /// again.
    pub(crate) fn share(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        if std::mem::take(&mut conn.account.backlogged) {
            self.charged(id, |turn| turn.resume(id));
        } else if conn.accepts_input() {
            // The socket was paused in the middle of a long message.
            self.io.sockets.resume(conn.socket);
        }
    }

    /// Runs `work`, and counts the frames that it handles and the time that it takes against the connection's budget
    /// for this turn.
    fn charged(&mut self, id: ConnId, work: impl FnOnce(&mut Self)) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        self.used = conn.account.usage_in(self.io.metrics.turns.get());
        let requests_before = self.io.turn_requests();
        let began = Instant::now();
        work(self);
        let has_request = self.io.turn_requests() > requests_before;
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        conn.account.charge(self.used, began.elapsed());

        // Slow work must not pause for its own sake. A request that pauses its connection, as RECON does, is about to
        // become such work, and other servers acknowledge what slow work has delivered. A MEDIA frame has no commit
        // that could use the pause.
        let is_ordinary = has_request
            && self.used.is_productive()
            && conn.account.class().is_none()
            && !conn.paused
            && self.share_deadline.is_none()
            && !conn.reporting.facts.protocol.is_some_and(is_between_servers);
        if is_ordinary {
            self.schedule.note_ordinary_input(began);
        }
    }

    /// Passes one message to the engine.
    #[inline(always)]
    fn message(&mut self, id: ConnId, message: ClientEvent) {
        self.io.turn_messages += 1;
        self.io.metrics.messages_in.add(1);
        if let ClientEvent::Message(inbound) | ClientEvent::Datagram(inbound) = &message
            && is_media(inbound.payload())
        {
            self.io.turn_media += 1;
        }

        let flow = self.deliver(id, message);
        self.apply_flow(id, flow);
        if flow == Flow::Refused {
            // Many refusals put the connection in the queue of `Class::Unproductive`.
            self.used.refused();
        }
    }

    /// If the engine asked for a pause, stops reading the connection until the engine resumes it.
    fn apply_flow(&mut self, id: ConnId, flow: Flow) {
        if flow == Flow::Pause
            && let Some(conn) = self.io.conns.get_mut(id)
            && conn.is_open()
        {
            conn.paused = true;
            self.io.sockets.pause(conn.socket);

            // If the protocol has just asked to forward the connection, record the pause in that effect, so that the
            // connection starts out paused on the node that will serve it.
            if let Some(is_paused) = self.io.deferred.forwarded_pause_of(id) {
                *is_paused = true;
            }
        }
    }

    /// Handles the input that was buffered while the connection was paused, migrating or backlogged.
    pub(crate) fn resume(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        let data = conn.framer.take_buffered();
        self.messages(id, data, Origin::Buffered);

        // The buffered TLS records come second, because they arrived after the buffered plaintext.
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        if let Some(tls) = &mut conn.tls
            && !conn.paused
            && !conn.account.backlogged
        {
            let cipher = tls.take_buffered();
            self.records(id, cipher, Origin::Buffered);
        }
        // The buffered input has changed, so update the shard's total for unauthenticated connections.
        self.io.count_preauth_bytes(id);

        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        if conn.accepts_input() && !conn.account.backlogged {
            if conn.has_eof {
                self.peer_ended(id);
            } else {
                self.io.sockets.resume(conn.socket);
            }
        }
    }

    /// Closes a connection whose input broke the framing's rules or was too large. The close carries the framing's
    /// status for that failure, unless the protocol answers an oversized message with a close of its own.
    fn framing_failed(&mut self, id: ConnId, failure: Failure) {
        if let Some(forwarder) = self.forwarder.as_mut().filter(|forwarder| forwarder.has(id)) {
            // The node that serves a forwarded connection closes it. Until then, no more of its input is read.
            forwarder.failed(id, failure);
            self.apply_flow(id, Flow::Pause);
            return;
        }

        let cause = match failure {
            Failure::Oversize => Cause::MessageTooLarge,
            Failure::Protocol => Cause::FramingViolated,
        };
        self.io.report_end(id, cause);

        match failure {
            Failure::Oversize => {
                self.io.metrics.oversize.add(1);
                self.shard.oversize(self.io.now, id, &mut self.io);
            }
            Failure::Protocol => self.io.metrics.transport_failures.add(1),
        }

        let Some(channel) = self.io.channel(id) else {
            self.io.fail(id, failure, cause);
            return;
        };
        let guests = self.io.sockets.of(channel).guests();
        if guests.is_some_and(|guests| guests.fail(channel.id, failure)) {
            // The node that has the client's socket sends the close frame.
            let close_frame = None;
            self.io.close_after_flush(id, close_frame, cause);
        } else {
            // Any other channel is treated as if its peer had stopped sending. The protocol then sends its outstanding
            // replies and closes the connection.
            self.report_peer_left(id);
        }
    }

    /// Handles an item that arrived as a datagram. It counts against the same per-turn budget as the input on the
    /// connection's stream.
    pub(crate) fn out_of_band(&mut self, id: ConnId, item: Item) {
        if let Item::Message(message) = &item {
            let bytes = message.payload().len();
            self.io.meters.received(id, bytes, self.io.now.mono);
        }

        self.charged(id, |turn| {
            turn.used.count(&item);
            if let Item::Message(message) = item {
                turn.message(id, ClientEvent::Datagram(message));
            }
        });

        if self.used.is_exhausted()
            && let Some(conn) = self.io.conns.get_mut(id).filter(|conn| conn.accepts_input())
        {
            self.io.sockets.pause(conn.socket);
            self.schedule.postpone(id, &mut conn.account);
        }
    }

    /// Decrypts TLS records one by one and handles their plaintext.
    fn records(&mut self, id: ConnId, mut cipher: BytesMut, origin: Origin) {
        loop {
            let Some(conn) = self.io.conns.get_mut(id) else {
                return;
            };
            let discards_input = conn.discards_input();
            let is_input_postponed = conn.account.backlogged;
            let may_continue = conn.accepts_input() && !is_input_postponed;
            let Some(tls) = &mut conn.tls else { return };
            if !may_continue {
                match origin {
                    _ if discards_input => {}
                    Origin::Buffered => tls.put_back(cipher),
                    Origin::JustRead => tls.keep(&mut cipher),
                }
                return;
            }

            let was_established = tls.is_established();
            let opened = tls.open(&mut cipher);
            if tls.is_established() && !was_established {
                self.io.metrics.tls_handshakes.add(1);
            }

            match opened {
                Ok(Step::Plain(plain)) => self.messages(id, plain, Origin::JustRead),
                // More ciphertext is needed, and `open` has buffered any incomplete record.
                Ok(Step::Blocked) => {
                    if tls.has_unsent() {
                        self.io.mark_dirty(id);
                    }
                    return;
                }
                Ok(Step::Ended) => {
                    conn.reporting.has_closed_cleanly = true;
                    self.peer_ended(id);
                    return;
                }
                Err(Failed(cause)) => {
                    self.io.metrics.tls_failures.add(1);
                    // Only a connection's first cause is logged, and writing the alert could fail and report another.
                    self.io.report_end(id, cause);
                    // Sends the TLS alert, best effort.
                    self.io.flush(id);
                    self.io.finish_closing(id);
                    return;
                }
            }
        }
    }

    /// Handles plaintext: first the handshake, then each message, until the connection pauses or has used its budget
    /// for this turn.
    fn messages(&mut self, id: ConnId, mut data: BytesMut, origin: Origin) {
        let phase = self.io.conns.get(id).map(|conn| &conn.phase);
        if matches!(phase, Some(Phase::Handshake(_))) {
            let Some(rest) = self.handshake(id, data) else {
                return;
            };
            data = rest;
        }

        // The number of messages at the front of `data` that were already considered for a preview to the engine.
        let mut previewed = 0_usize;
        // Each message may close, pause or move the connection, so it is looked up anew.
        while let Some(conn) = self.io.conns.get_mut(id).filter(|conn| !conn.discards_input()) {
            if !conn.is_open() || conn.paused {
                keep_unparsed(&mut conn.framer, data, origin);
                return;
            }
            let has_had_share = self.used.is_exhausted() || self.used.is_overdue(self.share_deadline);
            if has_had_share && !data.is_empty() {
                keep_unparsed(&mut conn.framer, data, origin);
                self.io.sockets.pause(conn.socket);
                self.schedule.postpone(id, &mut conn.account);
                return;
            }

            // Let the engine hash the envelopes of the next messages together with SIMD, which pays only for several at
            // once. Only an authenticated peer may send envelopes.
            if previewed == 0 && conn.authenticated {
                let mut next = [&[][..]; PREVIEWED_MAX];
                previewed = conn.framer.peek(&mut data, &mut next);
                if previewed >= PREVIEWED_MIN {
                    self.shard.preview(id, &next[..previewed]);
                }
            }
            previewed = previewed.saturating_sub(1);

            match conn.framer.next(&mut data) {
                Ok(Some(item)) => {
                    let is_last = matches!(item, Item::Close(_));
                    self.item(id, item);
                    if is_last {
                        return;
                    }
                }
                Ok(None) => {
                    // This sends a TCP acknowledgement at once if the peer may be holding the rest back for one.
                    self.io.sockets.await_rest(conn.socket, &conn.framer);
                    return;
                }
                Err(failure) => {
                    self.framing_failed(id, failure);
                    return;
                }
            }
        }
    }

    /// Counts one item of input against the connection's share, and acts on it.
    #[inline(always)]
    fn item(&mut self, id: ConnId, item: Item) {
        self.used.count(&item);
        match item {
            Item::Message(message) => self.message(id, ClientEvent::Message(message)),
            // The framer keeps this piece of an unfinished message, and reports it only to have it counted.
            Item::Part(_) => {}
            Item::Text => {
                let flow = self.deliver(id, ClientEvent::Text);
                self.apply_flow(id, flow);
            }
            Item::Ping(payload) => {
                let flow = self.deliver(id, ClientEvent::Ping(payload));
                self.apply_flow(id, flow);
            }
            Item::Pong => self.pong(id),
            Item::Close(echo) => {
                if let Some(conn) = self.io.conns.get_mut(id) {
                    conn.close_reply = Some(Box::new(Framer::close_reply(&echo)));
                    conn.reporting.has_closed_cleanly = true;
                }
                self.report_peer_left(id);
            }
        }
    }

    /// Handles a pong. It needs no reply, so the protocol never pauses the connection for one.
    fn pong(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };

        if let Some(number) = conn.framer.take_pong_number() {
            // Output that was waiting for this pong may now be written.
            self.io.confirm_media(id, number);
            // A numbered ping, which checks that output has arrived during a call, is sent ahead of the queued messages.
            // `Activity` would tell the engine that the peer has read those messages, so it gets `Progress`, which says
            // only that the peer is alive.
            self.deliver(id, ClientEvent::Progress);
        } else if !std::mem::take(&mut conn.liveness.own_ping) {
            // The pong answers the protocol's ping, and not a keep-alive or probe of the transport.
            self.deliver(id, ClientEvent::Activity);
        }
    }
}
