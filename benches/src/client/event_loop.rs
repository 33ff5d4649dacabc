//! The event loop of the scenarios that exchange bytes: many connections on one thread, driven by a [`Load`].
//!
//! Each turn reads every readable socket, passes the messages to the load without copying them, and then
//! writes the load's output with one write per socket.

use crate::base::error::{Doing, Error};
use crate::client::blocking::{BlockingClient, upgrade_request};
use crate::client::buffered::{BUFFER_BYTES, Buffered};
use crate::client::connection::shared::{self, CLIENTS_PER_SOCKET, SocketShare};
use crate::client::connection::udp::Udp;
use crate::client::connection::{ByteStream, Target};
use crate::client::poller::{self, Poller, Ready};
use crate::client::wsframe;
use bytes::BytesMut;
use drover_wire::id::GroupId;
use mio::Interest;
use quinn_proto::EcnCodepoint;
use std::collections::VecDeque;
use std::net::SocketAddr;

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time that one turn spends on QUIC handshakes. Real clients each have a processor of their own. Here they share
/// one thread, on which thousands of handshakes would keep all other clients from answering the relay for seconds.
const HANDSHAKE_TIME: Duration = Duration::from_millis(1);

/// A workload that drives the connections of a [`Net`].
pub(crate) trait Load {
    /// Handles one WebSocket message that has arrived on the connection with this number.
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error>;

    /// Lets the load account for the messages that it has just received on `connection`, and append the bytes that it
    /// wants to send there to `out`. It is called after all messages of a read were delivered, and by [`Net::nudge`].
    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error>;

    /// A connection has failed. If the load returns no error, the loop ignores that connection until it is
    /// [opened](Net::open) again.
    fn failed(&mut self, _connection: usize, error: Error) -> Result<(), Error> {
        Err(error)
    }
}

/// A packet that has arrived on a shared socket.
struct Packet {
    /// The number of the connection that it is addressed to.
    number: usize,
    from: SocketAddr,
    ecn: Option<EcnCodepoint>,
    data: BytesMut,
}

/// One connection of the loop.
struct Conn {
    socket: Buffered,
    /// Whether the connection's messages are deliberately left unread, to imitate a stalled reader. See [`Net::stall`].
    is_stalled: bool,
    has_failed: bool,
}

/// An epoll loop and its connections.
pub(crate) struct Net {
    poller: Poller,
    conns: Vec<Conn>,
    /// The sockets of the QUIC connections that [`Net::open`] has made.
    shared: Vec<Arc<Udp>>,
    buffer: Vec<u8>,
    /// The connections to serve in this turn.
    ready: Vec<Ready>,
    /// The packets of QUIC connections in their handshake, oldest first. See [`HANDSHAKE_TIME`].
    handshake_packets: VecDeque<Packet>,
    messages: u64,
}

/// The epoll token of the first socket in [`Net::shared`]. Lower tokens are the numbers of connections.
const FIRST_SHARED: usize = usize::MAX / 2;

impl Net {
    /// Creates an event loop that has no connections yet.
    pub(crate) fn new() -> Result<Self, Error> {
        Ok(Self {
            poller: Poller::new()?,
            ready: Vec::new(),
            handshake_packets: VecDeque::new(),
            messages: 0,

            conns: Vec::new(),
            shared: Vec::new(),
            buffer: vec![0; BUFFER_BYTES],
        })
    }

    /// Adds a connection. Connections are numbered from 0.
    pub(crate) fn add(&mut self, client: BlockingClient) -> Result<usize, Error> {
        let (mut stream, carry) = client.into_parts();
        let number = self.conns.len();
        stream.register(&self.poller.poll, number)?;
        self.conns.push(Conn::new(stream, carry));
        self.flush(number)?;
        Ok(number)
    }

    /// Makes a new connection, whose handshake begins with the first frame that is sent on it. Over QUIC it shares a socket.
    /// `number` is the next free one, or that of a connection to replace. The replaced stream is returned, and closes
    /// when it is dropped.
    pub(crate) fn open(&mut self, number: usize, target: &Target) -> Result<Option<ByteStream>, Error> {
        let stream = self.prepare(number, target)?;
        self.install(number, target, stream)
    }

