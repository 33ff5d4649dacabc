//! The sizes of the thread pools and queues that all shards share. They follow the number of shards, because each shard
//! has budgets of its own and may use them all at once. They stay smaller if the process lacks the memory, the open
//! files or the tasks for that.

use super::resources::Resources;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The most writers that the format of the embedded log allows.
pub const WRITERS_MAX: usize = 64;
/// Up to this many shards, the relay's fixed reserve of open files covers its pools, and one socket serves its links.
const FEW_SHARDS: usize = 8;
/// The pools whose threads hold open files grow only for as many shards as have this many files each.
const OPEN_FILES_PER_SHARD: usize = 256;
/// The open files that the database threads and the link threads need for one shard: their event loops, the links'
/// sockets, and a connection to each of about five nodes of the database.
const NODE_FILES_PER_SHARD: usize = 16;
/// The open files that the embedded store needs for one shard: the segments that its writers fill, prepare and seal,
/// and their indexes.
const LOG_FILES_PER_SHARD: usize = 3;
/// The memory that allows one more thread to hash invite codes. Together, they then use less than a sixth of it.
const MEMORY_BYTES_PER_HASHER: usize = 128 << 20;
/// The fewest threads, not counting the shards, that a relay on the embedded store needs to take an upload.
const FEWEST_TASKS: usize = 20;
/// The tasks that are set aside for the threads that every relay has beside its shards, and for a few requests.
const FIXED_TASKS: usize = 32;
/// The pools grow by one shard's worth for each this many spare tasks. The pools themselves take about four of them.
/// The others are left to transfers, which have a thread each, and to the processes that share the limit.
const TASKS_PER_SHARD: usize = 16;

/// See [`Pools::set_shards`].
static SHARDS: AtomicUsize = AtomicUsize::new(1);

/// The sizes for one number of shards.
#[derive(Clone, Copy, Debug)]
pub struct Pools {
    /// The threads that commit to the embedded store's log. By CPU time alone, one could serve more than four shards,
    /// but it also waits for the disk.
    pub log_writers: usize,
    /// The threads that seal the writers' full segments. Without its pauses, one keeps up with about twenty shards.
    pub log_sealers: usize,
    /// The open files that the writers and the sealers need beyond the relay's fixed reserve.
    pub log_files: usize,
    /// The threads that search the id files. They mostly wait, if those are not in the page cache.
    pub id_readers: usize,
    /// The threads that write the id files. With two, one long merge does not hold up all other streams. With none,
    /// the threads that search also write.
    pub id_writers: usize,
    /// The threads that read the embedded store's log. A replay costs them two thirds of what it costs the shards.
    pub log_readers: usize,
    /// The threads that read the embedded store's control store.
    pub control_readers: usize,
    /// The threads that flush and merge the control store's tables.
    pub control_workers: usize,
    /// The capacity of each of the embedded store's queues. Further requests are refused.
    ///
    /// A shard has a few hundred requests at the store at most, and only a few dozen of one workspace.
    pub store_requests: usize,
    /// The threads that hash invite codes. Each needs 19 MiB while it works.
    pub code_hashers: usize,
    /// The threads that send requests to a database. A SEND costs one of them as much as it costs its shard.
    pub database_threads: usize,
    /// The threads that run the links to other nodes. Forwarding costs them about as much as it costs the shards.
    pub link_threads: usize,
    /// Whether each link thread has sockets of its own. Otherwise the first one receives the packets of all.
    pub has_link_sockets: bool,
    /// The open files that the database threads and the link threads need beyond the relay's fixed reserve.
    pub node_files: usize,
    /// Whether a relay on a database has the tasks for the threads of the id files. It can serve without those files.
    pub node_has_id_files: bool,
    /// The threads that drive the requests to the object store.
    pub object_threads: usize,
    /// The jobs that run at once on the object store. They mostly wait for it.
    pub object_workers: usize,
    /// The threads that post wakes to the push gateway. Each sends about 20 000 a second.
    pub wake_threads: usize,
    /// The most threads of a pool that grows on demand. There are three such pools, and each keeps its idle threads for a
    /// while. So each gets a quarter of the free tasks, and the last quarter is left to transfers.
    pub on_demand_max: usize,
    /// Whether a thread of its own returns freed memory to the system. Otherwise the main thread does that.
    pub has_purge_thread: bool,
}

impl Pools {
    /// The sizes for a command, or a program that does not say how many shards it has.
    pub fn smallest() -> Self {
        Self::for_shards(1)
    }

    /// The sizes for a relay with this many shards.
    pub fn for_shards(shards: usize) -> Self {
        Self::within(Resources::of_process(), shards)
    }

