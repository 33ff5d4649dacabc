//! The default store, in one folder: a segment log ([`crate::segments`]) and a control store on the fjall database. The
//! log holds the streams. The control store holds the control records, the directory and the log's manifest (its list of
//! segments). This file has the methods with which callers open, configure and check an [`Embedded`].
//!
//! Each of these modules imports only those above it:
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `layout` | what the store keeps in its folder |
//! | `checks` | checking and protecting the control store's files before fjall opens them |
//! | `control` | the control store |
//! | `eraser` | erasing deleted data from the control store and the log, periodically |
//! | `parts` | creating and opening the control store and the log together |
//! | `closed` | migration, verification, and rolling back lost commits |
//! | `backup` | reading a store in use as it was at one moment |
//! | `store` | passing each [`crate::Store`] request to the part that serves it |
//! | `rebuild` | building a new store, in a repair, in an import or from memory |

mod backup;
mod checks;
mod closed;
mod control;
mod eraser;
mod layout;
mod parts;
mod rebuild;
mod store;
#[cfg(test)]
mod tests;

use self::closed::verification;
use self::layout::format;
pub use self::layout::format::version_in;
use self::parts::default_options;
pub(crate) use self::rebuild::memory_snapshot;
use self::rebuild::repair;
pub use self::store::Embedded;
use crate::formats::Formats;
pub use crate::report::{Damage, Findings, OpenError, Saved};
use crate::segments::Options;
use crate::{StoreError, space};
use drover_common::process::pools::Pools;
use std::path::Path;
use std::time::Duration;

impl Embedded {
    /// The disk space that the store keeps free. Appends that would leave less are refused. Commits of control records
    /// may use half of this reserve. Deletions, and changes of a workspace's state, may use seven eighths.
    pub const RESERVE_BYTES: u64 = space::RESERVE_BYTES;

    /// Whether `folder` is a store, an unfinished store, or inside a store.
    pub fn is_in(folder: &Path) -> bool {
        format::is_store(folder).unwrap_or(false) || format::is_within_store(folder).unwrap_or(false)
    }

    /// Whether `folder` is missing or empty, so that opening it would create a store. It is `false` for a folder that
    /// cannot be read.
    pub fn is_vacant(folder: &Path) -> bool {
        matches!(folder.try_exists(), Ok(false)) || format::refuse_unexpected_entries(folder).is_ok()
    }

    /// Whether `folder` is a store whose creation or copying has finished.
    pub fn is_complete(folder: &Path) -> bool {
        folder.join(format::FORMAT).is_file()
    }

    /// Whether a process has the store in `folder` open. Nothing in the folder is changed.
    pub fn is_held(folder: &Path) -> bool {
        format::is_locked(folder)
    }

    /// Opens or creates the store in `folder`.
    ///
    /// # Errors See [`OpenError`]. Unreadable data is left as it is, except a torn commit that was never acknowledged.
    pub fn open(folder: &Path) -> Result<Self, OpenError> {
        Self::open_or_create(folder, default_options())
    }

    /// Like [`Embedded::open`], with threads and queues for a relay that has this many shards.
    ///
    /// # Errors
    /// As [`Embedded::open`].
    pub fn open_for_shards(folder: &Path, shards: usize) -> Result<Self, OpenError> {
        let options = Options {
            pools: Pools::for_shards(shards),
            ..default_options()
        };
        Self::open_or_create(folder, options)
    }

    /// Raises the store to the newest version. Blocks.
    ///
    /// # Errors
    /// If the version cannot be written. The store then keeps the old one.
    pub fn migrate(&self) -> Result<(), StoreError> {
        self.inner.marker.require(Formats::RELEASE.newest())
    }

    /// Sets how often the store runs [`crate::Store::erase`] by itself. The default is [`crate::ERASE_INTERVAL`].
    pub fn set_erase_interval(&self, interval: Duration) {
        self.inner.eraser.set_interval(interval);
    }

    /// Sets the sustained write rate above which the log's writes bypass the page cache; the default is 32 MiB a second.
    /// Bypassing the cache saves CPU, but the first read of those records comes from the disk. `u64::MAX` keeps every
    /// write in the cache.
    pub fn set_direct_io_rate(&self, bytes_per_s: u64) {
        self.inner.log.set_direct_io_rate(bytes_per_s);
    }

    /// Checks every byte of a closed store's log. The control store gets the same checks as when it is opened, but on a
    /// temporary copy, so nothing in the folder is written.
    ///
    /// # Errors
    /// As [`Embedded::open`]; a store of an earlier format is refused.
    pub fn verify(folder: &Path) -> Result<Findings, OpenError> {
        verification::read_only(folder)
    }

    /// Builds a new store in `to` from the intact data of the closed store in `from`, which is not changed. Each
    /// workspace's usage is recomputed. `complete` is called on the new store before it is marked as finished: if that
    /// fails or the process ends, the new store never opens. Its second argument is `true` if the old control store had
    /// lost commits.
    ///
    /// # Errors
    /// As [`Embedded::open`], for either folder. `to` must be missing or empty. The old control store must be intact,
    /// except that it may have lost its newest commits.
    pub fn repair(
        from: &Path,
        to: &Path,
        complete: impl FnOnce(&Self, bool) -> Result<(), StoreError>,
    ) -> Result<Saved, OpenError> {
        repair::repair(from, to, complete)
    }

    /// Whether the store is ready for traffic. It is false while the disk is full, after a failed write until one
    /// succeeds, once [`Self::has_failed`], and whenever [`Self::ailment`] reports anything else.
    pub fn healthy(&self) -> bool {
        self.ailment().is_none()
    }

    /// Why the store is not [`Self::healthy`], as a message for operators. The message contains no paths or content.
    /// After a read has met a damaged record, the store counts as unhealthy until it is reopened, although all other
    /// records are still served.
    pub fn ailment(&self) -> Option<&'static str> {
        self.inner.problem()
    }

    /// Whether the store refuses writes until it is reopened. That happens when a sync, a write of a `SYNCED` file
    /// (which records the last durable commit) or the fjall database's background work fails, when a commit panics, or
    /// when the database is found damaged on reopening. A full disk does not cause it.
    pub fn has_failed(&self) -> bool {
        self.inner.has_failed()
    }
}
