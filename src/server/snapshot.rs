//! Copies of the embedded store, for `drover snapshot` and `drover export`.
//!
//! The export command of releases up to 0.5.0 reads a snapshot in the data folder. If it is killed, the relay removes that
//! snapshot once no export holds the folder's lock.

use drover_storage::embedded::{Findings, OpenError};
use drover_storage::internal::SnapshotExt as _;
use drover_storage::log::Snapshot;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::Mutex;

/// The folder, within the data folder, that holds the snapshot of a running relay's store during an export.
pub(crate) const EXPORT_FOLDER: &str = "export.tmp";

const ABANDONED_CHECK: Duration = Duration::from_secs(5);

/// Copies a store as it is at this moment.
///
/// # Errors
/// As [`drover_storage::log::Snapshot::copy`]; and if the store is not open at the moment.
pub(crate) fn copy(store: &dyn drover_storage::Store, to: &Path) -> Result<Value, OpenError> {
    Ok(describe(&take(store, to)?.copy(to)?))
}

fn describe(copied: &Findings) -> Value {
    json!({
        "segments": copied.segments,
        "records": copied.records,
        "bytes": copied.bytes,
        "damaged": copied.damage.len(),
    })
}

/// As [`copy`], but unverified. An export checks every record as it reads it, so the relay saves the memory of a
/// verification.
pub(super) fn copy_for_export(store: &dyn drover_storage::Store, to: &Path) -> Result<Value, OpenError> {
    take(store, to)?.copy_unverified(to)?;
    Ok(describe(&Findings::default()))
}

fn take(store: &dyn drover_storage::Store, to: &Path) -> Result<Box<dyn Snapshot>, OpenError> {
    store.snapshot().map_err(|_| OpenError::Io {
        file: to.into(),
        error: std::io::Error::other(
            "only a working embedded store can take a snapshot; for a database use drover export",
        ),
    })
}

/// Checks periodically, for as long as the relay runs, for a snapshot that an interrupted export has left, and removes
/// it. `copying` is locked while the relay writes a snapshot, which is then left alone.
pub(super) async fn remove_abandoned(data_dir: PathBuf, copying: Weak<Mutex<()>>) {
    while let Some(copying) = copying.upgrade() {
        let data_dir = data_dir.clone();
        let remove = move || {
            let folder = data_dir.join(EXPORT_FOLDER);
            if folder.exists()
                && let Ok(exports) = File::open(data_dir)
                && exports.try_lock().is_ok()
                && let Ok(_idle) = copying.try_lock()
            {
                let _ = fs::remove_dir_all(folder);
            }
        };
        let _ = tokio::task::spawn_blocking(remove).await;
        tokio::time::sleep(ABANDONED_CHECK).await;
    }
}
