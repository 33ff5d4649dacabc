//! The bytes that a workspace may store beyond its limits, so that a full workspace can still delete data and remove
//! devices (docs/reference/hosting.md).
//!
//! An *allowance* is a fixed amount of extra room above a limit. Each [`Purpose`] may use one allowance more than the
//! one before it. So less important writes can never take the room that removing a device needs, and a workspace never
//! has more than three allowances beyond a limit.

use crate::core::budget::Minute;
use drover_wire::id::{Hash, PublicKey};
use hashbrown::HashSet;

/// An allowance is the limit divided by this number, but at least [`ALLOWANCE_BYTES_MIN`].
const ALLOWANCE_DIVISOR: u64 = 20;
/// The smallest allowance (extra room above a limit). It is enough for an access set of 2 500 devices.
const ALLOWANCE_BYTES_MIN: u64 = 100_000;
/// How long after a device's removal the authorizers' handshakes still count as [`Purpose::Removal`].
const REMOVAL_MS: u64 = 3_600_000;

/// Why a client stores something. The discriminant is the number of allowances that the purpose may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Ordinary = 0,
    /// A write that a client needs before it can delete: a retention record, or an envelope that may be a checkpoint.
    Retention = 1,
    /// The records that a DROP stores to protect its checkpoint and snapshots (its *anchors*), and the envelopes that a
    /// DROP names.
    Drop = 2,
    /// An access set that removes a device, and the handshakes that follow it.
    Removal = 3,
}

impl Purpose {
    /// The bytes by which a write for this purpose may exceed `limit`.
    pub(crate) fn allowance(self, limit: u64) -> u64 {
        (limit / ALLOWANCE_DIVISOR).max(ALLOWANCE_BYTES_MIN) * self as u64
    }
}

/// The usage from which the allowances for one limit are measured. Normally it is the limit itself. If the workspace
/// already held more when it was given the limit, it is that higher usage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Baseline {
    /// The workspace has just been loaded. If it is over the limit by no more than its allowances, the baseline stays
    /// at the limit. Taking the baseline from the current usage instead would grant new allowances at each restart.
    #[default]
    Loaded,
    /// The operator has changed the workspace's state or limits. The next baseline will be the workspace's usage, or
    /// the limit if that is higher.
    Changed,
    /// The allowances for `limit` begin at a usage of `bytes`.
    At { limit: u64, bytes: u64 },
}

impl Baseline {
    /// Whether a workspace that has `used` bytes may store `more`.
    pub(crate) fn fits(&mut self, used: u64, more: u64, limit: u64, purpose: Purpose) -> bool {
        let after = used.saturating_add(more);
        if after <= limit || purpose == Purpose::Ordinary {
            return after <= limit;
        }

        let baseline = match *self {
            Self::At { limit: known, bytes } if known == limit => bytes.min(used),
            Self::Loaded if used <= limit.saturating_add(Purpose::Removal.allowance(limit)) => limit,
            _ => used,
        };
        let bytes = baseline.max(limit);
        *self = Self::At { limit, bytes };

        after <= bytes.saturating_add(purpose.allowance(limit))
    }
}

/// Decides which writes may use a workspace's allowances, the extra room above its limits. It exists only in memory.
#[derive(Debug, Default)]
pub(crate) struct Allowances {
    pub(crate) log: Baseline,
    pub(crate) control: Baseline,
    /// The bytes that the workspace has stored in this minute beyond its share of a nearly full disk.
    pub(crate) disk: Minute,
    /// The authorizers that had an envelope refused for lack of room since a DROP last freed something. In a group that
    /// allows deletion, their further envelopes count as [`Purpose::Retention`], and so may use an allowance.
    pub(crate) refused: HashSet<PublicKey>,
    /// A DROP is refused if it names envelopes that are not stored yet. These are the ids that the last such DROP
    /// named. Those envelopes may be stored beyond the log limit, so that the client can send them and repeat the DROP.
    pub(crate) announced: HashSet<Hash>,
    /// When a device was last removed, on the monotonic clock.
    pub(crate) removed_ms: Option<u64>,
}

impl Allowances {
    pub(crate) fn terms_changed(&mut self) {
        self.log = Baseline::Changed;
        self.control = Baseline::Changed;
        self.refused.clear();
    }

    /// Whether a device was removed within the last [`REMOVAL_MS`].
    pub(crate) fn is_removing(&self, mono_ms: u64) -> bool {
        self.removed_ms.is_some_and(|at_ms| mono_ms < at_ms + REMOVAL_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores all that the purpose may, after a load.
    fn fill(mut used: u64, limit: u64, purpose: Purpose) -> u64 {
        let mut baseline = Baseline::Loaded;
        while baseline.fits(used, 1000, limit, purpose) {
            used += 1000;
        }
        used
    }

    #[test]
    fn a_reload_gives_no_new_allowance() {
        let purposes = [
            Purpose::Ordinary,
            Purpose::Retention,
            Purpose::Drop,
            Purpose::Removal,
        ];
        let ends = purposes.map(|purpose| fill(fill(0, 1_000_000, purpose), 1_000_000, purpose));
        assert_eq!(ends, [1_000_000, 1_100_000, 1_200_000, 1_300_000]);
        assert_eq!(fill(0, 100_000_000, Purpose::Removal), 115_000_000);
    }

    #[test]
    fn a_workspace_far_beyond_its_limit_has_allowances_too() {
        assert_eq!(fill(9_000_000, 1_000_000, Purpose::Ordinary), 9_000_000);
        assert_eq!(fill(9_000_000, 1_000_000, Purpose::Removal), 9_300_000);
    }
}
