//! A *plan* is the renewal state of one host name, which is kept across restarts: its open ACME order, the pauses
//! (back-off periods) before the next request to the authority, and when to renew its certificate.
//!
//! The pauses keep a host name within the rate limits of Let's Encrypt: five failed validations an hour, and five
//! certificates a week, an allowance that refills by one every 34 hours. All times are Unix seconds.

use super::fault::{Fault, Kind};
use super::files::{self, ALL_NAMES, Files, Issued};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

const HOUR_S: u64 = 3600;
const WEEK_S: u64 = 7 * 24 * HOUR_S;
/// The time in which Let's Encrypt's rate limit refills by one certificate for a host name.
const REFILL_S: u64 = 34 * HOUR_S;
/// Once a host name has had this many certificates within a week, an early renewal waits for [`REFILL_S`]. Of the five
/// a week that Let's Encrypt allows, that leaves two for emergencies.
const ISSUED_MAX: usize = 3;
/// The first and the longest pause after the authority did not answer.
const OUTAGE_PAUSE_S: [u64; 2] = [1, 600];
/// The first and the longest pause after a refusal.
const REFUSAL_PAUSE_S: [u64; 2] = [120, 6 * HOUR_S];
/// The time after which one failed validation no longer counts against the authority's limit of five an hour.
const VALIDATION_REFILL_S: u64 = HOUR_S / 5;
/// A restart retries a failed validation at once only if at most this many failures still count against the authority's
/// limit of five an hour. Even a crash loop therefore leaves one attempt spare.
const RESTART_VALIDATIONS_MAX: u64 = 3;
/// The pause before a new order, if the authority no longer knows the previous one. The three values apply to the first
/// lost order, the second, and any further one. Each lost order may have counted against the weekly limit of
/// certificates.
const LOST_PAUSE_S: [u64; 3] = [1, HOUR_S, REFILL_S];
/// The shortest, the usual and the longest time between two requests for renewal information.
const INQUIRY_S: [u64; 3] = [60, 6 * HOUR_S, 24 * HOUR_S];
/// The longest time between two checks of a host name's certificate files.
const REST_S: u64 = HOUR_S;
/// A pause counts as over if its start lies more than this many seconds in the future. That happens when the clock is
/// set back, and the pause could otherwise last for years.
const CLOCK_SLACK_S: u64 = 60;

/// Counts a failure, and returns a pause that doubles with each.
fn back_off(failures: &mut u32, [first_s, longest_s]: [u64; 2]) -> u64 {
    *failures = failures.saturating_add(1);
    (first_s << (*failures - 1).min(16)).min(longest_s)
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Pause {
    since_s: u64,
    until_s: u64,
}

impl Pause {
    fn new(since_s: u64, length_s: u64) -> Self {
        Self {
            since_s,
            until_s: since_s.saturating_add(length_s),
        }
    }

    /// When the pause ends; 0 if it is over.
    fn end_s(self, now_s: u64) -> u64 {
        let start_s = self.since_s.saturating_sub(CLOCK_SLACK_S);
        if (start_s..self.until_s).contains(&now_s) {
            self.until_s
        } else {
            0
        }
    }
}

/// An order that has not ended.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct OpenOrder {
    pub(super) url: String,
    /// A hash of the account's key and the public key of the certificate being ordered. If either key has changed, the
    /// order cannot be continued.
    pub(super) keys: String,
    pub(super) begun_s: u64,
}

