//! Reads a store for an export, and remembers when the last one succeeded.

use drover_common::atomic_file::{self, IfExists};
use drover_common::folder::Space;
use drover_engine::weald::blob::{References, ledger_prefixes};
use drover_engine::weald::bootstrap::realm_key;
use drover_engine::weald::tenant::ExportedWorkspaces;
use drover_engine::weald::transfer::{is_mark, next_seqs, select, unfinished};
use drover_storage::archive::{Rules, Scope, Source, State, dump_since, frames};
use drover_storage::blob::ObjectName;
use drover_storage::embedded::Embedded;
use drover_storage::{RealmId, Store, StoreError, wait};
use drover_wire::hex;
use drover_wire::id::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The file in the data folder through which the export command tells the relay what the previous backup holds (its
/// `State`), so that only the changes are read.
pub(crate) const PREVIOUS_FILE: &str = "export.since";
/// The file in the data folder that holds the Unix time of the last backup, in seconds.
const LAST_BACKUP_FILE: &str = "last-backup";
/// The file in the data folder that holds the number of workspaces which the last backup has left out.
const LEFT_OUT_FILE: &str = "last-backup-left-out";

/// Decodes the `State` that an export starts from. `bytes` is the encoded state of the previous backup or, for the full
/// backup that begins a chain of increments, only that chain's key.
pub(crate) fn previous_state(bytes: &[u8]) -> io::Result<State> {
    let state = match bytes.try_into() {
        Ok(key) => Some(State::empty(key)),
        Err(_) => State::decode(bytes),
    };
    state.ok_or_else(|| frames::invalid("the state in its manifest is malformed"))
}

/// Exports the whole store, or one workspace, to `sink`. `previous` describes the last backup, and whatever that backup
/// already holds is left out. Returns the encoded `State` for the next incremental backup, or `None` if there is no
/// such workspace. That `State` lists no media objects yet.
///
/// `source` says whether the store may change meanwhile. If so, a workspace's control records are read until two
/// readings agree, except those of the media ledger (`ledger_prefixes`), which may be from a later moment.
pub(crate) fn read(
    store: &dyn Store,
    source: Source,
    workspace: Option<&RealmId>,
    previous: &State,
    chunk_bytes: usize,
    sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<Option<Vec<u8>>> {
    let failed = |error: StoreError| io::Error::other(error.explain(store));
    let rules = Rules {
        independent: ledger_prefixes,
        is_mark,
        interpreter: Some(Box::<ExportedWorkspaces>::default()),
    };
    let Some(realm) = workspace else {
        return dump_since(store, source, rules, Scope::All, previous, chunk_bytes, sink).map(Some);
    };

    let found = wait(|done| store.lookup(vec![realm_key(realm)], done)).map_err(failed)?;
    if found.iter().all(Option::is_none) {
        return Ok(None);
    }

    // The dump calls this to list everything that the workspace has in the store.
    let selection = || select(store, realm).map_err(failed);
    dump_since(
        store,
        source,
        rules,
        Scope::Realm(realm, &selection),
        previous,
        chunk_bytes,
        sink,
    )
    .map(Some)
}

/// Reads the state that the export command has left in [`PREVIOUS_FILE`], and removes that file.
pub(super) fn take_previous(data_dir: &Path) -> io::Result<State> {
    let path = data_dir.join(PREVIOUS_FILE);
    let previous = previous_state(&fs::read(&path)?)?;
    fs::remove_file(path)?;
    Ok(previous)
}

/// The page size of `claims`, which lists the media objects that are in use. Only the last page may be shorter.
pub(crate) const CLAIMS_PAGE: usize = 20_000;

/// A media object that a workspace claims, that is, has recorded as in use.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// When the object was claimed, in Unix milliseconds.
    pub(crate) claimed_ms: u64,
    /// When the object's latest upload was reserved, in Unix milliseconds. A relay of release 0.13.0 does not say.
    pub(crate) reserved_ms: Option<u64>,
    /// Whether the object store had the object when its workspace recorded it as in use. `None` if the relay that ran
    /// at that time did not note this.
    pub(crate) was_stored: Option<bool>,
}

/// One page of the media objects that workspaces have recorded as in use, beginning after the object named `after`.
/// Blocks.
pub(crate) fn claims(
    store: &dyn Store,
    workspace: Option<&RealmId>,
    after: Option<&str>,
) -> Result<Vec<Claim>, StoreError> {
    let after = after.and_then(ObjectName::parse);
    let page = References(store).claimed(workspace, after.as_ref(), CLAIMS_PAGE)?;
    let claims = page.into_iter().map(|object| Claim {
        name: object.name.as_str().into(),
        bytes: object.bytes,
        claimed_ms: object.claimed_ms,
        reserved_ms: Some(object.reserved_ms),
        was_stored: object.was_stored,
    });
    Ok(claims.collect())
}

/// The page size of [`groups`]. A page is about 10 MB of JSON, well within what the command accepts.
pub(crate) const GROUPS_PAGE: usize = 100_000;

/// A group that the store knows.
#[derive(Serialize, Deserialize)]
pub(crate) struct Group {
    /// The group's id, in hex.
    pub(crate) id: String,
    /// The number of the group's next envelope. `None` if it belongs to no whole workspace.
    pub(crate) next_seq: Option<u64>,
}

/// Parses a [`Group::id`].
pub(crate) fn group_id(text: &str) -> Option<GroupId> {
    GroupId::from_slice(&hex::decode(text)?)
}

/// One page of the groups of a store that does not change, beginning after the id `after`. Blocks.
pub(crate) fn groups(
    store: &dyn Store,
    workspace: Option<&RealmId>,
    after: Option<&str>,
) -> Result<Vec<Group>, StoreError> {
    let page = next_seqs(store, workspace, after.and_then(group_id), GROUPS_PAGE)?;
    let groups = page.into_iter().map(|(id, next_seq)| Group {
        id: hex::encode(&id.0),
        next_seq,
    });
    Ok(groups.collect())
}

/// Whether the import of any workspace has begun and not finished. Blocks.
pub(crate) fn is_importing(store: &dyn Store) -> Result<bool, StoreError> {
    let known_to_be_whole = HashSet::new();
    Ok(!unfinished(store, known_to_be_whole)?.is_empty())
}

/// Fails if writing `bytes` in the folder would leave less free disk space than the embedded store keeps in reserve.
pub(crate) fn check_room(folder: &Path, bytes: usize) -> io::Result<()> {
    check_leaves_free(folder, bytes, Embedded::RESERVE_BYTES)
}

/// Fails if writing `bytes` in the folder would leave less than `reserve_bytes` of its disk free.
pub(crate) fn check_leaves_free(folder: &Path, bytes: usize, reserve_bytes: u64) -> io::Result<()> {
    match Space::of(folder).map(|space| space.free_bytes) {
        Some(free) if free < reserve_bytes + bytes as u64 => Err(io::Error::other(
            "too little free space in the relay's data folder",
        )),
        _ => Ok(()),
    }
}

/// Notes that a backup has succeeded now, and how many workspaces it has `left_out`.
pub(crate) fn note_backup(data_dir: &Path, left_out: usize) -> io::Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    // The time comes last, so that a backup which lacks a workspace never looks both fresh and whole.
    write_number(data_dir, LEFT_OUT_FILE, left_out as u64)?;
    write_number(data_dir, LAST_BACKUP_FILE, now.as_secs())
}

/// The Unix time of the last backup, in seconds; 0 if there was none.
pub(crate) fn last_backup_s(data_dir: &Path) -> u64 {
    read_number(data_dir, LAST_BACKUP_FILE)
}

/// The number of workspaces that the last backup has left out, because their import had not finished.
pub(crate) fn last_backup_left_out(data_dir: &Path) -> u64 {
    read_number(data_dir, LEFT_OUT_FILE)
}

fn write_number(data_dir: &Path, name: &str, number: u64) -> io::Result<()> {
    // The backup may run as root, so the file is made readable by all, including the relay's user.
    let text = format!("{number}\n");
    atomic_file::write(&data_dir.join(name), text.as_bytes(), 0o644, IfExists::Replace)
}

/// The number in a file of the data folder; 0 if there is none.
fn read_number(data_dir: &Path, name: &str) -> u64 {
    let text = fs::read_to_string(data_dir.join(name)).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}
