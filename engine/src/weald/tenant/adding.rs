//! Checks and writes one workspace.
//!
//! Its first commit takes the workspace off the list and marks it as unfinished, which keeps it from being loaded. What it
//! had is then cleared, and the new data is written. The last commit removes the mark and lists the workspace. After a
//! crash the mark is still there, and everything is repeated.

use super::transfer::{SALT, TOTALS_PART, abandonment, announce, partition_named, select, streams_of};
use crate::core::adding::{COMMIT_ITEMS, Frames, Heads, Problem, Target, WRITE_BYTES, invalid};
use crate::weald::ids::workspace_name;
use crate::weald::realm::bootstrap::{FIRST_WORKSPACE, realm_key};
use crate::weald::realm::directory::Directory;
use crate::weald::realm::names::{DELETING, is_placeholder};
use crate::weald::realm::records::{FIRST_SEQ, UNFINISHED};
use bytes::Bytes;
use drover_storage::archive::Item;
use drover_storage::control::{ControlBatch, DirectoryEntry, DirectoryKey, DirectoryKind, Write};
use drover_storage::internal::frames;
use drover_storage::stream::Kind;
use drover_storage::{Partition, RealmId, first_seq_of_copy};
use drover_wire::hex;
use std::collections::{BTreeMap, HashSet};
use std::io;

/// Has the owner of a placeholder realm call [`give_up`] with these frames. A placeholder owns the groups of a deleted workspace.
pub type Reclaim<'a> = &'a dyn Fn(&RealmId, Vec<u8>) -> Result<(), Problem>;

/// What a first reading of a workspace's items finds.
#[derive(Default)]
struct Outline {
    /// Its directory entries, its own among them.
    names: Vec<DirectoryEntry>,
    salt: Option<Bytes>,
    heads: Heads,
    first_seq: u64,
    usage: u64,
}

impl Outline {
    /// Fails if an item is not the workspace's.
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
                Item::FirstSeq(seq) => outline.first_seq = seq,
                Item::Control {
                    key: FIRST_SEQ,
                    value,
                    ..
                } => {
                    outline.first_seq = outline
                        .first_seq
                        .max(value.try_into().map_or(0, u64::from_be_bytes));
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
        let is_well_formed = |entry: &DirectoryEntry| match entry.key.kind {
            DirectoryKind::Realm => entry.key == realm_key(realm),
            DirectoryKind::Group => entry.key.name.len() == 32 && entry.realm == *realm,
            DirectoryKind::Token => entry.key.name.len() == 16,
            _ => entry.key.name.len() <= 32,
        };
        let streams: HashSet<_> = groups(&outline.names).flat_map(streams_of).collect();
        let is_valid =
            outline.names.iter().all(is_well_formed) && outline.heads.0.keys().all(|it| streams.contains(it));
        is_valid.then_some(outline).ok_or_else(foreign)
    }
}

fn groups(names: &[DirectoryEntry]) -> impl Iterator<Item = [u8; 32]> {
    let groups = names
        .iter()
        .filter(|entry| entry.key.kind == DirectoryKind::Group);
    groups.filter_map(|entry| entry.key.name[..].try_into().ok())
}

/// The value of the workspace's mark, if it is unfinished.
pub fn mark(target: &Target<'_>) -> Result<Option<Bytes>, Problem> {
    target.read(|store, done| store.get(target.main(), UNFINISHED.into(), done))
}

/// Whether the workspace may be written. If it exists or is unfinished, returns the value of its directory entry.
fn existing(target: &Target<'_>, replaces: bool) -> Result<Option<Bytes>, Problem> {
    if let Some(value) = mark(target)? {
        return Ok(Some(value));
    }
    let mut found = target.read(|store, done| store.lookup(vec![realm_key(&target.realm)], done))?;
    match found.pop().flatten() {
        Some(entry) if entry.value == DELETING => Err(Problem::Refused("it is being deleted".into())),
        Some(_) if !replaces => Err(Problem::Exists),
        entry => Ok(entry.map(|entry| entry.value)),
    }
}

/// Refuses a workspace that exists, or whose names another has.
pub fn check(target: &Target<'_>, frames: &Frames, replaces: bool) -> Result<(), Problem> {
    check_outline(target, &Outline::of(&target.realm, frames)?, replaces).map(drop)
}

