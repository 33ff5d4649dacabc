//! Starts the threads of the id files, in which the shards look for duplicates of old records.

use crate::base::member::Member;
use crate::config::{Config, Key};
use crate::failure::Failure;
use drover_common::process::threads;
use drover_engine::weald::{stored_barrier, workspace_of};
use drover_storage::Store;
use drover_storage::cluster::{Owner, Slot};
use drover_storage::ids::{Folder, Housekeeping, IdFiles, IsForeign};
use std::io;
use std::sync::Arc;

/// Starts the threads that read, write and erase the id files. `member` is this node, if the store is a database.
pub(super) fn start(
    config: &Config,
    store: &Arc<dyn Store>,
    member: Option<&Member>,
) -> Result<IdFiles, Failure> {
    let failure = |error| Failure::unavailable(format!("cannot start the threads of the id files: {error}"));
    let folder = config.data_dir().join("ids");
    let files = IdFiles::start(folder.clone(), config.shards()).map_err(failure)?;

    let housekeeping = Housekeeping {
        folder: Folder(folder),
        interval: config.duration(Key::EraseInterval),
        read_barrier: stored_barrier,
        is_foreign: is_foreign(member),
    };
    files.keep_house(store, housekeeping).map_err(failure)?;
    Ok(files)
}

/// Removes the id files of a relay that runs without them, since nothing would erase the ids of deleted messages there.
pub(super) fn discard(config: &Config) {
    tracing::warn!(
        "the limit on tasks leaves no threads for the id files, so the ids of loaded groups stay in memory. {}",
        threads::REMEDY
    );
    if let Err(error) = std::fs::remove_dir_all(config.data_dir().join("ids"))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot remove the folder ids from DROVER_DATA_DIR");
    }
}

/// Returns the check for whether a stream's group has left this node. It does not keep the node alive.
fn is_foreign(member: Option<&Member>) -> IsForeign {
    let node = member.map(|member| Arc::downgrade(&member.node));
    Box::new(move |store, stream| {
        let Some(view) = node.as_ref().and_then(|node| node.upgrade()?.view()) else {
            return Ok(false);
        };
        let owner = workspace_of(store, stream)?.map(|realm| view.owner(Slot::of(&realm)));
        Ok(!matches!(owner, Some(Owner::Here(_))))
    })
}
