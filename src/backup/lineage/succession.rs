//! Keeps a copy of a relay out of the original's backups.
//!
//! A restored store has its original's identity. After a disaster it must continue the original's backups, and in a
//! rehearsal it must not. The difference is whether the original is alive, which only its backups can show:
//!
//! - If another store has backed up since this one was made, that store is alive, and this one is refused.
//! - Otherwise this store *succeeds* the other, which its archives then name as their *predecessor*.
//! - If the predecessor soon backs up again, the successor was a rehearsal whose timer came first. The predecessor takes
//!   its backups back, and from then on the first rule refuses the copy.

use super::subject::Subject;
use crate::backup::destination::location::Location;
use crate::backup::format::manifest::{Label, Predecessor};
use crate::backup::reporter::Reporter;
use crate::failure::Failure;
use crate::protocols::weald::workspace::now_ms;
use crate::server::identity::Instance;
use drover_storage::first_seq_of_copy;
use std::time::{Duration, UNIX_EPOCH};

/// For this long after a restored copy has begun to export to its original's backups, the original can become their
/// writer again by exporting. That is long enough for a daily backup that fails once. Later, the original's exports are
/// refused.
const RETURN_WITHIN_MS: u64 = 50 * 3600 * 1000;

/// What the exporting store is to the *last writer*, the store that wrote the newest existing archive.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Relation {
    /// As far as is known, the exporting store is itself the last writer.
    Same,
    /// The exporting store is a copy, and the last writer has not backed up since the copy was made.
    Successor,
    /// The exporting store is the original, and the last writer is a copy that succeeded it within `RETURN_WITHIN_MS`.
    Predecessor,
    /// The exporting store and the last writer are both in use, and the backups belong to the last writer.
    Rival,
}

/// The result of [`admit`] if the export may write to the place that holds the existing backups.
pub(crate) struct Admission {
    /// How the exporting store is related to the store that wrote the newest archive. It is [`Relation::Rival`] only if
    /// `--take-over` was given.
    pub(crate) relation: Relation,
    /// The stores that a restored copy has recently replaced as the writer of these backups. Each may become the writer
    /// again by exporting. The list is recorded in the new archive's label.
    pub(crate) predecessors: Vec<Predecessor>,
}

/// Decides whether the exported store may continue the backups in `place`. `newest` is the label of the newest archive
/// there.
///
/// A rival of the store that wrote that archive is refused, unless `takes_over` is set. Its successor or predecessor is
/// admitted with a warning, whether or not `takes_over` is set.
pub(crate) fn admit(
    subject: &Subject,
    newest: &Label,
    place: &Location,
    takes_over: bool,
    reporter: &dyn Reporter,
) -> Result<Admission, Failure> {
    let now_ms = now_ms();
    let mut predecessors = newest.predecessors.clone();
    predecessors.retain(|predecessor| now_ms < predecessor.until_ms);

    let mut relation = relation(subject, newest, now_ms);
    match relation {
        Relation::Same => {}
        Relation::Successor => {
            predecessors.push(Predecessor {
                instance: newest.instance.clone(),
                until_ms: now_ms + RETURN_WITHIN_MS,
            });
            if subject.history.includes(newest) {
                // This data folder's record of past backups includes the archive, so the relay seems to have been
                // restored or repaired in place. The predecessor stays recorded, and can return if it runs after all.
                relation = Relation::Same;
            } else {
                reporter.notice(format_args!(
                    "warning: this relay is a restored copy of the one whose backups are in {place}, and now continues them. \
                     If this is a rehearsal, stop its backups"
                ));
            }
        }
        Relation::Predecessor => {
            predecessors.clear();
            reporter.notice(format_args!(
                "warning: a restored copy of this relay has written to {place}. Its exports are refused from now on. \
                 If the copy is the relay in use, stop the backups here, and export there once with --take-over"
            ));
        }
        Relation::Rival if takes_over => {}
        Relation::Rival => {
            return Err(Failure::usage(format!(
                "{place} is in use by another relay with this identity, of which this one is a copy or the retired original. \
                 Nothing was written or deleted.\n\
                 If this is a rehearsal or a retired machine, stop its backups, or give them a place of their own\n\
                 If this is the relay in use, stop the other one's backups, and repeat this export once with --take-over"
            )));
        }
    }

    // With `--take-over` the operator has decided which relay is in use, so no predecessor may become the writer again.
    if takes_over {
        predecessors.clear();
    }
    Ok(Admission {
        relation,
        predecessors,
    })
}

