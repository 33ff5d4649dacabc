//! How much memory and CPU time, how many open files and how many tasks this process may use.

use rustix::process::{Resource, getrlimit, getuid};
use std::fs;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// What the process is given. A resource that is unlimited or unknown is `usize::MAX`.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// The machine's memory, or the limit of the container or service if that is lower.
    pub memory_bytes: usize,
    /// The limit on open files.
    pub open_files: usize,
    /// The most threads that the process can have. It is what other processes leave of the limits on tasks that it
    /// shares with them, which are those of its user and of its container or service.
    pub tasks: usize,
}

impl Resources {
    /// The resources of this process. The memory and the tasks are read only once, so that all pools agree.
    pub fn of_process() -> Self {
        static MEMORY_BYTES: LazyLock<usize> = LazyLock::new(|| memory_bytes(Path::new("/")));
        static TASKS: LazyLock<usize> = LazyLock::new(|| {
            tasks(
                Path::new("/"),
                getuid().as_raw() as usize,
                limit_on(Resource::Nproc),
            )
        });

        Self {
            memory_bytes: *MEMORY_BYTES,
            open_files: limit_on(Resource::Nofile),
            tasks: *TASKS,
        }
    }
}

/// The bits of the latest reading of the CPU quota, which is an `f64`. It is 0 if there is no quota.
static CPU_QUOTA: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(read_cpu_quota_bits()));

/// The cores' worth of CPU time to which the process's container or service is limited. `None` without such a limit.
/// Only the first call reads the kernel's files. Later ones return the latest reading of [`refresh_cpu_quota`].
pub fn cpu_quota() -> Option<f64> {
    let cores = f64::from_bits(CPU_QUOTA.load(Relaxed));
    (cores > 0.0).then_some(cores)
}

/// Reads the CPU quota again, since a running container can be resized.
pub fn refresh_cpu_quota() {
    // At the limit on open files nothing can be read, which must not look as if the quota had been lifted.
    if fs::File::open("/proc/self/cgroup").is_ok() {
        CPU_QUOTA.store(read_cpu_quota_bits(), Relaxed);
    }
}

fn read_cpu_quota_bits() -> u64 {
    lowest_cpu_quota(Path::new("/")).unwrap_or(0.0).to_bits()
}

/// [`cpu_quota`], by the kernel's files in `root`.
fn lowest_cpu_quota(root: &Path) -> Option<f64> {
    let quota_of = |group: &PathBuf| {
        // Version 2 has both numbers in the first file, and version 1 has the other two. No limit is `max` or -1.
        let files = ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"];
        let text = files.map(|file| read(&group.join(file))).concat();
        let mut numbers = text.split_whitespace();
        let quota_us: u64 = numbers.next()?.parse().ok()?;
        let period_us: NonZeroU64 = numbers.next()?.parse().ok()?;
        (quota_us > 0).then(|| quota_us as f64 / period_us.get() as f64)
    };

    // Version 1 usually has one tree for two controllers.
    let groups = [control_groups(root, "cpu"), control_groups(root, "cpu,cpuacct")].concat();
    groups.iter().filter_map(quota_of).reduce(f64::min)
}

fn limit_on(resource: Resource) -> usize {
    let limit = getrlimit(resource).current;
    limit.map_or(usize::MAX, |limit| limit as usize)
}

/// The lowest of the machine's memory and the limits of the process's control groups, by the kernel's files in `root`.
fn memory_bytes(root: &Path) -> usize {
    let machine_kib = field(&read(&root.join("proc/meminfo")), "MemTotal:");
    let mut lowest = machine_kib.map_or(usize::MAX, |kib| kib.saturating_mul(1024));

    for group in control_groups(root, "memory") {
        // Above `memory.high` the kernel does not kill the process, but slows it down until it is useless. The last file
        // is that of version 1.
        for file in ["memory.max", "memory.high", "memory.limit_in_bytes"] {
            lowest = lowest.min(number_in(&group.join(file)).unwrap_or(usize::MAX));
        }
    }
    lowest
}

/// [`Resources::tasks`], by the kernel's files in `root`, for a process of the user `uid` who may have `user_limit` tasks.
fn tasks(root: &Path, uid: usize, user_limit: usize) -> usize {
    let own = field(&read(&root.join("proc/self/status")), "Threads:").unwrap_or(1);
    let left_of = |limit: usize, used: usize| limit.saturating_sub(used.saturating_sub(own));

    let mut lowest = usize::MAX;
    if user_limit != usize::MAX {
        lowest = left_of(user_limit, tasks_of_user(root, uid));
    }
    for group in control_groups(root, "pids") {
        if let Some(limit) = number_in(&group.join("pids.max")) {
            let used = number_in(&group.join("pids.current")).unwrap_or(0);
            lowest = lowest.min(left_of(limit, used));
        }
    }
    lowest
}

