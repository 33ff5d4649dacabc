//! `drover export FILE`: writes one archive, which with `--since` is an increment of another. Nothing is pruned.

use super::{Export, Lack, OlderArchives, Options, overwrite};
use crate::backup::contents::{left_out, setup};
use crate::backup::destination::access::{Access, Cause, UnreadableArchive, refuse_the_backup_key};
use crate::backup::destination::location::Location;
use crate::backup::destination::staging::IfExists;
use crate::backup::format::manifest::Label;
use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::backup::lineage::subject::Subject;
use crate::backup::lineage::succession;
use crate::failure::Failure;
use std::collections::HashSet;

/// Writes one archive, or with `--since` an increment, where the operator has said.
pub(super) fn to_file(mut export: Export<'_>, options: &Options) -> Result<(), Failure> {
    let Export { access, subject, .. } = export;
    let to = export.to.clone();
    refuse_the_backup_key(access.config, &to)?;
    if !options.takes_over {
        overwrite::refuse_a_key(export.relay_config(), &to)?;
    }
    // An archive whose manifest cannot be read has nothing that the new one could lose.
    let holdings_of = |at, label: &Label| setup::holdings_of(access, at, None, label).unwrap_or_default();

    if let Some(since) = &options.since {
        (export.previous, export.earlier) = read_since(access, subject, since, &to, options.takes_over)?;
        // The label records only a file name, which later exports look up in the same folder. A restore does not need
        // it, because `import` is given all files of the chain.
        let name_beside = since.name().filter(|name| to.sibling(name).is_same(since));
        export.label.previous = name_beside.map(Into::into);
        // Refuse a rival copy of this relay, and carry on the list of stores that may take the backups back.
        if let Some(label) = &export.previous.label {
            export.label.predecessors =
                succession::admit(subject, label, since, options.takes_over, access.reporter)?.predecessors;
            export.expected = holdings_of(since, label);
        }
    }

    let follows = export.previous.label.as_ref();
    let replaced = overwrite::replaced_archive(access, subject, &to, follows, options.takes_over)?;
    // An increment has its `predecessors` and `earlier` from its chain. For a full archive, the one that it replaces is
    // the only known older backup.
    if let Some(replaced) = replaced
        && options.since.is_none()
    {
        export.label.predecessors = replaced.predecessors;
        export.expected = holdings_of(&to, &replaced.label);
        export.earlier.push(to.clone());
    }

    let written = export.deliver(IfExists::Replace)?;
    if written.set_aside_for == Some(Lack::Workspaces) {
        return Err(Failure::unavailable(format!(
            "{to} was not replaced, because the new archive lacks {}. Export again once the import has finished",
            left_out::describe_all(&written.findings.left_out)
        )));
    }

    // Without `--allow-missing`, missing objects fail an export that extends a chain or was meant to replace an
    // archive. In the second case, `deliver` has set the new archive aside as `NAME.incomplete`.
    let older = if options.since.is_some() || written.set_aside_for.is_some() {
        OlderArchives::Superseded
    } else {
        OlderArchives::Unaffected
    };
    export.conclude(&written.findings, older)
}

/// Reads `from`, the archive of `--since`, for an increment that will be written to `to`. Also returns the
/// locations of `from` and of its ancestors in the same folder, newest first.
fn read_since(
    access: &Access<'_>,
    subject: &Subject,
    from: &Location,
    to: &Location,
    takes_over: bool,
) -> Result<(PreviousArchive, Vec<Location>), Failure> {
    let previous = access.read(from, None, PreviousArchive::read)?;
    if let Some(problem) = subject.other_kind(&previous, from) {
        return Err(Failure::usage(problem));
    }
    let label = previous.label.clone().unwrap_or_default();
    if !takes_over && !subject.owns(&label) {
        return Err(subject.refuse_foreign(from, "FILE..., with the archives of its chain"));
    }

    let chain = check_ancestors(access, from.clone(), label, to)?;
    Ok((previous, chain))
}

/// Checks the archive `at` and the archives before it in its chain. The walk goes from newer to older archives. The
/// last one that it checks is one that was renamed, or whose label gives no file name for the next older one.
///
/// Fails if one of the archives is damaged, was replaced, or would be overwritten by writing `to`. Returns their
/// locations, newest first. Pipes and devices are left out, since they cannot be read again.
fn check_ancestors(
    access: &Access<'_>,
    mut at: Location,
    mut label: Label,
    to: &Location,
) -> Result<Vec<Location>, Failure> {
    let broken = |problem: UnreadableArchive| {
        problem.with_advice("An increment could not be restored without it: write a full archive")
    };

    // An id is a hash that covers `follows`, so genuine labels form no cycle. `seen` only ensures that the walk ends.
    let mut seen = HashSet::new();
    let mut chain = Vec::new();
    while seen.insert(label.id.clone()) {
        if !at.is_stream() {
            chain.push(at.clone());
        }
        if at.is_same(to) {
            return Err(Failure::usage(
                "an increment must not replace the archive that it follows, or an earlier one of its chain",
            ));
        }

        // If this archive was renamed, the older ones may have been too, so `label.previous` cannot be relied on.
        let was_renamed = label.name.as_deref() != at.name();
        if was_renamed {
            break;
        }
        let Some(name) = &label.previous else {
            break;
        };

        let before = at.sibling(name);
        let known_length = None;
        let found = match access.label(&before, known_length) {
            Ok(found) if label.follows.as_ref() == Some(&found.id) => found,
            Ok(_) => {
                let problem = format!("it is no longer the archive that {at} follows");
                return Err(broken(UnreadableArchive::new(Cause::Damaged, &before, problem)));
            }
            Err(problem) if problem.cause == Cause::Damaged => return Err(broken(problem)),
            Err(problem) if problem.cause == Cause::Unavailable => return Err(problem.into()),
            // This is only a warning, because the operator may keep that archive elsewhere.
            Err(UnreadableArchive { message, .. }) => {
                access.reporter.notice(format_args!(
                    "warning: {message}. A restore of this increment needs it"
                ));
                break;
            }
        };
        at = before;
        label = found;
    }
    Ok(chain)
}
