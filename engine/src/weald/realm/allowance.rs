//! The bytes that a workspace may store beyond its limits, so that a full workspace can still delete data and remove
//! devices (docs/reference/hosting.md).
//!
//! An *allowance* is a fixed amount of extra room above a limit. Each [`Purpose`] may use one allowance more than the
//! one before it. So less important writes can never take the room that removing a device needs, and a workspace never
//! has more than three allowances beyond a limit.

use crate::core::budget::Minute;
use drover_media::time::MonoTime;
use drover_wire::id::{Hash, PublicKey};
use hashbrown::HashSet;

/// One allowance, the unit of extra room above a workspace's storage limit, is that limit divided by this number, but
/// at least [`ALLOWANCE_BYTES_MIN`].
const ALLOWANCE_DIVISOR: u64 = 20;
/// The smallest allowance (extra room above a storage limit). An access set that removes one of 2 500 devices fits.
const ALLOWANCE_BYTES_MIN: u64 = 100_000;
/// How long after a device's removal the authorizers' HANDSHAKE frames still count as [`Purpose::Removal`].
const REMOVAL_MS: u64 = 3_600_000;

/// Why a client stores something. The discriminant says how far the write may exceed the workspace's storage limit, as
/// a multiple of one fixed amount, the *allowance*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Ordinary = 0,
    /// A write that a client needs before it can delete envelopes or objects: a retention record, or an envelope that
    /// the relay cannot tell from a checkpoint.
    Retention = 1,
    /// A write that a DROP needs: the checkpoint and snapshots that it names in order to keep them, and the records
    /// that protect those envelopes from later DROPs.
    Drop = 2,
    /// A write that removes a device: the new access set, or an authorizer's HANDSHAKE frame within `REMOVAL_MS` of it.
    Removal = 3,
}

impl Purpose {
    /// The bytes by which a write for this purpose may exceed `limit`.
    pub(crate) fn allowance(self, limit: u64) -> u64 {
        (limit / ALLOWANCE_DIVISOR).max(ALLOWANCE_BYTES_MIN) * self as u64
    }
}

/// The usage at which the extra room (the allowances) above one storage limit begins. Normally it is the limit itself.
/// If the workspace already held more when it was given the limit, it is that higher usage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Baseline {
    /// The workspace has just been loaded. If its usage is within the limit plus all allowances, the extra room begins
    /// at the limit, so that a restart grants no new room. Otherwise it begins at the current usage.
    #[default]
    Loaded,
    /// The operator has changed the workspace's state or limits. At the next write that needs extra room, that room
    /// begins at the workspace's usage, or at the limit if that is higher.
    Changed,
    /// While the storage limit is `limit`, usage may reach `bytes` plus the allowances of a write's purpose.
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

/// The state that decides which writes may use a workspace's allowances, the extra room above its limits. This state is
/// never stored.
#[derive(Debug, Default)]
pub(crate) struct Allowances {
    pub(crate) log: Baseline,
    pub(crate) control: Baseline,
    /// The bytes that the workspace has stored in this minute beyond its share of a nearly full disk.
    pub(crate) disk: Minute,
    /// The authorizers that had an envelope refused for lack of room since a DROP last freed something. Their next
    /// envelope could be the checkpoint for a DROP, so in a group that allows deletion it counts as
    /// [`Purpose::Retention`].
    pub(crate) refused: HashSet<PublicKey>,
    /// The ids of the envelopes that a DROP named before they were stored. A client in a full workspace sends its DROP
    /// first for this purpose: the DROP is refused, but the latest such envelopes are then allowed to exceed the log
    /// limit, and the client can repeat it.
    pub(crate) announced: HashSet<Hash>,
    /// When any of the workspace's devices was last removed, on the monotonic clock. For `REMOVAL_MS` from then, the
    /// authorizers' HANDSHAKE frames may use the allowances for a removal.
    pub(crate) removed_at: Option<MonoTime>,
}

impl Allowances {
    pub(crate) fn policy_changed(&mut self) {
        self.log = Baseline::Changed;
        self.control = Baseline::Changed;
        self.refused.clear();
    }

    /// Whether a device was removed within the last [`REMOVAL_MS`].
    pub(crate) fn is_removing(&self, mono: MonoTime) -> bool {
        self.removed_at.is_some_and(|at| mono < at + REMOVAL_MS)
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
