//! Reads the CPU time and memory of a process from the files in /proc.

use crate::error::{Doing, Error};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The error number for "no such process".
const ESRCH: i32 = 3;

/// The time that threads have spent on a CPU, and waiting for one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CpuTime {
    /// Time spent running, in user and in system mode.
    pub(crate) ran_ns: u64,
    /// Time spent runnable but waiting for a core, which shows how much other work disturbed a measurement.
    pub(crate) waited_ns: u64,
}

impl std::ops::AddAssign for CpuTime {
    fn add_assign(&mut self, other: Self) {
        self.ran_ns += other.ran_ns;
        self.waited_ns += other.waited_ns;
    }
}

/// The process, or the single thread, whose CPU time is measured.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    proc_dir: PathBuf,
    /// Which threads are measured.
    threads: Threads,
}

#[derive(Clone, Debug)]
enum Threads {
    /// All threads of this process.
    All,
    /// The threads of this process, and those of the further processes that have these directories in /proc.
    With(Vec<PathBuf>),
    /// One thread, whose directory is [`Process::proc_dir`].
    This,
}

/// A reading of CPU time, to be subtracted from a later one.
#[derive(Debug, Default)]
pub(crate) struct CpuMark {
    threads: HashMap<PathBuf, CpuTime>,
}

impl Process {
    /// The process with this id, or an error if there is none.
    pub(crate) fn new(pid: u32) -> Result<Self, Error> {
        let process = Self {
            proc_dir: PathBuf::from(format!("/proc/{pid}")),
            threads: Threads::All,
        };
        process.mark()?;
        Ok(process)
    }

    /// This process and another, measured as one.
    pub(crate) fn with(self, pid: u32) -> Self {
        let others = self
            .proc_dirs()
            .skip(1)
            .cloned()
            .chain([format!("/proc/{pid}").into()]);
        Self {
            threads: Threads::With(others.collect()),
            ..self
        }
    }

    fn proc_dirs(&self) -> impl Iterator<Item = &PathBuf> {
        let others = match &self.threads {
            Threads::With(others) => &others[..],
            Threads::All | Threads::This => &[],
        };
        std::iter::once(&self.proc_dir).chain(others)
    }

    /// The calling thread, so that another thread can measure it.
    pub(crate) fn this_thread() -> Result<Self, Error> {
        let link = fs::read_link("/proc/thread-self").doing("find this thread")?;
        Ok(Self {
            proc_dir: Path::new("/proc").join(link),
            threads: Threads::This,
        })
    }

    /// The threads whose name starts with `prefix`, in the order they were started.
    pub(crate) fn threads_named(&self, prefix: &str) -> Result<Vec<Self>, Error> {
        let is_named =
            |dir: &PathBuf| fs::read_to_string(dir.join("comm")).is_ok_and(|name| name.starts_with(prefix));
        Ok(self
            .thread_dirs()?
            .into_iter()
            .filter(is_named)
            .map(|proc_dir| Self {
                proc_dir,
                threads: Threads::This,
            })
            .collect())
    }

    /// The directories in /proc of the measured threads.
    fn thread_dirs(&self) -> Result<Vec<PathBuf>, Error> {
        if matches!(self.threads, Threads::This) {
            return Ok(vec![self.proc_dir.clone()]);
        }

        let mut dirs = Vec::new();
        for dir in self.proc_dirs() {
            for task in fs::read_dir(dir.join("task")).doing("list the process's threads")? {
                dirs.push(task.doing("list the process's threads")?.path());
            }
        }
        Ok(dirs)
    }

