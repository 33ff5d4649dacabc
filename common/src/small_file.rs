//! Reads settings, keys and certificates, with a limit that keeps a wrong file out of memory.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

/// The size limit of such a file. A bundle of all public certificate authorities has a fiftieth of it.
const BYTES_MAX: u64 = 16 << 20;

/// Reads a whole file, which may be a pipe.
///
/// # Errors
/// [`ErrorKind::FileTooLarge`] if it has more than 16 MiB, or else the system's error.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;

    if bytes.len() as u64 > BYTES_MAX {
        let why = format!("it is larger than {} MiB", BYTES_MAX >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// Reads a whole file as text.
///
/// # Errors
/// As [`read`], and if the file is not in UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(read(path)?.as_slice())
}
