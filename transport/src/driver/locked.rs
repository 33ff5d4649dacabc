//! Locked memory for io_uring. It counts against `RLIMIT_MEMLOCK`, and a closed ring keeps counting until the
//! kernel has freed it. Such rings are left by the startup test for io_uring support, and by a previous process.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// How long to retry while the kernel frees the memory of a closed ring. It usually does so within milliseconds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Runs `attempt`, which creates a ring, and retries on `ENOMEM` for up to [`RETRY_TIMEOUT`].
pub(crate) fn retry_on_enomem<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let end = Instant::now() + RETRY_TIMEOUT;
    loop {
        match attempt() {
            Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => {
                if Instant::now() >= end {
                    let what = format!("{error} (a ring for each shard counts against RLIMIT_MEMLOCK)");
                    return Err(io::Error::new(error.kind(), what));
                }
                thread::sleep(RETRY_INTERVAL);
            }
            made => return made,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enomem_is_retried() {
        let mut tries = 0;
        let made = retry_on_enomem(|| {
            tries += 1;
            match tries {
                3 => Ok(7),
                _ => Err(io::Error::from_raw_os_error(libc::ENOMEM)),
            }
        });
        assert_eq!((made.unwrap(), tries), (7, 3));
        let mut tries = 0;
        let made: io::Result<()> = retry_on_enomem(|| {
            tries += 1;
            Err(io::Error::from_raw_os_error(libc::EPERM))
        });
        assert_eq!((made.unwrap_err().raw_os_error(), tries), (Some(libc::EPERM), 1));
    }
}
