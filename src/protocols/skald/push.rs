//! Skald's push notifications. Each push service has its own queue and its own limit on requests in flight, so that an
//! outage of one service does not delay another.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`payload`] | a notification and its JSON |
//! | [`queue`] | what is sent next, replaced or dropped |
//! | [`fault`], [`retry`] | why an attempt failed, and when the next one follows |
//! | [`apns`], [`fcm`], [`webhook`] | the services |
//! | [`credentials`] | the services' key files and bearer tokens |

mod apns;
mod credentials;
mod fault;
mod fcm;
mod payload;
mod queue;
mod retry;
mod webhook;

use crate::base::logging::Safe;
use crate::base::push_client::{Options, PushClient};
use crate::base::random;
use crate::config::sections::skald::push_mode;
use crate::config::{Config, ConfigError, Key};
use crate::failure::Failure;
use drover_common::process::threads::needed_task;
use drover_common::prometheus::{Page, by, counter, gauge};
use drover_engine::core::budget::LogThrottle;
use drover_engine::skald::PushSink;
use drover_media::time::MonoTime;
use fault::Fault;
use hyper::http::{Request, Response, request};
use payload::Notification;
use queue::{Job, Queue};
use retry::{Next, Pauses};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;

/// How long APNs and FCM get to answer a request. Google recommends a timeout of at least this length. With a
/// shorter one, a request that did succeed might be retried, and wake the phone twice.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A shutdown waits for the retries that are due within this time.
const RETRY_AWAITED: Duration = Duration::from_secs(1);

/// A push service.
enum Backend {
    Webhook(Box<webhook::Webhook>),
    Apns(Box<apns::Apns>),
    Fcm(Box<fcm::Fcm>),
    Log,
}

/// Checks the credentials of the push services.
pub(super) fn check_files(config: &Config) -> Result<(), ConfigError> {
    Backend::configured(config).map(drop)
}

impl Backend {
    /// The configured push services. A notification goes to the first one that handles its device's platform.
    fn configured(config: &Config) -> Result<Vec<Self>, ConfigError> {
        let mode = push_mode(config);
        let mut all = Vec::new();
        match mode {
            "none" => return Ok(all),
            "webhook" => return Ok(vec![Self::Webhook(webhook::Webhook::configured(config)?.into())]),
            _ => {}
        }

        if mode.contains("apns") {
            all.push(Self::Apns(apns::Apns::configured(config)?.into()));
        }
        if mode.contains("fcm") {
            all.push(Self::Fcm(fcm::Fcm::configured(config)?.into()));
        }
        // Unless both APNs (iOS) and FCM (Android) are configured, the remaining notifications are only logged.
        let serves_both_platforms = all.len() == 2;
        if !serves_both_platforms {
            all.push(Self::Log);
        }
        Ok(all)
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Webhook(_) => "webhook",
            Self::Apns(_) => "apns",
            Self::Fcm(_) => "fcm",
            Self::Log => "log",
        }
    }

    fn takes(&self, notification: &Notification) -> bool {
        match self {
            Self::Apns(_) => notification.is_ios(),
            Self::Fcm(_) => !notification.is_ios(),
            Self::Webhook(_) | Self::Log => true,
        }
    }

    /// The pauses between retries during an outage of the service. `None` if the service gets only a few quick retries,
    /// after which a notification is given up.
    fn pauses(&self) -> Option<&'static Pauses> {
        match self {
            Self::Apns(_) => Some(&apns::PAUSES),
            Self::Fcm(_) => Some(&fcm::PAUSES),
            Self::Webhook(_) | Self::Log => None,
        }
    }
}

struct Http {
    /// Negotiates the HTTP version with the server.
    http1_or_2: PushClient,
    http2: PushClient,
}

fn json_post(url: &str) -> request::Builder {
    Request::post(url).header("content-type", "application/json")
}

/// Sends a request. A response body that is not JSON becomes `null`.
async fn post(
    client: &PushClient,
    request: request::Builder,
    body: String,
    timeout: Duration,
) -> Result<Response<Value>, Fault> {
    let response = client.post(request.body(body.into())?, timeout).await?;
    Ok(response.map(|body| serde_json::from_slice(&body).unwrap_or_default()))
}

/// The outcome of an attempt that needs no retry.
enum Verdict {
    Sent,
    /// No service is configured for the platform.
    Unrouted,
    /// The push service no longer knows the device's token, which is therefore to be removed.
    Unregistered,
}

/// The HTTP clients, the callback and the counters that all push services share.
#[derive(Default)]
struct Shared {
    /// The HTTP clients. `None` if notifications are only logged.
    http: Option<Http>,
    /// The callback that removes a device's token once the push service has reported it as unregistered.
    forget: OnceLock<Box<dyn Fn(Notification) + Send + Sync>>,
    sent: AtomicU64,
    failed: AtomicU64,
    unregistered: AtomicU64,
}

