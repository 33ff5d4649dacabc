//! Finds the separator, the header and the rows of a list. Every kind of list is read through here, so all take the same
//! forms.

use super::{Column, SEPARATORS, is_comment, places, refuse, rows, shown};
use crate::base::error::Error;
use std::path::Path;

/// The labels, in lower case, of the rows in which a spreadsheet sums up the others.
const SUMMARY_LABELS: [&str; 7] = [
    "total",
    "totals",
    "subtotal",
    "grand total",
    "sum",
    "average",
    "mean",
];

/// A file's text as rows of fields.
pub(crate) struct Sheet<'a> {
    pub(crate) path: &'a Path,
    text: &'a str,
    /// `None` if spaces separate the fields.
    separator: Option<char>,
    /// The number of the first line with data.
    first: usize,
    /// The fields of the line before that, which may be a header or a title. It is empty if there is no such line.
    pub(crate) header: Vec<&'a str>,
    has_summaries: bool,
}

impl<'a> Sheet<'a> {
    /// Finds where the data begins in the text of the file at `path`. A header that names the `columns` shows the
    /// separator.
    ///
    /// # Errors
    /// [`Error::Usage`] if no line has numbers, or if the first such line is damaged.
    pub(crate) fn new<const N: usize>(
        path: &'a Path,
        text: &'a str,
        columns: &[Column; N],
    ) -> Result<Self, Error> {
        let mut before = (0, "");
        for (number, line) in lines(text) {
            let (number_before, line_before) = before;
            let separator = separator_under(line_before, line, columns).or_else(|| separator_of(line));
            if !is_data(line, separator) {
                before = (number, line);
                continue;
            }

            let header = fields(line_before, separator);
            let values = fields(line, separator);
            if places(&header, columns).is_none() && is_damaged_data(&header, &values) {
                let why = format!(
                    "{:?} is neither a header nor numbers: mend it, or put # in front",
                    shown(line_before)
                );
                return Err(refuse(path, number_before, why));
            }

            return Ok(Self {
                path,
                text,
                separator,
                first: number,
                header,
                // The first line has nothing to sum up. If it has such a label, the word is part of the data.
                has_summaries: !is_summary(&values),
            });
        }
        Err(Error::Usage(format!("{}: no line has numbers", path.display())))
    }

    /// The fields of each row of data, with the number of its line. There is at least one row.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (usize, Vec<&'a str>)> {
        let data = lines(self.text).skip_while(|(number, _)| *number < self.first);
        data.map(|(number, line)| (number, fields(line, self.separator)))
            // The header may be repeated further down, as in files that were joined.
            .filter(|(_, fields)| *fields != self.header)
            .filter(|(_, fields)| !(self.has_summaries && is_summary(fields)))
    }

    /// Whether the header has a title for each of these columns.
    pub(crate) fn names<const N: usize>(&self, columns: &[Column; N]) -> bool {
        places(&self.header, columns).is_some()
    }
}

/// The numbered lines that are neither comments nor empty.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_filler = |c: char| c.is_whitespace() || c == '"' || SEPARATORS.contains(&c);
    rows::numbered(text).filter(move |(_, line)| !is_comment(line) && !line.chars().all(is_filler))
}

/// Whether a line has data, and is no title.
fn is_data(line: &str, separator: Option<char>) -> bool {
    let is_number = |field: &&str| field.replace(',', ".").parse().is_ok_and(f64::is_finite);
    let words = fields(line, None);

    // A line that starts with a digit counts even if it is malformed, so that it is refused and not skipped as a
    // title. Between separators, any field may be the number. Between spaces only the first may, since a title such
    // as "Call of 3 May" can contain one. ffprobe may begin a line with one of two words.
    line.trim_start().starts_with(|c: char| c.is_ascii_digit())
        || (separator.is_some() && fields(line, separator).iter().any(is_number))
        || words.first().is_some_and(is_number)
        || (matches!(words[..], ["packet" | "N/A", ..]) && words.iter().any(is_number))
}

/// Whether the line above the first `values` is a damaged one of their kind, and so must not pass for a header. It then
/// has no more fields than they have, and one of those has a digit but no word, and is no numbered title.
fn is_damaged_data(header: &[&str], values: &[&str]) -> bool {
    let is_damaged_number = |field: &&str| {
        let mut words = field.split(|c: char| !c.is_alphabetic());
        field.contains(|c: char| c.is_ascii_digit()) && words.all(|word| word.chars().count() < 2)
    };
    let is_damaged = |(index, field)| is_damaged_number(field) && !is_numbered_title(field, index);
    header.len() <= values.len() && header.iter().enumerate().any(is_damaged)
}

/// Whether a field is a title that a program makes up for the column with this index, such as R's `V1` or Spark's `_c0`.
fn is_numbered_title(field: &str, index: usize) -> bool {
    let signs = Vec::from_iter(field.chars().filter(|sign| *sign != '_'));
    let [letter, digit] = signs[..] else {
        return false;
    };

    // Some programs count from 0, and others from 1.
    let is_its_number = |number: u32| (index..=index + 1).contains(&(number as usize));
    letter.is_alphabetic() && digit.to_digit(10).is_some_and(is_its_number)
}

/// Whether one of a line's fields labels it as a total or an average.
fn is_summary(fields: &[&str]) -> bool {
    fields.iter().any(|field| {
        let word = field.trim_end_matches(':');
        SUMMARY_LABELS
            .iter()
            .any(|label| word.eq_ignore_ascii_case(label))
    })
}

/// Finds the separator with which `header` names the columns, and `line` has a value in each. The line's other fields are
/// then free to contain any other separator.
fn separator_under<const N: usize>(header: &str, line: &str, columns: &[Column; N]) -> Option<char> {
    // A comma within a value may be a decimal comma.
    let is_one_value = |field: &&str| !field.contains(|c| c != ',' && SEPARATORS.contains(&c));

    let mut shared = SEPARATORS
        .into_iter()
        .filter(|mark| header.contains(*mark) && line.contains(*mark));
    shared.find(|mark| {
        let values = fields(line, Some(*mark));
        let named = places(&fields(header, Some(*mark)), columns);
        named.is_some_and(|places| places.iter().all(|at| values.get(*at).is_some_and(is_one_value)))
    })
}

/// Finds the separator of a line's fields. Quoted text is ignored, because Wireshark's column `Info` may contain commas.
fn separator_of(line: &str) -> Option<char> {
    let unquoted = String::from_iter(line.trim().split('"').step_by(2));
    SEPARATORS.into_iter().find(|mark| unquoted.contains(*mark))
}

/// The fields of a line without their quotes, and without the empty ones at its end.
fn fields(line: &str, separator: Option<char>) -> Vec<&str> {
    let mut is_quoted = false;
    let split = line.split(|c: char| {
        is_quoted ^= c == '"';
        !is_quoted && separator.map_or(c.is_whitespace(), |separator| c == separator)
    });
    let bare = split.map(|field| field.trim().trim_matches('"').trim());
    let mut fields: Vec<&str> = bare
        .filter(|field| separator.is_some() || !field.is_empty())
        .collect();
    while fields.last() == Some(&"") {
        fields.pop();
    }
    fields
}
