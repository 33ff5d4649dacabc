//! Direct I/O for a log that is flooded with writes, where filling the page cache costs more than all its other work.
//!
//! Only whole pages that a write alone fills bypass the cache. Its first and last page, which it shares with the commits
//! before and after it, go through the cache like any other write. So the files need no padding, and no direct write
//! touches an acknowledged byte. The caller's sync makes all three parts durable.

use super::alignment::skip;
use super::disk::DiskFile;
use super::format::COMMIT_END;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Once};
use std::time::Instant;

/// By default, writes up to this rate go through the page cache. A sustained higher rate is a *flood*, and bypasses it.
/// The first read of such records comes from the disk. This rate is 80 000 small envelopes a second, so a relay's ordinary
/// traffic stays cached.
const CACHED_BYTES_PER_S: u64 = 32 << 20;
/// Each byte that is read allows this many more written bytes into the page cache, so that writes stay cached as long
/// as readers keep up with them.
const CACHED_PER_BYTE_READ: u64 = 2;

/// The thresholds that decide whether a write bypasses the page cache.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// How many bytes a burst may write in excess of the rate set for cached writes (by default `CACHED_BYTES_PER_S`)
    /// before writes begin to bypass the page cache.
    pub(crate) burst_bytes: u64,
    /// Writes below this size always use the cache, because a direct write adds a wait for the disk to the commit.
    pub(crate) write_bytes_min: usize,
    /// The size of the cache's pages.
    pub(crate) page_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            burst_bytes: 64 << 20,
            write_bytes_min: 64 << 10,
            page_bytes: rustix::param::page_size(),
        }
    }
}

/// A file's second descriptor, for direct writes. It is opened by the first of them.
pub(crate) type Descriptor = Option<Arc<dyn DiskFile>>;

/// Decides whether each write goes through the page cache or uses direct I/O. A leaky bucket detects a *flood*, a
/// sustained high rate of writes, during which large writes bypass the cache.
pub(crate) struct Bypass {
    limits: Limits,
    /// The highest sustained write rate that still goes through the page cache. Writes fill the leaky bucket in
    /// `level`, and it leaks at this rate.
    cached_bytes_per_s: AtomicU64,
    /// The bytes in the bucket.
    level: AtomicU64,
    created: Instant,
    /// When the bucket last leaked, in microseconds since `created`.
    leaked_at_us: AtomicU64,
    direct_bytes: AtomicU64,
}

impl Bypass {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            cached_bytes_per_s: AtomicU64::new(CACHED_BYTES_PER_S),
            level: AtomicU64::new(0),
            created: Instant::now(),
            leaked_at_us: AtomicU64::new(0),
            direct_bytes: AtomicU64::new(0),
        }
    }

    /// The bytes that have bypassed the cache.
    pub(crate) fn direct_bytes(&self) -> u64 {
        self.direct_bytes.load(Relaxed)
    }

    /// Sets the write rate above which the cache is bypassed, in place of [`CACHED_BYTES_PER_S`]. With `u64::MAX` it
    /// never is.
    pub(crate) fn set_cached_rate(&self, bytes_per_s: u64) {
        self.cached_bytes_per_s.store(bytes_per_s, Relaxed);
    }

    /// Notes that this many bytes of records were read. Reads drain the leaky bucket, so that writes stay in the page
    /// cache as long as readers keep up with them.
    pub(crate) fn was_read(&self, bytes: usize) {
        let drained =
            |level: u64| (level > 0).then(|| level.saturating_sub(bytes as u64 * CACHED_PER_BYTE_READ));
        let _ = self.level.try_update(Relaxed, Relaxed, drained);
    }

    /// Adds a write to the leaky bucket. Returns whether writes have exceeded the allowed rate by so much that this one
    /// should bypass the cache.
    fn is_flood(&self, bytes: usize, now: Instant) -> bool {
        let now_us = now.saturating_duration_since(self.created).as_micros() as u64;
        let seconds = now_us.saturating_sub(self.leaked_at_us.fetch_max(now_us, Relaxed)) as f64 / 1e6;
        let rate = self.cached_bytes_per_s.load(Relaxed);
        let leaked = (seconds * rate as f64) as u64;
        let filled = |level: u64| level.saturating_sub(leaked) + bytes as u64;

        // The bucket's level is capped, so that writes return to the cache soon after even a long flood has ended.
        let capped = |level| filled(level).min(2 * self.limits.burst_bytes);
        let level = self.level.update(Relaxed, Relaxed, capped);
        filled(level) > self.limits.burst_bytes && rate != u64::MAX
    }

    /// Like [`DiskFile::write_at`]. The write goes through the page cache, even in a flood, unless the memory address
    /// of `bytes` is aligned with the file offset `at` (see [`skip`]).
    pub(crate) fn write_at(
        &self,
        file: &dyn DiskFile,
        direct: &mut Descriptor,
        bytes: &[u8],
        at: u64,
    ) -> io::Result<()> {
        let page = self.limits.page_bytes;
        let head_bytes = (at.next_multiple_of(page as u64) - at) as usize;
        // The commit's trailer (`COMMIT_END` bytes) is kept out of the direct write. It is written last and in one
        // piece, so that a failed write leaves no valid commit.
        let direct_bytes = bytes.len().saturating_sub(head_bytes + COMMIT_END) / page * page;
        let is_memory_aligned = skip(bytes, at) == 0;
        if !self.is_flood(bytes.len(), Instant::now())
            || direct_bytes < self.limits.write_bytes_min.max(page)
            || !is_memory_aligned
        {
            return file.write_at(bytes, at);
        }

        let direct = match direct {
            Some(direct) => direct,
            None => match file.direct() {
                Ok(opened) => direct.insert(opened),
                Err(error) => return fall_back(&error, file, bytes, at),
            },
        };

        let tail_at = head_bytes + direct_bytes;
        file.write_at(&bytes[..head_bytes], at)?;
        match direct.write_at(&bytes[head_bytes..tail_at], at + head_bytes as u64) {
            Ok(()) => {
                self.direct_bytes.fetch_add(direct_bytes as u64, Relaxed);
                file.write_at(&bytes[tail_at..], at + tail_at as u64)
            }
            // Some file systems allow opening for direct I/O but refuse the write, for example if their block size
            // exceeds the page size.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => fall_back(&error, file, bytes, at),
            Err(error) => Err(error),
        }
    }
}

fn fall_back(error: &io::Error, file: &dyn DiskFile, bytes: &[u8], at: u64) -> io::Result<()> {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| tracing::info!(%error, "direct I/O was refused: the log uses the page cache"));
    file.write_at(bytes, at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_sustained_writes_that_nobody_reads_are_a_flood() {
        let (bypass, began) = (Bypass::new(Limits::default()), Instant::now());
        let writes = |mib: usize, at_s: u64| bypass.is_flood(mib << 20, began + Duration::from_secs(at_s));
        assert!((0..100).all(|second| !writes(30, second)), "a steady rate");
        assert!(!writes(60, 100), "a burst");
        assert!(writes(60, 101) && writes(10_000, 102) && writes(1, 103));
        assert!(!writes(1, 105), "it ends soon, however large it was");
        for second in 110..120 {
            assert!(!writes(60, second), "readers keep up");
            bypass.was_read(30 << 20);
        }
    }

    #[test]
    fn without_a_limit_even_one_write_above_the_burst_stays_in_the_cache() {
        let bypass = Bypass::new(Limits::default());
        bypass.set_cached_rate(u64::MAX);
        assert!(!bypass.is_flood(1 << 30, Instant::now()));
    }
}
