//! Read access to the configured store, whether or not a relay is serving from it.
//!
//! A database is read live, and a stopped relay's embedded store directly. A running relay locks its embedded store, so
//! an export has it write a snapshot, or only what is wanted, into the data folder, reads that, and removes it.

use crate::base::config::Config;
use crate::base::database::{cluster, read_keyspace};
use crate::base::database::{open_embedded, store_failure};
use crate::base::failure::Failure;
use crate::cli::remote::{ask_patiently_as_operator, refuse_a_stray_store, unexpected};
use crate::protocols::weald::inspect::NO_SUCH;
use crate::server::snapshot::EXPORT_FOLDER;
use crate::server::transfer::describe;
use crate::server::transfer::export::{CHUNKS_FILE, PREVIOUS_FILE, STATE_FILE};
use crate::server::transfer::frames::Frames;
use crate::server::transfer::incarnations::Incarnations;
use drover_storage::archive::Source;
use drover_storage::embedded::{Embedded, OpenError};
use drover_storage::{RealmId, Store, StoreError};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The store, opened for reading.
pub(crate) enum Reading {
    /// The embedded store of a stopped relay.
    Frozen(Arc<dyn Store>),
    /// A database, to which a relay may be writing.
    Live(Arc<dyn Store>),
    /// A running relay holds the embedded store.
    Locked,
}

pub(crate) fn read(config: &Config) -> Result<Reading, Failure> {
    if let Some(options) = cluster(config)? {
        return read_keyspace(options).map(Reading::Live);
    }
    refuse_a_stray_store(config)?;
    if !Embedded::is_in(&config.store_dir()) {
        return Err(crate::cli::remote::no_store(config));
    }
    match open_embedded(config)? {
        Err(OpenError::Locked(_)) => Ok(Reading::Locked),
        opened => Ok(Reading::Frozen(Arc::new(opened.map_err(store_failure)?))),
    }
}

/// What an export reads.
pub(super) enum Records<'a> {
    Store(&'a dyn Store, Source),
    /// What a running relay has read for it: the chunks, the state after them, and whether objects seem to be lost.
    Read(Frames, Vec<u8>, bool),
    NoSuchWorkspace,
}

/// What must still hold when an export has read its last object.
pub(super) enum Watch {
    /// No relay was running.
    Nothing,
    /// These workspaces of a snapshot are not deleted.
    Objects(Incarnations),
    /// No workspace is deleted, replaced or added.
    Everything(Incarnations),
}

impl Watch {
    /// Fails if a workspace may be incomplete in the archive.
    pub(super) fn check(
        &self,
        config: &Config,
        workspace: Option<&RealmId>,
        has_objects: bool,
    ) -> Result<(), Failure> {
        let before = match self {
            Self::Objects(before) if has_objects && !before.is_empty() => before,
            Self::Everything(before) => before,
            _ => return Ok(()),
        };
        let now = match read(config)? {
            Reading::Frozen(store) | Reading::Live(store) => {
                Some(Incarnations::read(&*store, workspace).map_err(|error| unreadable(&*store, error))?)
            }
            Reading::Locked => ask_for_incarnations(config, workspace)?,
        };
        let found = now.as_ref().and_then(|now| match self {
            Self::Objects(_) => before.deleted(now),
            _ => before.changed(now),
        });
        found.map_or(Ok(()), |name| {
            Err(Failure::unavailable(format!(
                "{} was deleted or imported during the export, and could be incomplete in it. Export again",
                describe(&RealmId(name.into()))
            )))
        })
    }
}

fn unreadable(store: &dyn Store, error: StoreError) -> Failure {
    Failure::unavailable(format!("cannot read the relay's data: {}", error.explain(store)))
}

/// The name that the relay's routes take.
pub(super) fn name(realm: &RealmId) -> &str {
    realm.0.strip_prefix("ws:").unwrap_or(&realm.0)
}

/// `None` from a relay of an earlier release, which deletes and replaces nothing while it runs.
fn ask_for_incarnations(
    config: &Config,
    workspace: Option<&RealmId>,
) -> Result<Option<Incarnations>, Failure> {
    #[derive(serde::Deserialize)]
    struct Answer {
        incarnations: Incarnations,
    }
    let body = serde_json::json!({ "workspace": workspace.map(name), "incarnations": true }).to_string();
    let answer = ask_patiently_as_operator(config, "POST", "/export", &body, SNAPSHOT_TIMEOUT)?;
    match (answer.status, serde_json::from_str(&answer.body)) {
        (200, Ok(Answer { incarnations })) => Ok(Some(incarnations)),
        (404, _) => Ok(None),
        _ => Err(unexpected(&answer)),
    }
}

