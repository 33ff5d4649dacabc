//! Simulated sockets. The relay's output is a byte stream with a bounded buffer and latency, and can end at any byte. A
//! client's messages arrive whole or not at all.

pub use super::agenda::Line;
use super::agenda::{EventQueue, Scheduled};
use bytes::{Buf, Bytes, BytesMut};
use drover_engine::ConnId;
use drover_engine::core::Migration;
use drover_engine::core::outbox::{Outbound, Outbox};
use std::collections::{BTreeMap, VecDeque};

/// The first byte of an unfragmented WebSocket close frame.
const CLOSE_FIRST_BYTE: u8 = 0x88;
/// The first byte of an unfragmented WebSocket ping.
const PING_FIRST_BYTE: u8 = 0x89;

/// How many slices of an outbox are written in one step. The value does not matter, as steps repeat until none fits.
const SLICES_PER_STEP: usize = 16;

/// How far a message has been written to the socket.
pub enum Progress<'a> {
    /// The first byte of this framed message has been written.
    Started(&'a [u8]),
    /// The last byte of the started message has been written.
    Finished,
}

/// What a client puts on the wire.
pub(crate) enum Input {
    /// A binary message.
    Message(Bytes),
    /// A ping or pong.
    Activity,
    /// The end of the stream.
    End,
}

/// What a client reads.
pub(crate) enum Output {
    /// A binary message.
    Message(Bytes),
    /// A ping.
    Ping,
    /// A close frame.
    Close,
}

/// A connection's state at the relay.
pub(crate) enum Phase {
    /// The relay reads the connection's messages.
    Open,
    /// The connection is about to migrate to this shard.
    Migrating(usize, Box<Migration>),
    /// The connection is in the mailbox of its new shard.
    InTransit,
    /// The engine has closed the connection, but its outbox is still written.
    Closing,
    /// The relay has closed the socket.
    Gone,
}

/// One connection with both its ends.
pub(crate) struct Conn {
    /// The client at the other end.
    pub(crate) client: usize,
    /// The shard that owns the connection.
    pub(crate) shard: usize,
    /// The connection's id on its shard.
    pub(crate) id: ConnId,
    /// The connection's state as the relay sees it.
    pub(crate) phase: Phase,
    /// Whether the client believes the connection to be open.
    pub(crate) held: bool,
    /// The output that the engine has queued.
    pub(crate) outbox: Outbox,
    /// Input that the client has sent, and that has not reached the relay yet.
    input_in_transit: VecDeque<Input>,
    /// When the client's latest input is due to reach the relay. Later input must not overtake it.
    last_arrival_us: u64,
    /// Input that has reached the relay, and that the relay has not read yet.
    pub(crate) inbox: VecDeque<Input>,
    /// Whether the relay has stopped reading the connection for now.
    pub(crate) paused: bool,
    /// Whether the engine waits for capacity in the outbox.
    pub(crate) watched: bool,
    /// Whether the outbox is to be written at the end of the turn.
    pub(crate) dirty: bool,
    /// Bytes that the relay has written and the client has not read.
    socket: BytesMut,
    /// The capacity of `socket` in bytes, or 0 once the socket is dead.
    socket_max: usize,
    /// The bytes that the client has read so far of a message that is not complete yet.
    partial: BytesMut,
    /// Whether the client reads its socket.
    pub(crate) reading: bool,
    /// Whether the client's next read is scheduled.
    is_read_scheduled: bool,
    /// The number of unwritten bytes of the message that the relay is writing.
    message_bytes_left: usize,
}

