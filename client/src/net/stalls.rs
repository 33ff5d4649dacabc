//! Tells a firewall that cuts each UDP flow short from an outage.
//!
//! Both make a QUIC connection stall. Behind such a firewall the next connection opens at once, and the stall then
//! counts as a *cut*. In an outage it opens late, and the stall says nothing against QUIC.
//!
//! WebSocket through a slow proxy opens late too. So if that happens twice after a cut, the dialer opens one more
//! WebSocket, which is late only behind such a proxy.

use std::time::{Duration, Instant};

/// How long a cut is remembered. One alone may be an outage that has ended just before the next dial.
const CUT_MEMORY: Duration = Duration::from_secs(300);

/// How much longer than usual a dial may take on a working network. A lost first packet delays it by a second.
const DIAL_SLACK: Duration = Duration::from_millis(500);

/// How long WebSocket is tried alone after repeated stalls of QUIC. The network may block it.
pub(super) const WEBSOCKET_HEAD_START: Duration = Duration::from_secs(4);

/// What a dialer has seen of QUIC on the present network.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The shortest time in which QUIC has connected.
    quickest_dial: Option<Duration>,
    stall: Stall,
    cut: Option<Cut>,
}

/// The stall that the next connection will show to be a cut or an outage.
#[derive(Clone, Copy, Debug, Default)]
enum Stall {
    #[default]
    None,
    Noticed,
    DialingSince(Instant),
}

#[derive(Clone, Copy, Debug)]
struct Cut {
    at: Instant,
    /// Whether the connection was opened after another cut.
    is_repeated: bool,
    /// Whether a later stall was taken for an outage, although WebSocket had opened within its head start.
    has_doubted_websocket: bool,
}

impl Stalls {
    /// Notes that a QUIC connection has stopped answering.
    pub(super) fn stalled(&mut self, opened_at: Instant, now: Instant) {
        // Connections that were open together count once.
        if self.recent_cut(now).is_none_or(|cut| cut.at < opened_at) {
            self.stall = Stall::Noticed;
        }
    }

    /// Notes that the latest stall is taken for an outage, because QUIC has connected on its second try.
    pub(super) fn excuse(&mut self, now: Instant) {
        if self.has_dialed_for_less_than(WEBSOCKET_HEAD_START + self.prompt_dial(), now)
            && let Some(cut) = &mut self.cut
        {
            cut.has_doubted_websocket = true;
        }
        self.stall = Stall::None;
    }

    /// Notes that a dial begins.
    pub(super) fn dialing(&mut self, now: Instant) {
        if matches!(self.stall, Stall::Noticed) {
            self.stall = Stall::DialingSince(now);
        }
    }

    /// Notes that a dial has succeeded. `quic_dial` is the time that it took, or `None` for WebSocket.
    pub(super) fn connected(&mut self, quic_dial: Option<Duration>, now: Instant) {
        if self.may_be_cut(now) {
            self.count_cut(now);
        }
        self.stall = Stall::None;
        self.quickest_dial = self.quickest_dial.into_iter().chain(quic_dial).min();
    }

    /// Counts the latest stall as a cut.
    pub(super) fn count_cut(&mut self, now: Instant) {
        self.cut = Some(Cut {
            at: now,
            is_repeated: self.recent_cut(now).is_some(),
            has_doubted_websocket: false,
        });
        self.stall = Stall::None;
    }

    /// Whether a WebSocket that opens now is the second since a cut that is late, but within its head start.
    pub(super) fn suspects_slow_proxy(&self, now: Instant) -> bool {
        self.recent_cut(now).is_some_and(|cut| cut.has_doubted_websocket)
            && self.has_dialed_for_less_than(WEBSOCKET_HEAD_START, now)
    }

    /// Whether QUIC has been cut twice, or will have been if a dial succeeds now.
    pub(super) fn prefers_websocket(&self, now: Instant) -> bool {
        self.recent_cut(now)
            .is_some_and(|cut| cut.is_repeated || self.may_be_cut(now))
    }

