//! Maps an id to the pages that may hold it, in about 12 bytes per record.
//!
//! An entry is a *tag*, which is 32 bits of the id's hash, and the number of a page of the index. A short stream keeps
//! its entries in a single hash table. When the stream grows long, they are *spread* over many tables.

use super::table::{Table, contains};

/// A long stream's entries are spread over this many tables, so that growing one of them is a short pause.
const TABLES_MAX: usize = 256;
/// After a load, each hash table has a [`List`] of entries that are not hashed yet, which lookups have to scan. An
/// insert merges the list into its table with a chance of one in `MERGE_ODDS`. A merge costs about that many scans, so
/// on average it happens once scanning has cost as much as merging would.
const MERGE_ODDS: u32 = 32;
/// The entries in one [`Chunk`].
const CHUNK_ENTRIES: usize = 64;

/// A fixed-size piece of a [`List`]. Entry `i` consists of `tags[i]`, which is 32 bits of an id's hash, and `pages[i]`,
/// the index page that holds the id.
#[derive(Clone, Debug)]
struct Chunk {
    tags: [u32; CHUNK_ENTRIES],
    pages: [u16; CHUNK_ENTRIES],
}

/// The entries that were loaded from the store for one hash table, and are not merged into it yet. Appending them here
/// is several times faster than hashing them, and avoids reallocating the table as it grows.
#[derive(Clone, Debug, Default)]
struct List {
    #[expect(clippy::vec_box, reason = "growing moves no entries")]
    chunks: Vec<Box<Chunk>>,
    len: usize,
}

impl List {
    fn push(&mut self, tag: u32, page: u16) {
        let number = self.len / CHUNK_ENTRIES;
        let at = self.len % CHUNK_ENTRIES;
        if at == 0 {
            self.chunks.push(Box::new(Chunk {
                tags: [0; CHUNK_ENTRIES],
                pages: [0; CHUNK_ENTRIES],
            }));
        }

        let chunk = &mut self.chunks[number];
        chunk.tags[at] = tag;
        chunk.pages[at] = page;
        self.len += 1;
    }

    /// The (tag, page) entries of the list. A chunk is skipped unless `wanted` returns `true` for its tags.
    fn entries(&self, wanted: impl Fn(&[u32]) -> bool) -> impl Iterator<Item = (u32, u16)> {
        let chunks = self
            .chunks
            .iter()
            .enumerate()
            .filter(move |(_, chunk)| wanted(&chunk.tags));
        chunks.flat_map(|(number, chunk)| {
            let filled = CHUNK_ENTRIES.min(self.len - number * CHUNK_ENTRIES);
            (0..filled).map(|at| (chunk.tags[at], chunk.pages[at]))
        })
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.chunks.len() * size_of::<Chunk>()
            + self.chunks.capacity() * size_of::<usize>()
    }
}

/// A filter that maps a record's id to the index pages that may hold it. It has no false negatives. The caller confirms
/// a hit against the whole id in the page.
///
/// An entry is a tag, which is 32 bits of the id's hash, and a page field with the low 16 bits of its page number. The
/// filter starts with a single hash table, and `spread` later divides that into `TABLES_MAX`. Until then page numbers
/// fit in a byte, and the field's high byte names the table that the entry will move to.
#[derive(Debug)]
pub(super) struct Ids {
    tables: Box<[Table]>,
    /// The loaded entries that are not merged into `tables` yet, in one list for each table. The lists are created by
    /// the first `load` after `spread`. Until then, loaded entries go straight into the single table.
    lists: Vec<List>,
    /// The key of the hash, which keeps clients from choosing which ids collide.
    secret: u64,
}

impl Ids {
    pub(super) fn new(secret: u64) -> Self {
        Self {
            tables: [Table::default()].into(),
            lists: Vec::new(),
            secret,
        }
    }

    /// Whether the entries have been spread over many tables.
    pub(super) fn is_spread(&self) -> bool {
        self.tables.len() > 1
    }

