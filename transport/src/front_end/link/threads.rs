//! Starts and stops the link threads.

use super::network::{CLOSED, Network};
use super::sockets::{self, Sockets};
use super::state::{Command, State};
use crate::front_end::accept::Shards;
use drover_common::process::threads::{self, Thread};
use quinn::{ClientConfig, Endpoint, ServerConfig};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The time allowed for the packets that close the links to leave when the relay stops.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(20);

const THREAD_NAME: &str = "drover-link";

/// What the link threads need in order to start.
pub(super) struct Inputs {
    pub(super) sockets: Sockets,
    pub(super) configs: (ClientConfig, ServerConfig),
    /// The receivers of the shards' commands, one for each thread.
    pub(super) commands: Vec<UnboundedReceiver<Vec<Command>>>,
    pub(super) shards: usize,
    /// The index of the multiplexer that serves connections forwarded to this node. It is the same on every shard.
    pub(super) multiplexer: u8,
}

/// Starts the first link thread, which starts the other link threads. Returns once they are ready.
pub(super) fn spawn(
    state: Arc<State>,
    inputs: Inputs,
    shards: Arc<dyn Shards + Send + Sync>,
) -> io::Result<JoinHandle<()>> {
    let (started, result) = std::sync::mpsc::channel();
    let failed = started.clone();
    // The Tokio runtime is created on the new thread. The caller may be in an async context, where dropping a runtime
    // is not allowed.
    let run = move || {
        let further: Vec<_> = (1..inputs.commands.len())
            .map(|_| FurtherThread::start())
            .collect::<io::Result<_>>()?;
        let runtime = new_runtime()?;

        runtime.block_on(async {
            let common = sockets::common_endpoint(inputs.sockets.common, inputs.configs.clone())?;
            let mut endpoints = vec![common.clone()];
            let mut threads = vec![Network::new(
                state.clone(),
                0,
                common.clone(),
                None,
                inputs.shards,
            )];

            let mut own_sockets = inputs.sockets.further.into_iter();
            for (index, thread) in (1..).zip(&further) {
                let _entered = thread.runtime.enter();
                let own = own_sockets
                    .next()
                    .map(|it| it.start(index, inputs.configs.clone()))
                    .transpose()?;
                if let Some(own) = &own {
                    endpoints.extend([own.accepting.clone(), own.dialling.clone()]);
                }
                threads.push(Network::new(
                    state.clone(),
                    index,
                    common.clone(),
                    own,
                    inputs.shards,
                ));
            }

            let mut running = Vec::new();
            for (network, commands) in threads.iter().zip(inputs.commands) {
                running.push(network.start(&threads, commands, shards.clone(), inputs.multiplexer));
            }

            let _ = started.send(Ok(()));
            // Only the first thread gets `Command::Stop`. Each of the others ends when its `FurtherThread` handle is
            // dropped, after this returns.
            let stopped = running.swap_remove(0).await;
            close(&endpoints).await;
            stopped.map_err(io::Error::other)
        })
    };

    let thread = Thread::needed(THREAD_NAME).spawn(move || {
        if let Err(error) = run() {
            tracing::error!(%error, "the links to other nodes have failed");
            // If the links had started already, nobody receives this error, so it is reported as the thread's death.
            if failed.send(Err(error)).is_err() {
                threads::report_death();
            }
        }
    })?;
    result
        .recv()
        .map_err(|_| io::Error::other("cannot start the links to other nodes"))??;
    Ok(thread)
}

/// Closes all links, and gives the packets that say so a moment to leave.
async fn close(endpoints: &[Endpoint]) {
    for endpoint in endpoints {
        endpoint.close(CLOSED.into(), b"");
    }

    let deadline = Instant::now() + CLOSE_TIMEOUT;
    for endpoint in endpoints {
        let _ = timeout_at(deadline, endpoint.wait_idle()).await;
    }
}

fn new_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// A link thread other than the first. The thread ends when this handle is dropped.
struct FurtherThread {
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl FurtherThread {
    fn start() -> io::Result<Self> {
        let runtime = new_runtime()?;
        let (_stop, stopped) = oneshot::channel();
        let handle = runtime.handle().clone();
        Thread::needed(THREAD_NAME).spawn(move || runtime.block_on(stopped))?;
        Ok(Self {
            runtime: handle,
            _stop,
        })
    }
}
