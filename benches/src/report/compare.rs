//! `drover bench compare`: finds regressions between two reports.
//!
//! A row is compared with the row of the same name and settings. If there is none, it is compared with the only row
//! that differs in its driver, its transport or both. A figure has regressed if its median is worse by more than the
//! tolerance *and* the gap between the two sets of runs exceeds the spread within either set. Anything less is noise.
//! The catalogue of figures says which direction is better. One that was corrected between the reports is not judged.
//! Nor are two rows that differ in who has sent packets twice, since copies change the load.
//! Raw baselines measure the machine, so they are shown but not judged. A row that is missing because its variant has
//! failed is a regression too.

pub(super) mod corrections;
mod failures;

use crate::base::error::{Doing as _, Error};
use crate::base::options::outputs::check_apart;
use crate::base::options::tools::CompareOptions;
use crate::figure;
use crate::figure::Better;
use crate::report::cells::number;
use crate::report::chart::{self, Bar};
use crate::report::document::{Document, RowDocument};
use crate::report::kind::RowKind;
use crate::report::labels;
use crate::report::layout;
use crate::report::page::{self, Line};
use crate::report::repeats::Repeaters;
use crate::report::text::fit;
use crate::report::tones::Tone;
use crate::server::operator::driver;
use std::fmt::Write as _;
use std::io::Write;

/// The settings in which two rows may differ and still be compared, if there is no closer match.
const MAY_DIFFER: [&[&str]; 3] = [&["driver"], &["transport"], &["driver", "transport"]];

/// The largest number of changes that the page plots.
const BARS_MAX: usize = 8;
/// The decimals of a ratio in the page's chart.
const BAR_DECIMALS: usize = 2;
/// The decimals of a figure in the page's tables.
const TABLE_DECIMALS: usize = 3;
/// The tone of an improvement in the page's chart. The first of the results' colours is blue.
const BETTER_TONE: Tone = Tone::Result(0);

/// The result of comparing one figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The change counts as noise, because the gap between the two reports' runs is no larger than the spread within
    /// one of them. The rows of raw baselines always get this verdict, since they measure the machine and not the
    /// relay. So does a figure that seems better although one of its two rows is invalid.
    Same,
    /// The figure is worse by more than the spread of the runs, but by no more than `--tolerance`.
    Within,
    /// The figure has been [corrected](corrections) between the two reports.
    Redefined,
    /// The relay or the senders have sent packets twice in only one of the two rows.
    OtherCopies,
    Better,
    Worse,
}

impl Verdict {
    fn is_judged(self) -> bool {
        !matches!(self, Verdict::Redefined | Verdict::OtherCopies)
    }

    fn text(self) -> &'static str {
        match self {
            Verdict::Same => "",
            Verdict::Within => "within tolerance",
            Verdict::Redefined => "not judged: measured in another way",
            Verdict::OtherCopies => "not judged: copies in only one",
            Verdict::Better => "better",
            Verdict::Worse => "WORSE",
        }
    }
}

/// Prints the comparison to `out`.
///
/// # Errors
/// [`Error::System`] if printing fails; [`Error::Worse`] if a figure has regressed; [`Error::Failed`] if a variant has
/// failed; [`Error::Usage`] if a file is not a report, or if the reports have no comparable rows.
pub(crate) fn run(
    CompareOptions { args, html }: &CompareOptions,
    kinds: &[RowKind],
    out: &mut dyn Write,
) -> Result<(), Error> {
    if !(args.tolerance >= 0.0 && args.tolerance.is_finite()) {
        return Err(Error::Usage("--tolerance has to be 0 or more per cent".into()));
    }

    if let Some(html) = html {
        check_apart(html, &args.before)?;
        check_apart(html, &args.after)?;
    }

    let [before, after] = [&args.before, &args.after].map(|path| Document::load(path, kinds));
    let comparison = Comparison::new(&before?, &after?, args.tolerance / 100.0);
    let page = html.clone().map(|path| (path, comparison.page()));
    let printed = crate::report::print(&comparison.text(), page.as_slice(), out);
    crate::report::write(page.as_slice())?;

    if comparison.failed > 0 {
        return Err(Error::Failed(comparison.failed));
    }
    match (comparison.changes().count(), comparison.count(Verdict::Worse)) {
        (0, _) => Err(Error::Usage("the files have no row in common".into())),
        (_, 0) => printed.doing("print the comparison"),
        (_, worse) => Err(Error::Worse(worse)),
    }
}

