//! Where tests keep files that need not survive a power cut.

use std::path::PathBuf;

/// The room that the stores of several tests need together. A store begins to refuse writes below 1 GiB.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// The folder for temporary files in which syncs are quickest. That is `/dev/shm` if it has room, which in a container
/// it usually has not.
pub fn quickest() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    let free_bytes = rustix::fs::statvfs(&memory).map_or(0, |space| space.f_bavail * space.f_frsize);
    let is_writable = rustix::fs::access(&memory, rustix::fs::Access::WRITE_OK).is_ok();

    if is_writable && free_bytes >= FREE_BYTES_MIN {
        memory
    } else {
        std::env::temp_dir()
    }
}
