//! What clients do, and what a test can see of their connections.

use super::Host;
use crate::conn::{C, Conn, Input, PONG, Phase};
use bytes::Bytes;
use drover_engine::core::outbox::{Capacity, MESSAGES_MAX, Outbound};
use drover_engine::core::{CloseHow, CloseReason};
use drover_engine::{Event, Opening, Peer, Protocol};

impl Host {
    /// A connection accepted on this shard of a node.
    pub fn accept_on(&mut self, node: usize, shard: usize, protocol: Protocol, opening: Opening) -> C {
        let shard = self.out.shards_of(node).start + shard;
        let at = self.out.conns.len();
        self.out.conns.push(Conn::new(shard, protocol));
        let id = self.out.attach(at, shard);
        self.on(shard, |shard, now, fx| shard.open(now, id, protocol, opening, fx));
        self.settle();
        C(at)
    }

    /// A client connects to the node, and reads its greeting. The node's shards take turns.
    pub fn dial(&mut self, node: usize, protocol: Protocol, target: &str, identity: Option<[u8; 32]>) -> C {
        let mut opening = Opening::from(Peer {
            source: "192.0.2.1".into(),
        });
        opening.target = target.into();
        opening.identity = identity;
        let c = self.accept_on(node, self.shard_in_turn(), protocol, opening);
        self.pump();
        c
    }

    /// Which of a node's shards gets the next connection.
    pub(super) fn shard_in_turn(&self) -> usize {
        self.out.conns.len() % self.out.shards_per_node
    }

    /// Sends a message and runs the host, without consuming the answers.
    pub fn say(&mut self, c: C, message: impl Into<Bytes>) {
        self.push(c, message);
        self.pump();
    }

    /// Puts a message on the wire; it is read when the host is pumped.
    pub fn push(&mut self, c: C, message: impl Into<Bytes>) {
        self.out.conns[c.0]
            .inbox
            .push_back(Input::Message(message.into()));
    }

    /// Puts a text message on the wire.
    pub fn push_text(&mut self, c: C) {
        self.out.conns[c.0].inbox.push_back(Input::Text);
    }

    /// Puts a ping on the wire.
    pub fn push_ping(&mut self, c: C) {
        self.out.conns[c.0].inbox.push_back(Input::Ping);
    }

    /// Puts a pong on the wire.
    pub fn push_pong(&mut self, c: C) {
        self.out.conns[c.0].inbox.push_back(Input::Pong);
    }

    /// Pongs the client has read.
    pub fn pongs(&self, c: C) -> usize {
        self.out.conns[c.0].pongs
    }

    /// The client sends a close frame and still reads the remaining output.
    pub fn push_close(&mut self, c: C) {
        self.out.conns[c.0].inbox.push_back(Input::Left);
    }

    /// Has later turns skip all connections so far, which must have ended. Thousands of them would slow every turn.
    pub fn retire_connections(&mut self) {
        let conns = &self.out.conns[self.out.retired..];
        assert!(conns.iter().all(|conn| matches!(conn.phase, Phase::Gone)));
        self.out.retired = self.out.conns.len();
    }

    /// The client drops the connection.
    pub fn hang_up(&mut self, c: C) {
        let conn = &mut self.out.conns[c.0];
        if conn.is_open() {
            conn.phase = Phase::Gone;
            self.out.closed.push_back(c.0);
        }
        self.pump();
    }

    /// A write to the connection has failed. The relay goes on reading what the client had sent.
    pub fn lose(&mut self, c: C) {
        self.out.conns[c.0].lost = true;
    }

    /// The client's full socket has taken some bytes.
    pub fn progress(&mut self, c: C) {
        let Conn { shard, id, .. } = self.out.conns[c.0];
        self.on(shard, |shard, now, fx| shard.progressed(now, id, fx));
        self.pump();
    }

    /// The transport reports a sign of the client's life that is no message.
    pub fn activity(&mut self, c: C) {
        let Conn { shard, id, .. } = self.out.conns[c.0];
        self.handle(shard, Event::Activity { conn: id });
        self.pump();
    }

    /// The client stops reading, and its outbox has no room left.
    pub fn fill_outbox(&mut self, c: C) {
        self.stop_reading(c, 0);
        self.out.conns[c.0].outbox.force(Outbound {
            bytes: [PONG, 0].repeat(MESSAGES_MAX).into(),
            messages: MESSAGES_MAX as u32,
            cost: 0,
        });
    }

    /// The client stops reading; its socket buffers this many more bytes.
    pub fn stop_reading(&mut self, c: C, socket_bytes_max: usize) {
        let conn = &mut self.out.conns[c.0];
        (conn.reading, conn.socket_bytes_max) = (false, socket_bytes_max);
    }

    pub fn read_again(&mut self, c: C) {
        self.out.conns[c.0].reading = true;
        self.out.conns[c.0].dirty = true;
        self.pump();
    }

    /// The client takes about this many bytes and stops again.
    pub fn read_some(&mut self, c: C, bytes: usize) {
        self.out.conns[c.0].socket_bytes_max += bytes;
        self.out.conns[c.0].dirty = true;
        self.pump();
    }

    /// The next message the client has read.
    pub fn take(&mut self, c: C) -> Option<Bytes> {
        self.out.conns[c.0].received.pop_front()
    }

    /// All messages the client has read.
    pub fn take_all(&mut self, c: C) -> Vec<Bytes> {
        self.out.conns[c.0].received.drain(..).collect()
    }

    /// How the relay ended the connection, if it did.
    pub fn closed(&self, c: C) -> Option<(CloseHow, CloseReason)> {
        self.out.conns[c.0].closed
    }

    /// The WebSocket close code, if the connection has ended. 1005 stands for none, and 1006 for a lost socket.
    pub fn close_code(&self, c: C) -> Option<u16> {
        self.out.conns[c.0].close_code
    }

    /// Whether the relay has paused reading.
    pub fn is_paused(&self, c: C) -> bool {
        self.out.conns[c.0].paused
    }

    /// Whether the relay still takes frames of this connection.
    pub fn is_open(&self, c: C) -> bool {
        self.out.conns[c.0].is_open()
    }

    pub fn pings(&self, c: C) -> usize {
        self.out.conns[c.0].pings
    }

    /// Messages sent by the client that the relay has not read.
    pub fn unread(&self, c: C) -> usize {
        self.out.conns[c.0].inbox.len()
    }

    pub fn capacity(&self, c: C) -> Capacity {
        self.out.conns[c.0].outbox.capacity()
    }

    pub fn is_authenticated(&self, c: C) -> bool {
        self.out.conns[c.0].authenticated
    }

    /// The shard the connection lives on, and how often it moved.
    pub fn place(&self, c: C) -> (usize, usize) {
        (self.out.conns[c.0].shard, self.out.conns[c.0].moves)
    }
}