    /// For how long to try QUIC again after WebSocket has connected in this time. A new network may well block UDP, so
    /// there it takes a late WebSocket to suggest an outage.
    pub(super) fn second_try(&self, websocket_dial: Duration) -> Option<Duration> {
        let may_be_outage = self.quickest_dial.is_some() || websocket_dial > 2 * DIAL_SLACK;
        may_be_outage.then(|| self.prompt_dial())
    }

    /// The time within which either transport connects while the network works.
    fn prompt_dial(&self) -> Duration {
        2 * self.quickest_dial.unwrap_or_default() + DIAL_SLACK
    }

    /// Whether the latest stall counts as a cut if a dial succeeds now.
    fn may_be_cut(&self, now: Instant) -> bool {
        self.has_dialed_for_less_than(self.prompt_dial(), now)
    }

    fn has_dialed_for_less_than(&self, limit: Duration, now: Instant) -> bool {
        matches!(self.stall, Stall::DialingSince(since) if now < since + limit)
    }

    fn recent_cut(&self, now: Instant) -> Option<Cut> {
        self.cut.filter(|cut| now < cut.at + CUT_MEMORY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets one connection after another stall together with a second, and the next open after so many milliseconds.
    fn prefers_websocket_after(dials_ms: &[u64]) -> bool {
        let mut now = Instant::now();
        let mut stalls = Stalls::default();
        stalls.connected(Some(Duration::from_millis(50)), now);

        for dial in dials_ms.iter().copied().map(Duration::from_millis) {
            let opened_at = now + Duration::from_millis(1);
            now += Duration::from_secs(10);
            for _ in 0..2 {
                stalls.stalled(opened_at, now);
                stalls.dialing(now);
                now += dial;
                stalls.connected(Some(dial), now);
            }
        }
        stalls.prefers_websocket(now)
    }

    #[test]
    fn only_repeated_stalls_on_a_working_network_lead_to_websocket() {
        assert!(prefers_websocket_after(&[50, 80]));
        assert!(!prefers_websocket_after(&[50]));
        assert!(!prefers_websocket_after(&[50, 1050]));
        assert!(!prefers_websocket_after(&[3000; 5]));
    }

    /// After each stall, WebSocket opens in so many milliseconds, or QUIC at once for `None`. As in the dialer, QUIC
    /// replaces a WebSocket that is not preferred. Returns the number of the first stall after which WebSocket is
    /// preferred, or a slow proxy is suspected.
    fn first_stall_against_quic(websocket_dials_ms: &[Option<u64>]) -> Option<usize> {
        let quic_dial = Duration::from_millis(50);
        let mut now = Instant::now();
        let mut stalls = Stalls::default();
        stalls.connected(Some(quic_dial), now);

        for (number, websocket_dial_ms) in (1..).zip(websocket_dials_ms) {
            let opened_at = now + Duration::from_millis(1);
            now += Duration::from_secs(40);
            stalls.stalled(opened_at, now);
            stalls.dialing(now);

            if let Some(ms) = websocket_dial_ms {
                now += Duration::from_millis(*ms);
                if stalls.prefers_websocket(now) || stalls.suspects_slow_proxy(now) {
                    return Some(number);
                }
                stalls.excuse(now + quic_dial);
            }
            now += quic_dial;
            stalls.connected(Some(quic_dial), now);
        }
        None
    }

    #[test]
    fn a_slow_proxy_is_suspected_at_the_second_late_websocket_after_a_cut() {
        assert_eq!(first_stall_against_quic(&[None, Some(80)]), Some(2));
        assert_eq!(first_stall_against_quic(&[None, Some(1500), Some(1500)]), Some(3));

        // Short outages without a cut, and long ones after a cut.
        assert_eq!(first_stall_against_quic(&[Some(1500); 5]), None);
        assert_eq!(
            first_stall_against_quic(&[None, Some(9000), Some(1500), Some(9000)]),
            None
        );
    }
}
