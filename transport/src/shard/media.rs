//! The path of a MEDIA frame from the engine to its recipient's outbox or channel. Under load the frame first waits in
//! the shard's [`MediaHold`](super::hold::MediaHold). If anything else is sent to the recipient meanwhile, the held
//! frames are sent too, ahead of it.
//!
//! With hundreds of recipients, the state of each has left the CPU cache before its next frame. So it is prefetched.

use super::connection::Node;
use super::io::ShardIo;
use super::sockets::Socket;
use crate::driver::Driver;
use crate::front_end::copies::Form;
use crate::limits::unsent::UnsentLimit;
use crate::prefetch::prefetch;
use bytes::Bytes;
use drover_engine::ConnId;
use drover_media::Drops;

impl<D: Driver> ShardIo<D> {
    /// Sends a MEDIA frame to an open connection. Under load the frame may be held back briefly to share a write with
    /// later ones. Otherwise it is queued now, behind any frames that were held.
    pub(crate) fn send_media(&mut self, id: ConnId, message: &Bytes) {
        let Some(conn) = self.conns.get(id) else {
            return;
        };
        prefetch(conn);
        if !conn.is_open() {
            return;
        }

        // Only the node with the client's socket holds frames back, or they would wait twice.
        if conn.client_node == Node::This && self.hold.offer(id, message, self.now.mono) {
            self.metrics.media_held.add(1);
        } else {
            self.release_media(id);
            self.queue_media(id, message.clone());
        }
    }

    /// Stops holding back a connection's MEDIA frames, and queues them for writing.
    #[inline]
    pub(crate) fn release_media(&mut self, id: ConnId) {
        for message in self.hold.take(id) {
            self.queue_media(id, message);
        }
    }

    /// Queues the held MEDIA frames whose deadline has passed, for as many recipients as one turn may serve.
    pub(crate) fn release_due_media(&mut self) {
        let mut released = 0;
        while let Some((id, messages)) = self.hold.take_due(self.now.mono, released) {
            released += 1;
            for message in messages {
                self.queue_media(id, message);
            }
        }
    }

    /// Handles the pong to a numbered ping, which confirms that earlier output has arrived. If further output was
    /// waiting for that, the connection is flushed again.
    pub(crate) fn confirm_media(&mut self, id: ConnId, number: u8) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let Some(limit) = &mut conn.unsent_limit else {
            return;
        };

        let was_holding = limit.unconfirmed.is_holding();
        limit.unconfirmed.answer_number(number, self.now.mono);
        if was_holding {
            self.mark_dirty(id);
        }
    }

    /// Queues a MEDIA frame. A multiplexer may send it outside the outbox, for example as a datagram.
    /// Otherwise it goes into the media queue of the connection's outbox.
    fn queue_media(&mut self, id: ConnId, mut message: Bytes) {
        self.unflushed_media += 1;
        if let Some(channel) = self.channel(id)
            && let Some(shed) = self.channel_media(channel, id, &message)
        {
            // The multiplexer has taken the frame, and `channel_media` has counted it in `messages_out`.
            self.metrics.count_drops(&shed);
            return;
        }

        let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_open()) else {
            return;
        };
        if let Some(tls) = conn.tls.as_deref() {
            prefetch(tls);
        }
        if let Some(limit) = conn.unsent_limit.as_deref() {
            prefetch(limit);
        }

        if !conn.outbox.carries_media() {
            conn.outbox.limit_media(self.shared.queue_limit);
            // From its first MEDIA frame on, the connection hands only a little output to the network at a time,
            // because a frame that has been handed over can no longer be dropped when it grows stale.
            // For a channel, the multiplexer sees to that.
            if let Socket::Stream(socket) = conn.socket {
                self.sockets.driver.keep_unsent_short(socket);
                conn.unsent_limit = Some(Box::new(UnsentLimit::new(self.now.mono)));
            }
        }

        if conn.blocked || conn.awaits_confirmation() {
            // The frame must wait for room in the socket, or for a pong that confirms earlier output. That may take
            // long, so copy the frame instead of keeping the whole read buffer alive.
            message = self.media_copies.get(&message, Form::Verbatim, || {
                self.metrics.copied_bytes.add(message.len() as u64);
                Bytes::copy_from_slice(&message)
            });
        }
        let mut shed = conn.outbox.push_media(self.now.mono, message);
        if let Some(limit) = &mut conn.unsent_limit {
            limit.note_shed(&mut shed, self.now.mono);
        } else if shed != Drops::NONE
            && let Socket::Channel(channel) = conn.socket
        {
            self.sockets
                .of(channel)
                .media_shed(channel.id, &mut shed, self.now.mono);
        }
        if let Some(tls) = &conn.tls {
            tls.prefetch();
        }
        self.mark_dirty(id);
        self.metrics.count_drops(&shed);
        self.metrics.messages_out.add(1);
    }
}