pub(super) struct Pusher {
    services: Vec<Arc<Service>>,
    shared: Arc<Shared>,
    content_max: usize,
    /// One task for each push service, which starts queued notifications when they become due. Dropping this set ends
    /// the tasks.
    _timers: JoinSet<()>,
}

impl Pusher {
    /// Creates a queue and a timer task for each configured push service. Notifications will be sent on the current
    /// tokio runtime.
    pub(super) fn new(config: &Config) -> Result<Arc<Self>, Failure> {
        // A webhook is always alone and `Log` always comes last, so the first backend shows whether any of them has the
        // payload limit of APNs and FCM, and whether any needs an HTTP client.
        let backends = Backend::configured(config)?;
        let mut content_max = config.number(Key::SkaldPushContentMax) as usize;
        if matches!(backends.first(), Some(Backend::Apns(_) | Backend::Fcm(_))) {
            content_max = content_max.min(payload::CONTENT_BASE64_MAX);
        }

        let client = |http2_only| {
            PushClient::new(Options {
                http2_only,
                ..Options::of(config)
            })
            .map_err(|error| Failure::unavailable(format!("skald push: {error}")))
        };
        let http = match backends.first() {
            None | Some(Backend::Log) => None,
            Some(_) => Some(Http {
                http1_or_2: client(false)?,
                http2: client(true)?,
            }),
        };
        let shared = Arc::new(Shared {
            http,
            ..Shared::default()
        });

        let capacity = config.number(Key::SkaldPushQueue) as usize;
        let mut timers = JoinSet::new();
        let mut services = Vec::new();
        for backend in backends {
            let waits_out_outages = backend.pauses().is_some();
            let service = Arc::new(Service {
                queue: Mutex::new(Queue::new(capacity, waits_out_outages)),
                backend,
                shared: shared.clone(),
                runtime: Handle::current(),
                attempt_ended: Notify::new(),
                given_up: AtomicU64::new(0),
                failure_log: Mutex::default(),
                started: Instant::now(),
            });
            timers.spawn(needed_task("skald-push", service.clone().run()));
            services.push(service);
        }

        Ok(Arc::new(Self {
            services,
            shared,
            content_max,
            _timers: timers,
        }))
    }

    /// Sets the callback for device tokens that the push service reports as unregistered.
    pub(super) fn on_unregistered(&self, forget: impl Fn(Notification) + Send + Sync + 'static) {
        self.shared.forget.get_or_init(|| Box::new(forget));
    }

    /// The callback through which the shards queue notifications.
    pub(super) fn sink(self: &Arc<Self>) -> PushSink {
        if self.services.is_empty() {
            return Arc::new(|_| {});
        }
        let pusher = self.clone();
        Arc::new(move |push| {
            let notification = Notification::new(&push, pusher.content_max);
            if let Some(service) = pusher.services.iter().find(|it| it.backend.takes(&notification)) {
                service.queue().push(notification, Instant::now());
                // Start the request now instead of leaving that to the push service's timer task. Otherwise this
                // notification would wait in the queue needlessly, and a newer one for the same phone could replace it.
                service.start_due();
            }
        })
    }

    /// Whether a notification is in flight, or due within `RETRY_AWAITED`. A retry that is due later does not count,
    /// so it does not delay a shutdown.
    pub(super) fn is_busy(&self) -> bool {
        let soon = Instant::now() + RETRY_AWAITED;
        self.services.iter().any(|it| it.queue().has_work_before(soon))
    }

    pub(super) fn metrics(&self, page: &mut Page) {
        let sum = |value: fn(&Service) -> u64| self.services.iter().map(|it| value(it)).sum::<u64>();
        let by_service = |value: fn(&Service) -> u64| {
            let values = self.services.iter().map(|it| (it.backend.name(), value(it)));
            by("service", values)
        };

        #[rustfmt::skip]
        page.add([
            counter("drover_skald_pushes_sent_total", self.shared.sent.load(Relaxed), "Notifications the push service accepted."),
            counter("drover_skald_pushes_failed_total", self.shared.failed.load(Relaxed), "Notifications that were refused for good or given up."),
            counter("drover_skald_pushes_unregistered_total", self.shared.unregistered.load(Relaxed), "Notifications to a dead token."),
            counter("drover_skald_pushes_dropped_total", sum(|it| it.queue().dropped), "Notifications dropped by a full queue."),
            counter("drover_skald_pushes_replaced_total", sum(|it| it.queue().replaced), "Notifications that a newer one to the same phone replaced."),
            counter("drover_skald_pushes_given_up_total", by_service(|it| it.given_up.load(Relaxed)), "Notifications that still failed at their last retry."),
            gauge("drover_skald_pushes_waiting", by_service(|it| it.queue().waiting() as u64), "Notifications that wait for a retry or for their turn."),
        ]);
    }
}

