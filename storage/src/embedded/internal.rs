//! What Drover's other crates need of the embedded store, beyond its promised methods.

use super::{Embedded, format};
use crate::StoreError;
use crate::internal::formats::Formats;
use crate::internal::pools::Pools;
use crate::segments::Options;
use std::path::Path;

/// The methods of [`Embedded`] that are not promised.
pub trait EmbeddedExt {
    /// Raises the store to the newest version. Blocks.
    ///
    /// # Errors
    /// If the version cannot be written. The store then keeps the old one.
    fn migrate(&self) -> Result<(), StoreError>;
}

impl EmbeddedExt for Embedded {
    fn migrate(&self) -> Result<(), StoreError> {
        self.inner.marker.require(Formats::RELEASE.newest())
    }
}

/// Like [`Embedded::open`], with threads and queues for a relay that has this many shards.
///
/// # Errors
/// As [`Embedded::open`].
pub fn open(folder: &Path, shards: usize) -> Result<Embedded, super::OpenError> {
    let options = Options {
        pools: Pools::for_shards(shards),
        ..Options::new(super::SEGMENT_BYTES, Embedded::RESERVE_BYTES)
    };
    Embedded::open_or_create(folder, options)
}

/// The format version of the store in `folder`, which may be in use. `None` if there is no store, or if its
/// `FORMAT` file is unreadable or names a version that is too new for this release.
pub fn version_in(folder: &Path) -> Option<u32> {
    let format = format::read(&folder.join(format::FORMAT));
    format.ok().map(|format| format.version)
}

/// Whether a process has the store in `folder` open. Nothing in the folder is changed.
pub fn is_held(folder: &Path) -> bool {
    format::is_locked(folder)
}
