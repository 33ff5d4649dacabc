//! Weald's push notifications. The shards put wakes in a bounded queue, and a separate runtime posts them to the push
//! gateway (the "ringer"), so that a slow push gateway delays nothing else. Handles never appear in logs or metrics.
//!
//! A *handle* is the opaque name under which the gateway knows a device. No wake is queued a second time, whatever the
//! answer. If the gateway does not know the handle (410, or 404 without a body), its registration is deleted. If it
//! asks for a pause (429, or 503 with `Retry-After`), no new request starts for that long, at most a minute.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`queue`] | the bounded queue: coalescing, and which wakes are dropped first |

mod queue;
#[cfg(test)]
mod tests;

use crate::base::config::{Config, Key};
use crate::base::push_client::{self, BodyLost, Error::NoResponse, Options, PushClient};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use drover_engine::weald::wake::{Wake, WakeHandle};
use drover_storage::RealmId;
use drover_transport::WakeSink;
use queue::Queue;
use std::fmt::Write as _;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The timeout for the response's headers, and again for its body.
const DEADLINE: Duration = Duration::from_secs(2);
/// Maximum requests in flight.
const UNDER_WAY_MAX: usize = 8;
/// The longest `Retry-After` that is honoured.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The pause if the response has no usable `Retry-After`.
const PAUSE_DEFAULT: Duration = Duration::from_secs(1);

/// Counters of wake outcomes.
#[derive(Debug, Default)]
struct Counts {
    sent: AtomicU64,
    /// Includes wakes for unknown handles.
    failed: AtomicU64,
    gone: AtomicU64,
    pauses: AtomicU64,
}

/// A snapshot of the counters, for `/metrics`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counted {
    /// Accepted by the push gateway.
    pub(crate) sent: u64,
    /// Discarded because the queue was full.
    pub(crate) dropped: u64,
    /// Refused or not answered.
    pub(crate) failed: u64,
    /// For a handle that the push gateway no longer knows.
    pub(crate) gone: u64,
    /// How often the push gateway asked for a pause.
    pub(crate) pauses: u64,
    /// Currently queued.
    pub(crate) waiting: u64,
}

/// The outcome of one request to the push gateway.
enum Outcome {
    Accepted,
    /// The push gateway does not know the handle.
    Gone(RealmId, WakeHandle),
    Pause(Duration),
    Refused,
    None(push_client::Error),
}

/// The push gateway's URL, bearer token and timeout.
struct Address {
    url: Uri,
    bearer: Option<HeaderValue>,
    deadline: Duration,
}

/// The queue of wakes and the client that posts them.
pub(crate) struct Ringer {
    queue: Mutex<Queue>,
    /// Notified when the next wake becomes due earlier.
    sooner: Notify,
    /// The origin of the queue's clock.
    began: Instant,
    address: Address,
    client: PushClient,
    counts: Counts,
    /// The last request got no response.
    is_silent: AtomicBool,
}

impl Ringer {
    /// Builds the ringer from the settings; `None` with push off.
    ///
    /// # Errors
    /// If the token is not a valid header value, or the TLS settings are unusable.
    pub(crate) fn configured(config: &Config) -> anyhow::Result<Option<Arc<Self>>> {
        let Some(url) = config.text(Key::PushUrl).filter(|_| config.on(Key::Push)) else {
            return Ok(None);
        };
        let bearer = config.text(Key::PushToken).map(|token| {
            let mut bearer = HeaderValue::try_from(format!("Bearer {token}"))?;
            bearer.set_sensitive(true);
            Ok::<_, axum::http::header::InvalidHeaderValue>(bearer)
        });
        let address = Address {
            url: url.parse()?,
            bearer: bearer.transpose()?,
            deadline: DEADLINE,
        };
        let bound = usize::try_from(config.number(Key::PushQueue)).unwrap_or(usize::MAX);
        let queue = Queue::new(bound, config.number(Key::PushCoalesceMs));
        Ok(Some(Self::new(queue, address, Options::of(config))?))
    }

