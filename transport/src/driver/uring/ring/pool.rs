//! Receive buffers shared with the kernel. Received bytes are split off without a copy, and the rest of the buffer is
//! provided again. A nearly full buffer reuses its memory if no slice of it is alive, and otherwise gets new memory.
//!
//! A buffer is always in one of three states: provided (the kernel may write to its free space, which we do not touch),
//! inside [`Pool::take`], or spent. The kernel consumes entries from the head of the buffer ring, which we never read,
//! and returns each buffer with the completion that names it.

use bytes::BytesMut;
use io_uring::types::BufRingEntry;
use std::alloc::{self, Layout};
use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU16, Ordering};

/// Initial number of buffers.
pub(super) const BUFFERS_MIN: usize = 64;
/// The kernel's limit on the entries of a buffer ring.
const BUFFERS_MAX: usize = 32_768;

/// A provided buffer ring and its buffers.
pub(super) struct Pool {
    entries: NonNull<BufRingEntry>,
    layout: Layout,
    /// The number of entries written so far, wrapping. [`Pool::publish`] shares it with the kernel.
    tail: u16,
    buffers: Vec<BytesMut>,
    /// The buffers whose unused rest is too small to be provided to the kernel again. `provide_spent` restores them to
    /// full size.
    spent: Vec<u16>,
    /// How often a buffer had to be allocated anew, because received bytes still referenced its old memory.
    renewed: u64,
    /// The size with which a buffer is allocated.
    buffer_bytes: usize,
    /// The unused rest of a buffer is provided to the kernel again until it is smaller than this.
    space_bytes_min: usize,
}

impl Pool {
    /// Creates a pool without buffers, which can grow to at least `buffers`.
    pub(super) fn new(buffers: usize, buffer_bytes: usize, space_bytes_min: usize) -> io::Result<Self> {
        let entries = buffers.clamp(BUFFERS_MIN, BUFFERS_MAX).next_power_of_two();
        let layout = Layout::array::<BufRingEntry>(entries)
            .and_then(|layout| layout.align_to(rustix::param::page_size()));
        let layout = layout.map_err(io::Error::other)?;

        // SAFETY: the layout is not empty.
        let memory = unsafe { alloc::alloc_zeroed(layout) };
        let entries = NonNull::new(memory.cast()).ok_or(io::ErrorKind::OutOfMemory)?;

        Ok(Self {
            entries,
            layout,
            tail: 0,
            buffers: Vec::new(),
            spent: Vec::new(),
            renewed: 0,
            buffer_bytes,
            space_bytes_min,
        })
    }

    /// The address of the entries, for registering the buffer ring.
    pub(super) fn address(&self) -> u64 {
        self.entries.as_ptr() as u64
    }

    /// Returns the number of buffers, and how often one had to be allocated anew because received bytes still
    /// referenced its memory.
    pub(super) fn counts(&self) -> (usize, u64) {
        (self.buffers.len(), self.renewed)
    }

    /// The number of entries in the buffer ring, which is the most buffers that the pool can have.
    pub(super) fn len(&self) -> usize {
        self.layout.size() / size_of::<BufRingEntry>()
    }

    /// Grows to `buffers` buffers, or to the number of entries if that is smaller.
    pub(super) fn grow(&mut self, buffers: usize) {
        while self.buffers.len() < buffers.min(self.len()) {
            self.buffers.push(BytesMut::with_capacity(self.buffer_bytes));
            self.provide(self.buffers.len() as u16 - 1);
        }
        self.publish();
    }

    /// Writes the entry for a buffer, which belongs to the kernel from then on.
    fn provide(&mut self, buffer: u16) {
        let place = self.tail as usize & (self.len() - 1);
        let free = self.buffers[buffer as usize].spare_capacity_mut();
        // SAFETY: `place` is within the entries. There are at most as many buffers as entries and each is provided
        // once, so the kernel has consumed the entry that is overwritten. Only the entry's address, length and buffer
        // ID are written, so the ring's tail, which shares memory with the first entry's fourth field, is not touched.
        let entry = unsafe { &mut *self.entries.as_ptr().add(place) };
        entry.set_addr(free.as_mut_ptr() as u64);
        entry.set_len(free.len() as u32);
        entry.set_bid(buffer);
        self.tail = self.tail.wrapping_add(1);
    }

    /// Lets the kernel see the entries that were written.
    fn publish(&self) {
        // SAFETY: `entries` points to the ring's first entry, which is initialised and holds the ring's tail. The tail
        // is aligned, and is shared only with the kernel, which reads it.
        let tail = unsafe { AtomicU16::from_ptr(BufRingEntry::tail(self.entries.as_ptr()).cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }

    /// Splits off the first `bytes` of a buffer, which the kernel has filled.
    pub(super) fn take(&mut self, number: u16, bytes: usize) -> BytesMut {
        let Some(buffer) = self.buffers.get_mut(number as usize) else {
            return BytesMut::new();
        };
        debug_assert!(buffer.is_empty() && bytes <= buffer.capacity());
        let bytes = bytes.min(buffer.capacity());

        // SAFETY: the completion says that the kernel has written `bytes` bytes to the provided space, which starts at
        // the buffer's start. The kernel will not touch them again.
        unsafe { buffer.set_len(bytes) };
        let data = buffer.split();

        if buffer.capacity() < self.space_bytes_min {
            self.spent.push(number);
        } else {
            self.provide(number);
            self.publish();
        }
        data
    }

    /// Restores the nearly full buffers to their full size, and provides them to the kernel again. A buffer is
    /// allocated anew if received bytes still reference its memory.
    pub(super) fn provide_spent(&mut self) {
        if self.spent.is_empty() {
            return;
        }
        while let Some(number) = self.spent.pop() {
            let buffer = &mut self.buffers[number as usize];
            if !buffer.try_reclaim(self.buffer_bytes) {
                *buffer = BytesMut::with_capacity(self.buffer_bytes);
                self.renewed += 1;
            }
            self.provide(number);
        }
        self.publish();
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // SAFETY: allocated by `new` with this layout, and not registered any more.
        unsafe { alloc::dealloc(self.entries.as_ptr().cast(), self.layout) };
    }
}
