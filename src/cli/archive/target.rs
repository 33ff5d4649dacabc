//! What `drover export FILE` may replace: nothing but an earlier archive of the same store.

use super::Location;
use super::manifest::Label;
use super::previous::Subject;
use super::stored::{Access, Cause};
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

/// The label of the subject's own archive that lies at `to`, if one does. Fails if anything else lies there, unless the
/// export `takes_over`. An increment may also replace another that `follows` the same archive.
pub(super) fn replaced_archive(
    access: &Access<'_>,
    subject: &Subject,
    to: &Location,
    follows: Option<&Label>,
    takes_over: bool,
) -> Result<Option<Label>, Failure> {
    refuse_the_backup_key(access.config, to)?;

    // A script may have made an empty file with `mktemp`.
    let has_content = match to {
        Location::Pipe => false,
        Location::File(path) => path.metadata().is_ok_and(|meta| meta.is_file() && meta.len() > 0),
        Location::S3 { .. } => true,
    };
    if !has_content {
        return Ok(None);
    }

    match access.label(to, None) {
        Ok(label) if subject.owns(&label) => Ok(Some(label)),
        Ok(label) if follows.is_some_and(|before| label.follows.as_ref() == Some(&before.id)) => Ok(None),
        _ if takes_over => Ok(None),
        Ok(_) => Err(subject.refuse_foreign(to, &to.to_string())),
        Err(problem) => match problem.cause {
            Cause::Missing => Ok(None),
            // Credentials for backups often allow nothing but writing.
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
