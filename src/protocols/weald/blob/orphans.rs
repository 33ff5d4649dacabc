//! Orphans: objects that no workspace references. An upload in progress is never an orphan, because its
//! record is written before its URL is issued.
//!
//! The report lists the whole object store and looks up each name in the records; names that are not of the relay's
//! form are skipped. A deletion takes orphans of any age, so it is refused if the store probably lacks records.

use drover_backends::objects::BlobStore;
use drover_engine::weald::blob::References;
use drover_storage::{Store, StoreError};
use std::io;

pub(crate) const PATH: &str = "/media/orphans";
/// The size at which a report stops listing names. Orphans that it does not list are still counted and deleted.
const REPORT_BYTES_MAX: usize = 24 << 20;

/// What to do with the orphans.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    List,
    /// Deletes them, unless the store was restored lately or has no founded workspace.
    Delete,
    /// Deletes them in any case. The restore marker stays as it is.
    ForceDelete,
}

/// Why there is no report.
pub(crate) enum Error {
    /// Nothing was deleted, because the orphans may be needed. The text says why, and what the operator can do.
    Refused(String),
    /// The database or the object store failed.
    Unavailable(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Unavailable(error)
    }
}

/// Why objects that `store` does not know may still be needed. `None` if nothing suggests that.
fn reason_to_keep(store: &dyn Store) -> Result<Option<&'static str>, StoreError> {
    let references = References(store);
    if references.is_restore_marker_set()? {
        return Ok(Some(
            "the restore marker is set, so the orphans may be files that are newer than the backup",
        ));
    }
    if !references.has_founded_workspace()? {
        return Ok(Some(
            "no workspace has been founded, so the database may be the wrong one",
        ));
    }
    Ok(None)
}

/// One line per orphan with its length, then the totals.
pub(crate) fn report(store: &dyn Store, objects: &BlobStore, action: Action) -> Result<String, Error> {
    let failed = |error: StoreError| io::Error::other(error.explain(store));
    if action == Action::Delete
        && let Some(reason) = reason_to_keep(store).map_err(failed)?
    {
        return Err(Error::Refused(format!(
            "nothing was deleted: {reason}. To delete the orphans anyway, run drover blob orphans --delete --force"
        )));
    }

    let delete = action != Action::List;
    let mut report = String::new();
    let mut count = 0_u64;
    let mut bytes = 0;
    for object in objects.list("")? {
        let object = object?;
        if References(store).knows(&object.name).map_err(failed)? != Some(false) {
            continue;
        }

        if report.len() < REPORT_BYTES_MAX {
            report += &format!("{} {}\n", object.name.as_str(), object.bytes);
        }
        count += 1;
        bytes += object.bytes;

        if !delete {
            continue;
        }
        // The parts of a multipart upload share one record, so if one is an orphan, all are. The listing may then miss
        // the others, which go uncounted.
        if let Some((upload, _)) = object.name.as_part() {
            objects.delete_parts(upload)?;
        } else if objects.delete(&[object.name])? != [true] {
            return Err(io::Error::other("an object could not be deleted").into());
        }
    }

    let verb = if delete { "deleted" } else { "found" };
    Ok(format!("{report}{verb} {count} orphan(s), {bytes} bytes\n"))
}
