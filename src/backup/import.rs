//! `drover import`: the steps that put an archive's data into a relay. This file restores a whole store. It reads the
//! archive twice: once to check all of it, where `--check` stops, then to load it.
//!
//! The relay must be stopped, a store that is not empty needs `--replace`, and free space on local disks is checked
//! first. After a failure the store's old contents are kept or put back ([`replace_store`]), and the objects that were
//! added are deleted. A successful import marks the store as restored, which for some listing passes keeps the
//! collector from deleting objects that the archive does not know. Last, the key files and the setup are put in place.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`source`] | presents a full archive and its increments as one archive |
//! | [`conversion`] | presents the file of another relay implementation as an archive |
//! | [`replace_store`] | replaces the store so that a failure leaves it as it was |
//! | [`added_objects`] | the room that the new objects need, and their removal after a failure |
//! | [`add`] | `--add` and `--replace-workspace`, which add tenants to a relay that may be running |

mod add;
mod added_objects;
mod conversion;
mod replace_store;
mod source;

pub(crate) use self::replace_store::Consent;

use self::added_objects::AddedObjects;
use self::conversion::{Chunks, Speed};
use self::replace_store::replace;
use self::source::Source;
use super::contents::left_out;
use super::contents::object_transfer::{ExistingObjects, Upload};
use super::contents::setup::Setup;
use super::contents::setup::restore::Plan;
use super::destination::access::{Access, refuse_the_backup_key};
use super::destination::fetch::unusable;
use super::destination::location::Location;
use super::disk_space;
use super::fault::Fault;
use super::format::manifest::Label;
use super::format::reader::{Member, Summary};
use super::reporter::Reporter;
use super::repository::restore_points::show_time;
use super::repository::{Number, Repository};
use super::scratch;
use crate::base::file_user::{self, Intent};
use crate::config::{Config, Environment};
use crate::failure::Failure;
use crate::protocols::weald::blob;
use crate::server::identity::Instance;
use crate::server::opening::{self, Located};
use crate::server::services::load_config;
use drover_backends::objects::BlobStore;
use drover_engine::weald::blob::{RESTORE_MARKER_PASSES, set_restore_marker};
use drover_storage::StoreError;
use drover_storage::archive::Loader;
use std::io::{self, ErrorKind};

/// What the operator has asked an import to do.
pub(crate) struct Options {
    /// One file, or a full archive and its increments in order. It is not used with `chain`.
    pub(crate) files: Vec<Location>,
    /// The repository from which a restore point is read.
    pub(crate) chain: Option<Location>,
    /// With `chain`, the latest time that the restore point may have, in Unix milliseconds.
    pub(crate) at_ms: Option<u64>,
    /// Whether the tenants are added to those that the relay has, instead of the whole store being restored.
    pub(crate) adds: bool,
    /// If there are any, only these workspaces are added, and they replace the relay's of the same names.
    pub(crate) replaced_workspaces: Vec<String>,
    pub(crate) consent: Consent,
    /// Whether the import stops before it changes anything.
    pub(crate) only_checks: bool,
    /// Where a JSON summary of the import is written.
    pub(crate) receipt: Option<Location>,
}

impl Options {
    fn replaces_store(&self) -> bool {
        self.consent != Consent::None
    }
}

/// Imports into the relay that `config` describes. `environment` holds the variables from which `config` was loaded.
pub(crate) fn run(
    config: &Config,
    environment: &Environment,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    scratch::choose(config);
    let Some(place) = &options.chain else {
        return import(
            config,
            environment,
            options,
            options.files.clone(),
            None,
            reporter,
        );
    };

    let _operator = place.enter(Intent::Read);
    let access = Access::new(config, reporter)?;
    let repository = Repository::open(&access, place)?;
    let point = repository.point(options.at_ms)?;
    if options.only_checks {
        // The list is only informative, so a failure to report it does not stop the check.
        let _ = reporter.report(&repository.describe()?);
    }

    let imported = repository.files(point).and_then(|files| {
        import(
            config,
            environment,
            options,
            files,
            Some((&repository, point)),
            reporter,
        )
    });
    imported.map_err(|failure| match Fault::of(&failure) {
        // An archive may be damaged, so point the operator to the last restore point that is intact.
        Fault::Input => repository.name_last_good(point, failure),
        Fault::Dependency | Fault::Destination | Fault::Other => failure,
    })
}

