//! Replacements for the C library's functions that start a thread and that let one sleep. The standard library panics
//! if a sleep fails, so a test can use that to end a thread in the middle of its work.
#![expect(unreachable_pub, reason = "reached by name, not by path")]

use crate::control::{Call, fail, fault};
use libc::{c_int, c_void, clockid_t, pthread_attr_t, pthread_t, timespec};

type Start = extern "C" fn(*mut c_void) -> *mut c_void;
type Create = unsafe extern "C" fn(*mut pthread_t, *const pthread_attr_t, Start, *mut c_void) -> c_int;

/// A slash and the calling thread's name, which stand in for the path of a file.
fn thread_as_path() -> Vec<u8> {
    let mut name = [0_u8; 16];
    // SAFETY: the kernel writes at most 16 bytes.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    let name = name.into_iter().take_while(|byte| *byte != 0);
    std::iter::once(b'/').chain(name).collect()
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pthread_create(
    thread: *mut pthread_t,
    attributes: *const pthread_attr_t,
    start: Start,
    argument: *mut c_void,
) -> c_int {
    if let Some(fault) = fault(Call::Thread, "pthread_create", thread_as_path) {
        return fault.errno;
    }
    // SAFETY: the next library that defines this name is the C library, whose function has this type and contract.
    unsafe {
        let original = libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr());
        std::mem::transmute::<*mut c_void, Create>(original)(thread, attributes, start, argument)
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    time: *const timespec,
    left: *mut timespec,
) -> c_int {
    if let Some(fault) = fault(Call::Sleep, "clock_nanosleep", thread_as_path) {
        return fault.errno;
    }
    // SAFETY: the arguments go to the kernel unchanged, and `errno` is thread-local.
    unsafe {
        match libc::syscall(libc::SYS_clock_nanosleep, clock, flags, time, left) {
            0 => 0,
            _ => *libc::__errno_location(),
        }
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
    // SAFETY: both functions have the same contract for these pointers.
    match unsafe { clock_nanosleep(libc::CLOCK_REALTIME, 0, time, left) } {
        0 => 0,
        errno => fail(errno) as c_int,
    }
}
