//! What `drover export FILE` may replace: nothing but an earlier archive of the same store.

use super::database::name;
use super::manifest::Label;
use super::previous::Subject;
use super::stored::{Access, Cause};
use super::{Location, repository, tail};
use crate::base::config::{Config, Key};
use crate::base::failure::Failure;
use crate::base::logging::complain;

/// Refuses to write over the backup key, without which no archive can be restored.
pub(super) fn refuse_the_backup_key(config: &Config, to: &Location) -> Result<(), Failure> {
    match config.text(Key::BackupKeyFile) {
        Some(key_file) if to.is_same(&Location::File(key_file.into())) => Err(Failure::usage(format!(
            "{to} is the backup key ({}), which is never replaced. Choose another name",
            Key::BackupKeyFile.name()
        ))),
        _ => Ok(()),
    }
}

/// Checks what an export to `to` would overwrite. If `to` holds an earlier archive of the same store or workspace,
/// returns its label. Fails if anything else is there, unless `takes_over` is set.
///
/// If the export is an increment, `follows` is the label of the archive that it builds on. The export may then also
/// replace another increment that directly follows that archive.
pub(super) fn replaced_archive(
    access: &Access<'_>,
    subject: &Subject,
    to: &Location,
    follows: Option<&Label>,
    takes_over: bool,
) -> Result<Option<Label>, Failure> {
    refuse_the_backup_key(access.config, to)?;

    // An empty file may be overwritten, since a script may have created it with `mktemp`.
    let has_content = match to {
        Location::Pipe => false,
        Location::File(path) => path.metadata().is_ok_and(|meta| meta.is_file() && meta.len() > 0),
        Location::S3 { .. } => true,
    };
    if !has_content {
        return Ok(None);
    }

    let known_length = None;
    match access.label(to, known_length) {
        Ok(label) if !takes_over && repository::is_in_chain(to, &label) => Err(Failure::usage(format!(
            "{to} belongs to a chain, which replacing it would break. Nothing was written.\n\
             Choose another name, or continue the chain with --chain"
        ))),
        Ok(label) if subject.owns(&label) => {
            let may_hold_objects = label.objects_left_in.is_none();
            if subject.database_only && may_hold_objects {
                complain(format_args!(
                    "warning: {to} may hold media objects, and is replaced by an archive without any"
                ));
            }
            Ok(Some(label))
        }
        // An increment of the same archive belongs to this chain even if it does not name this store as its owner,
        // as when an earlier release wrote it. Only the label of an archive that the store owns is returned.
        Ok(label) if follows.is_some_and(|before| label.follows.as_ref() == Some(&before.id)) => Ok(None),
        _ if takes_over => Ok(None),
        Ok(_) => Err(refuse_another(access, subject, to)),
        Err(problem) => match problem.cause {
            Cause::Missing => Ok(None),
            // Credentials for backups often allow nothing but writing, so a failed read only causes a warning.
            Cause::Unavailable | Cause::Cold => {
                complain(format_args!(
                    "warning: cannot check what this export replaces: {}",
                    problem.message
                ));
                Ok(None)
            }
            Cause::Damaged | Cause::LacksKey => Err(Failure::usage(format!(
                "{to} exists, and is no readable archive of this relay ({}). Nothing was written.\n\
                 Choose another name, or replace it with --take-over",
                problem.message
            ))),
        },
    }
}

/// The error for an export that would overwrite the archive of a different store or workspace.
///
/// The message suggests restoring that archive if it may hold data that this relay has lost. That is the case only if
/// the archive and the export both cover a whole relay, or both cover a workspace of the same name.
fn refuse_another(access: &Access<'_>, subject: &Subject, to: &Location) -> Failure {
    let held = match access.read(to, None, |archive| tail::link(archive.content)) {
        Ok(link) => link.workspace,
        Err(problem) => return problem.into(),
    };
    let exported = subject.workspace.as_ref().map(name);
    if held.as_deref() == exported {
        return subject.refuse_foreign(to, &to.to_string());
    }

    let kind = |workspace: Option<&str>| match workspace {
        Some(name) => format!("the workspace {name:?}"),
        None => "a whole relay".to_owned(),
    };
    Failure::usage(format!(
        "{to} holds {}, and this export is of {}. Nothing was written.\n\
         Choose another name, or replace it with --take-over",
        kind(held.as_deref()),
        kind(exported)
    ))
}
