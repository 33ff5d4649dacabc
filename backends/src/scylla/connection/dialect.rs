//! Everything that differs between ScyllaDB and Cassandra.
//!
//! Besides, the store relies on these behaviours of both databases:
//! - A batch in one partition is atomic, has one timestamp, and is exempt from the thresholds on a batch's size.
//! - A condition on a static column guards a whole batch, and a comparison with null matches a missing row.
//! - Only the column `[applied]` of a conditional write's result is portable. ScyllaDB adds rows and old values.
//! - A range deletion covers writes with older timestamps for as long as its tombstone lives.
//! - A quorum read repairs what it returns before it answers.
//! - `IN` takes up to 100 values, which is ScyllaDB's default limit.

use scylla::response::{PagingState, PagingStateResponse};
use scylla::value::Row;

/// The most records or deleted ranges in one unconditional batch. With 512, ScyllaDB logs an oversized allocation.
pub(crate) const BATCH_ROWS: usize = 400;
/// The most payload bytes in one unconditional batch. The databases' limits on a batch's size differ, but both exempt a
/// batch within one partition of one table, which only has to fit half a commit log segment.
const BATCH_BYTES: usize = 1 << 20;
/// The most values of one `IN`, which is ScyllaDB's default limit.
pub(crate) const IN_VALUES: usize = 100;
/// The keyspace option that turns tablets off. Before release 2025.4, ScyllaDB has no lightweight transactions on tablets.
/// Cassandra rejects the option.
pub(crate) const WITHOUT_TABLETS: &str = " AND tablets = {'enabled': false}";
/// The sets of options for a new table, in the order in which they are tried. ScyllaDB rejects the set for Cassandra,
/// and Cassandra rejects those for ScyllaDB.
///
/// A database erases deleted rows when a compaction meets them together with their tombstone. One tombstone of ours
/// covers thousands of rows, which lie in files without any tombstone, so by default that may never happen. These
/// options have the tables flushed daily, and their files compacted weekly whatever they hold.
///
/// On ScyllaDB they also keep tombstones for a fixed time, as Cassandra always does, since a tombstone has to outlive
/// delayed writes. In the other mode, `repair`, a keyspace with one replica drops tombstones at once.
///
/// ScyllaDB's default compression trains a dictionary on samples of a table's rows, and that dictionary outlives the rows. So
/// its sets name a compression without dictionaries.
pub(crate) const TABLE_OPTIONS: [&str; 4] = [
    // ScyllaDB merges an old file that reaches the threshold with the next tier of files. With
    // `unchecked_tombstone_compaction` it would do so every hour.
    " WITH tombstone_gc = {'mode': 'timeout'} AND memtable_flush_period_in_ms = 86400000 \
     AND compaction = {'class': 'IncrementalCompactionStrategy', 'tombstone_threshold': '0', \
     'tombstone_compaction_interval': '604800'} \
     AND compression = {'sstable_compression': 'LZ4Compressor'}",
    // This set is for ScyllaDB's open-source releases, up to 6.2, which lack `IncrementalCompactionStrategy`.
    " WITH tombstone_gc = {'mode': 'timeout'} AND compression = {'sstable_compression': 'LZ4Compressor'}",
    // Cassandra rewrites an old file alone, and applies the other files' tombstones and newer values to it. It skips a
    // file whose share of tombstones is at most the threshold, and refuses a negative threshold. So only NaN, with which
    // every comparison fails, makes it rewrite a file that has no tombstone.
    " WITH memtable_flush_period_in_ms = 86400000 \
     AND compaction = {'class': 'SizeTieredCompactionStrategy', 'tombstone_threshold': 'NaN', \
     'tombstone_compaction_interval': '604800', 'unchecked_tombstone_compaction': 'true', \
     'provide_overlapping_tombstones': 'cell'}",
    // The last resort has no options, because a guardrail or a hosted database may forbid all of the above.
    "",
];
/// The compaction option that bounds the time for which deleted data stays in a table's files.
pub(crate) const ERASING_OPTION: &str = "tombstone_compaction_interval";

