//! The objects that an import adds to the object store: the space they need, and their removal if the import fails.

use crate::backup::contents::object_transfer::ExistingObjects;
use crate::config::{Config, Storage};
use drover_backends::objects::BlobStore;
use drover_storage::blob::ObjectName;
use std::collections::{BTreeSet, HashMap};
use std::io;

/// Objects per delete request.
const DELETE_BATCH: usize = 1000;
/// A file occupies whole blocks of this size.
const BLOCK_BYTES: u64 = 4096;

/// The set of objects that an import adds.
#[derive(Default)]
pub(super) struct AddedObjects {
    /// Each object's length, by a hash of its name. That keeps millions of objects within tens of MiB.
    lengths: HashMap<[u8; 16], u64>,
    /// The size of the largest imported object that the store already has. It needs this much extra space, because the
    /// old and the new copy both exist while it is overwritten.
    overwritten_bytes_max: u64,
}

fn key(name: &ObjectName) -> [u8; 16] {
    let hash = blake3::hash(name.as_str().as_bytes());
    std::array::from_fn(|at| hash.as_bytes()[at])
}

impl AddedObjects {
    /// Records an object of the archive.
    pub(super) fn insert(&mut self, name: &ObjectName, bytes: u64) {
        self.lengths.insert(key(name), bytes);
    }

    /// Removes from the set the objects that the store already has, and returns them as objects that need no upload.
    /// For a local folder the result is empty, because objects there are always written again.
    pub(super) fn subtract(&mut self, objects: &BlobStore) -> io::Result<ExistingObjects> {
        let mut held = ExistingObjects::default();
        for object in objects.list("")? {
            let object = object?;
            if let Some(bytes) = self.lengths.remove(&key(&object.name)) {
                self.overwritten_bytes_max = self.overwritten_bytes_max.max(bytes);
                held.note(objects, &object);
            }
        }
        Ok(held)
    }

    /// The disk space that the objects need if the object store is a local folder.
    pub(super) fn bytes(&self) -> u64 {
        let added = self
            .lengths
            .values()
            .map(|bytes| bytes.next_multiple_of(BLOCK_BYTES));
        added.sum::<u64>() + self.overwritten_bytes_max
    }

    /// Deletes the objects that a failed import has written, and the folders that this leaves empty. `last` is the
    /// object whose write began last. That write may have created a folder but no object, so its folder is also removed
    /// if it is empty.
    pub(super) fn remove(&self, config: &Config, objects: &BlobStore, last: &ObjectName) -> io::Result<()> {
        let parent = |name: &ObjectName| {
            name.as_str()
                .rsplit_once('/')
                .map(|(folder, _)| folder.to_owned())
        };
        let mut folders = BTreeSet::from_iter(parent(last));

        // `subtract` has removed from `lengths` the objects that the store had before the import, so they stay.
        let mut written = objects.list("")?.filter_map(|listed| match listed {
            Ok(object) if self.lengths.contains_key(&key(&object.name)) => Some(Ok(object.name)),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        });
        loop {
            let names: Vec<_> = written.by_ref().take(DELETE_BATCH).collect::<io::Result<_>>()?;
            if objects.delete(&names)?.contains(&false) {
                return Err(io::Error::other("some could not be deleted"));
            }
            folders.extend(names.iter().filter_map(parent));
            if names.len() < DELETE_BATCH {
                break;
            }
        }

        // Removing a folder fails unless it is empty.
        if let Storage::Folder(root) = config.storage() {
            for folder in folders {
                for folder in root.join(folder).ancestors().take_while(|it| *it != root) {
                    let _ = std::fs::remove_dir(folder);
                }
            }
        }
        Ok(())
    }
}
