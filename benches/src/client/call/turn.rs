//! A minimal TURN client (RFC 8656) for calls.
//!
//! TURN has no fan-out, so a participant sends each frame once per recipient, on a channel bound to that recipient's own
//! UDP socket. This is the cheapest use of TURN: one packet in and one out per delivery, without authentication or DTLS.
//! The copies leave in one system call, so that sending them costs the generator less than relaying them costs the server.

use super::drops::Drops;
use super::frame::{self, MediaFrame};
use super::mapping::{Each, Gaps, Mapping};
use super::message::{Message, Picture};
use crate::base::error::{Doing as _, Error};
use crate::base::keys::random;
use crate::client::connection::udp::SOCKET_BUFFER_BYTES;
use crate::client::poller;
use crate::link::Port;
use std::collections::VecDeque;

use quinn_udp::{Transmit, UdpSocketState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

const COOKIE: u32 = 0x2112_a442;
const ALLOCATE: u16 = 0x0003;
const CHANNEL_BIND: u16 = 0x0009;
const SUCCESS: u16 = 0x0100;
const CHANNEL_NUMBER: u16 = 0x000c;
const XOR_PEER_ADDRESS: u16 = 0x0012;
const REQUESTED_TRANSPORT: u16 = 0x0019;
/// The value of [`REQUESTED_TRANSPORT`] that asks for UDP: its protocol number and three reserved bytes.
const TRANSPORT_UDP: [u8; 4] = [17, 0, 0, 0];
/// How the value of `XOR_PEER_ADDRESS` begins for IPv4: a reserved byte and the address family.
const FAMILY_IPV4: [u8; 2] = [0, 1];
const FIRST_CHANNEL: u16 = 0x4000;
/// How many times a request is sent, a second apart, before it fails.
const ATTEMPTS: usize = 5;
/// The most UDP payload in a packet on the emulated link. The kernel fragments a larger one only if it is sent alone.
const PACKET_BYTES_MAX: usize = 1472;

/// The UDP socket of a call's participant. Each piece is a packet that holds a MEDIA frame.
pub(crate) struct Participant {
    /// The frames for which the socket has had no room.
    unsent: VecDeque<Vec<u8>>,
    socket: Arc<UdpSocket>,
    server: SocketAddr,
    channels: u16,
    sender: Arc<UdpSocketState>,
}

/// The sockets of all participants. They are bound before anybody joins, because a sender needs its recipients' ports.
pub(crate) struct Sockets {
    server: SocketAddr,
    /// This machine's address on the way to the server.
    host: IpAddr,
    sockets: Vec<Arc<UdpSocket>>,
    sender: Arc<UdpSocketState>,
}

impl Sockets {
    pub(crate) fn bind(server: SocketAddr, count: usize) -> io::Result<Self> {
        // The sender's state turns on options for QUIC in the socket that it probes, so it gets one of its own.
        let probed = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        probed.connect(server)?;
        let host = probed.local_addr()?.ip();

        let bind = |_| {
            let socket = UdpSocket::bind((host, 0))?;
            // The default buffer is too small for a key frame.
            socket2::SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
            socket.set_read_timeout(Some(Duration::from_secs(1)))?;
            Ok(Arc::new(socket))
        };
        Ok(Self {
            server,
            host,
            sockets: (0..count).map(bind).collect::<io::Result<_>>()?,
            sender: Arc::new(UdpSocketState::new((&probed).into())?),
        })
    }

    /// Gives the participant with this number an allocation, and a channel to each of the `recipients`. Without any, it
    /// needs nothing of the server.
    pub(crate) fn join(&self, number: usize, recipients: &[usize]) -> io::Result<Participant> {
        let IpAddr::V4(host) = self.host else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        let participant = Participant {
            unsent: VecDeque::new(),
            socket: Arc::clone(&self.sockets[number]),
            server: self.server,
            channels: recipients.len() as u16,
            sender: Arc::clone(&self.sender),
        };
        if !recipients.is_empty() {
            participant.request(ALLOCATE, &field(REQUESTED_TRANSPORT, &TRANSPORT_UDP))?;
        }

        for (channel, recipient) in (FIRST_CHANNEL..).zip(recipients) {
            let port = self.sockets[*recipient].local_addr()?.port() ^ (COOKIE >> 16) as u16;
            let ip = host.to_bits() ^ COOKIE;
            let peer = [&FAMILY_IPV4[..], &port.to_be_bytes(), &ip.to_be_bytes()].concat();
            // Two reserved bytes follow the channel's number.
            let channel = field(CHANNEL_NUMBER, &(u32::from(channel) << 16).to_be_bytes());
            participant.request(CHANNEL_BIND, &[channel, field(XOR_PEER_ADDRESS, &peer)].concat())?;
        }
        Ok(participant)
    }
}

/// Encodes a type, a length and a value, which is the layout of both a STUN attribute and a ChannelData message.
fn field(kind: u16, value: &[u8]) -> Vec<u8> {
    [&kind.to_be_bytes(), &(value.len() as u16).to_be_bytes(), value].concat()
}

impl Participant {
    /// Sends a STUN request until the server answers it with success.
    fn request(&self, method: u16, attributes: &[u8]) -> io::Result<()> {
        let mut message = field(method, attributes);
        // In a STUN header, the cookie and a random transaction id follow the type and the length.
        message.splice(4..4, COOKIE.to_be_bytes().into_iter().chain(random::<12>()));

        let mut answer = [0; 512];
        for _ in 0..ATTEMPTS {
            self.socket.send_to(&message, self.server)?;
            while self.socket.recv(&mut answer).is_ok() {
                if answer[..2] == (method | SUCCESS).to_be_bytes() && answer[4..20] == message[4..20] {
                    return Ok(());
                }
            }
        }
        Err(io::Error::other(format!("TURN method {method} did not succeed")))
    }

    /// Sends a copy of `payload` on each channel.
    fn send_to_all(&self, payload: &[u8]) -> io::Result<()> {
        let channels = FIRST_CHANNEL..FIRST_CHANNEL + self.channels;
        let copies = Vec::from_iter(channels.map(|channel| field(channel, payload)));

        // A batch must stay below 64 KiB, which this many of the largest frames do.
        let mut batch_size = self.sender.max_gso_segments().min(32);
        if !self.server.ip().is_loopback() && copies.iter().any(|copy| copy.len() > PACKET_BYTES_MAX) {
            batch_size = 1;
        }

        for batch in copies.chunks(batch_size) {
            let transmit = Transmit {
                destination: self.server,
                ecn: None,
                contents: &batch.concat(),
                segment_size: Some(batch[0].len()),
                src_ip: None,
            };
            self.sender.try_send((&self.socket).into(), &transmit)?;
        }
        Ok(())
    }
}

impl Mapping for Participant {
    fn register(&mut self, poll: &mio::Poll, number: usize) -> Result<(), Error> {
        self.socket
            .set_nonblocking(true)
            .doing("make a socket non-blocking")?;
        poller::watch(poll, &*self.socket, number, mio::Interest::READABLE)
    }

    fn port(&self) -> io::Result<Port> {
        Ok(Port::Udp(self.socket.local_addr()?.port()))
    }

    fn gaps(&self) -> Gaps {
        Gaps::AreLoss
    }

    fn send(&mut self, picture: &Picture) -> Result<(), Error> {
        for frame in MediaFrame::all(picture) {
            let mut payload = Vec::with_capacity(frame.len());
            frame.put(&mut payload);
            self.unsent.push_back(payload);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Error> {
        while let Some(payload) = self.unsent.front() {
            match self.send_to_all(payload) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                sent => sent.doing("send")?,
            }
            self.unsent.pop_front();
        }
        Ok(())
    }

    fn backlog_bytes(&self) -> usize {
        self.unsent.iter().map(Vec::len).sum()
    }

    fn receive(&mut self, buffer: &mut [u8], each: Each<'_>) -> Result<(), Error> {
        loop {
            let payload = match self.socket.recv(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                count => &buffer[..count.doing("receive")?],
            };
            each(frame::read(payload).map_or(Message::Frame(payload), Message::Piece));
        }
    }

    fn drops(&self) -> Drops {
        Drops::of_socket(&*self.socket)
    }
}
