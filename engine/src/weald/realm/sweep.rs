//! What the collector's sweep of a realm covers.

use minicbor::{Decode, Encode};

/// The steps of a sweep, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Media objects and multipart uploads.
    Blobs,
    /// Expired wake registrations.
    Wakes,
    /// Expired previous values of wraps; only in a listing pass.
    Wraps,
    /// An expired bootstrap handoff.
    Handoff,
    /// Expired key packages.
    Packages,
    /// Key packages that are on no shelf; only in a listing pass.
    Orphans,
    /// Expired seat reservations.
    Seats,
    /// Expired invites.
    Invites,
    /// Spent or revoked invites that are no longer needed.
    Tombstones,
    /// Expired counters of failed invite code attempts.
    Attempts,
}

impl Sweep {
    pub(crate) const ALL: [Self; 10] = [
        Self::Blobs,
        Self::Wakes,
        Self::Wraps,
        Self::Handoff,
        Self::Packages,
        Self::Orphans,
        Self::Seats,
        Self::Invites,
        Self::Tombstones,
        Self::Attempts,
    ];

    pub(crate) fn next(self) -> Option<Self> {
        Self::ALL.get(self as usize + 1).copied()
    }
}

/// How much a pass examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Depth {
    /// Whether this is a listing pass, which reads the wrap and key package partitions in full. That can be rare, because
    /// their expired values and crash leftovers only waste space.
    #[n(0)]
    pub(crate) listing: bool,
    /// Whether the object store is listed too. The restore marker prevents that.
    #[n(1)]
    pub(crate) lists_objects: bool,
}
