//! `drover import`. The archive is read twice: once to check all of it, where `--check` stops, then to load it.
//! `--add` is in `add.rs`.
//!
//! The relay must be stopped, a store that is not empty needs `--replace`, and free space on local disks is checked
//! first. After a failure the store's old contents are kept or put back (see `replace.rs`), and the objects that were
//! added are deleted. A successful import marks the store as restored, which for some listing passes keeps the
//! collector from deleting objects that the archive does not know. Last, the key files and the setup are put in place.

use super::fault::Fault;
use super::fetch::unusable;
use super::foreign::Chunks;
use super::manifest::Label;
use super::objects::Added;
use super::reader::{Member, Summary};
use super::replace::{Consent, replace};
use super::repository::Repository;
use super::repository::points::{parse_time, show_time};
use super::setup::Setup;
use super::setup::restore::Plan;
use super::source::Source;
use super::stored::Access;
use super::transfer::{Held, Upload};
use super::{Location, add, room, target};
use crate::base::config::{Config, Environment};
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::cli::context::Context;
use crate::cli::remote::refuse_a_stray_default_store;
use crate::protocols::weald::blob;
use crate::server::identity::Instance;
use crate::server::services::load_config;
use drover_backends::objects::BlobStore;
use drover_engine::weald::blob::{RESTORE_MARKER_PASSES, set_restore_marker};
use drover_storage::StoreError;
use drover_storage::archive::Loader;
use std::io::{self, ErrorKind};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("archive").required(true))]
pub(crate) struct Args {
    /// A path, s3://BUCKET/KEY, or - for standard input. A full archive may be followed by its increments, in order
    #[arg(group = "archive")]
    file: Vec<Location>,
    /// The same as FILE
    #[arg(long, value_name = "FILE", group = "archive")]
    from: Option<Location>,
    /// Read the newest chain that `export --chain` keeps in a folder or under s3://BUCKET/PREFIX
    #[arg(long, value_name = "PLACE", group = "archive")]
    chain: Option<Location>,
    /// With --chain: read the newest restore point that is not later than this, such as 2026-03-01T14:30Z
    #[arg(long, value_name = "TIME", conflicts_with_all = ["file", "from"], value_parser = parse_time)]
    at: Option<u64>,
    /// Add the workspaces, namespaces and inboxes to those that the relay has. It may be running
    #[arg(long, conflicts_with_all = ["replace", "receipt"])]
    add: bool,
    /// As --add, but take only this workspace, and replace the relay's if it has one. May be repeated
    #[arg(long, value_name = "NAME", conflicts_with_all = ["replace", "receipt"])]
    replace_workspace: Vec<String>,
    /// Replace a store that is not empty
    #[arg(long)]
    replace: bool,
    /// With --replace: replace a database even if it is too damaged to be saved first
    #[arg(long, requires = "replace")]
    discard_damaged: bool,
    /// Only check the archive. With --chain, also list the restore points
    #[arg(long, conflicts_with_all = ["replace", "receipt"])]
    check: bool,
    /// Write a JSON summary of the import
    #[arg(long, value_name = "FILE")]
    receipt: Option<Location>,
}

impl Args {
    fn consent(&self) -> Consent {
        if !self.replace {
            Consent::None
        } else if self.discard_damaged {
            Consent::DiscardDamaged
        } else {
            Consent::Replace
        }
    }
}

pub(super) fn run(context: &Context<'_>, args: Args, out: &mut Output<'_>) -> Result<(), Failure> {
    let config = &context.config_for_data()?;
    crate::cli::store::telling_of_rise(config, || {
        import_files_or_chain(config, context.environment, &args, out)
    })
}

fn import_files_or_chain(
    config: &Config,
    environment: &Environment,
    args: &Args,
    out: &mut Output<'_>,
) -> Result<(), Failure> {
    let Some(place) = &args.chain else {
        // `--from` is another way to give FILE, so only one of the two is set.
        let files = args.file.iter().chain(&args.from).cloned().collect();
        return import(config, environment, args, files, out);
    };

    let access = Access::new(config)?;
    let repository = Repository::open(&access, place)?;
    let point = repository.point(args.at)?;
    if args.check {
        // The list is only informative, so a failure to print it does not stop the check.
        let _ = out.print(&repository.describe()?);
    }

    let imported = repository
        .files(point)
        .and_then(|files| import(config, environment, args, files, out));
    imported.map_err(|failure| match Fault::of(&failure) {
        // An archive may be damaged, so point the operator to the last restore point that is intact.
        Fault::Input => repository.name_last_good(point, failure),
        Fault::Dependency | Fault::Destination | Fault::Other => failure,
    })
}

