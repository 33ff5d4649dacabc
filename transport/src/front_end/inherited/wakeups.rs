//! Wakes one shard for each connection on a socket that all shards share.
//!
//! If every shard waited on the socket, each connection would wake them all. `EPOLLEXCLUSIVE` would wake the same ring
//! every time, however busy its shard is. So a thread waits on the socket, and signals the shards in turn. It accepts
//! nothing itself, so connections stay in the socket's backlog until a shard can serve them.

use drover_common::process::threads::{self, Thread};
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;

const SOCKET: Token = Token(0);
const STOP: Token = Token(1);

/// What one shard waits on in place of the socket.
pub(super) struct Wakeup {
    eventfd: Arc<OwnedFd>,
    _watcher: Arc<Watcher>,
}

impl Wakeup {
    /// Starts the thread for `socket`, and returns a wake-up for each shard. The thread ends when all are dropped.
    pub(super) fn for_shards(socket: &TcpListener, shards: usize) -> io::Result<Vec<Self>> {
        let poll = Poll::new()?;
        poll.registry()
            .register(&mut SourceFd(&socket.as_raw_fd()), SOCKET, Interest::READABLE)?;
        let stop = Waker::new(poll.registry(), STOP)?;
        let eventfds = (0..shards)
            .map(|_| eventfd().map(Arc::new))
            .collect::<io::Result<Vec<_>>>()?;

        let signalled = eventfds.clone();
        let thread = Thread::needed("drover-listen").spawn(move || watch(poll, &signalled))?;
        let watcher = Arc::new(Watcher {
            stop,
            thread: Some(thread),
        });

        let wakeup = |eventfd| Self {
            eventfd,
            _watcher: watcher.clone(),
        };
        Ok(eventfds.into_iter().map(wakeup).collect())
    }

    /// Takes the signals so far. The shard must then accept until the backlog is empty.
    pub(super) fn clear(&self) {
        // Reading fails only if there was no signal.
        let _ = rustix::io::read(&self.eventfd, &mut [0_u8; 8]);
    }
}

impl AsFd for Wakeup {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }
}

/// The thread that waits on the socket.
struct Watcher {
    stop: Waker,
    thread: Option<JoinHandle<()>>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        if self.stop.wake().is_ok()
            && let Some(thread) = self.thread.take()
        {
            let _ = thread.join();
        }
    }
}

fn watch(mut poll: Poll, eventfds: &[Arc<OwnedFd>]) {
    let mut events = Events::with_capacity(2);
    for eventfd in eventfds.iter().cycle() {
        if let Err(error) = poll.poll(&mut events, None)
            && error.kind() != io::ErrorKind::Interrupted
        {
            tracing::error!(%error, "waiting for connections has failed");
            threads::report_death();
            return;
        }
        if events.iter().any(|event| event.token() == STOP) {
            return;
        }

        // Writing fails only if the counter is full, and then the shard has a signal already.
        let _ = rustix::io::write(eventfd, &1_u64.to_ne_bytes());
    }
}

fn eventfd() -> io::Result<OwnedFd> {
    use rustix::event::EventfdFlags;
    Ok(rustix::event::eventfd(
        0,
        EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK,
    )?)
}
