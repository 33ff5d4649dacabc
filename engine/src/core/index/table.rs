//! A multimap from tags, which are 32 bits of a record id's hash, to positions in a list. A bucket is one cache
//! line, so one prefetch covers a lookup and the insert that follows it.

use prefetch_index::prefetch_index;

const BUCKET_ENTRIES: usize = 10;
/// A table doubles at this many entries per bucket.
const LOAD_MAX: usize = 8;

#[derive(Clone, Copy, Debug, Default)]
#[repr(align(64))]
struct Bucket {
    tags: [u32; BUCKET_ENTRIES],
    positions: [u16; BUCKET_ENTRIES],
    len: u16,
    /// The number of entries that found this bucket full and are stored in a later one.
    overflows: u16,
}

impl Bucket {
    fn entries(&self) -> impl Iterator<Item = (u32, u16)> {
        (0..usize::from(self.len)).map(|at| (self.tags[at], self.positions[at]))
    }
}

/// Whether `tags` contains `tag`. Branch-free, so that it is vectorised.
fn contains(tags: &[u32], tag: u32) -> bool {
    tags.iter().fold(false, |found, other| found | (*other == tag))
}

/// An open-addressing hash table. Tags must be evenly distributed.
#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    /// The buckets, of which there are none or a power of two.
    buckets: Box<[Bucket]>,
    len: usize,
}

impl Table {
    pub(super) fn with_capacity(entries: usize) -> Self {
        Self {
            buckets: vec![Bucket::default(); entries.div_ceil(LOAD_MAX).next_power_of_two()].into(),
            len: 0,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.buckets)
    }

    fn entries(&self) -> impl Iterator<Item = (u32, u16)> {
        self.buckets.iter().flat_map(Bucket::entries)
    }

    /// The indexes of all buckets in probing order, starting with the tag's own.
    fn probes(&self, tag: u32) -> impl Iterator<Item = usize> + use<> {
        let count = self.buckets.len();
        (0..count).map(move |step| step.wrapping_add(tag as usize) & (count - 1))
    }

    /// The buckets that can hold an entry with this tag, in probing order, up to and including the first one that has
    /// not overflowed.
    fn chain(&self, tag: u32) -> impl Iterator<Item = usize> {
        let mut previous: Option<usize> = None;
        self.probes(tag).take_while(move |at| {
            let is_reachable = previous.is_none_or(|previous| self.buckets[previous].overflows > 0);
            previous = Some(*at);
            is_reachable
        })
    }

    pub(super) fn prefetch(&self, tag: u32) {
        for at in self.probes(tag).take(2) {
            prefetch_index(&self.buckets, at);
        }
    }

    /// The positions that are stored under this tag.
    pub(super) fn positions(&self, tag: u32) -> impl Iterator<Item = u16> {
        let buckets = self
            .chain(tag)
            .map(|at| &self.buckets[at])
            .filter(move |bucket| contains(&bucket.tags, tag));
        buckets
            .flat_map(Bucket::entries)
            .filter_map(move |(other, position)| (other == tag).then_some(position))
    }

    #[inline]
    pub(super) fn insert(&mut self, tag: u32, position: u16) {
        if self.len == self.buckets.len() * LOAD_MAX {
            self.resize(2 * self.len);
        }

        self.len += 1;
        for at in self.probes(tag) {
            let bucket = &mut self.buckets[at];
            let free = usize::from(bucket.len);
            if free < BUCKET_ENTRIES {
                bucket.tags[free] = tag;
                bucket.positions[free] = position;
                bucket.len += 1;
                return;
            }
            bucket.overflows += 1;
        }
    }

    pub(super) fn remove(&mut self, tag: u32, position: u16) {
        let find_in_bucket = |at: usize| {
            let position = self.buckets[at]
                .entries()
                .position(|entry| entry == (tag, position))?;
            Some((at, position))
        };
        let Some((at, gone)) = self.chain(tag).find_map(find_in_bucket) else {
            return;
        };

        // The insert counted the entry as an overflow in each bucket that it passed.
        for passed in self.probes(tag).take_while(|passed| *passed != at) {
            self.buckets[passed].overflows -= 1;
        }

        // The bucket's last entry fills the gap.
        let bucket = &mut self.buckets[at];
        bucket.len -= 1;
        bucket.tags.swap(gone, bucket.len.into());
        bucket.positions.swap(gone, bucket.len.into());
        self.len -= 1;

        // With less than one entry per bucket, the table shrinks to the size that has room for twice its entries.
        if self.len < self.buckets.len() {
            self.resize(2 * self.len);
        }
    }

    /// Rebuilds the table with room for this many entries.
    #[inline(never)]
    fn resize(&mut self, entries: usize) {
        let old = std::mem::replace(self, Self::with_capacity(entries));
        for (tag, position) in old.entries() {
            self.insert(tag, position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_that_overflow_are_found_until_they_are_removed() {
        // Seven tags, which all start at the last bucket.
        let tag = |position: u16| u32::from(position % 7) << 16 | 0xffff;
        let mut table = Table::default();
        (0..200).for_each(|position| table.insert(tag(position), position));
        for gone in 0..200 {
            table.remove(tag(gone), gone);
            table.remove(tag(gone), gone);
            let held =
                (0..200).filter(|position| table.positions(tag(*position)).any(|hit| hit == *position));
            assert!(held.eq(gone + 1..200));
        }
        assert_eq!((table.len, table.bytes()), (0, 64));
    }
}
