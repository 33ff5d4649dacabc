//! How many requests the push gateway may have in flight.
//!
//! A wake whose request fails is lost, while one that waits in the queue is not. So the limit starts low, and rises only
//! while wakes wait and the gateway answers promptly. It then doubles with each round trip.

use std::time::Duration;

/// The limit at the start, and while the gateway fails.
pub(super) const LIMIT_MIN: usize = 8;
/// The highest limit on requests in flight. It allows 10 000 wakes a second to a gateway that answers in 100 ms.
const LIMIT_MAX: usize = 1024;
/// By how much a failed request lowers the limit. A prompt answer raises it by one, so the limit keeps rising while
/// fewer than one request in nine fails.
const FAILURE_COST: usize = 8;

/// The limit on requests in flight.
#[derive(Debug)]
pub(super) struct Concurrency {
    limit: usize,
    /// The time after which a request fails.
    deadline: Duration,
    /// The shortest response time since the limit was last at its minimum. It serves as the baseline: whatever a
    /// response takes beyond it is assumed to be spent in the gateway's own queue.
    quickest: Duration,
    /// Halves the rate at which the limit falls. An answer that is slow, or that comes while little of the limit is in
    /// use, sets this flag. The next such answer clears it and lowers the limit by one.
    owes_lowering: bool,
}

impl Concurrency {
    pub(super) fn new(deadline: Duration) -> Self {
        Self {
            limit: LIMIT_MIN,
            deadline,
            quickest: deadline,
            owes_lowering: false,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Adjusts the limit after the gateway has answered a request in the time `took`. `in_flight` is the number of
    /// requests that are still open. `may_rise` says whether there are wakes and sockets for more requests.
    pub(super) fn answered(&mut self, took: Duration, in_flight: usize, may_rise: impl FnOnce() -> bool) {
        // The baseline `quickest` may grow only while few requests are in flight. Under load, a slow answer may be
        // caused by our own requests instead of by a gateway that has become slower.
        let is_unloaded = self.limit == LIMIT_MIN && in_flight < LIMIT_MIN;
        if took < self.quickest || is_unloaded {
            self.quickest = took.min(self.deadline);
        }

        // An answer counts as prompt if it uses at most a third of the margin between `quickest` and `deadline`. Answers
        // lag behind changes of the limit, so the limit may already have doubled when a slow answer arrives. That
        // doubles the time in the gateway's queue to two thirds of the margin, which is still short of the deadline.
        let is_prompt = took <= self.quickest + (self.deadline - self.quickest) / 3;

        if is_prompt && self.limit < LIMIT_MAX && may_rise() {
            self.limit += 1;
        } else if !is_prompt || in_flight < self.limit / 4 {
            // The limit falls if answers are slow. It also falls if less than a quarter of it is in use, since nothing
            // then shows that the gateway could still take that many requests. Only one in two such answers lowers
            // the limit. If all requests in flight are answered slowly, it therefore halves. Falling by one for each
            // would take it to the minimum, and leave the gateway idle.
            if self.owes_lowering {
                self.lower_by(1);
            }
            self.owes_lowering = !self.owes_lowering;
        }
    }

    /// Lowers the limit after a request was refused or not answered.
    pub(super) fn failed(&mut self) {
        self.lower_by(FAILURE_COST);
    }

    /// Resets the limit to `LIMIT_MIN` after the gateway has asked for a pause.
    pub(super) fn paused(&mut self) {
        self.limit = LIMIT_MIN;
    }

    fn lower_by(&mut self, requests: usize) {
        self.limit = self.limit.saturating_sub(requests).max(LIMIT_MIN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::VecDeque;

    const DEADLINE: Duration = Duration::from_secs(2);

    /// Sends an endless backlog for a minute to a gateway that takes `latency`, and needs `each` of its own time for a
    /// request. Returns the wakes a second, and the slowest answer.
    fn saturate(latency: Duration, each: Duration) -> (u64, Duration) {
        const SECONDS: u64 = 60;
        let mut concurrency = Concurrency::new(DEADLINE);
        let mut in_flight = VecDeque::new();
        let mut now = Duration::ZERO;
        let mut busy_until = Duration::ZERO;
        let mut answers = 0;
        let mut slowest = Duration::ZERO;
        while now.as_secs() < SECONDS {
            while in_flight.len() < concurrency.limit() {
                busy_until = busy_until.max(now) + each;
                in_flight.push_back((now, busy_until + latency));
            }
            let (sent, answered) = in_flight.pop_front().unwrap();
            now = answered;
            concurrency.answered(now - sent, in_flight.len(), || true);
            answers += 1;
            slowest = slowest.max(now - sent);
        }
        (answers / SECONDS, slowest)
    }

    #[test]
    fn a_gateway_is_kept_busy_and_never_driven_to_the_deadline() {
        for (latency_ms, each_us, rate_min) in [
            (100, 0, 10_000),
            (1_000, 0, 850),
            (20, 5_000, 195),
            (100, 1_000, 980),
        ] {
            let (rate, slowest) = saturate(Duration::from_millis(latency_ms), Duration::from_micros(each_us));
            assert!(
                rate >= rate_min && slowest < DEADLINE,
                "{latency_ms} ms: {rate} a second, {slowest:?}"
            );
        }
    }

    #[test]
    fn failures_pauses_and_disuse_lower_the_limit() {
        let lowerings: [fn(&mut Concurrency); 3] =
            [Concurrency::failed, Concurrency::paused, |concurrency| {
                concurrency.answered(Duration::ZERO, 0, || false)
            }];
        for lower in lowerings {
            let mut concurrency = Concurrency::new(DEADLINE);
            (0..100).for_each(|_| concurrency.answered(Duration::ZERO, 0, || true));
            assert_eq!(concurrency.limit(), LIMIT_MIN + 100);
            (0..200).for_each(|_| lower(&mut concurrency));
            assert_eq!(concurrency.limit(), LIMIT_MIN);
        }
    }
}