    /// Reads every thread's CPU time from its `schedstat` file, which counts in ns. The value of a thread that is
    /// running at that moment is behind by up to a scheduler tick. A thread that ends between two readings is left out
    /// of their difference.
    pub(crate) fn mark(&self) -> Result<CpuMark, Error> {
        let mut threads = HashMap::new();
        for dir in self.thread_dirs()? {
            match fs::read_to_string(dir.join("schedstat")) {
                Ok(text) => {
                    threads.insert(dir, parse_schedstat(&text).ok_or_else(unreadable)?);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => (),
                // The thread may have exited while it was being read.
                Err(error) if error.raw_os_error() == Some(ESRCH) => (),
                Err(error) => return Err(error).doing("read schedstat"),
            }
        }
        Ok(CpuMark { threads })
    }

    /// The CPU time used since the mark.
    pub(crate) fn since(&self, mark: &CpuMark) -> Result<CpuTime, Error> {
        let mut used = CpuTime::default();
        for of_thread in self.each_since(mark)? {
            used += of_thread;
        }
        Ok(used)
    }

    /// The CPU time that each thread has used since the mark.
    pub(crate) fn each_since(&self, mark: &CpuMark) -> Result<Vec<CpuTime>, Error> {
        let used = self.mark()?.threads.into_iter().map(|(thread, now)| {
            let before = mark.threads.get(&thread).copied().unwrap_or_default();
            CpuTime {
                ran_ns: now.ran_ns.saturating_sub(before.ran_ns),
                waited_ns: now.waited_ns.saturating_sub(before.waited_ns),
            }
        });
        Ok(used.collect())
    }

    /// Anonymous resident memory in bytes: `Anonymous` in smaps_rollup.
    pub(crate) fn resident_bytes(&self) -> Result<u64, Error> {
        let of_one = |dir: &PathBuf| {
            let text = fs::read_to_string(dir.join("smaps_rollup")).doing("read smaps_rollup")?;
            parse_kib(&text, "Anonymous:").ok_or_else(unreadable)
        };
        self.proc_dirs().map(of_one).sum()
    }

    /// Voluntary and involuntary context switches of all threads.
    pub(crate) fn context_switches(&self) -> Result<u64, Error> {
        let mut switches = 0;
        for dir in self.thread_dirs()? {
            let text = fs::read_to_string(dir.join("status")).unwrap_or_default();
            switches += text
                .lines()
                .filter(|line| line.contains("ctxt_switches"))
                .filter_map(|line| line.rsplit('\t').next()?.trim().parse::<u64>().ok())
                .sum::<u64>();
        }
        Ok(switches)
    }
}

/// The CPU time of the calling thread.
pub(crate) fn this_thread() -> Result<CpuTime, Error> {
    let text = fs::read_to_string("/proc/thread-self/schedstat").doing("read schedstat")?;
    parse_schedstat(&text).ok_or_else(unreadable)
}

/// The load average of the last minute.
pub(crate) fn load_average() -> Option<f64> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    text.split(' ').next()?.parse().ok()
}

fn unreadable() -> Error {
    Error::Unexpected("a file in /proc that does not parse".into())
}

fn parse_schedstat(text: &str) -> Option<CpuTime> {
    let mut fields = text.split_ascii_whitespace().map(str::parse);
    Some(CpuTime {
        ran_ns: fields.next()?.ok()?,
        waited_ns: fields.next()?.ok()?,
    })
}

/// Finds the line that begins with `name` in the text of a /proc file such as `meminfo`, and converts its value from kB
/// to bytes.
pub(crate) fn parse_kib(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_what_the_kernel_writes() {
        let time = parse_schedstat("1248 77 2466165\n").expect("a schedstat");
        assert_eq!((time.ran_ns, time.waited_ns), (1248, 77));
        assert_eq!(parse_schedstat("x"), None);
        let rollup = "55d0-7ffe ---p 00000000 00:00 0  [rollup]\nRss: 9 kB\nAnonymous:          3404 kB\n";
        assert_eq!(parse_kib(rollup, "Anonymous:"), Some(3404 << 10));
    }

    #[test]
    fn work_is_charged() {
        let this = Process::new(std::process::id()).expect("this process");
        let thread = Process::this_thread().expect("this thread");
        let (mark, thread_mark) = (this.mark().expect("a mark"), thread.mark().expect("a mark"));
        let until = std::time::Instant::now() + std::time::Duration::from_millis(60);
        while std::time::Instant::now() < until {}
        assert!(this.since(&mark).expect("a reading").ran_ns > 5_000_000);
        assert!(thread.since(&thread_mark).expect("a reading").ran_ns > 5_000_000);
        assert!(this.resident_bytes().expect("memory") > 100_000);
        assert!(Process::new(u32::MAX).is_err());
    }
}
