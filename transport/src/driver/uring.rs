//! The io_uring driver: multishot accept and receive, one pool of receive buffers, registered files instead
//! of process descriptors, and one submission for a whole batch of writes. [`ring`] wraps the kernel interface;
//! [`probe`] tests whether it works here; [`packets`] adds UDP.
//!
//! An authenticated socket has a multishot receive. An unauthenticated one receives one buffer at a time, and so does
//! every socket while too many bytes have arrived on paused sockets. Pausing a socket cancels its receive only once too
//! much has arrived during the pause.
//!
//! Every operation carries a *tag*, made of the operation's kind and the socket's *key*, which is its index in this
//! driver. The `conn_index` of an entry or an event is a different number: the connection's index in the shard's table.

mod packets;
pub(crate) mod probe;
mod ring;

use crate::driver::{Buffers, Driver, PacketSender, Ready, Write, tcp_state};
use bytes::BytesMut;
use ring::{Done, File, Ring, Send, Sizes};
use rustix::event::epoll;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

/// Operation kinds, stored in the upper half of a tag. The lower half is the socket's key.
const ACCEPT: u32 = 1;
const WAKE: u32 = 2;
const RECEIVE: u32 = 3;
const WRITABLE: u32 = 4;
const READABLE: u32 = 5;
const PACKETS: u32 = 6;

/// Bytes received on a paused socket at which its receive is cancelled. Pauses are usually short, and cancelling and
/// restarting costs more than buffering this much.
const EXCESS_BYTES_MAX: usize = 64 << 10;
/// The limit on the total bytes that sockets have received while paused. When it is reached, every socket switches to
/// single-shot receives until the total has halved. A multishot receive can fill every buffer before it is cancelled,
/// so a few hundred sockets could otherwise exhaust memory.
///
/// Reaching this limit loses nothing and stops no connection: each still gets its share of every turn.
const HELD_BYTES_MAX: usize = 4 << 20;

fn tag(what: u32, key: u32) -> ring::Tag {
    u64::from(what) << 32 | u64::from(key)
}

/// The state of a socket's receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Receiving {
    /// No receive is in flight.
    No,
    /// A receive is in flight.
    Yes,
    /// The receive is being cancelled.
    Ending,
    /// The receive failed because no receive buffer was free. It is restarted in the next wait.
    Starved,
}

struct Entry {
    file: File,
    conn_index: u32,
    receiving: Receiving,
    /// A poll for writability is in flight.
    polled: bool,
    paused: bool,
    /// The bytes that the driver has delivered to the loop since the loop paused this socket.
    excess_bytes: usize,
    authenticated: bool,
    /// Writes use `MSG_EOR`, so that the kernel does not merge one with the next. See [`Driver::keep_unsent_short`].
    writes_apart: bool,
    /// EOF or an error was reported.
    ended: bool,
    /// The socket is closed. Its key is reused once the operations in flight have completed.
    closed: bool,
}

/// The io_uring driver.
pub(crate) struct Uring {
    ring: Ring,
    listener: Option<TcpListener>,
    /// The descriptors of [`Driver::watch_readable`] and [`Driver::watch_packets`], with their tokens.
    watched: Vec<(OwnedFd, u32)>,
    /// The sockets of [`Driver::watch_packets`] that receive through the ring.
    udp: Vec<packets::UdpSocket>,
    waker: Arc<OwnedFd>,
    entries: Vec<Entry>,
    free: Vec<u32>,
    /// The sockets that the kernel has accepted and [`Driver::accept`] has not returned yet.
    accepted: VecDeque<io::Result<File>>,
    /// A multishot accept is in flight.
    accepting: bool,
    /// The number of open sockets whose peer has authenticated.
    authenticated: usize,
    /// The bytes that have arrived on sockets while they were paused: the sum of every entry's `excess_bytes`.
    held_bytes: usize,
    /// Multishot receives are off; see [`HELD_BYTES_MAX`].
    single_shot: bool,
    starved: VecDeque<u32>,
    starved_total: u64,
    sends: Vec<Send>,
}

