//! Names in the store's directory: those of groups and tokens, and those that a removed workspace leaves.

use drover_storage::RealmId;
use drover_storage::cluster::Slot;
use drover_storage::control::{DirectoryKey, DirectoryKind};
use drover_wire::id::{GroupId, Token};

/// A group's key in the directory.
pub(crate) fn group_key(group: &GroupId) -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::Group,
        name: group.0.to_vec(),
    }
}

/// An invite token's key in the directory.
pub(crate) fn token_key(token: &Token) -> DirectoryKey {
    DirectoryKey {
        kind: DirectoryKind::Token,
        name: token.0.to_vec(),
    }
}

/// The value of the directory entry of a workspace that is marked for deletion.
pub const DELETING: &[u8] = b"deleting";

/// The prefix of a placeholder realm's id, which has the form `removed:NUMBER`. See [`placeholder`].
pub const REMOVED: &str = "removed";

/// The placeholder realm that takes over the group ids of `realm` when that is removed. The ids must stay taken,
/// because their sequence numbers have been used. A placeholder admits nobody. It is in the same cluster slot as the
/// workspace, so that one node may write to both.
pub fn placeholder(realm: &RealmId) -> RealmId {
    let slot = Slot::of(realm);
    let mut candidates = (0_u64..).map(|number| RealmId(format!("{REMOVED}:{number}").into()));
    let found = candidates.find(|candidate| Slot::of(candidate) == slot);
    found.expect("the candidates do not end")
}

/// Whether `realm` is a [`placeholder`], which only holds the group ids of removed workspaces.
pub fn is_placeholder(realm: &RealmId) -> bool {
    realm.0.split(':').next() == Some(REMOVED)
}