    /// Says how many shards this process runs, for [`Self::of_process`]. A relay calls this before it opens a store.
    pub fn set_shards(shards: usize) {
        SHARDS.store(shards, Relaxed);
    }

    /// The sizes for code that is not told the number of shards. In a command, they are those for one shard.
    pub fn of_process() -> Self {
        Self::for_shards(SHARDS.load(Relaxed))
    }

    fn within(resources: Resources, shards: usize) -> Self {
        let spare_tasks = resources.tasks.saturating_sub(shards + FIXED_TASKS);
        let shards_with_tasks = shards.min(spare_tasks / TASKS_PER_SHARD);
        let shards_with_files =
            shards_with_tasks.min(FEW_SHARDS.max(resources.open_files / OPEN_FILES_PER_SHARD));

        // A second thread keeps one slow request from holding up all others, but the relay can serve without it.
        let has_spare_tasks = shards_with_tasks > 0;
        let fewest = if has_spare_tasks { 2 } else { 1 };
        // With one or two shards, the machine has no core to spare for a second thread.
        let one_per_shard = if shards <= 2 { 1 } else { shards_with_files.max(1) };
        let id_threads = (shards_with_tasks / 2).max(fewest);

        Self {
            log_writers: shards_with_files.div_ceil(2).clamp(1, WRITERS_MAX),
            log_sealers: shards_with_tasks.div_ceil(8).max(1),
            log_files: LOG_FILES_PER_SHARD * shards_with_files.saturating_sub(FEW_SHARDS),
            id_readers: id_threads,
            id_writers: if has_spare_tasks { id_threads } else { 0 },
            log_readers: shards_with_tasks.max(fewest),
            control_readers: (shards_with_tasks / 4).max(fewest),
            control_workers: fewest,
            store_requests: 1024 * shards.max(4),
            code_hashers: 1 + (shards_with_tasks / 4).min(resources.memory_bytes / MEMORY_BYTES_PER_HASHER),
            database_threads: one_per_shard,
            link_threads: one_per_shard,
            has_link_sockets: shards_with_files > FEW_SHARDS,
            node_files: NODE_FILES_PER_SHARD * shards_with_files.saturating_sub(FEW_SHARDS),
            node_has_id_files: resources.tasks >= shards + FEWEST_TASKS,
            object_threads: (shards_with_tasks / 4).max(1),
            object_workers: (4 * shards_with_files).max(64),
            wake_threads: (shards_with_files / 4).max(1),
            on_demand_max: 1 + resources.tasks.saturating_sub(shards + FEWEST_TASKS) / 4,
            has_purge_thread: has_spare_tasks,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The threads of a relay on the embedded store that has sent a wake and taken an upload, without the transfer's.
    fn threads(shards: usize, tasks: usize) -> usize {
        let resources = Resources {
            memory_bytes: usize::MAX,
            open_files: usize::MAX,
            tasks,
        };
        let pools = Pools::within(resources, shards);

        // The main thread, two for the private listener, one for jobs on objects, and those that log, commit,
        // compact, erase, erase id files and measure the disk.
        let fixed = 10 + usize::from(pools.has_purge_thread);
        let log = pools.log_writers + pools.log_sealers + pools.log_readers;
        let control = pools.control_readers + pools.control_workers;
        let ids = pools.id_readers + pools.id_writers;
        let others = pools.code_hashers + 2 * pools.object_threads + pools.wake_threads;
        shards + fixed + log + control + ids + others
    }

    #[test]
    fn pools_fit_every_limit_on_tasks_that_allows_20_beside_the_shards() {
        for shards in [1, 2, 3, 8, 64, 192, 1024] {
            let fewest = shards + 20;
            for tasks in fewest..20 * fewest {
                assert!(threads(shards, tasks) <= tasks, "{shards} shards, {tasks} tasks");
            }
            assert_eq!(threads(shards, 17 * shards + 32), threads(shards, usize::MAX));
        }
    }

    #[test]
    fn pools_grow_only_as_far_as_memory_and_files_allow() {
        let ample = Resources {
            memory_bytes: usize::MAX,
            open_files: usize::MAX,
            tasks: usize::MAX,
        };
        let large = Pools::within(ample, 192);
        assert_eq!(large.database_threads, 192);
        assert!(large.has_link_sockets);

        let scarce = Resources {
            memory_bytes: 1 << 30,
            open_files: 1024,
            tasks: usize::MAX,
        };
        let confined = Pools::within(scarce, 192);
        assert_eq!(confined.database_threads, FEW_SHARDS);
        assert_eq!(confined.node_files, 0);
        assert_eq!(confined.log_files, 0);
        assert!(confined.code_hashers * (19 << 20) < scarce.memory_bytes / 4);
    }
}