impl Uring {
    /// Creates a driver for this thread that accepts from `listener` (non-blocking), is woken by `waker` and holds at
    /// most `sockets` sockets.
    pub(crate) fn new(
        listener: impl Into<Option<TcpListener>>,
        waker: Arc<OwnedFd>,
        sockets: u32,
    ) -> io::Result<Self> {
        Self::with_sizes(listener.into(), waker, sockets, Sizes::default())
    }

    /// Like [`Self::new`], with queues so small that they overflow constantly.
    #[cfg(test)]
    pub(crate) fn with_tiny_queues(
        listener: TcpListener,
        waker: Arc<OwnedFd>,
        sockets: u32,
    ) -> io::Result<Self> {
        let few = Sizes {
            submissions: 4,
            completions: 8,
        };
        Self::with_sizes(listener.into(), waker, sockets, few)
    }

    fn with_sizes(
        listener: Option<TcpListener>,
        waker: Arc<OwnedFd>,
        sockets: u32,
        sizes: Sizes,
    ) -> io::Result<Self> {
        let mut ring = Ring::new(sockets, sizes)?;
        ring.watch(&waker, tag(WAKE, 0));
        Ok(Self {
            ring,
            listener,
            watched: Vec::new(),
            udp: Vec::new(),
            waker,
            entries: Vec::new(),
            free: Vec::new(),
            accepted: VecDeque::new(),
            accepting: false,
            authenticated: 0,
            held_bytes: 0,
            single_shot: false,
            starved: VecDeque::new(),
            starved_total: 0,
            sends: Vec::new(),
        })
    }

    fn insert(&mut self, file: File) -> u32 {
        let entry = Entry {
            file,
            conn_index: u32::MAX,
            receiving: Receiving::No,
            polled: false,
            paused: false,
            excess_bytes: 0,
            authenticated: false,
            writes_apart: false,
            ended: false,
            closed: false,
        };
        match self.free.pop() {
            Some(key) => {
                self.entries[key as usize] = entry;
                key
            }
            None => {
                self.entries.push(entry);
                self.entries.len() as u32 - 1
            }
        }
    }

    /// Starts a receive, unless one is in flight or the socket is paused, at EOF or closed.
    fn receive(&mut self, key: u32) {
        let entry = &mut self.entries[key as usize];
        if entry.receiving == Receiving::No && !entry.paused && !entry.ended && !entry.closed {
            entry.receiving = Receiving::Yes;
            // An unauthenticated peer gets one buffer at a time, which bounds what is buffered for it.
            if entry.authenticated && !self.single_shot {
                self.ring.receive(entry.file, tag(RECEIVE, key));
            } else {
                self.ring.receive_once(entry.file, tag(RECEIVE, key));
            }
        }
    }

    /// Frees a closed socket's key if it has no operation in flight.
    fn free_if_idle(&mut self, key: u32) {
        let entry = &self.entries[key as usize];
        let is_idle = matches!(entry.receiving, Receiving::No | Receiving::Starved) && !entry.polled;
        if entry.closed && is_idle {
            self.free.push(key);
        }
    }

