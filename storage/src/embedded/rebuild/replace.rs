//! Replaces a stopped store with a new one, for an import. The new store is built in a subfolder. The old one is then
//! marked as unfinished, its log and control store are swapped for the new ones, and the folder is marked as complete
//! again.

use crate::embedded::layout::format::{self, CONTROL, LOG, STAGED};
use crate::embedded::parts::{create_parts, default_options};
use crate::embedded::store::Embedded;
use crate::report::OpenError;
use crate::segments::mark_copied;
use std::path::Path;
use std::{fs, io};

impl Embedded {
    /// Replaces the store in `folder`, which may be damaged, with one that `fill` writes. `fill` returns the
    /// [`crate::Store::first_seq`] of the store that its data came from, so that the new one can skip the sequence
    /// numbers used there. The old store is untouched until the new one is complete; if the process ends during the
    /// final renames, the folder does not open until it is replaced again.
    ///
    /// # Errors
    /// As [`Embedded::open`], and those of `fill`.
    pub fn replace(folder: &Path, fill: impl FnOnce(&Self) -> io::Result<u64>) -> Result<(), OpenError> {
        let failed = |error| format::io(folder, error);
        // A damaged store that has lost its `FORMAT` file is still recognised by its control database.
        if !format::is_store(folder)? && !folder.join(CONTROL).join(format::DB).exists() {
            format::refuse_unexpected_entries(folder)?;
        }
        let _lock = format::lock(folder)?;

        let staged = folder.join(STAGED);
        format::remove_folder(&staged)?;
        let built = Self::create_successor(folder, &staged).and_then(|store| {
            store.inner.log.begin_import();
            let filled = fill(&store).and_then(|first_seq| {
                mark_copied(first_seq, &*store.inner.control)
                    .map_err(|error| io::Error::other(error.explain(&store)))
            });
            filled.map_err(failed)
        });

        let swapped = built.and_then(|()| {
            // The new store is closed by now. Read its format, whose version `fill` may have raised.
            let new = format::enter_existing(&staged)?;
            // Until `finish`, the folder does not open, since it may hold parts of both stores.
            format::mark_unfinished(folder)?;
            for part in [CONTROL, LOG] {
                format::remove_folder(&folder.join(part))?;
                fs::rename(staged.join(part), folder.join(part)).map_err(failed)?;
            }
            format::sync_folder(folder)?;
            format::finish(folder, &new.format)
        });

        // The new store is removed after a failure too. In a folder that is left unfinished, its empty subfolder stays, so
        // that a start can name the import as the cause.
        let removed = format::remove_folder(&staged);
        if swapped.is_err() && format::is_unfinished(folder).unwrap_or(false) {
            let _ = fs::create_dir(&staged);
        }
        swapped.and(removed)
    }

    /// Creates an empty store in `staged`, with the format version of the store in `folder`. After a restore, an
    /// earlier release can therefore still open the store, unless the archive has a record that needs a later version.
    fn create_successor(folder: &Path, staged: &Path) -> Result<Self, OpenError> {
        let mut new = format::enter(staged)?;
        if let Some(version) = format::version_in(folder) {
            new.format.version = version.max(format::VERSION);
        }
        create_parts(staged, &new.format.store)?;
        format::finish(staged, &new.format)?;

        // Release the lock on `staged`, because opening the store takes it again.
        drop(new);
        Self::open_or_create(staged, default_options())
    }
}
