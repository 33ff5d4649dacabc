//! A socket of the tokio-uring driver and its tasks: one reads, one writes copied output, and one ends pending operations
//! after a close. The tasks queue events for the loop; the loop sets the socket's flags and notifies the tasks.

use crate::driver::{Ready, tcp_state};
use bytes::BytesMut;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::mem;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

/// The size of a read buffer. Every socket that is read through io_uring holds one while it waits for data.
const READ_BYTES: usize = 4_096;
/// The most reads per turn from one socket that is read through io_uring.
const READS_MAX: u32 = 4;
/// A read buffer with less space than this is reclaimed or replaced.
const SPACE_BYTES_MIN: usize = 1_024;
/// How long a closed socket may take to finish writing.
const LAST_WRITE: Duration = Duration::from_secs(5);

/// The event queue from the tasks to the loop.
pub(super) struct Events {
    pub(super) queue: RefCell<VecDeque<Ready>>,
    pub(super) notify: Arc<Notify>,
    /// Counts the loop's waits. Between two waits, the loop handles the queued events.
    pub(super) turn: Cell<u64>,
    pub(super) turned: Notify,
}

impl Events {
    /// Wakes the tasks that wait for the next turn. A turn begins when the loop has handled all events and waits again.
    pub(super) fn begin_turn(&self) {
        self.turn.set(self.turn.get() + 1);
        self.turned.notify_waiters();
    }

    /// Waits until the loop has handled the queued events, and so has had the chance to pause or close the socket.
    async fn next_turn(&self) {
        let now = self.turn.get();
        while self.turn.get() == now {
            self.turned.notified().await;
        }
    }

    pub(super) fn report(&self, ready: Ready) {
        self.queue.borrow_mut().push_back(ready);
        self.notify.notify_one();
    }
}

/// How a socket's I/O is done.
pub(super) enum Stage {
    /// The socket is non-blocking, and is read and written when it is ready. This is used while the socket may still
    /// migrate to another shard.
    Polled(Rc<TcpStream>),
    /// The socket is read and written through io_uring.
    OnRing(Rc<tokio_uring::net::TcpStream>),
    /// Closed or released.
    Gone,
}

pub(super) struct Socket {
    pub(super) stage: RefCell<Stage>,
    pub(super) conn_index: Cell<u32>,
    pub(super) paused: Cell<bool>,
    /// Tells the receive task to move the socket to the ring. It is set only once the socket cannot migrate to another
    /// shard any more, since a read on the ring cannot be cancelled.
    pub(super) switch_to_ring: Cell<bool>,
    pub(super) closed: Cell<bool>,
    /// Copied output that waits for the send task.
    pub(super) outgoing: RefCell<Vec<u8>>,
    /// Set while the send task has output left to write, in `outgoing` or in a write in flight.
    pub(super) writing: Cell<bool>,
    /// A write of the send task has failed, so every further write to this socket returns an error.
    pub(super) failed: Cell<bool>,
    /// A write was short, and the shard loop waits for `Ready::Writable` before it writes more.
    pub(super) blocked: Cell<bool>,
    /// The shard loop writes with a system call of its own, bypassing the send task, even once the socket uses
    /// io_uring. See [`Driver::keep_unsent_short`](crate::driver::Driver::keep_unsent_short).
    pub(super) keeps_unsent_short: Cell<bool>,
    /// A write that bypassed the send task was short. The send task is to wait until the socket is writable, and report
    /// that.
    pub(super) needs_writable_poll: Cell<bool>,
    /// Shut down the write side once the pending output is written.
    pub(super) ending: Cell<bool>,
    /// Wakes the receive task when a flag has changed.
    pub(super) receive_wakeup: Notify,
    /// Wakes the send task when there is new output, a write that bypassed it was short, or the socket is gone.
    pub(super) send_wakeup: Notify,
}

impl Socket {
    pub(super) fn polled(&self) -> Option<Rc<TcpStream>> {
        match &*self.stage.borrow() {
            Stage::Polled(stream) => Some(stream.clone()),
            _ => None,
        }
    }

    pub(super) fn on_ring(&self) -> Option<Rc<tokio_uring::net::TcpStream>> {
        match &*self.stage.borrow() {
            Stage::OnRing(stream) => Some(stream.clone()),
            _ => None,
        }
    }

    /// Waits while the socket is paused. Returns `false` if it is closed.
    async fn wait_while_paused(&self) -> bool {
        while self.paused.get() && !self.closed.get() {
            self.receive_wakeup.notified().await;
        }
        !self.closed.get()
    }
}

