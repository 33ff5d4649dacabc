//! The operator's work on the hub's stored records. It waits for the store, so no shard may call it.

use super::records::{
    JOURNAL, READ_BYTES_MAX, READ_RECORDS_MAX, ROUTING_LOG, Record, Row, append, decode, encode, realm,
};
use drover_storage::stream::Part;
use drover_storage::{Generation, Store, StoreError, wait};

/// Records that a backup was imported, so that every outbox starts a new epoch and the edges' old cursors no longer
/// count. Blocks; the hub must not be running. A store without a hub is left unchanged.
///
/// # Errors
/// If the store cannot be read or written.
pub fn mark_restored(store: &dyn Store) -> Result<(), StoreError> {
    let Some(head) = wait(|done| store.head(JOURNAL, done))? else {
        return Ok(());
    };

    let record = Record {
        route: None,
        change: None,
        restored: true,
    };
    let mut part = Part::new(realm(), Generation::FIRST);
    part.appends.push(append(
        JOURNAL,
        store.first_seq().max(head + 1),
        encode(record, 0),
    ));

    wait(|done| {
        store.append(
            vec![part],
            Box::new(|outcomes| done(outcomes.into_iter().collect())),
        )
    })
}

/// The next rows of the routing log after position `after`, oldest first; none at the end. Blocks, and is safe while the hub
/// runs. Rows past their retention may be included.
///
/// # Errors
/// If the store cannot be read.
pub fn routing_log(store: &dyn Store, after: u64) -> Result<Vec<Row>, StoreError> {
    let read = |stream, after: u64| {
        wait(|done| {
            store.read(
                stream,
                after.saturating_add(1),
                READ_RECORDS_MAX,
                READ_BYTES_MAX,
                done,
            )
        })
    };

    // A route is written to the journal first, and a later compaction moves it to the routing log. The journal is
    // therefore searched if the routing log has nothing after `after`.
    let mut pages = read(ROUTING_LOG, after)?;
    let mut rows = Vec::new();
    let mut position = after;
    while pages.is_empty() && rows.is_empty() {
        let records = read(JOURNAL, position)?;
        for record in &records {
            position = record.seq;
            if let Some(route) = decode::<Record>(&record.bytes)?.route {
                rows.push((position, route));
            }
        }
        // A compaction between the reads of the two streams may have moved rows to the routing log, so that both reads
        // missed them.
        pages = read(ROUTING_LOG, after)?;
        if records.is_empty() {
            break;
        }
    }

    if !pages.is_empty() {
        rows.clear();
    }
    for page in pages {
        let page_rows: Vec<Row> = decode(&page.bytes)?;
        rows.extend(page_rows.into_iter().filter(|(position, _)| *position > after));
    }
    Ok(rows)
}
