//! Decides which pending envelope is submitted to the hub next.
//!
//! The envelopes for one target edge form a lane, and each lane is throttled separately, so a target whose outbox at
//! the hub is full delays no other target. Each submit names the previous one of its lane that is still in flight, and
//! the hub refuses it if it refused that predecessor. After a retryable refusal the lane drains: it sends nothing until
//! all its submits are answered. It then waits, and restarts from its oldest envelope with one submit in flight.

use super::State;
use drover_wire::federation::Uuid;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

const RETRY_FIRST_MS: u64 = 100;
const RETRY_MAX_MS: u64 = 5000;

#[derive(Clone)]
pub(super) struct Submit {
    pub(super) n: u64,
    pub(super) target: String,
    pub(super) id: Uuid,
    pub(super) after: Option<Uuid>,
    pub(super) envelope: Arc<str>,
}

/// The limits on the submits to one target edge (a lane), after the hub has refused one of them with a retryable error.
#[derive(Default)]
struct Throttle {
    /// How many `submit` frames for this target edge may be unanswered at once. After a refusal it is 0 until the hub
    /// has answered all those that were already sent.
    window: usize,
    /// The monotonic time before which nothing is submitted for this target edge.
    until_ms: u64,
    /// The current back-off in milliseconds. It is used if the hub's refusal does not say how long to wait.
    delay_ms: u64,
    /// The code with which the hub has refused the oldest envelope, until that has its final answer.
    code: Option<String>,
}

#[derive(Default)]
pub(super) struct Pipeline {
    in_flight: VecDeque<Submit>,
    throttles: BTreeMap<String, Throttle>,
}

impl Pipeline {
    fn lane(&self, target: &str) -> impl DoubleEndedIterator<Item = &Submit> {
        self.in_flight
            .iter()
            .filter(move |submit| submit.target == target)
    }

    /// Picks the oldest pending envelope that is not in flight and whose target is not throttled, and records it as in
    /// flight. Returns `None` if there is none, or if `window` submits are in flight already.
    pub(super) fn next(&mut self, state: &State, mono_ms: u64, window: u64) -> Option<Submit> {
        if self.in_flight.len() as u64 >= window {
            return None;
        }
        self.throttles
            .retain(|target, _| state.pending.contains_key(target));

        let heads = state.pending.iter().filter_map(|(target, queue)| {
            let is_throttled = self.throttles.get(target).is_some_and(|throttle| {
                mono_ms < throttle.until_ms || self.lane(target).count() >= throttle.window
            });
            if is_throttled {
                return None;
            }

            let previous = self.lane(target).next_back();
            let (n, pending) = queue.range(previous.map_or(0, |submit| submit.n + 1)..).next()?;
            Some((*n, target, pending, previous.map(|submit| submit.id)))
        });
        let (n, target, (id, envelope), after) = heads.min_by_key(|&(n, ..)| n)?;

        let submit = Submit {
            n,
            target: target.clone(),
            id: *id,
            after,
            envelope: envelope.clone(),
        };
        self.in_flight.push_back(submit.clone());
        Some(submit)
    }

    /// Removes a submit that the hub has accepted or finally refused. If the submits to its target edge are throttled,
    /// their window grows by one. A window of 0 means that the lane is draining after a retryable refusal. It stays 0
    /// until nothing is in flight, so that the lane restarts from its oldest envelope.
    pub(super) fn finish(&mut self, id: Uuid) -> Option<Submit> {
        let submit = self.remove(id)?;
        let drained = self.lane(&submit.target).next().is_none();
        if let Some(throttle) = self.throttles.get_mut(&submit.target)
            && (throttle.window > 0 || drained)
        {
            throttle.window += 1;
            throttle.delay_ms = 0;
            throttle.code = None;
        }
        Some(submit)
    }

    /// Removes a submit that the hub has refused with a retryable error, and throttles the submits to its target. The
    /// envelope stays pending, so it is submitted again later.
    pub(super) fn retry(&mut self, id: Uuid, code: &str, mono_ms: u64, retry_after_ms: Option<u64>) {
        let Some(submit) = self.remove(id) else { return };
        let drained = self.lane(&submit.target).next().is_none();

        let throttle = self.throttles.entry(submit.target).or_default();
        // While the lane drains, the hub refuses submits only because it has refused their predecessors.
        if throttle.code.is_none() || throttle.window > 0 {
            throttle.code = Some(format!("{code:.64}"));
        }
        if drained {
            throttle.window = 1;
            throttle.delay_ms = (throttle.delay_ms * 2).clamp(RETRY_FIRST_MS, RETRY_MAX_MS);
        } else {
            throttle.window = 0;
        }

        let retry_at_ms = mono_ms + retry_after_ms.unwrap_or(throttle.delay_ms);
        throttle.until_ms = throttle.until_ms.max(retry_at_ms);
    }

    pub(super) fn delayed_targets(&self) -> Vec<(String, String)> {
        let throttles = self.throttles.iter();
        throttles
            .filter_map(|(target, throttle)| Some((target.clone(), throttle.code.clone()?)))
            .collect()
    }

    fn remove(&mut self, id: Uuid) -> Option<Submit> {
        self.in_flight
            .remove(self.in_flight.iter().position(|submit| submit.id == id)?)
    }

    /// The earliest future time at which a throttled target may be submitted to again.
    pub(super) fn next_wake_ms(&self, mono_ms: u64) -> Option<u64> {
        self.throttles
            .values()
            .map(|throttle| throttle.until_ms)
            .filter(|at_ms| *at_ms > mono_ms)
            .min()
    }
}
