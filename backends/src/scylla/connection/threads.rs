//! The threads that run requests, each on a runtime of its own. The first also runs the membership.
//!
//! Up to [`SESSIONS_MAX`] threads have a driver session each, so that a request stays on one thread. More threads share
//! that many sessions, except for the first thread's, whose heartbeats must not wait behind the others' requests.

use super::prepared::Connection;
use arc_swap::ArcSwapOption;
use drover_common::process::threads;
use std::cell::{Cell, OnceCell};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

pub(crate) const NAME: &str = "drover-cql";
/// The most driver sessions of one store. Each connects to every core of every ScyllaDB node.
///
/// Sessions with fewer connections would send most requests to a core that has to pass them on. On tablets, ScyllaDB
/// also adds the right route to each such answer, and the driver then copies all that it knows of the cluster.
pub(super) const SESSIONS_MAX: usize = 8;

/// With at least this many requests in flight, an idle thread sleeps briefly before it polls its sockets. It then
/// handles several answers in one wake-up, which matters because a wake-up costs more CPU than handling an answer.
const GATHER_FROM: usize = 32;
/// An idle thread sleeps briefly so that one wake-up handles several of the database's answers. The sleep lasts for the
/// last request's latency divided by this.
const GATHER_SHARE: u32 = 8;
/// The longest that an idle thread sleeps in order to handle several of the database's answers in one wake-up.
const GATHER_MAX: Duration = Duration::from_millis(1);

thread_local! {
    static INDEX: Cell<usize> = const { Cell::new(0) };
    static IN_FLIGHT: Cell<usize> = const { Cell::new(0) };
    static LAST_LATENCY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The thread's session. It is set on the threads that `Thread::start` spawns, and not on the first database
    /// thread, which uses the session in `Cql`.
    static FURTHER: OnceCell<Arc<FurtherSession>> = const { OnceCell::new() };
}

/// The CQL session of one or more database threads other than the first. The thread that needs it first opens it in the
/// background, and then serves its sockets. Until then, they use the first thread's session, which `Cql` holds.
#[derive(Default)]
struct FurtherSession {
    opened: ArcSwapOption<OpenedSession>,
    is_opening: AtomicBool,
}

struct OpenedSession {
    /// The session that the first database thread had when `own` was opened. Only that thread reconnects after an
    /// outage. Once its session differs from this one, `own` is stale and is replaced too.
    first: Arc<Connection>,
    own: Arc<Connection>,
}

/// Returns the calling thread's driver session. If the thread has no current one, this runs `open` in the background
/// and returns `first`, the first thread's session, so no request waits for `open`.
pub(crate) fn session<F>(first: &Arc<Connection>, open: impl FnOnce() -> F) -> Arc<Connection>
where
    F: Future<Output = Option<Connection>> + Send + 'static,
{
    FURTHER.with(|cell| {
        // Only the threads that `Thread::start` spawns open further sessions.
        let Some(state) = cell.get() else {
            return first.clone();
        };

        // The thread's session is current unless the first thread has reconnected since it was opened.
        if let Some(opened) = state.opened.load().as_deref()
            && Arc::ptr_eq(&opened.first, first)
        {
            return opened.own.clone();
        }

        if !state.is_opening.swap(true, Relaxed) {
            let state = state.clone();
            let first = first.clone();
            let opening = open();
            tokio::spawn(async move {
                let opened = opening.await.map(|session| OpenedSession {
                    first,
                    own: Arc::new(session),
                });
                state.opened.store(opened.map(Arc::new));
                state.is_opening.store(false, Relaxed);
            });
        }
        first.clone()
    })
}

/// The calling thread's position among the database threads. It is 0 on the first one, and on any other kind of thread.
pub(crate) fn index() -> usize {
    INDEX.get()
}

/// Counts a request as in flight on the calling thread until it is dropped there.
pub(crate) struct InFlight(());

impl InFlight {
    pub(crate) fn begin() -> Self {
        IN_FLIGHT.set(IN_FLIGHT.get() + 1);
        Self(())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        IN_FLIGHT.set(IN_FLIGHT.get().saturating_sub(1));
    }
}

/// Notes how long a request of the calling thread has taken.
pub(crate) fn note_latency(latency: Duration) {
    LAST_LATENCY.set(latency);
}

/// Builds the runtime of one database thread. When the thread is idle and has many requests in flight, it sleeps
/// briefly, so that one wake-up handles several answers.
pub(crate) fn runtime() -> io::Result<Runtime> {
    let gather = || {
        if IN_FLIGHT.get() >= GATHER_FROM {
            thread::sleep(GATHER_MAX.min(LAST_LATENCY.get() / GATHER_SHARE));
        }
    };
    Builder::new_current_thread()
        .thread_name(NAME)
        .enable_all()
        .on_thread_park(gather)
        .build()
}

/// A database thread other than the first. The thread ends when this value is dropped.
pub(crate) struct Thread {
    pub(crate) runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl Thread {
    /// Starts all but the first of `count` database threads.
    pub(crate) fn start_further(count: usize) -> io::Result<Vec<Self>> {
        let sessions: [Arc<FurtherSession>; SESSIONS_MAX - 1] = Default::default();
        (1..count)
            .zip(sessions.iter().cycle())
            .map(|(index, session)| Self::start(index, session.clone()))
            .collect()
    }

    /// Starts the thread with this [`index`].
    fn start(index: usize, session: Arc<FurtherSession>) -> io::Result<Self> {
        let runtime = runtime()?;
        let (_stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();

        threads::Thread::needed(NAME).spawn(move || {
            INDEX.set(index);
            FURTHER.with(|cell| drop(cell.set(session)));
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Self {
            runtime: handle,
            _stop,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[tokio::test]
    async fn each_thread_has_a_session_until_there_are_eight() {
        for (count, expected) in [(1, 1), (3, 3), (8, 8), (9, 8), (20, 8)] {
            let threads = Thread::start_further(count).expect("threads");
            let mut sessions = HashSet::new();
            for thread in &threads {
                let address = async { FURTHER.with(|cell| cell.get().map(|it| Arc::as_ptr(it).addr())) };
                sessions.extend(thread.runtime.spawn(address).await.expect("an answer"));
            }
            assert_eq!(1 + sessions.len(), expected, "{count} threads");
        }
    }
}
