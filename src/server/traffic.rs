//! Tells whether the relay has clients that an import or an export could delay.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A relay is idle once no message has come in or gone out for this long.
const QUIET: Duration = Duration::from_secs(5);

/// The latest sample of the relay's message count. Samples are taken only when somebody asks whether the relay is
/// idle.
#[derive(Default)]
pub(super) struct Traffic(Mutex<Option<Look>>);

#[derive(Clone, Copy)]
struct Look {
    at: Instant,
    messages: u64,
    busy_until: Instant,
}

impl Traffic {
    /// Whether the running total of `messages` has stood still for `QUIET`. Open but silent sockets count as idle. If
    /// there is no recent sample to compare with, the relay is idle only if it has no open `sockets`.
    pub(super) fn is_idle(&self, now: Instant, messages: u64, sockets: u64) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let busy_until = match last.filter(|last| now < last.at + QUIET) {
            Some(last) if last.messages == messages => last.busy_until,
            None if sockets == 0 => now,
            // Either messages have moved since the last sample, or there is no recent sample and any open connection
            // may be in use. Both count as busy.
            _ => now + QUIET,
        };
        *last = Some(Look {
            at: now,
            messages,
            busy_until,
        });
        busy_until <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_is_busy_from_a_message_until_it_has_been_quiet() {
        let (traffic, start) = (Traffic::default(), Instant::now());
        for (second, messages, sockets, is_idle) in [
            (0, 7, 0, true),
            // A client has come and gone.
            (1, 8, 0, false),
            (5, 8, 0, false),
            (6, 8, 1, true),
            // The next import finds a connection, which stays silent.
            (60, 8, 1, false),
            (64, 8, 1, false),
            (65, 8, 1, true),
            (120, 99, 0, true),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(traffic.is_idle(now, messages, sockets), is_idle, "at {second} s");
        }
    }
}