/// As [`check`]. Returns the entries of groups that a placeholder has.
fn check_outline(
    target: &Target<'_>,
    outline: &Outline,
    replaces: bool,
) -> Result<Vec<DirectoryEntry>, Problem> {
    let existing = existing(target, replaces);
    // A salt is random, so a workspace that has the file's came from there.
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
        for entry in target
            .read(|store, done| store.lookup(keys, done))?
            .into_iter()
            .flatten()
        {
            let owner = partition_named(&entry.realm.0).map_or_else(|| entry.realm.clone(), |it| it.realm);
            if is_placeholder(&owner) {
                retired.push(entry);
            } else if owner != target.realm {
                let name = hex::encode(&entry.key.name);
                let what = match entry.key.kind {
                    DirectoryKind::Group => format!("group {name}"),
                    DirectoryKind::Token => format!("invite token {name}"),
                    DirectoryKind::WrapTag => format!("wrap tag {name}"),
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

/// Writes the workspace. If a new one fails, what was written of it is removed again. `directory` is that of a running
/// relay.
pub fn add(
    mut target: Target<'_>,
    frames: &Frames,
    replaces: bool,
    directory: Option<&Directory>,
    reclaim: Reclaim<'_>,
) -> Result<(), Problem> {
    let mut outline = Outline::of(&target.realm, frames)?;
    let own = outline
        .names
        .iter()
        .position(|entry| entry.key.kind == DirectoryKind::Realm);
    let mut own = outline
        .names
        .remove(own.ok_or_else(|| invalid("it is not in the list of workspaces"))?);
    let retired = check_outline(&target, &outline, replaces)?;
    target.hold()?;
    let written = existing(&target, replaces).and_then(|before| {
        // Which workspace is the relay's first does not move with the data.
        if own.value == FIRST_WORKSPACE {
            own.value = Bytes::new();
        }
        own.value = before
            .clone()
            .filter(|value| value == FIRST_WORKSPACE)
            .unwrap_or(own.value.clone());
        commit_mark(&target, Some(own.value.clone()), None, Vec::new())?;
        let written =
            write(&mut target, frames, &outline, before.is_some(), &retired, reclaim).and_then(|first_seq| {
                let first_seq = put(FIRST_SEQ, Some(&first_seq.to_be_bytes()));
                commit_mark(&target, None, Some(own.value.clone()), vec![first_seq])
            });
        // Retired groups must never become free, and a commit that failed may have been applied.
        if written.is_err() && before.is_none() && retired.is_empty() && matches!(mark(&target), Ok(Some(_)))
        {
            let _ = undo(&mut target, &outline.names);
        }
        written
    });
    let mut names = outline.names;
    names.push(own);
    if let Some(directory) = directory {
        let is_listed =
            written.is_ok() || (matches!(mark(&target), Ok(None)) && existing(&target, true)?.is_some());
        if is_listed {
            let names = if written.is_ok() { &names[..] } else { &[] };
            announce(directory, target.store, &target.realm, names).map_err(|error| target.failed(error))?;
        }
    }
    written
}

/// If the workspace is unfinished, lists it as being deleted.
pub fn abandon(mut target: Target<'_>, directory: Option<&Directory>) -> Result<(), Problem> {
    let Some(directory) = mark(&target)?.and(directory) else {
        return Ok(());
    };
    target.hold()?;
    target.commit(target.main(), abandonment(&target.realm))?;
    select(target.store, &target.realm)
        .and_then(|all| announce(directory, target.store, &target.realm, &all.names))
        .map_err(|error| target.failed(error))
}

/// Releases a placeholder's groups.
pub fn give_up(target: &Target<'_>, names: &Frames) -> Result<(), Problem> {
    let mut batch = ControlBatch::default();
    names.items(|item, _| {
        if let Item::Name { kind, name, .. } = item {
            batch.directory.push((
                DirectoryKey {
                    kind,
                    name: name.into(),
                },
                None,
            ));
        }
        Ok::<_, io::Error>(())
    })?;
    target.commit(target.main(), batch)
}

/// The workspace that these frames hold.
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

/// Sets or removes the mark and the workspace's own directory entry.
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

/// Writes everything but the workspace's own entry. Returns a number above all that its clients can have seen.
fn write(
    target: &mut Target<'_>,
    frames: &Frames,
    outline: &Outline,
    has_data: bool,
    retired: &[DirectoryEntry],
    reclaim: Reclaim<'_>,
) -> Result<u64, Problem> {
    // A restored live export can hold records of a workspace that it does not list.
    let mut highest = clear(target, has_data)?;
    // What was used stays used, so a restore does not turn the totals back.
    let totals = Partition::new(target.realm.clone(), TOTALS_PART);
    let has_totals = has_data
        && !target
            .read(|store, done| store.load(totals.clone(), done))?
            .is_empty();
    let kept = has_totals.then(|| totals.name());
    for stream in groups(retired).flat_map(streams_of) {
        highest = highest.max(target.reset(stream)?.unwrap_or(0));
    }
    for some in retired
        .chunk_by(|a, b| a.realm == b.realm)
        .flat_map(|owned| owned.chunks(COMMIT_ITEMS))
    {
        let names = some.iter().map(|DirectoryEntry { key, .. }| Item::Name {
            kind: key.kind,
            name: &key.name,
            owner: "",
            value: &[],
        });
        reclaim(&some[0].realm, frames::of(names))?;
    }
    // `clear` finds streams and anchors through the groups, and the other names through the records.
    let (groups, others): (Vec<_>, Vec<_>) = outline
        .names
        .iter()
        .partition(|entry| entry.key.kind == DirectoryKind::Group);
    set_names(target, groups, true)?;
    // A free id can have a used stream: after an interrupted removal, or the restore of a live export.
    for stream in self::groups(&outline.names).flat_map(streams_of) {
        highest = highest.max(target.reset(stream)?.unwrap_or(0));
    }
    let mut open: Option<(String, ControlBatch, usize)> = None;
    let commit = |target: &Target<'_>, open: Option<(String, ControlBatch, usize)>| match open {
        Some((name, batch, _)) => target.commit(partition(&name)?, batch),
        None => Ok(()),
    };
    frames.items(|item, chunk| {
        let Item::Control {
            partition,
            key,
            value,
        } = item
        else {
            return target.push(item, chunk);
        };
        if kept.as_ref().is_some_and(|kept| *kept.0 == *partition) {
            return Ok(());
        }
        let is_full = |(name, batch, bytes): &mut (String, ControlBatch, usize)| {
            name != partition || batch.writes.len() == COMMIT_ITEMS || *bytes + value.len() > WRITE_BYTES
        };
        commit(target, open.take_if(is_full))?;
        let (_, batch, bytes) = open.get_or_insert_with(|| (partition.into(), ControlBatch::default(), 0));
        batch.writes.push(put(key, Some(value)));
        *bytes += value.len();
        Ok(())
    })?;
    commit(target, open)?;
    target.flush(Some(outline.usage))?;
    set_names(target, others, true)?;
    let heads = outline
        .heads
        .0
        .iter()
        .filter(|(stream, _)| stream.kind == Kind::ENVELOPES);
    let used = heads
        .map(|(_, head)| *head)
        .chain([highest, outline.first_seq, target.store.first_seq()]);
    Ok(first_seq_of_copy(used.max().unwrap_or(0), target.host.now()))
}

fn partition(name: &str) -> io::Result<Partition> {
    partition_named(name).ok_or_else(|| invalid("a partition is not a workspace's"))
}

/// Claims or releases names.
fn set_names<'a>(
    target: &Target<'_>,
    names: impl IntoIterator<Item = &'a DirectoryEntry>,
    claims: bool,
) -> Result<(), Problem> {
    let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in names {
        let change = (entry.key.clone(), claims.then(|| entry.value.clone()));
        by_owner.entry(&entry.realm).or_default().push(change);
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

/// Removes everything but the mark and the groups' ids, which other nodes have cached. Returns the highest head.
fn clear(target: &Target<'_>, keeps_totals: bool) -> Result<u64, Problem> {
    let old = select(target.store, &target.realm).map_err(|error| target.failed(error))?;
    set_names(
        target,
        old.names
            .iter()
            .filter(|entry| entry.key.kind != DirectoryKind::Group),
        false,
    )?;
    for partition in old
        .partitions
        .into_iter()
        .filter(|it| !(keeps_totals && it.part == TOTALS_PART))
    {
        // Earlier releases allowed a workspace to have the name of another's partition.
        let key = realm_key(&partition.name());
        let owner = target.read(|store, done| store.lookup(vec![key], done))?;
        if partition != target.main() && owner.iter().any(Option::is_some) {
            continue;
        }
        let mut from = Some(Vec::new());
        while let Some(start) = from {
            let page = target.read(|store, done| store.scan(partition.clone(), start, WRITE_BYTES, done))?;
            from = page.last().map(|(key, _)| [&key[..], &[0]].concat());
            for some in page.chunks(COMMIT_ITEMS) {
                let keys = some.iter().map(|(key, _)| key).filter(|key| *key != UNFINISHED);
                let writes = keys.map(|key| put(key, None)).collect();
                target.commit(
                    partition.clone(),
                    ControlBatch {
                        writes,
                        ..ControlBatch::default()
                    },
                )?;
            }
        }
    }
    let mut heads = old.streams.into_iter().map(|stream| target.reset(stream));
    heads.try_fold(0, |highest, head| Ok(head?.unwrap_or(0).max(highest)))
}

/// Removes a new workspace that is unfinished.
fn undo(target: &mut Target<'_>, names: &[DirectoryEntry]) -> Result<(), Problem> {
    target.discard();
    clear(target, false)?;
    target.flush(Some(0))?;
    for some in names.chunks(COMMIT_ITEMS) {
        let keys = some.iter().map(|entry| entry.key.clone()).collect();
        let found = target.read(|store, done| store.lookup(keys, done))?;
        set_names(
            target,
            found.iter().flatten().filter(|entry| entry.realm == target.realm),
            false,
        )?;
    }
    commit_mark(target, None, None, Vec::new())
}
