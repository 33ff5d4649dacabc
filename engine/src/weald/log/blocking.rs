//! What a repair of the store needs to know and do about DROPs (docs/protocol/retention.md). It waits for the store, so no
//! shard may call it.

use super::drops::{CHECKPOINT, anchors_of, anchors_partition};
use crate::weald::limits::DELETES_PER_COMMIT;
use crate::weald::realm::{GENERATION, names};
use drover_storage::control::DirectoryKind;
use drover_storage::stream::{Delete, Kind, Part, Stream};
use drover_storage::{RealmId, Store, StoreError, wait};
use drover_wire::id::GroupId;

/// Deletes every envelope below the checkpoint of an earlier DROP, except the checkpoints and snapshots that DROPs have
/// named, and returns how many. Nothing else may be using the store.
///
/// # Errors
/// The store failed. Earlier deletions stay, and calling again deletes the rest.
pub fn repeat_drops(store: &dyn Store) -> Result<u64, StoreError> {
    let mut deleted = 0;
    for entry in store.directory(DirectoryKind::Group)? {
        // A name that is no group id belongs to no stream of envelopes, so there is nothing to delete.
        let Some(group) = GroupId::from_slice(&entry.key.name) else {
            continue;
        };

        let realm = entry.realm;
        let stored = wait(|done| store.load(anchors_partition(&realm, &group), done))?;
        // `anchors` are the checkpoints and snapshots to keep, and `barrier` is the highest checkpoint's number.
        let (anchors, barrier) = anchors_of(&stored)?;
        let Some(barrier) = barrier else { continue };

        let stream = Stream {
            kind: Kind::ENVELOPES,
            key: group.0,
        };
        let mut entries = wait(|done| store.index(stream, 0, usize::MAX, done))?;
        entries.retain(|entry| entry.seq < barrier && !anchors.contains(&entry.id));

        for part in entries.chunks(DELETES_PER_COMMIT) {
            let bytes: u64 = part.iter().map(|entry| u64::from(entry.budget_bytes)).sum();
            let used = wait(|done| store.usage(realm.clone(), done))?;
            // No relay has the store open, so the write carries the fixed generation of offline commands.
            let batch = vec![Part {
                deletes: vec![Delete::Entries(stream, part.to_vec())],
                usage: Some(used.saturating_sub(bytes)),
                ..Part::new(realm.clone(), GENERATION)
            }];
            wait(|done| store.append(batch, Box::new(|outcomes| done(outcomes[0]))))?;
            deleted += part.len() as u64;
        }
    }
    Ok(deleted)
}

/// Looks up the workspace of the group that has this stream, and blocks meanwhile.
///
/// # Errors
/// If the store cannot be read.
pub fn workspace_of(store: &dyn Store, stream: Stream) -> Result<Option<RealmId>, StoreError> {
    let keys = vec![names::group_key(&GroupId(stream.key))];
    let entry = wait(|done| store.lookup(keys, done))?.pop().flatten();
    Ok(entry.map(|entry| entry.realm))
}

/// Reads the highest barrier of the DROPs on a stream, or 0 if it has had none. It blocks.
///
/// # Errors
/// If the store cannot be read.
pub fn stored_barrier(store: &dyn Store, stream: Stream) -> Result<u64, StoreError> {
    if stream.kind != Kind::ENVELOPES {
        return Ok(0);
    }
    let Some(realm) = workspace_of(store, stream)? else {
        return Ok(0);
    };

    // Start at the checkpoints' prefix, to skip the many anchors before it.
    let partition = anchors_partition(&realm, &GroupId(stream.key));
    let stored = wait(|done| store.scan(partition, CHECKPOINT.to_vec(), usize::MAX, done))?;
    let (_, barrier) = anchors_of(&stored)?;
    Ok(barrier.unwrap_or(0))
}
