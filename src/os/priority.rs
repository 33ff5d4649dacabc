//! Keeps bulk work from delaying the relay's clients.

/// Asks the kernel to preempt the calling thread as soon as a shard's thread wakes up, without reducing the calling
/// thread's share of a busy core.
///
/// `nice` alone lets a thread finish its time slice, which delays a SEND by a millisecond or more. From Linux 6.12 on,
/// a thread that wakes up preempts one with a longer slice, so this function requests a long slice. On older kernels,
/// or if a seccomp filter forbids the system call, it has no effect.
#[expect(unsafe_code)]
pub(crate) fn yield_to_shards() {
    if drover_common::process::priority::may_set_priority() {
        /// The time slice that this thread asks for, which is several times the kernel's default.
        const SLICE_NS: u64 = 20_000_000;
        const BYTES: usize = size_of::<libc::sched_attr>();
        // SAFETY: all zeros are a valid `sched_attr`. The first call writes at most `BYTES` to it, and the second reads it.
        unsafe {
            let mut attributes: libc::sched_attr = std::mem::zeroed();
            if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, BYTES, 0) == 0
                && attributes.sched_policy == libc::SCHED_OTHER as u32
            {
                attributes.sched_runtime = SLICE_NS;
                libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{getpriority_process, setpriority_process};

    fn slice_ns() -> u64 {
        let text = std::fs::read_to_string("/proc/thread-self/sched").unwrap();
        let line = text.lines().find(|line| line.starts_with("se.slice")).unwrap();
        line.split_whitespace().last().unwrap().parse().unwrap()
    }

    #[test]
    fn the_niceness_stays() {
        let check = || {
            setpriority_process(None, 19).unwrap();
            yield_to_shards();
            assert_eq!(getpriority_process(None), Ok(19));
        };
        std::thread::spawn(check).join().unwrap();
    }

    #[test]
    #[ignore = "needs a slice for each thread"]
    fn the_slice_grows() {
        let check = || {
            let before = slice_ns();
            yield_to_shards();
            assert!(slice_ns() > before);
        };
        std::thread::spawn(check).join().unwrap();
    }
}
