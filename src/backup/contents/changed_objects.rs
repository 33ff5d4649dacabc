//! Notices objects whose bytes differ from those in an earlier archive.
//!
//! The relay never changes a stored object, so that is most likely damage in the object store. An object that hashes to
//! its name is intact, and nearly all do. Only for the others are the manifests of earlier archives read.

use crate::backup::destination::access::Access;
use crate::backup::destination::location::Location;
use crate::backup::format::manifest::Manifest;
use crate::backup::format::read_from_end;
use drover_storage::blob::ObjectName;
use std::collections::HashMap;
use std::io;

/// The largest number of objects that the warning names.
const NAMED_MAX: usize = 100;

/// The objects of a new archive that may be damaged, because their content does not match the hash in their name. An
/// intact object can differ from that hash too, so a mismatch alone proves nothing.
#[derive(Default)]
pub(crate) struct Suspects {
    /// The digest of each object's content, keyed by a hash of its name. Both are cut to 128 bits, so that a million
    /// objects take tens of MiB.
    digests: HashMap<u128, u128>,
}

fn shorten(hash: blake3::Hash) -> u128 {
    u128::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

fn name_key(name: &str) -> u128 {
    shorten(blake3::hash(name.as_bytes()))
}

impl Suspects {
    /// Adds an object of the new archive to the suspects, unless the `digest` of its content matches its name.
    pub(crate) fn note(&mut self, name: &ObjectName, digest: blake3::Hash) {
        let is_intact = name.split().is_some_and(|(_, _, hash)| digest == hash);
        if !is_intact {
            self.digests.insert(name_key(name.as_str()), shorten(digest));
        }
    }

    /// Compares each suspect with its most recent copy in `earlier`, which lists archives newest first. The search
    /// ends at the first full archive. Gives a warning that lists the objects which differ, and returns whether any
    /// does.
    pub(crate) fn warn_of_changes(mut self, access: &Access<'_>, earlier: &[Location]) -> bool {
        let mut changes = Vec::new();
        for archive in earlier {
            if self.digests.is_empty() {
                break;
            }
            let compared = access.read(archive, None, |opened| {
                let mut manifest = read_from_end::manifest(opened.content, access.reporter)?;
                for name in self.take_changed(&mut manifest)? {
                    changes.push(format!("\n{name} (its earlier bytes are in {archive})"));
                }
                Ok(manifest.link.label.follows.is_some())
            });
            // An unreadable archive ends the search without failing the backup. Older archives are not tried, because
            // their copies of an object may be outdated.
            let is_increment = compared.unwrap_or(false);
            if !is_increment {
                break;
            }
        }

        if changes.is_empty() {
            return false;
        }

        let count = changes.len();
        let mut named = String::from_iter(changes.into_iter().take(NAMED_MAX));
        if count > NAMED_MAX {
            named += &format!("\nand {} more", count - NAMED_MAX);
        }
        access.reporter.notice(format_args!(
            "warning: the bytes of {count} object(s) have changed since an earlier archive. \
             The object store may have damaged them:{named}"
        ));
        true
    }

    /// Removes from the suspects all objects that `manifest` lists, and returns the names of those that it lists with a
    /// different digest.
    fn take_changed(&mut self, manifest: &mut Manifest) -> io::Result<Vec<String>> {
        let mut changed = Vec::new();
        for entry in manifest.entries.read()? {
            let entry = entry?;
            if let Some(name) = entry.name.strip_prefix("blobs/")
                && let Some(digest) = self.digests.remove(&name_key(name))
                && entry.digest().map(shorten) != Some(digest)
            {
                changed.push(name.to_owned());
            }
        }
        Ok(changed)
    }
}
