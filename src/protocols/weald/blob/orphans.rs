//! Orphans: objects that no workspace references. An upload in progress is never an orphan, because its
//! record is written before its URL is issued.
//!
//! The report lists the whole object store and looks up each name in the records; names that are not of the relay's
//! form are skipped. With `delete`, orphans are deleted whatever their age, unless the store has no workspace at all
//! and so may be the wrong one.

use drover_backends::objects::BlobStore;
use drover_engine::weald::blob::References;
use drover_storage::Store;
use drover_storage::control::Names;
use std::io;

pub(crate) const PATH: &str = "/media/orphans";
/// The size at which a report stops listing names. Orphans that it does not list are still counted and deleted.
const REPORT_BYTES_MAX: usize = 24 << 20;

/// One line per orphan with its length, then the totals.
pub(crate) fn report(store: &dyn Store, objects: &BlobStore, delete: bool) -> io::Result<String> {
    let failed = |error: drover_storage::StoreError| io::Error::other(error.explain(store));
    if delete
        && drover_storage::wait(|done| store.names(Names::Realms, done))
            .map_err(failed)?
            .is_empty()
    {
        return Err(io::Error::other(
            "nothing was deleted: the database has no workspace, so it may be the wrong one",
        ));
    }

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
            return Err(io::Error::other("an object could not be deleted"));
        }
    }

    let verb = if delete { "deleted" } else { "found" };
    Ok(format!("{report}{verb} {count} orphan(s), {bytes} bytes\n"))
}
