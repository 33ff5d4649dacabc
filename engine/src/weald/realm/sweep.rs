//! What the collector's sweep of a realm covers.

use minicbor::{Decode, Encode};

/// The steps of a sweep, in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Media objects and multipart uploads.
    Blobs,
    /// Expired wake registrations.
    Wakes,
    /// Superseded wraps (group secrets encrypted for recovery) that have expired. This step reads all wraps, so it runs
    /// only in a pass with [`Depth::listing`].
    Wraps,
    /// The sealed copy of the bootstrap invite, once it has expired.
    Handoff,
    /// Expired key packages.
    Packages,
    /// Stored key packages that are on no device's list. Runs only in a listing pass; see [`Depth::listing`].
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

/// How much a collector pass examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Depth {
    /// Whether this is a listing pass, which reads the wrap and key package partitions in full. Such passes need not be
    /// frequent, because what they delete (expired values, and leftovers of a crash) only wastes space.
    #[n(0)]
    pub(crate) listing: bool,
    /// Whether the object store is listed too, to find objects without a record that are due. It is not while the
    /// restore marker is set, which protects such objects after a restore.
    #[n(1)]
    pub(crate) lists_objects: bool,
}
