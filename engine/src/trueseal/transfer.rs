//! What code outside the engine needs to know to add an inbox to a running relay.

use super::{config, placement};
use drover_storage::{INBOX_PREFIX, RealmId};
use drover_wire::id::Hash;
use drover_wire::trueseal::Key;

/// The sequence number and id of the marker record that precedes an inbox's blobs while they are imported. If an inbox
/// still has the marker when it is loaded, the import did not finish, and the inbox is emptied.
pub const UNFINISHED: (u64, Hash) = (0, Hash([0; 32]));

/// The realm of a device's inbox.
pub fn realm_of(key: Key) -> RealmId {
    placement::realm_of(key)
}

/// The device whose inbox this realm is.
pub fn key_of(realm: &RealmId) -> Option<Key> {
    realm.0.strip_prefix(INBOX_PREFIX)?.parse().ok()
}

/// The shard that owns an inbox, of `shards` in all.
pub fn shard_of(key: Key, shards: usize) -> usize {
    config::shard_key(key) as usize % shards
}
