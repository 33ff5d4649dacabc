//! A minimal TURN client (RFC 8656) for calls.
//!
//! TURN has no fan-out, so a participant sends each frame once per recipient, on a channel bound to that recipient's own
//! UDP socket. This is the cheapest use of TURN: one packet in and one out per delivery, without authentication or DTLS.
//! The copies leave in one system call, so that sending them costs the generator less than relaying them costs the server.

use crate::keys::random;
use crate::wsframe;
use quinn_udp::{Transmit, UdpSocketState};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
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

/// The UDP socket of a call's participant, which is read and written like a WebSocket. A write sends the payload of
/// a masked WebSocket message as it is, so the recipients read it with the mask still applied.
pub(crate) struct Participant {
    pub(crate) socket: UdpSocket,
    server: SocketAddr,
    channels: u16,
    sender: Arc<UdpSocketState>,
}

/// Sets up one call on the TURN server: each participant gets an allocation, and a channel to every other participant.
pub(crate) fn call(server: SocketAddr, participants: usize) -> io::Result<Vec<Participant>> {
    let sockets = (0..participants)
        .map(|_| UdpSocket::bind("127.0.0.1:0"))
        .collect::<io::Result<Vec<_>>>()?;
    let ports = sockets
        .iter()
        .map(|socket| Ok(socket.local_addr()?.port()))
        .collect::<io::Result<Vec<_>>>()?;

    // This turns on options for QUIC in the socket that it probes, so it gets one of its own.
    let sender = Arc::new(UdpSocketState::new((&UdpSocket::bind("127.0.0.1:0")?).into())?);

    let join = |(socket, own): (UdpSocket, &u16)| {
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let participant = Participant {
            socket,
            server,
            channels: participants as u16 - 1,
            sender: Arc::clone(&sender),
        };
        participant.request(ALLOCATE, &field(REQUESTED_TRANSPORT, &TRANSPORT_UDP))?;

        for (channel, port) in (FIRST_CHANNEL..).zip(ports.iter().filter(|port| *port != own)) {
            let port = port ^ (COOKIE >> 16) as u16;
            let ip = Ipv4Addr::LOCALHOST.to_bits() ^ COOKIE;
            let peer = [&FAMILY_IPV4[..], &port.to_be_bytes(), &ip.to_be_bytes()].concat();
            // Two reserved bytes follow the channel's number.
            let channel = field(CHANNEL_NUMBER, &(u32::from(channel) << 16).to_be_bytes());
            participant.request(CHANNEL_BIND, &[channel, field(XOR_PEER_ADDRESS, &peer)].concat())?;
        }
        Ok(participant)
    };

    sockets.into_iter().zip(&ports).map(join).collect()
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
}

impl Read for Participant {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (head, payload) = into.split_at_mut(4);
        let count = self.socket.recv(payload)?;
        // The header of a binary WebSocket message with a 16-bit length.
        head.copy_from_slice(&[0x82, 126, (count >> 8) as u8, count as u8]);
        Ok(head.len() + count)
    }
}

impl Write for Participant {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (payload, rest) = wsframe::split_sent(bytes).ok_or(io::ErrorKind::InvalidInput)?;
        let channels = FIRST_CHANNEL..FIRST_CHANNEL + self.channels;
        let copies = Vec::from_iter(channels.map(|channel| field(channel, payload)));

        // A batch must stay below 64 KiB, which this many of the largest frames do.
        for batch in copies.chunks(self.sender.max_gso_segments().min(32)) {
            let transmit = Transmit {
                destination: self.server,
                ecn: None,
                contents: &batch.concat(),
                segment_size: Some(batch[0].len()),
                src_ip: None,
            };
            self.sender.try_send((&self.socket).into(), &transmit)?;
        }
        Ok(bytes.len() - rest.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
