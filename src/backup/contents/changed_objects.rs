//! Notices objects whose bytes differ from those in an earlier archive.
//!
//! An object that hashes to its name is intact, and nearly all do. The others are *suspects*, for which the manifests of
//! earlier archives are read. Clients and imports may store objects that never matched, so a mismatch alone proves
//! nothing.
//!
//! A claimed suspect is *damaged* if a backup from after its latest upload had it intact, or had found it damaged
//! already. It then counts as missing. An older backup may hold another upload of the same name, with which a client
//! could make every export fail. Any other suspect that has changed only causes a warning.

use super::left_out;
use super::records::Origin;
use crate::backup::destination::access::{Access, Cause, OpenArchive};
use crate::backup::destination::location::Location;
use crate::backup::format::manifest::{Entry, Label};
use crate::backup::format::read_from_end;
use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::failure::Failure;
use crate::server::transfer::export::Claim;
use drover_backends::objects::BlobStore;
use drover_storage::RealmId;
use drover_storage::blob::{Object, ObjectName};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;

/// The largest number of objects that a warning or an error lists by name.
const NAMED_MAX: usize = 100;

/// The objects of a new archive whose content does not match the hash in their name.
#[derive(Default)]
pub(crate) struct Suspects {
    /// The key is a hash of the object's name. It and the digest are cut to 128 bits, so that a million objects take
    /// less than 100 MiB.
    objects: HashMap<u128, Suspect>,
}

struct Suspect {
    bytes: u64,
    digest: u128,
    /// The index of the earlier archive in which a copy was found last, as they are read from the newest on.
    copy_in: Option<u32>,
}

/// What the earlier archives show of the suspects. Both maps are keyed by an object's name.
#[derive(Default)]
struct Evidence {
    /// The newest intact copy of each suspect that has one.
    good_copies: HashMap<String, GoodCopy>,
    /// The suspects that differ from their copy in the newest chain, each with the index of that copy's archive.
    changed: BTreeMap<String, usize>,
}

/// An intact copy of a suspect. The indexes are those of the earlier archives, newest first.
struct GoodCopy {
    /// The index of the archive that holds the copy.
    archive: usize,
    /// When the export of that archive began, in Unix milliseconds.
    time_ms: Option<u64>,
    /// The index of the newest archive of the same chain that has not superseded the copy.
    last_point: usize,
}

/// A claimed object that once matched its hash, and no longer does.
pub(crate) struct DamagedObject {
    pub(crate) name: String,
    /// An earlier archive that holds the object intact, if one was found.
    pub(crate) good_copy: Option<Location>,
}

/// What has become of the suspects.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) damaged: Vec<DamagedObject>,
    /// Whether a warning has named further objects whose bytes have changed.
    pub(crate) has_others: bool,
}

