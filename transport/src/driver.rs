//! The I/O interface of a shard loop: receive, batched write and wait. It is completion-based;
//! [`Epoll`](crate::driver::epoll::Epoll) emulates that with readiness.
//!
//! | Driver | Receiving | Sending |
//! | --- | --- | --- |
//! | [`Epoll`](crate::driver::epoll::Epoll) | read into a chunk that all sockets share | one call for each socket |
//! | `uring` | receives, multishot once authenticated, fill buffers of one pool, which are passed on without a copy | one submission for a batch of sockets |
//! | `tokio-uring` | a task for each socket, with a buffer of its own | as in `epoll` while the socket may migrate, then one task each |
//!
//! A stream socket is held as a `TcpStream` whatever its family. Options that only TCP has are ignored for the others.
//!
//! `uring` also receives and sends UDP packets. The others report readiness, and the socket's owner makes the calls.
//!
//! Until [`Driver::mark_authenticated`], a socket is read in small amounts and may migrate to another shard. A connection
//! migrates during its authentication, and is marked on the shard where it stays. A socket's events carry its `conn_index`, the
//! connection's index in the shard's table.
//!
//! [`choice`] selects the driver, [`chunk`] is the shared read buffer, `locked` retries ring creation at the locked-memory
//! limit, [`tcp_state`] queries the kernel about a TCP peer, [`udp`] sends packets, and [`steer`] spreads a UDP port's packets
//! over the shards.
//!
//! The store's log does not use these drivers; docs/lab/io_uring.md says why.

pub(crate) mod choice;
pub(crate) mod chunk;
pub(crate) mod epoll;
mod locked;
pub(crate) mod steer;
pub(crate) mod tcp_state;
pub(crate) mod tokio_uring;
pub(crate) mod udp;
pub(crate) mod uring;

use bytes::BytesMut;
use drover_common::wake_queue::Wake;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

/// An I/O event.
#[derive(Debug)]
pub(crate) enum Ready {
    /// Connections can be accepted.
    Accept,
    /// A descriptor given to [`Driver::watch_readable`] has become readable.
    Readable {
        /// The token that it was registered with.
        token: u32,
    },
    /// A socket given to [`Driver::watch_packets`] has received packets.
    Packets {
        /// The token that it was registered with.
        token: u32,
        /// The packets. Drop them before the next event, so that their buffer is reused.
        burst: Burst,
    },
    /// Bytes were received.
    Received {
        /// The index given to [`Driver::watch`].
        conn_index: u32,
        /// The received bytes, at least one.
        data: BytesMut,
    },
    /// EOF. All bytes before it have been reported.
    Ended {
        /// The socket's `conn_index`.
        conn_index: u32,
    },
    /// The connection was reset or has failed. The driver first reports all bytes that arrived before the failure, so
    /// for a paused socket this event might not come until the socket is resumed.
    Lost {
        /// The socket's `conn_index`.
        conn_index: u32,
    },
    /// The socket is writable again after a short write.
    Writable {
        /// The socket's `conn_index`.
        conn_index: u32,
    },
}

/// One socket's part of a batched write: a range of the batch's slices.
pub(crate) struct Write<S> {
    /// The destination.
    pub(crate) socket: S,
    /// The index of the socket's first slice.
    pub(crate) from: usize,
    /// The index after the socket's last slice.
    pub(crate) to: usize,
}

/// One received UDP packet, or several from one sender that the kernel has joined by generic receive offload (GRO).
#[derive(Debug)]
pub(crate) struct Burst {
    pub(crate) meta: quinn_udp::RecvMeta,
    pub(crate) data: BytesMut,
}

/// A UDP socket, and packets for one destination.
pub(crate) type Outgoing<'a> = (BorrowedFd<'a>, quinn_udp::Transmit<'a>);

