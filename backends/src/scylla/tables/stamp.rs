//! The columns that name the last owner of a stream, a partition or a directory entry.

use drover_storage::cluster::Slot;

/// One ownership of one slot. Streams, partitions and directory entries store the stamp of their last writer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) slot: Slot,
    /// The slot's generation; 0 for data of an earlier schema.
    pub(crate) tenure: i64,
}

impl Stamp {
    /// The stamp that a row's `slot` and `tenure` columns hold.
    pub(crate) fn stored(slot: Option<i64>, tenure: Option<i64>) -> Self {
        Self {
            slot: slot
                .and_then(|slot| Slot::new(slot as usize))
                .unwrap_or(Slot::FIRST),
            tenure: tenure.unwrap_or(0),
        }
    }

    /// The value of the `slot` column.
    pub(crate) fn slot_cell(self) -> i64 {
        self.slot.index() as i64
    }
}
