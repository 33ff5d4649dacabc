//! The driver on the tokio-uring runtime, so that users can compare it. The runtime has no multishot operations, buffer
//! pools or cancellation. Therefore:
//!
//! - every socket has a task that reads into a buffer of the socket's own, and a second one that writes copied output;
//! - a socket that may still move to another shard is read and written as under epoll, through the runtime's poller,
//!   since a read in flight could not be cancelled;
//! - a socket that carries MEDIA is written directly too, since the runtime's writes take no flags and cannot be refused.

mod socket;

use crate::driver::locked;
use crate::driver::{Driver, Ready, Waker, tcp_state};
use bytes::BytesMut;
use drover_common::process::threads::Thread;
use socket::{Events, Socket, Stage, finish, receive, report_readable};
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io::{self, IoSlice, Write};
use std::mem;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_uring::Runtime;

/// The most output bytes that are queued for one socket's send task. As many again may be in a write in flight.
const WRITE_BYTES_MAX: usize = 262_144;
/// The most times that one wait lets the runtime poll its tasks for further events.
const PASSES_MAX: usize = 32;
/// Size of the submission queue.
const SUBMISSIONS: u32 = 1_024;

/// The driver on the tokio-uring runtime.
pub(crate) struct TokioUring {
    runtime: Runtime,
    listener: Option<Rc<TcpListener>>,
    events: Rc<Events>,
    sockets: Vec<Option<Rc<Socket>>>,
    free: Vec<u32>,
    /// Tasks to spawn in the next wait, since spawning works only inside the runtime.
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    /// Whether a socket may migrate to another shard until its peer has authenticated.
    may_move: bool,
}

fn runtime() -> io::Result<Runtime> {
    locked::retry_on_enomem(|| Runtime::new(tokio_uring::builder().entries(SUBMISSIONS)))
}

impl TokioUring {
    /// A driver for this thread that accepts from `listener` (non-blocking). If `may_move` is set, a socket can be
    /// handed to another shard until its peer has authenticated. It then switches to io_uring, whose reads this runtime
    /// cannot cancel.
    pub(crate) fn new(
        listener: impl Into<Option<TcpListener>>,
        notify: Arc<Notify>,
        may_move: bool,
    ) -> io::Result<Self> {
        let runtime = runtime()?;
        let listener = listener.into().map(Rc::new);
        let events = Rc::new(Events {
            queue: RefCell::default(),
            notify,
            turn: Cell::new(0),
            turned: Notify::new(),
        });

        let accepting = listener
            .clone()
            .map(|listener| Box::pin(report_readable(listener, events.clone(), || Ready::Accept)) as _);
        Ok(Self {
            runtime,
            listener,
            events,
            sockets: Vec::new(),
            free: Vec::new(),
            tasks: Vec::from_iter(accepting),
            may_move,
        })
    }

    /// Tests whether the kernel allows this driver.
    ///
    /// # Errors
    /// A description of what failed.
    pub(crate) fn probe() -> Result<(), String> {
        // Create a runtime on another thread, and run one no-op through its ring.
        let no_op = || runtime().map(|runtime| runtime.block_on(tokio_uring::no_op()));
        let thread = Thread::for_job("drover-probe").spawn(no_op);
        match thread.map_err(|error| error.to_string())?.join() {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(error)) | Err(error)) => Err(format!("a ring: {error}")),
            Err(_) => Err("the runtime panicked".to_owned()),
        }
    }

    fn socket(&self, key: u32) -> Option<&Rc<Socket>> {
        self.sockets.get(key as usize)?.as_ref()
    }

    fn insert(&mut self, stream: TcpStream) -> io::Result<u32> {
        stream.set_nonblocking(true)?;
        let socket = Some(Rc::new(Socket {
            stage: RefCell::new(Stage::Polled(Rc::new(stream))),
            // A placeholder until `watch` assigns the connection.
            conn_index: Cell::new(u32::MAX),
            paused: Cell::new(false),
            switch_to_ring: Cell::new(!self.may_move),
            closed: Cell::new(false),
            outgoing: RefCell::default(),
            writing: Cell::new(false),
            failed: Cell::new(false),
            blocked: Cell::new(false),
            keeps_unsent_short: Cell::new(false),
            needs_writable_poll: Cell::new(false),
            ending: Cell::new(false),
            receive_wakeup: Notify::new(),
            send_wakeup: Notify::new(),
        }));

        Ok(match self.free.pop() {
            Some(key) => {
                self.sockets[key as usize] = socket;
                key
            }
            None => {
                self.sockets.push(socket);
                self.sockets.len() as u32 - 1
            }
        })
    }

    fn remove(&mut self, key: u32) -> Option<Rc<Socket>> {
        let socket = self.sockets.get_mut(key as usize)?.take()?;
        self.free.push(key);
        socket.closed.set(true);
        socket.receive_wakeup.notify_one();

        // Drops the socket's pending events, since its index may be reused.
        let conn_index = socket.conn_index.get();
        self.events
            .queue
            .borrow_mut()
            .retain(|ready| conn_index_of(ready) != Some(conn_index));
        Some(socket)
    }
}

