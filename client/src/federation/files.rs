//! Reading key files and trust files.

use super::Error;
use drover_wire::federation::{Identity, Trust};
use drover_wire::text_file;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 16 << 20;

/// Reads a key file.
///
/// # Errors
/// [`Error::Config`] if it is invalid, or if anyone but its owner has access. As an exception, a file that root owns
/// is allowed to be readable by its group.
pub fn read_key(path: &Path) -> Result<Identity, Error> {
    read("key file", path, |file, text| {
        let metadata = file.metadata()?;
        if !is_private(metadata.uid(), metadata.mode()) {
            return Err(io::Error::other(
                "accessible to group or others; set its mode to 0600, or to 0440 if root owns it (defaultMode in Kubernetes)",
            ));
        }
        Identity::parse(text).map_err(io::Error::other)
    })
}

/// Whether a key file's permissions are strict enough. Only the owner may have access, except that the group may read a
/// file that root owns, because that is how Kubernetes and systemd give a secret to a service.
fn is_private(owner: u32, mode: u32) -> bool {
    let forbidden = if owner == 0 { 0o037 } else { 0o077 };
    mode & forbidden == 0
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
            // This first parse serves only to report the position of a syntax error.
            serde_json::from_str::<serde_json::Value>(&text)
                .map_err(|error| io::Error::other(format!("invalid JSON: {error}")))?;
            parse(&file, &text)
        })
        .map_err(|error| Error::Config(format!("{what} {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_key_file_of_root_may_be_readable_by_its_group() {
        for (mode, of_root, of_user) in [
            (0o600, true, true),
            (0o400, true, true),
            (0o440, true, false),
            (0o640, true, false),
            (0o660, false, false),
            (0o444, false, false),
        ] {
            assert_eq!(
                [0, 1000].map(|owner| super::is_private(owner, mode)),
                [of_root, of_user],
                "{mode:o}"
            );
        }
    }
}