/// When to renew one certificate.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Timing {
    /// The certificate's fingerprint.
    certificate: String,
    /// The period after ordering in which the certificate is not renewed on account of its age. If our clock is far
    /// ahead, every new certificate looks due at once, and without this period the relay would order one after another.
    youth: Pause,
    /// The renewal window that the authority has suggested, and the random time within it that was chosen for the
    /// renewal.
    advice: Option<([u64; 2], u64)>,
    /// The pause until the next request for renewal information.
    inquiry: Pause,
    failed_inquiries: u32,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Plan {
    /// The directory URL of the authority that this plan is about.
    authority: String,
    pub(super) order: Option<OpenOrder>,
    is_forced: bool,
    /// Why the last attempt gave no certificate.
    pub(super) reason: Option<String>,
    back_off: Pause,
    /// The pause that `Retry-After` has asked for. Unlike `back_off`, it outlasts an operator's forced renewal.
    asked: Pause,
    outages: u32,
    refusals: u32,
    lost_orders: usize,
    /// Whether the current back-off was caused by a failed validation. `restarted` ends only such a back-off, since the
    /// operator has probably just corrected DNS or the firewall.
    has_failed_validation: bool,
    /// Our estimate of how long this host name's failed validations still count against the authority's hourly limit.
    /// It delays no attempt, and only decides whether a restart ends the back-off.
    unforgiven: Pause,
    /// When the last [`ISSUED_MAX`] certificates were obtained.
    issued_s: Vec<u64>,
    timing: Timing,
    /// The period in which nothing is due for this host name, so that the renewer skips it.
    #[serde(skip)]
    rest: Pause,
}

impl Plan {
    /// The time before which the authority is not to be asked anything about the name; 0 if there is no pause.
    pub(super) fn pause_end_s(&self, now_s: u64) -> u64 {
        self.back_off.end_s(now_s).max(self.asked.end_s(now_s))
    }

    /// The time before which an early renewal could exhaust the authority's weekly limit of certificates for this host
    /// name; 0 if there is no such risk.
    pub(super) fn hold_end_s(&self, now_s: u64) -> u64 {
        match self.issued_s[..] {
            [first_s, .., last_s]
                if self.issued_s.len() >= ISSUED_MAX && now_s.abs_diff(first_s) < WEEK_S =>
            {
                Pause::new(last_s, REFILL_S).end_s(now_s)
            }
            _ => 0,
        }
    }

    /// Resets the renewal timing if it was worked out for another certificate than `issued`, as happens after a
    /// restore.
    pub(super) fn observe(&mut self, issued: &Issued) {
        if self.timing.certificate != issued.fingerprint {
            self.timing = Timing {
                certificate: issued.fingerprint.clone(),
                ..Timing::default()
            };
        }
    }

    /// When to renew a certificate with this validity period, following the authority's advice if there is any.
    fn renewal_s(&self, [from_s, until_s]: [u64; 2], now_s: u64) -> u64 {
        let usual_s = files::renewal_s([from_s, until_s]).max(self.timing.youth.end_s(now_s));
        let Some((_, chosen_s)) = self.timing.advice else {
            return usual_s;
        };
        // Even if the authority suggests a later time, renew before the log and the alerts begin to warn of expiry.
        let latest_s = until_s - (until_s.saturating_sub(from_s) / 5).min(2 * WEEK_S);
        chosen_s.min(latest_s).max(self.hold_end_s(now_s).min(usual_s))
    }

    /// When to make the next attempt. `issued` is the certificate that the name has.
    pub(super) fn attempt_s(&self, issued: Option<&Issued>, now_s: u64) -> u64 {
        let is_under_way = self.is_forced || self.order.is_some();
        let due_s = match issued {
            Some(issued) if !is_under_way => self.renewal_s(issued.validity, now_s),
            _ => 0,
        };
        due_s.max(self.pause_end_s(now_s))
    }

    /// Whether to ask for renewal information now. An expired certificate has none.
    pub(super) fn wants_advice(&self, issued: &Issued, now_s: u64) -> bool {
        let [_, expiry_s] = issued.validity;
        now_s < expiry_s
            && self.timing.inquiry.end_s(now_s).max(self.pause_end_s(now_s)) == 0
            && self.attempt_s(Some(issued), now_s) > now_s
    }