/// All connections, and the events about them that the engine has yet to get.
pub(crate) struct Net {
    /// Every connection of the run, indexed by its [`Line`].
    pub(crate) conns: Vec<Conn>,
    by_id: BTreeMap<(usize, ConnId), Line>,
    /// For each shard, the ids that can be used again.
    free: Vec<Vec<ConnId>>,
    /// For each shard, how many values of `ConnId::index` it has used so far, which is also the next new value.
    opened: Vec<u32>,
    /// Connections to report to the engine as closed.
    pub(crate) closed: VecDeque<Line>,
    /// Connections to send to another shard.
    pub(crate) migrating: VecDeque<Line>,
    /// Paused connections that may be read again.
    pub(crate) resumed: VecDeque<Line>,
    /// Connections to report to the engine as having capacity in their outbox.
    pub(crate) has_room: VecDeque<Line>,
    /// For each shard, the connections to write at the end of its turn.
    pub(crate) dirty: Vec<Vec<Line>>,
    /// For each shard, the connections that have something to read.
    pub(crate) readable: Vec<Vec<Line>>,
    socket_max: usize,
}

impl Net {
    pub(crate) fn new(shards: usize, socket_max: usize) -> Self {
        Self {
            conns: Vec::new(),
            by_id: BTreeMap::new(),
            free: vec![Vec::new(); shards],
            opened: vec![0; shards],
            closed: VecDeque::new(),
            migrating: VecDeque::new(),
            resumed: VecDeque::new(),
            has_room: VecDeque::new(),
            dirty: vec![Vec::new(); shards],
            readable: vec![Vec::new(); shards],
            socket_max,
        }
    }

    /// Resets the relay's side after a crash: marks every connection as gone, and forgets the ids and pending events.
    pub(crate) fn restart(&mut self) {
        let shards = self.opened.len();
        let conns = std::mem::take(&mut self.conns);
        *self = Self::new(shards, self.socket_max);
        self.conns = conns;
        for conn in &mut self.conns {
            conn.phase = Phase::Gone;
        }
    }

    /// Opens a connection of this client on this shard. Returns the simulator's number for it, which never changes,
    /// and the engine's id, which is valid only on this shard and until it is freed.
    pub(crate) fn open(&mut self, client: usize, shard: usize) -> (Line, ConnId) {
        let line = self.conns.len();
        let id = self.next_id(shard);
        self.conns.push(Conn {
            client,
            shard,
            id,
            phase: Phase::Open,
            held: true,
            outbox: Outbox::default(),
            input_in_transit: VecDeque::new(),
            last_arrival_us: 0,
            inbox: VecDeque::new(),
            paused: false,
            watched: false,
            dirty: false,
            socket: BytesMut::new(),
            socket_max: self.socket_max,
            partial: BytesMut::new(),
            reading: true,
            is_read_scheduled: false,
            message_bytes_left: 0,
        });
        self.by_id.insert((shard, id), line);
        (line, id)
    }

    /// The open connection with this id on this shard.
    pub(crate) fn find(&self, shard: usize, id: ConnId) -> Option<Line> {
        let line = *self.by_id.get(&(shard, id))?;
        self.conns[line].is_open().then_some(line)
    }

    /// The connection with this id on this shard, even if it is closed and the engine does not know yet.
    pub(crate) fn by_id_any_phase(&self, shard: usize, id: ConnId) -> Option<Line> {
        self.by_id.get(&(shard, id)).copied()
    }

    fn next_id(&mut self, shard: usize) -> ConnId {
        if let Some(id) = self.free[shard].pop() {
            return id;
        }

        let index = self.opened[shard];
        self.opened[shard] += 1;
        ConnId { index, generation: 0 }
    }

    /// Frees the connection's id on its shard.
    pub(crate) fn forget(&mut self, line: Line) {
        let Conn { shard, id, .. } = self.conns[line];
        if self.by_id.remove(&(shard, id)).is_some() {
            self.free[shard].push(ConnId {
                index: id.index,
                generation: id.generation + 1,
            });
        }
    }

    /// A migrating connection arrives on its new shard, and gets an id there.
    pub(crate) fn migrate_in(&mut self, line: Line, shard: usize) -> ConnId {
        let id = self.next_id(shard);
        let conn = &mut self.conns[line];
        conn.shard = shard;
        conn.id = id;
        conn.phase = Phase::Open;
        conn.paused = false;
        conn.watched = false;
        conn.dirty = false;

        self.by_id.insert((shard, id), line);
        self.mark_dirty(line);
        id
    }

