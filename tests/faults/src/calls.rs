//! Replacements for the C library's file functions. Each consults [`fault`] and then makes the system call directly; the
//! originals are such thin wrappers that they need not be looked up.
//!
//! SAFETY: every function passes its arguments to the kernel unchanged, under the contract of the C function of the same
//! name. Pointers are dereferenced only where a comment says so.
#![expect(unreachable_pub, reason = "reached by name, not by path")]

use crate::control::{Call, Fault, bytes_of, fail, fault, path_of};
use libc::{c_char, c_int, c_long, c_uint, c_void, iovec, mode_t, off64_t, size_t, ssize_t};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

/// Injects the fault planned for a sync, if any, and returns the failed call's result.
fn sync(name: &str, fd: c_int) -> Option<c_int> {
    // For a file that is no directory, this gives the empty path, which matches no fault.
    let directory = || {
        Some(path_of(fd))
            .filter(|path| Path::new(OsStr::from_bytes(path)).is_dir())
            .unwrap_or_default()
    };
    let fault = fault(Call::Sync, name, || path_of(fd)).or_else(|| fault(Call::DirSync, name, directory))?;
    Some(fail(fault.errno) as c_int)
}

/// Injects a fault into a call that changes a file's size, and returns the failed call's result. Returns `None` if no
/// fault is planned, and the real call is to be made.
fn grow(name: &str, fd: c_int) -> Option<c_int> {
    let fault = fault(Call::Grow, name, || path_of(fd))?;
    Some(fail(fault.errno) as c_int)
}

/// Injects the fault planned for a write, if any. `half` writes the first half of the buffer; its result is ignored.
fn write_fault(name: &str, fd: c_int, half: impl FnOnce()) -> Option<ssize_t> {
    let Fault { errno, half: torn } = fault(Call::Write, name, || path_of(fd))?;
    if torn {
        half();
    }
    Some(fail(errno) as ssize_t)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(fd: c_int) -> c_int {
    sync("fsync", fd).unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_fsync, fd) } as c_int)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync("fdatasync", fd).unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_fdatasync, fd) } as c_int)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn sync_file_range(fd: c_int, at: off64_t, bytes: off64_t, flags: c_uint) -> c_int {
    sync("sync_file_range", fd)
        .unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_sync_file_range, fd, at, bytes, flags) } as c_int)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, from: *const c_void, bytes: size_t) -> ssize_t {
    let half = || unsafe {
        libc::syscall(libc::SYS_write, fd, from, bytes / 2);
    };
    write_fault("write", fd, half)
        .unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_write, fd, from, bytes) } as ssize_t)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(fd: c_int, from: *const c_void, bytes: size_t, at: off64_t) -> ssize_t {
    let half = || unsafe {
        libc::syscall(libc::SYS_pwrite64, fd, from, bytes / 2, at);
    };
    write_fault("pwrite", fd, half)
        .unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_pwrite64, fd, from, bytes, at) } as ssize_t)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite(fd: c_int, from: *const c_void, bytes: size_t, at: off64_t) -> ssize_t {
    unsafe { pwrite64(fd, from, bytes, at) }
}

/// How many buffers a torn vectored write writes before it fails: half of their number, rounded down.
fn half_of(pieces: c_int) -> c_int {
    pieces / 2
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn writev(fd: c_int, pieces: *const iovec, count: c_int) -> ssize_t {
    let half = || unsafe {
        libc::syscall(libc::SYS_writev, fd, pieces, half_of(count));
    };
    write_fault("writev", fd, half)
        .unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_writev, fd, pieces, count) } as ssize_t)
}

