//! Plumbing between Drover's own crates. It is not part of the public interface, and can change in any release.

pub mod formats;
pub mod frames;
pub mod pace;
pub mod pools;
pub mod priority;
pub mod resources;
pub mod shares;
pub mod small_file;
pub mod space;
pub mod threads;
pub mod workspaces;

pub use crate::archive::dump::{CHUNK_BYTES, dump_in_chunks};
pub use crate::archive::state::StateExt;
pub use crate::cluster::internal::HostExt;
pub use crate::embedded::internal::EmbeddedExt;
pub use crate::log::internal::{Outline, SnapshotExt};
pub use crate::store::internal::{StoreExt, UNLISTED_KINDS};

/// Functions on an embedded store that need not be open.
pub mod embedded {
    pub use crate::embedded::internal::{is_held, open, version_in};
    pub use crate::embedded::repair::repair;
}

/// The id files, which find a record by its id.
pub mod ids {
    pub use crate::ids::*;
}
