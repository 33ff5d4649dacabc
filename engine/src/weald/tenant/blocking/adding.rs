//! Checks the archived items of one workspace, and writes them into a store as a new workspace or in place of an
//! existing one.
//!
//! The first commit removes the workspace's directory entry and stores the *mark*, an `UNFINISHED` record that keeps
//! the workspace from being loaded. Its old data is then cleared, and the new data is written. The last commit removes
//! the mark and lists the workspace in the directory. After a crash the mark is still there, and everything is
//! repeated.
//!
//! When a workspace is deleted, its group ids pass to a *placeholder* realm, so that their sequence numbers are not
//! used twice. An import *reclaims* such *retired* ids, and numbers new envelopes above the old ones.

use super::transfer::{SALT, TOTALS_PART, abandonment, announce, partition_named, select, streams_of};
use crate::core::blocking::{COMMIT_ITEMS, Frames, Heads, Problem, Target, WRITE_BYTES, invalid};
use crate::weald::ids::workspace_name;
use crate::weald::realm::bootstrap::{FIRST_WORKSPACE, realm_key};
use crate::weald::realm::directory::Directory;
use crate::weald::realm::names::{DELETING, is_placeholder};
use crate::weald::realm::records::{FIRST_SEQ, UNFINISHED, key_after};
use bytes::Bytes;
use drover_storage::archive::{Item, frames};
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Write};
use drover_storage::stream::Kind;
use drover_storage::{Partition, RealmId, first_seq_of_copy};
use drover_wire::hex;
use drover_wire::id::{GroupId, Token};
use std::collections::{BTreeMap, HashSet};
use std::io;

/// A callback that frees group ids for an imported workspace, when a placeholder realm has held them since a workspace
/// was deleted. Its arguments are that realm, and the ids encoded as archive items. It must make the node that owns
/// the realm call [`give_up`] with those items.
pub type Reclaim<'a> = &'a dyn Fn(&RealmId, Vec<u8>) -> Result<(), Problem>;

/// A summary of a workspace's archived items, gathered in a first pass before anything is written.
#[derive(Default)]
struct Outline {
    /// The workspace's directory entries, including the one that lists the workspace itself.
    names: Vec<DirectoryEntry>,
    salt: Option<Bytes>,
    heads: Heads,
    /// The lowest number that the exporting store would have given to a new envelope of the workspace.
    first_seq: u64,
    usage: u64,
}

impl Outline {
    /// Reads the outline from the frames. Fails if an item does not belong to the workspace.
    fn of(realm: &RealmId, frames: &Frames) -> io::Result<Self> {
        let mut outline = Self::default();
        let foreign = || invalid("an item belongs to something else");
        frames.items(|item, _| {
            match item {
                Item::Control { partition: name, .. } | Item::Name { owner: name, .. }
                    if partition_named(name).is_none_or(|partition| partition.realm != *realm) =>
                {
                    return Err(foreign());
                }
                Item::Name {
                    kind,
                    name,
                    owner,
                    value,
                } => outline.names.push(DirectoryEntry {
                    key: DirectoryKey {
                        kind,
                        name: name.into(),
                    },
                    realm: RealmId(owner.into()),
                    value: Bytes::copy_from_slice(value),
                }),
                // The exporting store's minimum sequence number precedes the workspace's items in the archive.
                Item::FirstSeq(seq) => outline.first_seq = seq,
                // An earlier import may have given the workspace a higher minimum. A malformed one is ignored.
                Item::Control {
                    key: FIRST_SEQ,
                    value,
                    ..
                } => {
                    let stored = value.try_into().map_or(0, u64::from_be_bytes);
                    outline.first_seq = outline.first_seq.max(stored);
                }
                Item::Control {
                    partition,
                    key: SALT,
                    value,
                } if partition == &*realm.0 => outline.salt = Some(Bytes::copy_from_slice(value)),
                Item::Record { budget_bytes, .. } => outline.usage += u64::from(budget_bytes),
                _ => {}
            }
            outline.heads.note(item)
        })?;

        // An entry's `realm` names the partition that owns it. For a group, that must be the main partition,
        // which has the realm's own name and also holds the salt.
        let is_well_formed = |entry: &DirectoryEntry| match entry.key.kind {
            DirectoryKind::Realm => entry.key == realm_key(realm),
            DirectoryKind::Group => entry.key.name.len() == size_of::<GroupId>() && entry.realm == *realm,
            DirectoryKind::Token => entry.key.name.len() == size_of::<Token>(),
            // Neither a wrap tag nor a push handle is longer than this.
            _ => entry.key.name.len() <= 32,
        };
        let streams: HashSet<_> = groups(&outline.names).flat_map(streams_of).collect();
        let is_valid =
            outline.names.iter().all(is_well_formed) && outline.heads.0.keys().all(|it| streams.contains(it));
        if is_valid { Ok(outline) } else { Err(foreign()) }
    }
}