/// Makes the system call `pwritev2`. The kernel takes the offset as two words; on 64-bit targets the first holds all of it.
unsafe fn system_pwritev2(
    fd: c_int,
    pieces: *const iovec,
    count: c_int,
    at: off64_t,
    flags: c_int,
) -> ssize_t {
    let high: c_long = if size_of::<c_long>() < 8 {
        (at >> 32) as c_long
    } else {
        0
    };
    (unsafe { libc::syscall(libc::SYS_pwritev2, fd, pieces, count, at as c_long, high, flags) }) as ssize_t
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwritev64v2(
    fd: c_int,
    pieces: *const iovec,
    count: c_int,
    at: off64_t,
    flags: c_int,
) -> ssize_t {
    let half = || unsafe {
        system_pwritev2(fd, pieces, half_of(count), at, flags);
    };

    // With these flags the call both writes and syncs. If a sync fault is configured, the data is still written,
    // without the flags, and the call then fails.
    if flags & (libc::RWF_DSYNC | libc::RWF_SYNC) != 0 && sync("pwritev2", fd).is_some() {
        // The write may overwrite the `errno` that `sync` has set for the fault.
        let errno = io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
        unsafe { system_pwritev2(fd, pieces, count, at, 0) };
        return fail(errno) as ssize_t;
    }

    write_fault("pwritev2", fd, half)
        .unwrap_or_else(|| unsafe { system_pwritev2(fd, pieces, count, at, flags) })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwritev2(
    fd: c_int,
    pieces: *const iovec,
    count: c_int,
    at: off64_t,
    flags: c_int,
) -> ssize_t {
    unsafe { pwritev64v2(fd, pieces, count, at, flags) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwritev64(fd: c_int, pieces: *const iovec, count: c_int, at: off64_t) -> ssize_t {
    unsafe { pwritev64v2(fd, pieces, count, at, 0) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwritev(fd: c_int, pieces: *const iovec, count: c_int, at: off64_t) -> ssize_t {
    unsafe { pwritev64v2(fd, pieces, count, at, 0) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate64(fd: c_int, bytes: off64_t) -> c_int {
    grow("ftruncate", fd).unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_ftruncate, fd, bytes) } as c_int)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate(fd: c_int, bytes: off64_t) -> c_int {
    unsafe { ftruncate64(fd, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fallocate64(fd: c_int, mode: c_int, at: off64_t, bytes: off64_t) -> c_int {
    grow("fallocate", fd)
        .unwrap_or_else(|| unsafe { libc::syscall(libc::SYS_fallocate, fd, mode, at, bytes) } as c_int)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn fallocate(fd: c_int, mode: c_int, at: off64_t, bytes: off64_t) -> c_int {
    unsafe { fallocate64(fd, mode, at, bytes) }
}

/// Calls `fallocate64`, but reports a failure by returning the error number instead of -1, as POSIX requires.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn posix_fallocate64(fd: c_int, at: off64_t, bytes: off64_t) -> c_int {
    match unsafe { fallocate64(fd, 0, at, bytes) } {
        0 => 0,
        _ => unsafe { *libc::__errno_location() },
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn posix_fallocate(fd: c_int, at: off64_t, bytes: off64_t) -> c_int {
    unsafe { posix_fallocate64(fd, at, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn flock(fd: c_int, operation: c_int) -> c_int {
    match fault(Call::Lock, "flock", || path_of(fd)) {
        Some(fault) => fail(fault.errno) as c_int,
        None => (unsafe { libc::syscall(libc::SYS_flock, fd, operation) }) as c_int,
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn statvfs64(path: *const c_char, result: *mut libc::statvfs64) -> c_int {
    let planned = || fault(Call::Space, "statvfs", || unsafe { bytes_of(path) });
    let Some(Fault { errno, .. }) = planned() else {
        // This is no system call. On a 64-bit system, the C library has the same function under a second name.
        return unsafe { libc::statvfs(path, result.cast()) };
    };

    while planned().is_some() {
        std::thread::sleep(Duration::from_millis(50));
    }
    fail(errno) as c_int
}

// The `open` functions get a mode argument only with some flags. Otherwise the kernel ignores whatever is in its place.

#[unsafe(no_mangle)]
pub unsafe extern "C" fn openat64(folder: c_int, path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    match fault(Call::Open, "open", || unsafe { bytes_of(path) }) {
        Some(fault) => fail(fault.errno) as c_int,
        None => (unsafe { libc::syscall(libc::SYS_openat, folder, path, flags, mode) }) as c_int,
    }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn openat(folder: c_int, path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    unsafe { openat64(folder, path, flags, mode) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn open64(path: *const c_char, flags: c_int, mode: mode_t) -> c_int {
    unsafe { openat64(libc::AT_FDCWD, path, flags, mode) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn open(path: *const c_char, flags: c_int, mut rest: ...) -> c_int {
    // The caller passes a mode only if the call may create a file.
    let may_create = flags & libc::O_CREAT != 0 || flags & libc::O_TMPFILE == libc::O_TMPFILE;
    let mode = if may_create { unsafe { rest.next_arg() } } else { 0 };
    unsafe { openat64(libc::AT_FDCWD, path, flags, mode) }
}
