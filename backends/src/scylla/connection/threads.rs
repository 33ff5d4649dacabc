//! The threads that run requests. Each has a runtime and a driver session of its own, so that a request stays on one thread.
//! The first also runs the membership.

use super::session::Connection;
use arc_swap::ArcSwapOption;
use std::cell::{Cell, OnceCell};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

pub(super) const NAME: &str = "drover-cql";

/// A wake-up costs more than the answer that causes it. So with this many requests in flight, a thread pauses before it looks
/// for answers: for this share of the last request's latency, up to a limit.
const GATHER_FROM: usize = 32;
const GATHER_SHARE: u32 = 8;
const GATHER_MAX: Duration = Duration::from_millis(1);

thread_local! {
    static IN_FLIGHT: Cell<usize> = const { Cell::new(0) };
    static LAST_LATENCY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// Set on every thread but the first.
    static OWN: OnceCell<Arc<OwnSession>> = const { OnceCell::new() };
}

/// The session of a further thread.
#[derive(Default)]
struct OwnSession {
    /// With the first thread's session at the time. When that is replaced after an outage, this one is too.
    opened: ArcSwapOption<(Arc<Connection>, Arc<Connection>)>,
    is_opening: AtomicBool,
}

/// The calling thread's session. Until `open` has made one, it uses the `first` thread's. `open` may take any time.
pub(super) fn session<F>(first: Arc<Connection>, open: impl FnOnce() -> F) -> Arc<Connection>
where
    F: Future<Output = Option<Connection>> + Send + 'static,
{
    OWN.with(|own| {
        let Some(own) = own.get() else { return first };
        if let Some((_, session)) = own
            .opened
            .load()
            .as_deref()
            .filter(|it| Arc::ptr_eq(&it.0, &first))
        {
            return session.clone();
        }
        if !own.is_opening.swap(true, Relaxed) {
            let (own, first, opening) = (own.clone(), first.clone(), open());
            tokio::spawn(async move {
                own.opened
                    .store(opening.await.map(|session| Arc::new((first, Arc::new(session)))));
                own.is_opening.store(false, Relaxed);
            });
        }
        first
    })
}

/// Counts a request as in flight on the calling thread until it is dropped there.
pub(super) struct InFlight(());

impl InFlight {
    pub(super) fn begin() -> Self {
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
pub(super) fn note_latency(latency: Duration) {
    LAST_LATENCY.set(latency);
}

/// A runtime for one thread. When that has nothing to do but many requests in flight, it lets their answers gather.
pub(super) fn runtime() -> io::Result<Runtime> {
    let gather = || {
        if IN_FLIGHT.get() >= GATHER_FROM {
            thread::sleep(GATHER_MAX.min(LAST_LATENCY.get() / GATHER_SHARE));
        }
    };
    Builder::new_current_thread()
        .enable_all()
        .on_thread_park(gather)
        .build()
}

/// A further thread. It ends when this is dropped.
pub(super) struct Thread {
    pub(super) runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl Thread {
    pub(super) fn start() -> io::Result<Self> {
        let (runtime, (_stop, stopped)) = (runtime()?, oneshot::channel());
        let handle = runtime.handle().clone();
        thread::Builder::new().name(NAME.into()).spawn(move || {
            OWN.with(|own| drop(own.set(Arc::default())));
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        })?;
        Ok(Self {
            runtime: handle,
            _stop,
        })
    }
}
