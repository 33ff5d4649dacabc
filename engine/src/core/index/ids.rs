//! From an id to the pages that may hold it, in about 12 bytes a record.

use hashbrown::HashTable;

/// A long stream's entries are spread over this many tables, so that growing one of them is a short pause.
const TABLES_MAX: usize = 256;

/// 32 bits of the id's hash, and the low 16 bits of its page number. While there is one table, and so few pages, the
/// high byte of `page` names the table that the entry will be spread to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    tag: [u8; 4],
    page: u16,
}

impl Entry {
    fn hash(&self) -> u64 {
        u64::from(u32::from_le_bytes(self.tag)) * 0x1_0000_0001
    }
}

/// While an index loads, a table takes this many entries at once. Singly, each would miss the cache and the TLB.
const STAGED_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
struct Table {
    entries: HashTable<Entry>,
    staged: Vec<Entry>,
}

impl Table {
    /// The hash table, with nothing left staged.
    fn flushed(&mut self) -> &mut HashTable<Entry> {
        if self.staged.capacity() > 0 {
            self.insert_staged();
            self.staged = Vec::new();
        }
        &mut self.entries
    }

    fn insert_staged(&mut self) {
        self.entries.reserve(self.staged.len(), Entry::hash);
        for entry in self.staged.drain(..) {
            self.entries.insert_unique(entry.hash(), entry, Entry::hash);
        }
    }

    fn bytes(&self) -> usize {
        self.entries.allocation_size() + self.staged.capacity() * size_of::<Entry>()
    }
}

/// A filter without false negatives. A hit is confirmed against the whole id in the page.
#[derive(Debug)]
pub(super) struct Ids {
    tables: Box<[Table]>,
    /// Keeps clients from choosing which ids collide.
    secret: u64,
}

impl Ids {
    pub(super) fn new(secret: u64) -> Self {
        Self {
            tables: [Table::default()].into(),
            secret,
        }
    }

    pub(super) fn is_spread(&self) -> bool {
        self.tables.len() > 1
    }

    /// Moves from one table to many. There must be fewer than 256 pages.
    pub(super) fn spread(&mut self) {
        let all = std::mem::take(self.tables[0].flushed());
        let table = Table {
            entries: HashTable::with_capacity(all.len() / TABLES_MAX),
            staged: Vec::new(),
        };
        self.tables = vec![table; TABLES_MAX].into();
        for Entry { tag, page } in all {
            let entry = Entry {
                tag,
                page: page & 0xff,
            };
            self.tables[usize::from(page >> 8)]
                .entries
                .insert_unique(entry.hash(), entry, Entry::hash);
        }
    }

    fn locate(&self, id: &[u8], page: usize) -> (usize, Entry) {
        let word = u64::from_le_bytes(id[..8].try_into().unwrap_or_default());
        let wide = u128::from(word ^ self.secret) * 0x9E37_79B9_7F4A_7C15_u128;
        let hash = (wide >> 64) as u64 ^ wide as u64;
        // x(4 - x)/3 gives the last table twice the share of the first, so that they don't all double at once.
        let x = hash >> 48;
        let table = ((x * ((4 << 16) - x) / 3 * TABLES_MAX as u64) >> 32) as usize;
        let (table, page) = if self.is_spread() {
            (table, page)
        } else {
            (0, table << 8 | page)
        };
        (
            table,
            Entry {
                tag: (hash as u32).to_le_bytes(),
                page: page as u16,
            },
        )
    }

    pub(super) fn insert(&mut self, id: &[u8], page: usize) {
        let (table, entry) = self.locate(id, page);
        self.tables[table]
            .flushed()
            .insert_unique(entry.hash(), entry, Entry::hash);
    }

    /// [`Self::insert`] for many ids in a row.
    pub(super) fn stage(&mut self, id: &[u8], page: usize) {
        let (table, entry) = self.locate(id, page);
        let table = &mut self.tables[table];
        table.staged.push(entry);
        if table.staged.len() == STAGED_MAX {
            table.insert_staged();
        }
    }

    pub(super) fn remove(&mut self, id: &[u8], page: usize) {
        let (table, entry) = self.locate(id, page);
        let table = self.tables[table].flushed();
        if let Ok(found) = table.find_entry(entry.hash(), |other| *other == entry) {
            found.remove();
        }
        if table.len() < table.capacity() / 8 {
            table.shrink_to_fit(Entry::hash);
        }
    }

    /// The pages, of `pages` in all, that may hold this id.
    pub(super) fn candidates(&self, id: &[u8], pages: usize) -> impl Iterator<Item = usize> {
        let (table, entry) = self.locate(id, 0);
        let Table { entries, staged } = &self.tables[table];
        let hits = entries.iter_hash(entry.hash()).chain(staged);
        hits.filter(move |hit| hit.tag == entry.tag)
            .flat_map(move |hit| (usize::from(hit.page ^ entry.page)..pages).step_by(1 << 16))
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.tables) + self.tables.iter().map(Table::bytes).sum::<usize>()
    }
}
