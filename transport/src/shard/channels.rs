//! Connects the shard loop to *multiplexers*: front ends that carry many connections over sockets of
//! their own. Each connection has a *channel* there in place of a socket. This module passes the multiplexers' events
//! to the connections, and the connections' output to their channels.

use super::io::ShardIo;
use super::sockets::{Channel, Socket};
use super::turn::Turn;
use crate::driver::Driver;
use crate::front_end::forwarder::ClientEvent;
use crate::front_end::framing::Item;
use crate::front_end::multiplexer::{ChannelId, Event as ChannelEvent, Input, Multiplexer, TakenMedia};
use bytes::Bytes;
use drover_engine::core::RefusedRequest;
use drover_engine::core::outbox::Outbox;
use drover_engine::{Cause, ConnId};
use drover_media::Drops;

impl<D: Driver> Turn<D> {
    /// Handles this turn's input of every multiplexer.
    pub(crate) fn serve_multiplexers(&mut self) {
        for index in 0..self.io.sockets.multiplexers.len() {
            if let Some(udp) = self.io.sockets.multiplexers[index].udp() {
                udp.begin_turn();
            }
            self.serve_multiplexer(index as u8);
        }
    }

    /// Handles a multiplexer's events until it has no more.
    pub(crate) fn serve_multiplexer(&mut self, multiplexer: u8) {
        loop {
            let (context, sockets, _) = self.io.split();
            match sockets.multiplexers[usize::from(multiplexer)].next_event(&context) {
                Some(ChannelEvent::Admitted(id, admitted)) => {
                    let channel = Channel { multiplexer, id };
                    let conn = self.io.insert(Socket::Channel(channel), admitted, false);
                    self.io.sockets.of(channel).attach(id, conn);
                }
                Some(ChannelEvent::Joined(id, joining)) => self.join(Channel { multiplexer, id }, joining),
                Some(ChannelEvent::Input(id, input)) => self.channel_input(id, input),
                None => return,
            }
            self.run_deferred();
        }
    }

    fn channel_input(&mut self, id: ConnId, input: Input) {
        let Some(conn) = self.io.conns.get_mut(id) else {
            return;
        };
        let now = self.io.now;
        let is_open = conn.is_open();

        match input {
            Input::Data(data) => self.received(id.index, data),
            // Only an open connection has a protocol to take a message.
            Input::Datagram(Item::Message(_)) if !is_open => {}
            // A malformed datagram is not delivered, but like a valid one it uses up the connection's share of work
            // in this turn, after which its input is postponed.
            Input::Datagram(item) => self.out_of_band(id, item),
            // Any packet shows the transport that the peer is alive. The protocol hears only of an answer to its ping
            // (`Activity`), and of a forwarded client that is sending or reading (`Progress`).
            Input::Alive => conn.liveness.on_receive(now.mono),
            Input::Activity if is_open => _ = self.deliver(id, ClientEvent::Activity),
            Input::Progress if is_open => _ = self.deliver(id, ClientEvent::Progress),
            // The peer has broken the framing rules of its multiplexer. The protocol is told that a text message has
            // arrived, so that it answers as it does to any message of the wrong kind.
            Input::Violation if is_open => {
                self.io.report_end(id, Cause::QuicMappingViolated);
                self.deliver(id, ClientEvent::Text);
            }
            // In its handshake or while it migrates, the connection has no protocol here that could answer. One that is
            // closing already is left to finish.
            Input::Violation if !conn.discards_input() => self.io.end(id, Cause::QuicMappingViolated),
            Input::Activity | Input::Progress | Input::Violation => {}
            // Blocked output may fit into the channel now.
            Input::Writable => self.io.mark_dirty(id),
            // Earlier output may have reached a forwarded client's socket. Flush at once to tell the engine, which
            // would never learn of it if a later input closed the connection first.
            Input::Written => self.io.flush(id),
            Input::Ended => self.ended(id.index),
            Input::Lost => self.lost(id.index),
            Input::Refused(cause) => self.io.report_refusal(id, RefusedRequest::new(cause)),
            Input::Failed => self.io.end(id, Cause::InternalError),
        }
    }
}

impl<D: Driver> ShardIo<D> {
    /// The multiplexer channel that carries this connection. `None` if it uses a stream socket, is not open, or its
    /// peer is gone.
    #[inline]
    pub(crate) fn channel(&self, id: ConnId) -> Option<Channel> {
        let conn = self.conns.get(id)?;
        match conn.socket {
            Socket::Channel(channel) if conn.is_open() && !conn.is_lost() => Some(channel),
            _ => None,
        }
    }

    /// Runs `work` on the channel and outbox of an open connection and marks it for flushing. `None` if it has no
    /// channel, or its peer is gone.
    pub(crate) fn with_channel<R>(
        &mut self,
        id: ConnId,
        work: impl FnOnce(&mut dyn Multiplexer, ChannelId, &mut Outbox) -> R,
    ) -> Option<R> {
        let conn = self
            .conns
            .get_mut(id)
            .filter(|conn| conn.is_open() && !conn.is_lost())?;
        let Socket::Channel(channel) = conn.socket else {
            return None;
        };

        let result = work(self.sockets.of(channel), channel.id, &mut conn.outbox);
        self.mark_dirty(id);
        Some(result)
    }

    /// Sends media as a datagram or on a stream of its own. Returns the frames that were shed, or `None` if it has to go
    /// through the connection's outbox.
    pub(crate) fn channel_media(&mut self, channel: Channel, id: ConnId, message: &Bytes) -> Option<Drops> {
        let now = self.now.mono;
        let taken = self.sockets.of(channel).media(channel.id, message, now)?;
        self.metrics.messages_out.add(1);

        match taken {
            TakenMedia::Sent { shed } => {
                self.meters.sent(id, message.len(), now);
                Some(shed)
            }
            // The flush meters the frame.
            TakenMedia::Queued { shed } => {
                self.mark_dirty(id);
                Some(shed)
            }
        }
    }

    /// Moves as much of the connection's queued output to its channel as the channel accepts.
    pub(crate) fn flush_channel(&mut self, channel: Channel, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let now = self.now.mono;
        let is_short = self.shared.outbound_limit.is_short();
        let multiplexer = self.sockets.of(channel);
        let Some(flushed) = multiplexer.flush(channel.id, &mut conn.outbox, &mut conn.framer, now, is_short)
        else {
            self.lose(id);
            return;
        };

        conn.usage.on_streams = flushed.queued_on_streams as u32;
        conn.blocked = conn.has_output();
        self.metrics.count_drops(&flushed.media_shed);
        self.metrics.bytes_out.add(flushed.bytes as u64);
        self.meters.sent(id, flushed.bytes, now);

        self.note_flush(id, flushed.bytes > 0);
        self.flushed(id, flushed.bytes > 0 || !flushed.has_backlog);
    }
}
