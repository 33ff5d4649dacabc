//! A vector for tables that have an entry for each connection, realm or group.

use std::ops::{Index, IndexMut};

/// The most entries in one page.
const PAGE_ENTRIES: usize = 256;

/// A vector that is stored in pages, so that growing never moves more than one page.
///
/// A `Vec` that doubles copies all its entries into fresh memory, which takes about 2 ms for each megabyte. A shard has
/// several tables with an entry for each connection, and all of them would double in the same turn.
#[derive(Debug)]
pub struct PagedVec<T> {
    /// Every page but the last is full.
    pages: Vec<Vec<T>>,
}

impl<T> Default for PagedVec<T> {
    fn default() -> Self {
        Self { pages: Vec::new() }
    }
}

impl<T> PagedVec<T> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        match self.pages.split_last() {
            Some((last, full)) => full.len() * PAGE_ENTRIES + last.len(),
            None => 0,
        }
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The entry at `index`, or `None` if that is beyond the end.
    #[inline]
    pub fn get(&self, index: usize) -> Option<&T> {
        self.pages.get(index / PAGE_ENTRIES)?.get(index % PAGE_ENTRIES)
    }

    /// Like [`Self::get`], for changing the entry.
    #[inline]
    pub fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let page = self.pages.get_mut(index / PAGE_ENTRIES)?;
        page.get_mut(index % PAGE_ENTRIES)
    }

    /// Appends an entry.
    pub fn push(&mut self, entry: T) {
        match self.pages.last_mut() {
            Some(last) if last.len() < PAGE_ENTRIES => last.push(entry),
            _ => self.pages.push(vec![entry]),
        }
    }

    /// Stores `entry` at `index`. If that is beyond the end, the gap is filled with default values.
    pub fn set(&mut self, index: usize, entry: T)
    where
        T: Default,
    {
        for _ in self.len()..=index {
            self.push(T::default());
        }
        self[index] = entry;
    }

    /// All entries, by index.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.pages.iter().flatten()
    }

    /// The entries from `index` on, for changing them.
    pub fn iter_mut_from(&mut self, index: usize) -> impl Iterator<Item = &mut T> {
        let pages = self.pages.iter_mut().skip(index / PAGE_ENTRIES);
        pages.flatten().skip(index % PAGE_ENTRIES)
    }
}

impl<T> Index<usize> for PagedVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, index: usize) -> &T {
        &self.pages[index / PAGE_ENTRIES][index % PAGE_ENTRIES]
    }
}

impl<T> IndexMut<usize> for PagedVec<T> {
    #[inline]
    fn index_mut(&mut self, index: usize) -> &mut T {
        &mut self.pages[index / PAGE_ENTRIES][index % PAGE_ENTRIES]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_their_indexes_across_pages() {
        let count = 2 * PAGE_ENTRIES + 1;
        let mut paged = PagedVec::default();
        assert!(paged.is_empty());
        for number in 0..count {
            assert_eq!((paged.len(), paged.get(number)), (number, None));
            paged.push(number);
        }

        assert!(paged.iter().copied().eq(0..count));
        assert!((0..count).all(|index| paged.get_mut(index).copied() == Some(index)));
        for from in [0, PAGE_ENTRIES, PAGE_ENTRIES + 1, count] {
            assert!(paged.iter_mut_from(from).map(|entry| *entry).eq(from..count));
        }
    }

    #[test]
    fn setting_beyond_the_end_fills_the_gap_and_moves_no_full_page() {
        let mut paged = PagedVec::default();
        paged.set(PAGE_ENTRIES - 1, 7);
        let first_address = &raw const paged[0];

        paged.set(100 * PAGE_ENTRIES, 8);
        paged.set(1, 9);

        assert_eq!(paged.len(), 100 * PAGE_ENTRIES + 1);
        assert!(paged.iter().filter(|entry| **entry != 0).eq(&[9, 7, 8]));
        assert_eq!(&raw const paged[0], first_address);
    }
}
