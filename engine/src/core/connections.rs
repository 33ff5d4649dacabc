//! Sessions by connection.

use super::ConnId;
use super::paged::PagedVec;

/// A table of sessions, indexed by [`ConnId::index`]. A stale id, of an earlier connection with the same index, finds
/// nothing.
///
/// All protocols of a shard share one range of indexes, so many entries may be empty. Sessions are boxed to keep those
/// entries small.
#[derive(Debug)]
pub struct Connections<S> {
    /// Each session with the generation of its connection.
    entries: PagedVec<Option<(u32, Box<S>)>>,
}

impl<S> Default for Connections<S> {
    fn default() -> Self {
        Self {
            entries: PagedVec::default(),
        }
    }
}

impl<S> Connections<S> {
    /// Adds the session of a new connection.
    pub fn insert(&mut self, conn: ConnId, session: impl Into<Box<S>>) {
        let entry = Some((conn.generation, session.into()));
        self.entries.set(conn.index as usize, entry);
    }

    /// The connection's session.
    pub fn get(&self, conn: ConnId) -> Option<&S> {
        let (generation, session) = self.entries.get(conn.index as usize)?.as_ref()?;
        (*generation == conn.generation).then_some(session)
    }

    /// The connection's session, mutably.
    pub fn get_mut(&mut self, conn: ConnId) -> Option<&mut S> {
        let (generation, session) = self.entries.get_mut(conn.index as usize)?.as_mut()?;
        (*generation == conn.generation).then_some(session)
    }

    /// Takes the session out, when the connection closes or moves.
    pub fn remove(&mut self, conn: ConnId) -> Option<Box<S>> {
        let entry = self.entries.get_mut(conn.index as usize)?;
        let (_, session) = entry.take_if(|(generation, _)| *generation == conn.generation)?;
        Some(session)
    }

    /// All sessions, by index.
    pub fn iter(&self) -> impl Iterator<Item = (ConnId, &S)> {
        (0..).zip(self.entries.iter()).filter_map(|(index, entry)| {
            let (generation, session) = entry.as_ref()?;
            let conn = ConnId {
                index,
                generation: *generation,
            };
            Some((conn, &**session))
        })
    }

    /// All connections, for a loop that changes the table.
    pub fn ids(&self) -> Vec<ConnId> {
        self.iter().map(|(conn, _)| conn).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_id_neither_finds_nor_removes_its_successor() {
        let [old, new] = [0, 1].map(|generation| ConnId { index: 3, generation });
        let mut table = Connections::<char>::default();
        table.insert(old, 'a');
        assert_eq!(table.remove(old), Some(Box::new('a')));
        table.insert(new, 'b');
        assert_eq!(table.get_mut(old), None);
        assert_eq!(table.remove(old), None);
        assert_eq!((table.get(old), table.get(new)), (None, Some(&'b')));
        assert_eq!(table.ids(), [new]);
    }
}