/// Registers the descriptor with the runtime for readiness events, by the deprecated `AsyncFd::with_interest`.
#[expect(
    deprecated,
    reason = "the replacement is unsafe; these types of the standard library keep their descriptor open"
)]
fn register<T: AsRawFd>(descriptor: Rc<T>, interest: Interest) -> io::Result<AsyncFd<Rc<T>>> {
    AsyncFd::with_interest(descriptor, interest)
}

/// Reports `ready` each time the descriptor becomes readable.
pub(super) async fn report_readable(
    descriptor: Rc<impl AsRawFd>,
    events: Rc<Events>,
    ready: impl Fn() -> Ready,
) {
    let Ok(descriptor) = register(descriptor, Interest::READABLE) else {
        return;
    };
    while let Ok(mut guard) = descriptor.readable().await {
        events.report(ready());
        guard.clear_ready();
    }
}

/// The receive task: reads until EOF, an error or the close. It polls the socket for as long as that may migrate to
/// another shard, and then moves it to the ring.
pub(super) async fn receive(socket: Rc<Socket>, events: Rc<Events>) {
    receive_polled(&socket, &events).await;
    if socket.closed.get() || !socket.switch_to_ring.get() {
        return;
    }

    // Move the socket to the ring.
    let stage = mem::replace(&mut *socket.stage.borrow_mut(), Stage::Gone);
    let Stage::Polled(stream) = stage else { return };
    let conn_index = socket.conn_index.get();
    // `receive_polled` has returned, so this is the last reference to the stream. The stream is made blocking, or the
    // ring's operations could fail with `EAGAIN` instead of waiting.
    let stream = Rc::try_unwrap(stream)
        .ok()
        .filter(|stream| stream.set_nonblocking(false).is_ok());
    let Some(stream) = stream else {
        events.report(Ready::Lost { conn_index });
        return;
    };
    if !socket.keeps_unsent_short.get() {
        // The driver buffers output itself, so the kernel needs only enough to stay busy until the next turn. A socket
        // that carries MEDIA has a stricter limit already.
        tcp_state::limit_unsent(stream.as_raw_fd(), tcp_state::AMPLE_UNSENT);
    }
    let stream = Rc::new(tokio_uring::net::TcpStream::from_std(stream));
    *socket.stage.borrow_mut() = Stage::OnRing(stream.clone());
    tokio_uring::spawn(send(socket.clone(), events.clone()));
    // The poll that would have reported room has ended, so let the shard loop try its write again.
    if socket.blocked.replace(false) {
        events.report(Ready::Writable { conn_index });
    }

    receive_on_ring(&socket, &stream, &events, conn_index).await;
}

