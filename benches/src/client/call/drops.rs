//! Counts what is dropped on the generator's own machine, so that the server is not blamed for it.

use crate::client::connection::quic::Quic;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsRawFd, RawFd};

/// The drops of an event loop's connections.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Drops {
    /// The datagrams that QUIC clients were given and have not sent.
    pub(crate) datagrams: u64,
    /// The UDP packets that the kernel has dropped because a socket's buffer was full. With offload, a batch of packets
    /// counts once.
    pub(crate) packets: u64,
}

impl Drops {
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            datagrams: self.datagrams.saturating_sub(earlier.datagrams),
            packets: self.packets.saturating_sub(earlier.packets),
        }
    }
}

impl Drops {
    /// What the kernel has dropped on the way into a UDP socket.
    pub(super) fn of_socket(socket: &impl AsRawFd) -> Self {
        Self {
            datagrams: 0,
            packets: receive_drops(socket.as_raw_fd()),
        }
    }

    /// What a QUIC connection with a socket of its own has dropped, in both directions.
    pub(super) fn of_quic(quic: &Quic) -> Self {
        Self {
            datagrams: quic.unsent_datagrams(),
            packets: receive_drops(quic.as_raw_fd()) + quic.refused_packets(),
        }
    }
}

impl std::iter::Sum for Drops {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            datagrams: sum.datagrams + part.datagrams,
            packets: sum.packets + part.packets,
        })
    }
}

/// The packets that the kernel has dropped on their way into a socket, or 0 if it does not say.
#[expect(unsafe_code)]
fn receive_drops(socket: RawFd) -> u64 {
    const DROPS: usize = libc::SK_MEMINFO_DROPS as usize;
    let mut counters = [0_u32; DROPS + 1];
    let mut bytes = size_of_val(&counters) as libc::socklen_t;
    // SAFETY: the kernel writes at most `bytes` bytes to `counters`, and nothing if the call fails.
    unsafe {
        libc::getsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            counters.as_mut_ptr().cast(),
            &raw mut bytes,
        );
    }
    counters[DROPS].into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;

    #[test]
    fn what_a_full_socket_has_dropped_is_counted() -> std::io::Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket2::SockRef::from(&socket).set_recv_buffer_size(4096)?;
        for _ in 0..100 {
            socket.send_to(&[0; 1000], socket.local_addr()?)?;
        }

        // Each packet is either read or dropped.
        let mut read = 0;
        socket.set_read_timeout(Some(std::time::Duration::from_secs(30)))?;
        while read + receive_drops(socket.as_raw_fd()) < 100 {
            socket.recv(&mut [0; 1000])?;
            read += 1;
        }
        assert!(read < 100 && read + receive_drops(socket.as_raw_fd()) == 100);
        Ok(())
    }
}
