//! Checks the length fields in fjall's files.
//!
//! fjall 3.1.14 allocates for as many entries as a count declares before it reads them or verifies a checksum. One
//! flipped bit can request gigabytes, and the failed allocation aborts the process. So the counts that it reads while
//! opening are checked first:
//!
//! - a keyspace's manifest, `vN`, which declares its sections, blob files and their statistics. `current` holds a checksum
//!   of the whole manifest, which fjall writes but never verifies;
//! - the table of contents at the end of each table and blob file, which must be large enough for the sections that it
//!   declares. fjall verifies its checksum, so that is not repeated here.
//!
//! All other lengths are in blocks whose checksum is verified first.

use super::errors::{damaged, unexpected_folder};
use crate::embedded::layout::format::io;
use crate::report::OpenError;
use std::fs::{self, File};
use std::io::ErrorKind::NotFound;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_128;

/// Length of `current`: the manifest's number, its XXH3-128, and the checksum type 0. Numbers are little-endian.
const CURRENT_BYTES: usize = 8 + 16 + 1;
/// Length of a table's trailer: magic, version, checksum type, checksum, offset and length of the table of contents.
const TRAILER_BYTES: usize = 4 + 1 + 1 + 16 + 8 + 8;
/// The bytes of the trailer that hold the offset of the table of contents.
const CONTENTS_OFFSET: Range<usize> = 22..30;
/// The smallest entry in a table of contents: a section's offset and length, and the length of its name.
const SECTION_BYTES_MIN: u64 = 8 + 8 + 2;

/// Checks the database in `db`, which has `keyspaces` keyspaces, each with a `current` file.
pub(super) fn check(db: &Path, keyspaces: usize) -> Result<(), OpenError> {
    for keyspace in 0..keyspaces {
        let keyspace = db.join("keyspaces").join(keyspace.to_string());
        check_manifest(&keyspace)?;
        for path in files(&keyspace.join("tables"))?
            .into_iter()
            .chain(files(&keyspace.join("blobs"))?)
        {
            if !sections_fit(&path).map_err(|e| io(&path, e))? {
                return Err(damaged(path, "the table of contents of this file is damaged"));
            }
        }
    }
    Ok(())
}

fn check_manifest(keyspace: &Path) -> Result<(), OpenError> {
    let current = keyspace.join("current");
    let bytes = fs::read(&current).map_err(|e| io(&current, e))?;
    let Ok(bytes) = <[u8; CURRENT_BYTES]>::try_from(bytes) else {
        return Err(damaged(current, "this file is damaged"));
    };

    let manifest = keyspace.join(format!("v{}", number(&bytes[..8])));
    match fs::read(&manifest) {
        Ok(content) if xxh3_128(&content).to_le_bytes() == bytes[8..24] => Ok(()),
        Ok(_) => Err(damaged(
            manifest,
            "this file does not match the checksum in `current`",
        )),
        Err(error) if error.kind() == NotFound => Err(damaged(manifest, "this is missing")),
        Err(error) => Err(io(&manifest, error)),
    }
}

fn files(folder: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let entries = match fs::read_dir(folder) {
        // fjall reports a missing folder itself if it needs it.
        Err(error) if error.kind() == NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|e| io(folder, e))?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|e| io(folder, e))?;
        if entry.file_type().map_err(|e| io(folder, e))?.is_dir() {
            return Err(unexpected_folder(entry.path()));
        }
        files.push(entry.path());
    }
    Ok(files)
}

/// Whether the table of contents is large enough for the sections that it declares. fjall allocates memory for that
/// many sections. A file with no recognisable table of contents passes, because fjall refuses it before it allocates.
fn sections_fit(path: &Path) -> std::io::Result<bool> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let Some(trailer_at) = length.checked_sub(TRAILER_BYTES as u64) else {
        return Ok(true);
    };

    let mut trailer = [0; TRAILER_BYTES];
    file.read_exact_at(&mut trailer, trailer_at)?;
    let contents_at = number(&trailer[CONTENTS_OFFSET]);
    if !trailer.starts_with(b"SFA!") || contents_at.checked_add(8).is_none_or(|end| end > trailer_at) {
        return Ok(true);
    }

    // The table of contents begins with a magic number and its number of sections, in four bytes each.
    let mut head = [0; 8];
    file.read_exact_at(&mut head, contents_at)?;
    let sections = number(&head[4..]);
    let room = trailer_at - contents_at - 8;
    Ok(!head.starts_with(b"TOC!") || sections * SECTION_BYTES_MIN <= room)
}

/// Decodes a little-endian number of at most 8 bytes.
fn number(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .rev()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}
