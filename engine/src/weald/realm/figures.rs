//! The few figures by which workspaces are listed, filtered and sorted.

use super::Realm;
use super::meter::Totals;
use super::tenant_policy::{LIMIT_MAX, Limit, OwnLimits, State, control_limit};
use drover_media::time::MonoTime;
use drover_storage::Generation;

/// What a workspace holds. It changes only while the workspace is loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The workspace's state.
    pub state: State,
    /// The number of entries in the newest access set. `None` if the workspace has no access set yet.
    pub entries: Option<u32>,
    /// The number of those entries that are not recovery keys.
    pub devices: u32,
    /// The number of the workspace's groups.
    pub groups: u32,
    /// Bytes of the workspace's envelopes and handshakes.
    pub log_bytes: u64,
    /// Bytes of the workspace's media objects.
    pub media_bytes: u64,
    /// Bytes of the workspace's control records, when they were last measured. `None` if they never were.
    pub control_bytes: Option<u64>,
    pub(crate) limits: OwnLimits,
}

/// What a workspace's clients are doing now. All of it is zero while the workspace is not loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The number of authenticated connections.
    pub connections: u64,
    /// The number of calls that are not idle.
    pub calls: u64,
    /// The bytes that count against the limit on ingress in this clock minute.
    pub ingress_bytes: u64,
}

/// The relay's limits on what a workspace stores, in bytes. `None` stands for no limit.
#[derive(Clone, Copy, Debug)]
pub struct StorageLimits {
    /// The limit on envelopes and handshakes.
    pub log_bytes: Option<u64>,
    /// The limit on media objects.
    pub media_bytes: Option<u64>,
    /// The limit on control records, for a workspace without a limit on its log.
    pub control_bytes: Option<u64>,
}

/// The [fullness](Contents::fullness) of a workspace that is exactly at a limit.
pub const FULL: u64 = 1_000_000;

impl Contents {
    pub(crate) fn of(realm: &Realm, groups: usize) -> Self {
        Self {
            state: realm.tenant_policy.state,
            entries: realm.chain.head.as_ref().map(|head| head.entries.len() as u32),
            devices: realm.devices_in_set() as u32,
            groups: groups as u32,
            log_bytes: realm.log_bytes,
            media_bytes: realm.ledger.bytes(),
            control_bytes: realm.footprint.bytes(groups),
            limits: realm.tenant_policy.limits(realm.ledger.limit_override),
        }
    }

    /// The workspace's own value of a limit, or `None` if the relay's applies.
    pub fn own_limit(&self, limit: Limit) -> Option<u64> {
        self.limits[limit as usize]
    }

    /// The limit on `control_bytes`, which follows from the one on the log. It is [`LIMIT_MAX`] if there is none.
    pub fn control_limit(&self, relay: &StorageLimits) -> u64 {
        let log_limit = self.own_limit(Limit::LogBytes).or(relay.log_bytes);
        control_limit(log_limit, relay.control_bytes)
    }

    /// How much the workspace has used of the limit on storage to which it is nearest, in parts of [`FULL`]. It is 0
    /// without any limit, and can exceed `FULL`.
    pub fn fullness(&self, relay: &StorageLimits) -> u64 {
        let share = |bytes: u64, limit: Option<u64>| match limit {
            None | Some(LIMIT_MAX..) => 0,
            Some(limit) => {
                let parts = u128::from(bytes) * u128::from(FULL) / u128::from(limit.max(1));
                parts.min(LIMIT_MAX.into()) as u64
            }
        };

        let log_limit = self.own_limit(Limit::LogBytes).or(relay.log_bytes);
        let media_limit = self.own_limit(Limit::MediaBytes).or(relay.media_bytes);
        let log = share(self.log_bytes, log_limit);
        let media = share(self.media_bytes, media_limit);
        let control = share(self.control_bytes.unwrap_or(0), Some(self.control_limit(relay)));
        log.max(media).max(control)
    }
}