fn groups(names: &[DirectoryEntry]) -> impl Iterator<Item = [u8; 32]> {
    let groups = names
        .iter()
        .filter(|entry| entry.key.kind == DirectoryKind::Group);
    groups.filter_map(|entry| entry.key.name[..].try_into().ok())
}

/// The value of the workspace's `UNFINISHED` record, which exists while an import of it has not been completed. The
/// record keeps the value of the workspace's directory entry, which is absent until the import's last commit.
pub fn mark(target: &Target<'_>) -> Result<Option<Bytes>, Problem> {
    target.read(|store, done| store.get(target.main(), UNFINISHED.into(), done))
}

/// What [`existing`] does if the directory lists the workspace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfListed {
    Accept,
    Fail,
}

impl IfListed {
    fn of(replaces: bool) -> Self {
        if replaces { Self::Accept } else { Self::Fail }
    }
}

/// Returns the value of the workspace's directory entry, or the value that an unfinished import has kept for it.
/// Fails if the workspace is being deleted.
fn existing(target: &Target<'_>, if_listed: IfListed) -> Result<Option<Bytes>, Problem> {
    if let Some(value) = mark(target)? {
        return Ok(Some(value));
    }
    let mut found = target.read(|store, done| store.lookup(vec![realm_key(&target.realm)], done))?;
    match found.pop().flatten() {
        Some(entry) if entry.value == DELETING => Err(Problem::Refused(
            "it is being deleted. Wait until the running relay has finished that, and run this command again"
                .into(),
        )),
        Some(_) if if_listed == IfListed::Fail => Err(Problem::Exists),
        entry => Ok(entry.map(|entry| entry.value)),
    }
}

/// Checks that the workspace in `frames` may be added. It is refused if it exists and `replaces` is false, or if one of
/// its directory names, such as a group id or an invite token, belongs to another workspace.
pub fn check(target: &Target<'_>, frames: &Frames, replaces: bool) -> Result<(), Problem> {
    check_outline(target, &Outline::of(&target.realm, frames)?, replaces).map(drop)
}

/// As [`check`]. Returns the directory entries of the *retired* groups. These are the archived groups whose ids
/// belonged to a deleted workspace, and are now kept from reuse by a placeholder realm.
fn check_outline(
    target: &Target<'_>,
    outline: &Outline,
    replaces: bool,
) -> Result<Vec<DirectoryEntry>, Problem> {
    let existing = existing(target, IfListed::of(replaces));
    // Salts are random, so an existing workspace with the same salt as the archive's is that same workspace, already
    // added.
    if existing == Err(Problem::Exists)
        && outline.salt.is_some()
        && outline.salt == target.read(|store, done| store.get(target.main(), SALT.into(), done))?
    {
        return Err(Problem::Added);
    }
    existing?;

    let mut retired = Vec::new();
    for some in outline.names.chunks(COMMIT_ITEMS) {
        let keys = some.iter().map(|entry| entry.key.clone()).collect();
        let found = target.read(|store, done| store.lookup(keys, done))?;
        for entry in found.into_iter().flatten() {
            // `entry.realm` names the partition that owns the entry, which need not be a workspace's main one.
            let owner = partition_named(&entry.realm.0).map_or_else(|| entry.realm.clone(), |it| it.realm);
            if is_placeholder(&owner) {
                retired.push(entry);
            } else if owner != target.realm {
                let name = hex::encode(&entry.key.name);
                let what = match entry.key.kind {
                    DirectoryKind::Group => format!("group {name}"),
                    DirectoryKind::Token => format!("invite token {name}"),
                    DirectoryKind::WrapTag => format!("wrap tag {name}"),
                    // Only a push handle is left, since the `Realm` entry is always the workspace's own.
                    _ => "push handle".into(),
                };
                return Err(Problem::Refused(format!(
                    "its {what} exists already, in workspace {}",
                    workspace_name(&owner.0).unwrap_or(&owner.0).escape_debug()
                )));
            }
        }
    }
    Ok(retired)
}

