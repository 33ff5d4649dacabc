//! Finds the claimed objects that the object store lacks, or has with another length.
//!
//! A *claim* is a workspace's record that the relay must keep an object. An absent object counts as *missing* only if
//! it was once stored: the relay saw it when it was claimed, or an earlier archive holds it. Any other may never have
//! been uploaded, and a client must not be able to make backups fail by claiming objects without uploading them.
//!
//! A [damaged](super::changed_objects) object counts as missing too.

use super::changed_objects::{self, DamagedObject};
use super::records::Origin;
use crate::backup::destination::access::{Access, Cause, OpenArchive};
use crate::backup::destination::location::Location;
use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::backup::reporter::Reporter;
use crate::config::Config;
use crate::failure::Failure;
use crate::protocols::weald::blob;
use crate::server::transfer::export::Claim;
use drover_backends::objects::BlobStore;
use drover_storage::RealmId;
use drover_storage::blob::ObjectName;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

/// How long to wait before the claims are read again. The relay's garbage collector deletes an object first and its
/// claim afterwards. The pause lets it finish, so that the object is not reported as missing.
const SETTLE: Duration = Duration::from_secs(1);

/// The claims whose objects the object store lacks. A claim is a workspace's record that the relay must keep an object.
#[derive(Default)]
pub(crate) struct AbsentObjects {
    /// The claims whose objects were once stored, and have since been lost.
    missing: Vec<Claim>,
    /// The claimed objects that are still stored, but no longer with the bytes that were uploaded.
    pub(crate) damaged: Vec<DamagedObject>,
    /// The claims whose objects may never have been uploaded. Neither the claim nor an earlier archive shows an upload.
    unproven: Vec<Claim>,
}

impl AbsentObjects {
    /// Finds the claims whose objects the object store lacks, in the whole relay or in one workspace.
    ///
    /// `was_seen` returns `true` if the export has already seen a claim's object, which then need not be looked for.
    /// `earlier` lists earlier archives, newest first. If one of them holds an absent object, that proves that the
    /// object was once stored.
    pub(crate) fn find(
        access: &Access<'_>,
        origin: &Origin<'_>,
        objects: &BlobStore,
        workspace: Option<&RealmId>,
        earlier: &[Location],
        was_seen: impl Fn(&Claim) -> bool,
    ) -> Result<Self, Failure> {
        let claims = claims_without_objects(access.config, origin, objects, workspace, was_seen)?;
        // `was_stored` is `None` if the relay that recorded the claim did not note whether the object was there.
        let (missing, unproven) = claims
            .into_iter()
            .partition(|claim| claim.was_stored == Some(true));
        let mut absent = Self {
            missing,
            damaged: Vec::new(),
            unproven,
        };

        for location in earlier {
            if absent.unproven.is_empty() {
                break;
            }
            let known_length = None;
            let archive = match access.read(location, known_length, PreviousArchive::read) {
                Ok(archive) => archive,
                // An outage says nothing about the archive, so the export fails and can be repeated. Any other problem
                // means that this archive can prove nothing, but an older one still may.
                Err(problem) if problem.cause == Cause::Unavailable => return Err(problem.into()),
                Err(_) => continue,
            };
            let held = absent.unproven.extract_if(.., |claim| holds(&archive, claim));
            absent.missing.extend(held);

            // If no object was missing when this archive was written, every object that was claimed then and is in an
            // older archive can be restored from this one too. The older archives then need not be read.
            if archive.label.is_some_and(|label| label.missing_objects == 0) {
                break;
            }
        }
        Ok(absent)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lost_count() == 0 && self.unproven.is_empty()
    }

    /// The number of objects that are known to be lost: the missing and the damaged ones.
    pub(crate) fn lost_count(&self) -> usize {
        self.missing.len() + self.damaged.len()
    }

    /// Whether restoring this archive would bring back one of the absent objects, or a damaged one intact.
    pub(crate) fn any_is_in(&self, mut archive: OpenArchive<'_>) -> io::Result<bool> {
        if changed_objects::has_good_copy(&mut archive, &self.damaged)? {
            return Ok(true);
        }

        let archive = PreviousArchive::read(archive)?;
        let mut claims = self.missing.iter().chain(&self.unproven);
        Ok(claims.any(|claim| holds(&archive, claim)))
    }

