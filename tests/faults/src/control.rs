//! Reads the control file and records failures. Uses raw system calls, since the C library's are replaced.

use libc::{c_char, c_int, c_long};
use std::ffi::{CStr, CString};
use std::os::unix::ffi::OsStringExt;
use std::sync::{Mutex, OnceLock, PoisonError};

/// A family of related system calls that the control file can make fail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Sync,
    Write,
    Grow,
    Open,
    DirSync,
    Lock,
    Space,
    Thread,
    Sleep,
}

impl Call {
    /// The word that selects this family of system calls in the control file.
    fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Write => "write",
            Self::Grow => "grow",
            Self::Open => "open",
            Self::DirSync => "dirsync",
            Self::Lock => "lock",
            Self::Space => "space",
            Self::Thread => "thread",
            Self::Sleep => "sleep",
        }
    }
}

/// The failure to inject into a call.
pub(crate) struct Fault {
    pub(crate) errno: c_int,
    /// Whether half of the data is written before the failure.
    pub(crate) half: bool,
}

/// The paths of the control file, and of the file that records each injected failure.
struct Paths {
    control: CString,
    hits: CString,
}

/// The control file's text when last read, and the number of matching calls since it changed.
struct CallCounts {
    text: Vec<u8>,
    seen: u64,
    failed: u64,
}

static CALL_COUNTS: Mutex<CallCounts> = Mutex::new(CallCounts {
    text: Vec::new(),
    seen: 0,
    failed: 0,
});

fn paths() -> Option<&'static Paths> {
    static PATHS: OnceLock<Option<Paths>> = OnceLock::new();
    let paths = PATHS.get_or_init(|| {
        let control = std::env::var_os("FAULTS_CONTROL")?.into_vec();
        let hits = [&control[..], b".hits"].concat();
        Some(Paths {
            control: CString::new(control).ok()?,
            hits: CString::new(hits).ok()?,
        })
    });
    paths.as_ref()
}

fn open(path: &CStr, flags: c_int) -> Option<c_int> {
    // SAFETY: the path ends with a zero byte and outlives the call.
    let fd = unsafe {
        libc::syscall(
            libc::SYS_openat,
            libc::AT_FDCWD,
            path.as_ptr(),
            flags | libc::O_CLOEXEC,
            0o600,
        )
    };
    (fd >= 0).then_some(fd as c_int)
}

fn close(fd: c_int) {
    // SAFETY: the descriptor was opened here and is used no more.
    unsafe { libc::syscall(libc::SYS_close, fd) };
}

/// The control file's text, if there is one.
fn read_control(paths: &Paths) -> Option<Vec<u8>> {
    let fd = open(&paths.control, libc::O_RDONLY)?;
    let mut text = vec![0; 512];
    // SAFETY: the length passed is within the buffer.
    let read = unsafe { libc::syscall(libc::SYS_read, fd, text.as_mut_ptr(), text.len()) };
    close(fd);
    text.truncate(usize::try_from(read).ok()?);
    Some(text)
}

/// The path of an open file, as the kernel reports it.
pub(crate) fn path_of(fd: c_int) -> Vec<u8> {
    let Ok(link) = CString::new(format!("/proc/self/fd/{fd}")) else {
        return Vec::new();
    };
    let mut path = vec![0; libc::PATH_MAX as usize];
    // SAFETY: the length passed is within the buffer, and the link's name ends with a zero byte.
    let length = unsafe {
        libc::syscall(
            libc::SYS_readlinkat,
            libc::AT_FDCWD,
            link.as_ptr(),
            path.as_mut_ptr(),
            path.len(),
        )
    };
    path.truncate(usize::try_from(length).unwrap_or(0));
    path
}

/// The bytes of a C string.
///
/// # Safety
/// `path` is null or ends with a zero byte.
pub(crate) unsafe fn bytes_of(path: *const c_char) -> Vec<u8> {
    if path.is_null() {
        return Vec::new();
    }
    // SAFETY: guaranteed by the caller.
    unsafe { CStr::from_ptr(path) }.to_bytes().to_vec()
}

fn errno_named(name: &str) -> Option<c_int> {
    Some(match name {
        "EIO" => libc::EIO,
        "ENOSPC" => libc::ENOSPC,
        "EDQUOT" => libc::EDQUOT,
        "EMFILE" => libc::EMFILE,
        "EINTR" => libc::EINTR,
        "EINVAL" => libc::EINVAL,
        "EAGAIN" => libc::EAGAIN,
        "ENOLCK" => libc::ENOLCK,
        _ => return None,
    })
}

fn contains(all: &[u8], part: &[u8]) -> bool {
    part.is_empty() || all.windows(part.len()).any(|window| window == part)
}

/// Decides whether this call fails, and how. `path` is evaluated only while a fault is configured.
pub(crate) fn fault(call: Call, name: &str, path: impl FnOnce() -> Vec<u8>) -> Option<Fault> {
    let paths = paths()?;
    let text = read_control(paths)?;
    let line = std::str::from_utf8(&text).ok()?;

    // The line has the form `CALLS ERRNO [skip N] [times N] [half] [in PART]`. With `half`, a write stores the first
    // half of its data and then fails. With `in`, only files whose path contains `PART` are affected.
    let mut words = line.split_whitespace();
    let calls = words.next()?;
    if !calls.split(',').any(|named| named == call.name()) {
        return None;
    }
    let errno = errno_named(words.next()?)?;

    let mut skip = 0;
    let mut times = u64::MAX;
    let mut half = false;
    let mut part = None;
    while let Some(word) = words.next() {
        match word {
            "skip" => skip = words.next()?.parse().ok()?,
            "times" => times = words.next()?.parse().ok()?,
            "half" => half = true,
            "in" => part = words.next(),
            _ => return None,
        }
    }

    // Sockets and pipes have no absolute path, and never fail.
    let path = path();
    if !path.starts_with(b"/") || !contains(&path, part.unwrap_or_default().as_bytes()) {
        return None;
    }

    {
        let mut counts = CALL_COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
        if counts.text != text {
            *counts = CallCounts {
                text: text.clone(),
                seen: 0,
                failed: 0,
            };
        }
        counts.seen += 1;
        if counts.seen <= skip || counts.failed >= times {
            return None;
        }
        counts.failed += 1;
    }

    report(paths, name, &path);
    Some(Fault { errno, half })
}

/// Appends the failed call to the `.hits` file, so that a test can wait for it.
fn report(paths: &Paths, name: &str, path: &[u8]) {
    let line = [name.as_bytes(), b" ", path, b"\n"].concat();
    if let Some(fd) = open(&paths.hits, libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND) {
        // SAFETY: the length passed is that of the buffer.
        unsafe { libc::syscall(libc::SYS_write, fd, line.as_ptr(), line.len()) };
        close(fd);
    }
}

/// Sets `errno` and returns the result of a failed call.
pub(crate) fn fail(errno: c_int) -> c_long {
    // SAFETY: `errno` is thread-local, and its address is always valid.
    unsafe { *libc::__errno_location() = errno };
    -1
}
