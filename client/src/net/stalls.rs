//! Tells a firewall that cuts each UDP flow short from an outage.
//!
//! Both make a QUIC connection stall. Behind such a firewall the next connection opens at once, and the stall then
//! counts as a *cut*. In an outage it opens late, and the stall says nothing against QUIC.

use std::time::{Duration, Instant};

/// How long a cut is remembered. One alone may be an outage that has ended just before the next dial.
const CUT_MEMORY: Duration = Duration::from_secs(300);

/// How much longer than usual a dial may take on a working network. A lost first packet delays it by a second.
const DIAL_SLACK: Duration = Duration::from_millis(500);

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
}

impl Stalls {
    /// Notes that a QUIC connection has stopped answering.
    pub(super) fn stalled(&mut self, opened_at: Instant, now: Instant) {
        // Connections that were open together count once.
        if self.recent_cut(now).is_none_or(|cut| cut.at < opened_at) {
            self.stall = Stall::Noticed;
        }
    }

    /// Notes that the latest stall was an outage.
    pub(super) fn excuse(&mut self) {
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
            let is_repeated = self.recent_cut(now).is_some();
            self.cut = Some(Cut { at: now, is_repeated });
        }
        self.stall = Stall::None;
        self.quickest_dial = self.quickest_dial.into_iter().chain(quic_dial).min();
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

    fn may_be_cut(&self, now: Instant) -> bool {
        matches!(self.stall, Stall::DialingSince(since) if now < since + self.prompt_dial())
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
}