    /// Queues messages, to be written at the end of the turn. Returns whether the connection is open and they fit.
    pub(crate) fn push(&mut self, line: Line, out: Outbound) -> bool {
        self.mark_dirty(line);
        self.conns[line].is_open() && self.conns[line].outbox.push(out)
    }

    pub(crate) fn mark_dirty(&mut self, line: Line) {
        let conn = &mut self.conns[line];
        if !std::mem::replace(&mut conn.dirty, true) {
            self.dirty[conn.shard].push(line);
        }
    }

    pub(crate) fn mark_readable(&mut self, line: Line) {
        let shard = self.conns[line].shard;
        if !self.readable[shard].contains(&line) {
            self.readable[shard].push(line);
        }
    }

    /// Sends a client's input. It arrives after `latency_us`, and never before the client's earlier input.
    pub(super) fn write(&mut self, line: Line, input: Input, latency_us: u64, agenda: &mut EventQueue) {
        let conn = &mut self.conns[line];
        let at = agenda
            .now_us()
            .saturating_add(latency_us)
            .max(conn.last_arrival_us);
        conn.last_arrival_us = at;
        conn.input_in_transit.push_back(input);
        agenda.add(at, Scheduled::Arrives(line));
    }

    /// Moves the connection's oldest input in transit to its `inbox`. Returns the shard that can now read it, or `None`
    /// if the input was lost or the relay has closed the connection.
    pub(crate) fn arrive(&mut self, line: Line) -> Option<usize> {
        let conn = &mut self.conns[line];
        let input = conn.input_in_transit.pop_front()?;
        if matches!(conn.phase, Phase::Closing | Phase::Gone) {
            return None;
        }
        conn.inbox.push_back(input);
        self.mark_readable(line);
        Some(self.conns[line].shard)
    }

