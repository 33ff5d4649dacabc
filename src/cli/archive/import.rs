//! `drover import`. The archive is read twice: once to check all of it, where `--check` stops, then to load it.
//! `--add` is in `add.rs`.
//!
//! The relay must be stopped, a store that is not empty needs `--replace`, and free space on local disks is checked
//! first. After a failure the store's old contents are kept or put back (see `replace.rs`), and the objects that were
//! added are deleted. A successful import marks the store as restored, which for some listing passes keeps the
//! collector from deleting objects that the archive does not know.

use super::objects::Added;
use super::reader::Member;
use super::replace::replace;
use super::source::{Source, unusable};
use super::{Location, add, chain, room};
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::base::output::Output;
use crate::cli::remote::refuse_a_stray_default_store;
use crate::protocols::weald::blob;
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
    /// Add the workspaces, namespaces and inboxes to those that the relay has. It may be running
    #[arg(long, conflicts_with_all = ["replace", "receipt"])]
    add: bool,
    /// As --add, but take only this workspace, and replace the relay's if it has one. May be repeated
    #[arg(long, value_name = "NAME", conflicts_with_all = ["replace", "receipt"])]
    replace_workspace: Vec<String>,
    /// Replace a store that is not empty
    #[arg(long)]
    replace: bool,
    /// Only check the archive
    #[arg(long, conflicts_with_all = ["replace", "receipt"])]
    check: bool,
    /// Write a JSON summary of the import
    #[arg(long, value_name = "FILE")]
    receipt: Option<Location>,
}

pub(super) fn run(config: &Config, args: Args, out: &mut Output<'_>) -> Result<(), Failure> {
    let files = match &args.chain {
        Some(chain) => chain::newest(config, chain)?,
        None => args.file.into_iter().chain(args.from).collect(),
    };
    if args.add || !args.replace_workspace.is_empty() {
        return add::run(config, files, &args.replace_workspace, args.check, out);
    }
    let source = Source::open(config, files, false)?;
    let (from, mut added) = (source.last(), Added::default());
    let summary = source.verify(false, |member| {
        if let Member::Object(name, bytes, _) = member {
            added.insert(&name, bytes);
        }
        Ok(())
    })?;
    let counts = format!("{} table(s), {} blob(s)", summary.chunks, summary.objects);
    if args.check {
        let _ = out.print(&format!("{}{from} is intact ({counts})\n", source.report()));
        return Ok(());
    }
    if args.replace && summary.link.workspace.is_some() {
        return Err(Failure::usage(format!(
            "{from} holds only one workspace, and --replace would discard all others: use --replace-workspace NAME, or --add"
        )));
    }
    refuse_a_stray_default_store(config)?;
    if let Some(Location::File(path)) = &args.receipt
        && !path.exists()
    {
        let writable = tempfile::tempfile_in(path.with_file_name("."));
        writable.map_err(|error| unusable(format!("the receipt {}", path.display()), &error))?;
    }
    let objects = (summary.objects > 0).then(|| blob::open(config)).transpose()?;
    if let Some(objects) = &objects {
        added
            .subtract(objects)
            .map_err(|error| blob::unavailable(config, &error))?;
    }
    // The last object whose write was started.
    let mut last = None;
    let check = || room::check_stores(config, summary.chunk_bytes, added.bytes());
    let replaced = replace(config, args.replace, check, |store| {
        let mut loader = Loader::new(store);
        source.read("importing", |member| match member {
            Member::Chunk(chunk) => loader.load(&chunk),
            Member::Object(name, _, content) => {
                let objects = objects.as_ref().ok_or(ErrorKind::InvalidData)?;
                let written = objects.write(last.insert(name).as_str(), content);
                written.map_err(|error| io::Error::other(blob::unavailable(config, &error)))
            }
        })?;
        let failed = |error: StoreError| io::Error::other(error.explain(store));
        set_restore_marker(store, RESTORE_MARKER_PASSES).map_err(failed)?;
        drover_engine::federation::mark_restored(store).map_err(failed)?;
        Ok(loader.first_seq())
    });
    if let Err(failure) = &replaced
        && let Some((objects, last)) = objects.zip(last)
        && let Err(error) = added.remove(config, &objects, &last)
    {
        return Err(Failure::unavailable(format!(
            "{failure}. Objects of this import are left ({error}): drover blob orphans lists them"
        )));
    }
    replaced?;
    if let Some(to) = &args.receipt {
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
            Location::S3 { bucket, key } => {
                blob::bucket(config, bucket, "")?.write(key, &mut receipt.as_bytes())
            }
        };
        written.map_err(|error| unusable(format!("the import is complete, but the receipt {to}"), &error))?;
    }
    let _ = out.print(&format!(
        "{}restored {} from {from} ({counts})\n",
        source.report(),
        config.hostname()
    ));
    Ok(())
}
