//! The state of a TCP connection's congestion control, as the kernel has it.

use crate::base::adapt::Connection;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// `None` if the kernel does not say.
#[expect(unsafe_code)]
pub(super) fn connection(socket: &impl AsRawFd) -> Option<Connection> {
    // SAFETY: the structure consists of integers, for which zero is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut bytes = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `bytes` bytes to `info`.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut bytes,
        )
    };

    (status == 0).then(|| Connection {
        round_trip: Duration::from_micros(info.tcpi_rtt.into()),
        window_bytes: u64::from(info.tcpi_snd_cwnd) * u64::from(info.tcpi_snd_mss),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream, UdpSocket};

    #[test]
    fn only_a_tcp_socket_has_a_round_trip_and_a_window() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let state = connection(&TcpStream::connect(listener.local_addr()?)?).expect("a state");
        assert!(
            state.round_trip > Duration::ZERO && state.window_bytes > 1000,
            "{state:?}"
        );
        assert_eq!(connection(&UdpSocket::bind("127.0.0.1:0")?), None);
        Ok(())
    }
}
