//! The gauge of disk space (docs/reference/limits.md). Whatever writes to the embedded store's disk or to the blob folder
//! asks here how much it may take, so the order in which writes are refused stands in one place.

use drover_common::folder::Space;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The disk space that writes of messages must leave free. The control store needs it for flushes and compactions, and
/// does not recover from running out. Deletions also need some space before they can free any.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// A disk is *short* of space once less than this is left above its reserve. From there on, the workspaces that store
/// most are refused. Together with the reserve, it is the 1 GiB that the alert `DroverDiskAlmostFull` names.
pub const SHORT_BYTES: u64 = SHORT_RESERVES * RESERVE_BYTES;
const SHORT_RESERVES: u64 = 3;
/// The most space that is kept for a compaction of the control store, which needs room for a copy of what it merges.
const COMPACTION_BYTES_MAX: u64 = 512 << 20;
/// By default, anonymous pushes leave a quarter of the disk's size above the reserve free, but at most this much.
const PUSHES_MARGIN_BYTES_MAX: u64 = 2 << 30;
/// The least space above the reserve that queues leave. The log needs some to free that of delivered messages.
const QUEUES_MARGIN_BYTES_MIN: u64 = 4 << 20;
/// The least space above the reserve that media objects leave, since the store may be on the same disk.
const OBJECTS_MARGIN_BYTES: u64 = 16 << 20;
/// Media objects leave a twentieth of the disk free, but at most this much.
const OBJECTS_FLOOR_BYTES_MAX: u64 = 512 << 20;

/// What space is wanted for, which decides how much must stay free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// TrueSeal's pushes. By default, they are refused before a disk of the usual size is short of space. Anybody may
    /// push, and could otherwise keep the compactor at full speed and cause backups to be ended.
    Pushes {
        /// The space that pushes must leave free, if the operator has set it.
        min_free_bytes: Option<u64>,
    },
    /// The queues of Skald or the outboxes of the federation hub. They leave half as much again as pushes do by default,
    /// so that pushes go on. If they hold less than that, they leave only as much as they hold, and so go on working
    /// where others have filled the disk.
    Queues {
        /// The size of the protocol's stored messages.
        held_bytes: u64,
    },
    /// Messages to connected recipients, when their protocol's queues have no room.
    Passing,
    /// Work that can be left undone, such as sorting. It must not make the disk short.
    Optional,
    /// Large control records that clients can add at will. They leave room for a compaction of the control store.
    Bulk {
        /// The size of the control store.
        database_bytes: u64,
    },
    /// Media objects in the blob folder.
    Objects,
    /// The id files, which stop growing before the log does.
    IdFiles,
    /// The records of the log.
    Records,
    /// Small control records. A DROP must be committed as one of them before the log can free any space.
    Control,
    /// Deletions, the operator's changes, and the rewriting that frees space.
    Relief,
}

/// One reading of a disk's free space.
#[derive(Clone, Copy, Debug)]
pub struct Gauge {
    /// `u64::MAX` if the file system reports no size, so that every write is attempted.
    free_bytes: u64,
    /// The size of the disk, or `u64::MAX` if it is not known.
    total_bytes: u64,
    reserve_bytes: u64,
}

impl Gauge {
    /// Reads the gauge of the disk that holds `folder`.
    pub fn of(folder: &Path) -> Self {
        let space = Space::of(folder);
        Self {
            total_bytes: space.map_or(u64::MAX, |space| space.total_bytes),
            ..Self::new(space.map(|space| space.free_bytes), RESERVE_BYTES)
        }
    }

    /// A reading with a reserve other than [`RESERVE_BYTES`]. All levels follow the reserve.
    pub(crate) fn new(free_bytes: Option<u64>, reserve_bytes: u64) -> Self {
        Self {
            free_bytes: free_bytes.unwrap_or(u64::MAX),
            total_bytes: u64::MAX,
            reserve_bytes,
        }
    }

    /// Whether the file system has reported its free space.
    pub fn is_known(self) -> bool {
        self.free_bytes != u64::MAX
    }

    /// The space that writes for this purpose must leave free.
    pub fn floor(self, purpose: Purpose) -> u64 {
        let reserve = self.reserve_bytes;
        let pushes_margin = (self.total_bytes.saturating_sub(reserve) / 4).min(PUSHES_MARGIN_BYTES_MAX);
        match purpose {
            _ if reserve == 0 => 0,
            Purpose::Pushes { min_free_bytes } => {
                min_free_bytes.unwrap_or(reserve.saturating_add(pushes_margin))
            }
            Purpose::Queues { held_bytes } => {
                // Each byte that the queues take moves from the free space to what they hold. So they hold as much as they
                // leave when the free space has fallen to the mean of the two.
                let break_even = self.room(Purpose::Records).midpoint(held_bytes);
                let margin_max = pushes_margin / 2 * 3;
                let margin = break_even.min(margin_max).max(QUEUES_MARGIN_BYTES_MIN);
                reserve.saturating_add(margin)
            }
            Purpose::Passing => reserve.saturating_add(QUEUES_MARGIN_BYTES_MIN),
            // A disk this small is taken to hold nothing but objects, so it keeps no room for the store.
            Purpose::Objects if self.total_bytes < OBJECTS_FLOOR_BYTES_MAX => self.total_bytes / 20,
            Purpose::Objects => (self.total_bytes / 20)
                .min(OBJECTS_FLOOR_BYTES_MAX)
                .max(reserve.saturating_add(OBJECTS_MARGIN_BYTES)),
            Purpose::Optional => reserve.saturating_mul(1 + SHORT_RESERVES),
            Purpose::Bulk { database_bytes } => {
                reserve.saturating_add(database_bytes.min(COMPACTION_BYTES_MAX))
            }
            Purpose::IdFiles => reserve.saturating_add(reserve / 4),
            Purpose::Records => reserve,
            Purpose::Control => reserve / 2,
            Purpose::Relief => reserve / 8,
        }
    }

