//! Shows how a relay's CPU time was divided between its kinds of thread, and the ceiling in shards that follows.

use super::document::{Document, RowDocument};
use super::labels;
use super::page::{self, Line};
use super::xml::Xml;
use std::collections::BTreeSet;

pub(super) const LEGEND: &str = "The ceiling is an estimate of how many busy shards would fill a shared \
    thread or pool, with the pools of that row's relay. \"Low\" counts the shards' work at its lowest cost in any row, and \
    \"busiest\" assumes that no thread can pass work to another. \
    Waits for locks, the disk and the database are not counted, nor is the work of an idle relay.";

/// A kind of thread gets a column if it has this share of the CPU time in some row.
const SHOWN_PERCENT_MIN: f64 = 0.5;

/// The row's figure with this unit for each kind of thread.
fn by_kind<'a>(row: &'a RowDocument, unit: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
    let figures = row.median.iter();
    figures
        .filter_map(move |(name, value)| Some((name.strip_prefix("threads_")?.strip_suffix(unit)?, *value)))
}

/// The kind of thread that sets the row's ceiling.
fn limit(row: &RowDocument) -> Option<&str> {
    let lowest = by_kind(row, "_ceiling_shards").min_by(|(_, a), (_, b)| a.total_cmp(b));
    lowest.map(|(kind, _)| kind)
}

/// The cells of a table of the shares, beginning with its header. `None` if no row has such figures.
pub(super) fn table(rows: &[RowDocument]) -> Option<Vec<Vec<String>>> {
    let shares = rows.iter().flat_map(|row| by_kind(row, "_percent"));
    let shown = shares.filter(|(_, percent)| *percent >= SHOWN_PERCENT_MIN);
    let kinds = BTreeSet::from_iter(shown.map(|(kind, _)| kind));
    if kinds.is_empty() {
        return None;
    }

    let head = ["% of CPU time (threads)", "ceiling set by"].iter().chain(&kinds);
    let mut lines = vec![Vec::from_iter(head.map(|title| (*title).to_owned()))];
    for (row, label) in rows.iter().zip(labels::short(rows)) {
        let share = |kind: &str| {
            let percent = row.median(&format!("threads_{kind}_percent"))?;
            let count = row.median(&format!("threads_{kind}_count"))?;
            Some(format!("{percent:.1} ({count})"))
        };
        let mut line = vec![label, limit(row).unwrap_or_default().to_owned()];
        line.extend(kinds.iter().map(|kind| share(kind).unwrap_or_default()));
        lines.push(line);
    }
    Some(lines)
}

/// Adds [`table`] to an HTML page.
pub(super) fn add_to_page(xml: &mut Xml, rows: &[RowDocument]) {
    let Some(mut lines) = table(rows) else { return };
    let head = lines.remove(0);
    let lines = lines.into_iter().map(|mut cells| Line {
        label: cells.remove(0),
        warning: None,
        cells,
    });

    xml.words("h2", &[], &head[0]);
    page::table(xml, &Vec::from_iter(head[1..].iter().map(String::as_str)), lines);
    xml.words("p", &[("class", &"note")], LEGEND);
}

/// Names the lowest ceiling among the rows with the most shards. The other rows' relays have smaller pools, so their
/// ceilings say nothing about a large server.
pub(super) fn sentence(document: &Document) -> Option<String> {
    let shards = |row: &RowDocument| row.setting("shards")?.parse::<usize>().ok();
    let most = document.rows.iter().filter_map(shards).max()?;
    let largest = Vec::from_iter(document.rows.iter().filter(|row| shards(row) == Some(most)));

    let labelled = largest.iter().zip(labels::apart(&largest, "shards"));
    let ceilings =
        labelled.filter_map(|(row, label)| Some((row.median("ceiling_shards")?, limit(row)?, label)));
    let mut said = match ceilings.min_by(|(a, ..), (b, ..)| a.total_cmp(b)) {
        Some((ceiling, kind, label)) => format!(
            "With the pools of {most} shards, the lowest ceiling is about {ceiling:.0}, set by the thread \"{kind}\" in {label}."
        ),
        None => format!("With {most} shards, no work of a shared thread was measured."),
    };

    let cores = document.machine.cores;
    if 2 * most > cores {
        said += &format!(" The relay and the generator shared {cores} cores, which limit the rates.");
    }
    Some(said)
}
