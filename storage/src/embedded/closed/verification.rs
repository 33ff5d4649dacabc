//! Checks a closed store. fjall writes when it opens a database, so the control store is checked on a scratch copy.

use crate::embedded::control::fjall_control::FjallControl;
use crate::embedded::layout::format::{self, CONTROL, LOG};
use crate::report::{Findings, OpenError};
use crate::segments::closed::verify::verify;
use crate::segments::layout::disk::System;
use drover_common::process::pools::Pools;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Implements [`crate::embedded::Embedded::verify`]: checks the closed store in `folder` without changing it.
pub(crate) fn read_only(folder: &Path) -> Result<Findings, OpenError> {
    let entered = format::enter_existing(folder)?;

    // A predictable name does no harm, since `create` fails if the path exists.
    let name = format!("drover-verify-{:x}", getrandom::u64().unwrap_or_default());
    let create = |path: PathBuf| DirBuilder::new().mode(0o700).create(&path).map(|()| path);
    // In a container, the data volume may be the only writable place.
    let scratch = create(std::env::temp_dir().join(&name)).or_else(|_| create(folder.join("..").join(&name)));
    let scratch = scratch.map_err(|error| format::io(Path::new("a scratch folder in TMPDIR"), error))?;

    let original = folder.join(CONTROL);
    let copy = scratch.join(CONTROL);
    // If the control store is missing, `check` reports that as damage.
    let copied = if original.exists() {
        format::copy_folder(&original, &copy)
    } else {
        Ok(())
    };
    let mut result = copied.and_then(|()| check(folder, &copy, &entered.format.store));
    let _ = fs::remove_dir_all(&scratch);

    // An error names the store's own file, rather than its scratch copy.
    if let Err(OpenError::Unusable { file, .. }) = &mut result
        && let Ok(inside) = file.strip_prefix(&scratch)
    {
        *file = folder.join(inside);
    }
    result
}

/// Checks the log in `folder` against the control store in `control`, which it opens for writing.
pub(crate) fn check(folder: &Path, control: &Path, store: &[u8; 16]) -> Result<Findings, OpenError> {
    let control = FjallControl::open(control, store, 0, Pools::smallest())?;
    Ok(verify(
        Arc::new(System::ReadOnly),
        &folder.join(LOG),
        &control,
        store,
    ))
}