/// Writes the workspace. If writing a workspace that did not exist before fails, what was written is removed again. If
/// a relay is running on the store, `directory` is its directory, which is told of the workspace.
pub fn add(
    mut target: Target<'_>,
    frames: &Frames,
    replaces: bool,
    directory: Option<&Directory>,
    reclaim: Reclaim<'_>,
) -> Result<(), Problem> {
    let mut outline = Outline::of(&target.realm, frames)?;
    let own_at = outline
        .names
        .iter()
        .position(|entry| entry.key.kind == DirectoryKind::Realm);
    let own_at = own_at.ok_or_else(|| invalid("it is not in the list of workspaces"))?;
    let mut own = outline.names.remove(own_at);
    let retired_groups = check_outline(&target, &outline, replaces)?;

    // The workspace's shard neither loads nor changes it from here until `target` is dropped.
    target.lock()?;
    let written = existing(&target, IfListed::of(replaces)).and_then(|before| {
        // Being the relay's first workspace is a property of this relay, so that flag is never taken from the archive.
        if let Some(value) = &before
            && value == FIRST_WORKSPACE
        {
            own.value = value.clone();
        } else if own.value == FIRST_WORKSPACE {
            own.value = Bytes::new();
        }

        // The mark replaces the directory entry, and keeps its value for a retry after a crash. The last commit swaps
        // them back, and stores the lowest sequence number for new envelopes.
        let remove_entry = None;
        commit_mark(&target, Some(own.value.clone()), remove_entry, Vec::new())?;
        let existed = before.is_some();
        let written =
            write(&mut target, frames, &outline, existed, &retired_groups, reclaim).and_then(|first_seq| {
                let first_seq = put(FIRST_SEQ, Some(&first_seq.to_be_bytes()));
                let remove_mark = None;
                commit_mark(&target, remove_mark, Some(own.value.clone()), vec![first_seq])
            });

        // A commit that reported failure may have been applied, so a new workspace is undone only if its mark is still
        // there. One with the group ids of a deleted workspace is never undone. That would free the ids, although their
        // sequence numbers have been used.
        if written.is_err() && !existed && retired_groups.is_empty() && matches!(mark(&target), Ok(Some(_))) {
            let _ = undo(&mut target, &outline.names);
        }
        written
    });

    let mut names = outline.names;
    names.push(own);
    if let Some(directory) = directory {
        // The workspace can be listed even after a failure: the old one if the first commit was not applied, or the new
        // one if the last was. It is then announced without the archive's names, which may not have been stored.
        let is_listed = written.is_ok()
            || (matches!(mark(&target), Ok(None)) && existing(&target, IfListed::Accept)?.is_some());
        if is_listed {
            let names = if written.is_ok() { &names[..] } else { &[] };
            announce(directory, target.store, &target.realm, names).map_err(|error| target.failed(error))?;
        }
    }
    written
}

/// Gives up an unfinished import: marks the workspace as being deleted, so that the running relay removes it. Does
/// nothing if there is no such import, or if no relay is running, in which case `directory` is `None`.
pub fn abandon(mut target: Target<'_>, directory: Option<&Directory>) -> Result<(), Problem> {
    let Some(directory) = mark(&target)?.and(directory) else {
        return Ok(());
    };

    target.lock()?;
    target.commit(target.main(), abandonment(&target.realm))?;
    select(target.store, &target.realm)
        .and_then(|all| announce(directory, target.store, &target.realm, &all.names))
        .map_err(|error| target.failed(error))
}

/// Releases the group ids in `names`, so that an imported workspace can claim them. `target` is the placeholder realm
/// that has kept them from reuse since their workspace was deleted.
pub fn give_up(target: &Target<'_>, names: &Frames) -> Result<(), Problem> {
    let mut batch = ControlBatch::default();
    names.items(|item, _| {
        if let Item::Name { kind, name, .. } = item {
            let key = DirectoryKey {
                kind,
                name: name.into(),
            };
            batch.directory.push((key, None));
        }
        Ok::<_, io::Error>(())
    })?;
    target.commit(target.main(), batch)
}

/// The workspace whose archived items are in `frames`. `None` if they lack the directory entry that lists it.
pub fn realm_in(frames: &Frames) -> io::Result<Option<RealmId>> {
    let mut realm = None;
    frames.items(|item, _| {
        if let Item::Name {
            kind: DirectoryKind::Realm,
            owner,
            ..
        } = item
        {
            realm = Some(RealmId(owner.into()));
        }
        Ok::<_, io::Error>(())
    })?;
    Ok(realm)
}

fn put(key: &[u8], value: Option<&[u8]>) -> Write {
    Write {
        key: key.into(),
        value: value.map(Bytes::copy_from_slice),
    }
}