/// The key by which log lines about failures are throttled: the device's platform, the advice to the operator, and
/// whether a retry follows.
type LogKey = (&'static str, &'static str, bool);

/// One push service with its queue.
struct Service {
    backend: Backend,
    queue: Mutex<Queue>,
    shared: Arc<Shared>,
    runtime: Handle,
    /// Wakes the timer task, since an attempt that ends makes room for another and may have queued a retry.
    attempt_ended: Notify,
    given_up: AtomicU64,
    /// A throttle for each kind of failure, so that a frequent failure hides no other in the log.
    failure_log: Mutex<HashMap<LogKey, LogThrottle>>,
    started: Instant,
}

impl Service {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Spawns a request for each queued notification that is due. Returns when the next one will be due, or `None` if
    /// the queue is empty or no more requests may be in flight.
    fn start_due(self: &Arc<Self>) -> Option<Instant> {
        let mut queue = self.queue();
        while let Some(job) = queue.take(Instant::now()) {
            self.runtime.spawn(self.clone().attempt(job));
        }
        queue.next_due()
    }

    /// This push service's timer task. It starts queued notifications when they become due, or when a finished request
    /// makes room for them.
    async fn run(self: Arc<Self>) {
        loop {
            match self.start_due() {
                Some(due) => _ = tokio::time::timeout_at(due.into(), self.attempt_ended.notified()).await,
                None => self.attempt_ended.notified().await,
            }
        }
    }

    async fn attempt(self: Arc<Self>, job: Job) {
        let notification = &job.notification;
        // The futures of the requests are boxed, so that this task stays small when the backend only logs.
        let result = match (&self.backend, &self.shared.http) {
            (Backend::Webhook(webhook), Some(http)) => Box::pin(webhook.send(notification, http)).await,
            (Backend::Apns(apns), Some(http)) => Box::pin(apns.send(notification, http)).await,
            (Backend::Fcm(fcm), Some(http)) => Box::pin(fcm.send(notification, http)).await,
            _ => Ok(Verdict::Unrouted),
        };
        match result {
            Ok(verdict) => self.succeeded(job, verdict),
            Err(fault) => self.failed(job, fault),
        }
        self.attempt_ended.notify_one();
    }

    fn succeeded(&self, job: Job, verdict: Verdict) {
        self.queue().finish(&job);
        match verdict {
            Verdict::Sent => _ = count(&self.shared.sent),
            Verdict::Unrouted => job.notification.log(),
            Verdict::Unregistered => {
                if let Some(forget) = self.shared.forget.get() {
                    forget(job.notification);
                }
                let total = count(&self.shared.unregistered);
                tracing::info!(
                    total,
                    "skald: the push service no longer knows a device: its token is removed"
                );
            }
        }
    }

    fn failed(&self, mut job: Job, fault: Fault) {
        let platform = job.notification.platform();
        let pauses = self.backend.pauses();
        let now = Instant::now();
        let jitter = f64::from(u16::from_le_bytes(random())) / f64::from(u16::MAX);

        match job.attempts.failed(&fault, pauses, now, jitter) {
            Next::Retry(pause) => {
                self.queue().retry(job, now + pause, fault.asks_for_pause());
                // A failure that indicates an outage is logged at once, so that the operator does not learn of the
                // outage only when notifications are given up.
                if pauses.is_some() && fault.kind != fault::Kind::Other {
                    self.log(platform, fault, true);
                }
            }
            end => {
                self.queue().finish(&job);
                if end == Next::GivenUp {
                    count(&self.given_up);
                }
                count(&self.shared.failed);
                self.log(platform, fault, false);
            }
        }
    }

    fn log(&self, platform: &'static str, fault: Fault, is_retried: bool) {
        let mut throttles = self.failure_log.lock().unwrap_or_else(PoisonError::into_inner);
        let throttle = throttles.entry((platform, fault.advice, is_retried)).or_default();
        let Some(suppressed) = throttle.due(MonoTime::from_ms(self.started.elapsed().as_millis() as u64))
        else {
            return;
        };

        // These texts are marked as safe, since the log's scrubber would redact a long error name as a secret key.
        let why = Safe(fault.why);
        let advice = Safe(fault.advice);
        if is_retried {
            tracing::warn!(platform, %why, %advice, suppressed, "skald: a push is delayed");
        } else {
            tracing::warn!(platform, %why, %advice, suppressed, "skald: a push failed");
        }
    }
}

/// Adds one, and returns the new count.
fn count(counter: &AtomicU64) -> u64 {
    counter.fetch_add(1, Relaxed) + 1
}