    /// Records the renewal window that the authority suggests, and schedules the next request for renewal information.
    /// `random` picks the renewal time within the window; if the window is unchanged, the earlier pick stays.
    pub(super) fn advised(&mut self, window: [u64; 2], asked_s: Option<u64>, random: u64, now_s: u64) {
        let [shortest_s, usual_s, longest_s] = INQUIRY_S;
        if self.timing.advice.is_none_or(|(known, _)| known != window) {
            let [start_s, end_s] = window;
            let chosen_s = start_s + random % (end_s - start_s).max(1);
            self.timing.advice = Some((window, chosen_s));
        }
        self.timing.inquiry = Pause::new(now_s, asked_s.unwrap_or(usual_s).clamp(shortest_s, longest_s));
        self.timing.failed_inquiries = 0;
    }

    /// Begins the pause after a failed request for renewal information. A renewal window that the authority suggested
    /// earlier stays in force.
    pub(super) fn unadvised(&mut self, fault: &Fault, now_s: u64) {
        let [shortest_s, usual_s, longest_s] = INQUIRY_S;
        let pause_s = match fault.kind {
            Kind::Unavailable => back_off(&mut self.timing.failed_inquiries, [shortest_s, usual_s]),
            _ => usual_s,
        };
        self.timing.inquiry = Pause::new(now_s, pause_s.max(fault.asked_s.unwrap_or(0).min(longest_s)));
    }

    /// Whether an operator has forced a renewal that is still pending.
    pub(super) fn is_forced(&self) -> bool {
        self.is_forced
    }

    pub(super) fn is_resting(&self, now_s: u64) -> bool {
        self.rest.end_s(now_s) > 0
    }

    /// Returns whether an attempt to obtain a certificate is due now. If not, begins a rest, during which the renewer
    /// skips this host name. The rest lasts until an attempt or a request for renewal information (RFC 9773) is due,
    /// but no longer than [`REST_S`].
    pub(super) fn rest_unless_due(&mut self, issued: Option<&Issued>, now_s: u64) -> bool {
        let attempt_s = self.attempt_s(issued, now_s);
        if !self.is_forced && self.order.is_none() && attempt_s > self.pause_end_s(now_s).max(now_s) {
            // No new certificate is needed now, so the last failure is no longer reported.
            self.reason = None;
        }

        let next_s = match self.timing.inquiry.end_s(now_s) {
            0 => attempt_s,
            inquiry_s => inquiry_s.min(attempt_s),
        };
        self.rest = Pause::new(now_s, next_s.saturating_sub(now_s).min(REST_S));
        attempt_s <= now_s
    }

    /// Makes the renewer skip this host name for `length_s` seconds, because the name needs no certificate for now. The
    /// last failure, and any operator's request to renew, are forgotten.
    pub(super) fn suspend(&mut self, length_s: u64, now_s: u64) {
        self.reason = None;
        self.is_forced = false;
        self.rest = Pause::new(now_s, length_s);
    }

    pub(super) fn end_back_off(&mut self) {
        self.back_off = Pause::default();
        self.rest = Pause::default();
    }

    /// Handles a restart of the relay: ends the back-off if a failed validation began it. An operator who has corrected
    /// DNS or the firewall restarts the relay and expects another try.
    pub(super) fn restarted(&mut self, now_s: u64) {
        let unforgiven_s = self.unforgiven.end_s(now_s).saturating_sub(now_s);
        if self.has_failed_validation && unforgiven_s <= RESTART_VALIDATIONS_MAX * VALIDATION_REFILL_S {
            self.end_back_off();
        }
    }

    pub(super) fn force(&mut self) {
        self.is_forced = true;
        self.end_back_off();
    }

    /// Forgets past failures, because the authority answers again.
    pub(super) fn recovered(&mut self) {
        self.outages = 0;
        self.refusals = 0;
        self.reason = None;
    }

