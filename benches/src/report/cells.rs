//! What every form of a report needs to show figures: the columns of tables, readable numbers, and wrapped labels.

use super::document::RowDocument;
use super::layout;
use crate::figure;
use crate::figure::Figure;
use std::fmt::Write as _;

/// A column of a table.
pub(super) struct Column {
    pub(super) figure: Figure,
    pub(super) title: String,
    pub(super) digits: usize,
}

/// The legend of the figures of call quality.
pub(super) const LISTENER_LEGEND: &str = "Unplayed frames were lost or too late for the playout buffer, and a burst is \
    such frames in a row. \"Worst\" is the participant who fared worst. The MOS, from 1 to 4.4, is the E-model's estimate.";

/// The legend of the figures by path.
pub(super) const PATH_LEGEND: &str =
    "\"Bad\" covers what a participant on a bad link sends or receives, and \"good\" the rest.";

/// The columns of the good and the bad links, if any of these rows has both kinds.
pub(super) fn path_columns(rows: &[RowDocument]) -> Vec<Column> {
    let all = figure::BY_PATH.iter().map(Column::of);
    let has_both = rows.iter().any(layout::has_good_links);
    all.filter(|column| has_both && column.is_in(rows)).collect()
}

/// The columns of the table of all results for which at least one of these rows has a figure.
pub(super) fn columns(rows: &[RowDocument]) -> Vec<Column> {
    let listeners = [figure::LISTENERS, figure::WORST_LISTENER].concat();
    let all = figure::all().filter(|figure| !listeners.contains(figure));
    all.filter_map(Column::narrow)
        .filter(|column| column.is_in(rows))
        .collect()
}

/// As [`columns`], for the quality of calls.
pub(super) fn listener_columns(rows: &[RowDocument]) -> Vec<Column> {
    let all = figure::LISTENERS.iter().chain(figure::WORST_LISTENER).copied();
    let is_any_heard = rows.iter().any(layout::is_heard);
    all.filter_map(Column::narrow)
        .filter(|column| is_any_heard && column.is_in(rows))
        .collect()
}

impl Column {
    pub(super) fn of(figure: &Figure) -> Self {
        Self {
            figure: *figure,
            title: figure.title(),
            digits: figure.digits,
        }
    }

    /// The figure's column in the table of all results, if the catalogue gives it one.
    pub(super) fn narrow(figure: Figure) -> Option<Self> {
        let (title, digits) = figure.column?;
        Some(Self {
            figure,
            title: title.to_owned(),
            digits,
        })
    }

    /// Whether one of the rows has the figure.
    pub(super) fn is_in(&self, rows: &[RowDocument]) -> bool {
        rows.iter().any(|row| row.median(self.figure).is_some())
    }

    /// This column's text for `row`: the median with its spread, such as `1.20 ±3%`. No share of 0 says anything, so that
    /// median gets the range of the runs, as in `0.0 (0.0 to 33.1)`. The text is empty if the row lacks the figure.
    pub(super) fn cell(&self, row: &RowDocument) -> String {
        let Some(median) = row.median(self.figure) else {
            return String::new();
        };
        let shown = |value| number(value, self.digits);
        let text = shown(median);

        if shown(median.abs()) == shown(0.0)
            && let Some((least, most)) = row.spread(self.figure)
            && shown(least) != shown(most)
        {
            return format!("{text} ({} to {})", shown(least), shown(most));
        }
        match row.plus_minus(self.figure) {
            Some(spread) if spread != "±0%" => format!("{text} {spread}"),
            _ => text,
        }
    }
}

/// Formats a number with this many decimals, and a space between thousands.
pub(super) fn number(value: f64, digits: usize) -> String {
    let text = format!("{:.digits$}", value.abs());
    let (whole, rest) = match text.split_once('.') {
        Some((whole, rest)) => (whole, Some(rest)),
        None => (&*text, None),
    };

    let mut out = if value < 0.0 {
        "-".to_owned()
    } else {
        String::new()
    };
    for (at, digit) in whole.chars().enumerate() {
        if at > 0 && (whole.len() - at).is_multiple_of(3) {
            out.push(' ');
        }
        out.push(digit);
    }
    if let Some(rest) = rest {
        let _ = write!(out, ".{rest}");
    }
    out
}

/// Wraps the text into lines of at most this many characters.
pub(super) fn wrap(mut text: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    while !text.is_empty() {
        let (line, rest) = split(text, width);
        lines.push(line);
        text = rest;
    }
    lines
}

/// Splits off the first line of a text: after a comma near its end, or else at a space, or else at the full
/// width.
pub(super) fn split(text: &str, width: usize) -> (&str, &str) {
    let Some((end, _)) = text.char_indices().nth(width.max(1)) else {
        return (text, "");
    };
    let comma = text[..end]
        .rfind(", ")
        .map(|at| at + 1)
        .filter(|at| *at > end / 2);
    let space = text[..end].rfind(' ').filter(|at| *at > end / 3);
    let (line, rest) = text.split_at(comma.or(space).unwrap_or(end));
    (line.trim_end(), rest.trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::document;

    #[test]
    fn numbers_are_readable() {
        assert_eq!(number(1_234_567.8, 0), "1 234 568");
        assert_eq!(number(-1234.5, 1), "-1 234.5");
        assert_eq!((number(999.0, 0), number(0.25, 2)), ("999".into(), "0.25".into()));
    }

    #[test]
    fn a_median_of_zero_or_below_shows_its_spread_too() {
        let cell = |values: [f64; 3]| {
            let mut row = document().rows.remove(0);
            row.runs = values
                .map(|value| figure::by_key([(figure::FROZEN_PERCENT, value)]))
                .into();
            row.median = row.runs[1].clone();
            Column::of(&figure::FROZEN_PERCENT).cell(&row)
        };
        assert_eq!(cell([0.0, 0.0, 33.1]), "0.0 (0.0 to 33.1)");
        assert_eq!(cell([0.0, 0.01, 33.1]), "0.0 (0.0 to 33.1)");
        assert_eq!(cell([0.0; 3]), "0.0");
        assert_eq!(cell([9.0, 10.0, 11.0]), "10.0 ±10%");
        assert_eq!(cell([-11.0, -10.0, -9.0]), "-10.0 ±10%");
    }
}