    /// Handles the completion of a receive, and starts the next receive if one is needed.
    fn received(&mut self, key: u32, done: Done) -> Option<Ready> {
        let result = done.result();
        let has_more = done.has_more();
        // The bytes are taken even from a closed socket, so that the buffer returns to the pool.
        let data = self.ring.received(done).filter(|data| !data.is_empty());

        let entry = &mut self.entries[key as usize];
        if !has_more {
            entry.receiving = Receiving::No;
        }
        if entry.closed {
            self.free_if_idle(key);
            return None;
        }

        let conn_index = entry.conn_index;
        match (result, data) {
            (Ok(_), Some(data)) => {
                if entry.paused {
                    self.count_held_bytes(key, data.len());
                }
                self.receive(key);
                Some(Ready::Received { conn_index, data })
            }
            (Ok(_), None) => {
                entry.ended = true;
                Some(Ready::Ended { conn_index })
            }
            (Err(error), _) => match error.raw_os_error() {
                Some(libc::ENOBUFS) => {
                    entry.receiving = Receiving::Starved;
                    self.starved.push_back(key);
                    self.starved_total += 1;
                    None
                }
                // Cancelled or interrupted. Restart it unless the socket is still paused.
                Some(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {
                    self.receive(key);
                    None
                }
                _ => {
                    entry.ended = true;
                    Some(Ready::Lost { conn_index })
                }
            },
        }
    }

    /// Cancels the socket's receive. Completions that are already queued are still reported.
    fn end_receive(&mut self, key: u32) {
        let entry = &mut self.entries[key as usize];
        if entry.receiving == Receiving::Yes {
            entry.receiving = Receiving::Ending;
            self.ring.cancel(tag(RECEIVE, key));
        }
    }

    /// Counts bytes that a paused socket has received. Cancels its receive if its own count reaches
    /// [`EXCESS_BYTES_MAX`], and every socket's receive if the total reaches [`HELD_BYTES_MAX`].
    fn count_held_bytes(&mut self, key: u32, bytes: usize) {
        let entry = &mut self.entries[key as usize];
        entry.excess_bytes += bytes;
        self.held_bytes += bytes;
        if entry.excess_bytes >= EXCESS_BYTES_MAX {
            self.end_receive(key);
        }

        if self.held_bytes >= HELD_BYTES_MAX && !self.single_shot {
            self.single_shot = true;
            for key in 0..self.entries.len() as u32 {
                self.end_receive(key);
            }
        }
    }

    /// Subtracts the bytes that a socket received while paused from `held_bytes`, and allows multishot receives again
    /// if that total is low enough.
    fn release_held_bytes(&mut self, key: u32) {
        self.held_bytes -= std::mem::take(&mut self.entries[key as usize].excess_bytes);
        if self.held_bytes < HELD_BYTES_MAX / 2 {
            self.single_shot = false;
        }
    }

    fn writable(&mut self, key: u32) -> Option<Ready> {
        let entry = &mut self.entries[key as usize];
        entry.polled = false;
        if entry.closed {
            self.free_if_idle(key);
            return None;
        }
        Some(Ready::Writable {
            conn_index: entry.conn_index,
        })
    }

    /// Restarts the receives that found no free buffer; the last turn's buffers have been returned by now. Unless
    /// multishot receives are off, the buffer pool also doubles, up to two buffers per authenticated socket. The pool
    /// does not grow for unauthenticated sockets, which take turns with the buffers that exist.
    fn restart_starved(&mut self) {
        if self.starved.is_empty() {
            return;
        }
        if !self.single_shot {
            self.ring.grow_pool(2 * self.authenticated);
        }

        for _ in 0..self.starved.len() {
            let Some(key) = self.starved.pop_front() else {
                return;
            };
            let entry = &mut self.entries[key as usize];
            if entry.receiving == Receiving::Starved {
                entry.receiving = Receiving::No;
                self.receive(key);
            }
        }
    }

    /// Handles the result of a write: after a short one, polls the socket for writability.
    fn on_write_result(&mut self, key: u32, offered: usize, taken: io::Result<usize>) -> io::Result<usize> {
        let taken = match taken {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
            taken => taken?,
        };
        let entry = &mut self.entries[key as usize];
        if taken < offered && !entry.polled {
            entry.polled = true;
            self.ring.await_writable(entry.file, tag(WRITABLE, key));
        }
        Ok(taken)
    }
}

impl Driver for Uring {
    type Socket = u32;

    fn wait(&mut self, delay: Duration, timeout: Option<Duration>) -> io::Result<()> {
        self.restart_starved();

        // If packets are waiting, skip the batching delay.
        let has_packets = self.restart_packets();
        let delay = if has_packets { Duration::ZERO } else { delay };
        self.ring.wait(delay, timeout)
    }