    /// Records that the open order has given this certificate.
    pub(super) fn obtained(&mut self, issued: &Issued, now_s: u64) {
        let begun_s = self.order.take().map_or(now_s, |order| order.begun_s);
        self.recovered();
        self.is_forced = false;
        self.lost_orders = 0;

        self.issued_s.push(now_s);
        self.issued_s
            .drain(..self.issued_s.len().saturating_sub(ISSUED_MAX));

        self.observe(issued);
        let [from_s, until_s] = issued.validity;
        self.timing.youth = Pause::new(begun_s, (until_s.saturating_sub(from_s) / 3).max(1));
    }

    /// Begins the pause after a fault, and returns its length.
    pub(super) fn failed(&mut self, fault: &Fault, now_s: u64) -> u64 {
        let pause_s = match fault.kind {
            // An order that the authority is still working on is polled at the same pace as during an outage.
            Kind::Unavailable | Kind::Waiting => back_off(&mut self.outages, OUTAGE_PAUSE_S),
            // `Retry-After` sets its own pause below, so the short back-off is enough.
            Kind::Limited if fault.asked_s.is_some() => back_off(&mut self.outages, OUTAGE_PAUSE_S),
            // The validation may have failed only because the relay was restarted, so the retry comes quickly. It still
            // counts as a refusal, so that a second interruption gets the long pause.
            Kind::Interrupted if self.refusals == 0 => back_off(&mut self.refusals, OUTAGE_PAUSE_S),
            Kind::Limited | Kind::Refused | Kind::Invalid | Kind::Interrupted => {
                back_off(&mut self.refusals, REFUSAL_PAUSE_S)
            }
            // The authority no longer knows the order, which may have counted against the weekly limit of certificates.
            Kind::Lost => {
                self.lost_orders = self.lost_orders.saturating_add(1).min(LOST_PAUSE_S.len());
                LOST_PAUSE_S[self.lost_orders - 1]
            }
        };

        self.order.take_if(|order| match fault.kind {
            Kind::Invalid | Kind::Interrupted | Kind::Lost => true,
            // The refused request may have been a late step, such as the download of an issued certificate. So the same
            // order is retried until it is `REFILL_S` old, when the rate limit allows one more certificate anyway.
            Kind::Refused => order.begun_s.abs_diff(now_s) >= REFILL_S,
            Kind::Unavailable | Kind::Waiting | Kind::Limited => false,
        });

        self.has_failed_validation = matches!(fault.kind, Kind::Invalid | Kind::Interrupted);
        if self.has_failed_validation {
            // Track how long the authority counts the failed validations, interrupted or not, against its hourly limit.
            // Only `restarted` consults this, so it does not lengthen the pause.
            let unforgiven_s = self.unforgiven.end_s(now_s).saturating_sub(now_s);
            self.unforgiven = Pause::new(now_s, unforgiven_s + VALIDATION_REFILL_S);
        }

        // `Retry-After` is capped at a week, since no rate limit lasts longer. One second is added because `now_s` is
        // rounded down, which would otherwise end the pause early.
        let asked_s = fault.asked_s.map(|asked_s| asked_s.min(WEEK_S));
        self.asked = asked_s.map_or(Pause::default(), |asked_s| Pause::new(now_s, asked_s + 1));
        self.back_off = Pause::new(now_s, pause_s);
        self.reason = Some(fault.reason.clone());
        pause_s.max(asked_s.unwrap_or(0))
    }
}

/// The renewal state of every host name. Each plan has a file, which is read when the plan is first needed.
pub(super) struct Plans {
    files: Files,
    authority: String,
    loaded: Mutex<HashMap<String, Loaded>>,
}

struct Loaded {
    plan: Plan,
    /// The plan's JSON as it was last read or written, so that an unchanged plan is not written again.
    saved: String,
}

impl Plans {
    pub(super) fn new(files: Files, authority: &str) -> Self {
        Self {
            files,
            authority: authority.to_owned(),
            loaded: Mutex::default(),
        }
    }

