//! Telling a slow link from a dead one while a large message is on its way.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::error::Error;

/// The slowest upload rate that timeouts allow for, in bytes per second. It equals 64 kbit/s.
const UPLOAD_BYTES_PER_S_MIN: u64 = 8_000;
/// The most bytes that a WebSocket ping or pong from the relay can take, including its header.
const CONTROL_BYTES_MAX: usize = 127;

/// How long a message of this size may take to reach the relay. The time is estimated from the size, because socket
/// buffers and proxies accept the whole message at once and so hide its progress.
pub(crate) fn upload_time(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 / UPLOAD_BYTES_PER_S_MIN)
}

/// The time at which a part of a message last arrived. Clones share that time.
#[derive(Clone, Debug)]
pub(crate) struct LastRead(Arc<Mutex<Instant>>);

impl LastRead {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Records that `bytes` bytes have just arrived. A read that is short enough to be a ping is ignored, since it does
    /// not show that a message is making progress.
    pub(crate) fn note(&self, bytes: usize) {
        if bytes > CONTROL_BYTES_MAX {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        }
    }

    pub(crate) fn at(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for `answer`, and times out once nothing has arrived for `timeout`.
    pub(crate) async fn timeout<T>(
        &self,
        timeout: Duration,
        answer: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let mut answer = std::pin::pin!(answer);
        let mut since = Instant::now();
        loop {
            match tokio::time::timeout_at((since + timeout).into(), &mut answer).await {
                Ok(answer) => return Ok(answer),
                Err(_) if self.at() > since => since = self.at(),
                Err(_) => return Err(Error::Timeout),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;
    use std::task::Poll;

    /// An answer that takes five timeouts, with a read of so many bytes in each.
    async fn trickle(bytes: usize) -> Result<(), Error> {
        let (last_read, mut polls) = (LastRead::new(), 0..5);
        let answer = std::future::poll_fn(|_| {
            last_read.note(bytes);
            polls.next().map_or(Poll::Ready(()), |_| Poll::Pending)
        });
        last_read.timeout(Duration::from_millis(5), answer).await
    }

    #[tokio::test]
    async fn parts_of_a_message_extend_the_wait_and_pings_do_not() {
        assert!(trickle(1400).await.is_ok());
        assert_matches!(trickle(2).await, Err(Error::Timeout));
    }
}
