//! Limits the rate of all transfers together while the shards relay messages. A low priority is not enough: transfers that
//! saturate the cores or the disk delay every commit by milliseconds.

use crate::metrics::Metrics;
use drover_engine::core::budget::TokenBucket;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Bytes that a rate-limited transfer moves at a time.
pub(super) const PIECE_BYTES: usize = 128 << 10;
/// Sampling interval of the message rate.
const WINDOW: Duration = Duration::from_millis(100);
/// The rate of received messages, per second and over all shards, from which bulk transfers are rate-limited so that
/// they do not delay those messages. It is low enough that one participant of a voice call reaches it, and high enough
/// that the requests of an upload do not.
const BUSY_PER_S: f64 = 40.0;

/// The rate limit that all transfers of a relay share.
pub(crate) struct Pacer {
    /// The most that all transfers together may move while the shards are busy with messages. 0 is unlimited.
    bytes_per_s: u64,
    shards: Vec<Arc<Metrics>>,
    /// The instant from which the times passed to the token bucket are measured.
    started: Instant,
    state: Mutex<State>,
}

struct State {
    /// When the message rate was last sampled.
    sampled: Instant,
    /// How many messages all shards together had received when the rate was last sampled.
    messages: u64,
    /// Whether the rate was at least [`BUSY_PER_S`] at the last sample.
    is_busy: bool,
    /// The token bucket that enforces the rate limit. It is charged for the bytes moved while the limit applies.
    bucket: TokenBucket,
}

impl Pacer {
    pub(crate) fn new(bytes_per_s_per_shard: u64, shards: Vec<Arc<Metrics>>) -> Self {
        let now = Instant::now();
        Self {
            bytes_per_s: bytes_per_s_per_shard.saturating_mul(shards.len() as u64),
            shards,
            started: now,
            state: Mutex::new(State {
                sampled: now,
                messages: 0,
                is_busy: false,
                bucket: TokenBucket::default(),
            }),
        }
    }

    /// Samples the message rate if that is due. Returns the locked state if the limit applies.
    fn limiting(&self, now: Instant) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let window = now - state.sampled;
        if window >= WINDOW {
            let messages = self.shards.iter().map(|shard| shard.messages_in.get()).sum();
            state.is_busy = (messages - state.messages) as f64 >= BUSY_PER_S * window.as_secs_f64();
            state.sampled = now;
            state.messages = messages;
        }
        (state.is_busy && self.bytes_per_s > 0).then_some(state)
    }

    pub(super) fn is_limiting(&self) -> bool {
        self.limiting(Instant::now()).is_some()
    }

    /// Accounts for bytes that were moved, and sleeps until it is this transfer's turn again.
    ///
    /// The transfers of one tenant share the `turn` mutex, which is held during the sleep, so only one of them at a
    /// time competes for the rate. The rate is thus divided between tenants, however many transfers each has.
    pub(super) fn pace(&self, bytes: usize, turn: &Mutex<()>) {
        if self.is_limiting() {
            let _turn = turn.lock().unwrap_or_else(PoisonError::into_inner);
            std::thread::sleep(self.pause(Instant::now(), bytes));
        }
    }

    /// Charges `bytes` to the token bucket. Returns how long the caller must sleep, which is until the rate limit has
    /// covered the bytes that were charged before this call.
    fn pause(&self, now: Instant, bytes: usize) -> Duration {
        let Some(mut state) = self.limiting(now) else {
            return Duration::ZERO;
        };

        let now = now - self.started;
        let pause = state.bucket.full_at().saturating_sub(now);
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        state.bucket.spend(now, cost);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_share_one_rate_only_while_messages_flow() {
        for (limit, messages, expected_ms) in
            [(500, 1000, [0, 250, 500]), (500, 3, [0; 3]), (0, 1000, [0; 3])]
        {
            let pacer = Pacer::new(limit, vec![Arc::default(), Arc::default()]);
            pacer.shards[1].messages_in.add(messages);
            let now = Instant::now() + WINDOW;
            assert_eq!(
                [250; 3].map(|bytes| pacer.pause(now, bytes).as_millis()),
                expected_ms
            );
            assert_eq!(
                pacer.pause(now + WINDOW, 250),
                Duration::ZERO,
                "the messages have stopped"
            );
        }
    }
}
