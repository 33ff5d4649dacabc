//! Serves the export command of releases up to 0.5.0, which expects an increment or one workspace as files in the data
//! folder.

use super::export::{check_room, read, take_previous};
use crate::protocols::weald::blob::lacks_claimed;
use crate::server::running::Running;
use crate::server::snapshot::EXPORT_FOLDER;
use drover_storage::RealmId;
use drover_storage::archive::Source;
use drover_storage::internal::{CHUNK_BYTES, StateExt as _, frames};
use std::fs::{self, File};
use std::io;

/// The file in the export's folder that holds the exported data, as a series of archive chunks.
pub(crate) const CHUNKS_FILE: &str = "chunks";
/// The file in the export's folder that holds the new `State`, which describes what the backup holds once these chunks
/// are added.
pub(crate) const STATE_FILE: &str = "state";

/// Exports the running relay's store, or one workspace, into the export's folder with [`read`]. Returns whether the
/// object store lacks all of a sample of the media objects in use, or `None` if there is no such workspace. Blocks.
pub(in crate::server) fn read_running(
    running: &Running,
    workspace: Option<&RealmId>,
) -> io::Result<Option<bool>> {
    let data_dir = running.config.data_dir();
    let previous = take_previous(&data_dir)?;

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
    let Some(state) = read(
        &*running.store,
        source,
        workspace,
        &previous,
        CHUNK_BYTES,
        &mut sink,
    )?
    else {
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
