//! Tells the shards how much room is left on the disks that workspaces share. When a disk is nearly full, they refuse
//! the workspaces that store most first (docs/reference/limits.md). The store is told of those refusals in return.

use super::blob::Media;
use crate::failure::Failure;
use crate::protocols::disks;
use crate::protocols::service::Setup;
use drover_engine::Directory;
use drover_storage::space::{Gauge, Purpose};
use std::sync::Arc;

/// Has the disks of the embedded store and of the blob folder measured, for as long as the relay runs. The shards read
/// the results from `directory`, the registry of workspaces that they share.
pub(crate) fn watch(
    setup: &Setup<'_>,
    media: &Arc<Media>,
    directory: &Arc<Directory>,
) -> Result<(), Failure> {
    let config = setup.config;
    let store_folder = config.store_dir();
    if store_folder.is_none() && media.objects.as_directory().is_none() {
        return Ok(());
    }

    let store = Arc::downgrade(setup.store);
    let media = Arc::downgrade(media);
    let directory = Arc::downgrade(directory);
    // This returns `None` only once the relay has stopped. A disk that cannot be measured is reported as unknown.
    let measure = move || {
        // The store refuses appends that would use its reserve. The blob folder subtracts its own reserve itself.
        let store_bytes = store_folder
            .as_deref()
            .map(|folder| Gauge::of(folder).room(Purpose::Records));
        let object_bytes = media.upgrade()?.measure_disk();

        let directory = directory.upgrade()?;
        directory.set_disk_room(store_bytes, object_bytes);
        if let Some(needed_bytes) = directory.take_disk_refusal() {
            store.upgrade()?.note_refusal(needed_bytes);
        }
        Some(())
    };
    disks::watch(measure)
}