fn conn_index_of(ready: &Ready) -> Option<u32> {
    match ready {
        Ready::Accept | Ready::Packets { .. } | Ready::Readable { .. } => None,
        Ready::Received { conn_index, .. }
        | Ready::Ended { conn_index }
        | Ready::Lost { conn_index }
        | Ready::Writable { conn_index } => Some(*conn_index),
    }
}

impl Driver for TokioUring {
    type Socket = u32;

    /// Waits up to `timeout` for an event, and for at least `delay` in any case.
    fn wait(&mut self, delay: Duration, timeout: Option<Duration>) -> io::Result<()> {
        let began = Instant::now();
        self.events.begin_turn();
        let tasks = mem::take(&mut self.tasks);
        let events = self.events.clone();

        self.runtime.block_on(async {
            for task in tasks {
                drop(tokio_uring::spawn(task));
            }
            // The runtime submits only when it is idle, and awaiting a no-op makes it idle.
            let _ = tokio_uring::no_op().await;
            if !events.queue.borrow().is_empty() || timeout == Some(Duration::ZERO) {
                return;
            }
            let notify = events.notify.notified();
            match timeout {
                Some(timeout) => drop(tokio::time::timeout(timeout, notify).await),
                None => notify.await,
            }
        });

        let left = delay.saturating_sub(began.elapsed());
        if !left.is_zero() {
            // Sleep for the rest of `delay` even if events are ready. The completions of the submitted writes and new
            // input accumulate meanwhile, so that one turn handles them all.
            std::thread::sleep(left);
        }

        // The runtime polls about sixty tasks per pass, so repeat while that yields new events.
        let events = self.events.clone();
        self.runtime.block_on(async {
            for _ in 0..PASSES_MAX {
                let before = events.queue.borrow().len();
                let _ = tokio_uring::no_op().await;
                tokio::task::yield_now().await;
                if events.queue.borrow().len() == before {
                    break;
                }
            }
        });
        Ok(())
    }

    fn next(&mut self) -> Option<Ready> {
        self.events.queue.borrow_mut().pop_front()
    }

