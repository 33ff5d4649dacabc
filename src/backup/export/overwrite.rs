//! What `drover export FILE` may replace: anything but a key, or an intact archive of another store.
//!
//! A restored copy of a relay is another store, under the rules of [`succession`]. So is the writer of an encrypted
//! archive that the backup key does not open, since nothing shows that it is this one.

use crate::backup::contents::keys;
use crate::backup::destination::access::{Access, Cause};
use crate::backup::destination::location::Location;
use crate::backup::format::manifest::{Label, Predecessor};
use crate::backup::format::{read_from_end, reader};
use crate::backup::lineage::subject::{Subject, name_of};
use crate::backup::lineage::succession;
use crate::backup::reporter::Reporter;
use crate::backup::repository;
use crate::config::Config;
use crate::failure::Failure;
use drover_common::shell::quoted;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// A file is searched for a private key only if it is no longer than this.
const KEY_FILE_BYTES_MAX: u64 = 64 << 10;
/// One of these stands in an age identity, and in a private key in PEM.
const KEY_MARKS: [&str; 2] = ["AGE-SECRET-KEY-", "PRIVATE KEY-----"];

/// An earlier archive of the exported store or workspace, which the export replaces.
pub(super) struct ReplacedArchive {
    pub(super) label: Label,
    /// See [`Label::predecessors`].
    pub(super) predecessors: Vec<Predecessor>,
}

/// Refuses to write over a key file of the relay with the settings `relay`, or over any file with a private key.
pub(super) fn refuse_a_key(relay: &Config, to: &Location) -> Result<(), Failure> {
    let Location::File(path) = to else {
        return Ok(());
    };
    let is_relays_key = keys::paths(relay).any(|key| path.exists() && to.is_same(&Location::File(key)));
    if is_relays_key || has_private_key(path) {
        return Err(Failure::usage(format!(
            "{to} holds a key. Nothing was written.\nChoose another name, or replace it with --take-over"
        )));
    }
    Ok(())
}

fn has_private_key(path: &Path) -> bool {
    let is_small_file = path
        .metadata()
        .is_ok_and(|meta| meta.is_file() && meta.len() <= KEY_FILE_BYTES_MAX);
    if !is_small_file {
        return false;
    }
    let text = drover_wire::text_file::decode(&fs::read(path).unwrap_or_default());
    KEY_MARKS.iter().any(|mark| text.contains(mark))
}

/// Checks which archive an export to `to` would overwrite, and returns it if it is an earlier one of the same store or
/// workspace. Fails if it is intact and another store's, unless `takes_over` is set.
///
/// If the export is an increment, `follows` is the label of the archive that it builds on.
pub(super) fn replaced_archive(
    access: &Access<'_>,
    subject: &Subject,
    to: &Location,
    follows: Option<&Label>,
    takes_over: bool,
) -> Result<Option<ReplacedArchive>, Failure> {
    if to.is_stream() {
        return Ok(None);
    }

    let known_length = None;
    let link = match access.read(to, known_length, |archive| {
        read_from_end::link(archive.content, access.reporter)
    }) {
        Ok(link) => link,
        Err(problem) if problem.cause == Cause::LacksKey && !takes_over => {
            return Err(Failure::usage(format!(
                "{to} exists, and is no readable archive of this relay ({}). Nothing was written.\n\
                 Choose another name, or replace it with --take-over",
                problem.message
            )));
        }
        // Credentials for backups often allow nothing but writing, so a failed read only causes a warning.
        Err(problem) if matches!(problem.cause, Cause::Unavailable | Cause::Cold) || is_forbidden(to) => {
            access.reporter.notice(format_args!(
                "warning: cannot check what this export replaces: {}",
                problem.message
            ));
            return Ok(None);
        }
        Err(_) => return Ok(None),
    };
    let label = link.label;
    let held = link.workspace.as_deref();

    // An increment of the same archive belongs to this chain even if it does not name its store, as when an earlier
    // release wrote it.
    let is_sibling = follows.is_some_and(|before| label.follows.as_ref() == Some(&before.id));
    let is_owned = subject.owns(&label);
    let admission = if is_owned || is_sibling || !subject.is_of_another_store(&label, held) {
        succession::admit(subject, &label, to, takes_over, access.reporter).map(Some)
    } else if takes_over {
        Ok(None)
    } else {
        Err(refuse_another(subject, to, held))
    };
    let admission = match admission {
        Ok(admission) => admission,
        Err(_) if is_damaged(access, to) => None,
        Err(refusal) => return Err(refusal),
    };

    warn_of_losses(subject, to, &label, held, access.reporter);
    let is_same_kind = held == subject.workspace.as_ref().map(name_of);
    match admission {
        Some(admission) if is_owned && is_same_kind => Ok(Some(ReplacedArchive {
            label,
            predecessors: admission.predecessors,
        })),
        _ => Ok(None),
    }
}

/// Whether this is a file that the user may not read. It may still be replaced, if its folder is writable.
fn is_forbidden(at: &Location) -> bool {
    let Location::File(path) = at else {
        return false;
    };
    fs::File::open(path).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// Reads a whole archive, since its end may be intact although the rest is not.
fn is_damaged(access: &Access<'_>, at: &Location) -> bool {
    let verified = access.read(at, None, |archive| {
        let progress = access.reporter.progress("verifying");
        reader::read_from(archive.content, None, progress, |_| Ok(())).map(drop)
    });
    verified.is_err_and(|problem| problem.cause == Cause::Damaged)
}

/// Says what the archive at `to` offers that its replacement will not. `held` is its workspace, if it has only one.
fn warn_of_losses(
    subject: &Subject,
    to: &Location,
    label: &Label,
    held: Option<&str>,
    reporter: &dyn Reporter,
) {
    if repository::is_in_chain(to, label) {
        reporter.notice(format_args!(
            "warning: {to} belongs to a chain, whose later archives cannot be restored once it is replaced"
        ));
    }
    if held.is_none() && subject.workspace.is_some() {
        reporter.notice(format_args!(
            "warning: {to} holds a whole relay, and is replaced by an archive of one workspace"
        ));
    }
    let may_hold_objects = label.objects_left_in.is_none();
    if subject.database_only && may_hold_objects {
        reporter.notice(format_args!(
            "warning: {to} may hold media objects, and is replaced by an archive without any"
        ));
    }
}

/// The error for an export that would overwrite another store's archive. `held` is that archive's workspace, if it has
/// only one.
///
/// The message suggests restoring that archive if it may hold data that this relay has lost. That is the case only if
/// the archive and the export both cover a whole relay, or both cover a workspace of the same name.
fn refuse_another(subject: &Subject, to: &Location, held: Option<&str>) -> Failure {
    if held == subject.workspace.as_ref().map(name_of) {
        return subject.refuse_foreign(to, &quoted(to));
    }

    let kind = match held {
        Some(name) => format!("the workspace {name:?}"),
        None => "a whole relay".to_owned(),
    };
    Failure::usage(format!(
        "{to} holds {kind}, and is a backup of another store. Nothing was written.\n\
         Choose another name, or replace it with --take-over"
    ))
}