    fn next(&mut self) -> Option<Ready> {
        loop {
            let Some(done) = self.ring.next() else {
                // No completion is left. The `?` ends the turn's events, unless a UDP socket may have more packets.
                self.receive_more_packets()?;
                continue;
            };

            let what = (done.tag >> 32) as u32;
            let key = done.tag as u32;
            let ready = match what {
                ACCEPT => {
                    // If the multishot accept has ended, `accept` starts a new one after it has drained the backlog.
                    self.accepting &= done.has_more();
                    self.accepted.push_back(Ring::accepted(&done));
                    Some(Ready::Accept)
                }
                WAKE => {
                    if !done.has_more() {
                        self.ring.watch(&self.waker, tag(WAKE, 0));
                    }
                    None
                }
                READABLE => {
                    let (descriptor, token) = &self.watched[key as usize];
                    if !done.has_more() {
                        self.ring.watch(descriptor, done.tag);
                    }
                    Some(Ready::Readable { token: *token })
                }
                PACKETS => self.packets(key, done),
                RECEIVE => self.received(key, done),
                WRITABLE => self.writable(key),
                // No other kind is expected: the ring itself consumes the completions of sends, cancels and closes.
                _ => None,
            };
            if ready.is_some() {
                return ready;
            }
        }
    }

    /// Normally returns a socket that the multishot accept has delivered. While no multishot accept is in flight, plain
    /// `accept` calls first drain the listen backlog, and only then is a multishot accept started. This matters at the
    /// limit on open files, where the shard accepts and closes all waiting connections in one go. A multishot accept
    /// would deliver them only later.
    fn accept(&mut self) -> io::Result<Option<(u32, SocketAddr)>> {
        let Some(listener) = &self.listener else {
            return Ok(None);
        };

        match self.accepted.pop_front() {
            Some(Ok(file)) => {
                // The multishot accept gives no address, so a temporary descriptor is created to ask for it.
                let peer = match self.ring.install(file) {
                    Ok(descriptor) => TcpStream::from(descriptor).peer_addr(),
                    Err(error) => {
                        if super::is_descriptor_limit(&error) {
                            // The shard frees its spare descriptor and calls again.
                            self.accepted.push_front(Ok(file));
                        } else {
                            self.ring.close(file);
                        }
                        return Err(error);
                    }
                };
                match peer {
                    Ok(peer) => Ok(Some((self.insert(file), peer))),
                    Err(_) => {
                        // The peer has already disconnected.
                        self.ring.close(file);
                        Err(io::ErrorKind::ConnectionAborted.into())
                    }
                }
            }
            Some(Err(error)) => Err(error),
            None if self.accepting => Ok(None),
            None => match listener.accept() {
                Ok((stream, peer)) => Ok(Some((self.adopt(stream)?, peer))),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.accepting = true;
                    self.ring.accept(listener, tag(ACCEPT, 0));
                    Ok(None)
                }
                Err(error) => Err(error),
            },
        }
    }

    fn adopt(&mut self, stream: TcpStream) -> io::Result<u32> {
        let file = self.ring.register_file(stream.into())?;
        Ok(self.insert(file))
    }

    fn watch_readable(&mut self, mut descriptor: OwnedFd, token: u32) -> io::Result<()> {
        // A ring outlives a killed process by milliseconds and keeps the files that it polls open, so a listener would
        // go on accepting connections. The ring therefore polls an epoll instance that watches the listener, since
        // epoll does not keep a file open. The listener stays registered there for as long as the caller's own
        // descriptor is open.
        if rustix::net::sockopt::socket_acceptconn(&descriptor) == Ok(true) {
            let between = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            epoll::add(
                &between,
                &descriptor,
                epoll::EventData::new_u64(0),
                epoll::EventFlags::IN,
            )?;
            descriptor = between;
        }
        self.ring
            .watch(&descriptor, tag(READABLE, self.watched.len() as u32));
        self.watched.push((descriptor, token));
        Ok(())
    }

    fn watch_packets(&mut self, socket: OwnedFd, token: u32) -> io::Result<()> {
        self.add_udp(socket, token)
    }

    fn packet_sender(&mut self) -> Option<&mut dyn PacketSender> {
        Some(self)
    }

    fn watch(&mut self, key: u32, conn_index: u32) -> io::Result<()> {
        self.entries[key as usize].conn_index = conn_index;
        self.receive(key);
        Ok(())
    }

