//! Plumbing between Drover's own crates. It is not part of the public interface, and can change in any release.

pub mod formats;
pub mod frames;
pub mod ids;
pub mod pace;
pub mod priority;
pub mod shares;
pub mod workspaces;

pub use crate::archive::state::StateExt;
pub use crate::cluster::internal::HostExt;
pub use crate::embedded::internal::EmbeddedExt;
pub use crate::log::internal::{Outline, SnapshotExt};
pub use crate::store::internal::StoreExt;

/// Functions on an embedded store that need not be open.
pub mod embedded {
    pub use crate::embedded::internal::{is_held, version_in};
    pub use crate::embedded::repair::repair;
}

/// The most threads that [`threads_for`] gives.
pub const THREADS_MAX: usize = 8;

/// How many threads a relay with this many shards uses for the database. It uses the same number for the links to other
/// nodes. With one or two shards the machine has no core to spare for a second thread.
pub fn threads_for(shards: usize) -> usize {
    if shards <= 2 { 1 } else { shards.min(THREADS_MAX) }
}
