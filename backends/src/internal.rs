//! Plumbing between Drover's own crates. It is not part of the public interface, and can change in any release.

pub use crate::objects::directory::DirectoryExt;
pub use crate::objects::s3::archives::BucketExt;
pub use crate::objects::worker::{BlobStoreExt, keep_priority, size_object_pools};
pub use crate::scylla::membership::options::NodeOptionsExt;
pub use crate::scylla::membership::{NodeExt, Policy};
pub use crate::scylla::options::OptionsExt;

/// Functions that open a keyspace for an operator's command.
pub mod keyspace {
    pub use crate::scylla::store::{migrate, move_home, open_restored};
}
