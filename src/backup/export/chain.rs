//! `drover export --chain`: writes a repository's next archive, and then has old chains deleted.

use super::{Export, ExportOutcome, OlderArchives};
use crate::backup::destination::staging::{ExportFailure, IfExists};
use crate::backup::repository::{Deletion, NextArchive, Policy, PruneError, Repository};
use crate::failure::Failure;

/// Writes the repository's next archive, and deletes old chains.
pub(super) fn to_repository(
    mut export: Export<'_>,
    mut repository: Repository<'_>,
    policy: &Policy,
    takes_over: bool,
) -> Result<(), Failure> {
    let (next, previous) = repository.next(export.origin, export.subject, policy, takes_over)?;
    export.to = repository.location(next.number);
    // The chains from `first_chain` on are known to be this store's, so they can reveal lost or changed objects.
    export.earlier = repository.archives_from(next.first_chain);
    export.expected = repository.expected_holdings(next.first_chain)?;
    export.label.first_chain = next.first_chain;
    // Predecessors are stores that a restored copy has replaced as the repository's writer.
    export.label.predecessors = next.predecessors.clone();
    // An increment builds on the `previous` archive, and its label records that archive's file name.
    export.label.previous = previous.label.as_ref().and_then(|it| it.name.clone());
    export.previous = previous;

    let keep = policy.keep();
    let ExportOutcome { bytes, findings, .. } = write_making_room(&export, &mut repository, &next, keep)?;
    repository.add(&next, bytes)?;

    // The warning about changed objects may refer the operator to the previous chain for their earlier bytes, so this
    // export must not delete that chain.
    let keep = if findings.has_changed_objects {
        keep.max(2)
    } else {
        keep
    };
    let pruned = repository.prune(&next, keep, &findings.absent, &findings.left_out);

    // Pruning may find that the new archive's own chain is damaged. The archive then cannot be restored, so it is not
    // recorded as a backup. Other errors of pruning do not affect the archive.
    if !matches!(pruned, Err(PruneError::DamagedChain(_))) {
        // The new archive takes the place of older backups, so claimed objects that it lacks fail the export.
        export.conclude(&findings, OlderArchives::Superseded)?;
    }
    pruned.map_err(Failure::from)
}

/// Writes the archive. After a failure that a lack of room may have caused, it deletes old chains and tries again, for as
/// long as there is a chain that may be deleted.
fn write_making_room(
    export: &Export<'_>,
    repository: &mut Repository<'_>,
    next: &NextArchive,
    keep: usize,
) -> Result<ExportOutcome, Failure> {
    let reporter = export.access.reporter;
    loop {
        let attempt = repository
            .prepare(next)
            .and_then(|()| export.deliver(IfExists::Refuse));
        let failure = match attempt {
            Ok(written) => return Ok(written),
            Err(ExportFailure::UnrelatedToRoom(failure)) => return Err(failure),
            Err(failure) => failure,
        };

        let disk_is_full = matches!(failure, ExportFailure::DiskFull(_));
        // An old chain may hold the last copy of an object that the object store has lost, and must then be kept.
        match repository.make_room(next, keep, disk_is_full, || export.find_absent()) {
            Ok(Deletion::OldChains) => {}
            Ok(Deletion::Nothing) if disk_is_full => return Err(disk_stays_full(failure.into())),
            Ok(Deletion::Nothing) => return Err(failure.into()),
            Err(reason) => {
                reporter.notice(format_args!("warning: no room was made: {reason}"));
                return Err(failure.into());
            }
        }
    }
}

/// The failure of an export to a full disk on which no chain may be deleted.
fn disk_stays_full(cause: Failure) -> Failure {
    Failure {
        message: format!(
            "{cause}. Make room, or lower --keep so that old chains are deleted. The last good one never is"
        ),
        ..cause
    }
}
