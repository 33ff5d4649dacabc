//! The task that takes due wakes from the queue, posts them, and counts, logs and reports what becomes of them.

use super::concurrency::Concurrency;
use super::gateway::Outcome;
use super::{Notice, Outlet, Ringer};
use crate::base::limits;
use crate::base::push_client::Error::NoResponse;
use drover_engine::core::budget::LogThrottle;
use drover_engine::weald::wake::Wake;
use drover_media::time::MonoTime;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// A wake that is sent this long after it was due causes a warning that the push gateway does not keep up.
const LATE_MS: u64 = 10_000;

/// A request that has ended.
struct Posted {
    wake: Wake,
    outcome: Outcome,
    took: Duration,
}

/// A separate log throttle for each kind of warning, so that a frequent warning does not suppress the others.
#[derive(Default)]
pub(super) struct Warnings {
    dropped: LogThrottle,
    late: LogThrottle,
    paused: LogThrottle,
    refused: LogThrottle,
}

pub(super) struct Dispatcher<N> {
    ringer: Arc<Ringer>,
    outlet: Arc<Outlet>,
    notify: N,
    in_flight: JoinSet<Posted>,
    concurrency: Concurrency,
}

impl<N: Fn(Notice)> Dispatcher<N> {
    pub(super) fn new(ringer: Arc<Ringer>, outlet: Arc<Outlet>, notify: N) -> Self {
        Self {
            concurrency: Concurrency::new(outlet.gateway.deadline),
            ringer,
            outlet,
            notify,
            in_flight: JoinSet::new(),
        }
    }

