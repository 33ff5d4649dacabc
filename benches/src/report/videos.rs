//! The table with a line for each video whose sender adapts.

use super::cells::Column;
use super::document::RowDocument;
use super::labels;
use crate::figure;
use std::collections::BTreeSet;

pub(super) const LEGEND: &str = "A video's rates count from its own start. Jain's index, which is 1 if all videos get the \
    same, counts only the time in which all of them run.";

/// The numbers of the row's videos that have figures of their own.
pub(super) fn numbers(row: &RowDocument) -> BTreeSet<usize> {
    let number = |key: &String| figure::VIDEO_N_DELIVERED_KBIT_PER_S.member(key)?.parse().ok();
    row.median.keys().filter_map(number).collect()
}

/// The cells of a table with a line for each of those videos, beginning with its header. `None` if no row has several.
pub(super) fn table(rows: &[RowDocument]) -> Option<Vec<Vec<String>>> {
    let figures = [
        figure::VIDEO_N_TARGET_KBIT_PER_S,
        figure::VIDEO_N_DELIVERED_KBIT_PER_S,
    ];
    let mut lines = vec![vec!["Each video".to_owned()]];
    lines[0].extend(figures.map(|figure| figure.title()));

    for (row, label) in rows.iter().zip(labels::short(rows)) {
        for number in numbers(row) {
            let mut line = vec![format!("{}, video {number}", labels::marked(row, &label))];
            line.extend(figures.map(|figure| Column::of(&figure.of(number)).cell(row)));
            lines.push(line);
        }
    }
    (lines.len() > 1).then_some(lines)
}