/// Sets the workspace's `UNFINISHED` record to `mark` and its directory entry to `entry`, in one commit with `writes`.
/// `None` removes either.
fn commit_mark(
    target: &Target<'_>,
    mark: Option<Bytes>,
    entry: Option<Bytes>,
    mut writes: Vec<Write>,
) -> Result<(), Problem> {
    writes.push(put(UNFINISHED, mark.as_deref()));
    let directory = vec![(realm_key(&target.realm), entry)];
    target.commit(
        target.main(),
        ControlBatch {
            writes,
            directory,
            ..ControlBatch::default()
        },
    )
}

/// Writes all of the workspace except the directory entry that lists it. Returns the first sequence number for new
/// envelopes, which is above any that its clients can have seen. `existed` says whether the store had the workspace
/// before, complete or unfinished.
fn write(
    target: &mut Target<'_>,
    frames: &Frames,
    outline: &Outline,
    existed: bool,
    retired: &[DirectoryEntry],
    reclaim: Reclaim<'_>,
) -> Result<u64, Problem> {
    // Clear even a workspace that is not listed. A store that was restored from the export of a running relay can hold
    // records of such a workspace.
    let keeps_totals = existed;
    let mut highest_seq = clear(target, keeps_totals)?;

    // Keep the usage totals that the store has for this workspace, so that a restore does not turn them back.
    let totals = Partition::new(target.realm.clone(), TOTALS_PART);
    let has_totals = existed
        && !target
            .read(|store, done| store.load(totals.clone(), done))?
            .is_empty();
    let skipped = has_totals.then(|| totals.name());

    // The streams of retired groups still tell which sequence numbers have been used.
    for stream in groups(retired).flat_map(streams_of) {
        highest_seq = highest_seq.max(target.reset(stream)?.unwrap_or(0));
    }
    // Each placeholder realm releases its retired group ids, so that they can be claimed below. `reclaim` needs only
    // the kind and the name of each, so the other fields stay empty.
    let by_placeholder = retired.chunk_by(|a, b| a.realm == b.realm);
    for some in by_placeholder.flat_map(|owned| owned.chunks(COMMIT_ITEMS)) {
        let names = some.iter().map(|DirectoryEntry { key, .. }| Item::Name {
            kind: key.kind,
            name: &key.name,
            owner: "",
            value: &[],
        });
        reclaim(&some[0].realm, frames::of(names))?;
    }

    // The order lets `clear` find everything after an interruption. It finds a group's streams and DROP records through
    // the group's directory entry, so the groups are claimed before the items are written. It finds the other directory
    // names, such as invite tokens, through the records, so those names are claimed afterwards.
    let (groups, others): (Vec<_>, Vec<_>) = outline
        .names
        .iter()
        .partition(|entry| entry.key.kind == DirectoryKind::Group);
    set_names(target, groups, NameChange::Claim)?;
    // Reset the streams of all groups, because even an unowned group id can have records: after an interrupted removal,
    // or after the restore of a running relay's export.
    for stream in self::groups(&outline.names).flat_map(streams_of) {
        highest_seq = highest_seq.max(target.reset(stream)?.unwrap_or(0));
    }

    write_items(target, frames, skipped.as_ref())?;
    target.flush(Some(outline.usage))?;
    set_names(target, others, NameChange::Claim)?;

    let heads = outline
        .heads
        .0
        .iter()
        .filter(|(stream, _)| stream.kind == Kind::ENVELOPES);
    let used = heads
        .map(|(_, head)| *head)
        .chain([highest_seq, outline.first_seq, target.store.first_seq()]);
    Ok(first_seq_of_copy(used.max().unwrap_or(0), target.host.now()))
}

/// Control records of one partition that are gathered for one commit.
struct OpenBatch {
    partition: String,
    batch: ControlBatch,
    /// The bytes of the records' values.
    bytes: usize,
}

impl OpenBatch {
    /// Whether the batch can take another record.
    fn takes(&self, partition: &str, value: &[u8]) -> bool {
        self.partition == partition
            && self.batch.writes.len() < COMMIT_ITEMS
            && self.bytes + value.len() <= WRITE_BYTES
    }

    fn commit(self, target: &Target<'_>) -> Result<(), Problem> {
        target.commit(partition(&self.partition)?, self.batch)
    }
}