    fn release(&mut self, key: u32) -> io::Result<(TcpStream, BytesMut)> {
        let entry = &self.entries[key as usize];
        let Entry { file, receiving, .. } = *entry;

        // End the receive, and collect what it has delivered but the loop has not seen.
        let mut rest = BytesMut::new();
        if matches!(receiving, Receiving::Yes | Receiving::Ending) {
            self.ring.cancel_now(tag(RECEIVE, key))?;
        }
        self.ring.take_all(tag(RECEIVE, key), |ring, done| {
            if let Some(data) = ring.received(done) {
                rest.unsplit(data);
            }
        });
        self.entries[key as usize].receiving = Receiving::No;

        let descriptor = self.ring.install(file);
        self.close(key);
        Ok((descriptor?.into(), rest))
    }

    fn mark_authenticated(&mut self, key: u32) {
        let entry = &mut self.entries[key as usize];
        if !entry.authenticated {
            entry.authenticated = true;
            self.authenticated += 1;
        }
    }

    fn keep_unsent_short(&mut self, key: u32) {
        let entry = &mut self.entries[key as usize];
        entry.writes_apart = true;
        self.ring
            .set_tcp_option(entry.file, libc::TCP_NOTSENT_LOWAT, &tcp_state::NOTHING_UNSENT);
    }

    fn acknowledge(&mut self, key: u32) {
        self.ring
            .set_tcp_option(self.entries[key as usize].file, libc::TCP_QUICKACK, &1);
    }

    fn pause(&mut self, key: u32) {
        self.entries[key as usize].paused = true;
    }

    fn resume(&mut self, key: u32) {
        self.entries[key as usize].paused = false;
        self.release_held_bytes(key);
        self.receive(key);
    }

    fn write(&mut self, key: u32, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut outcomes = Vec::with_capacity(1);
        let write = Write {
            socket: key,
            from: 0,
            to: slices.len(),
        };
        self.write_each(&[write], slices, &mut outcomes);
        outcomes.pop().unwrap_or(Ok(0))
    }

    fn write_each(
        &mut self,
        writes: &[Write<u32>],
        slices: &[IoSlice<'_>],
        outcomes: &mut Vec<io::Result<usize>>,
    ) {
        self.sends.clear();
        self.sends.extend(writes.iter().map(|write| Send {
            file: self.entries[write.socket as usize].file,
            from: write.from,
            to: write.to,
            is_apart: self.entries[write.socket as usize].writes_apart,
        }));

        let first = outcomes.len();
        self.ring.send_each(&self.sends, slices, outcomes);
        for (write, outcome) in writes.iter().zip(&mut outcomes[first..]) {
            let offered = slices[write.from..write.to].iter().map(|slice| slice.len()).sum();
            let taken = std::mem::replace(outcome, Ok(0));
            *outcome = self.on_write_result(write.socket, offered, taken);
        }
    }

    fn with_descriptor<R>(&mut self, key: u32, work: impl FnOnce(RawFd) -> R) -> Option<R> {
        let descriptor = self.ring.install(self.entries[key as usize].file).ok()?;
        Some(work(descriptor.as_raw_fd()))
    }

    fn end_write(&mut self, key: u32) {
        // A failure is ignored. The shutdown needs a temporary file descriptor. If none is free, the peer sees EOF
        // later, when the socket is closed. Any other error means that the peer is gone.
        let _ = self.ring.end_write(self.entries[key as usize].file);
    }

    fn close(&mut self, key: u32) {
        self.release_held_bytes(key);
        self.end_receive(key);

        let entry = &mut self.entries[key as usize];
        entry.closed = true;
        if entry.authenticated {
            self.authenticated -= 1;
        }
        if entry.polled {
            self.ring.cancel(tag(WRITABLE, key));
        }
        self.ring.close(entry.file);
        self.free_if_idle(key);
    }

    fn buffers(&self) -> Buffers {
        let (buffers, renewed) = self.ring.buffers();
        Buffers {
            count: buffers as u64,
            renewed,
            starved: self.starved_total,
        }
    }
}
