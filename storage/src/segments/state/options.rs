//! The settings of a log.

use crate::segments::layout::direct;
use drover_common::process::pools::Pools;
use drover_common::process::resources::Resources;
use std::{fs, thread};

/// Settings of a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    /// Target size of a segment.
    pub(crate) segment_bytes: u64,
    /// Disk space to keep free. All levels of the [gauge](crate::space) follow from it.
    pub(crate) reserve_bytes: u64,
    pub(crate) pools: Pools,
    /// While more than this many bytes are queued for a writer thread, new batches go to the next writer instead.
    pub(crate) spill_bytes: usize,
    pub(crate) direct: direct::Limits,
    /// How far a writer writes zeros ahead of small commits.
    pub(crate) zeros_ahead_bytes: u64,
    /// The memory that the process may use.
    pub(crate) memory_bytes: u64,
    /// The machine's swap space, into which a catalog may overflow.
    pub(crate) swap_bytes: u64,
    /// Whether sealing and compaction have a low priority and pause. Tests on a simulated disk turn that off.
    pub(crate) is_paced: bool,
}

impl Options {
    /// The settings for this machine.
    pub(crate) fn new(segment_bytes: u64, reserve_bytes: u64) -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let for_cores = Pools::for_shards(cores);
        Self {
            segment_bytes,
            reserve_bytes,
            pools: Pools {
                log_writers: for_cores.log_writers,
                log_sealers: for_cores.log_sealers,
                ..Pools::smallest()
            },
            // Three saturated shards together have roughly this many bytes in flight, so a smaller load stays with the
            // first writer and shares its syncs.
            spill_bytes: 2 << 20,
            direct: direct::Limits::default(),
            zeros_ahead_bytes: segment_bytes / 256,
            memory_bytes: Resources::of_process().memory_bytes as u64,
            swap_bytes: swap_bytes().unwrap_or(0),
            is_paced: true,
        }
    }
}

fn swap_bytes() -> Option<u64> {
    let memory = fs::read_to_string("/proc/meminfo").ok()?;
    let amount = memory.lines().find_map(|line| line.strip_prefix("SwapTotal:"))?;
    let kib: u64 = amount.strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}
