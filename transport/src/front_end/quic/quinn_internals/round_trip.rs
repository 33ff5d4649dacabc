//! Recovers the round trip of an acknowledged packet without the peer's delay, which quinn-proto does not report.
//!
//! It subtracts that delay from each sample, and moves the smoothed round trip an eighth of the way towards the result.

use super::hooks::Observed;
use super::pacing::ACK_DELAY_MAX;
use std::time::{Duration, Instant};

/// Allows for the rounding of the smoothed round trip.
const ROUNDING: Duration = Duration::from_micros(1);
/// Allows for the timer with which a peer ends its delay.
const TIMER_SLACK: Duration = Duration::from_millis(2);

/// What an acknowledgement says about the path.
#[derive(Clone, Copy)]
pub(crate) struct Acknowledgement {
    /// When the newest packet that it acknowledges was sent.
    pub(crate) sent: Instant,
    /// That packet's size.
    pub(crate) packet_bytes: u64,
    /// Its round trip, without the time for which the peer has delayed the acknowledgement.
    pub(crate) round_trip: Duration,
    /// The bytes that are still in flight.
    pub(crate) in_flight_bytes: u64,
}

impl Acknowledgement {
    /// The acknowledgement in a received packet, if it has one. `before` and `after` are the smoothed round trips.
    pub(crate) fn of(seen: Observed, before: Duration, after: Duration) -> Option<Self> {
        let packet = seen.acknowledged?;
        let taken = packet.at.saturating_duration_since(packet.sent);

        // The result is implausible if quinn-proto has taken no sample or several, as from packets out of order.
        let sample = (8 * after).saturating_sub(7 * before);
        let plausible = taken.saturating_sub(ACK_DELAY_MAX + TIMER_SLACK)..=taken + ROUNDING;
        Some(Self {
            sent: packet.sent,
            packet_bytes: packet.bytes,
            round_trip: if plausible.contains(&sample) {
                sample
            } else {
                taken
            },
            in_flight_bytes: seen.in_flight_bytes,
        })
    }
}
