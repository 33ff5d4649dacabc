//! The standard `process_*` metrics, read from /proc where it exists, and the store's disk usage.

use crate::os::inodes::Inodes;
use drover_common::folder::Space;
use drover_common::prometheus::{Page, counter, gauge};
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use std::path::Path;

/// Adds the process metrics that are available on this system.
pub(super) fn add(page: &mut Page) {
    if let Some(stat) = Stat::read() {
        let ticks = clock_ticks_per_second() as f64;
        let cpu_s = (stat.user_ticks + stat.system_ticks) as f64 / ticks;
        #[rustfmt::skip]
        page.add([
            counter("process_cpu_seconds_total", cpu_s, "User and system CPU time of the process in seconds."),
            gauge("process_virtual_memory_bytes", stat.virtual_bytes, "Virtual memory of the process in bytes."),
            gauge("process_resident_memory_bytes", stat.resident_bytes(), "Resident memory of the process in bytes."),
            gauge("process_threads", stat.threads, "Threads of the process."),
        ]);

        if let Some(boot_s) = boot_time_seconds() {
            let start_s = boot_s as f64 + stat.start_ticks as f64 / ticks;
            #[rustfmt::skip]
            page.add([
                gauge("process_start_time_seconds", start_s, "Unix time at which the process started."),
            ]);
        }
    }

    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        // One descriptor is that of this listing of `/proc/self/fd`, so it is not counted.
        let open = descriptors.count().saturating_sub(1);
        page.add([gauge("process_open_fds", open, "Open file descriptors.")]);
    }
    if let Some(limit) = open_files_max() {
        page.add([gauge("process_max_fds", limit, "Limit on open file descriptors.")]);
    }
}

/// Adds the size of the store and the free space and inodes of its disk.
pub(super) fn add_store(page: &mut Page, folder: &Path) {
    #[rustfmt::skip]
    page.add([
        gauge("weald_relay_store_size_bytes", folder_bytes(folder), "Size of the embedded store's files in bytes."),
    ]);

    if let Some(free) = free_bytes(folder) {
        #[rustfmt::skip]
        page.add([
            gauge("weald_relay_store_free_bytes", free, "Free bytes on the embedded store's file system."),
        ]);
    }
    if let Some(inodes) = Inodes::of(folder) {
        #[rustfmt::skip]
        page.add([
            gauge("drover_store_inodes", inodes.total, "Inodes of the embedded store's file system. Absent if their number is not fixed."),
            gauge("drover_store_free_inodes", inodes.free, "Free inodes on the embedded store's file system. Without one, no file can be created, whatever space is free."),
        ]);
    }
}

/// The free space on the disk of `folder`.
pub(super) fn free_bytes(folder: &Path) -> Option<u64> {
    Some(Space::of(folder)?.free_bytes)
}

/// The resident memory of the process.
pub(super) fn resident_bytes() -> Option<u64> {
    Some(Stat::read()?.resident_bytes())
}

/// The user and system CPU time of the process. It is exact, whereas /proc counts in ticks of 10 ms.
pub(super) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The limit on open files; `None` if there is none.
pub(super) fn open_files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// The total size of the files below `folder`. Files that vanish meanwhile count as zero.
pub(super) fn folder_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => folder_bytes(&entry.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

fn boot_time_seconds() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .trim()
        .parse()
        .ok()
}

#[derive(Debug, PartialEq, Eq)]
struct Stat {
    user_ticks: u64,
    system_ticks: u64,
    threads: u64,
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl Stat {
    fn read() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/self/stat").ok()?)
    }

    fn resident_bytes(&self) -> u64 {
        self.resident_pages * page_size() as u64
    }

    /// Parses /proc/self/stat. Fields are counted from the end of the process name, which may contain spaces and
    /// parentheses.
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse().ok();
        Some(Self {
            user_ticks: field(14)?,
            system_ticks: field(15)?,
            threads: field(20)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_after_the_name() {
        let stat = "12 (a) b) S 1 12 12 0 -1 4194304 1 2 3 4 500 60 7 8 20 0 9 0 1000 2000 30 18446744073709551615 1";
        let want = Stat {
            user_ticks: 500,
            system_ticks: 60,
            threads: 9,
            start_ticks: 1000,
            virtual_bytes: 2000,
            resident_pages: 30,
        };
        assert_eq!(Stat::parse(stat), Some(want));
        assert_eq!(Stat::parse("nonsense"), None);
    }
}
