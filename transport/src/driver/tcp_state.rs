//! Reads the kernel's TCP state of a socket, and sets its timeouts, acknowledgements and limits on unsent bytes and on the
//! receive window.

#![expect(unsafe_code)]

use libc::{IPPROTO_TCP, c_int, socklen_t};
use socket2::SockRef;
use std::io::{self, IoSlice};
use std::os::fd::{BorrowedFd, RawFd};

/// The socket option that caps the retransmission timeout. Linux has it since 6.15.
const TCP_RTO_MAX_MS: c_int = 44;
/// A value for `TCP_NOTSENT_LOWAT` with which the socket refuses a write while it has any unsent bytes.
pub(crate) const NOTHING_UNSENT: u32 = 1;
/// A value for `TCP_NOTSENT_LOWAT` that lets the kernel hold enough to keep a fast peer busy until the shard's next
/// turn.
pub(crate) const AMPLE_UNSENT: u32 = 128 << 10;

/// A connected socket as the kernel sees it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TcpState {
    /// Bytes in the send buffer that have not been sent yet.
    pub(crate) unsent: usize,
    /// Whether sent data is unacknowledged, or the peer has left more than one probe of its closed receive window
    /// unanswered. A single probe may just be in flight.
    pub(crate) is_unacknowledged: bool,
    /// Time since the peer's last data or acknowledgement.
    pub(crate) silent_ms: u64,
    /// The shortest round-trip time.
    pub(crate) rtt_ms: u64,
    /// The largest segment that the peer may send.
    pub(crate) segment_bytes: u64,
}

/// Queries the socket. `None` if that fails, as it does for a socket that is not TCP.
pub(crate) fn of(socket: RawFd) -> Option<TcpState> {
    let mut unsent: c_int = 0;
    let mut length = size_of::<libc::tcp_info>() as socklen_t;
    // SAFETY: `tcp_info` consists of integers, so all zeros is a valid value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };

    // SAFETY: the first call writes one int through its pointer, the second at most `length` bytes.
    let is_known = unsafe {
        libc::ioctl(socket, libc::SIOCOUTQNSD as _, &raw mut unsent) == 0
            && libc::getsockopt(
                socket,
                IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            ) == 0
    };

    is_known.then_some(TcpState {
        unsent: usize::try_from(unsent).ok()?,
        is_unacknowledged: info.tcpi_unacked > 0 || info.tcpi_probes > 1,
        silent_ms: info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into(),
        rtt_ms: (info.tcpi_min_rtt / 1000).into(),
        segment_bytes: info.tcpi_advmss.into(),
    })
}

/// The bytes that were written and that the peer has not acknowledged, whether or not they have been sent.
pub(crate) fn unacknowledged_bytes(socket: RawFd) -> io::Result<u64> {
    let mut bytes: c_int = 0;
    // SAFETY: the call writes one int through its pointer.
    if unsafe { libc::ioctl(socket, libc::TIOCOUTQ as _, &raw mut bytes) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(bytes as u64)
}

/// Sets `TCP_WINDOW_CLAMP`. What the socket has advertised already is not taken back.
pub(crate) fn limit_receive_window(socket: RawFd, bytes: u64) {
    set(
        socket,
        libc::TCP_WINDOW_CLAMP,
        bytes.try_into().unwrap_or(c_int::MAX),
    );
}

/// Turns `TCP_USER_TIMEOUT` off and, where the kernel supports it, probes a closed window at least every `probe_ms`.
pub(crate) fn allow_slow_reader(socket: RawFd, probe_ms: u64) {
    set(socket, libc::TCP_USER_TIMEOUT, 0);
    set(socket, TCP_RTO_MAX_MS, probe_ms as c_int);
}

/// Sends a delayed acknowledgement now.
pub(crate) fn acknowledge(socket: RawFd) {
    set(socket, libc::TCP_QUICKACK, 1);
}

/// Sets `TCP_NOTSENT_LOWAT`.
pub(crate) fn limit_unsent(socket: RawFd, bytes: u32) {
    set(socket, libc::TCP_NOTSENT_LOWAT, bytes as c_int);
}

/// Writes without blocking, and keeps the kernel from adding the next write to the same unsent TCP segment, which
/// would get around the limit on unsent bytes. See `Driver::keep_unsent_short`.
pub(crate) fn write_apart(socket: RawFd, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    const FLAGS: c_int = libc::MSG_EOR | libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the driver that owns the descriptor keeps it open during the call.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    match slices {
        [one] => SockRef::from(&socket).send_with_flags(one, FLAGS),
        many => SockRef::from(&socket).send_vectored_with_flags(many, FLAGS),
    }
}

/// Sets a TCP option, if the socket has it.
fn set(socket: RawFd, option: c_int, value: c_int) {
    // SAFETY: the call reads one int through the pointer.
    unsafe {
        libc::setsockopt(
            socket,
            IPPROTO_TCP,
            option,
            (&raw const value).cast(),
            size_of::<c_int>() as socklen_t,
        )
    };
}
