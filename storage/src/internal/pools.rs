//! The sizes of the thread pools and queues that all shards share. They follow the number of shards, because each shard
//! has budgets of its own and may use them all at once.

/// The most threads that [`threads_for`] gives.
pub const THREADS_MAX: usize = 8;

/// How many threads a relay with this many shards uses for the database. It uses the same number for the links to other
/// nodes. With one or two shards the machine has no core to spare for a second thread.
pub fn threads_for(shards: usize) -> usize {
    if shards <= 2 { 1 } else { shards.min(THREADS_MAX) }
}

/// The sizes for one number of shards.
#[derive(Clone, Copy, Debug)]
pub struct Pools {
    /// The threads that commit to the embedded store's log. By CPU time alone, one could serve more than four shards,
    /// but it also waits for the disk.
    pub(crate) log_writers: usize,
    /// The threads that seal the writers' full segments. Without its pauses, one keeps up with about twenty shards.
    pub(crate) log_sealers: usize,
    /// The threads that search the id files. They mostly wait, if those are not in the page cache.
    pub(crate) id_readers: usize,
    /// The threads that write the id files. With two, one long merge does not hold up all other streams.
    pub(crate) id_writers: usize,
    /// The threads that read the embedded store's log. One keeps about two replaying shards busy.
    pub(crate) log_readers: usize,
    /// The threads that read its control store.
    pub(crate) control_readers: usize,
    /// The capacity of each of the embedded store's queues. Further requests are refused.
    ///
    /// A shard has a few hundred requests at the store at most, and only a few dozen of one workspace.
    pub(crate) store_requests: usize,
    /// The threads that hash invite codes. Each needs 19 MiB while it works.
    pub code_hashers: usize,
}

impl Pools {
    /// The sizes for a command, or a program that does not say how many shards it has.
    pub(crate) fn smallest() -> Self {
        Self::for_shards(1)
    }

    /// The sizes for a relay with this many shards.
    pub fn for_shards(shards: usize) -> Self {
        Self {
            log_writers: shards.div_ceil(2).clamp(1, crate::segments::WRITERS_MAX),
            log_sealers: shards.div_ceil(8).max(1),
            id_readers: (shards / 2).max(4),
            id_writers: (shards / 2).max(2),
            log_readers: (shards / 2).max(2),
            control_readers: (shards / 4).max(2),
            store_requests: 1024 * shards.max(4),
            code_hashers: 1 + shards / 4,
        }
    }
}
