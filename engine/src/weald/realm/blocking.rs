//! Reads a workspace from the store for the operator, without a shard. It waits for the store, so no shard may call it.

use super::directory::Directory;
use super::inspect::TransparencyLog;
use super::{Realm, records};
use drover_media::time::WallTime;
use drover_storage::control::Names;
use drover_storage::{Partition, RealmId, Store, StoreError, wait};
use drover_wire::id::Token;

/// Reads a realm from the store. On a shared store it also caches the realm's groups in `directory`. Blocks.
pub(crate) fn read_realm(
    store: &dyn Store,
    directory: &Directory,
    realm: &RealmId,
) -> Result<Realm, StoreError> {
    let stored = wait(|done| store.load(Partition::main(realm.clone()), done))?;
    let log_bytes = wait(|done| store.usage(realm.clone(), done))?;
    if directory.is_shared() {
        directory.learn(&wait(|done| store.names(Names::GroupsOf(realm.clone()), done))?);
    }
    Realm::from_records(realm.clone(), &stored, log_bytes)
}

/// Whether an invite's lifetime is over, or the collector has deleted it. Blocks.
///
/// # Errors
/// The store does not answer, or the record is damaged.
pub fn invite_has_expired(
    store: &dyn Store,
    realm: &RealmId,
    token: &Token,
    now: WallTime,
) -> Result<bool, StoreError> {
    let partition = Partition::main(realm.clone());
    match wait(|done| store.get(partition, records::invite_key(token), done))? {
        Some(bytes) => Ok(records::get::<records::Invite>(&bytes)?.expires_ms <= now.as_ms()),
        None => Ok(true),
    }
}

/// Reads the transparency log of a workspace of a store that no relay has open. Blocks.
///
/// # Errors
/// When the store does not answer or an entry can't be read.
pub fn read_log(store: &dyn Store, realm: &RealmId) -> Result<TransparencyLog, StoreError> {
    TransparencyLog::of(&wait(|done| store.load(Partition::main(realm.clone()), done))?)
}
