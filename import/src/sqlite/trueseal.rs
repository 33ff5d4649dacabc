//! Converts `trueseal-relay`'s one table, `inbox`.

use super::scan::{has_table, scan};
use crate::error::Result;
use crate::job::Job;
use drover_engine::trueseal::import;
use drover_wire::trueseal::{ENVELOPE_BYTES_MAX, Key};
use rusqlite::Connection;

pub(super) fn convert(database: &Connection, job: &mut Job<'_>) -> Result<()> {
    let mut sorter = job.sorter();
    let mut last_id = 0;
    scan(
        database,
        "inbox",
        &["id", "recipient", "envelope", "expires_at"],
        |row| {
            let id = row.number("id")?;
            let expires_ms = row.number("expires_at")?.saturating_mul(1000);
            if id <= last_id {
                return Err(row.refuse("id is not above 0 and that of the row before"));
            }
            last_id = id;

            let key: [&[u8]; 2] = [&row.fixed::<32>("recipient")?, &id.to_be_bytes()];
            Ok(sorter.push(
                &key,
                &[
                    &expires_ms.to_be_bytes(),
                    row.bytes("envelope", ENVELOPE_BYTES_MAX)?,
                ],
            )?)
        },
    )?;

    // Acknowledged blobs were deleted from `inbox`, so only SQLite's AUTOINCREMENT counter still knows the highest id.
    // That id is imported, so that no id is given out again.
    if has_table(database, "sqlite_sequence")? {
        scan(database, "sqlite_sequence", &["name", "seq"], |row| {
            if row.bytes("name", usize::MAX)? == b"inbox" {
                last_id = last_id.max(row.number("seq")?);
            }
            Ok(())
        })?;
    }

    let progress = job.progress;
    let mut last_recipient: Option<Key> = None;
    let mut inboxes = 0;
    let mut blobs = 0;
    sorter.drain(
        |done, total| progress("converting", done, total),
        |key, value| {
            let (recipient, id) = key.split_first_chunk().expect("a recipient");
            let recipient = Key(*recipient);
            let id = u64::from_be_bytes(id.try_into().expect("an id"));
            let (expires_ms, envelope) = value.split_first_chunk().expect("an expiry");
            let expires_ms = u64::from_be_bytes(*expires_ms);

            if last_recipient != Some(recipient) {
                last_recipient = Some(recipient);
                inboxes += 1;
            }
            blobs += 1;
            import::blob(&mut job.spool, recipient, id, expires_ms, envelope);
            Ok(())
        },
    )?;
    if last_id > 0 {
        import::last_id(&mut job.spool, last_id);
    }

    job.report.source = "a database of trueseal-relay".into();
    job.report.take("inboxes", inboxes);
    job.report.take("blobs", blobs);
    Ok(())
}
