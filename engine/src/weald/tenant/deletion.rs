//! The first and the last commit of a workspace's deletion. While a relay runs, the workspace's shard makes both, and a
//! [`Removal`](crate::weald::removal::Removal) does the work between them.

use crate::weald::realm::bootstrap::realm_key;
use crate::weald::realm::names::DELETING;
use crate::weald::realm::records;
use bytes::Bytes;
use drover_storage::RealmId;
use drover_storage::control::ControlBatch;

/// The commit that marks the workspace's directory entry as being deleted. The caller adds the write that sets the
/// workspace's state to `Deleting`.
pub(crate) fn mark(realm: &RealmId) -> ControlBatch {
    ControlBatch {
        directory: vec![(realm_key(realm), Some(Bytes::from_static(DELETING)))],
        ..ControlBatch::default()
    }
}

/// The commit, in the main partition, that frees the name of a workspace that has been
/// [cleared](crate::weald::removal::Removal::clear).
pub fn last_batch(realm: &RealmId) -> ControlBatch {
    ControlBatch {
        directory: vec![(realm_key(realm), None)],
        writes: [records::SALT, records::TENANT_POLICY]
            .map(|key| records::remove(key.to_vec()))
            .into(),
        ..ControlBatch::default()
    }
}
