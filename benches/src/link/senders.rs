//! The congestion state of the connections on the link. TCP's comes from the kernel, that of the bench's QUIC clients
//! from quinn, and that of the relay's QUIC connections from its private listener.

use super::packet::COMPETITOR_PORTS;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use std::io;
use std::os::fd::OwnedFd;

// The constants and layouts of sock_diag(7).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
const TCP_ESTABLISHED: u32 = 1;
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
const ANSWER_BYTES: usize = HEADER_BYTES + 72;
/// The offset of the message's type in a netlink header, which begins with the message's length.
const TYPE_AT: usize = 4;
/// Netlink pads each message to a multiple of this many bytes.
const ALIGNMENT: usize = 4;
/// The kernel splits a dump into datagrams of at most this size.
const DATAGRAM_BYTES_MAX: usize = 32 << 10;

// Offsets in `struct tcp_info`.
const SND_MSS: usize = 16;
const RTT: usize = 68;
const SND_CWND: usize = 80;
const TOTAL_RETRANS: usize = 100;
const SEGS_OUT: usize = 136;
const RWND_LIMITED: usize = 176;
const SNDBUF_LIMITED: usize = 184;

/// The congestion state of one end of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sender {
    /// The number of packets sent since the connection began.
    pub(crate) sent: u64,
    /// Segments that TCP sent again, or packets that QUIC declared lost.
    pub(crate) retransmitted: u64,
    /// The smoothed round-trip time.
    pub(crate) rtt_us: u64,
    pub(crate) window_bytes: u64,
    /// For how long TCP has waited for the peer's receive window, since the connection began.
    pub(crate) receive_window_wait_us: u64,
    /// For how long TCP has had nothing to send because its send buffer was full, since the connection began.
    pub(crate) send_buffer_wait_us: u64,
}

/// Identifies a sender among those at one end of the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Id {
    Tcp(u64),
    Quic(u64),
}

/// The TCP sockets of one network namespace.
pub(super) struct TcpSockets(OwnedFd);

impl TcpSockets {
    /// Opens a sock_diag socket in the calling thread's namespace.
    pub(super) fn open() -> io::Result<Self> {
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?;
        Ok(Self(socket))
    }

    /// The established connections that cross the link, without the competing flows. `is_counted` chooses among them by
    /// their local and their remote port.
    pub(super) fn senders(&self, is_counted: impl Fn([u16; 2]) -> bool) -> io::Result<Vec<(Id, Sender)>> {
        // A netlink header, followed by a `struct inet_diag_req_v2`.
        let mut request = Vec::from((REQUEST_BYTES as u32).to_ne_bytes());
        request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        request.extend(((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
        request.resize(HEADER_BYTES, 0);
        let wanted_extensions: u8 = 1 << (INET_DIAG_INFO - 1);
        let padding = 0;
        request.extend([
            libc::AF_INET as u8,
            libc::IPPROTO_TCP as u8,
            wanted_extensions,
            padding,
        ]);
        let wanted_states = 1u32 << TCP_ESTABLISHED;
        request.extend(wanted_states.to_ne_bytes());
        request.resize(REQUEST_BYTES, 0);
        rustix::net::send(&self.0, &request, SendFlags::empty())?;

        let mut senders = Vec::new();
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let (length, _) = rustix::io::retry_on_intr(|| {
                rustix::net::recv(&self.0, &mut buffer[..], RecvFlags::empty())
            })?;
            let mut rest = &buffer[..length];
            while let Some(length) = field(rest, 0).map(u32::from_ne_bytes) {
                let message = rest.get(..length as usize).unwrap_or_default();
                // Any other type is the end of the dump, or an error. They need not be told apart, since the caller
                // ignores errors and samples whichever senders it gets.
                if field(message, TYPE_AT).map(u16::from_ne_bytes) != Some(SOCK_DIAG_BY_FAMILY) {
                    return Ok(senders);
                }
                senders.extend(tcp_sender(message, &is_counted));
                rest = rest
                    .get(message.len().next_multiple_of(ALIGNMENT)..)
                    .unwrap_or_default();
            }
        }
    }
}

/// The `N` bytes at this offset, if there are that many.
fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// The sender that a sock_diag answer describes. `None` for a connection whose ends have the same address, which
/// does not cross the link, for a bulk transfer of `--link compete=…`, and for one that is not counted.
fn tcp_sender(message: &[u8], is_counted: &dyn Fn([u16; 2]) -> bool) -> Option<(Id, Sender)> {
    // A `struct inet_diag_sockid` has the ports at 0 and 2, the addresses at 4 and 20, and a cookie at 40.
    let socket = message.get(HEADER_BYTES + 4..)?;
    let ports = [field(socket, 0)?, field(socket, 2)?].map(u16::from_be_bytes);
    let is_local = field::<4>(socket, 4) == field(socket, 20);
    if is_local || ports.iter().any(|port| COMPETITOR_PORTS.contains(port)) || !is_counted(ports) {
        return None;
    }

    // Each attribute begins with its length and its type, of two bytes each.
    let mut attribute = message.get(ANSWER_BYTES..)?;
    while u16::from_ne_bytes(field(attribute, 2)?) != INET_DIAG_INFO {
        let length = usize::from(u16::from_ne_bytes(field(attribute, 0)?));
        attribute = attribute.get(length.max(4).next_multiple_of(4)..)?;
    }

    let info = |at: usize| field(attribute, 4 + at).map(|bytes| u64::from(u32::from_ne_bytes(bytes)));
    let wait_us = |at: usize| field(attribute, 4 + at).map_or(0, u64::from_ne_bytes);
    let sender = Sender {
        sent: info(SEGS_OUT)?,
        retransmitted: info(TOTAL_RETRANS)?,
        rtt_us: info(RTT)?,
        window_bytes: info(SND_CWND)? * info(SND_MSS)?,
        receive_window_wait_us: wait_us(RWND_LIMITED),
        send_buffer_wait_us: wait_us(SNDBUF_LIMITED),
    };
    Some((Id::Tcp(u64::from_ne_bytes(field(socket, 40)?)), sender))
}

/// Parses the JSON of the relay's page `/quic/connections` into the congestion state of each of its QUIC connections.
pub(super) fn of_page(page: &str) -> Vec<(Id, Sender)> {
    let page: serde_json::Value = serde_json::from_str(page).unwrap_or_default();
    let connections = page["connections"].as_array().into_iter().flatten();
    let senders = connections.filter_map(|connection| {
        let number = |name: &str| connection[name].as_u64();
        let sender = Sender {
            sent: number("sent_packets")?,
            retransmitted: number("lost_packets")?,
            rtt_us: number("rtt_us")?,
            window_bytes: number("congestion_window")?,
            ..Sender::default()
        };
        Some((Id::Quic(number("id")?), sender))
    });
    senders.collect()
}