/// The threads of all visible processes whose real user is `uid`.
fn tasks_of_user(root: &Path, uid: usize) -> usize {
    let mut tasks = 0;
    for entry in fs::read_dir(root.join("proc")).into_iter().flatten().flatten() {
        if !entry
            .file_name()
            .as_encoded_bytes()
            .iter()
            .all(u8::is_ascii_digit)
        {
            continue;
        }
        let status = read(&entry.path().join("status"));
        if field(&status, "Uid:") == Some(uid) {
            tasks += field(&status, "Threads:").unwrap_or(1);
        }
    }
    tasks
}

/// The folders of the control groups whose limits for this `controller` apply to the process.
fn control_groups(root: &Path, controller: &str) -> Vec<PathBuf> {
    let trees = root.join("sys/fs/cgroup");
    let mut folders = Vec::new();
    for line in read(&root.join("proc/self/cgroup")).lines() {
        // Control groups of version 2 have one tree. Those of version 1 have a tree for each controller.
        let (tree, group) = if let Some(group) = line.strip_prefix("0::/") {
            (trees.clone(), group)
        } else if let Some((_, group)) = line.split_once(&format!(":{controller}:/")) {
            (trees.join(controller), group)
        } else {
            continue;
        };

        // The limits of the enclosing groups apply too. A container sees its own group at the tree's root.
        folders.extend(Path::new(group).ancestors().map(|group| tree.join(group)));
    }
    folders
}

/// The text of a file of the kernel, which is empty if the file cannot be read. A process's name need not be UTF-8.
fn read(file: &Path) -> String {
    String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned()
}

/// The number that a file holds. `None` if it is missing, or holds a word such as `max`.
fn number_in(file: &Path) -> Option<usize> {
    read(file).trim().parse().ok()
}

/// The first number on the line that begins with `name`.
fn field(text: &str, name: &str) -> Option<usize> {
    let values = text.lines().find_map(|line| line.strip_prefix(name))?;
    values.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let file = root.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    #[test]
    fn the_tasks_are_what_others_leave_of_the_lowest_limit() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let own = "Uid:\t7\t7\t7\t7\nThreads:\t2\n";
        write(root, "proc/self/status", own);
        write(root, "proc/10/status", own);
        write(root, "proc/11/status", "Uid:\t7\t0\t0\t0\nThreads:\t100\n");
        write(root, "proc/12/status", "Uid:\t8\t7\t7\t7\nThreads:\t50\n");
        write(root, "proc/self/cgroup", "3:pids:/docker/1\n0::/pods/relay\n");
        write(root, "sys/fs/cgroup/pods/relay/pids.max", "max\n");
        assert_eq!(tasks(root, 7, usize::MAX), usize::MAX);
        assert_eq!(tasks(root, 7, 1000), 900);

        write(root, "sys/fs/cgroup/pods/pids.max", "500\n");
        write(root, "sys/fs/cgroup/pods/pids.current", "32\n");
        assert_eq!(tasks(root, 7, 1000), 470);

        write(root, "sys/fs/cgroup/pids/pids.max", "400\n");
        assert_eq!(tasks(root, 7, 1000), 400);
    }

    #[test]
    fn the_lowest_cpu_quota_applies() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        write(
            root,
            "proc/self/cgroup",
            "2:cpu,cpuacct:/docker/1\n0::/pods/relay\n",
        );

        for (file, text, cores) in [
            ("pods/relay/cpu.max", "max 100000\n", None),
            ("cpu,cpuacct/cpu.cfs_quota_us", "-1\n", None),
            ("cpu,cpuacct/cpu.cfs_period_us", "100000\n", None),
            ("pods/cpu.max", "250000 100000\n", Some(2.5)),
            ("cpu,cpuacct/cpu.cfs_quota_us", "50000\n", Some(0.5)),
        ] {
            write(&root.join("sys/fs/cgroup"), file, text);
            assert_eq!(lowest_cpu_quota(root), cores, "{file}");
        }
    }

    #[test]
    fn the_lowest_limit_on_memory_applies() {
        let root = tempfile::tempdir().unwrap();
        let after_writing = |file: &str, text: &str| {
            write(root.path(), file, text);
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
            after_writing("sys/fs/cgroup/pods/relay/memory.high", "4500\n"),
            4500
        );
        assert_eq!(
            after_writing("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"),
            4000
        );
    }
}
