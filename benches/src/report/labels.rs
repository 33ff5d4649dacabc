//! Short labels that distinguish the rows of a report, and the setting over which the rows form a sweep.

use super::document::{Document, RowDocument, phrase};

/// One setting of a row.
pub(super) struct Trait {
    pub(super) name: String,
    pub(super) value: String,
    /// The wording of this setting in a label, such as "20 calls".
    pub(super) phrase: String,
}

/// The settings of a row. A `--vary` combination, such as `A=1 B=2`, counts as one setting for each name. Settings
/// that are not worth mentioning in a label are left out.
pub(super) fn traits(row: &RowDocument) -> Vec<Trait> {
    let mut traits = Vec::new();
    let mut add = |name: &str, value: &str, phrase: &str| {
        traits.push(Trait {
            name: name.to_owned(),
            value: value.to_owned(),
            phrase: phrase.to_owned(),
        });
    };

    for (name, setting) in row.shown_settings() {
        let value = setting.to_string();
        let pairs: Option<Vec<_>> = value.split(' ').map(|pair| pair.split_once('=')).collect();
        // The runner stores a `--vary` combination under the name "setting".
        if name == "setting"
            && let Some(pairs) = pairs
        {
            for (name, value) in pairs {
                add(name, value, &format!("{name}={value}"));
            }
        } else if let Some(phrase) = phrase(name, setting) {
            // A bare number would not say in a label what it counts.
            if phrase.parse::<f64>().is_ok() {
                add(name, &value, &format!("{name}={value}"));
            } else {
                add(name, &value, &phrase);
            }
        }
    }
    traits
}

/// The [`traits`] that a label may name.
pub(super) fn labelling(row: &RowDocument) -> Vec<Trait> {
    let mut traits = traits(row);
    traits.retain(|one| !row.implies(&one.name));
    traits
}

/// For each row, a label that distinguishes it from the others.
pub(crate) fn short(rows: &[RowDocument]) -> Vec<String> {
    apart(&Vec::from_iter(rows), "")
}

/// The rows with their labels, under the name of each workload. If the rows are not several workloads of the relay, each
/// with several variants, they form one list without a name.
pub(super) fn by_workload(document: &Document) -> Vec<(&str, Vec<(&RowDocument, String)>)> {
    let mut workloads: Vec<(&str, Vec<&RowDocument>)> = Vec::new();
    for row in &document.rows {
        match workloads.iter_mut().find(|(name, _)| *name == row.name) {
            Some((_, rows)) => rows.push(row),
            None => workloads.push((&row.name, vec![row])),
        }
    }

    let has_others = document.rows.iter().any(|row| document.is_yardstick(row));
    if has_others || workloads.len() < 2 || workloads.iter().any(|(_, rows)| rows.len() < 2) {
        workloads = vec![("", document.rows.iter().collect())];
    }

    let mut labelled = Vec::new();
    for (name, rows) in workloads {
        let labels = apart(&rows, "");
        labelled.push((name, rows.into_iter().zip(labels).collect()));
    }
    labelled
}

/// Returns `label`, followed by "(invalid)" if the row is invalid.
pub(super) fn marked(row: &RowDocument, label: &str) -> String {
    format!("{label}{}", if row.valid { "" } else { " (invalid)" })
}

/// Returns a label for each row that names only the settings in which the rows differ, leaving out the setting
/// `except`. A label begins with the row's name if the names differ, or if it would otherwise be empty.
pub(super) fn apart(rows: &[&RowDocument], except: &str) -> Vec<String> {
    let all: Vec<Vec<Trait>> = rows.iter().map(|row| labelling(row)).collect();
    let differs = |one: &&Trait| {
        let mut others = all.iter().flatten();
        one.name != except && others.any(|other| other.name == one.name && other.value != one.value)
    };
    let has_one_name = rows.iter().all(|row| row.name == rows[0].name);
    let labels = rows.iter().zip(&all).map(|(row, traits)| {
        let phrases: Vec<&str> = traits.iter().filter(differs).map(|one| &*one.phrase).collect();
        let name = (!has_one_name || phrases.is_empty()).then_some(&*row.name);
        Vec::from_iter(name.into_iter().chain(phrases)).join(" ")
    });
    labels.collect()
}

/// Rows that differ in a numeric setting, such as the number of calls, and can therefore be plotted as lines with that
/// setting on the x axis.
pub(super) struct Sweep<'a> {
    /// The setting's name, with the unit of its values.
    pub(super) title: String,
    /// One line for each combination of the other settings.
    pub(super) lines: Vec<SweepLine<'a>>,
}

/// The rows of a sweep that agree on all other settings.
pub(super) struct SweepLine<'a> {
    pub(super) label: String,
    /// The swept setting's values in ascending order, each with its row. There is at least one.
    pub(super) points: Vec<(f64, &'a RowDocument)>,
}

impl<'a> SweepLine<'a> {
    pub(super) fn first_row(&self) -> &'a RowDocument {
        let (_, row) = self.points[0];
        row
    }
}

