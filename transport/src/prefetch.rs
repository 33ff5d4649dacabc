//! Loads values into the CPU cache ahead of their use.

use prefetch_index::prefetch_index;

const LINE_BYTES: usize = 64;

/// Begins to load all cache lines of `value`. They then arrive together, and not one after the other as its fields are read.
#[inline]
pub(crate) fn prefetch<T>(value: &T) {
    // The library takes a slice and any index, so an address is given as its distance from an empty slice of bytes.
    let origin: &[u8] = &[];
    let start = std::ptr::from_ref(value).addr();
    for line in start / LINE_BYTES..(start + size_of::<T>()).div_ceil(LINE_BYTES) {
        prefetch_index(origin, (line * LINE_BYTES).wrapping_sub(origin.as_ptr().addr()));
    }
}
