//! Support for exporting and importing one workspace: finds what it has in a store without listing the others, and
//! updates the directory after it was written. The functions that take a store block.

use crate::weald::ids::{workspace_id, workspace_name};
use crate::weald::log::drops::anchors_partition;
use crate::weald::realm::bootstrap::realm_key;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::records;
use crate::weald::realm::records::{UNFINISHED, WakeRow};
use crate::weald::realm::tenant_policy::{State, TenantPolicy};
use crate::weald::tenant::census::PARTS;
use crate::weald::tenant::deletion;
use drover_storage::archive::{Item, Selection};
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Names};
use drover_storage::stream::{Kind, Stream};
use drover_storage::{IsWanted, Partition, RealmId, Store, StoreError, wait, wait_all};
use drover_wire::id::{GroupId, Token};
use std::collections::HashSet;
use std::sync::Arc;

/// The key of a workspace's salt in its main partition. The value is random and never changes.
pub const SALT: &[u8] = records::SALT;

/// The name, within a workspace, of the partition that holds the totals of its usage.
pub const TOTALS_PART: &str = "\ttotals";
const PAGE_BYTES: usize = 64 << 10;
const LOOKUP_NAMES: usize = 64;
/// How many partitions are listed at once.
const LISTED_PARTITIONS: usize = 256;

/// The partition with this name, if it is a workspace's. The workspace's own name may contain slashes.
pub fn partition_named(name: &str) -> Option<Partition> {
    workspace_name(name)?;
    let anchors = name
        .rsplit_once("/anchors/")
        .filter(|(_, group)| group.len() == 64 && !group.contains('/'));
    let other = name.rsplit_once('/').filter(|(_, part)| PARTS.contains(part));
    let realm = anchors.or(other).map_or(name, |(realm, _)| realm);
    let part = name.get(realm.len() + 1..).unwrap_or_default();
    Some(Partition::new(RealmId(realm.into()), part.to_owned()))
}

/// Whether an archive's item is the record which says that the import of a workspace has not finished.
pub fn is_mark(item: Item<'_>) -> bool {
    matches!(item, Item::Control { partition, key: UNFINISHED, .. } if workspace_name(partition).is_some())
}

/// Whether an import has begun to write the workspace, and has not finished.
///
/// # Errors
/// Those of the store.
pub fn is_unfinished(store: &dyn Store, realm: &RealmId) -> Result<bool, StoreError> {
    let mark = wait(|done| store.get(Partition::main(realm.clone()), UNFINISHED.into(), done))?;
    Ok(mark.is_some())
}

