//! The realm ids of Weald's workspaces. The stores' format versions and the object folders depend on them too.

use crate::RealmId;

/// What sets a workspace's realm apart from those of other protocols.
pub(crate) const PREFIX: &str = "ws:";

/// The id of the workspace with this name.
pub fn workspace_id(name: &str) -> RealmId {
    RealmId([PREFIX, name].concat().into())
}

/// The inverse of [`workspace_id`]; `None` for the id of any other realm. It also accepts a partition's name.
pub fn workspace_name(id: &str) -> Option<&str> {
    id.strip_prefix(PREFIX)
}
