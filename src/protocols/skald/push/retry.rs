//! When a failed notification is sent again.
//!
//! An *outage* is a 429, a 5xx or no response from APNs or FCM, and is waited out with exponential backoff. Any other
//! failure that is not final gets two brief retries.

use super::fault::{Fault, Kind};
use std::time::{Duration, Instant};

/// The pauses before the two brief retries, which follow a failure other than an outage (a 429, a 5xx or no response
/// from APNs or FCM). A third such failure gives the notification up.
const BRIEF_PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];
/// The longest pause before a brief retry. A longer `Retry-After` is cut to this length.
const BRIEF_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A notification is no longer retried once it is this old, as Google advises. This is also the longest `Retry-After`
/// that is honoured.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
/// The pause between retries doubles only up to this length, so that a phone is woken soon after a long outage has
/// ended.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The largest fraction by which a pause is lengthened at random, so that the retries after an outage do not all arrive
/// together.
const JITTER: f64 = 0.2;

/// The first pause after each kind of outage. Each push service has fixed values, based on its documentation.
pub(super) struct Pauses {
    /// The shortest pause. It applies after a request got no response, and is the lower bound for a `Retry-After`.
    pub(super) least: Duration,
    /// The pause after 429.
    pub(super) throttled: Duration,
    /// The pause after 5xx.
    pub(super) server_error: Duration,
}

/// What follows a failed attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Retry(Duration),
    /// The service will never accept the notification.
    Refused,
    GivenUp,
}

/// The failures of one notification.
#[derive(Clone, Copy)]
pub(super) struct Attempts {
    /// When the notification was queued.
    pub(super) since: Instant,
    brief_retries: usize,
    outage_retries: u32,
}

impl Attempts {
    pub(super) fn new(since: Instant) -> Self {
        Self {
            since,
            brief_retries: 0,
            outage_retries: 0,
        }
    }

    /// Records a failed attempt, and decides whether and when to retry. `pauses` are where the service's backoff
    /// starts in an outage. A webhook has none, so all its failures get at most the retries of `BRIEF_PAUSES`.
    /// `random`, from 0 to 1, scales the jitter.
    pub(super) fn failed(
        &mut self,
        fault: &Fault,
        pauses: Option<&Pauses>,
        now: Instant,
        random: f64,
    ) -> Next {
        let asked = fault.retry_after.unwrap_or_default();
        let first_pause = match (fault.kind, pauses) {
            (Kind::Final, _) => return Next::Refused,
            (Kind::Other, _) | (_, None) => {
                let pause = BRIEF_PAUSES.get(self.brief_retries);
                self.brief_retries += 1;
                return pause.map_or(Next::GivenUp, |pause| {
                    Next::Retry(asked.clamp(*pause, BRIEF_PAUSE_MAX))
                });
            }
            _ if now.duration_since(self.since) >= RETRY_TIMEOUT => return Next::GivenUp,
            (Kind::Throttled, Some(pauses)) if fault.retry_after.is_none() => pauses.throttled,
            (Kind::ServerError, Some(pauses)) if fault.retry_after.is_none() => pauses.server_error,
            // There was no response, or a `Retry-After` takes the place of the service's default pause.
            (_, Some(pauses)) => pauses.least,
        };

        let doubled = first_pause.saturating_mul(2u32.saturating_pow(self.outage_retries));
        self.outage_retries += 1;
        // `PAUSE_MAX` limits only the doubling, not what the service itself demands, such as Apple's 15 minutes after
        // a 5xx. A `Retry-After` beyond `RETRY_TIMEOUT` is cut short, which leaves the notification one last attempt.
        let pause = doubled
            .min(PAUSE_MAX)
            .max(first_pause)
            .max(asked.min(RETRY_TIMEOUT));
        Next::Retry(pause.mul_f64(1.0 + JITTER * random))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{apns, fcm};
    use super::*;

    /// The pauses of a notification that always fails in this way, in whole seconds, until it is given up.
    fn pauses(service: Option<&Pauses>, kind: Kind, retry_after_s: Option<u64>, random: f64) -> Vec<u64> {
        let fault = Fault {
            why: String::new(),
            advice: "",
            kind,
            retry_after: retry_after_s.map(Duration::from_secs),
        };
        let mut now = Instant::now();
        let (mut attempts, mut all) = (Attempts::new(now), Vec::new());
        while let Next::Retry(pause) = attempts.failed(&fault, service, now, random) {
            now += pause;
            all.push(pause.as_secs());
        }
        all
    }

    #[test]
    fn an_outage_is_waited_out_for_an_hour_with_the_pauses_of_its_service() {
        for (service, kind, retry_after_s, first) in [
            (
                &fcm::PAUSES,
                Kind::ServerError,
                None,
                &[10, 20, 40, 80, 160, 300, 300][..],
            ),
            (&fcm::PAUSES, Kind::NoResponse, None, &[10, 20]),
            (&fcm::PAUSES, Kind::Throttled, None, &[60, 120]),
            (&fcm::PAUSES, Kind::Throttled, Some(1), &[10, 20]),
            (&fcm::PAUSES, Kind::ServerError, Some(30), &[30, 30, 40]),
            (&fcm::PAUSES, Kind::Throttled, Some(u64::MAX), &[3600]),
            (&apns::PAUSES, Kind::ServerError, None, &[900; 4]),
            (&apns::PAUSES, Kind::ServerError, Some(5), &[5, 5, 8]),
            (&apns::PAUSES, Kind::Throttled, None, &[2, 4]),
            (&apns::PAUSES, Kind::NoResponse, None, &[2, 4]),
        ] {
            let all = pauses(Some(service), kind, retry_after_s, 0.0);
            assert!(all.starts_with(first), "{kind:?}: {all:?}");
            assert!(
                (3600..3900).contains(&all.iter().sum::<u64>()),
                "{kind:?}: {all:?}"
            );
        }
    }

    #[test]
    fn jitter_only_lengthens_a_pause() {
        assert_eq!(
            pauses(Some(&fcm::PAUSES), Kind::Throttled, Some(105), 0.5)[0],
            115
        );
    }

    #[test]
    fn other_failures_and_those_of_a_webhook_get_two_retries() {
        assert_eq!(pauses(Some(&fcm::PAUSES), Kind::Other, None, 1.0), [0, 2]);
        assert_eq!(pauses(None, Kind::NoResponse, None, 1.0), [0, 2]);
        assert_eq!(pauses(None, Kind::Other, Some(900), 1.0), [60, 60]);
        assert!(pauses(Some(&apns::PAUSES), Kind::Final, Some(1), 0.0).is_empty());
    }
}