    /// As [`Self::open`], but a QUIC connection has a socket of its own, as that of a real client has.
    pub(crate) fn open_unshared(
        &mut self,
        number: usize,
        target: &Target,
    ) -> Result<Option<ByteStream>, Error> {
        let mut stream = target.connect()?;
        // `install` watches only TCP sockets, since the shared ones are watched already.
        if matches!(stream, ByteStream::Quic(_)) {
            stream.register(&self.poller.poll, number)?;
        }
        self.install(number, target, stream)
    }

    /// The first half of [`Self::open`], which takes most of its time. A connection with this number is not disturbed.
    pub(crate) fn prepare(&mut self, number: usize, target: &Target) -> Result<ByteStream, Error> {
        target.connect_sharing(|relay| self.share(number, relay))
    }

    /// The second half of [`Self::open`], for the `stream` that [`Self::prepare`] has returned.
    pub(crate) fn install(
        &mut self,
        number: usize,
        target: &Target,
        stream: ByteStream,
    ) -> Result<Option<ByteStream>, Error> {
        let mut conn = Conn::new(stream, Vec::new());
        if !matches!(conn.socket.stream, ByteStream::Quic(_)) {
            conn.socket.stream.register(&self.poller.poll, number)?;
            conn.socket.out = upgrade_request(target).into_bytes();
            conn.socket.held_until_upgrade = Some(Vec::new());
        }

        if number == self.conns.len() {
            self.conns.push(conn);
            return Ok(None);
        }
        Ok(Some(
            std::mem::replace(&mut self.conns[number], conn).socket.stream,
        ))
    }

    /// Returns the shared UDP socket that the QUIC connection with this number uses. The sockets are bound as they are
    /// needed.
    fn share(&mut self, number: usize, relay: SocketAddr) -> Result<SocketShare, Error> {
        let index = number / CLIENTS_PER_SOCKET;
        while self.shared.len() <= index {
            let udp = Udp::bind_for(relay).doing("bind a UDP socket")?;
            poller::watch(
                &self.poller.poll,
                &udp.socket,
                FIRST_SHARED + self.shared.len(),
                Interest::READABLE,
            )?;
            self.shared.push(Arc::new(udp));
        }
        Ok(SocketShare {
            udp: Arc::clone(&self.shared[index]),
            number: number as u32,
        })
    }

    /// The keep-alives that the relay has sent to the present connections.
    pub(crate) fn keep_alives(&self) -> u64 {
        self.conns
            .iter()
            .map(|conn| conn.socket.pings + conn.socket.stream.keep_alives())
            .sum()
    }

    /// The number of connections.
    pub(crate) fn connections(&self) -> usize {
        self.conns.len()
    }

    /// The number of messages received so far.
    pub(crate) fn messages(&self) -> u64 {
        self.messages
    }

    /// Whether the last turn has left packets of handshakes for the next.
    pub(crate) fn has_waiting_handshakes(&self) -> bool {
        !self.handshake_packets.is_empty()
    }

    /// Nanoseconds since the loop was made.
    pub(crate) fn now_ns(&self) -> u64 {
        self.poller.now_ns()
    }

    /// Like [`Net::turn`], but the timeout has microsecond precision, whereas epoll's has millisecond
    /// precision.
    pub(crate) fn turn_until(&mut self, due_ns: u64, load: &mut impl Load) -> Result<(), Error> {
        let timeout = self.poller.wake_at(due_ns)?;
        self.turn(timeout, load)
    }

    /// Waits for at most this long, then serves every socket that is ready.
    pub(crate) fn turn(&mut self, timeout: Option<Duration>, load: &mut impl Load) -> Result<(), Error> {
        crate::base::interruption::check_load()?;
        self.wait(timeout)?;

        for at in 0..self.ready.len() {
            let Ready { number, is_readable } = self.ready[at];
            if self.conns[number].has_failed {
                continue;
            }
            let served = if is_readable {
                self.serve(number, load)
            } else {
                self.flush(number)
            };
            if let Err(error) = served {
                load.failed(number, error)?;
                self.conns[number].has_failed = true;
            }
        }
        Ok(())
    }

