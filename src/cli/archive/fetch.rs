//! Gets an archive from where it lies, as a file.

use super::Location;
use super::room::Sparing;
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::cli::progress::Progress;
use crate::protocols::weald::blob;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};

pub(super) fn unusable(what: impl std::fmt::Display, error: &io::Error) -> Failure {
    Failure::bad_input(format!("{what}: {error}"))
}

/// The archive as a file that can be read twice. A stream is saved in a [`scratch`] file.
pub(super) fn fetch(config: &Config, from: &Location) -> Result<File, Failure> {
    let failed =
        |error: io::Error| Failure::unavailable(format!("cannot receive {from}: {error}")).writing(&error);
    let (bytes, stream): (u64, Box<dyn Read>) = match from {
        Location::Pipe => (1, Box::new(io::stdin())),
        Location::File(path) => match File::open(path).map_err(|error| unusable(from, &error))? {
            file if path.is_file() || path.is_dir() => return Ok(file),
            pipe => (1, Box::new(pipe)),
        },
        Location::S3 { bucket, key } => {
            let found = blob::bucket(config, bucket, "")?.read(key).map_err(failed)?;
            found.ok_or_else(|| unusable(from, &ErrorKind::NotFound.into()))?
        }
    };
    let file = scratch(config, bytes).map_err(failed)?;
    let progress = Progress::new("receiving");
    io::copy(
        &mut BufReader::with_capacity(256 << 10, progress.reader(stream, 0, None)),
        &mut Sparing::new(&file, Some(config)),
    )
    .map_err(failed)?;
    Ok(file)
}

/// An unnamed file for at least `bytes`. It is in the temporary directory if they would take the relay's reserve.
fn scratch(config: &Config, bytes: u64) -> io::Result<File> {
    let near = tempfile::tempfile_in(super::foreign::scratch(config))?;
    match Sparing::new(&near, Some(config)).has_room(bytes) {
        true => Ok(near),
        false => tempfile::tempfile(),
    }
}