/// Two reports side by side.
struct Comparison {
    /// Lines that name the machine and the command of each report, and a warning if the machines or builds differ.
    notes: Vec<String>,
    pairs: Vec<Pair>,
    /// A line for each row that only one of the reports has.
    unmatched: Vec<String>,
    /// How many of those the second report lacks because their variants have failed.
    failed: usize,
}

/// A row of the first report and its counterpart in the second.
struct Pair {
    label: String,
    /// The label, reduced to what distinguishes it from the other rows.
    short_label: String,
    /// Why one of the two rows is invalid, if one is.
    invalid: Option<String>,
    is_baseline: bool,
    changes: Vec<Change>,
}

/// One figure, before and after.
struct Change {
    figure: &'static str,
    old: f64,
    new: f64,
    verdict: Verdict,
}

impl Change {
    fn ratio(&self) -> Option<f64> {
        (self.old != 0.0).then(|| self.new / self.old)
    }

    fn ratio_text(&self) -> String {
        self.ratio().map_or("-".to_owned(), |ratio| format!("{ratio:.3}"))
    }

    /// The magnitude of the change, in either direction.
    fn size(&self) -> f64 {
        self.ratio().map_or(f64::INFINITY, |ratio| ratio.ln().abs())
    }
}

impl Comparison {
    fn new(before: &Document, after: &Document, tolerance: f64) -> Self {
        let sides = [("before", before), ("after", after)];
        let notes = sides.map(|(what, side)| format!("{what}: {}; {}", side.machine.line(), side.command));
        let mut this = Self {
            notes: notes.to_vec(),
            pairs: Vec::new(),
            unmatched: Vec::new(),
            failed: 0,
        };
        for (what, side) in sides {
            if let Some(driver) = side.conditions.get(driver::TITLE) {
                this.notes.push(format!("Driver {what}: {driver}"));
            }
        }
        // The note's "both" means the change under test and the different machine or build, since either moves figures.
        if before.machine != after.machine {
            this.notes
                .push("The machines or builds differ: CPU and latencies tell of both.".into());
        }

        let mut paired = Vec::new();
        for (row, short_label) in before.rows.iter().zip(labels::short(&before.rows)) {
            let other = counterpart(row, before, after);
            if let Some(failure) = failures::instead_of(row, other, before, after) {
                this.unmatched
                    .push(format!("{}: FAILED after: {failure}", row.label()));
                this.failed += 1;
            } else if let Some(other) = other {
                this.pairs
                    .push(Pair::new(row, other, short_label, tolerance, [before, after]));
                paired.push(other);
            } else {
                this.unmatched.push(format!("{}: only before", row.label()));
            }
        }
        for row in &after.rows {
            let is_paired = paired.iter().any(|other| std::ptr::eq(*other, row));
            if !is_paired {
                this.unmatched.push(format!("{}: only after", row.label()));
            }
        }
        this
    }

    fn changes(&self) -> impl Iterator<Item = (&Pair, &Change)> {
        self.pairs
            .iter()
            .flat_map(|pair| std::iter::repeat(pair).zip(&pair.changes))
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.changes()
            .filter(|(_, change)| change.verdict == verdict)
            .count()
    }

