//! The columns that name the last owner of a stream, a partition or a directory entry.

use drover_storage::cluster::Slot;

/// Identifies one period in which one node owns one slot. Streams, control partitions and directory entries store the
/// stamp of their last writer, so a former owner can see that its successor has taken them over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) slot: Slot,
    /// The generation that the slot got when this period of ownership began. It is 0 for data written under schema 1 or
    /// 2, which had no slots. The tables call this column `tenure`.
    pub(crate) slot_generation: i64,
}

impl Stamp {
    /// The stamp that a row's `slot` and `tenure` columns hold. Null columns, as in a row of schema 1 or 2, give the
    /// first slot and generation 0, which is older than any owner's.
    pub(crate) fn stored(slot: Option<i64>, slot_generation: Option<i64>) -> Self {
        Self {
            slot: slot
                .and_then(|slot| Slot::new(slot as usize))
                .unwrap_or(Slot::FIRST),
            slot_generation: slot_generation.unwrap_or(0),
        }
    }

    /// The value of the `slot` column.
    pub(crate) fn slot_cell(self) -> i64 {
        self.slot.index() as i64
    }
}