/// Calls `reader` with the store. If a running relay has locked that, and `previous` has the encoding of a state, it gets what
/// the relay has read since that, and otherwise a snapshot.
pub(super) fn read_consistently<T>(
    config: &Config,
    workspace: Option<&RealmId>,
    previous: Option<&[u8]>,
    reader: impl FnOnce(Records<'_>) -> T,
) -> Result<(T, Watch), Failure> {
    match read(config)? {
        Reading::Frozen(store) => Ok((reader(Records::Store(&*store, Source::Frozen)), Watch::Nothing)),
        Reading::Live(store) => {
            let scratch = tempfile::tempfile().map_err(failed)?;
            let before =
                Incarnations::read(&*store, workspace).map_err(|error| unreadable(&*store, error))?;
            Ok((
                reader(Records::Store(&*store, Source::Live(scratch))),
                Watch::Everything(before),
            ))
        }
        Reading::Locked => {
            // One export at a time, so each can remove what a killed one left.
            let data_dir = File::open(config.data_dir()).map_err(failed)?;
            // On a file system without locks the snapshot fails, and says why.
            let _ = data_dir.lock();
            let folder = std::path::absolute(config.data_dir().join(EXPORT_FOLDER)).map_err(failed)?;
            let _ = fs::remove_dir_all(&folder);
            crate::server::preflight::check_owner(&folder, rustix::fs::Access::WRITE_OK, 2)?;
            let read = match previous {
                Some(previous) => {
                    let watch =
                        ask_for_incarnations(config, workspace)?.map_or(Watch::Nothing, Watch::Everything);
                    read_part(config, workspace, previous, &folder).map(|records| (reader(records), watch))
                }
                None => snapshot(config, &folder).and_then(|store| {
                    let before =
                        Incarnations::with_objects(&store).map_err(|error| unreadable(&store, error))?;
                    Ok((
                        reader(Records::Store(&store, Source::Frozen)),
                        Watch::Objects(before),
                    ))
                }),
            };
            let _ = fs::remove_dir_all(&folder);
            read
        }
    }
}

fn failed(error: io::Error) -> Failure {
    Failure::unavailable(format!("no scratch space for the export: {error}"))
}

fn read_part<'a>(
    config: &Config,
    workspace: Option<&RealmId>,
    state: &[u8],
    folder: &Path,
) -> Result<Records<'a>, Failure> {
    let previous = config.data_dir().join(PREVIOUS_FILE);
    let _ = fs::remove_file(&previous);
    fs::write(&previous, state).map_err(failed)?;
    // The relay must be able to read what root has written.
    fs::set_permissions(&previous, fs::Permissions::from_mode(0o644)).map_err(failed)?;
    let body = serde_json::json!({ "workspace": workspace.map(name) }).to_string();
    let answer = ask_patiently_as_operator(config, "POST", "/export", &body, SNAPSHOT_TIMEOUT);
    let _ = fs::remove_file(previous);
    let answer = answer?;
    match (
        answer.status,
        serde_json::from_str::<serde_json::Value>(&answer.body),
    ) {
        (201, Ok(read)) => Ok(Records::Read(
            Frames::File(File::open(folder.join(CHUNKS_FILE)).map_err(failed)?),
            fs::read(folder.join(STATE_FILE)).map_err(failed)?,
            read["lacks_objects"] == true,
        )),
        (404, _) if answer.body.trim() == NO_SUCH => Ok(Records::NoSuchWorkspace),
        _ => Err(unexpected(&answer)),
    }
}

fn snapshot(config: &Config, folder: &Path) -> Result<Embedded, Failure> {
    let body = serde_json::json!({ "folder": folder.to_string_lossy() }).to_string();
    match ask_patiently_as_operator(config, "POST", "/snapshot", &body, SNAPSHOT_TIMEOUT)? {
        answer if answer.status != 201 => Err(unexpected(&answer)),
        _ if Embedded::is_in(folder) => Embedded::open(folder).map_err(store_failure),
        _ => Err(Failure::unavailable(
            "the relay sees its data directory under another path: run the export where it runs",
        )),
    }
}