/// Sends to many destinations with one system call.
pub(crate) trait PacketSender {
    /// Sends in order and without blocking. Appends the results to `outcomes`.
    fn send_packets(&mut self, sends: &[Outgoing<'_>], outcomes: &mut Vec<io::Result<usize>>);
}

/// One shard's socket I/O. It is created and used on the shard's thread. Only [`Driver::wait`] blocks.
pub(crate) trait Driver: Sized {
    /// A handle to a connected socket that the driver owns. Valid until [`Driver::close`] or [`Driver::release`].
    type Socket: Copy;

    /// Waits until there is an event, the shard is woken, or `timeout` expires (`None`: never). Even with an event ready it
    /// may block for `delay`, so that more arrive and one turn handles them all.
    fn wait(&mut self, delay: Duration, timeout: Option<Duration>) -> io::Result<()>;

    /// Returns the next pending event.
    fn next(&mut self) -> Option<Ready>;

    /// Accepts one connection, with Nagle's algorithm off; `None` if none waits.
    fn accept(&mut self) -> io::Result<Option<(Self::Socket, SocketAddr)>>;

    /// Takes over a socket that another shard's driver released.
    fn adopt(&mut self, stream: TcpStream) -> io::Result<Self::Socket>;

    /// Takes over a non-blocking socket that was accepted outside this driver. Unlike a socket given to
    /// [`Driver::adopt`], it may still move to another shard through [`Driver::release`].
    fn adopt_new(&mut self, stream: TcpStream) -> io::Result<Self::Socket> {
        self.adopt(stream)
    }

    /// Reports each time a listener or UDP socket becomes readable (edge-triggered), for the life of the driver.
    fn watch_readable(&mut self, descriptor: OwnedFd, token: u32) -> io::Result<()>;

    /// Registers a UDP socket for the life of the driver, so that each later wait delivers a bounded number of its
    /// packets. A driver that cannot do that reports readiness, like [`Driver::watch_readable`].
    fn watch_packets(&mut self, socket: OwnedFd, token: u32) -> io::Result<()> {
        self.watch_readable(socket, token)
    }

    /// The driver's way to send UDP packets in batches. `None` if each send costs this driver a system call anyway.
    fn packet_sender(&mut self) -> Option<&mut dyn PacketSender> {
        None
    }

    /// Starts reporting the socket's events under `conn_index`, including bytes that have already arrived.
    fn watch(&mut self, socket: Self::Socket, conn_index: u32) -> io::Result<()>;

    /// Deregisters the socket, and returns it with the bytes not yet reported.
    fn release(&mut self, socket: Self::Socket) -> io::Result<(TcpStream, BytesMut)>;

    /// Marks the socket's peer as authenticated. From now on the socket stays on this shard, so [`Driver::release`] is
    /// not called for it. The driver may also read it in larger amounts.
    fn mark_authenticated(&mut self, socket: Self::Socket);

    /// Stops receiving, to apply backpressure. Bytes that were already received may still be reported.
    fn pause(&mut self, socket: Self::Socket);

    /// Resumes receiving.
    fn resume(&mut self, socket: Self::Socket);

    /// Writes without blocking and returns the bytes accepted. After a short write, [`Ready::Writable`] says when to
    /// continue. A failed write does not end receiving.
    fn write(&mut self, socket: Self::Socket, slices: &[IoSlice<'_>]) -> io::Result<usize>;

    /// [`Driver::write`] for many sockets, each at most once. Appends the results to `outcomes` in order.
    fn write_each(
        &mut self,
        writes: &[Write<Self::Socket>],
        slices: &[IoSlice<'_>],
        outcomes: &mut Vec<io::Result<usize>>,
    ) {
        for write in writes {
            outcomes.push(self.write(write.socket, &slices[write.from..write.to]));
        }
    }

    /// Makes the socket accept a write only when it has sent the previous one. That needs the `TCP_NOTSENT_LOWAT`
    /// limit, and also `MSG_EOR` on each write. Without that flag, the kernel appends up to 64 KiB to an unsent TCP
    /// segment and ignores the limit.
    fn keep_unsent_short(&mut self, socket: Self::Socket);

    /// Sends a delayed acknowledgement now (`TCP_QUICKACK`).
    fn acknowledge(&mut self, socket: Self::Socket) {
        self.with_descriptor(socket, tcp_state::acknowledge);
    }

    /// Runs `work` with the socket's file descriptor. Returns `None` if the driver cannot supply one: the `uring`
    /// driver has to create a descriptor for the call, which fails at the limit on open files.
    fn with_descriptor<R>(&mut self, socket: Self::Socket, work: impl FnOnce(RawFd) -> R) -> Option<R>;

    /// Shuts down the write side. Receiving continues.
    fn end_write(&mut self, socket: Self::Socket);

    /// Closes the socket.
    fn close(&mut self, socket: Self::Socket);

    /// Statistics of the driver's pool of receive buffers.
    fn buffers(&self) -> Buffers {
        Buffers::default()
    }
}

/// A driver's receive buffers, for the metrics. All zero where there is no pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Buffers {
    /// Buffers in the pool.
    pub(crate) count: u64,
    /// How often a buffer had to be allocated anew, because received bytes still referenced its old memory.
    pub(crate) renewed: u64,
    /// Receives that were restarted because the pool was empty.
    pub(crate) starved: u64,
}

/// The most bytes that a driver may report for an unauthenticated socket before [`Driver::pause`] takes effect. The
/// shard may have to buffer this much for the connection.
pub(crate) const PREAUTH_READ_BYTES: usize = 16 << 10;

/// Whether accepting failed because there is no descriptor left, in the process or in the system.
pub(crate) fn is_descriptor_limit(error: &io::Error) -> bool {
    // EMFILE and ENFILE, the same numbers on every Unix.
    matches!(error.raw_os_error(), Some(24 | 23))
}

/// Interrupts a driver's wait, from any thread.
pub(crate) enum Waker {
    /// For the epoll driver.
    Poll(mio::Waker),
    /// For the io_uring driver, which polls this eventfd.
    Eventfd(std::sync::Arc<OwnedFd>),
    /// For the tokio-uring driver.
    Notify(std::sync::Arc<tokio::sync::Notify>),
}

impl Waker {
    /// Creates a waker and the eventfd that it writes to.
    pub(crate) fn eventfd() -> io::Result<(Self, std::sync::Arc<OwnedFd>)> {
        use rustix::event::{EventfdFlags, eventfd};
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let eventfd = std::sync::Arc::new(eventfd);
        Ok((Self::Eventfd(eventfd.clone()), eventfd))
    }
}

impl Wake for Waker {
    fn wake(&self) {
        // Writing to an eventfd can only fail if its counter is full, and then the shard is awake.
        match self {
            Self::Poll(waker) => {
                let _ = waker.wake();
            }
            Self::Notify(happened) => happened.notify_one(),
            Self::Eventfd(eventfd) => {
                let _ = rustix::io::write(eventfd, &1_u64.to_ne_bytes());
            }
        }
    }
}

#[cfg(test)]
mod tests;