    fn loaded(&self) -> MutexGuard<'_, HashMap<String, Loaded>> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `work` with a name's plan, loading it first if need be. A file that is missing, damaged or about another
    /// authority gives an empty plan.
    fn with<R>(&self, host: &str, work: impl FnOnce(&mut Loaded) -> R) -> R {
        let load = || {
            let text = std::fs::read(self.files.plan(host)).unwrap_or_default();
            let found = serde_json::from_slice::<Plan>(&text).ok();
            let plan = found
                .filter(|plan| plan.authority == self.authority)
                .unwrap_or_else(|| Plan {
                    authority: self.authority.clone(),
                    ..Plan::default()
                });
            let saved = serde_json::to_string(&plan).unwrap_or_default();
            Loaded { plan, saved }
        };
        work(self.loaded().entry(host.to_owned()).or_insert_with(load))
    }

    pub(super) fn read<R>(&self, host: &str, look: impl FnOnce(&Plan) -> R) -> R {
        self.with(host, |loaded| look(&loaded.plan))
    }

    /// Changes a plan and saves it. Blocks.
    ///
    /// # Errors
    /// If the file cannot be written. The change then still holds in memory, and the next update tries again to save
    /// it.
    pub(super) fn update(&self, host: &str, change: impl FnOnce(&mut Plan)) -> anyhow::Result<()> {
        self.with(host, |loaded| {
            change(&mut loaded.plan);
            let text = serde_json::to_string(&loaded.plan)?;
            if text != loaded.saved {
                files::write(&self.files.plan(host), &text)?;
                loaded.saved = text;
            }
            Ok(())
        })
    }

    /// Drops from memory the plans of the host names for which `is_wanted` is false. Their files stay.
    pub(super) fn retain(&self, is_wanted: impl Fn(&str) -> bool) {
        self.loaded()
            .retain(|host, _| host == ALL_NAMES || is_wanted(host));
    }

