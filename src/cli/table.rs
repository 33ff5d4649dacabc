//! Columns and sizes, for the commands that show a running relay.

use serde_json::Value;
use std::fmt::Write as _;

const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

/// Aligns all columns but the last to the right. The last is for names, whose width on a terminal is unknown.
pub(super) fn table<const N: usize>(
    titles: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows = Vec::from_iter([titles.map(str::to_owned)].into_iter().chain(rows));
    let widths: [usize; N] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].len()).max().unwrap_or(0));
    let mut text = String::new();
    for row in &rows {
        for (cell, width) in row[..N - 1].iter().zip(widths) {
            let _ = write!(text, "{cell:>width$}  ");
        }
        let _ = writeln!(text, "{}", row[N - 1]);
    }
    text
}

/// A string without its quotes, and `-` for null.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".into(),
        other => other.to_string(),
    }
}

/// A number; 0 for anything else.
pub(super) fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_default()
}

/// The elements of an array; none for anything else.
pub(super) fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A rounded size, such as `1.5 MiB`.
pub(super) fn size(bytes: f64) -> String {
    let power = (bytes.max(1.0).log2() as usize / 10).min(UNITS.len() - 1);
    let digits: usize = if power > 0 { 1 } else { 0 };
    format!(
        "{:.digits$} {}",
        bytes / 1024_f64.powi(power as i32),
        UNITS[power]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_shown_in_binary_units() {
        assert_eq!([0.0, 1023.0, 1536.0].map(size), ["0 B", "1023 B", "1.5 KiB"]);
    }
}
