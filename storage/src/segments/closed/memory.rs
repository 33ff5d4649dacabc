//! Checks at the start that the catalog fits into memory. A log that has never been sorted needs about 16 GiB of catalog
//! for each TiB, and the kernel would kill the relay at every start without a word on the reason.

use super::scan::Scanned;
use crate::report::OpenError;
use crate::segments::read::catalog::{ROW_BYTES, STREAM_BYTES};
use crate::segments::state::Options;
use std::collections::HashSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// About the most streams that are remembered to count them. The catalog's size is then right to within about 1 %.
const SAMPLE_STREAMS: u64 = 1 << 16;

/// Fails if the log's catalog cannot fit, and warns if it takes more than half of the memory.
pub(super) fn check(log: &Scanned, options: &Options) -> Result<(), OpenError> {
    let summaries = log.sealed.iter().filter_map(|listed| listed.summary.as_ref());
    let rows: u64 = summaries.map(|summary| u64::from(summary.rows)).sum();
    // Counting the streams reads every index, which is needless if each row could have a stream of its own.
    if rows * (ROW_BYTES + STREAM_BYTES) <= options.memory_bytes / 2 {
        return Ok(());
    }

    let streams = estimate_streams(log, rows);
    let catalog_bytes = rows * ROW_BYTES + streams * STREAM_BYTES;
    if catalog_bytes <= options.memory_bytes / 2 {
        return Ok(());
    }

    let catalog_mib = catalog_bytes.div_ceil(1 << 20);
    let prospect = if streams * STREAM_BYTES < rows * ROW_BYTES {
        "until it has sorted the log, which shrinks the catalog; drover_store_catalog_rows shows the progress"
            .into()
    } else {
        format!(
            "for its about {streams} groups, queues and inboxes; DROVER_TRUESEAL_MAX_STORE_BYTES limits the inboxes"
        )
    };
    let reason = format!(
        "the catalog of this log needs about {catalog_mib} MiB of memory, and the relay has {} MiB in all. Give it {} MiB \
         {prospect}",
        options.memory_bytes >> 20,
        2 * catalog_mib,
    );
    if catalog_bytes > options.memory_bytes.saturating_add(options.swap_bytes) {
        let file = log.files.folder.to_path_buf();
        return Err(OpenError::Unusable { file, reason });
    }
    tracing::warn!("{reason}");
    Ok(())
}

/// Estimates how many different streams the sealed segments hold, from a sample that is chosen by their hashes. An index
/// that has to be rebuilt is left out.
fn estimate_streams(log: &Scanned, rows: u64) -> u64 {
    let one_in = rows.div_ceil(SAMPLE_STREAMS);
    let tables = log.sealed.iter().filter_map(|listed| {
        let index = log
            .files
            .disk
            .open(&log.files.index_path(listed.of.number))
            .ok()?;
        listed.summary.as_ref()?.table(&*index).ok()
    });

    let mut sample = HashSet::new();
    for table in tables {
        let with_records = table.records.iter().map(|(stream, _)| stream);
        let streams = with_records.chain(table.deletions.iter().map(|(stream, _)| stream));
        let hashes = streams.map(|stream| xxh3_64_with_seed(&stream.key, stream.kind.0.into()));
        sample.extend(hashes.filter(|hash| hash % one_in == 0));
    }
    (sample.len() as u64 * one_in).min(rows)
}