    /// Whether any absent object may really have been lost, so that an unreadable archive has to be kept in case it
    /// holds a copy. An unproven claim does not count if it records that its object was absent from the start. If it
    /// did count, a client could stop the deletion of old chains by claiming an object without uploading it.
    pub(crate) fn any_may_be_lost(&self) -> bool {
        self.lost_count() > 0 || self.doubtful().next().is_some()
    }

    /// The claims in `unproven` that do not record whether their object was in the object store when it was claimed.
    /// Earlier releases and other relay implementations did not record that. Such an object may have been lost, or
    /// never uploaded.
    fn doubtful(&self) -> impl Iterator<Item = &Claim> {
        self.unproven.iter().filter(|claim| claim.was_stored.is_none())
    }

    /// Gives a warning that lists the absent objects which may either have been lost or never have been uploaded.
    pub(crate) fn warn_of_doubtful(&self, config: &Config, reporter: &dyn Reporter) {
        let doubtful = Vec::from_iter(self.doubtful());
        if !doubtful.is_empty() {
            reporter.notice(format_args!(
                "warning: {} claimed object(s) are not in the object store {}, and may never have been uploaded:{}",
                doubtful.len(),
                config.storage(),
                lines(&doubtful)
            ));
        }
    }

    /// Names the missing and the damaged objects, one in a line.
    pub(crate) fn describe_lost(&self, config: &Config) -> String {
        let mut lists = Vec::new();
        if !self.missing.is_empty() {
            lists.push(format!(
                "{} claimed object(s) are missing or have the wrong length in the object store {}, and so in this backup:{}",
                self.missing.len(),
                config.storage(),
                lines(&Vec::from_iter(&self.missing))
            ));
        }
        if !self.damaged.is_empty() {
            let named = self
                .damaged
                .iter()
                .map(|it| (it.name.as_str(), it.good_copy.as_ref()));
            lists.push(format!(
                "{} claimed object(s) are damaged in the object store {}, and so count as missing from this backup:{}",
                self.damaged.len(),
                config.storage(),
                changed_objects::lines(named)
            ));
        }
        lists.join("\n")
    }
}

/// Whether restoring the archive would bring back the object of this claim.
fn holds(archive: &PreviousArchive, claim: &Claim) -> bool {
    // If the object was absent when it was claimed, a copy in an archive from before the claim is no sign of a loss. It
    // can only be an earlier upload that the garbage collector had rightly deleted.
    if claim.was_stored == Some(false) && archive.time_ms().unwrap_or(0) < claim.claimed_ms {
        return false;
    }
    archive.lists(&claim.name, claim.bytes)
}

/// Lists the claims whose objects the object store lacks. `was_exported` is true for a claim whose object the export
/// has already found there.
fn claims_without_objects(
    config: &Config,
    origin: &Origin<'_>,
    objects: &BlobStore,
    workspace: Option<&RealmId>,
    was_exported: impl Fn(&Claim) -> bool,
) -> Result<Vec<Claim>, Failure> {
    let mut unseen = BTreeMap::new();
    origin.claims(workspace, |claim| {
        if !was_exported(&claim) {
            unseen.insert(claim.name.clone(), claim);
        }
    })?;

    // An object may have been uploaded and claimed since the export listed the object store.
    if !unseen.is_empty() {
        let prefix = workspace.map(ObjectName::realm_prefix).unwrap_or_default();
        let failed = |error| blob::unavailable(config, &error);
        for object in objects.list(&prefix).map_err(failed)? {
            let object = object.map_err(failed)?;
            let name = object.name.as_str();
            if unseen.get(name).is_some_and(|claim| claim.bytes == object.bytes) {
                unseen.remove(name);
            }
        }
    }
    // A frozen store is a stopped relay's, so its claims cannot have changed.
    if unseen.is_empty() || origin.is_frozen() {
        return Ok(unseen.into_values().collect());
    }

    // A running relay may have changed claims during the listing. So read them again after a pause, and report only
    // those that are unchanged.
    std::thread::sleep(SETTLE);
    let mut absent = Vec::new();
    origin.claims(workspace, |claim| {
        if unseen.get(&claim.name) == Some(&claim) {
            absent.push(claim);
        }
    })?;
    Ok(absent)
}

/// Lists the claimed objects, each after a line break.
fn lines(claims: &[&Claim]) -> String {
    changed_objects::lines(claims.iter().map(|claim| (claim.name.as_str(), None)))
}
