//! Shows how a relay's CPU time was divided between its kinds of thread, and the ceiling in shards that follows.

use super::document::{Document, RowDocument};
use super::labels;
use crate::figure;
use crate::figure::Figure;
use std::collections::BTreeSet;

pub(super) const LEGEND: &str = "The shares are measured. The ceiling only extrapolates them: it is the number of busy \
    shards that would fill a shared thread or pool of that row's relay. Most pools grow with the shards, so the ceiling \
    does too, and it is no limit of the server. \"Low\" counts the shards' work at its lowest cost in any row, and \
    \"busiest\" assumes that no thread can pass work to another. \
    CPU times cannot show waits for locks, syncs or the database, nor the later sorting of the log.";

/// The columns that follow the shares.
const ESTIMATES: [Figure; 4] = [
    figure::SHARED_CPU_US,
    figure::CEILING_SHARDS.titled("ceiling"),
    figure::CEILING_LOW_SHARDS.titled("low"),
    figure::CEILING_BUSIEST_SHARDS.titled("busiest"),
];

/// A kind of thread gets a column if it has this share of the CPU time in some row.
const SHOWN_PERCENT_MIN: f64 = 0.5;

/// The row's value of a figure for each kind of thread.
fn by_kind(row: &RowDocument, figure: Figure) -> impl Iterator<Item = (&str, f64)> {
    row.median
        .iter()
        .filter_map(move |(key, value)| Some((figure.member(key)?, *value)))
}

/// The kind of thread that sets the row's ceiling.
fn limit(row: &RowDocument) -> Option<&str> {
    let lowest = by_kind(row, figure::THREADS_OF_CEILING_SHARDS).min_by(|(_, a), (_, b)| a.total_cmp(b));
    lowest.map(|(kind, _)| kind)
}

/// The cells of a table of the shares, beginning with its header. `None` if no row has such figures.
pub(super) fn table(rows: &[RowDocument]) -> Option<Vec<Vec<String>>> {
    let shares = rows
        .iter()
        .flat_map(|row| by_kind(row, figure::THREADS_OF_PERCENT));
    let shown = shares.filter(|(_, percent)| *percent >= SHOWN_PERCENT_MIN);
    let kinds = BTreeSet::from_iter(shown.map(|(kind, _)| kind));
    if kinds.is_empty() {
        return None;
    }

    let mut head = vec!["% of CPU time (threads)"];
    head.extend(&kinds);
    head.push("ceiling set by");
    let titles = ESTIMATES.map(|figure| figure.title());
    head.extend(titles.iter().map(String::as_str));

    let mut lines = vec![Vec::from_iter(head.into_iter().map(str::to_owned))];
    for (row, label) in rows.iter().zip(labels::short(rows)) {
        let share = |kind: &str| {
            let percent = row.median(figure::THREADS_OF_PERCENT.of(kind))?;
            let count = row.median(figure::THREADS_OF_COUNT.of(kind))?;
            Some(format!("{percent:.1} ({count})"))
        };
        let mut line = vec![label];
        line.extend(kinds.iter().map(|kind| share(kind).unwrap_or_default()));
        line.push(limit(row).unwrap_or_default().to_owned());
        for figure in ESTIMATES {
            let estimate = row
                .median(figure)
                .map(|value| format!("{value:.*}", figure.digits));
            line.push(estimate.unwrap_or_default());
        }
        lines.push(line);
    }
    Some(lines)
}

/// Describes a row's measured rate, and the load of the pool that did the most work besides the shards.
fn rate_and_load(row: &RowDocument) -> Option<String> {
    let mut said = format!("{:.0} a second", row.median(figure::RATE_PER_S)?);

    let pools = by_kind(row, figure::THREADS_OF_PERCENT).filter(|(kind, _)| *kind != "shard");
    let busiest = pools.max_by(|(_, a), (_, b)| a.total_cmp(b));
    if let (Some((kind, percent)), Some(server_cores)) = (busiest, row.median(figure::SERVER_CORES)) {
        let cores = server_cores * percent / 100.0;
        said += &format!(" (busiest pool: {kind}, {cores:.2} cores)");
    }
    Some(said)
}

/// Sums up what was measured with the most shards. `None` if the rows have no number of shards.
pub(super) fn sentences(document: &Document) -> Option<Vec<String>> {
    let shards = |row: &RowDocument| row.setting("shards")?.parse::<usize>().ok();
    let most = document.rows.iter().filter_map(shards).max()?;
    let largest = Vec::from_iter(document.rows.iter().filter(|row| shards(row) == Some(most)));

    let labelled = largest.iter().zip(labels::apart(&largest, "shards"));
    let loads = labelled.filter_map(|(row, label)| Some(format!("{label} {}", rate_and_load(row)?)));
    let loads = Vec::from_iter(loads).join("; ");
    let mut said = vec![format!("Measured with {most} shards: {loads}.")];

    let cores = document.machine.cores;
    if 2 * most > cores {
        said.push(format!(
            "The relay and the generator shared {cores} cores, which limit the rates."
        ));
    }
    said.push("The bench cannot see locks, syncs or sorting, any of which may limit a larger server.".into());
    Some(said)
}