/// A workspace's [`Totals`] reduced to the figures by which a list is sorted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sums {
    /// Bytes in and out.
    pub traffic_bytes: u64,
    /// How often any limit has refused the workspace's clients.
    pub refusals: u64,
    /// The last measurement of the control records, for [`Contents`] that have none of their own.
    pub(crate) control_bytes: Option<u64>,
}

impl Sums {
    pub(crate) fn of(totals: &Totals) -> Self {
        let refusals = totals.refusals.by_label().map(|(_, count)| count);
        Self {
            traffic_bytes: totals.bytes_in.saturating_add(totals.bytes_out),
            refusals: refusals.fold(0, u64::saturating_add),
            control_bytes: totals.control_bytes,
        }
    }
}

/// Tells whether a workspace's cached figures are still valid. It changes whenever the stored records may have changed
/// since the figures were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// The generation of the workspace's slot. If it differs between two versions, another node may have served the
    /// workspace in between.
    pub(crate) generation: Generation,
    /// How often the workspace was taken out of service for an import, which may have written to it.
    pub(crate) locks: u32,
    /// Twice the number of the workspace's loads, plus one while it is loaded. If it differs between two versions, the
    /// workspace may have been changed and then dropped from memory in between.
    pub(crate) loads: u32,
}

/// A workspace's figures as they were read from the store. They are valid as long as its [`Version`] still equals
/// `version`, which was taken before the read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cached {
    pub(crate) version: Version,
    pub(crate) contents: Contents,
    pub(crate) saved: Sums,
}

/// The shortest time over which a workspace's rates are measured.
pub const RATE_WINDOW_MS: u64 = 1000;
/// The longest time over which rates are measured. A longer average would hide a flood that has just begun.
const RATE_WINDOW_MS_MAX: u64 = 10_000;

/// Measures a workspace's traffic rates from its byte counts at two successive requests for the list of workspaces.
/// Handling a frame therefore needs no extra work.
#[derive(Default)]
pub(crate) struct Rates {
    /// When `bytes` were counted, on the monotonic clock.
    at: MonoTime,
    bytes: [u64; 2],
    per_second: Option<[u64; 2]>,
}

impl Rates {
    /// The rates in and out in bytes per second, given the total `bytes` in and out so far. Returns `None` if there is
    /// no usable earlier sample; the caller then has to ask again after [`RATE_WINDOW_MS`].
    pub(crate) fn measure(&mut self, bytes: [u64; 2], mono: MonoTime) -> Option<[u64; 2]> {
        let elapsed_ms = mono.ms_since(self.at);
        let is_idle = bytes == self.bytes;
        if elapsed_ms < RATE_WINDOW_MS {
            // It is too early for a new sample, so the previous rates are repeated. Rates of zero are not repeated once
            // further bytes have been counted, because they would hide a flood that has just begun.
            return self.per_second.filter(|rates| is_idle || *rates != [0; 2]);
        }

        let rate = |at: usize| {
            bytes[at]
                .saturating_sub(self.bytes[at])
                .saturating_mul(1000)
                .div_ceil(elapsed_ms)
        };
        let is_known = is_idle || (self.at > MonoTime::ZERO && elapsed_ms <= RATE_WINDOW_MS_MAX);
        let per_second = is_known.then(|| [0, 1].map(rate));

        *self = Self {
            at: mono,
            bytes,
            per_second,
        };
        per_second
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_never_an_average_over_a_long_time() {
        let mut rates = Rates::default();
        for (mono, bytes, expected) in [
            (5_000, 700, None),
            (5_500, 800, None),
            (7_000, 1700, Some(500)),
            (7_100, 1800, Some(500)),
            (8_000, 1800, Some(100)),
            (60_000, 1800, Some(0)),
            // A flood begins just after a listing.
            (60_100, 9800, None),
            (62_000, 9800, Some(4000)),
            (90_000, 9900, None),
            (91_000, 9900, Some(0)),
        ] {
            let measured = rates.measure([bytes, 2 * bytes], MonoTime::from_ms(mono));
            assert_eq!(measured, expected.map(|rate| [rate, 2 * rate]), "at {mono}");
        }
    }
}
