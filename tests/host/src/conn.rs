//! Both ends of one connection: the relay's outbox and framing state, a socket buffer of a chosen size, and a client that
//! may stop reading.

use bytes::{Buf, Bytes, BytesMut};
use drover_engine::core::Migration;
use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::core::outbox::Outbox;
use drover_engine::{ConnId, Protocol, federation};
use std::collections::VecDeque;

/// A connection's index, in order of opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct C(pub usize);

/// The first bytes of WebSocket frames.
const TEXT: u8 = 0x81;
const BINARY: u8 = 0x82;
pub(crate) const PING: u8 = 0x89;
pub(crate) const PONG: u8 = 0x8a;

/// What a client puts on the wire.
pub(crate) enum Input {
    Message(Bytes),
    Text,
    Ping,
    Pong,
    /// End of input.
    Left,
}

/// Where a connection is in its life, seen from the relay.
pub(crate) enum Phase {
    Open,
    /// Migrating to that shard.
    Moving(usize, Box<Migration>),
    /// Closed by the engine; queued output is still sent.
    Leaving,
    Gone,
}

pub(crate) struct Conn {
    pub shard: usize,
    pub id: ConnId,
    pub protocol: Protocol,
    pub phase: Phase,
    pub outbox: Outbox,
    /// Sent by the client, not read by the relay.
    pub inbox: VecDeque<Input>,
    /// The relay has paused reading.
    pub paused: bool,
    /// The client is gone, and the relay knows it. Its input is still served.
    pub lost: bool,
    /// The shard waits for capacity in the outbox.
    pub watched: bool,
    /// The shard waits until the outbox is empty.
    pub awaits_written: bool,
    /// The turn ends with a flush of this connection.
    pub dirty: bool,
    /// Bytes that the socket buffers while the client is not reading.
    pub socket_bytes_max: usize,
    socket: BytesMut,
    /// Whether the client reads.
    pub reading: bool,
    /// Whole messages the client has read and the test has not looked at.
    pub received: VecDeque<Bytes>,
    pub pings: usize,
    pub pongs: usize,
    pub closed: Option<(CloseHow, CloseReason)>,
    pub close_code: Option<u16>,
    pub authenticated: bool,
    pub moves: usize,
    /// The shard that has forwarded it to another node, and its id there.
    pub accepted: Option<(usize, ConnId)>,
}

impl Conn {
    /// A connection that is yet to be attached to its shard, which gives it its id.
    pub(crate) fn new(shard: usize, protocol: Protocol) -> Self {
        Self {
            shard,
            id: ConnId {
                index: 0,
                generation: 0,
            },
            protocol,
            phase: Phase::Open,
            outbox: Outbox::default(),
            inbox: VecDeque::new(),
            paused: false,
            lost: false,
            watched: false,
            awaits_written: false,
            dirty: false,
            socket_bytes_max: 0,
            socket: BytesMut::new(),
            reading: true,
            received: VecDeque::new(),
            pings: 0,
            pongs: 0,
            closed: None,
            close_code: None,
            authenticated: false,
            moves: 0,
            accepted: None,
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    /// Moves as many bytes as possible from the outbox through the socket to the client. Returns whether any moved.
    pub(crate) fn flush(&mut self) -> bool {
        let mut moved = false;
        loop {
            if self.reading {
                self.read();
            }
            let max = if self.reading {
                usize::MAX
            } else {
                self.socket_bytes_max
            };
            let mut taken = 0;
            for slice in self.outbox.pieces().take(16) {
                let capacity = max.saturating_sub(self.socket.len());
                let part = slice.len().min(capacity);
                self.socket.extend_from_slice(&slice[..part]);
                taken += part;
                if part < slice.len() {
                    break;
                }
            }
            if taken == 0 {
                return moved;
            }
            self.outbox.advance(taken);
            moved = true;
        }
    }

    /// Lets the client read all complete messages in the socket.
    fn read(&mut self) {
        while self.socket.len() >= 2 {
            let (head, len) = match self.socket[1] {
                126 if self.socket.len() >= 4 => {
                    (4, u64::from(u16::from_be_bytes([self.socket[2], self.socket[3]])))
                }
                127 if self.socket.len() >= 10 => (
                    10,
                    u64::from_be_bytes(self.socket[2..10].try_into().expect("8 bytes")),
                ),
                126 | 127 => return,
                short => (2, u64::from(short)),
            };
            let len = len as usize;
            if self.socket.len() < head + len {
                return;
            }
            let opcode = self.socket[0];
            self.socket.advance(head);
            let payload = self.socket.split_to(len).freeze();
            // The federation hub is the only protocol that speaks text.
            let is_hub = self.protocol == federation::PROTOCOL;
            match opcode {
                TEXT if is_hub => self.received.push_back(payload),
                BINARY if !is_hub => self.received.push_back(payload),
                PING => self.pings += 1,
                PONG => self.pongs += 1,
                other => panic!("the relay sent a WebSocket message of head {other:#x}"),
            }
        }
    }
}