    fn new(queue: Queue, address: Address, options: Options) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            queue: Mutex::new(queue),
            sooner: Notify::new(),
            began: Instant::now(),
            client: PushClient::new(options)?,
            address,
            counts: Counts::default(),
            is_silent: AtomicBool::new(false),
        }))
    }

    /// The callback through which the shards queue wakes.
    pub(crate) fn sink(self: &Arc<Self>) -> WakeSink {
        let ringer = self.clone();
        Arc::new(move |wakes| ringer.push(wakes))
    }

    /// Whether the last request got a response. True before the first request.
    pub(crate) fn is_reachable(&self) -> bool {
        !self.is_silent.load(Ordering::Relaxed)
    }

    /// A snapshot of the counters.
    pub(crate) fn counted(&self) -> Counted {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let (waiting, dropped) = {
            let queue = self.queue();
            (queue.len() as u64, queue.shed())
        };
        let gone = get(&self.counts.gone);
        Counted {
            sent: get(&self.counts.sent),
            dropped,
            failed: get(&self.counts.failed).saturating_sub(gone),
            gone,
            pauses: get(&self.counts.pauses),
            waiting,
        }
    }

    /// Locks the queue. The lock is held only briefly, and a shard takes it at most once per turn.
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }

    fn push(&self, wakes: Vec<Wake>) {
        let now_ms = self.now_ms();
        let mut queue = self.queue();
        let before_ms = queue.next_due_ms();
        for wake in wakes {
            queue.push(wake, now_ms);
        }
        let is_sooner = queue.next_due_ms() != before_ms;
        drop(queue);
        if is_sooner {
            self.sooner.notify_one();
        }
    }

    /// Sends wakes as they become due, until the future is dropped. Calls `forget` for each handle that the push gateway
    /// does not know.
    async fn run(self: Arc<Self>, forget: impl Fn(RealmId, WakeHandle)) {
        let mut under_way = JoinSet::new();
        let mut paused_until = self.began;
        loop {
            let free = UNDER_WAY_MAX - under_way.len();
            let next = if Instant::now() < paused_until {
                Some(paused_until)
            } else {
                let mut queue = self.queue();
                for wake in queue.take_due(self.now_ms(), free) {
                    under_way.spawn(self.clone().post(wake));
                }
                // With the most requests in flight, wait for a request to finish instead of for a timer.
                let next_ms = queue.next_due_ms().filter(|_| under_way.len() < UNDER_WAY_MAX);
                next_ms.and_then(|at_ms| self.began.checked_add(Duration::from_millis(at_ms)))
            };
            let timer = async {
                match next {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Apply a requested pause before taking the next wake.
                biased;
                Some(answer) = under_way.join_next() => match answer.unwrap_or(Outcome::None(NoResponse)) {
                    Outcome::Gone(realm, handle) => forget(realm, handle),
                    Outcome::Pause(pause) => paused_until = paused_until.max(Instant::now() + pause),
                    Outcome::Accepted | Outcome::Refused | Outcome::None(_) => {}
                },
                () = self.sooner.notified() => {}
                () = timer => {}
            }
        }
    }

    /// Posts one wake and counts the outcome.
    async fn post(self: Arc<Self>, wake: Wake) -> Outcome {
        let answer = self.ask(wake).await;
        let count = match answer {
            Outcome::Accepted => &self.counts.sent,
            Outcome::Pause(_) => &self.counts.pauses,
            Outcome::Gone(..) | Outcome::Refused | Outcome::None(_) => &self.counts.failed,
        };
        count.fetch_add(1, Ordering::Relaxed);
        if let Outcome::Gone(..) = answer {
            let total = self.counts.gone.fetch_add(1, Ordering::Relaxed) + 1;
            tracing::info!(
                total,
                "the push gateway no longer knows a device: its registration is removed"
            );
        }
        let is_silent = matches!(answer, Outcome::None(_));
        match (self.is_silent.swap(is_silent, Ordering::Relaxed), &answer) {
            (false, Outcome::None(cause)) => tracing::warn!(%cause, "the ringer does not answer"),
            (true, _) if !is_silent => tracing::info!("the ringer answers again"),
            _ => {}
        }
        answer
    }

    async fn ask(&self, wake: Wake) -> Outcome {
        let mut request = Request::post(self.address.url.clone());
        request = request.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(bearer) = &self.address.bearer {
            request = request.header(header::AUTHORIZATION, bearer);
        }
        let Ok(request) = request.body(body(&wake).into()) else {
            return Outcome::None(NoResponse);
        };
        let (head, body) = match self.client.post(request, self.address.deadline).await {
            Ok(response) => response.into_parts(),
            Err(cause) => return Outcome::None(cause),
        };
        let is_empty = body.is_empty() && head.extensions.get::<BodyLost>().is_none();
        match head.status {
            status if status.is_success() => Outcome::Accepted,
            // A 404 with a body is the error page of a proxy.
            StatusCode::NOT_FOUND if is_empty => Outcome::Gone(wake.realm, wake.handle),
            StatusCode::GONE => Outcome::Gone(wake.realm, wake.handle),
            StatusCode::TOO_MANY_REQUESTS => Outcome::Pause(pause(&head.headers)),
            StatusCode::SERVICE_UNAVAILABLE if head.headers.contains_key(header::RETRY_AFTER) => {
                Outcome::Pause(pause(&head.headers))
            }
            _ => Outcome::Refused,
        }
    }
}

/// The JSON request body, in the exact form that the protocol specifies.
fn body(wake: &Wake) -> String {
    let mut body = String::with_capacity(68);
    body.push_str(r#"{"handle":""#);
    for byte in wake.handle.0 {
        let _ = write!(body, "{byte:02x}");
    }
    let _ = write!(body, r#"","category":"{}"}}"#, wake.category.as_str());
    body
}

/// How long a response asks us to wait.
fn pause(headers: &HeaderMap) -> Duration {
    push_client::retry_after(headers)
        .unwrap_or(PAUSE_DEFAULT)
        .min(PAUSE_MAX)
}

/// The runtime that posts wakes. Dropping it stops it at once; queued wakes are not sent.
pub(crate) struct Posting(Option<Runtime>);

impl Posting {
    /// Starts posting.
    ///
    /// # Errors
    /// If the runtime cannot be created.
    pub(crate) fn start(
        ringer: Arc<Ringer>,
        forget: impl Fn(RealmId, WakeHandle) + Send + 'static,
    ) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            // These threads run DNS lookups, which may hang.
            .max_blocking_threads(4)
            .thread_name("drover-ringer")
            .enable_all()
            .build()?;
        runtime.spawn(async move { ringer.run(forget).await });
        Ok(Self(Some(runtime)))
    }
}

impl Drop for Posting {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
