//! The portable driver: mio, edge-triggered.
//!
//! A wait collects readiness events. `next` then takes them one by one, and reads each readable socket into the shared
//! [`Chunk`] until it is drained or paused. No second event comes for bytes left unread, so each socket remembers that it
//! is readable, and is read again when it is resumed. A socket's *key* is its index in this driver; its `conn_index` is the
//! loop's number for the connection.

use crate::driver::chunk::Chunk;
use crate::driver::{Driver, PREAUTH_READ_BYTES, Ready, Waker, tcp_state};
use bytes::BytesMut;
use mio::event::Event;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};
use std::io::{self, IoSlice, Read, Write};
use std::mem;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::Duration;

const ACCEPT: Token = Token(0);
const WAKE: Token = Token(1);
/// The first mio token for descriptors of [`Driver::watch_readable`]. The tokens of sockets start at `FIRST_SOCKET`.
const FIRST_WATCHED: usize = 2;
const FIRST_SOCKET: usize = 1 << 16;
/// Maximum events per wait.
const EVENTS_MAX: usize = 1024;

struct Entry {
    stream: TcpStream,
    conn_index: u32,
    /// There may be bytes to read.
    readable: bool,
    /// The peer has shut down its write side or reset the connection; unread bytes may precede that.
    ended: bool,
    paused: bool,
    authenticated: bool,
    /// The last write was short, so `Ready::Writable` is reported when the socket has room again.
    blocked: bool,
    /// Writes use `MSG_EOR`, so that the kernel does not merge one with the next. See [`Driver::keep_unsent_short`].
    writes_apart: bool,
}

/// The readiness-based driver.
pub(crate) struct Epoll {
    poll: Poll,
    events: Events,
    /// Index of the next unhandled entry of `reported`.
    next: usize,
    reported: Vec<Report>,
    listener: Option<TcpListener>,
    watched: Vec<OwnedFd>,
    entries: Vec<Option<Entry>>,
    free: Vec<u32>,
    /// Keys of closed sockets. They are reused only after the next wait, since pending events may still refer to them.
    closed: Vec<u32>,
    /// Resumed sockets that may have bytes to read.
    resumed: Vec<u32>,
    /// The socket being read, until it is drained or paused.
    reading: Option<u32>,
    chunk: Chunk,
}

/// A decoded mio event.
#[derive(Clone, Copy)]
enum Report {
    Readable(u32),
    Accept,
    Socket {
        key: u32,
        readable: bool,
        writable: bool,
        ended: bool,
    },
}

impl Epoll {
    /// Creates a driver that accepts from `listener` (non-blocking), and its waker.
    pub(crate) fn new(listener: impl Into<Option<std::net::TcpListener>>) -> io::Result<(Self, Waker)> {
        let poll = Poll::new()?;
        let waker = mio::Waker::new(poll.registry(), WAKE)?;
        let mut listener = listener.into().map(TcpListener::from_std);
        if let Some(listener) = &mut listener {
            poll.registry().register(listener, ACCEPT, Interest::READABLE)?;
        }
        let epoll = Self {
            watched: Vec::new(),
            poll,
            events: Events::with_capacity(EVENTS_MAX),
            next: 0,
            reported: Vec::with_capacity(EVENTS_MAX),
            listener,
            entries: Vec::new(),
            free: Vec::new(),
            closed: Vec::new(),
            resumed: Vec::new(),
            reading: None,
            chunk: Chunk::default(),
        };
        Ok((epoll, Waker::Poll(waker)))
    }

    fn entry(&mut self, key: u32) -> Option<&mut Entry> {
        self.entries.get_mut(key as usize)?.as_mut()
    }

    fn insert(&mut self, stream: TcpStream) -> u32 {
        let entry = Some(Entry {
            stream,
            conn_index: u32::MAX,
            readable: false,
            ended: false,
            paused: false,
            authenticated: false,
            blocked: false,
            writes_apart: false,
        });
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

    fn remove(&mut self, key: u32) -> io::Result<TcpStream> {
        let entry = self.entries.get_mut(key as usize).and_then(Option::take);
        self.closed.push(key);
        entry.map(|entry| entry.stream).ok_or_else(no_such_socket)
    }

    /// Reads once from the current socket. Returns `None` once it is drained or paused.
    fn read(&mut self) -> Option<Ready> {
        let key = self.reading?;
        let entry = self.entries[key as usize]
            .as_mut()
            .filter(|entry| entry.readable && !entry.paused);
        let Some(entry) = entry else {
            self.reading = None;
            return None;
        };

        let conn_index = entry.conn_index;
        let mut space = self.chunk.space();
        if !entry.authenticated {
            // The shard can pause the socket between two reads, so small reads limit what it must buffer for an unknown
            // peer. `Chunk::space` always returns at least this much room.
            space = &mut space[..PREAUTH_READ_BYTES];
        }
        let room = space.len();

        loop {
            match entry.stream.read(space) {
                Ok(0) => {
                    entry.readable = false;
                    return Some(Ready::Ended { conn_index });
                }
                Ok(bytes) => {
                    // A short read has drained the socket, unless an EOF remains to be read.
                    entry.readable = bytes == room || entry.ended;
                    let data = self.chunk.take(bytes);
                    return Some(Ready::Received { conn_index, data });
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    entry.readable = false;
                    self.reading = None;
                    return (error.kind() != io::ErrorKind::WouldBlock).then_some(Ready::Lost { conn_index });
                }
            }
        }
    }

    /// Applies an epoll event to its socket's state. Returns the notification for the shard, if there is one that needs
    /// no read: `Accept`, `Readable`, or `Writable` for a blocked connection. Received data comes from `read` later.
    fn apply_event(&mut self, report: Report) -> Option<Ready> {
        match report {
            Report::Readable(token) => Some(Ready::Readable { token }),
            Report::Accept => Some(Ready::Accept),
            Report::Socket {
                key,
                readable,
                writable,
                ended,
            } => {
                let entry = self.entry(key)?;
                entry.readable |= readable;
                entry.ended |= ended;

                let conn_index = entry.conn_index;
                let unblocked = writable && mem::take(&mut entry.blocked);
                self.reading = Some(key);
                unblocked.then_some(Ready::Writable { conn_index })
            }
        }
    }
}

fn no_such_socket() -> io::Error {
    io::ErrorKind::NotConnected.into()
}

fn translate(event: &Event) -> Option<Report> {
    match event.token() {
        ACCEPT => Some(Report::Accept),
        WAKE => None,
        Token(token) if token < FIRST_SOCKET => Some(Report::Readable((token - FIRST_WATCHED) as u32)),
        Token(token) => Some(Report::Socket {
            key: (token - FIRST_SOCKET) as u32,
            readable: event.is_readable() || event.is_error(),
            writable: event.is_writable(),
            ended: event.is_read_closed() || event.is_error(),
        }),
    }
}

impl Driver for Epoll {
    type Socket = u32;

