//! How much memory and how many open files this process may use.

use rustix::process::{Resource, getrlimit};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

/// What the process is given. A resource that is unlimited or unknown is `usize::MAX`.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// The machine's memory, or the limit of the container or service if that is lower.
    pub memory_bytes: usize,
    /// The limit on open files.
    pub open_files: usize,
}

impl Resources {
    /// The resources of this process. The memory is read only once.
    pub fn of_process() -> Self {
        static MEMORY_BYTES: LazyLock<usize> = LazyLock::new(|| memory_bytes(Path::new("/")));

        let open_files = getrlimit(Resource::Nofile).current;
        Self {
            memory_bytes: *MEMORY_BYTES,
            open_files: open_files.map_or(usize::MAX, |limit| limit as usize),
        }
    }
}

/// The lowest of the machine's memory and the limits of the process's control groups, by the kernel's files in `root`.
fn memory_bytes(root: &Path) -> usize {
    let read = |file: &Path| fs::read_to_string(root.join(file)).unwrap_or_default();

    let machine_kib = read(Path::new("proc/meminfo")).lines().find_map(|line| {
        let amount = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        amount.trim().parse::<usize>().ok()
    });
    let mut lowest = machine_kib.map_or(usize::MAX, |kib| kib.saturating_mul(1024));

    for line in read(Path::new("proc/self/cgroup")).lines() {
        // Control groups of version 2 have one tree. Those of version 1 have a tree for each resource.
        let (tree, group, file) = if let Some(group) = line.strip_prefix("0::/") {
            ("sys/fs/cgroup", group, "memory.max")
        } else if let Some((_, group)) = line.split_once(":memory:/") {
            ("sys/fs/cgroup/memory", group, "memory.limit_in_bytes")
        } else {
            continue;
        };

        // The limits of the enclosing groups apply too. A container sees its own group at the tree's root.
        for group in Path::new(group).ancestors() {
            let limit = read(&Path::new(tree).join(group).join(file));
            lowest = lowest.min(limit.trim().parse().unwrap_or(usize::MAX));
        }
    }
    lowest
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_on_memory_applies() {
        let root = tempfile::tempdir().unwrap();
        let after_writing = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            memory_bytes(root.path())
        };

        let groups = "4:memory:/docker/1\n0::/pods/relay\n";
        assert_eq!(after_writing("proc/self/cgroup", groups), usize::MAX);
        assert_eq!(after_writing("proc/meminfo", "MemTotal:   8 kB\n"), 8192);
        assert_eq!(
            after_writing("sys/fs/cgroup/pods/relay/memory.max", "max\n"),
            8192
        );
        assert_eq!(after_writing("sys/fs/cgroup/pods/memory.max", "5000\n"), 5000);
        assert_eq!(
            after_writing("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"),
            4000
        );
    }
}
