//! The way of a MEDIA frame from the engine to its recipient's outbox or channel. Under load it first waits in the shard's
//! [`MediaHold`](super::hold::MediaHold). Whatever else is sent to the recipient takes the held frames along, ahead of it.

use super::io::ShardIo;
use super::sockets::Socket;
use crate::driver::Driver;
use crate::limits::unsent::UnsentLimit;
use bytes::Bytes;
use drover_engine::ConnId;

impl<D: Driver> ShardIo<D> {
    /// Holds a MEDIA frame for an open connection, or queues it behind the frames that were held.
    pub(crate) fn send_media(&mut self, id: ConnId, message: &Bytes) {
        let Some(conn) = self.conns.get(id).filter(|conn| conn.is_open()) else {
            return;
        };
        self.turn_media += 1;

        // A client of another node has its permit there, and its frames are held there.
        if conn.permit.is_none() || !self.hold.offer(id, message, self.now.mono_ms) {
            self.release_media(id);
            self.queue_media(id, message.clone());
        }
    }

    /// Queues the frames that are held for a connection.
    #[inline]
    pub(crate) fn release_media(&mut self, id: ConnId) {
        for message in self.hold.take(id) {
            self.queue_media(id, message);
        }
    }

    /// Queues this turn's share of the frames whose budget is spent.
    pub(crate) fn release_due_media(&mut self) {
        let mut released = 0;
        while let Some((id, messages)) = self.hold.take_due(self.now.mono_ms, released) {
            released += 1;
            for message in messages {
                self.queue_media(id, message);
            }
        }
    }

    /// Takes the pong to a numbered ping, which may let the connection's output go on.
    pub(crate) fn confirm_media(&mut self, id: ConnId, number: u8) {
        let Some(conn) = self.conns.get_mut(id) else {
            return;
        };
        let Some(limit) = &mut conn.unsent_limit else {
            return;
        };

        let was_holding = limit.unconfirmed.is_holding();
        limit.unconfirmed.answer_number(number, self.now.mono_ms);
        if was_holding {
            self.mark_dirty(id);
        }
    }

    /// Gives a frame to the connection's channel if that takes it, and otherwise to the media lane of its outbox.
    fn queue_media(&mut self, id: ConnId, mut message: Bytes) {
        if let Some(channel) = self.channel(id)
            && let Some(shed) = self.channel_media(channel, id, &message)
        {
            self.metrics.media_shed.add(shed as u64);
            return;
        }

        let Some(conn) = self.conns.get_mut(id).filter(|conn| conn.is_open()) else {
            return;
        };
        if !conn.outbox.carries_media() {
            // From its first frame on, the connection hands over little at a time: what has left cannot be dropped.
            self.sockets.keep_unsent_short(conn.socket, self.now.mono_ms);
            if let Socket::Stream(_) = conn.socket {
                conn.unsent_limit = Some(Box::new(UnsentLimit::new(self.now.mono_ms)));
            }
        }

        if conn.blocked || conn.awaits_confirmation() {
            // The frame may stay queued for long, so copy it instead of keeping the whole read buffer alive.
            self.metrics.copied_bytes.add(message.len() as u64);
            message = Bytes::copy_from_slice(&message);
        }
        let shed = conn.outbox.push_media(self.now.mono_ms, message);
        self.mark_dirty(id);
        self.metrics.media_shed.add(shed as u64);
        self.metrics.messages_out.add(1);
    }
}
