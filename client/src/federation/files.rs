//! Reading key files and trust files.

use super::Error;
use drover_wire::federation::{Identity, Trust};
use drover_wire::text_file;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads a key file.
///
/// # Errors
/// [`Error::Config`] if it is invalid, or if group or others have any access to it.
pub fn read_key(path: &Path) -> Result<Identity, Error> {
    read("key file", path, |file, text| {
        if file.metadata()?.permissions().mode() & 0o077 != 0 {
            return Err(io::Error::other(
                "accessible to group or others; set its mode to 0600",
            ));
        }
        Identity::parse(text).map_err(io::Error::other)
    })
}

/// Reads a trust file.
///
/// # Errors
/// [`Error::Config`] if it is invalid.
pub fn read_trust(path: &Path) -> Result<Trust, Error> {
    read("trust file", path, |_, text| {
        Trust::parse(text).map_err(io::Error::other)
    })
}

fn read<T>(what: &str, path: &Path, parse: impl FnOnce(&File, &str) -> io::Result<T>) -> Result<T, Error> {
    File::open(path)
        .and_then(|file| {
            let mut bytes = Vec::new();
            (&file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
            let text = text_file::decode(&bytes);
            // Only for the position of a syntax error.
            serde_json::from_str::<serde_json::Value>(&text)
                .map_err(|error| io::Error::other(format!("invalid JSON: {error}")))?;
            parse(&file, &text)
        })
        .map_err(|error| Error::Config(format!("{what} {}: {error}", path.display())))
}