/// Commits the control records in batches, and pushes the other items to `target`. The archived records of the
/// partition named `skipped` are left out, so that it stays as it is in the store.
fn write_items(target: &mut Target<'_>, frames: &Frames, skipped: Option<&RealmId>) -> Result<(), Problem> {
    let mut open: Option<OpenBatch> = None;
    frames.items(|item, chunk| {
        let Item::Control {
            partition,
            key,
            value,
        } = item
        else {
            return target.push(item, chunk);
        };
        if skipped.is_some_and(|skipped| *skipped.0 == *partition) {
            return Ok(());
        }

        if let Some(full) = open.take_if(|open| !open.takes(partition, value)) {
            full.commit(target)?;
        }
        let open = open.get_or_insert_with(|| OpenBatch {
            partition: partition.into(),
            batch: ControlBatch::default(),
            bytes: 0,
        });
        open.batch.writes.push(put(key, Some(value)));
        open.bytes += value.len();
        Ok(())
    })?;

    match open {
        Some(last) => last.commit(target),
        None => Ok(()),
    }
}

fn partition(name: &str) -> io::Result<Partition> {
    partition_named(name).ok_or_else(|| invalid("a partition is not a workspace's"))
}

/// What [`set_names`] does with each name.
#[derive(Clone, Copy)]
enum NameChange {
    Claim,
    Release,
}

/// Claims or releases names, each in a commit to the partition that owns it.
fn set_names<'a>(
    target: &Target<'_>,
    names: impl IntoIterator<Item = &'a DirectoryEntry>,
    change: NameChange,
) -> Result<(), Problem> {
    let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in names {
        let value = match change {
            NameChange::Claim => Some(entry.value.clone()),
            NameChange::Release => None,
        };
        by_owner
            .entry(&entry.realm)
            .or_default()
            .push((entry.key.clone(), value));
    }

    for (owner, changes) in by_owner {
        for some in changes.chunks(COMMIT_ITEMS) {
            let batch = ControlBatch {
                directory: some.into(),
                ..ControlBatch::default()
            };
            target.commit(partition(&owner.0)?, batch)?;
        }
    }
    Ok(())
}

/// Removes the workspace's data, and returns the highest sequence number that any of its streams had.
///
/// The `UNFINISHED` record stays, and so do the workspace's group ids, because other nodes cache them. With
/// `keeps_totals` its usage totals stay too, so that replacing a workspace does not turn them back.
fn clear(target: &Target<'_>, keeps_totals: bool) -> Result<u64, Problem> {
    let old = select(target.store, &target.realm).map_err(|error| target.failed(error))?;
    let names = old
        .names
        .iter()
        .filter(|entry| entry.key.kind != DirectoryKind::Group);
    set_names(target, names, NameChange::Release)?;

    for partition in old.partitions {
        if keeps_totals && partition.part == TOTALS_PART {
            continue;
        }
        // Earlier releases allowed a workspace's name to equal the name of another workspace's partition. If such a
        // workspace exists, the records are its own and must stay.
        let key = realm_key(&partition.name());
        let owner = target.read(|store, done| store.lookup(vec![key], done))?;
        if partition != target.main() && owner.iter().any(Option::is_some) {
            continue;
        }
        clear_partition(target, &partition)?;
    }

    let mut highest = 0;
    for stream in old.streams {
        highest = target.reset(stream)?.unwrap_or(0).max(highest);
    }
    Ok(highest)
}

/// Deletes all records of a partition, except the mark of an unfinished workspace.
fn clear_partition(target: &Target<'_>, partition: &Partition) -> Result<(), Problem> {
    let mut from = Some(Vec::new());
    while let Some(start) = from {
        let page = target.read(|store, done| store.scan(partition.clone(), start, WRITE_BYTES, done))?;
        from = page.last().map(|(key, _)| key_after(key));

        for some in page.chunks(COMMIT_ITEMS) {
            let keys = some.iter().map(|(key, _)| key).filter(|key| *key != UNFINISHED);
            let batch = ControlBatch {
                writes: keys.map(|key| put(key, None)).collect(),
                ..ControlBatch::default()
            };
            target.commit(partition.clone(), batch)?;
        }
    }
    Ok(())
}

/// Removes a new workspace that is unfinished.
fn undo(target: &mut Target<'_>, names: &[DirectoryEntry]) -> Result<(), Problem> {
    target.discard();
    clear(target, false)?;
    target.flush(Some(0))?;

    for some in names.chunks(COMMIT_ITEMS) {
        let keys = some.iter().map(|entry| entry.key.clone()).collect();
        let found = target.read(|store, done| store.lookup(keys, done))?;
        let ours = found.iter().flatten().filter(|entry| entry.realm == target.realm);
        set_names(target, ours, NameChange::Release)?;
    }

    commit_mark(target, None, None, Vec::new())
}
