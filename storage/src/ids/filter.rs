//! A Bloom filter whose bits for one id lie in one cache line.
//!
//! No library's filter is used, because this one is built in the order of the id files, and a shard prefetches that line.

use super::{fingerprint, place};
use std::fmt;

/// One cache line of a [`Filter`]. An id sets one bit in each word.
#[derive(Clone, Copy, Default)]
#[repr(align(64))]
struct Line([u64; 8]);

/// A set of id prefixes that has no false negatives. It mistakes about one new prefix in 35 for a known one if it has
/// 8 bits for each, one in 4000 with 20 bits, and one in 60 000 with 32 bits.
pub struct Filter {
    lines: Box<[Line]>,
    key: u64,
}

impl Filter {
    /// An empty filter of at most `bytes`, but at least one line.
    pub(super) fn new(bytes: usize, key: u64) -> Self {
        let lines = vec![Line::default(); (bytes / size_of::<Line>()).max(1)].into();
        Self { lines, key }
    }

    /// The memory that the filter takes.
    pub fn bytes(&self) -> usize {
        size_of_val(&*self.lines)
    }

    /// The filter's memory and the index in it that this prefix touches, for a prefetch.
    #[inline]
    pub fn touched_by(&self, prefix: u64) -> (&[impl Sized], usize) {
        (&self.lines[..], self.line(fingerprint(prefix, self.key)))
    }

    /// Whether the prefix may have been inserted.
    #[inline]
    pub fn may_contain(&self, prefix: u64) -> bool {
        let fingerprint = fingerprint(prefix, self.key);
        let Line(words) = &self.lines[self.line(fingerprint)];
        let mut missing = 0;
        for (at, word) in words.iter().enumerate() {
            missing |= bit(fingerprint, at) & !word;
        }
        missing == 0
    }

    /// Adds a prefix.
    #[inline]
    pub fn insert(&mut self, prefix: u64) {
        self.insert_fingerprint(fingerprint(prefix, self.key));
    }

    #[inline]
    pub(super) fn insert_fingerprint(&mut self, fingerprint: u64) {
        let Line(words) = &mut self.lines[self.line(fingerprint)];
        for (at, word) in words.iter_mut().enumerate() {
            *word |= bit(fingerprint, at);
        }
    }

    /// Lines are in the order of fingerprints, so that a run fills them from front to back.
    #[inline]
    fn line(&self, fingerprint: u64) -> usize {
        place(fingerprint, self.lines.len() as u64) as usize
    }
}

/// A fingerprint's bit in one word of its line. The fingerprints of a line share their high bits, so they are mixed
/// once more.
#[inline]
fn bit(fingerprint: u64, word: usize) -> u64 {
    let mixed = fingerprint.wrapping_mul(0xD6E8_FEB8_6659_FD93);
    1 << ((mixed >> (16 + 6 * word)) & 63)
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Filter of {} bytes", self.bytes())
    }
}
