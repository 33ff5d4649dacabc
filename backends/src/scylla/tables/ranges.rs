//! Reading a table or a partition range by range, so that no query meets too many tombstones.
//!
//! ScyllaDB ends a page after a number of tombstones. Cassandra warns at one number, and aborts the query at another.

/// A [`Window`] grows or shrinks by a factor of `2^STEP_BITS` at a time.
const STEP_BITS: u32 = 4;
/// The narrowest [`Window`] is `2^NARROW_BITS` tokens wide, which is 1/65,536 of the token ring.
const NARROW_BITS: u32 = 48;
/// The longest prefix that a [`Slice`] can use, in bytes. No key is longer, so such a slice holds at most one key.
const DEPTH_MAX: usize = 1 << 16;

/// How many deleted rows a query has met.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tombstones {
    Few,
    /// So many that the database warned of them.
    Many,
}

/// The range of partition tokens that one query of a table scan covers. It moves over the token ring, and changes its
/// width so that a query does not meet too many tombstones.
pub(crate) struct Window {
    /// The token before the window.
    after: i64,
    /// The window is `2^bits` tokens wide.
    bits: u32,
    /// Counts down the windows that must still be read, after the window has shrunk, before it may grow again.
    hold: u32,
}

impl Window {
    /// The widest window: all of the database's token ring after the partition token `after`.
    pub(crate) fn wide(after: i64) -> Self {
        Self {
            after,
            bits: 64,
            hold: 0,
        }
    }

    /// A narrow window at the start of the token ring. Partitions are spread evenly over the ring, so the tombstones
    /// met in a narrow window show whether a wider one is safe.
    pub(crate) fn narrow() -> Self {
        Self {
            bits: NARROW_BITS,
            ..Self::wide(i64::MIN)
        }
    }

    /// The window's exclusive start and inclusive end on the database's token ring.
    pub(crate) fn bounds(&self) -> (i64, i64) {
        let last = self.after.saturating_add_unsigned(u64::MAX >> (64 - self.bits));
        (self.after, last)
    }

    pub(crate) fn is_narrow(&self) -> bool {
        self.bits <= NARROW_BITS
    }

    /// Narrows the window's token range by one step. Returns false if it already has the minimum width.
    pub(crate) fn shrink(&mut self) -> bool {
        let was_wide = !self.is_narrow();
        if was_wide {
            self.bits -= STEP_BITS;
            self.hold = 1 << STEP_BITS;
        }
        was_wide
    }

    /// Moves the start of the window to just after `token`.
    pub(crate) fn skip_to(&mut self, token: i64) {
        self.after = token;
    }

    /// Moves to the next range of partition tokens, and returns false at the end of the database's token ring. The
    /// window also widens, unless it has shrunk recently or the last range was crowded with tombstones.
    pub(crate) fn advance(&mut self, last_range: Tombstones) -> bool {
        let (_, last) = self.bounds();
        self.after = last;
        self.hold = self.hold.saturating_sub(1);
        if self.hold == 0 && last_range == Tombstones::Few {
            self.bits = (self.bits + STEP_BITS).min(64);
        }
        self.after < i64::MAX
    }
}

/// Every stored control key is at least this, and less than [`KEYS_END`].
pub(crate) const KEYS_START: &[u8] = &[0];
/// Every stored control key is less than this, because `stored_key` puts a zero byte before each.
pub(crate) const KEYS_END: &[u8] = &[1];

/// The range of keys that one query reads from a control partition: the keys from `from` on that share its first
/// `depth` bytes. A greater depth makes the range smaller, so that the query meets fewer tombstones.
pub(crate) struct Slice {
    pub(crate) from: Vec<u8>,
    depth: usize,
}

impl Slice {
    /// The range of all the partition's keys from `from` on, including `from`.
    pub(crate) fn new(from: Vec<u8>) -> Self {
        Self { from, depth: 1 }
    }

    /// The first key beyond the slice.
    pub(crate) fn end(&self) -> Vec<u8> {
        let mut end = self.from.clone();
        end.resize(self.depth, 0);

        // Add one to the shared prefix, with carry.
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        end
    }

    /// Makes the slice smaller. Returns false if it cannot get smaller.
    pub(crate) fn shrink(&mut self) -> bool {
        self.depth += 1;
        self.depth <= DEPTH_MAX
    }

    /// Moves to the next slice. Returns false at the end of the partition.
    pub(crate) fn advance(&mut self) -> bool {
        self.from = self.end();
        self.depth = self.from.len();
        self.from != KEYS_END
    }
}

/// The least key above `key`.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_cover_the_ring_and_grow_only_where_it_is_sparse() {
        for (tombstones, expected) in [(Tombstones::Few, 5), (Tombstones::Many, 65_537)] {
            let (mut window, mut end, mut count) = (Window::narrow(), i64::MIN, 0);
            loop {
                assert_eq!(window.bounds().0, end);
                (end, count) = (window.bounds().1, count + 1);
                if !window.advance(tombstones) {
                    break;
                }
            }
            assert_eq!((end, count), (i64::MAX, expected));
        }
    }

    #[test]
    fn slices_cover_a_partition_and_isolate_a_dense_prefix() {
        let dense: Vec<_> = (0..=255).map(|last| vec![0, 7, 255, 0, last]).collect();
        let (mut slice, mut met) = (Slice::new(KEYS_START.into()), 0);
        loop {
            let range = slice.from.clone()..slice.end();
            match dense.iter().filter(|key| range.contains(*key)).count() {
                2.. => assert!(slice.shrink()),
                count => {
                    met += count;
                    if !slice.advance() {
                        break;
                    }
                }
            }
        }
        assert_eq!(met, dense.len());
    }
}