    /// Moves bytes from the outbox to the socket as far as it takes them, and schedules the client's read. `observe`
    /// is told which messages are started and finished.
    pub(super) fn flush(
        &mut self,
        line: Line,
        latency_us: u64,
        agenda: &mut EventQueue,
        mut observe: impl FnMut(Progress<'_>),
    ) {
        let conn = &mut self.conns[line];
        if matches!(conn.phase, Phase::Gone) {
            return;
        }

        let mut moved = false;
        loop {
            let mut taken = 0;
            for slice in conn.outbox.pieces().take(SLICES_PER_STEP) {
                let capacity = conn.socket_max.saturating_sub(conn.socket.len());
                let part = slice.len().min(capacity);
                conn.socket.extend_from_slice(&slice[..part]);
                taken += part;
                let mut at = 0;
                while at < part {
                    if conn.message_bytes_left == 0 {
                        // A message never spans two slices of the outbox, so its head and payload are both here, and
                        // the `else` is not expected to run.
                        let Some((head, len)) = message_len(&slice[at..]) else {
                            break;
                        };
                        conn.message_bytes_left = head + len;
                        observe(Progress::Started(&slice[at..at + conn.message_bytes_left]));
                    }
                    let step = conn.message_bytes_left.min(part - at);
                    at += step;
                    conn.message_bytes_left -= step;
                    if conn.message_bytes_left == 0 {
                        observe(Progress::Finished);
                    }
                }
                if part < slice.len() {
                    break;
                }
            }
            if taken == 0 {
                break;
            }
            conn.outbox.advance(taken);
            moved = true;
        }

        // An engine that waits for capacity is told once a quarter of the outbox is free. As in the real transport, it is
        // not told while the socket takes nothing.
        let is_stuck = !moved && !conn.outbox.is_empty();
        if conn.watched && !is_stuck && conn.outbox.capacity().is_quarter() {
            conn.watched = false;
            self.has_room.push_back(line);
        }

        if matches!(conn.phase, Phase::Closing) && conn.outbox.is_empty() {
            conn.phase = Phase::Gone;
            conn.inbox.clear();
            agenda.add(
                agenda.now_us().saturating_add(latency_us),
                Scheduled::ClientSeesReset(line),
            );
        }

        if moved {
            self.schedule_read(line, latency_us, agenda);
        }
    }

    pub(super) fn schedule_read(&mut self, line: Line, latency_us: u64, agenda: &mut EventQueue) {
        let conn = &mut self.conns[line];
        if conn.held && conn.reading && !conn.is_read_scheduled && !conn.socket.is_empty() {
            conn.is_read_scheduled = true;
            agenda.add(agenda.now_us().saturating_add(latency_us), Scheduled::Reads(line));
        }
    }

    /// The client reads up to `bytes_max` bytes. Returns the messages that this completes.
    pub(crate) fn read(&mut self, line: Line, bytes_max: usize) -> Vec<Output> {
        let conn = &mut self.conns[line];
        conn.is_read_scheduled = false;
        let taken = conn.socket.len().min(bytes_max);
        let part = conn.socket.split_to(taken);
        conn.partial.extend_from_slice(&part);

        let mut outputs = Vec::new();
        while let Some(output) = conn.next_message() {
            outputs.push(output);
        }
        outputs
    }

    /// Whether every client with an open connection has read all that was queued for it. A run waits for this because,
    /// while an outbox is full, the relay cannot tell its client that it has missed messages.
    pub(crate) fn is_read(&self) -> bool {
        let is_read = |conn: &Conn| conn.outbox.is_empty() && conn.socket.is_empty();
        let mut held = self.conns.iter().filter(|conn| conn.held && conn.is_open());
        held.all(is_read)
    }

    /// Whether both ends of every connection agree on whether it is open.
    pub(crate) fn is_settled(&self) -> bool {
        let agree = |conn: &Conn| if conn.held { conn.is_open() } else { conn.is_gone() };
        self.closed.is_empty() && self.conns.iter().all(agree)
    }

    /// The number of bytes that wait in the socket for the client to read them.
    pub(crate) fn unread(&self, line: Line) -> usize {
        self.conns[line].socket.len()
    }

    /// Whether the outbox holds bytes that the socket has not taken.
    pub(crate) fn is_backed_up(&self, line: Line) -> bool {
        !self.conns[line].outbox.is_empty()
    }

    /// Whether the socket is dead.
    pub(crate) fn is_cut(&self, line: Line) -> bool {
        self.conns[line].socket_max == 0
    }

    /// The socket dies. Messages on their way to the relay are lost, and the client can read only `bytes_kept` more
    /// bytes.
    pub(crate) fn cut(&mut self, line: Line, bytes_kept: usize) {
        let conn = &mut self.conns[line];
        conn.input_in_transit.clear();
        conn.socket.truncate(bytes_kept);
        conn.socket_max = 0;
    }
}

impl Conn {
    /// Whether the relay accepts frames on this connection.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open)
    }

    /// Whether the relay has closed the socket.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.phase, Phase::Gone)
    }

    /// Takes the next message from what the client has read, if it is complete.
    fn next_message(&mut self) -> Option<Output> {
        let bytes = &mut self.partial;
        let (head, len) = message_len(bytes)?;
        if bytes.len() < head + len {
            return None;
        }

        let opcode = bytes[0];
        bytes.advance(head);
        let payload = bytes.split_to(len).freeze();
        Some(match opcode {
            PING_FIRST_BYTE => Output::Ping,
            CLOSE_FIRST_BYTE => Output::Close,
            _ => Output::Message(payload),
        })
    }
}

/// Lengths of the head and of the payload of the WebSocket message that begins here.
pub(crate) fn message_len(bytes: &[u8]) -> Option<(usize, usize)> {
    // The second byte is the length itself, or announces a length of 16 or 64 bits.
    match *bytes.get(1)? {
        126 => Some((4, u16::from_be_bytes(bytes.get(2..4)?.try_into().ok()?).into())),
        127 => Some((
            10,
            u64::from_be_bytes(bytes.get(2..10)?.try_into().ok()?) as usize,
        )),
        short => Some((2, short.into())),
    }
}

/// Splits `run`, a sequence of framed WebSocket messages, into their payloads.
pub fn messages(mut run: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (head, len) = message_len(run)?;
        let payload = run.get(head..head + len)?;
        run = &run[head + len..];
        Some(payload)
    })
}