    /// The result in a sentence.
    fn answer(&self) -> String {
        let all = self.changes().count();
        let better = self.count(Verdict::Better);
        let worse = self
            .changes()
            .filter(|(_, change)| change.verdict == Verdict::Worse);
        let worst = worse.max_by(|(_, a), (_, b)| a.size().total_cmp(&b.size()));
        let has_valid_results = self
            .changes()
            .any(|(pair, _)| !pair.is_baseline && pair.invalid.is_none());
        let mut answer = match worst {
            _ if all == 0 => "The reports have no row in common.".to_owned(),
            None if !has_valid_results => "The reports have no valid result in common.".to_owned(),
            None if self.failed > 0 => {
                format!("In the other rows, {better} of {all} figures are better, and none is worse.")
            }
            None => format!("Nothing is worse; {better} of {all} figures are better."),
            Some((pair, Change { figure, old, new, .. })) => format!(
                "{} of {all} figures are worse, most of all {figure} of {}: from {old:.3} to {new:.3}.",
                self.count(Verdict::Worse),
                pair.short_label
            ),
        };
        if self.failed > 0 {
            answer = format!(
                "{} row(s) are missing, because their variants have failed. {answer}",
                self.failed
            );
        }

        if let redefined @ 1.. = self.count(Verdict::Redefined) {
            answer += &format!(
                " {redefined} are not judged, because the two releases measure them in different ways."
            );
        }
        if let with_copies @ 1.. = self.count(Verdict::OtherCopies) {
            answer += &format!(
                " {with_copies} are not judged, because the relay or the senders sent packets twice in only one report."
            );
        }

        match self.pairs.iter().filter(|pair| pair.invalid.is_some()).count() {
            0 => answer,
            invalid => format!("{answer} {invalid} of {} rows are invalid.", self.pairs.len()),
        }
    }

    /// The comparison as text: a table for each pair of rows, then the overall result. Long lines are wrapped to fit a
    /// terminal.
    fn text(&self) -> String {
        let mut text = self.notes.join("\n") + "\n";
        for pair in &self.pairs {
            let _ = writeln!(text, "\n{}", pair.label);
            if let Some(why) = &pair.invalid {
                let _ = writeln!(text, "  INVALID {why}");
            }
            let _ = writeln!(
                text,
                "  {:<26} {:>14} {:>14} {:>8}",
                "", "before", "after", "ratio"
            );
            for change @ Change {
                figure,
                old,
                new,
                verdict,
            } in &pair.changes
            {
                let ratio = change.ratio_text();
                let verdict = verdict.text();
                let line = format!("  {figure:<26} {old:>14.3} {new:>14.3} {ratio:>8}  {verdict}");
                let _ = writeln!(text, "{}", line.trim_end());
            }
        }

        for line in self.unmatched.iter().chain([&self.answer()]) {
            let _ = writeln!(text, "\n{line}");
        }
        fit(&text)
    }

    fn page(&self) -> String {
        let mut largest: Vec<_> = self
            .changes()
            .filter(|(_, change)| change.ratio().is_some() && change.verdict.is_judged())
            .collect();
        // Regressions come first and noise (`Same`) comes last. Between them are the other real changes: improvements,
        // and figures that are worse but `Within` the tolerance. In each rank, larger changes come first.
        let rank = |change: &Change| (change.verdict != Verdict::Worse, change.verdict == Verdict::Same);
        largest.sort_by(|(_, a), (_, b)| rank(a).cmp(&rank(b)).then(b.size().total_cmp(&a.size())));
        let bars = largest.iter().take(BARS_MAX).filter_map(|(pair, change)| {
            let value = change.ratio()?;
            Some(Bar {
                label: format!("{} of {}", change.figure, pair.short_label),
                tone: match change.verdict {
                    Verdict::Worse => Tone::Bad,
                    Verdict::Better => BETTER_TONE,
                    _ => Tone::Baseline,
                },
                value,
                spread: (value, value),
            })
        });

        page::frame(&self.answer(), |xml| {
            let title = "The largest changes, after / before";
            chart::bars(xml, title, BAR_DECIMALS, &Vec::from_iter(bars));
            let legend =
                "Red is worse, blue is better, and grey is within the tolerance or the spread of the runs.";
            xml.words("p", &[("class", &"note")], legend);

            for pair in &self.pairs {
                xml.words("h2", &[], &pair.label);
                if let Some(why) = &pair.invalid {
                    xml.words("p", &[("class", &"bad")], format!("Invalid {why}"));
                }
                let lines = pair.changes.iter().map(|change| Line {
                    label: match change.verdict {
                        Verdict::Same | Verdict::Worse => change.figure.to_owned(),
                        verdict => format!("{}: {}", change.figure, verdict.text()),
                    },
                    warning: (change.verdict == Verdict::Worse).then(|| "Worse".to_owned()),
                    cells: vec![
                        number(change.old, TABLE_DECIMALS),
                        number(change.new, TABLE_DECIMALS),
                        change.ratio_text(),
                    ],
                });
                page::table(xml, &["before", "after", "ratio"], lines);
            }

            xml.words("h2", &[], "The reports");
            for line in self.notes.iter().chain(&self.unmatched) {
                xml.words("p", &[], line);
            }
        })
    }
}