fn shorten(hash: blake3::Hash) -> u128 {
    u128::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

fn name_key(name: &str) -> u128 {
    shorten(blake3::hash(name.as_bytes()))
}

/// Whether the `digest` of an object's content is the hash in its name.
pub(crate) fn is_intact(name: &ObjectName, digest: blake3::Hash) -> bool {
    name.split().is_some_and(|(_, _, hash)| digest == hash)
}

/// The name of the object that this member of an archive is a copy of.
fn object_of(entry: &Entry) -> Option<&str> {
    entry.name.strip_prefix("blobs/")
}

fn is_intact_copy(entry: &Entry) -> bool {
    match (object_of(entry).and_then(ObjectName::parse), entry.digest()) {
        (Some(name), Some(digest)) => is_intact(&name, digest),
        _ => false,
    }
}

impl Suspects {
    /// Adds an object of the new archive to the suspects, unless the `digest` of its content matches its name.
    pub(crate) fn note(&mut self, object: &Object, digest: blake3::Hash) {
        if !is_intact(&object.name, digest) {
            let suspect = Suspect {
                bytes: object.bytes,
                digest: shorten(digest),
                copy_in: None,
            };
            self.objects.insert(name_key(object.name.as_str()), suspect);
        }
    }

    /// Finds the damaged objects among the suspects, and warns of the others that have changed. `earlier` lists the
    /// earlier archives, newest first.
    pub(crate) fn examine(
        mut self,
        access: &Access<'_>,
        origin: &Origin<'_>,
        objects: &BlobStore,
        workspace: Option<&RealmId>,
        earlier: &[Location],
    ) -> Result<Changes, Failure> {
        if self.objects.is_empty() {
            return Ok(Changes::default());
        }
        let mut evidence = self.search(access, earlier)?;
        let last_finding = newest_if_damaged(access, earlier)?;

        let mut damaged = Vec::new();
        // The claims that only a later restore point than their good copy's can decide, by the index of that point.
        let mut undecided = BTreeMap::<usize, Vec<Claim>>::new();
        if !evidence.good_copies.is_empty() || last_finding.is_some() {
            origin.claims(workspace, |claim| {
                // An object with another length than its claim's is missing anyway.
                let suspect = self.objects.get(&name_key(&claim.name));
                if suspect.is_none_or(|suspect| suspect.bytes != claim.bytes) {
                    return;
                }

                let was_found_damaged = last_finding.as_ref().is_some_and(|archive| {
                    archive.has_damaged(&claim.name) && follows_upload(archive.time_ms(), &claim, objects)
                });
                match evidence.good_copies.get(&claim.name) {
                    _ if was_found_damaged => damaged.push(claim.name),
                    Some(copy) if follows_upload(copy.time_ms, &claim, objects) => damaged.push(claim.name),
                    Some(copy) => undecided.entry(copy.last_point).or_default().push(claim),
                    None => {}
                }
            })?;
        }

        // An export also takes the objects that are uploaded while it runs. A later increment that lists such an object
        // without a new copy shows that it was still the same upload. A bucket's modification times are too coarse for
        // that, since a client can replace an upload within their second.
        if objects.as_directory().is_none() {
            undecided.clear();
        }
        for (point, claims) in undecided {
            let Some(archive) = read_if_usable(access, &earlier[point], PreviousArchive::read)? else {
                continue;
            };
            for claim in claims {
                if archive.lists(&claim.name, claim.bytes)
                    && follows_upload(archive.time_ms(), &claim, objects)
                {
                    damaged.push(claim.name);
                }
            }
        }

        let mut changes = Changes::default();
        for name in damaged {
            evidence.changed.remove(&name);
            let good_copy = evidence.good_copies.get(&name);
            let good_copy = good_copy.map(|copy| earlier[copy.archive].clone());
            changes.damaged.push(DamagedObject { name, good_copy });
        }
        if !evidence.changed.is_empty() {
            warn_of_changes(access, &evidence.changed, earlier);
            changes.has_others = true;
        }
        Ok(changes)
    }

    /// Looks for the suspects' copies in the manifests of the `earlier` archives, from the newest on.
    fn search(&mut self, access: &Access<'_>, earlier: &[Location]) -> Result<Evidence, Failure> {
        let mut evidence = Evidence::default();
        let mut newest_of_chain = 0;
        for (index, location) in earlier.iter().enumerate() {
            let label = read_if_usable(access, location, |archive| {
                self.compare(archive, index, newest_of_chain, &mut evidence)
            })?;

            let has_found_all = evidence.good_copies.len() == self.objects.len();
            if has_found_all || label.as_ref().is_some_and(supersedes_older_copies) {
                break;
            }
            if label.is_none_or(|label| label.follows.is_none()) {
                newest_of_chain = index + 1;
            }
        }
        Ok(evidence)
    }

    /// Adds the suspects' copies in one archive to `evidence`, and returns the archive's label. `index` is that of the
    /// archive, and `newest_of_chain` that of the last increment which builds on it.
    fn compare(
        &mut self,
        archive: OpenArchive<'_>,
        index: usize,
        newest_of_chain: usize,
        evidence: &mut Evidence,
    ) -> io::Result<Label> {
        let mut manifest = read_from_end::manifest(archive.content, archive.reporter)?;
        let label = manifest.link.label;
        for entry in manifest.entries.read()? {
            let entry = entry?;
            let Some(name) = object_of(&entry) else {
                continue;
            };
            let Some(suspect) = self.objects.get_mut(&name_key(name)) else {
                continue;
            };
            let newer_copy = suspect.copy_in.replace(index as u32);

            let is_current_copy = newer_copy.is_none() && newest_of_chain == 0;
            if is_current_copy && entry.digest().map(shorten) != Some(suspect.digest) {
                evidence.changed.insert(name.to_owned(), index);
            }

            if is_intact_copy(&entry) {
                let before_newer_copy = newer_copy.map_or(0, |newer| newer as usize + 1);
                evidence.good_copies.entry(name.to_owned()).or_insert(GoodCopy {
                    archive: index,
                    time_ms: label.time_ms,
                    last_point: before_newer_copy.clamp(newest_of_chain, index),
                });
            }
        }
        Ok(label)
    }
}

/// Whether no older archive can hold the last good copy of an object that was claimed when this one was written. That
/// is so for a full archive whose export has looked for damage, and has missed nothing.
fn supersedes_older_copies(label: &Label) -> bool {
    label.follows.is_none()
        && label.damaged_objects.is_some()
        && label.missing_objects == 0
        && left_out::listed_in(label).is_none()
}

/// Whether an export that began at `time_ms` can have seen no other upload of the claimed object than the latest.
fn follows_upload(time_ms: Option<u64>, claim: &Claim, objects: &BlobStore) -> bool {
    let final_since_ms = if objects.as_directory().is_some() {
        // An object is reserved only while it is absent, and no upload replaces a file.
        claim.reserved_ms.unwrap_or(claim.claimed_ms)
    } else if claim.was_stored == Some(false) {
        // A client can replace its upload in a bucket until the relay has moved it. A claim does that, unless it comes
        // before the upload, and then the time is unknown.
        return false;
    } else {
        claim.claimed_ms
    };
    time_ms.is_some_and(|time_ms| time_ms >= final_since_ms)
}

/// Reads an earlier archive, or returns `None` if that is unusable. An outage says nothing about the archive, so it
/// fails the export, which can be repeated.
fn read_if_usable<T>(
    access: &Access<'_>,
    location: &Location,
    read: impl FnOnce(OpenArchive<'_>) -> io::Result<T>,
) -> Result<Option<T>, Failure> {
    let known_length = None;
    match access.read(location, known_length, read) {
        Ok(value) => Ok(Some(value)),
        Err(problem) if problem.cause == Cause::Unavailable => Err(problem.into()),
        Err(_) => Ok(None),
    }
}

/// The newest readable one of the `earlier` archives, if its export has found any damaged object.
fn newest_if_damaged(access: &Access<'_>, earlier: &[Location]) -> Result<Option<PreviousArchive>, Failure> {
    for location in earlier {
        let read = read_if_usable(access, location, |archive| {
            let label = read_from_end::label(archive.content, archive.reporter)?;
            match label.damaged_objects {
                Some(1..) => PreviousArchive::read(archive).map(Some),
                _ => Ok(None),
            }
        })?;
        if let Some(newest) = read {
            return Ok(newest);
        }
    }
    Ok(None)
}

/// The claimed objects that the last export has found damaged. This serves an export that has failed before it could
/// look for itself.
pub(crate) fn found_earlier(
    access: &Access<'_>,
    origin: &Origin<'_>,
    workspace: Option<&RealmId>,
    earlier: &[Location],
) -> Result<Vec<DamagedObject>, Failure> {
    let mut damaged = Vec::new();
    if let Some(archive) = newest_if_damaged(access, earlier)? {
        origin.claims(workspace, |claim| {
            if archive.has_damaged(&claim.name) {
                damaged.push(DamagedObject {
                    name: claim.name,
                    good_copy: None,
                });
            }
        })?;
    }
    Ok(damaged)
}

/// Whether the archive holds an intact copy of one of the `damaged` objects.
pub(super) fn has_good_copy(archive: &mut OpenArchive<'_>, damaged: &[DamagedObject]) -> io::Result<bool> {
    if damaged.is_empty() {
        return Ok(false);
    }

    let names: HashSet<&str> = damaged.iter().map(|object| object.name.as_str()).collect();
    let mut manifest = read_from_end::manifest(archive.content, archive.reporter)?;
    for entry in manifest.entries.read()? {
        let entry = entry?;
        if object_of(&entry).is_some_and(|name| names.contains(name)) && is_intact_copy(&entry) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lists objects, each after a line break and with the archive that has its earlier bytes, if one is known. Those beyond
/// [`NAMED_MAX`] are only counted.
pub(super) fn lines<'a>(objects: impl ExactSizeIterator<Item = (&'a str, Option<&'a Location>)>) -> String {
    let count = objects.len();
    let mut text = String::new();
    for (name, archive) in objects.take(NAMED_MAX) {
        text += &format!("\n{name}");
        if let Some(archive) = archive {
            text += &format!(" (its earlier bytes are in {archive})");
        }
    }
    if count > NAMED_MAX {
        text += &format!("\nand {} more", count - NAMED_MAX);
    }
    text
}

fn warn_of_changes(access: &Access<'_>, changed: &BTreeMap<String, usize>, earlier: &[Location]) {
    let named = changed
        .iter()
        .map(|(name, index)| (name.as_str(), Some(&earlier[*index])));
    access.reporter.notice(format_args!(
        "warning: the bytes of {} object(s) have changed since an earlier archive. \
         The object store may have damaged them:{}",
        changed.len(),
        lines(named)
    ));
}
