//! The index of a stream in memory.

use drover_storage::log::IndexEntry;
use drover_wire::id::Hash;
use hashbrown::HashTable;

/// A sequence number, big-endian, followed by the record's id: a run of items can be hashed as it lies.
type Item = [u8; 40];

fn item(seq: u64, id: &Hash) -> Item {
    let mut item = [0; 40];
    item[..8].copy_from_slice(&seq.to_be_bytes());
    item[8..].copy_from_slice(&id.0);
    item
}

fn item_seq(item: &Item) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| item[at]))
}

/// The (seq, id) pairs of one stream: duplicates, heads and reconciliation never read the store.
#[derive(Debug)]
pub(crate) struct Index {
    /// Ascending; the first `durable` of them are committed.
    items: Vec<Item>,
    by_id: HashTable<u32>,
    /// With so many items `by_id` gets more room.
    grow_at: usize,
    durable: usize,
    first_seq: u64,
    /// Keeps clients from choosing which ids share a bucket.
    secret: u64,
}

impl Index {
    /// From what the store holds; new numbers are `first_seq` at least.
    pub(crate) fn new(entries: &[IndexEntry], first_seq: u64, secret: u64) -> Self {
        let mut index = Self {
            items: Vec::with_capacity(entries.len()),
            by_id: HashTable::with_capacity(entries.len()),
            grow_at: 0,
            durable: 0,
            first_seq,
            secret,
        };
        index.grow_at = index.by_id.capacity();
        for entry in entries {
            index.push(entry.seq, &entry.id);
        }
        index.durable = index.items.len();
        index
    }

    fn hash(secret: u64, id: &[u8]) -> u64 {
        let word = u64::from_le_bytes(id[..8].try_into().unwrap_or_default());
        let wide = u128::from(word ^ secret) * 0x9E37_79B9_7F4A_7C15_u128;
        (wide >> 64) as u64 ^ wide as u64
    }

    /// The number of the record with this id, and whether it is durable.
    pub(crate) fn find(&self, id: &Hash) -> Option<(u64, bool)> {
        let at = *self.by_id.find(Self::hash(self.secret, &id.0), |&at| {
            self.items[at as usize][8..] == id.0
        })?;
        Some((item_seq(&self.items[at as usize]), (at as usize) < self.durable))
    }

    /// The number the next record gets.
    pub(crate) fn next_seq(&self) -> u64 {
        self.items
            .last()
            .map_or(self.first_seq, |last| self.first_seq.max(item_seq(last) + 1))
    }

    /// Adds a record that is about to be committed.
    pub(crate) fn push(&mut self, seq: u64, id: &Hash) {
        debug_assert!(
            self.items.last().is_none_or(|last| item_seq(last) < seq),
            "numbers rise"
        );
        self.make_room(id.0[31]);
        let at = self.items.len() as u32;
        self.items.push(item(seq, id));
        let (items, secret) = (&self.items, self.secret);
        self.by_id.insert_unique(Self::hash(secret, &id.0), at, |&at| {
            Self::hash(secret, &items[at as usize][8..])
        });
    }

    /// Reserves room for one item. Growth is jittered so that streams don't all reallocate in the same turn.
    fn make_room(&mut self, jitter: u8) {
        let length = self.items.len();
        if length == self.items.capacity() {
            let more = length / 2 + length * usize::from(jitter) / 512;
            self.items.reserve_exact(more.max(4));
        }
        if length >= self.grow_at {
            let (items, secret) = (&self.items, self.secret);
            let beyond = (self.by_id.capacity() + 1).saturating_sub(length);
            self.by_id
                .reserve(beyond, |&at| Self::hash(secret, &items[at as usize][8..]));
            let room = self.by_id.capacity();
            self.grow_at = room - room * usize::from(jitter) / 768;
        }
    }

    /// The next `count` records are durable.
    pub(crate) fn committed(&mut self, count: usize) {
        self.durable += count;
        debug_assert!(self.durable <= self.items.len());
    }

