//! Finds out whether a seccomp filter kills the process for a system call that it can do without.
//!
//! systemd's `SystemCallFilter=` kills the process unless `SystemCallErrorNumber=` is set. A process can neither read
//! its filter nor catch the fatal signal, so a child process tries the call first.

/// Tests whether a seccomp filter would kill the process for changing a thread's priority. If so, background work will
/// run at normal priority. Call this early in the program, while a fork is still cheap.
pub(crate) fn probe() {
    if !survives(&[
        libc::SYS_getpriority,
        libc::SYS_setpriority,
        libc::SYS_sched_getattr,
        libc::SYS_sched_setattr,
    ]) {
        drover_common::process::priority::forbid_priorities();
    }
}

/// Logs a warning if [`probe`] found that thread priorities must not be changed.
pub(crate) fn report() {
    if !drover_common::process::priority::may_set_priority() {
        tracing::warn!(
            "a system call filter forbids setpriority or sched_setattr, so background work runs at normal priority and may \
             delay clients: under systemd, allow both in the SystemCallFilter of the unit"
        );
    }
}

/// Whether the process may call `fchown` without being killed. The call may still fail with an error.
pub(crate) fn may_change_owner() -> bool {
    survives(&[libc::SYS_fchown])
}

/// Whether the process may change its [file user](crate::base::file_user) without being killed.
pub(crate) fn may_change_file_user() -> bool {
    survives(&[
        libc::SYS_setfsuid,
        libc::SYS_setfsgid,
        libc::SYS_capget,
        libc::SYS_capset,
    ])
}

/// Whether a process survives the system calls `calls`, which a forked child tries out. Returns `false` if the test
/// cannot be made. The child passes -1 as the first argument, so `calls` may hold only calls that then fail without any
/// effect.
#[expect(unsafe_code)]
fn survives(calls: &[libc::c_long]) -> bool {
    const ZERO: libc::c_long = 0;
    // SAFETY: the child makes only system calls, so it needs no lock that another thread held, and it never returns. The
    // only pointer is to `status`, which outlives the call.
    unsafe {
        if libc::prctl(libc::PR_GET_SECCOMP, ZERO, ZERO, ZERO, ZERO) <= 0 {
            return true;
        }

        let child = libc::fork();
        if child == 0 {
            // If the filter kills the child, that must leave no core dump.
            libc::prctl(libc::PR_SET_DUMPABLE, ZERO, ZERO, ZERO, ZERO);
            for call in calls {
                libc::syscall(*call, ZERO - 1, ZERO, ZERO, ZERO);
            }
            libc::_exit(0);
        }

        let mut status = 0;
        child > 0 && libc::waitpid(child, &raw mut status, 0) == child && libc::WIFEXITED(status)
    }
}
