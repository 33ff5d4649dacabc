//! A count for each slot of the cluster, so that the slots in use can be reported without visiting every realm.

use drover_storage::cluster::Slot;

/// How many of something each slot has. It allocates only up to the highest slot that was counted.
#[derive(Debug, Default)]
pub(crate) struct SlotCounts(Vec<u32>);

impl SlotCounts {
    /// Adds one to the slot's count.
    pub(crate) fn add(&mut self, slot: Slot) {
        self.0.resize(self.0.len().max(slot.index() + 1), 0);
        self.0[slot.index()] += 1;
    }

    /// Undoes one [`Self::add`].
    pub(crate) fn remove(&mut self, slot: Slot) {
        self.0[slot.index()] -= 1;
    }

    /// Whether the slot's count is above zero.
    pub(crate) fn contains(&self, slot: Slot) -> bool {
        self.0.get(slot.index()).is_some_and(|count| *count > 0)
    }

    /// The slots whose count is above zero.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> {
        Slot::all().filter(|slot| self.contains(*slot))
    }
}