/// How many records of these sizes go into the next batch. A large one goes alone.
pub(crate) fn batch_len(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for size in sizes.take(BATCH_ROWS) {
        bytes += size;
        if bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// Whether a conditional write was applied. ScyllaDB returns a row per statement, with the old values; Cassandra
/// returns other columns on success than on failure. Only `[applied]` is common to all.
pub(crate) fn applied<'a>(mut columns: impl Iterator<Item = &'a str>, rows: &[Row]) -> Option<bool> {
    let column = columns.position(|name| name == "[applied]")?;
    rows.first()?.columns.get(column)?.as_ref()?.as_boolean()
}

/// Passes every page of a result to `take`. ScyllaDB cuts pages by size and by tombstones, so a short or empty page is
/// not the end.
pub(crate) async fn all_pages<P, E, F>(
    mut fetch: impl FnMut(PagingState) -> F,
    mut take: impl FnMut(P) -> Result<(), E>,
) -> Result<(), E>
where
    F: Future<Output = Result<(P, PagingStateResponse), E>>,
{
    let mut state = PagingState::start();
    loop {
        let (page, next) = fetch(state).await?;
        take(page)?;
        match next {
            PagingStateResponse::HasMorePages { state: after_page } => state = after_page,
            PagingStateResponse::NoMorePages => return Ok(()),
        }
    }
}

/// Whether a warning or an error of Cassandra's says that a query met many tombstones. The text is searched because the
/// protocol has no error code for that.
pub(crate) fn is_about_tombstones(message: &str) -> bool {
    message.contains("tombstone") || message.contains("TOMBSTONE")
}

/// Whether a node has rejected a query because it does not know the table or its keyspace. That has the same error code
/// as any other invalid query.
pub(crate) fn is_about_unknown_table(message: &str) -> bool {
    ["does not exist", "unconfigured table", "Can't find a"]
        .iter()
        .any(|words| message.contains(words))
}

/// A keyspace as a statement must spell it. Without quotes, capitals would be folded.
pub(crate) fn quoted(keyspace: &str) -> String {
    let is_plain =
        keyspace.starts_with(|c: char| c.is_ascii_lowercase()) && keyspace == keyspace.to_ascii_lowercase();
    if is_plain {
        keyspace.into()
    } else {
        format!("\"{keyspace}\"")
    }
}

/// What to do about a conditional write that was rejected because of tablets.
pub(crate) fn tablets_advice(message: &str, keyspace: &str) -> Option<String> {
    let keyspace = quoted(keyspace);
    (message.contains("tablets") && message.contains("LWT")).then(|| format!(
        "keyspace {keyspace} uses tablets, on which this ScyllaDB release has no lightweight transactions. \
         Upgrade to 2025.4 or later, or make sure that tablets_mode_for_new_keyspaces is not enforced, drop the \
         keyspace and run: CREATE KEYSPACE {keyspace} WITH replication = \
         {{'class': 'NetworkTopologyStrategy', 'replication_factor': 3}}{WITHOUT_TABLETS}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use scylla::value::CqlValue;

    #[test]
    fn both_shapes_of_a_conditional_result_are_understood() {
        let row = |flag, width| {
            let mut columns = vec![Some(CqlValue::Boolean(flag))];
            columns.resize(width, None);
            Row { columns }
        };
        let names = |width| ["[applied]", "name", "key", "version"].into_iter().take(width);
        assert_eq!(applied(names(1), &[row(true, 1)]), Some(true), "Cassandra");
        assert_eq!(applied(names(4), &[row(false, 4)]), Some(false), "Cassandra");
        for flag in [true, false] {
            assert_eq!(
                applied(names(4), &[row(flag, 4), row(flag, 4), row(flag, 4)]),
                Some(flag),
                "ScyllaDB"
            );
        }
        assert_eq!(applied(names(1), &[]), None);
        assert_eq!(applied(names(4).skip(1), &[row(true, 3)]), None);
    }

    #[tokio::test]
    async fn short_and_empty_pages_do_not_end_a_result() {
        let pages = [vec![], vec![1], vec![], vec![2, 3]];
        let fetch = |state: PagingState| {
            let at = state.as_bytes_slice().map_or(0, |bytes| bytes[0]);
            let state = PagingState::new_from_raw_bytes(vec![at + 1]);
            let next = if at < 3 {
                PagingStateResponse::HasMorePages { state }
            } else {
                PagingStateResponse::NoMorePages
            };
            std::future::ready(Ok::<_, ()>((pages[usize::from(at)].clone(), next)))
        };

        let mut rows = Vec::new();
        let take = |page| {
            rows.extend(page);
            Ok(())
        };
        assert_eq!(all_pages(fetch, take).await, Ok(()));
        assert_eq!(rows, [1, 2, 3]);
    }

    #[test]
    fn a_batch_is_bounded_in_rows_and_bytes() {
        for (size, rows) in [(0, BATCH_ROWS), (BATCH_BYTES / 4, 4), (BATCH_BYTES + 1, 1)] {
            assert_eq!(batch_len(std::iter::repeat(size)), rows);
        }
    }

    /// Only ScyllaDB knows `tombstone_gc`.
    #[test]
    fn no_table_on_scylladb_gets_a_compression_dictionary() {
        const OPTION: &str = "compression = {'sstable_compression': 'LZ4Compressor'}";
        for options in TABLE_OPTIONS {
            assert_eq!(
                options.contains(OPTION),
                options.contains("tombstone_gc"),
                "{options}"
            );
        }
    }

    #[test]
    fn a_refusal_because_of_tablets_gets_the_statement_that_helps() {
        let advice = tablets_advice("LWT is not yet supported with tablets", "relay").expect("valid");
        assert!(advice.contains("CREATE KEYSPACE relay") && advice.ends_with(WITHOUT_TABLETS));

        let enforced = "Cannot disable tablets for keyspace since tablets are enforced using the \
                        `tablets_mode_for_new_keyspaces: enforced` config option.";
        assert_eq!(tablets_advice(enforced, "relay"), None);
    }

    /// The messages are those of ScyllaDB 2026.1.4, and all have the same error code.
    #[test]
    fn an_unknown_table_is_told_from_other_invalid_queries() {
        for (message, is_unknown) in [
            ("unconfigured table meta", true),
            ("Keyspace nokeyspace does not exist", true),
            ("Can't find a keyspace nokeyspace", true),
            ("Unrecognized name nocolumn", false),
            ("Role  doesn't exist.", false),
        ] {
            assert_eq!(is_about_unknown_table(message), is_unknown, "{message}");
        }
    }
}