/// Imports one archive, or a full archive and its increments. `point` is the restore point that they make up, if they
/// are from a repository.
fn import(
    config: &Config,
    environment: &Environment,
    options: &Options,
    files: Vec<Location>,
    point: Option<(&Repository<'_>, Number)>,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    let _relay = file_user::for_relay();
    if !options.only_checks {
        let intent = if options.replaces_store() || !options.replaced_workspaces.is_empty() {
            opening::Intent::PrepareReplacement
        } else {
            opening::Intent::PrepareImport
        };
        opening::locate(config, intent)?;
    }
    if options.adds || !options.replaced_workspaces.is_empty() {
        return add::run(
            config,
            files,
            point,
            &options.replaced_workspaces,
            options.only_checks,
            reporter,
        );
    }
    if let Some(receipt) = &options.receipt {
        refuse_overwriting_receipt(config, receipt, &files)?;
    }

    // Gentle disk writes are paced for the sake of a running relay, but this kind of import needs a stopped one.
    let source = Source::open(config, files, Speed::Full, reporter)?;
    let from = source.last();

    // Check the whole archive before anything changes, and list the objects that it would add. The closure does not
    // need the chunks, which hold the records, but they are checked all the same.
    let mut added = AddedObjects::default();
    let mut summary = source.verify(Chunks::Optional, |member| {
        if let Member::Object(name, bytes, _) = member {
            added.insert(&name, bytes);
        }
        Ok(())
    })?;

    // The output and the receipt call the chunks tables.
    let counts = format!("{} table(s), {} blob(s)", summary.chunks, summary.objects);
    // The manifest's link holds the relay's saved settings and files (the setup), and a description (the label).
    let setup = Setup::take(config, &mut summary.link, reporter).map_err(|error| unusable(from, &error))?;
    let mut report = source.report();
    tell_of_label(&summary.link.label, from, options, reporter);
    if options.only_checks {
        let _ = reporter.report(&format!("{report}{from} is intact ({counts})\n"));
        return Ok(());
    }

    if options.replaces_store() && summary.link.workspace.is_some() {
        return Err(Failure::usage(format!(
            "{from} holds only one workspace, and --replace would discard all others: use --replace-workspace NAME, or --add"
        )));
    }
    let target = opening::locate(config, opening::Intent::Maintain)?;
    if let Some(receipt) = &options.receipt {
        check_receipt(receipt)?;
    }
    let plan = Plan::new(config, environment, std::mem::take(&mut summary.keys), setup)?;

    // The archive is intact, so read it a second time to load it.
    let objects = (summary.objects > 0).then(|| blob::open(config)).transpose()?;
    load(
        &target,
        options.consent,
        &source,
        &summary,
        objects.as_ref(),
        &mut added,
        reporter,
    )?;

    let restored = plan.restore(reporter)?;
    report += &restored.report;
    if let Err(error) = load_config(environment, restored.settings_file.as_deref()) {
        reporter.notice(format_args!("warning: the relay will not start yet: {error}"));
    }

    if let Some(to) = &options.receipt {
        write_receipt(config, to, from, &summary, reporter)?;
    }
    let _ = reporter.report(&format!(
        "{report}restored {} from {from} ({counts})\n",
        restored.hostname
    ));
    Ok(())
}

/// Tells the operator the backup's time, and any warnings that follow from the archive's label. These are notices,
/// because scripts parse the report.
fn tell_of_label(label: &Label, from: &Location, options: &Options, reporter: &dyn Reporter) {
    if (options.only_checks || options.at_ms.is_some())
        && let Some(ms) = label.time_ms
    {
        reporter.notice(format_args!("the backup is of {}", show_time(ms)));
    }
    if label.missing_objects > 0 {
        reporter.notice(format_args!(
            "warning: {from} lacks {} claimed object(s), which the object store had lost. An earlier backup may hold them",
            label.missing_objects
        ));
    }
    if let Some(lacking) = left_out::listed_in(label) {
        reporter.notice(format_args!(
            "warning: {from} lacks {}, which was being imported during the export. Take it from another backup with --replace-workspace",
            left_out::describe_all(lacking)
        ));
    }
    if !label.predecessors.is_empty() {
        reporter.notice(format_args!(
            "{from} was written by a relay that had recently been restored. If that was only a rehearsal, choose an earlier point"
        ));
    }
}

/// Replaces the store with the source's records, and stores the source's objects.
///
/// On entry, `added` lists all of the source's objects. It is reduced to those that the object store did not have
/// before, which are deleted again after a failure.
fn load(
    target: &Located<'_>,
    consent: Consent,
    source: &Source<'_>,
    summary: &Summary,
    objects: Option<&BlobStore>,
    added: &mut AddedObjects,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    let config = target.config;
    let needs_no_upload = match objects {
        Some(objects) => added
            .subtract(objects)
            .map_err(|error| blob::unavailable(config, &error))?,
        None => ExistingObjects::default(),
    };

    // A failed write may leave an empty folder, which the cleanup can find only by the object's name.
    let mut last_started = None;
    let check_room = || disk_space::check_stores(config, summary.chunk_bytes, added.bytes());
    let replaced = replace(target, consent, reporter, check_room, |store| {
        let mut loader = Loader::new(store);
        let mut upload = objects.map(|objects| Upload::new(objects, &needs_no_upload));
        let not_stored = |error| io::Error::other(blob::unavailable(config, &error));
        source.read("importing", |member| match member {
            Member::Chunk(chunk) => loader.load(&chunk),
            Member::Object(name, bytes, content) => {
                let upload = upload.as_mut().ok_or(ErrorKind::InvalidData)?;
                last_started = Some(name.clone());
                upload.add(name, bytes, content).map_err(not_stored)
            }
        })?;
        if let Some(upload) = upload {
            upload.finish().map_err(not_stored)?;
        }

        let failed = |error: StoreError| io::Error::other(error.explain(store));
        set_restore_marker(store, RESTORE_MARKER_PASSES).map_err(failed)?;
        // The hub's outboxes start a new epoch, so that the edges' old cursors no longer count.
        drover_engine::federation::mark_restored(store).map_err(failed)?;
        // Record the time of this import, which tells the restored store from its original.
        Instance::begin(store).map_err(failed)?;

        // `replace` needs this number to avoid the sequence numbers that the original may have used.
        Ok(loader.first_seq())
    });
    let Err(failure) = replaced else {
        return Ok(());
    };

    if let Some(objects) = objects
        && let Some(last_started) = &last_started
        && let Err(error) = added.remove(config, objects, last_started)
    {
        return Err(Failure::unavailable(format!(
            "{failure}. Objects of this import are left ({error}): drover blob orphans lists them"
        )));
    }
    Err(failure)
}

/// Refuses a `--receipt` path at which the import's JSON summary would overwrite the backup key or one of the archives.
fn refuse_overwriting_receipt(
    config: &Config,
    receipt: &Location,
    files: &[Location],
) -> Result<(), Failure> {
    let _operator = receipt.enter(Intent::Write);
    refuse_the_backup_key(config, receipt)?;
    if files.iter().any(|file| file.is_same(receipt)) {
        return Err(Failure::usage(format!(
            "the receipt would replace the archive {receipt}"
        )));
    }
    Ok(())
}

/// Fails if `--receipt` names a symbolic link that the kernel refuses, or a new file in a folder that cannot be written.
fn check_receipt(receipt: &Location) -> Result<(), Failure> {
    let Location::File(path) = receipt else {
        return Ok(());
    };
    let _operator = receipt.enter(Intent::Write);
    let unwritable = |error| unusable(format!("the receipt {}", path.display()), &error);

    if !path.try_exists().map_err(unwritable)? {
        tempfile::tempfile_in(path.with_file_name(".")).map_err(unwritable)?;
    }
    Ok(())
}

fn write_receipt(
    config: &Config,
    to: &Location,
    from: &Location,
    summary: &Summary,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    let receipt = serde_json::json!({
        "restored_from": from.to_string(),
        "tables": summary.chunks,
        "blobs": summary.objects,
        "relay_version": summary.relay_version,
    });
    let receipt = format!("{receipt:#}\n");

    let _operator = to.enter(Intent::Write);
    let written = match to {
        Location::Pipe => reporter.report(&receipt),
        Location::File(path) => {
            std::fs::write(path, receipt).inspect(|()| file_user::give_to_folder_owner(path))
        }
        Location::S3 { bucket, key } => blob::bucket(config, bucket, "")?.write(key, &mut receipt.as_bytes()),
    };
    written.map_err(|error| unusable(format!("the import is complete, but the receipt {to}"), &error))?;
    Ok(())
}
