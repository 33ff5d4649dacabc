//! Repeats the validation of a client's new address early, if its challenge or the response seems lost.
//!
//! An address that is not validated may be sent only three times the bytes that came from it. quinn-proto pads its challenge
//! to 1200 bytes, which uses up what a quiet client's next ten packets earn. It starts over when the validation times out.
//! But it knows no round trip for a new IP address, and so waits for three seconds.
//!
//! That timer is therefore run early. The connection returns to the old address, and the client's next packet begins a new
//! validation. This happens once for each move, so that a long path can complete the second attempt. A forged address
//! gains nothing, since each packet from another port draws a challenge anyway.

use quinn_proto::Connection;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

/// The response is awaited for this long, plus two round trips of the old path.
const RESPONSE_WAIT: Duration = Duration::from_millis(100);
/// How long after a move quinn-proto's validation times out: three probe timeouts for an assumed round trip of 333 ms.
/// The library does not name its timers, so this one is recognised by its time. Only an idle timeout of about
/// three seconds could be taken for it.
const VALIDATION_TIMEOUT: Range<Duration> = Duration::from_millis(2900)..Duration::from_secs(4);

/// A client's latest move to another address.
pub(super) struct NewAddress {
    address: SocketAddr,
    moved_at: Instant,
    advanced_at: Instant,
    /// When the response is overdue. `None` once the validation needs no help, or has been repeated.
    overdue_at: Option<Instant>,
    /// The number of PATH_RESPONSE frames that had arrived before the move.
    responses_before: u64,
    /// The number of PATH_CHALLENGE frames that had been sent before the move.
    challenges_before: u64,
}

impl NewAddress {
    /// Begins to watch the validation of the address to which `quic` has just moved.
    pub(super) fn new(quic: &Connection, old_round_trip: Duration, now: Instant) -> Self {
        let stats = quic.stats();
        Self {
            address: quic.remote_address(),
            moved_at: now,
            advanced_at: now,
            overdue_at: Some(now + RESPONSE_WAIT + 2 * old_round_trip),
            responses_before: stats.frame_rx.path_response,
            challenges_before: stats.frame_tx.path_challenge,
        }
    }

    /// Whether `quic` sends to this address.
    pub(super) fn is_in_use(&self, quic: &Connection) -> bool {
        quic.remote_address() == self.address
    }

    /// When [`Self::advance`] is due. Once the response is overdue, only the client's packets change anything.
    pub(super) fn timeout(&self) -> Option<Instant> {
        self.overdue_at.filter(|at| *at > self.advanced_at)
    }

    /// Ends the validation if its response is overdue.
    pub(super) fn advance(&mut self, quic: &mut Connection, now: Instant) {
        self.advanced_at = now;
        if self.overdue_at.is_none_or(|at| now < at) {
            return;
        }

        // A move draws one challenge to each address. A client that has earned a further one needs no help.
        let stats = quic.stats();
        let is_repeated = stats.frame_tx.path_challenge > self.challenges_before + 2;
        let has_response = stats.frame_rx.path_response > self.responses_before;
        if has_response || is_repeated || quic.is_closed() || !self.is_in_use(quic) {
            self.overdue_at = None;
            return;
        }

        // The timer of the validation becomes the first once the client has sent again and could not be answered.
        if let Some(timer) = quic.poll_timeout()
            && VALIDATION_TIMEOUT.contains(&timer.saturating_duration_since(self.moved_at))
        {
            quic.handle_timeout(timer);
            self.overdue_at = None;
        }
    }
}