    /// How many bytes may still be written for this purpose.
    pub fn room(self, purpose: Purpose) -> u64 {
        self.free_bytes.saturating_sub(self.floor(purpose))
    }

    /// Whether `bytes` may be written for this purpose.
    pub fn allows(self, purpose: Purpose, bytes: u64) -> bool {
        self.free_bytes.saturating_sub(bytes) >= self.floor(purpose)
    }

    /// Whether the workspaces that store most are refused. Freeing space is urgent then.
    pub(crate) fn is_short(self) -> bool {
        !self.allows(Purpose::Optional, 0)
    }

    /// Whether everybody's messages are refused.
    pub(crate) fn is_full(self) -> bool {
        !self.allows(Purpose::Records, 0)
    }

    /// How many bytes must be freed until `needed_bytes` are free.
    pub(crate) fn lacks(self, needed_bytes: u64) -> u64 {
        needed_bytes.saturating_sub(self.free_bytes)
    }
}

/// The writes that were refused for lack of disk space, for the sake of which the log may end a backup. Only the one
/// that needs least is remembered, since clients repeat the others.
#[derive(Debug)]
pub struct Refusals {
    /// `u64::MAX` if none was refused.
    needed_bytes: AtomicU64,
}

impl Default for Refusals {
    fn default() -> Self {
        Self {
            needed_bytes: AtomicU64::new(u64::MAX),
        }
    }
}

impl Refusals {
    /// Notes a refused write that would have been accepted on a disk with this much free space.
    pub fn note(&self, needed_bytes: u64) {
        self.needed_bytes.fetch_min(needed_bytes, Relaxed);
    }

    /// The least that was noted since the last call.
    pub fn take(&self) -> Option<u64> {
        let needed_bytes = self.needed_bytes.swap(u64::MAX, Relaxed);
        (needed_bytes != u64::MAX).then_some(needed_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_are_refused_at_the_levels_that_the_manual_names() {
        let gauge = Gauge::new(Some(2048 << 20), RESERVE_BYTES);
        let purposes = [
            Purpose::Optional,
            Purpose::Bulk {
                database_bytes: u64::MAX,
            },
            Purpose::IdFiles,
            Purpose::Records,
            Purpose::Control,
            Purpose::Relief,
        ];
        let floors_mib = purposes.map(|purpose| gauge.floor(purpose) >> 20);
        assert_eq!(floors_mib, [1024, 768, 320, 256, 128, 32]);
    }

    #[test]
    fn pushes_and_objects_leave_more_on_a_larger_disk() {
        let floors_mib = |purpose| {
            [100, 456, 4352, 1 << 20].map(|total_mib: u64| {
                let gauge = Gauge {
                    total_bytes: total_mib << 20,
                    ..Gauge::new(Some(0), RESERVE_BYTES)
                };
                gauge.floor(purpose) >> 20
            })
        };
        let pushes = |min_free_bytes| Purpose::Pushes { min_free_bytes };
        assert_eq!(floors_mib(pushes(None)), [256, 306, 1280, 2304]);
        assert_eq!(floors_mib(pushes(Some(7 << 20))), [7; 4]);
        assert_eq!(floors_mib(Purpose::Objects), [5, 22, 272, 512]);
    }

    #[test]
    fn queues_are_refused_only_if_they_hold_more_than_they_leave() {
        let room_mib = |above_reserve_mib: u64, held_mib: u64| {
            let gauge = Gauge::new(Some(RESERVE_BYTES + (above_reserve_mib << 20)), RESERVE_BYTES);
            gauge.room(Purpose::Queues {
                held_bytes: held_mib << 20,
            }) >> 20
        };
        assert_eq!([room_mib(10_000, 50_000), room_mib(3072, 50_000)], [6928, 0]);
        assert_eq!([room_mib(5, 0), room_mib(4, 0)], [1, 0]);
        assert_eq!(
            [room_mib(100, 0), room_mib(70, 30), room_mib(50, 50)],
            [50, 20, 0]
        );
    }

    #[test]
    fn a_disk_of_unknown_size_refuses_nobody() {
        let gauge = Gauge::new(None, RESERVE_BYTES);
        assert!(!gauge.is_short() && !gauge.is_full());
    }
}
