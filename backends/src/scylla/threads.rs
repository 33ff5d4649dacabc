//! The threads that run requests. Each has a runtime and a driver session of its own, so that a request stays on one thread.
//! The first also runs the membership.

use super::session::Connection;
use arc_swap::ArcSwapOption;
use std::cell::OnceCell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

pub(super) const NAME: &str = "drover-cql";

thread_local! {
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

/// A runtime for the calling thread.
pub(super) fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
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
