//! Reads a store for an export, and remembers when the last one succeeded.
//!
//! A running relay has locked its embedded store. For one workspace or an increment, a snapshot would cost as much as a
//! full export, so the relay reads the live store and leaves the result in the export's folder.

use crate::protocols::weald::blob::lacks_claimed;
use crate::server::running::Running;
use crate::server::snapshot::EXPORT_FOLDER;
use drover_engine::internal::ReferencesExt as _;
use drover_engine::weald::blob::{References, ledger_prefixes};
use drover_engine::weald::bootstrap::realm_key;
use drover_engine::weald::transfer::select;
use drover_storage::archive::{Scope, Source, State, dump_since};
use drover_storage::blob::ObjectName;
use drover_storage::embedded::Embedded;
use drover_storage::folder::Space;
use drover_storage::internal::{StateExt as _, frames};
use drover_storage::{RealmId, Store, StoreError, wait};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The file in the data folder through which the export command tells the relay what the previous backup holds (its
/// `State`), so that only the changes are read.
pub(crate) const PREVIOUS_FILE: &str = "export.since";
/// The file in the export's folder that holds the exported data, as a series of archive chunks.
pub(crate) const CHUNKS_FILE: &str = "chunks";
/// The file in the export's folder that holds the new `State`, which describes what the backup holds once these chunks
/// are added.
pub(crate) const STATE_FILE: &str = "state";
/// The file in the data folder that holds the Unix time of the last backup, in seconds.
const LAST_BACKUP_FILE: &str = "last-backup";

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
    sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<Option<Vec<u8>>> {
    let failed = |error: StoreError| io::Error::other(error.explain(store));
    let Some(realm) = workspace else {
        return dump_since(store, source, ledger_prefixes, Scope::All, previous, sink).map(Some);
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
        ledger_prefixes,
        Scope::Realm(realm, &selection),
        previous,
        sink,
    )
    .map(Some)
}

/// Exports the running relay's store, or one workspace, into the export's folder with [`read`]. Returns whether the
/// object store lacks all of a sample of the media objects in use, or `None` if there is no such workspace. Blocks.
pub(in crate::server) fn read_running(
    running: &Running,
    workspace: Option<&RealmId>,
) -> io::Result<Option<bool>> {
    let data_dir = running.config.data_dir();
    // The export command writes this file anew for each request. For a full backup it describes no data, and holds only
    // the key of the hashes by which later increments are compared.
    let previous = previous_state(&fs::read(data_dir.join(PREVIOUS_FILE))?)?;
    fs::remove_file(data_dir.join(PREVIOUS_FILE))?;

    let folder = data_dir.join(EXPORT_FOLDER);
    fs::create_dir(&folder)?;
    let mut chunks = File::create(folder.join(CHUNKS_FILE))?;
    let mut sink = |chunk: &[u8]| {
        check_room(&folder, chunk.len())?;
        frames::write(&mut chunks, chunk)
    };

    // The control records are buffered in a temporary file, so check first that the disk has room for as many as the
    // previous backup had. For a full backup that size is 0.
    check_room(&folder, previous.control_bytes())?;
    let source = Source::Live(tempfile::tempfile_in(&folder)?);
    let Some(state) = read(&*running.store, source, workspace, &previous, &mut sink)? else {
        return Ok(None);
    };

    check_room(&folder, state.len())?;
    fs::write(folder.join(STATE_FILE), state)?;

    // The sample is drawn from the whole store, so it is not taken for the export of one workspace.
    let lacks_objects = match running.media.get() {
        Some(media) if workspace.is_none() => lacks_claimed(&*running.store, &media.objects),
        _ => false,
    };
    Ok(Some(lacks_objects))
}

/// The page size of `claims`, which lists the media objects that are in use. Only the last page may be shorter.
pub(crate) const CLAIMS_PAGE: usize = 20_000;

/// A media object that a workspace claims, that is, has recorded as in use. A relay of an earlier release sends only
/// the first two fields, as an array.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// When the object was claimed, in Unix milliseconds.
    #[serde(default)]
    pub(crate) claimed_ms: u64,
    /// Whether the object store had the object when its workspace recorded it as in use. `None` if the relay that ran
    /// at that time did not note this.
    #[serde(default)]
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
        was_stored: object.was_stored,
    });
    Ok(claims.collect())
}

/// Fails if writing `bytes` in the folder would leave less free disk space than the embedded store keeps in reserve.
pub(crate) fn check_room(folder: &Path, bytes: usize) -> io::Result<()> {
    match Space::of(folder).map(|space| space.free_bytes) {
        Some(free) if free < Embedded::RESERVE_BYTES + bytes as u64 => Err(io::Error::other(
            "too little free space in the relay's data folder",
        )),
        _ => Ok(()),
    }
}

/// Notes that a backup has succeeded now.
pub(crate) fn note_backup(data_dir: &Path) -> io::Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let file = tempfile::NamedTempFile::new_in(data_dir)?;
    // The backup may run as root, so the file is made readable by all, including the relay's user.
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
    fs::write(&file, format!("{}\n", now.as_secs()))?;
    file.as_file().sync_all()?;
    Ok(file.persist(data_dir.join(LAST_BACKUP_FILE)).map(drop)?)
}

/// The Unix time of the last backup, in seconds; 0 if there was none.
pub(crate) fn last_backup_s(data_dir: &Path) -> u64 {
    let text = fs::read_to_string(data_dir.join(LAST_BACKUP_FILE)).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}