/// The workspaces whose import has not finished. The directory does not list them, so this goes through the store's
/// partitions. The workspaces in `whole` are not read.
///
/// # Errors
/// Those of the store.
pub fn unfinished(store: &dyn Store, whole: HashSet<RealmId>) -> Result<Vec<RealmId>, StoreError> {
    let is_unknown: IsWanted = Arc::new(move |name| {
        partition_named(name).is_some_and(|it| it.part.is_empty() && !whole.contains(&it.realm))
    });

    let prefix = workspace_id("").0.to_string();
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = wait(|done| {
            store.wanted_partitions(prefix.clone(), is_unknown.clone(), after, LISTED_PARTITIONS, done)
        })?;
        let names = page
            .iter()
            .map(Partition::name)
            .filter(|name| is_unknown(&name.0));
        let unknown = Vec::from_iter(names.map(Partition::main));

        let marks = wait_all(&unknown, |main, done| {
            store.get(main.clone(), UNFINISHED.into(), done)
        })?;
        for (main, mark) in unknown.into_iter().zip(marks) {
            if mark.is_some() {
                found.push(main.realm);
            }
        }

        // A page that is not full ends the listing.
        after = page.get(LISTED_PARTITIONS - 1).cloned();
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Everything that a workspace has in the store.
///
/// # Errors
/// Those of the store.
pub fn select(store: &dyn Store, realm: &RealmId) -> Result<Selection, StoreError> {
    let mut all = Selection::default();
    let main = Partition::main(realm.clone());
    all.partitions = PARTS.map(|part| Partition::new(realm.clone(), part)).into();
    all.partitions.push(main.clone());

    all.names = wait(|done| store.names(Names::GroupsOf(realm.clone()), done))?;
    for entry in &all.names {
        let group = GroupId::from_slice(&entry.key.name).ok_or(StoreError::Damaged)?;
        all.partitions.push(anchors_partition(realm, &group));
        all.streams.extend(streams_of(group.0));
    }

    // The store can list a workspace's groups, but not its other directory names. Those are found through its records.
    let mut keys = vec![realm_key(realm)];
    let wraps = Partition::new(realm.clone(), "wraps");
    for (kind, partition, prefix) in [
        (DirectoryKind::Token, &main, records::INVITE),
        (DirectoryKind::WakeHandle, &main, records::WAKE),
        (DirectoryKind::WrapTag, &wraps, &b"wrap/"[..]),
    ] {
        keys.extend(names_in_records(store, kind, partition, prefix)?);
    }

    // A record does not prove that the workspace owns the name, so the directory decides. The store treats every
    // partition as a realm, so an entry's `realm` may name another partition than a workspace's main one.
    let is_ours =
        |entry: &DirectoryEntry| partition_named(&entry.realm.0).is_some_and(|it| it.realm == *realm);
    for some in keys.chunks(LOOKUP_NAMES) {
        let found = wait(|done| store.lookup(some.to_vec(), done))?;
        all.names.extend(found.into_iter().flatten().filter(is_ours));
    }
    Ok(all)
}

/// Reads the records of `partition` whose keys begin with `prefix`, and returns the directory name of this `kind` that
/// belongs to each, such as an invite's token or a wake registration's handle.
fn names_in_records(
    store: &dyn Store,
    kind: DirectoryKind,
    partition: &Partition,
    prefix: &[u8],
) -> Result<Vec<DirectoryKey>, StoreError> {
    let mut names = Vec::new();
    let mut from = Some(prefix.to_vec());
    while let Some(start) = from.take() {
        for (key, value) in wait(|done| store.scan(partition.clone(), start, PAGE_BYTES, done))? {
            let Some(tail) = key.strip_prefix(prefix) else {
                return Ok(names);
            };
            let name = if kind == DirectoryKind::WakeHandle {
                records::get::<WakeRow>(&value)?.handle.to_vec()
            } else {
                tail.to_vec()
            };
            names.push(DirectoryKey { kind, name });
            from = Some(records::key_after(&key));
        }
    }
    Ok(names)
}

/// The streams of a group.
pub fn streams_of(group: [u8; 32]) -> [Stream; 2] {
    [Kind::ENVELOPES, Kind::HANDSHAKES].map(|kind| Stream { kind, key: group })
}

/// The commit, in the main partition, that gives up an unfinished import and marks the workspace as being deleted.
pub fn abandonment(realm: &RealmId) -> ControlBatch {
    let tenant_policy = TenantPolicy {
        state: State::Deleting,
        ..TenantPolicy::default()
    };
    let mut batch = deletion::mark(realm);
    // The shard must load the workspace to finish its deletion, which needs a salt, and the import may not have written
    // one yet. Any value will do, since a workspace that is being deleted admits nobody.
    batch.writes = vec![
        tenant_policy.record(),
        records::put_raw(SALT.to_vec(), vec![0; 32]),
    ];
    batch
        .writes
        .extend([UNFINISHED, records::HANDOFF].map(|key| records::remove(key.to_vec())));
    batch
}

/// Updates the in-memory directory after an import has written a workspace with the directory entries `names`.
///
/// # Errors
/// Those of the store.
pub fn announce(
    directory: &Directory,
    store: &dyn Store,
    realm: &RealmId,
    names: &[DirectoryEntry],
) -> Result<(), StoreError> {
    let tokens = names
        .iter()
        .filter(|entry| entry.key.kind == DirectoryKind::Token);
    for token in tokens.filter_map(|entry| Token::from_slice(&entry.key.name)) {
        directory.claimed_token(token, realm);
    }
    directory.learn(names);

    let handoff = wait(|done| store.get(Partition::main(realm.clone()), records::HANDOFF.to_vec(), done))?;
    let handoff = handoff.map(|bytes| records::get(&bytes)).transpose()?;
    directory.set_handoff(realm, handoff.map(Arc::new));
    Ok(())
}
