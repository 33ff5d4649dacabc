//! How far a store has got in numbering each group's envelopes. A store never goes back, so an export compares this with
//! the newest backup, to notice that the store is a clone or was rolled back. It does so only if that backup names none of
//! the store's [timelines](drover_storage::Timelines).

use crate::weald::realm::bootstrap::realm_key;
use crate::weald::realm::names::{DELETING, placeholder};
use crate::weald::realm::records::FIRST_SEQ;
use drover_storage::control::{DirectoryKind, Names};
use drover_storage::stream::{Kind, Stream};
use drover_storage::{Partition, RealmId, Store, StoreError, wait};
use drover_wire::id::GroupId;
use std::collections::{BTreeMap, HashMap};

/// How many streams are listed at once.
const LISTED_STREAMS: usize = 1024;

/// Returns the first `max` groups that the store knows after the group `after`, in ascending order. With `workspace`,
/// those of other workspaces may be left out. Blocks, and needs a store that does not change meanwhile.
///
/// Each group comes with the number of its next envelope. That is `None` if the group belongs to no workspace, or to one
/// that is being deleted or imported, because such a group may have lost its count.
///
/// # Errors
/// Those of the store.
pub fn next_seqs(
    store: &dyn Store,
    workspace: Option<&RealmId>,
    after: Option<GroupId>,
    max: usize,
) -> Result<Vec<(GroupId, Option<u64>)>, StoreError> {
    let owners = known_groups(store, workspace)?.into_iter();
    let page = owners
        .filter(|(key, _)| after.is_none_or(|after| *key > after.0))
        .take(max);

    let mut first_seqs = HashMap::new();
    let mut groups = Vec::new();
    for (key, owner) in page {
        let first_seq = match owner {
            Some(owner) if let Some(&known) = first_seqs.get(&owner) => known,
            Some(owner) => {
                let first_seq = first_seq_of(store, &owner)?;
                first_seqs.insert(owner, first_seq);
                first_seq
            }
            None => None,
        };

        let kind = Kind::ENVELOPES;
        let head = wait(|done| store.head(Stream { kind, key }, done))?;
        let after_head = head.map_or(0, |head| head.saturating_add(1));
        groups.push((GroupId(key), first_seq.map(|first_seq| first_seq.max(after_head))));
    }
    Ok(groups)
}

/// The ids of the groups that the store knows, each with its owner in the directory.
fn known_groups(
    store: &dyn Store,
    workspace: Option<&RealmId>,
) -> Result<BTreeMap<[u8; 32], Option<RealmId>>, StoreError> {
    let mut owners = BTreeMap::new();
    let mut entries = Vec::new();
    if let Some(realm) = workspace {
        // A workspace that was deleted and restored has left its newer groups with the placeholder.
        for owner in [realm.clone(), placeholder(realm)] {
            entries.extend(wait(|done| store.names(Names::GroupsOf(owner), done))?);
        }
    } else {
        entries = store.directory(DirectoryKind::Group)?;

        // A store that was restored from a database's export can have envelopes of groups without an owner.
        let mut after = None;
        loop {
            let page = wait(|done| store.streams(Some(Kind::ENVELOPES), after, LISTED_STREAMS, done))?;
            owners.extend(page.iter().map(|listed| (listed.stream.key, None)));
            after = page.get(LISTED_STREAMS - 1).map(|last| last.stream);
            if after.is_none() {
                break;
            }
        }
    }

    for entry in entries {
        let group = GroupId::from_slice(&entry.key.name).ok_or(StoreError::Damaged)?;
        owners.insert(group.0, Some(entry.realm));
    }
    Ok(owners)
}

/// The lowest number for a new envelope of a workspace. `None` if it is not listed, or is being deleted.
fn first_seq_of(store: &dyn Store, realm: &RealmId) -> Result<Option<u64>, StoreError> {
    let mut found = wait(|done| store.lookup(vec![realm_key(realm)], done))?;
    if found.pop().flatten().is_none_or(|entry| entry.value == DELETING) {
        return Ok(None);
    }

    // The restore of a workspace raises this record above every number that the workspace has used.
    let restored = wait(|done| store.get(Partition::main(realm.clone()), FIRST_SEQ.into(), done))?;
    let restored = restored.and_then(|value| value.first_chunk().copied());
    Ok(Some(
        restored.map_or(0, u64::from_be_bytes).max(store.first_seq()),
    ))
}