    fn wait(&mut self, delay: Duration, timeout: Option<Duration>) -> io::Result<()> {
        self.next = 0;
        self.reported.clear();
        self.free.append(&mut self.closed);

        let mut timeout = timeout;
        if !self.resumed.is_empty() {
            // Input is pending, so skip the batching delay.
            timeout = Some(Duration::ZERO);
        } else if !delay.is_zero() {
            std::thread::sleep(delay);
        }

        match self.poll.poll(&mut self.events, timeout) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
            _ => {
                self.reported.extend(self.events.iter().filter_map(translate));
                Ok(())
            }
        }
    }

    fn next(&mut self) -> Option<Ready> {
        loop {
            if self.reading.is_some() {
                if let Some(ready) = self.read() {
                    return Some(ready);
                }
            } else if let Some(key) = self.resumed.pop() {
                self.reading = Some(key);
            } else {
                let report = *self.reported.get(self.next)?;
                self.next += 1;
                if let Some(ready) = self.apply_event(report) {
                    return Some(ready);
                }
            }
        }
    }

    fn accept(&mut self) -> io::Result<Option<(u32, SocketAddr)>> {
        let Some(listener) = &self.listener else {
            return Ok(None);
        };
        match listener.accept() {
            Ok((stream, peer)) => {
                stream.set_nodelay(true)?;
                Ok(Some((self.insert(stream), peer)))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn adopt(&mut self, stream: std::net::TcpStream) -> io::Result<u32> {
        Ok(self.insert(TcpStream::from_std(stream)))
    }

    fn watch_readable(&mut self, descriptor: OwnedFd, token: u32) -> io::Result<()> {
        let mut source = mio::unix::SourceFd(&descriptor.as_raw_fd());
        self.poll.registry().register(
            &mut source,
            Token(FIRST_WATCHED + token as usize),
            Interest::READABLE,
        )?;
        self.watched.push(descriptor);
        Ok(())
    }

    fn watch(&mut self, key: u32, conn_index: u32) -> io::Result<()> {
        let entry = self.entries[key as usize].as_mut().ok_or_else(no_such_socket)?;
        entry.conn_index = conn_index;
        let token = Token(key as usize + FIRST_SOCKET);
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.poll.registry().register(&mut entry.stream, token, interest)
    }

    fn release(&mut self, key: u32) -> io::Result<(std::net::TcpStream, BytesMut)> {
        let mut stream = self.remove(key)?;
        self.poll.registry().deregister(&mut stream)?;
        Ok((stream.into(), BytesMut::new()))
    }

    fn mark_authenticated(&mut self, key: u32) {
        if let Some(entry) = self.entry(key) {
            entry.authenticated = true;
        }
    }

    fn pause(&mut self, key: u32) {
        if let Some(entry) = self.entry(key) {
            entry.paused = true;
        }
    }

    fn resume(&mut self, key: u32) {
        if let Some(entry) = self.entry(key) {
            entry.paused = false;
            if entry.readable {
                self.resumed.push(key);
            }
        }
    }

    fn write(&mut self, key: u32, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let entry = self.entry(key).ok_or_else(no_such_socket)?;
        loop {
            let written = match slices {
                _ if entry.writes_apart => tcp_state::write_apart(entry.stream.as_raw_fd(), slices),
                [one] => entry.stream.write(one),
                many => entry.stream.write_vectored(many),
            };
            let taken = match written {
                Ok(taken) => taken,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                Err(error) => return Err(error),
            };

            entry.blocked = taken < slices.iter().map(|slice| slice.len()).sum();
            return Ok(taken);
        }
    }

    fn keep_unsent_short(&mut self, key: u32) {
        if let Some(entry) = self.entry(key) {
            entry.writes_apart = true;
            tcp_state::limit_unsent(entry.stream.as_raw_fd(), tcp_state::NOTHING_UNSENT);
        }
    }

    fn with_descriptor<R>(&mut self, key: u32, work: impl FnOnce(RawFd) -> R) -> Option<R> {
        Some(work(self.entry(key)?.stream.as_raw_fd()))
    }

    fn end_write(&mut self, key: u32) {
        if let Some(entry) = self.entry(key) {
            // An error means that the peer is gone, which the next read reports too.
            let _ = entry.stream.shutdown(Shutdown::Write);
        }
    }

    fn close(&mut self, key: u32) {
        // Closing the descriptor takes it out of the epoll set.
        drop(self.remove(key));
    }
}