    /// Sends wakes as they become due, until the future is dropped.
    pub(super) async fn run(mut self) {
        loop {
            self.report_drops();
            let next_ms = self.start_due();
            let next = next_ms.and_then(|at_ms| self.ringer.began.checked_add(Duration::from_millis(at_ms)));
            let timer = async {
                match next {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };

            let ended = tokio::select! {
                // Finished requests are handled first, so that a pause which the gateway has asked for takes effect
                // before the next wake is sent.
                biased;
                Some(ended) = self.in_flight.join_next() => ended,
                () = self.outlet.changed.notified() => continue,
                () = timer => continue,
            };
            match ended {
                Ok(posted) => self.settle(posted),
                // The request's task has panicked, so its wake is lost like one that got no response.
                Err(_) => self.failed(Outcome::None(NoResponse)),
            }
            // The queue counts the requests in flight, so that a shutdown can wait for them.
            self.outlet.queue().finish();
        }
    }

    /// Starts a request for each wake that is due, as far as the limit on requests allows, unless the gateway has asked
    /// for a pause. Returns the time at which to call this again, or `None` if the queue is empty or a request has to
    /// end first.
    fn start_due(&mut self) -> Option<u64> {
        let now_ms = self.ringer.now_ms();
        let paused_until_ms = self.ringer.paused_until_ms.load(Relaxed);
        if now_ms < paused_until_ms {
            return Some(paused_until_ms);
        }

        while self.in_flight.len() < self.concurrency.limit() {
            // The shards need the queue's lock to add wakes, so it is released after each wake to avoid stalling them.
            let mut queue = self.outlet.queue();
            let Some(queued) = queue.take(now_ms) else {
                return queue.next_due_ms();
            };
            let waiting = queue.len();
            drop(queue);

            let late_ms = now_ms.saturating_sub(queued.due_ms);
            if late_ms >= LATE_MS
                && self
                    .ringer
                    .warnings()
                    .late
                    .due(MonoTime::from_ms(now_ms))
                    .is_some()
            {
                tracing::warn!(
                    late_ms,
                    waiting,
                    "wakes are late: the push gateway does not keep up"
                );
            }

            let outlet = self.outlet.clone();
            let wake = queued.wake;
            self.in_flight.spawn(async move {
                let sent = Instant::now();
                let outcome = outlet.gateway.post(&wake).await;
                Posted {
                    wake,
                    outcome,
                    took: sent.elapsed(),
                }
            });
        }
        None
    }

    /// Logs a warning if the full queue has dropped wakes, and has them counted as refusals of their workspaces.
    fn report_drops(&mut self) {
        let drops = self.outlet.queue().take_drops();
        if !drops.is_empty()
            && self
                .ringer
                .warnings()
                .dropped
                .due(MonoTime::from_ms(self.ringer.now_ms()))
                .is_some()
        {
            let total: u64 = self.ringer.queues().map(|queue| queue.dropped()).sum();
            tracing::warn!(
                total,
                setting = "WEALD_RELAY_PUSH_QUEUE",
                "the queue of wakes is full: some devices are not woken"
            );
        }
        for (realm, count) in drops {
            (self.notify)(Notice::Lost { realm, count });
        }
    }

    /// Acts on the outcome of a request. Whatever it is, the wake is not sent again.
    fn settle(&mut self, Posted { wake, outcome, took }: Posted) {
        match outcome {
            Outcome::Accepted => {
                self.answered(took);
                count(&self.ringer.counts.sent);
            }
            Outcome::Gone => {
                self.answered(took);
                (self.notify)(Notice::UnknownHandle {
                    realm: wake.realm,
                    handle: wake.handle,
                });
                let total = count(&self.ringer.counts.gone);
                tracing::info!(
                    total,
                    "the push gateway no longer knows a device: its registration is removed"
                );
            }
            Outcome::Pause(pause) => {
                self.pause(pause);
                // The gateway had no room for the wake. As with a full queue, the workspace's totals count that as a
                // refusal at a limit.
                (self.notify)(Notice::Lost {
                    realm: wake.realm,
                    count: 1,
                });
            }
            // An error status, or no response at all, also loses the wake. No limit was reached, so the workspace's
            // totals do not count it.
            Outcome::Refused(_) | Outcome::None(_) => self.failed(outcome),
        }
    }

    fn answered(&mut self, took: Duration) {
        self.note_response();
        // The limit rises only if wakes are waiting and file descriptors are to spare, since over HTTP/1.1 each further
        // request needs a socket.
        let may_rise =
            || self.outlet.queue().has_due(self.ringer.now_ms()) && limits::has_spare_descriptors();
        self.concurrency.answered(took, self.in_flight.len(), may_rise);
    }

    fn pause(&mut self, pause: Duration) {
        self.note_response();
        self.concurrency.paused();
        let now_ms = self.ringer.now_ms();
        let pause_ms = pause.as_millis() as u64;
        self.ringer.paused_until_ms.fetch_max(now_ms + pause_ms, Relaxed);

        let total = count(&self.ringer.counts.pauses);
        if self
            .ringer
            .warnings()
            .paused
            .due(MonoTime::from_ms(now_ms))
            .is_some()
        {
            tracing::warn!(
                pause_ms,
                total,
                "the push gateway refused a wake and asked for a pause"
            );
        }
    }

    fn failed(&mut self, outcome: Outcome) {
        self.concurrency.failed();
        if let Outcome::Refused(status) = outcome {
            self.note_response();
            if let Some(suppressed) = self
                .ringer
                .warnings()
                .refused
                .due(MonoTime::from_ms(self.ringer.now_ms()))
            {
                tracing::warn!(
                    status = status.as_u16(),
                    suppressed,
                    "the push gateway refused a wake"
                );
            }
        } else if let Outcome::None(cause) = outcome
            && !self.ringer.is_silent.swap(true, Relaxed)
        {
            tracing::warn!(%cause, "the ringer does not answer");
        }
        count(&self.ringer.counts.failed);
    }

    fn note_response(&self) {
        if self.ringer.is_silent.swap(false, Relaxed) {
            tracing::info!("the ringer answers again");
        }
    }
}

/// Adds one, and returns the new count.
fn count(counter: &AtomicU64) -> u64 {
    counter.fetch_add(1, Relaxed) + 1
}
