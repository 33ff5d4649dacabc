//! What Drover's other crates need of the embedded store, beyond its promised methods.

use super::layout::format;
pub use super::layout::format::version_in;
use super::parts::default_options;
use super::store::Embedded;
use crate::StoreError;
use crate::internal::formats::Formats;
use crate::internal::pools::Pools;
use crate::report::OpenError;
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
pub fn open(folder: &Path, shards: usize) -> Result<Embedded, OpenError> {
    let options = Options {
        pools: Pools::for_shards(shards),
        ..default_options()
    };
    Embedded::open_or_create(folder, options)
}

/// Whether a process has the store in `folder` open. Nothing in the folder is changed.
pub fn is_held(folder: &Path) -> bool {
    format::is_locked(folder)
}