impl<'a> Sweep<'a> {
    /// The sweep over the numeric setting with the most distinct values. Its values must share one unit.
    pub(super) fn of(document: &'a Document) -> Option<Self> {
        let first = document.rows.first().filter(|row| row.saturation.is_none())?;
        let sweeps = labelling(first)
            .into_iter()
            .filter_map(|one| Self::over(document, &one.name));
        let length = |sweep: &Self| sweep.lines[0].points.len();
        sweeps.filter(|sweep| length(sweep) > 1).max_by_key(length)
    }

    /// Arranges the rows as lines with the setting `name` on the x axis. Returns `None` if a value of that setting is not
    /// a number, or if the values have different units.
    fn over(document: &'a Document, name: &str) -> Option<Self> {
        let mut xs = Vec::new();
        let mut rows = Vec::new();
        let mut common_unit = None;
        for row in &document.rows {
            let Some(Trait { value, .. }) = traits(row).into_iter().find(|one| one.name == name) else {
                continue;
            };
            let unit_start = value.find(|c: char| !c.is_ascii_digit() && c != '.');
            let (number, unit) = value.split_at(unit_start.unwrap_or(value.len()));
            let x: f64 = number.parse().ok()?;
            // A value that changes during the run has no one place on the axis.
            if unit.contains('@') {
                return None;
            }
            // Zero fits any unit, and may be written without one, as in `loss=0` beside `loss=2%`.
            if x != 0.0 && common_unit.get_or_insert_with(|| unit.to_owned()).as_str() != unit {
                return None;
            }
            xs.push(x);
            rows.push(row);
        }

        let mut lines: Vec<SweepLine<'a>> = Vec::new();
        let labels_of_other_settings = apart(&rows, name);
        for (label, point) in labels_of_other_settings.into_iter().zip(xs.into_iter().zip(rows)) {
            match lines.iter_mut().find(|line| line.label == label) {
                Some(line) => line.points.push(point),
                None => lines.push(SweepLine {
                    label,
                    points: vec![point],
                }),
            }
        }
        for line in &mut lines {
            line.points.sort_by(|(a, _), (b, _)| a.total_cmp(b));
            // A line has one point for each x. Of rows that neither the label nor x tells apart, it shows the first.
            line.points.dedup_by(|(a, _), (b, _)| a == b);
        }

        let unit = common_unit.filter(|unit| !unit.is_empty());
        let title = match unit.as_deref().or(crate::link::shape::unit(name)) {
            Some(unit) => format!("{name} ({unit})"),
            None => name.to_owned(),
        };
        Some(Self { title, lines })
    }
}

/// The items without repetitions, in the order in which they first occur.
pub(super) fn distinct(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut known = std::collections::HashSet::new();
    items.filter(|item| known.insert(item.clone())).collect()
}

/// Joins items as in "a, b and c".
pub(super) fn listed(items: &[String]) -> String {
    match items {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => items.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::{document, media};

    fn varied(settings: &[&str]) -> Document {
        let rows = settings.iter().map(|setting| {
            let mut row = media("epoll", "ws", 80, &[3.0]);
            row.settings.insert("setting".into(), (*setting).into());
            RowDocument::new(&row)
        });
        Document {
            rows: rows.collect(),
            ..document()
        }
    }

    #[test]
    fn several_varied_settings_give_a_line_for_each_of_the_others() {
        let document = varied(&[
            "loss=2% cc=bbr",
            "loss=0 cc=bbr",
            "loss=2% cc=cubic",
            "loss=0 cc=cubic",
        ]);
        assert_eq!(short(&document.rows)[0], "loss=2% cc=bbr");
        let sweep = Sweep::of(&document).expect("a sweep");
        let lines = sweep
            .lines
            .iter()
            .map(|line| (&*line.label, line.points[0].0, line.points[1].0));
        assert_eq!(
            Vec::from_iter(lines),
            [("cc=bbr", 0.0, 2.0), ("cc=cubic", 0.0, 2.0)]
        );
        assert_eq!(sweep.title, "loss (%)");
    }

    #[test]
    fn rows_with_viewers_are_labelled_and_swept_by_them() {
        let mut document = varied(&["a=1", "a=1"]);
        for (row, viewers) in document.rows.iter_mut().zip([10_usize, 50]) {
            row.settings.insert("viewers".into(), viewers.into());
            row.settings.insert("participants".into(), (viewers + 1).into());
        }
        assert_eq!(short(&document.rows), ["10 viewers", "50 viewers"]);
        assert_eq!(Sweep::of(&document).expect("a sweep").title, "viewers");
    }

    #[test]
    fn words_and_mixed_units_are_no_sweep() {
        for settings in [
            ["cc=bbr", "cc=cubic"],
            ["wait=500ms", "wait=2s"],
            ["loss=0+5@2", "loss=1"],
        ] {
            assert!(Sweep::of(&varied(&settings)).is_none(), "{settings:?}");
        }
    }
}
