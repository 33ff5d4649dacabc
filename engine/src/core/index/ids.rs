//! From an id to the pages that may hold it, in about 12 bytes a record.

use super::table::Table;

/// A long stream's entries are spread over this many tables, so that growing one of them is a short pause.
const TABLES_MAX: usize = 256;

/// A filter without false negatives. A hit is confirmed against the whole id in the page.
///
/// An entry is 32 bits of the id's hash and the low 16 bits of its page number. While there is one table, and so few pages,
/// the high byte of that number names the table that the entry will be spread to.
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
        let all = std::mem::take(&mut self.tables[0]);
        self.tables = vec![Table::with_capacity(all.len() / TABLES_MAX); TABLES_MAX].into();
        all.entries()
            .for_each(|(tag, page)| self.tables[usize::from(page >> 8)].insert(tag, page & 0xff));
    }

    /// The table of an id, and its entry there.
    fn locate(&self, id: &[u8], page: usize) -> (usize, u32, u16) {
        let word = u64::from_le_bytes(id[..8].try_into().unwrap_or_default());
        let wide = u128::from(word ^ self.secret) * 0x9E37_79B9_7F4A_7C15_u128;
        let hash = (wide >> 64) as u64 ^ wide as u64;
        // x(4 - x)/3 gives the last table twice the share of the first, so that they don't all double at once.
        let x = hash >> 48;
        let table = ((x * ((4 << 16) - x) / 3 * TABLES_MAX as u64) >> 32) as usize;
        match self.is_spread() {
            true => (table, hash as u32, page as u16),
            false => (0, hash as u32, (table << 8 | page) as u16),
        }
    }

    pub(super) fn prefetch(&self, id: &[u8]) {
        let (table, tag, _) = self.locate(id, 0);
        self.tables[table].prefetch(tag);
    }

    #[inline]
    pub(super) fn insert(&mut self, id: &[u8], page: usize) {
        let (table, tag, page) = self.locate(id, page);
        self.tables[table].insert(tag, page);
    }

    pub(super) fn remove(&mut self, id: &[u8], page: usize) {
        let (table, tag, page) = self.locate(id, page);
        self.tables[table].remove(tag, page);
    }

    /// The pages, of `pages` in all, that may hold this id.
    pub(super) fn candidates(&self, id: &[u8], pages: usize) -> impl Iterator<Item = usize> {
        let (table, tag, first_page) = self.locate(id, 0);
        self.tables[table]
            .pages(tag)
            .flat_map(move |page| (usize::from(page ^ first_page)..pages).step_by(1 << 16))
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.tables) + self.tables.iter().map(Table::bytes).sum::<usize>()
    }
}
