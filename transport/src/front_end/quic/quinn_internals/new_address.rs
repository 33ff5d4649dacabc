//! Repeats the validation of a client's new address early, if its challenge or the response seems lost.
//!
//! An address that is not validated may be sent only three times the bytes that came from it, which quinn-proto rounds up
//! to a whole packet. It pads its challenge to 1200 bytes, which uses up what a quiet client's next ten packets earn. It
//! starts over when the validation times out. But it knows no round trip for a new IP address, and so waits for three seconds.
//!
//! That timer is therefore run early. The connection returns to the old address, and the client's next packet begins a new
//! validation, under the same limit. So nothing is repeated to an address that stays silent, and a forged address gains
//! nothing, since each packet from another port draws a challenge anyway. The wait doubles with each attempt, so that a
//! long path can complete one, and the library's own timeout applies once the wait has reached it.
//!
//! quinn-proto exempts its probes of the MTU from the limit on amplification. They are dropped until the address has answered.

use quinn_proto::{Connection, Transmit};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The first response is awaited for this long, plus two round trips of the old path.
const RESPONSE_WAIT: Duration = Duration::from_millis(50);
/// How long after a move quinn-proto's validation times out: three probe timeouts for an assumed round trip of 333 ms.
const VALIDATION_TIMEOUT: Range<Duration> = Duration::from_millis(2900)..Duration::from_secs(4);

/// The latest attempt to validate a client's new address.
pub(crate) struct NewAddress {
    address: SocketAddr,
    moved_at: Instant,
    /// How long the response to a challenge is awaited.
    wait: Duration,
    /// When the response is overdue. `None` once this attempt has ended, or is left to the library.
    overdue_at: Option<Instant>,
    /// The number of PATH_RESPONSE frames that had arrived before the move.
    responses_before: u64,
}

impl NewAddress {
    /// Begins to watch the validation of the address to which `quic` has just moved. If the `last` attempt was for the
    /// same address, this one repeats it.
    pub(crate) fn new(
        quic: &Connection,
        last: Option<&Self>,
        old_round_trip: Duration,
        now: Instant,
    ) -> Self {
        let address = quic.remote_address();
        let wait = match last {
            Some(last) if last.address == address => last.wait.saturating_mul(2),
            _ => RESPONSE_WAIT + 2 * old_round_trip,
        };
        Self {
            address,
            moved_at: now,
            wait,
            overdue_at: (wait < VALIDATION_TIMEOUT.start).then(|| now + wait),
            responses_before: quic.stats().frame_rx.path_response,
        }
    }

    fn has_answered(&self, quic: &Connection) -> bool {
        quic.stats().frame_rx.path_response > self.responses_before
    }

    /// Notes packets that `quic` has built, and returns whether they may be sent.
    pub(crate) fn admit(&mut self, quic: &Connection, transmit: &Transmit, now: Instant) -> bool {
        if transmit.destination != self.address {
            return true;
        }
        let is_mtu_probe = transmit.segment_size.is_none() && transmit.size > quic.current_mtu().into();
        if is_mtu_probe {
            return self.has_answered(quic);
        }

        // Each other packet to an address that is not validated has a challenge, so the wait begins anew.
        if let Some(overdue_at) = &mut self.overdue_at {
            *overdue_at = now + self.wait;
        }
        true
    }

    /// When [`Self::advance`] is due.
    pub(crate) fn timeout(&self) -> Option<Instant> {
        self.overdue_at
    }

    /// Ends the attempt if its response is overdue.
    pub(crate) fn advance(&mut self, quic: &mut Connection, now: Instant) {
        let Some(overdue_at) = self.overdue_at else {
            return;
        };
        if self.has_answered(quic) || quic.is_closed() {
            self.overdue_at = None;
            return;
        }
        if now < overdue_at {
            return;
        }
        self.overdue_at = None;

        // The library does not name its timers, so they are run in turn until the validation has ended. That costs an
        // early probe timeout. The idle timeout is not reached, unless the client has asked for one of under 4 s.
        while quic.remote_address() == self.address
            && let Some(timer) = quic.poll_timeout()
            && timer < self.moved_at + VALIDATION_TIMEOUT.end
        {
            quic.handle_timeout(timer);
        }
    }
}
