//! A non-blocking UDP socket for quinn-proto, with batched reads and segmentation offload.

use super::copies::Copies;
use crate::base::options::quic_client::{QuicPacer, QuicRepeater};
use bytes::BytesMut;
use quinn_proto::{Connection, EcnCodepoint};
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Instant;

/// The number of buffers that one `recvmmsg` call may fill.
const BATCH: usize = 16;
/// The most that one read returns with receive offload.
const READ_BYTES: usize = 64 << 10;
/// The most bytes in one GSO batch of packets. The kernel refuses a batch that reaches 64 KiB with its headers, and
/// this value leaves a margin.
const SEND_BYTES: usize = 59_000;
/// The buffers to ask for, which hold a burst of key frames. The kernel caps them at `net.core.rmem_max` and `wmem_max`.
pub(crate) const SOCKET_BUFFER_BYTES: usize = 4 << 20;

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BATCH * READ_BYTES]);
    static SEND_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// How one connection's packets are sent.
#[derive(Default)]
pub(super) struct Sending {
    /// The source address of the packets, which must be one of the socket's. `None` leaves the choice to the kernel.
    pub(super) source: Option<IpAddr>,
    /// Whether the packets are sent as ECN-capable, so that a congested queue may mark them instead of dropping them.
    pub(super) uses_ecn: bool,
    pub(super) pacer: Option<Box<dyn QuicPacer>>,
    /// Only a connection that sends video has one.
    pub(super) repeater: Option<Box<dyn QuicRepeater>>,
    /// What has been sent while there was a repeater.
    pub(super) copies: Copies,
    /// The batches of packets for which the socket's buffer had no room.
    pub(super) refused: u64,
}

impl Sending {
    /// Puts the connection's next packets into `buffer`, or else a copy of earlier ones that is due.
    fn next(
        &mut self,
        connection: &mut Connection,
        now: Instant,
        segments: usize,
        buffer: &mut Vec<u8>,
    ) -> Option<quinn_proto::Transmit> {
        let transmit = match &mut self.pacer {
            Some(pacer) => pacer.transmit(connection, now, segments, buffer),
            None => connection.poll_transmit(now, segments, buffer),
        };
        let Some(repeater) = &mut self.repeater else {
            return transmit;
        };
        let Some(transmit) = transmit else {
            let copy = repeater.transmit(connection, now, buffer)?;
            self.copies.copies += packets_in(&copy);
            return Some(copy);
        };
        self.copies.originals += packets_in(&transmit);
        repeater.sent(connection, &transmit, buffer, now);
        Some(transmit)
    }

    /// When the pacer or the repeater has something to send.
    pub(super) fn timeout(&self) -> Option<Instant> {
        let paced = self.pacer.as_ref().and_then(|pacer| pacer.timeout());
        let repeated = self.repeater.as_ref().and_then(|repeater| repeater.timeout());
        paced.into_iter().chain(repeated).min()
    }
}

fn packets_in(transmit: &quinn_proto::Transmit) -> u64 {
    transmit
        .segment_size
        .map_or(1, |bytes| transmit.size.div_ceil(bytes)) as u64
}

/// The socket and its offload capabilities.
pub(crate) struct Udp {
    pub(crate) socket: UdpSocket,
    state: UdpSocketState,
}

impl Udp {
    /// Binds a socket.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address)?;
        socket2::SockRef::from(&socket).set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
        socket2::SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self { socket, state })
    }

    /// Binds a socket on all addresses of the same family as `peer`.
    pub(crate) fn bind_for(peer: SocketAddr) -> io::Result<Self> {
        match peer {
            SocketAddr::V4(_) => Self::bind((Ipv4Addr::UNSPECIFIED, 0).into()),
            SocketAddr::V6(_) => Self::bind((Ipv6Addr::UNSPECIFIED, 0).into()),
        }
    }

    /// Passes every waiting packet to `handle`, with its sender and its ECN bits.
    pub(crate) fn receive(
        &self,
        mut handle: impl FnMut(SocketAddr, Option<EcnCodepoint>, BytesMut),
    ) -> io::Result<()> {
        READ_BUFFER.with_borrow_mut(|buffer| {
            let mut chunks = buffer.chunks_mut(READ_BYTES);
            let mut slices: [_; BATCH] =
                std::array::from_fn(|_| IoSliceMut::new(chunks.next().unwrap_or_default()));
            let mut metas = [RecvMeta::default(); BATCH];
            loop {
                let count = match self.state.recv((&self.socket).into(), &mut slices, &mut metas) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                    count => count?,
                };
                for (meta, slice) in metas.iter().zip(&slices).take(count) {
                    let ecn = meta.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8));
                    for packet in slice[..meta.len].chunks(meta.stride.max(1)) {
                        handle(meta.addr, ecn, packet.into());
                    }
                }
                if count < BATCH {
                    return Ok(());
                }
            }
        })
    }

    /// Sends all that a connection has to send. A packet that the kernel refuses is lost, and QUIC recovers.
    pub(crate) fn transmit(&self, connection: &mut Connection, now: Instant) {
        self.transmit_as(&mut Sending::default(), connection, now);
    }

    /// As [`Self::transmit`], with the source address, ECN marks, pacer and repeater of `sending`.
    pub(super) fn transmit_as(&self, sending: &mut Sending, connection: &mut Connection, now: Instant) {
        let fitting = SEND_BYTES / usize::from(connection.current_mtu());
        let segments = self.state.max_gso_segments().min(fitting);
        SEND_BUFFER.with_borrow_mut(|buffer| {
            while let Some(transmit) = sending.next(connection, now, segments, buffer) {
                let ecn = transmit
                    .ecn
                    .and_then(|ecn| quinn_udp::EcnCodepoint::from_bits(ecn as u8));
                let transmit = Transmit {
                    destination: transmit.destination,
                    ecn: if sending.uses_ecn { ecn } else { None },
                    contents: &buffer[..transmit.size],
                    segment_size: transmit.segment_size,
                    src_ip: sending.source,
                };
                if self.state.send((&self.socket).into(), &transmit).is_err() {
                    sending.refused += 1;
                }
                buffer.clear();
            }
        });
    }
}