/// Reads through the ring, at most [`READS_MAX`] times in a turn, until EOF, an error or the close.
async fn receive_on_ring(
    socket: &Socket,
    stream: &tokio_uring::net::TcpStream,
    events: &Events,
    conn_index: u32,
) {
    let mut buffer = BytesMut::with_capacity(READ_BYTES);
    let mut turn = 0;
    let mut reads = 0;
    while socket.wait_while_paused().await {
        if turn != events.turn.get() {
            turn = events.turn.get();
            reads = 0;
        } else if reads == READS_MAX {
            events.next_turn().await;
            continue;
        }

        reads += 1;
        let (read, filled) = stream.read(buffer).await;
        buffer = filled;
        if socket.closed.get() {
            return;
        }

        match read {
            Ok(0) => {
                events.report(Ready::Ended { conn_index });
                return;
            }
            Ok(_) => {
                let data = buffer.split();
                events.report(Ready::Received { conn_index, data });
                if buffer.capacity() < SPACE_BYTES_MIN && !buffer.try_reclaim(READ_BYTES) {
                    buffer = BytesMut::with_capacity(READ_BYTES);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => {
                events.report(Ready::Lost { conn_index });
                return;
            }
        }
    }
}

/// Polls the socket until it is closed or `switch_to_ring` is set. Reads when it is readable, and tells the loop when
/// it is writable again after a short write.
async fn receive_polled(socket: &Rc<Socket>, events: &Events) {
    if socket.switch_to_ring.get() {
        return;
    }
    // The socket may have been closed or released before this task first ran.
    let Some(stream) = socket.polled() else { return };
    let interest = Interest::READABLE | Interest::WRITABLE;
    let Ok(stream) = register(stream, interest) else {
        events.report(Ready::Lost {
            conn_index: socket.conn_index.get(),
        });
        return;
    };

    // A socket whose input has ended stays here for its writes, since a read on the ring would report the end again.
    // Waiting for readiness fails only when the runtime shuts down, so such an error is not reported.
    let mut has_input_ended = false;
    while !socket.closed.get() && (has_input_ended || !socket.switch_to_ring.get()) {
        let conn_index = socket.conn_index.get();
        let wants_read = !socket.paused.get() && !has_input_ended;
        let wants_write = socket.blocked.get();
        tokio::select! {
            guard = stream.writable(), if wants_write => {
                let Ok(mut guard) = guard else { return };
                if socket.closed.get() {
                    return;
                }
                // The loop writes outside the runtime, which therefore never sees the socket fill up again.
                guard.clear_ready();
                socket.blocked.set(false);
                events.report(Ready::Writable { conn_index });
            }
            guard = stream.readable(), if wants_read => {
                let Ok(mut guard) = guard else { return };
                if socket.closed.get() {
                    // The socket was closed, or released to another shard, during the wait. Do not read it: its
                    // connection index may have been reused, and its unread bytes may belong to that other shard now.
                    return;
                }
                match read_piece(guard.get_inner()) {
                    Ok(data) if data.is_empty() => {
                        has_input_ended = true;
                        events.report(Ready::Ended { conn_index });
                    }
                    Ok(data) => {
                        events.report(Ready::Received { conn_index, data });
                        // One read per turn bounds what is buffered for an unauthenticated peer.
                        events.next_turn().await;
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => guard.clear_ready(),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(_) => {
                        has_input_ended = true;
                        events.report(Ready::Lost { conn_index });
                    }
                }
            }
            () = socket.receive_wakeup.notified() => {}
        }
    }
}

/// Reads once into an exact-size buffer, since the result may be a single byte that is retained for long.
fn read_piece(mut stream: &TcpStream) -> io::Result<BytesMut> {
    let mut buffer = [0; READ_BYTES];
    let bytes = stream.read(&mut buffer)?;
    Ok(BytesMut::from(&buffer[..bytes]))
}

/// The send task: writes the copied output of one socket on the ring. It also reports `Ready::Writable` when the loop
/// waits for that (`blocked`). It ends at once if the socket is gone before it first runs.
async fn send(socket: Rc<Socket>, events: Rc<Events>) {
    let Some(stream) = socket.on_ring() else { return };
    loop {
        // The shard loop writes MEDIA directly, but not while this task is `writing` output from `outgoing`. Until that
        // is done, room in the socket is of no use to the shard loop.
        if !socket.writing.get() && socket.needs_writable_poll.take() {
            match register(stream.clone(), Interest::WRITABLE) {
                Ok(stream) => drop(stream.writable().await),
                // Writability cannot be awaited, so report nothing. The shard loop retries a blocked write on a timer.
                Err(_) => socket.blocked.set(false),
            }
        }

        // A write is also `blocked` by a full `outgoing`, which has room again once its bytes are taken.
        let bytes = mem::take(&mut *socket.outgoing.borrow_mut());
        if !socket.closed.get() && socket.blocked.replace(false) {
            events.report(Ready::Writable {
                conn_index: socket.conn_index.get(),
            });
        }

        if bytes.is_empty() {
            socket.writing.set(false);
            if socket.ending.replace(false) {
                // An error means that the peer is gone, which the next read reports too.
                let _ = stream.shutdown(Shutdown::Write);
            }
            if socket.closed.get() {
                return;
            }
            socket.send_wakeup.notified().await;
            continue;
        }

        let (written, _) = stream.write_all(bytes).await;
        if written.is_err() {
            socket.writing.set(false);
            socket.failed.set(true);
            // The failure is not reported here. The receive task reports the lost connection once it has delivered the
            // unread input. Only wake the shard loop if that is waiting to write.
            if !socket.closed.get() && socket.blocked.replace(false) {
                events.report(Ready::Writable {
                    conn_index: socket.conn_index.get(),
                });
            }
            return;
        }
    }
}

/// Lets a closed socket finish writing, then shuts it down: the only way to end its pending read.
pub(super) async fn finish(socket: Rc<Socket>) {
    let Some(stream) = socket.on_ring() else { return };
    let end = tokio::time::Instant::now() + LAST_WRITE;
    while socket.writing.get() && tokio::time::Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let _ = stream.shutdown(Shutdown::Both);
    *socket.stage.borrow_mut() = Stage::Gone;
    socket.send_wakeup.notify_one();
}