    /// Divides the entries of the single hash table among `TABLES_MAX` tables. The index must have fewer than 256
    /// pages, because entries have only one byte for their page number until then.
    pub(super) fn spread(&mut self) {
        let all = std::mem::take(&mut self.tables[0]);
        self.tables = vec![Table::with_capacity(all.len() / TABLES_MAX); TABLES_MAX].into();
        for (tag, page) in all.entries() {
            // Until now, the high byte of `page` has held the number of the entry's new table.
            self.tables[usize::from(page >> 8)].insert(tag, page & 0xff);
        }
    }

    /// Returns the number of an id's table, its tag, and the page field of its entry. The field is the low 16 bits of
    /// `page`, except that before `spread` its high byte is the number of the id's future table.
    fn locate(&self, id: &[u8], page: usize) -> (usize, u32, u16) {
        let word = u64::from_le_bytes(id[..8].try_into().unwrap_or_default());
        let wide = u128::from(word ^ self.secret) * 0x9E37_79B9_7F4A_7C15_u128;
        let hash = (wide >> 64) as u64 ^ wide as u64;

        // Taking x as a fraction between 0 and 1, the curve x(4 - x)/3 picks the table. It gives the last table twice
        // as many entries as the first, so that the tables do not all have to grow at the same time.
        let x = hash >> 48;
        let table = ((x * ((4 << 16) - x) / 3 * TABLES_MAX as u64) >> 32) as usize;

        if self.is_spread() {
            (table, hash as u32, page as u16)
        } else {
            (0, hash as u32, (table << 8 | page) as u16)
        }
    }

    pub(super) fn prefetch(&self, id: &[u8]) {
        let (table, tag, _) = self.locate(id, 0);
        self.tables[table].prefetch(tag);
    }

    /// Like [`Self::insert`], but faster when loading a whole history.
    #[inline]
    pub(super) fn load(&mut self, id: &[u8], page: usize) {
        if !self.is_spread() {
            self.insert(id, page);
            return;
        }

        if self.lists.is_empty() {
            self.lists = vec![List::default(); TABLES_MAX];
        }
        let (table, tag, page) = self.locate(id, page);
        self.lists[table].push(tag, page);
    }

    #[inline]
    pub(super) fn insert(&mut self, id: &[u8], page: usize) {
        let (number, tag, page) = self.locate(id, page);
        let table = &mut self.tables[number];

        // Entries that were loaded for this table may still wait in its list. One insert in `MERGE_ODDS` merges them,
        // which spreads that work over time. The tag is part of a hash, so it serves as the random number.
        if let Some(list) = self.lists.get_mut(number)
            && list.len > 0
            && tag < u32::MAX / MERGE_ODDS
        {
            table.resize(table.len() + list.len + 1);
            let merged = std::mem::take(list);
            for (tag, page) in merged.entries(|_| true) {
                table.insert(tag, page);
            }
        }

        table.insert(tag, page);
    }

    /// Removes an id's entry from its hash table. If the entry is in a list that was not merged into the table yet, it
    /// stays there and only causes a false positive.
    pub(super) fn remove(&mut self, id: &[u8], page: usize) {
        let (table, tag, page) = self.locate(id, page);
        self.tables[table].remove(tag, page);
    }

    /// The pages, of `pages` in all, that may hold this id. Nearly always there is none.
    pub(super) fn candidates(&self, id: &[u8], pages: usize) -> Vec<usize> {
        // For page 0, the page field holds only the id's future table, or is 0 once the entries are spread.
        let (table, tag, table_bits) = self.locate(id, 0);
        let mut found = Vec::new();

        // The id's entry has the same `table_bits`, so the XOR leaves its page number. That is only the low 16 bits of
        // the number, so every page with those bits is a candidate.
        let mut add = |page: u16| found.extend((usize::from(page ^ table_bits)..pages).step_by(1 << 16));

        // This is on the path of every SEND. `for_each` is used because it runs these nested iterators as plain nested
        // loops.
        self.tables[table].pages(tag).for_each(&mut add);
        if let Some(list) = self.lists.get(table) {
            list.entries(|tags| contains(tags, tag))
                .filter(|(other, _)| *other == tag)
                .for_each(|(_, page)| add(page));
        }
        found
    }

    pub(super) fn bytes(&self) -> usize {
        let tables: usize = self.tables.iter().map(Table::bytes).sum();
        let lists: usize = self.lists.iter().map(List::bytes).sum();
        size_of_val(&*self.tables) + tables + lists
    }
}