impl Pair {
    fn new(
        before: &RowDocument,
        after: &RowDocument,
        short_label: String,
        tolerance: f64,
        reports: [&Document; 2],
    ) -> Self {
        let revisions = reports.map(|report| report.revision);
        let has_other_copies = Repeaters::of(before, reports[0]) != Repeaters::of(after, reports[1]);

        let mut sides = [("before", before), ("after", after)].into_iter();
        let invalid = sides.find_map(|(side, row)| Some(format!("{side}: {}", row.invalid_reason.as_ref()?)));
        let is_valid = invalid.is_none();

        let figures = figure::all().map(|figure| layout::meaning(before, figure));
        let changes = figures
            .filter(|figure| figure.better != Better::Neither)
            .filter_map(|figure| {
                let old = before.median(figure)?;
                let new = after.median(figure)?;
                let spreads = [before, after].map(|row| row.spread(figure).unwrap_or_default());
                let verdict = match verdict(figure.better, [old, new], spreads, tolerance) {
                    _ if corrections::concern(figure, [before, after], revisions) => Verdict::Redefined,
                    _ if has_other_copies => Verdict::OtherCopies,
                    // A baseline measures the machine, so it is shown but not judged.
                    _ if before.is_baseline() => Verdict::Same,
                    // An invalid row has had less load than it names, so it is no evidence of a gain.
                    Verdict::Better if !is_valid => Verdict::Same,
                    verdict => verdict,
                };
                Some(Change {
                    figure: figure.key,
                    old,
                    new,
                    verdict,
                })
            });

        let label = if before.matching_settings() == after.matching_settings() {
            before.label()
        } else {
            format!("{}, then {}", before.label(), after.label())
        };
        Self {
            label,
            invalid,
            is_baseline: before.is_baseline(),
            short_label,
            changes: changes.collect(),
        }
    }
}

/// Judges one figure by its medians, and by the lowest and highest value among the runs of each report.
fn verdict(
    better: Better,
    [old, new]: [f64; 2],
    [(old_min, old_max), (new_min, new_max)]: [(f64, f64); 2],
    tolerance: f64,
) -> Verdict {
    // With few runs, the ranges of two equally fast relays often do not overlap, but the gap between them seldom
    // exceeds the wider range. So only a larger gap counts as a change.
    let gap = (new_min - old_max).max(old_min - new_max);
    let wider_range = (old_max - old_min).max(new_max - new_min);
    if gap <= wider_range {
        return Verdict::Same;
    }

    let (is_worse, is_within) = match better {
        Better::Less => (new > old, new <= old * (1.0 + tolerance)),
        Better::More => (new < old, new >= old * (1.0 - tolerance)),
        Better::Neither => return Verdict::Same,
    };
    if !is_worse {
        Verdict::Better
    } else if is_within {
        Verdict::Within
    } else {
        Verdict::Worse
    }
}

/// The row of `after` to compare `row` with. If none has the same name and settings, the settings in `MAY_DIFFER` are
/// ignored, provided that exactly one row of each report then matches.
fn counterpart<'a>(row: &RowDocument, before: &Document, after: &'a Document) -> Option<&'a RowDocument> {
    let is_same =
        |other: &&RowDocument| other.name == row.name && other.matching_settings() == row.matching_settings();
    if let Some(same) = after.rows.iter().find(is_same) {
        return Some(same);
    }

    MAY_DIFFER.iter().find_map(|but| {
        let alike = |other: &RowDocument| {
            let of = |row: &RowDocument| {
                let mut settings = row.matching_settings();
                settings.retain(|name, _| !but.contains(&name.as_str()));
                settings
            };
            other.name == row.name && of(other) == of(row)
        };

        let mut candidates = after.rows.iter().filter(|other| alike(other));
        let only = candidates.next()?;
        if candidates.next().is_some() {
            return None;
        }
        let rivals = before.rows.iter().filter(|other| alike(other)).count();
        (rivals == 1).then_some(only)
    })
}

#[cfg(test)]
mod tests;
