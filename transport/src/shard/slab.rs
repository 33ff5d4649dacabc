//! A shard's connection table: a slab whose IDs carry a generation, so that a stale ID does not match a reused index.

use drover_engine::ConnId;
use drover_engine::core::PagedVec;

struct Entry<T> {
    generation: u32,
    // Boxed, so that the table never moves connections when it grows and a free entry is small.
    value: Option<Box<T>>,
}

/// A table of values that are found by their [`ConnId`].
pub(crate) struct Slab<T> {
    entries: PagedVec<Entry<T>>,
    free: Vec<u32>,
}

impl<T> Slab<T> {
    pub(crate) fn new() -> Self {
        Self {
            entries: PagedVec::default(),
            free: Vec::new(),
        }
    }

    /// The id the next insertion will give.
    pub(crate) fn next_id(&self) -> ConnId {
        match self.free.last() {
            Some(index) => ConnId {
                index: *index,
                generation: self.entries[*index as usize].generation,
            },
            None => ConnId {
                index: self.entries.len() as u32,
                generation: 0,
            },
        }
    }

    pub(crate) fn insert(&mut self, value: T) -> ConnId {
        let id = self.next_id();
        let value = Some(Box::new(value));
        match self.free.pop() {
            Some(index) => self.entries[index as usize].value = value,
            None => self.entries.push(Entry { generation: 0, value }),
        }
        id
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: ConnId) -> Option<&mut T> {
        match self.entries.get_mut(id.index as usize) {
            Some(entry) if entry.generation == id.generation => entry.value.as_deref_mut(),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn get(&self, id: ConnId) -> Option<&T> {
        match self.entries.get(id.index as usize) {
            Some(entry) if entry.generation == id.generation => entry.value.as_deref(),
            _ => None,
        }
    }

    /// The ID of the connection at this index.
    pub(crate) fn id_at(&self, index: u32) -> Option<ConnId> {
        let entry = self.entries.get(index as usize)?;
        entry.value.is_some().then_some(ConnId {
            index,
            generation: entry.generation,
        })
    }

    pub(crate) fn remove(&mut self, id: ConnId) -> Option<Box<T>> {
        let entry = self.entries.get_mut(id.index as usize)?;
        if entry.generation != id.generation {
            return None;
        }
        let value = entry.value.take()?;

        entry.generation = entry.generation.wrapping_add(1);
        self.free.push(id.index);
        Some(value)
    }

    /// Up to `count` ids in use, from the index `cursor` on and then from the start. Moves `cursor` behind the last of them.
    pub(crate) fn next_ids(&self, cursor: &mut u32, count: usize) -> Vec<ConnId> {
        let indexes = (*cursor..self.entries.len() as u32).chain(0..*cursor);
        let ids = Vec::from_iter(indexes.filter_map(|index| self.id_at(index)).take(count));
        *cursor = ids.last().map_or(0, |last| last.index + 1);
        ids
    }

    /// All ids in use.
    pub(crate) fn ids(&self) -> Vec<ConnId> {
        (0..self.entries.len() as u32)
            .filter_map(|index| self.id_at(index))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_id_finds_nothing() {
        let mut slab = Slab::new();
        let first = slab.insert("a");
        assert_eq!(slab.remove(first).as_deref(), Some(&"a"));
        let second = slab.insert("b");
        assert_eq!(first.index, second.index);
        assert!(slab.get_mut(first).is_none());
        assert!(slab.remove(first).is_none());
        assert_eq!(slab.get_mut(second), Some(&mut "b"));
        assert_eq!(slab.ids(), [second]);
    }

    #[test]
    fn a_cursor_visits_every_id_in_turn() {
        let mut slab = Slab::new();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(|value| slab.insert(value));
        slab.remove(b);

        let mut cursor = 0;
        assert_eq!(slab.next_ids(&mut cursor, 2), [a, c]);
        assert_eq!(slab.next_ids(&mut cursor, 2), [d, a]);
        assert_eq!(slab.next_ids(&mut cursor, 9), [c, d, a]);
    }
}
