//! The folder for a command's temporary files: an archive on its way to a bucket, the control records of a live store, and
//! the long lists of a manifest.
//!
//! `/tmp` is often in memory, and in a container it may be read-only. So unless `TMPDIR` names a folder, one is chosen.

use super::disk_space::ReserveKeepingWriter;
use crate::config::Config;
use crate::failure::{Failure, Kind};
use drover_common::folder::Space;
use std::io;
use std::path::{Path, PathBuf};

/// The file system types that keep their files in memory: `TMPFS_MAGIC` and `RAMFS_MAGIC`.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// The room for temporary files in `folder`. On the store's disk, its reserve is no room. `None` if no file can be
/// created.
fn room_bytes(folder: &Path, config: &Config) -> Option<u64> {
    let probe = tempfile::tempfile_in(folder).ok()?;
    let free_bytes = Space::of(folder).map_or(0, |space| space.free_bytes);
    let room_bytes = free_bytes.saturating_sub(ReserveKeepingWriter::new(&probe, Some(config)).kept_bytes());

    let is_in_memory = rustix::fs::fstatfs(&probe).is_ok_and(|it| IN_MEMORY.contains(&(it.f_type as u32)));
    if is_in_memory {
        // Such files count against a container's limit on memory, which the relay shares. It is killed if that is reached.
        return Some(room_bytes.min(config.memory_bytes() as u64 / 4));
    }
    Some(room_bytes)
}

/// Chooses the folder for all temporary files of this process, unless `TMPDIR` has. An archive's size is not known
/// beforehand, so the folder with the most room is taken.
pub(super) fn choose(config: &Config) {
    if std::env::var_os("TMPDIR").is_some_and(|folder| !folder.is_empty()) {
        return;
    }

    let data_dir = config.data_dir();
    let candidates = [Path::new("/tmp"), Path::new("/var/tmp"), &data_dir];
    if let Some(folder) = candidates
        .into_iter()
        .max_by_key(|folder| room_bytes(folder, config))
    {
        // This fails only if the folder has been chosen already.
        let _ = tempfile::env::override_temp_dir(folder);
    }
}

fn folder() -> PathBuf {
    tempfile::env::temp_dir()
}

/// The folder for the large scratch files of an import: those of `--add`, of a conversion, and a received archive. It is the
/// data folder or its parent if either can be written, whatever `TMPDIR` says, because that is often in memory.
pub(super) fn folder_near_data(config: &Config) -> PathBuf {
    let data_dir = config.data_dir();
    let near = [data_dir.to_path_buf(), data_dir.with_file_name(".")];
    near.into_iter()
        .find(|folder| tempfile::tempfile_in(folder).is_ok())
        .unwrap_or_else(folder)
}

/// Adds the folder's name, and what helps, to the error of creating or writing a temporary file.
pub(super) fn explain(error: &io::Error) -> io::Error {
    let text = format!(
        "no scratch space in {}: {error}. Set TMPDIR to a writable folder with room",
        folder().display()
    );
    io::Error::new(error.kind(), text)
}

/// The command's failure for the error of creating or writing a temporary file.
pub(super) fn failure(kind: Kind, error: &io::Error) -> Failure {
    Failure::new(kind, explain(error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_test_support::mount::Mounted;

    const MIB: u64 = 1 << 20;

    fn config_with(name: &str, value: &str) -> Config {
        Config::without_file(&[(name.into(), value.into())].into()).unwrap()
    }

    #[test]
    #[ignore = "needs the right to mount"]
    fn the_reserve_is_no_room_in_any_folder_of_the_store_s_disk() {
        let (store_disk, other_disk) = (Mounted::tmpfs("280m"), Mounted::tmpfs("100m"));
        let config = config_with("WEALD_RELAY_DATABASE_URL", &store_disk.database());
        std::fs::create_dir(config.store_dir().unwrap()).unwrap();

        assert_eq!(room_bytes(store_disk.place.path(), &config), Some(8 * MIB));
        assert_eq!(room_bytes(other_disk.place.path(), &config), Some(100 * MIB));
    }

    /// A container's `/tmp` reports half of the machine's memory as free, whatever the container may use.
    #[test]
    #[ignore = "needs the right to mount"]
    fn a_folder_in_memory_has_room_for_a_quarter_of_the_process_s_memory() {
        let memory = Mounted::tmpfs("100m");
        let config = config_with("POD_MEMORY_REQUEST_BYTES", &(32 * MIB).to_string());
        assert_eq!(room_bytes(memory.place.path(), &config), Some(8 * MIB));
    }
}