    /// The number of names whose last attempt gave no certificate.
    pub(super) fn failing(&self) -> usize {
        let loaded = self.loaded();
        let failing = loaded.iter().filter(|(_, loaded)| loaded.plan.reason.is_some());
        failing.filter(|(host, _)| *host != ALL_NAMES).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_S: u64 = 24 * HOUR_S;
    const START_S: u64 = 1_800_000_000;

    fn issued(from_s: u64) -> Issued {
        Issued {
            validity: [from_s, from_s + 90 * DAY_S],
            fingerprint: from_s.to_string(),
            id: None,
        }
    }

    fn open(plan: &mut Plan, begun_s: u64) {
        let (url, keys) = Default::default();
        plan.order = Some(OpenOrder { url, keys, begun_s });
    }

    #[test]
    fn the_window_replaces_the_usual_time_but_leaves_two_weeks() {
        let (mut plan, issued, day) = (Plan::default(), issued(START_S), |n| START_S + n * DAY_S);
        plan.obtained(&issued, START_S);
        assert_eq!(plan.attempt_s(Some(&issued), START_S), day(60));
        for (window, random, expected) in [
            ([10, 12], 5 * DAY_S, 11),
            // The same window is not drawn from again, which would favour its start.
            ([10, 12], 0, 11),
            ([70, 72], 0, 70),
            ([200, 201], 0, 76),
        ] {
            plan.advised(window.map(day), None, random, START_S);
            assert_eq!(plan.attempt_s(Some(&issued), START_S), day(expected));
        }
        for (asked_s, pause_s) in [(None, 6 * HOUR_S), (Some(0), 60), (Some(u64::MAX), DAY_S)] {
            plan.advised([day(70), day(71)], asked_s, 0, START_S);
            assert!(!plan.wants_advice(&issued, START_S + pause_s - 1));
            assert!(plan.wants_advice(&issued, START_S + pause_s));
        }
    }

    /// Each trouble goes on for a week, in which the name must neither be locked out nor given up.
    #[test]
    fn no_trouble_uses_up_the_certificates_of_a_name() {
        type Trouble = fn(&mut Plan, u64) -> Option<Issued>;
        let always_revoked: Trouble = |plan, now_s| {
            plan.obtained(&issued(now_s), now_s);
            plan.advised([0, 1], None, 0, now_s);
            Some(issued(now_s))
        };
        let always_lost: Trouble = |plan, now_s| {
            plan.failed(&Fault::new(Kind::Lost, ""), now_s);
            None
        };
        let never_delivered: Trouble = |plan, mut now_s| {
            while plan.order.is_some() {
                now_s += plan.failed(&Fault::new(Kind::Refused, ""), now_s);
            }
            plan.back_off = Pause::new(START_S, now_s - START_S);
            None
        };
        for trouble in [always_revoked, always_lost, never_delivered] {
            let (mut plan, mut now_s, mut orders) = (Plan::default(), START_S, 0);
            while now_s < START_S + WEEK_S {
                orders += 1;
                assert!(orders <= 3 + (now_s - START_S) / REFILL_S);
                open(&mut plan, now_s);
                let issued = trouble(&mut plan, now_s);
                now_s = plan.attempt_s(issued.as_ref(), now_s).max(now_s + 1);
            }
            assert!(orders >= 4);
        }
    }

    #[test]
    fn a_clock_that_is_ahead_does_not_renew_at_once_and_a_restored_certificate_is_not_delayed() {
        let (mut plan, now_s) = (Plan::default(), START_S + 100 * DAY_S);
        plan.obtained(&issued(START_S), now_s);
        assert_eq!(plan.attempt_s(Some(&issued(START_S)), now_s), now_s + 30 * DAY_S);
        assert_eq!(
            plan.attempt_s(Some(&issued(START_S)), START_S),
            START_S + 60 * DAY_S
        );
        plan.observe(&issued(START_S - 1));
        assert!(plan.attempt_s(Some(&issued(START_S - 1)), now_s) < now_s);
    }

    #[test]
    fn a_restart_repeats_a_failed_validation_however_late_it_comes() {
        let mut plan = Plan::default();
        let mut now_s = START_S;
        for _ in 0..12 {
            let pause_s = plan.failed(&Fault::new(Kind::Invalid, ""), now_s);
            let mut saved: Plan = serde_json::from_value(serde_json::json!(plan)).unwrap();
            saved.restarted(now_s);
            assert_eq!(saved.pause_end_s(now_s), 0);
            now_s += pause_s;
        }

        plan.failed(&Fault::new(Kind::Limited, ""), now_s);
        plan.restarted(now_s);
        assert!(plan.pause_end_s(now_s) > now_s);
    }

    #[test]
    fn a_crash_loop_stays_within_the_limit_on_failed_validations() {
        let mut plan = Plan::default();
        let mut failures = 0;
        for now_s in (START_S..START_S + DAY_S).step_by(5) {
            plan.restarted(now_s);
            if plan.attempt_s(None, now_s) <= now_s {
                plan.failed(&Fault::new(Kind::Invalid, ""), now_s);
                failures += 1;
            }
            assert!(failures < 5 + (now_s - START_S) / VALIDATION_REFILL_S);
        }
    }

    #[test]
    fn an_operator_ends_the_back_off_but_not_what_the_authority_has_asked_for() {
        let (mut plan, mut fault) = (Plan::default(), Fault::new(Kind::Invalid, ""));
        assert_eq!([(); 3].map(|()| plan.failed(&fault, START_S)), [120, 240, 480]);
        plan.force();
        assert_eq!(plan.attempt_s(Some(&issued(START_S)), START_S), 0);
        (fault.kind, fault.asked_s) = (Kind::Limited, Some(u64::MAX));
        assert_eq!(plan.failed(&fault, START_S), WEEK_S);
        plan.force();
        assert!(plan.attempt_s(None, START_S) > START_S + WEEK_S);
        assert_eq!(plan.attempt_s(None, START_S - DAY_S), 0, "the clock was set back");
    }
}