    /// Waits for at most this long, and lists the connections that are ready.
    fn wait(&mut self, timeout: Option<Duration>) -> Result<(), Error> {
        let timeout = if self.has_waiting_handshakes() {
            Some(Duration::ZERO)
        } else {
            timeout
        };
        self.ready.clear();
        for event in self.poller.wait(timeout)? {
            match event.number.checked_sub(FIRST_SHARED) {
                Some(udp_socket) => read_shared(
                    &self.shared[udp_socket],
                    &mut self.conns,
                    &mut self.ready,
                    &mut self.handshake_packets,
                )?,
                None => self.ready.push(event),
            }
        }

        let began = Instant::now();
        while let Some(packet) = self.handshake_packets.pop_front() {
            packet.deliver(Instant::now(), &mut self.conns, &mut self.ready);
            if began.elapsed() > HANDSHAKE_TIME {
                break;
            }
        }

        self.poller.add_due(&mut self.ready, &mut |number| {
            self.conns[number].socket.stream.deadline()
        });
        Ok(())
    }

    /// Stops reading the messages of `group` on one connection, or resumes reading with `None`. Unless the connection
    /// has a QUIC stream for each group, this stops all reading from it.
    pub(crate) fn stall(
        &mut self,
        number: usize,
        group: Option<GroupId>,
        load: &mut impl Load,
    ) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        let has_streams = match &mut conn.socket.stream {
            ByteStream::Quic(quic) => quic.stall(group),
            _ => false,
        };
        conn.is_stalled = group.is_some() && !has_streams;
        self.serve(number, load)
    }

    fn serve(&mut self, number: usize, load: &mut impl Load) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        if conn.is_stalled {
            return conn.socket.stream.acknowledge();
        }
        conn.socket.receive(&mut self.buffer, |message| {
            self.messages += 1;
            load.message(number, message)
        })?;
        self.nudge(number, load)
    }

    /// Writes a connection's output, and schedules its stream's timer if that is now due earlier.
    fn flush(&mut self, number: usize) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        conn.socket.flush()?;
        self.poller.schedule(number, conn.socket.stream.deadline());
        Ok(())
    }

    /// Sends one frame on this connection, without going through a [`Load`]. While the WebSocket upgrade is unanswered,
    /// the frame is held back.
    pub(crate) fn send(&mut self, number: usize, frame: &[u8]) -> Result<(), Error> {
        let conn = &mut self.conns[number];
        wsframe::put_message(
            frame,
            conn.socket
                .held_until_upgrade
                .as_mut()
                .unwrap_or(&mut conn.socket.out),
        );
        self.flush(number)
    }

    /// Asks `load` once for the bytes that it wants to send on this connection, and writes them. No read is needed.
    pub(crate) fn nudge(&mut self, number: usize, load: &mut impl Load) -> Result<(), Error> {
        let now_ns = self.now_ns();
        let conn = &mut self.conns[number];
        load.settle(number, now_ns, &mut conn.socket.out)?;
        self.flush(number)
    }
}

/// Delivers the packets of a shared socket. Those of connections in their handshake go to `handshake_packets` instead.
fn read_shared(
    udp: &Udp,
    conns: &mut [Conn],
    ready: &mut Vec<Ready>,
    handshake_packets: &mut VecDeque<Packet>,
) -> Result<(), Error> {
    let now = Instant::now();
    let received = udp.receive(|from, ecn, data| {
        let Some(number) = shared::addressee(&data) else {
            return;
        };
        let packet = Packet {
            number,
            from,
            ecn,
            data,
        };
        match conns.get(number).map(|conn| &conn.socket.stream) {
            Some(ByteStream::Quic(stream)) if stream.quic.is_handshaking() => {
                handshake_packets.push_back(packet)
            }
            _ => packet.deliver(now, conns, ready),
        }
    });
    received.doing("receive")
}

impl Packet {
    /// Gives the packet to its connection, and lists that as ready to be read.
    fn deliver(self, now: Instant, conns: &mut [Conn], ready: &mut Vec<Ready>) {
        let number = self.number;
        let Some(ByteStream::Quic(stream)) = conns.get_mut(number).map(|conn| &mut conn.socket.stream) else {
            return;
        };
        stream.quic.deliver(now, self.from, self.ecn, self.data);

        let is_listed = ready
            .last()
            .is_some_and(|last| last.number == number && last.is_readable);
        if !is_listed {
            ready.push(Ready {
                number,
                is_readable: true,
            });
        }
    }
}

impl Conn {
    fn new(stream: ByteStream, carry: Vec<u8>) -> Self {
        Self {
            socket: Buffered::new(stream, carry),
            is_stalled: false,
            has_failed: false,
        }
    }
}
