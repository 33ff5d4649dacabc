//! Blocks io_uring, as the default seccomp profiles of containers do. With `FAULTS_FORBID=io_uring` in the environment,
//! `io_uring_setup` fails with `EPERM` from the start of the program. A real seccomp filter is used, so direct system
//! calls are refused too. With `FAULTS_FORBID=steering`, setting `SO_ATTACH_REUSEPORT_CBPF` fails in the same way.

use libc::{c_ulong, sock_filter, sock_fprog};
use std::ptr;

#[used]
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = at_load;

/// The offset of the system call number in `seccomp_data`.
const NUMBER: u32 = 0;
/// That of the lower half of the third argument.
const THIRD_ARGUMENT: u32 = if cfg!(target_endian = "little") { 32 } else { 36 };

extern "C" fn at_load() {
    // Two words of `seccomp_data`, and the values that both have in a forbidden call.
    let [first, second] = match std::env::var("FAULTS_FORBID").as_deref() {
        Ok("io_uring") => [(NUMBER, libc::SYS_io_uring_setup as u32); 2],
        Ok("steering") => [
            (NUMBER, libc::SYS_setsockopt as u32),
            (THIRD_ARGUMENT, libc::SO_ATTACH_REUSEPORT_CBPF as u32),
        ],
        _ => return,
    };
    let step = |code, jt, jf, k| sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, first.0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 3, first.1),
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, second.0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, second.1),
        step(
            libc::BPF_RET | libc::BPF_K,
            0,
            0,
            libc::SECCOMP_RET_ERRNO | libc::EPERM as u32,
        ),
        step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let none: c_ulong = 0;
    // SAFETY: the filter lives through the call, which copies it.
    let installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1 as c_ulong, none, none, none) == 0
            && libc::prctl(
                libc::PR_SET_SECCOMP,
                c_ulong::from(libc::SECCOMP_MODE_FILTER),
                ptr::from_ref(&program),
                none,
                none,
            ) == 0
    };
    assert!(installed, "no filter can be installed here");
}