fn relation(subject: &Subject, newest: &Label, now_ms: u64) -> Relation {
    // Only the instance tells a store from its copies. It is unknown if the store has no identity yet, or if the
    // running relay is of an earlier release.
    let Some(own) = subject.identity.as_ref().and_then(|it| it.instance.as_ref()) else {
        return Relation::Same;
    };

    let is_same = match &newest.instance {
        // An original and its copies share `store`, so if that differs, an unrelated store wrote the archive. Without
        // `--take-over`, callers have checked its owner, so it is the backup of a workspace that has moved here.
        Some(theirs) => theirs == own || theirs.store != own.store,
        // The archive is from an earlier release, which does not record its writer. It counts as this store's if this
        // store was never restored, or if the backup history in its data folder includes the archive.
        None => own.restored_ms == 0 || subject.history.includes(newest),
    };
    if is_same {
        return Relation::Same;
    }

    let is_predecessor = newest.predecessors.iter().any(|predecessor| {
        let is_own = match &predecessor.instance {
            Some(instance) => instance == own,
            None => own.restored_ms == 0,
        };
        is_own && now_ms < predecessor.until_ms
    });
    // A predecessor becomes the writer again only if its relay is running. After a move to a new machine, a
    // scheduled job on the old machine may go on exporting the retired store.
    if is_predecessor && !subject.is_stopped {
        return Relation::Predecessor;
    }

    if was_made_after(own, newest) {
        Relation::Successor
    } else {
        Relation::Rival
    }
}

/// Whether the store `own` was made after the export of this archive began.
fn was_made_after(own: &Instance, archive: &Label) -> bool {
    let time_ms = archive.time_ms.unwrap_or(0);
    match &archive.instance {
        // `own` and the archive's writer have the same restore time, so one is a snapshot or a repaired copy of the
        // other. Such a copy derives its first sequence number from the time of its creation, so `own` is compared with
        // a copy made at the time of the export.
        Some(theirs) if theirs.restored_ms == own.restored_ms => {
            own.first_seq > first_seq_of_copy(1, UNIX_EPOCH + Duration::from_millis(time_ms))
        }
        _ => own.restored_ms > time_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::lineage::history::History;
    use crate::server::identity::Identity;

    const NOON_MS: u64 = 1_800_000_000_000;
    const HOUR_MS: u64 = 3600 * 1000;

    fn instance(restored_ms: u64) -> Instance {
        Instance {
            store: "a".into(),
            restored_ms,
            first_seq: 1,
        }
    }

    fn subject(instance: Instance) -> Subject {
        Subject {
            workspace: None,
            database_only: false,
            identity: Some(Identity {
                id: instance.store.clone(),
                is_original: true,
                instance: Some(instance),
            }),
            is_stopped: false,
            history: History::default(),
        }
    }

    fn archive_of_noon(instance: Option<Instance>) -> Label {
        Label {
            instance,
            time_ms: Some(NOON_MS),
            ..Label::default()
        }
    }

    #[test]
    fn a_copy_succeeds_only_a_relay_that_has_not_backed_up_since() {
        let snapshot = |opened_ms| Instance {
            first_seq: first_seq_of_copy(1, UNIX_EPOCH + Duration::from_millis(opened_ms)),
            ..instance(0)
        };
        for (own, expected) in [
            (instance(0), Relation::Same),
            (instance(NOON_MS + 1), Relation::Successor),
            (instance(NOON_MS - 1), Relation::Rival),
            (snapshot(NOON_MS + 1), Relation::Successor),
            (snapshot(NOON_MS - 1), Relation::Rival),
        ] {
            let newest = archive_of_noon(Some(instance(0)));
            assert_eq!(relation(&subject(own), &newest, NOON_MS + HOUR_MS), expected);
        }
    }

    #[test]
    fn a_predecessor_returns_only_soon_and_while_it_runs() {
        let mut newest = archive_of_noon(Some(instance(NOON_MS - HOUR_MS)));
        newest.predecessors.push(Predecessor {
            instance: Some(instance(0)),
            until_ms: NOON_MS + RETURN_WITHIN_MS,
        });
        let mut original = subject(instance(0));
        assert_eq!(relation(&original, &newest, NOON_MS), Relation::Predecessor);
        assert_eq!(
            relation(&original, &newest, NOON_MS + RETURN_WITHIN_MS),
            Relation::Rival
        );
        original.is_stopped = true;
        assert_eq!(relation(&original, &newest, NOON_MS), Relation::Rival);

        // A staging copy that is older than the restored relay was never the writer.
        let staging = subject(instance(NOON_MS - 100 * HOUR_MS));
        assert_eq!(relation(&staging, &newest, NOON_MS), Relation::Rival);
    }

    #[test]
    fn an_archive_of_an_earlier_release_keeps_out_a_copy_but_not_the_relay_that_wrote_it() {
        let newest = archive_of_noon(None);
        assert_eq!(relation(&subject(instance(0)), &newest, NOON_MS), Relation::Same);
        let mut restored = subject(instance(NOON_MS - HOUR_MS));
        assert_eq!(relation(&restored, &newest, NOON_MS), Relation::Rival);
        restored.history.last_backup_s = NOON_MS / 1000;
        assert_eq!(relation(&restored, &newest, NOON_MS), Relation::Rival);
        restored.history.writers.push(None);
        assert_eq!(relation(&restored, &newest, NOON_MS), Relation::Same);
    }
}