    fn accept(&mut self) -> io::Result<Option<(u32, SocketAddr)>> {
        let Some(listener) = &self.listener else {
            return Ok(None);
        };
        match listener.accept() {
            Ok((stream, peer)) => Ok(Some((self.insert(stream)?, peer))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn adopt(&mut self, stream: TcpStream) -> io::Result<u32> {
        let key = self.insert(stream)?;
        if let Some(socket) = self.socket(key) {
            // A connection migrates at most once, and this one just has. So its socket can switch to io_uring.
            socket.switch_to_ring.set(true);
        }
        Ok(key)
    }

    fn adopt_new(&mut self, stream: TcpStream) -> io::Result<u32> {
        self.insert(stream)
    }

    fn watch_readable(&mut self, descriptor: OwnedFd, token: u32) -> io::Result<()> {
        let ready = move || Ready::Readable { token };
        self.tasks.push(Box::pin(report_readable(
            Rc::new(descriptor),
            self.events.clone(),
            ready,
        )));
        Ok(())
    }

    fn watch(&mut self, key: u32, conn_index: u32) -> io::Result<()> {
        if let Some(socket) = self.socket(key).cloned() {
            socket.conn_index.set(conn_index);
            self.tasks.push(Box::pin(receive(socket, self.events.clone())));
        }
        Ok(())
    }

    fn release(&mut self, key: u32) -> io::Result<(TcpStream, BytesMut)> {
        let mut rest = BytesMut::new();
        if let Some(socket) = self.socket(key) {
            let conn_index = socket.conn_index.get();
            for ready in &mut *self.events.queue.borrow_mut() {
                if let Ready::Received {
                    conn_index: whose,
                    data,
                } = ready
                    && *whose == conn_index
                {
                    rest.unsplit(data.split());
                }
            }
        }

        let socket = self.remove(key).ok_or(io::ErrorKind::NotConnected)?;
        let stream = socket.polled().ok_or(io::ErrorKind::Unsupported)?;
        *socket.stage.borrow_mut() = Stage::Gone;
        // Returns a duplicate, since the receive task holds the original descriptor until it notices the release.
        Ok((stream.try_clone()?, rest))
    }

    fn mark_authenticated(&mut self, key: u32) {
        if let Some(socket) = self.socket(key) {
            socket.switch_to_ring.set(true);
            socket.receive_wakeup.notify_one();
        }
    }

    fn keep_unsent_short(&mut self, key: u32) {
        let Some(socket) = self.socket(key) else { return };
        socket.keeps_unsent_short.set(true);
        self.with_descriptor(key, |socket| {
            tcp_state::limit_unsent(socket, tcp_state::NOTHING_UNSENT)
        });
    }

    fn pause(&mut self, key: u32) {
        if let Some(socket) = self.socket(key) {
            socket.paused.set(true);
        }
    }

    fn resume(&mut self, key: u32) {
        if let Some(socket) = self.socket(key)
            && socket.paused.replace(false)
        {
            socket.receive_wakeup.notify_one();
        }
    }

    fn write(&mut self, key: u32, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(socket) = self.socket(key).filter(|socket| !socket.failed.get()) else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let offered: usize = slices.iter().map(|slice| slice.len()).sum();

        // A socket that has not switched to io_uring yet, or that carries MEDIA (`keeps_unsent_short`), is written
        // here with a plain system call instead of by its send task. For MEDIA, `write_apart` keeps the kernel from
        // appending to an unsent TCP segment, which it does regardless of the limit on unsent bytes.
        let written = match (&*socket.stage.borrow(), socket.keeps_unsent_short.get()) {
            (Stage::Polled(stream), false) => Some((&**stream).write_vectored(slices)),
            (Stage::Polled(stream), true) => Some(tcp_state::write_apart(stream.as_raw_fd(), slices)),
            // Output that was copied for the send task must be written first, so accept nothing for now.
            (Stage::OnRing(_), true) if socket.writing.get() => Some(Ok(0)),
            (Stage::OnRing(stream), true) => Some(tcp_state::write_apart(stream.as_raw_fd(), slices)),
            _ => None,
        };
        if let Some(written) = written {
            let taken = match written {
                Ok(taken) => taken,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                Err(error) => return Err(error),
            };
            if taken < offered {
                // The loop now waits for `Ready::Writable`. Wake the task that reports it. A polled socket has only a
                // receive task, which watches both directions.
                socket.blocked.set(true);
                if socket.polled().is_some() {
                    socket.receive_wakeup.notify_one();
                } else {
                    socket.needs_writable_poll.set(true);
                    socket.send_wakeup.notify_one();
                }
            }
            return Ok(taken);
        }

        // The socket uses io_uring and carries no MEDIA, so its output is copied for its send task.
        let mut outgoing = socket.outgoing.borrow_mut();
        let before = outgoing.len();
        outgoing.reserve(offered.min(WRITE_BYTES_MAX - before));
        for slice in slices {
            let room = WRITE_BYTES_MAX - outgoing.len();
            outgoing.extend_from_slice(&slice[..slice.len().min(room)]);
        }
        let taken = outgoing.len() - before;

        socket.writing.set(true);
        socket.blocked.set(taken < offered);
        socket.send_wakeup.notify_one();
        Ok(taken)
    }

    fn with_descriptor<R>(&mut self, key: u32, work: impl FnOnce(RawFd) -> R) -> Option<R> {
        match &*self.socket(key)?.stage.borrow() {
            Stage::Polled(stream) => Some(work(stream.as_raw_fd())),
            Stage::OnRing(stream) => Some(work(stream.as_raw_fd())),
            Stage::Gone => None,
        }
    }

    fn end_write(&mut self, key: u32) {
        let Some(socket) = self.socket(key) else { return };
        if let Some(stream) = socket.polled() {
            let _ = stream.shutdown(Shutdown::Write);
        } else if socket.writing.get() {
            socket.ending.set(true);
        } else if let Some(stream) = socket.on_ring() {
            let _ = stream.shutdown(Shutdown::Write);
        }
    }

    fn close(&mut self, key: u32) {
        if let Some(socket) = self.remove(key) {
            if socket.on_ring().is_some() {
                self.tasks.push(Box::pin(finish(socket)));
            } else {
                // The receive task may hold the descriptor until it notices the close.
                *socket.stage.borrow_mut() = Stage::Gone;
            }
        }
    }
}

/// Creates the waker of this driver, and the `Notify` that it signals.
pub(crate) fn waker() -> (Waker, Arc<Notify>) {
    let notify = Arc::new(Notify::new());
    (Waker::Notify(notify.clone()), notify)
}
