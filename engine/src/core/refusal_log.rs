//! The log line that tells the operator which limit refuses clients, and which setting raises it.

use super::budget::LogThrottle;
use drover_media::time::MonoTime;
use std::sync::{Mutex, PoisonError};

/// What the log line shows in place of a setting's name if the limit is fixed, so that no setting raises it.
pub const FIXED: &str = "none";

/// Logs that a limit has refused a client. A line names the limit and the setting that raises it, and is written at
/// most once a minute for each such pair. The names are constants, so no line reveals anything about a client.
#[derive(Debug, Default)]
pub struct RefusalLog(Mutex<Vec<([&'static str; 2], LogThrottle)>>);

impl RefusalLog {
    /// Records one refusal.
    #[cold]
    pub fn refused(&self, mono: MonoTime, limit: &'static str, setting: &'static str) {
        if let Some(suppressed) = self.due(mono, [limit, setting]) {
            tracing::warn!(limit, setting, suppressed, "a limit refused a client");
        }
    }

    /// [`LogThrottle::due`] for the line about a limit and its setting, which `names` holds in that order.
    fn due(&self, mono: MonoTime, names: [&'static str; 2]) -> Option<u64> {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, throttle)) = lines.iter_mut().find(|(known, _)| *known == names) {
            return throttle.due(mono);
        }

        let mut throttle = LogThrottle::default();
        let due = throttle.due(mono);
        lines.push((names, throttle));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_limit_does_not_hide_another() {
        let log = RefusalLog::default();
        let due = [(0, "a"), (1, "a"), (2, "b"), (60_000, "a"), (60_000, "b")]
            .map(|(mono, limit)| log.due(MonoTime::from_ms(mono), [limit, FIXED]));
        assert_eq!(due, [Some(0), None, Some(0), Some(1), None]);
    }
}
