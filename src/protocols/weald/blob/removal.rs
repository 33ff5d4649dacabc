//! Deletes the objects of a workspace that is being removed.

use drover_backends::objects::BlobStore;
use drover_storage::RealmId;
use drover_storage::blob::{ObjectName, UploadId};
use std::io;

/// The number of objects that are deleted in one step.
const STEP: usize = 64;

/// Deletes the workspace's objects with their directories, its unfinished uploads, and the parts of its multipart
/// `uploads`. This blocks. `pause` is called before each batch of deletions; it may sleep to slow the work down, or
/// return an error to stop it.
pub(crate) fn delete_objects(
    objects: &BlobStore,
    realm: &RealmId,
    uploads: &[UploadId],
    pause: &dyn Fn() -> io::Result<()>,
) -> io::Result<()> {
    for upload in uploads {
        pause()?;
        objects.delete_parts(*upload)?;
    }

    // This comes before the listing, so that no upload in progress becomes an object after it.
    if let Some(directory) = objects.as_directory() {
        directory.delete_unfinished_of(realm)?;
    }

    let mut listing = objects.list(&ObjectName::realm_prefix(realm))?;
    loop {
        let names = listing.by_ref().take(STEP).map(|object| Ok(object?.name));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        if names.is_empty() {
            break;
        }
        pause()?;
        if objects.delete(&names)?.contains(&false) {
            return Err(io::Error::other("some blobs could not be deleted"));
        }
    }

    match objects.as_directory() {
        Some(directory) => directory.remove_directories_of(realm),
        None => Ok(()),
    }
}