    /// Takes out records that were deleted; `entries` ascend. The newest record is never one of them, so no number is
    /// given twice, by this index or by one that is read from the store later.
    pub(crate) fn remove(&mut self, entries: &[IndexEntry]) {
        let newest = self.next_seq();
        let (mut gone, mut durable) = (entries.iter().map(|e| e.seq).peekable(), self.durable);
        self.items.retain(|item| {
            let seq = item_seq(item);
            while gone.next_if(|&at| at < seq).is_some() {}
            let goes = gone.next_if_eq(&seq).is_some();
            durable -= usize::from(goes);
            !goes
        });
        debug_assert_eq!(self.next_seq(), newest, "the newest record stays");
        self.durable = durable;
        self.items.shrink_to_fit();
        let (items, secret) = (&self.items, self.secret);
        let hash = |&at: &u32| Self::hash(secret, &items[at as usize][8..]);
        self.by_id = HashTable::with_capacity(items.len());
        self.grow_at = self.by_id.capacity();
        for at in 0..items.len() as u32 {
            self.by_id.insert_unique(hash(&at), at, hash);
        }
    }

    /// Takes back everything that is not durable (decisions.md 47).
    pub(crate) fn roll_back(&mut self) {
        for at in self.durable..self.items.len() {
            let hash = Self::hash(self.secret, &self.items[at][8..]);
            if let Ok(entry) = self.by_id.find_entry(hash, |&other| other as usize == at) {
                entry.remove();
            }
        }
        self.items.truncate(self.durable);
    }

    /// What is committed, ascending.
    pub(crate) fn durable(&self) -> &[Item] {
        &self.items[..self.durable]
    }

    /// The highest committed number; `None` if there is none.
    pub(crate) fn head(&self) -> Option<u64> {
        self.durable().last().map(item_seq)
    }

    /// Whether something is waiting for its commit.
    pub(crate) fn is_settled(&self) -> bool {
        self.durable == self.items.len()
    }

    /// Memory, about.
    pub(crate) fn bytes(&self) -> usize {
        self.items.capacity() * 40 + self.by_id.capacity() * 5
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> Hash {
        Hash::of(&[&[n]])
    }

    #[test]
    fn index_finds_durable_and_pending_and_takes_pending_back() {
        let mut index = Index::new(
            &[IndexEntry {
                seq: 1,
                id: id(1),
                bytes: 1,
                budget_bytes: 1,
            }],
            1,
            7,
        );
        index.push(2, &id(2));
        assert_eq!(index.find(&id(1)), Some((1, true)));
        assert_eq!(index.find(&id(2)), Some((2, false)));
        assert_eq!((index.head(), index.next_seq()), (Some(1), 3));
        index.roll_back();
        assert_eq!(index.find(&id(2)), None);
        assert_eq!(index.next_seq(), 2, "a number nobody saw is given again");
        index.push(2, &id(3));
        index.committed(1);
        assert_eq!(index.find(&id(3)), Some((2, true)));
        // After a repair, a number that somebody may have seen is not given again.
        let held = [IndexEntry {
            seq: 9,
            id: id(1),
            bytes: 1,
            budget_bytes: 1,
        }];
        assert_eq!(Index::new(&held, 100, 7).next_seq(), 100);
        assert_eq!(Index::new(&held, 9, 7).next_seq(), 10);
    }

    #[test]
    fn index_forgets_what_was_deleted_and_keeps_counting() {
        let entry = |seq: u64| IndexEntry {
            seq,
            id: id(seq as u8),
            bytes: 1,
            budget_bytes: 1,
        };
        let all: Vec<IndexEntry> = [1, 2, 4, 7, 9].map(entry).to_vec();
        let mut index = Index::new(&all, 1, 7);
        index.push(10, &id(10));
        index.remove(&[entry(2), entry(3), entry(7)]);
        let seqs: Vec<u64> = index.durable().iter().map(item_seq).collect();
        assert_eq!(seqs, [1, 4, 9]);
        for (seq, found) in [(1, true), (2, false), (4, true), (7, false), (9, true)] {
            assert_eq!(index.find(&id(seq)), found.then_some((u64::from(seq), true)));
        }
        assert_eq!(index.find(&id(10)), Some((10, false)));
        assert_eq!(index.next_seq(), 11);
        index.roll_back();
        assert_eq!((index.find(&id(10)), index.find(&id(9))), (None, Some((9, true))));
    }
}
