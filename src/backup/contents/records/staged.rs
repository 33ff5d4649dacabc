//! Reads the store of a running relay of a release up to 0.5.0, as between an upgrade of the program and the restart. Such
//! a relay writes a snapshot, or only what is wanted, into its data folder.

use super::{Recheck, Records, SNAPSHOT_TIMEOUT, failed, leave_previous, unreadable};
use crate::backup::lineage::subject::name_of;
use crate::base::database::store_failure;
use crate::config::Config;
use crate::failure::Failure;
use crate::protocols::weald::inspect::NO_SUCH;
use crate::server::remote::{request_with_retries, unexpected};
use crate::server::snapshot::EXPORT_FOLDER;
use crate::server::transfer::staged::{CHUNKS_FILE, STATE_FILE};
use drover_engine::internal::Incarnations;
use drover_storage::RealmId;
use drover_storage::archive::Source;
use drover_storage::embedded::Embedded;
use drover_storage::internal::frames::Frames;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::Path;

/// Calls `reader` with the records that the encoded state `since` lacks, and passes `recheck` on. Without `since`, it
/// reads a snapshot, which decides what is to be checked again. The caller must have locked the data folder.
pub(super) fn read<T, E: From<Failure>>(
    config: &Config,
    workspace: Option<&RealmId>,
    since: Option<&[u8]>,
    recheck: Recheck,
    reader: impl FnOnce(Records<'_>) -> Result<T, E>,
) -> Result<(T, Recheck), E> {
    let folder = std::path::absolute(config.data_dir().join(EXPORT_FOLDER)).map_err(failed)?;
    let _ = fs::remove_dir_all(&folder);
    // The folder is still there if a killed export has left another user's files. This check of the folder, its entries
    // and their entries then names that user.
    let depth = 2;
    crate::server::preflight::check_owner(&folder, rustix::fs::Access::WRITE_OK, depth)?;

    let read = match since {
        Some(since) => {
            let records = read_changes(config, workspace, since, &folder).map_err(E::from);
            records.and_then(reader).map(|read| (read, recheck))
        }
        None => read_snapshot(config, &folder, reader),
    };

    let _ = fs::remove_dir_all(&folder);
    read
}

/// Has the running relay write a snapshot into `folder`, and calls `reader` with its records.
fn read_snapshot<T, E: From<Failure>>(
    config: &Config,
    folder: &Path,
    reader: impl FnOnce(Records<'_>) -> Result<T, E>,
) -> Result<(T, Recheck), E> {
    let _relay = crate::base::file_user::for_relay();
    let store = snapshot(config, folder)?;
    let before = Incarnations::with_objects(&store).map_err(|error| unreadable(&store, error))?;
    let read = reader(Records::Store(&store, Source::Frozen))?;
    Ok((read, Recheck::Objects(before)))
}

/// Asks the running relay for the records that have changed since `state`, the encoded summary of what is already
/// archived. The relay always writes them to `EXPORT_FOLDER` in its data folder, so `folder` must be that path.
fn read_changes<'a>(
    config: &Config,
    workspace: Option<&RealmId>,
    state: &[u8],
    folder: &Path,
) -> Result<Records<'a>, Failure> {
    let _file = leave_previous(config, state)?;
    let body = json!({ "workspace": workspace.map(name_of) }).to_string();
    let answer = request_with_retries(config, "POST", "/export", &body, SNAPSHOT_TIMEOUT)?;

    match (answer.status, serde_json::from_str::<Value>(&answer.body)) {
        (201, Ok(report)) => Ok(Records::Read {
            chunks: Frames::File(File::open(folder.join(CHUNKS_FILE)).map_err(failed)?),
            state: fs::read(folder.join(STATE_FILE)).map_err(failed)?,
            // The relay has not found objects that workspaces told it to keep. `Export::objects` then fails if the
            // object store is empty, unless `--allow-missing` is given.
            lacks_objects: report["lacks_objects"] == true,
        }),
        (404, _) if answer.body.trim() == NO_SUCH => Ok(Records::NoSuchWorkspace),
        _ => Err(unexpected(&answer)),
    }
}

fn snapshot(config: &Config, folder: &Path) -> Result<Embedded, Failure> {
    let body = json!({ "folder": folder.to_string_lossy() }).to_string();
    match request_with_retries(config, "POST", "/snapshot", &body, SNAPSHOT_TIMEOUT)? {
        answer if answer.status != 201 => Err(unexpected(&answer)),
        _ if Embedded::is_in(folder) => Embedded::open(folder).map_err(store_failure),
        _ => Err(Failure::unavailable(
            "the relay sees its data directory under another path: run the export where it runs",
        )),
    }
}