/// Imports one archive, or a full archive and its increments.
fn import(
    config: &Config,
    environment: &Environment,
    args: &Args,
    files: Vec<Location>,
    out: &mut Output<'_>,
) -> Result<(), Failure> {
    if !args.check && (args.replace || !args.replace_workspace.is_empty()) {
        // If there is no store to replace here but one nearby, the operator has probably chosen the wrong data folder.
        crate::cli::remote::refuse_to_replace_nothing(config)?;
    }
    if args.add || !args.replace_workspace.is_empty() {
        return add::run(config, files, &args.replace_workspace, args.check, out);
    }
    if let Some(receipt) = &args.receipt {
        refuse_overwriting_receipt(config, receipt, &files)?;
    }

    // Gentle disk writes are paced for the sake of a running relay, but this kind of import needs a stopped one.
    let is_gentle = false;
    let source = Source::open(config, files, is_gentle)?;
    let from = source.last();

    // Check the whole archive before anything changes, and list the objects that it would add. The closure does not
    // need the chunks, which hold the records, but they are checked all the same.
    let mut added = Added::default();
    let mut summary = source.verify(Chunks::Optional, |member| {
        if let Member::Object(name, bytes, _) = member {
            added.insert(&name, bytes);
        }
        Ok(())
    })?;

    // The output and the receipt call the chunks tables.
    let counts = format!("{} table(s), {} blob(s)", summary.chunks, summary.objects);
    // The manifest's link holds the relay's saved settings and files (the setup), and a description (the label).
    let setup = Setup::take(config, &mut summary.link).map_err(|error| unusable(from, &error))?;
    let mut report = source.report();
    tell_of_label(&summary.link.label, from, args);
    if args.check {
        let _ = out.print(&format!("{report}{from} is intact ({counts})\n"));
        return Ok(());
    }

    if args.replace && summary.link.workspace.is_some() {
        return Err(Failure::usage(format!(
            "{from} holds only one workspace, and --replace would discard all others: use --replace-workspace NAME, or --add"
        )));
    }
    // Do not fill a store at the default location if the operator's relay uses another data folder.
    refuse_a_stray_default_store(config)?;
    if let Some(receipt) = &args.receipt {
        check_receipt_folder(receipt)?;
    }
    let plan = Plan::new(config, environment, std::mem::take(&mut summary.keys), setup)?;

    // The archive is intact, so read it a second time to load it.
    let objects = (summary.objects > 0).then(|| blob::open(config)).transpose()?;
    load(
        config,
        args.consent(),
        &source,
        &summary,
        objects.as_ref(),
        &mut added,
    )?;

    let restored = plan.restore()?;
    report += &restored.report;
    if let Err(error) = load_config(environment, restored.settings_file.as_deref()) {
        complain(format_args!("warning: the relay will not start yet: {error}"));
    }

    if let Some(to) = &args.receipt {
        write_receipt(config, to, from, &summary, out)?;
    }
    let _ = out.print(&format!(
        "{report}restored {} from {from} ({counts})\n",
        restored.hostname
    ));
    Ok(())
}

/// Prints the backup's time, and any warnings that follow from the archive's label. This goes to standard error,
/// because scripts parse standard output.
fn tell_of_label(label: &Label, from: &Location, args: &Args) {
    if (args.check || args.at.is_some())
        && let Some(ms) = label.time_ms
    {
        complain(format_args!("the backup is of {}", show_time(ms)));
    }
    if label.missing_objects > 0 {
        complain(format_args!(
            "warning: {from} lacks {} claimed object(s), which the object store had lost. An earlier backup may hold them",
            label.missing_objects
        ));
    }
    if !label.predecessors.is_empty() {
        complain(format_args!(
            "{from} was written by a relay that had recently been restored. If that was only a rehearsal, choose an earlier point"
        ));
    }
}

/// Replaces the store with the source's records, and stores the source's objects.
///
/// On entry, `added` lists all of the source's objects. It is reduced to those that the object store did not have
/// before, which are deleted again after a failure.
fn load(
    config: &Config,
    consent: Consent,
    source: &Source,
    summary: &Summary,
    objects: Option<&BlobStore>,
    added: &mut Added,
) -> Result<(), Failure> {
    let needs_no_upload = match objects {
        Some(objects) => added
            .subtract(objects)
            .map_err(|error| blob::unavailable(config, &error))?,
        None => Held::default(),
    };

    // A failed write may leave an empty folder, which the cleanup can find only by the object's name.
    let mut last_started = None;
    let check_room = || room::check_stores(config, summary.chunk_bytes, added.bytes());
    let replaced = replace(config, consent, check_room, |store| {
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
    target::refuse_the_backup_key(config, receipt)?;
    if files.iter().any(|file| file.is_same(receipt)) {
        return Err(Failure::usage(format!(
            "the receipt would replace the archive {receipt}"
        )));
    }
    Ok(())
}

/// Fails if `--receipt` names a new file in a folder that cannot be written.
fn check_receipt_folder(receipt: &Location) -> Result<(), Failure> {
    if let Location::File(path) = receipt
        && !path.exists()
    {
        let writable = tempfile::tempfile_in(path.with_file_name("."));
        writable.map_err(|error| unusable(format!("the receipt {}", path.display()), &error))?;
    }
    Ok(())
}

fn write_receipt(
    config: &Config,
    to: &Location,
    from: &Location,
    summary: &Summary,
    out: &mut Output<'_>,
) -> Result<(), Failure> {
    let receipt = serde_json::json!({
        "restored_from": from.to_string(),
        "tables": summary.chunks,
        "blobs": summary.objects,
        "relay_version": summary.relay_version,
    });
    let receipt = format!("{receipt:#}\n");

    let written = match to {
        Location::Pipe => out.print(&receipt),
        Location::File(path) => std::fs::write(path, receipt),
        Location::S3 { bucket, key } => blob::bucket(config, bucket, "")?.write(key, &mut receipt.as_bytes()),
    };
    written.map_err(|error| unusable(format!("the import is complete, but the receipt {to}"), &error))?;
    Ok(())
}
