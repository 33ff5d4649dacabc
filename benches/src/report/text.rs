//! Tables as text: on a terminal, and in Markdown.

use super::answer::Summary;
use super::bounds;
use super::cells::{Column, columns, listener_columns, path_columns, split, wrap};
use super::document::{Document, Multiple, RowDocument};
use super::layout;
use super::{labels, origin, threads, videos};
use crate::figure;
use crate::figure::Figure;
use crate::figure::link::Direction;
use std::fmt::Write as _;

/// The longest line on a terminal.
const WIDTH: usize = 120;
/// The most characters of a line that a table's columns of numbers may take. Further columns continue in another table.
const FIGURES_WIDTH: usize = 100;

/// The report as text for a terminal.
pub(super) fn plain(document: &Document) -> String {
    let mut out = String::new();
    let rows = &document.rows[..];

    // Each kind of row is described once. It shows its own list of figures (its `question`), or else the general one.
    // Rows with the same list share a table. The lists are defined once, and are told apart by their addresses.
    let mut figure_lists: Vec<&[Figure]> = Vec::new();
    let figures_of = |row: &RowDocument| layout::question(row).unwrap_or(&layout::LOAD);
    for (at, row) in rows.iter().enumerate() {
        if rows[..at]
            .iter()
            .all(|other| (&other.name, &other.what) != (&row.name, &row.what))
        {
            let _ = writeln!(out, "{}: {}", row.name, row.what);
        }
        if figure_lists
            .iter()
            .all(|known| !std::ptr::eq(*known, figures_of(row)))
        {
            figure_lists.push(figures_of(row));
        }
    }

    let mut table = |title: &str, is_shown: &dyn Fn(&RowDocument) -> bool, columns: Vec<Column>| {
        aligned(&mut out, &cells(title, rows, is_shown, &columns));
    };
    let wide = |figures: &[Figure]| Vec::from_iter(figures.iter().map(Column::of));
    let narrow = |figures: &[Figure]| Vec::from_iter(figures.iter().copied().filter_map(Column::narrow));
    table(
        "video",
        &layout::is_video,
        wide(&[figure::VIDEO, figure::PAYLOAD].concat()),
    );
    let is_meeting = |row: &RowDocument| figure::MEETING.iter().any(|figure| row.median(figure).is_some());
    table("meeting", &is_meeting, wide(figure::MEETING));
    table(
        "good and bad links",
        &layout::has_good_links,
        wide(figure::BY_PATH),
    );
    for figures in figure_lists {
        table("", &|row| std::ptr::eq(figures_of(row), figures), wide(figures));
    }

    let has = |figure: Figure| move |row: &RowDocument| row.median(figure).is_some();
    let mixed = [figure::MIXED, &[figure::MEMORY_MIB]].concat();
    table("by kind of traffic", &has(mixed[0]), wide(&mixed));
    table(
        "first and last tenth",
        &has(figure::TENTHS[0]),
        wide(figure::TENTHS),
    );
    table(
        "what listeners feel",
        &layout::is_heard,
        narrow(figure::LISTENERS),
    );
    table(
        "the worst participant",
        &layout::is_heard,
        narrow(figure::WORST_LISTENER),
    );

    // Milliseconds per 1000 frames equal µs per frame. Each column's title names the frames that it is divided by.
    let generator = figure::GENERATOR_CPU_MS_PER_1000.titled("generator, received");
    let server = figure::CPU_MS_PER_1000.titled("server, forwarded");
    table("CPU µs per frame", &has(generator), wide(&[generator, server]));

    let is_other_call = |row: &RowDocument| has(figure::PAYLOAD[0])(row) && !layout::is_video(row);
    table("delivered", &is_other_call, wide(figure::PAYLOAD));

    for way in Direction::busy(rows) {
        table(
            way.title,
            &has(way.throughput),
            way.figures().map(Column::of).into(),
        );
    }

    if let Some(lines) = videos::table(rows) {
        aligned(&mut out, &lines);
    }
    if let Some(lines) = threads::table(rows) {
        aligned(&mut out, &lines);
        let _ = writeln!(out, "\n{}", threads::LEGEND);
    }

    for (row, label) in rows.iter().zip(labels::short(rows)) {
        if let Some(why) = &row.invalid_reason {
            let _ = writeln!(out, "\nINVALID: {label}: {why}");
        }
    }

    plain_multiples(&mut out, document);
    conditions(&mut out, document);
    plain_targets(&mut out, document);
    summary(&mut out, document);
    fit(&out)
}

/// Appends the table of ratios between rows, if there are any.
fn plain_multiples(out: &mut String, document: &Document) {
    if document.ratios().next().is_none() {
        return;
    }

    let head = ["multiples of baselines", "rate", "CPU", "p99"].map(str::to_owned);
    let lines = document.ratios().map(|multiple| {
        let label = format!("{} / {}", multiple.row, multiple.divisor());
        Vec::from_iter([label].into_iter().chain(multiple.cells()))
    });
    aligned(out, &Vec::from_iter([head.to_vec()].into_iter().chain(lines)));
    let _ = writeln!(out, "  {}", Multiple::LEGEND);
}

/// Appends the verdicts on what was compared in this run, if there are any.
fn plain_targets(out: &mut String, document: &Document) {
    let comparisons = bounds::comparisons(document);
    if comparisons.is_empty() {
        return;
    }

    out.push_str("\nmust reach\n");
    for judged in comparisons {
        let verdict = match (judged.valid, judged.met) {
            (false, _) => "INVALID",
            (true, true) => "pass",
            (true, false) => "FAIL",
        };
        let _ = writeln!(
            out,
            "  {verdict} {:<44} {:>12} {:>14}  {}",
            judged.what,
            cell(Some(judged.value), 3),
            judged.bound,
            judged.row
        );
    }
}

/// Returns the cells of a table: first the header, and then a line for each row that `is_shown` accepts. A column is left
/// out if none of these rows has a value for it.
fn cells(
    title: &str,
    rows: &[RowDocument],
    is_shown: impl Fn(&RowDocument) -> bool,
    columns: &[Column],
) -> Vec<Vec<String>> {
    let shown = Vec::from_iter(
        rows.iter()
            .zip(labels::short(rows))
            .filter(|(row, _)| is_shown(row)),
    );
    let is_used = |column: &&Column| shown.iter().any(|(row, _)| row.median(column.figure).is_some());
    let columns = || columns.iter().filter(is_used);

    let head = [title].into_iter().chain(columns().map(|column| &*column.title));
    let lines = shown.iter().map(|(row, label)| {
        let cells = columns().map(|column| {
            // Figures that give CPU use in cores serve only to show whether the run was disturbed. So only their median
            // is shown, without the spread between runs.
            if column.figure.key.ends_with("_cores") {
                cell(row.median(column.figure), column.digits)
            } else {
                column.cell(row)
            }
        });
        Vec::from_iter([labels::marked(row, label)].into_iter().chain(cells))
    });
    [head.map(str::to_owned).collect()]
        .into_iter()
        .chain(lines)
        .collect()
}

/// Appends a table, unless it has only its column of labels. A label that does not fit beside its numbers within
/// `WIDTH` gets a line of its own.
fn aligned(out: &mut String, lines: &[Vec<String>]) {
    if lines[0].len() < 2 {
        return;
    }

    // Each column is two characters wider than its text: a gap before numbers, and the indent before labels.
    let widest = |at: usize| {
        lines
            .iter()
            .map(|line| line[at].chars().count())
            .max()
            .unwrap_or(0)
            + 2
    };
    let mut widths: Vec<usize> = (1..lines[0].len()).map(widest).collect();
    // However long the labels are, the numbers get half of the line, since a label can move to a line of its own.
    let figures_width = WIDTH.saturating_sub(widest(0)).clamp(WIDTH / 2, FIGURES_WIDTH);
    while widths.len() > 1 && widths.iter().sum::<usize>() > figures_width {
        widths.pop();
    }
    let label_width = widest(0).min(WIDTH.saturating_sub(widths.iter().sum()));

    out.push('\n');
    for (at, line) in lines.iter().enumerate() {
        let mut label = format!("{}{}", if at == 0 { "" } else { "  " }, line[0]);
        if label.chars().count() > label_width {
            let _ = writeln!(out, "{}", std::mem::take(&mut label));
        }
        let cells = line[1..]
            .iter()
            .zip(&widths)
            .map(|(cell, &width)| format!("{cell:>width$}"));
        let _ = writeln!(out, "{label:<label_width$}{}", cells.collect::<String>());
    }

    // The columns that did not fit continue in another table, with the same labels.
    let rest = lines
        .iter()
        .map(|line| [&line[..1], &line[1 + widths.len()..]].concat());
    aligned(out, &Vec::from_iter(rest));
}

/// Breaks the lines that are too long for a terminal.
pub(crate) fn fit(text: &str) -> String {
    let mut out = String::new();
    for line in text.lines() {
        let (first, rest) = split(line, WIDTH);
        let _ = writeln!(out, "{first}");
        for part in wrap(rest, WIDTH - 4) {
            let _ = writeln!(out, "    {part}");
        }
    }
    out
}

fn cell(value: Option<f64>, digits: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
}

/// The settings any of these rows has, in the order they are shown.
fn settings(rows: &[RowDocument]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for row in rows {
        for (name, _) in row.shown_settings() {
            if !names.iter().any(|known| known == name) {
                names.push(name.to_owned());
            }
        }
    }
    names
}

/// The report as Markdown for a page of documentation. It has the machine, all rows in one table, a table for each
/// direction of the emulated link that carries notable traffic, the ratios between rows, and what was skipped.
pub(super) fn markdown(document: &Document) -> String {
    let mut out = format!(
        "Machine: {}.\nCommand: `{}`; {} of {} run(s) of {} s.\n\n",
        document.machine.line(),
        document.command,
        document.statistic(),
        document.rows.iter().map(|row| row.runs.len()).max().unwrap_or(0),
        document.seconds
    );

    let settings = settings(&document.rows);
    let mut columns = columns(&document.rows);
    columns.extend(listener_columns(&document.rows));
    let titles = settings.iter().map(|name| name.replace('_', " "));
    let titles = titles.chain(columns.iter().map(|column| column.title.clone()));
    line(&mut out, std::iter::once(String::new()).chain(titles));
    let rules = settings
        .iter()
        .map(|_| "---")
        .chain(columns.iter().map(|_| "--:"));
    line(&mut out, std::iter::once("---").chain(rules).map(str::to_owned));

    for row in &document.rows {
        let settings = settings.iter().map(|name| row.setting(name).unwrap_or_default());
        let figures = columns.iter().map(|column| column.cell(row));
        line(
            &mut out,
            std::iter::once(row.name.clone()).chain(settings).chain(figures),
        );
    }

    let by_path = path_columns(&document.rows);
    if !by_path.is_empty() {
        markdown_table(
            &mut out,
            cells("Good and bad links", &document.rows, |_| true, &by_path),
        );
    }
    for way in Direction::busy(&document.rows) {
        let columns = way.figures().map(Column::of);
        markdown_table(&mut out, cells(way.title, &document.rows, |_| true, &columns));
    }
    if let Some(lines) = videos::table(&document.rows) {
        markdown_table(&mut out, lines);
    }
    if let Some(lines) = threads::table(&document.rows) {
        markdown_table(&mut out, lines);
        let _ = writeln!(out, "\n{}", threads::LEGEND);
    }

    if document.ratios().next().is_some() {
        out.push('\n');
        let head = ["", "compared with", "rate", "CPU", "p99"];
        line(&mut out, head.map(str::to_owned).into_iter());
        line(
            &mut out,
            ["---", "---", "--:", "--:", "--:"].map(str::to_owned).into_iter(),
        );
        for multiple in document.ratios() {
            let [rate, cpu, p99] = multiple.cells();
            line(
                &mut out,
                [multiple.row.clone(), multiple.divisor(), rate, cpu, p99].into_iter(),
            );
        }
        let _ = writeln!(out, "\n{}", Multiple::LEGEND);
    }

    conditions(&mut out, document);
    for skipped in &document.skipped {
        let _ = writeln!(out, "\nSkipped: {}: {}", skipped.what, skipped.why);
    }
    for row in &document.rows {
        if let Some(why) = &row.invalid_reason {
            let _ = writeln!(out, "\nINVALID: {}: {why}", row.label());
        }
    }
    summary(&mut out, document);
    out
}

/// Appends a table whose first line is its header, and whose first column has the labels.
fn markdown_table(out: &mut String, mut lines: Vec<Vec<String>>) {
    let rules = ["---"].into_iter().chain(lines[0][1..].iter().map(|_| "--:"));
    lines.insert(1, rules.map(str::to_owned).collect());
    out.push('\n');
    for cells in lines {
        line(out, cells.into_iter());
    }
}

fn conditions(out: &mut String, document: &Document) {
    for (name, value) in origin::shown_conditions(document) {
        let _ = writeln!(out, "\n{name}: {value}");
    }
}

/// Appends the remarks and then the result, since a terminal shows the end of a report first.
fn summary(out: &mut String, document: &Document) {
    let Summary { lead, remarks } = Summary::of(document);
    for paragraph in remarks.iter().chain([&lead.join(" ")]) {
        let _ = writeln!(out, "\n{paragraph}");
    }
}

fn line(out: &mut String, cells: impl Iterator<Item = String>) {
    for cell in cells {
        let _ = write!(out, "| {} ", cell.replace('|', "\\|").replace('\n', " "));
    }
    out.push_str("|\n");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::document;

    #[test]
    fn every_line_of_the_markdown_table_has_as_many_cells() {
        let mut document = document();
        document.rows[0].name = "a|b".into();
        let text = markdown(&document);
        let tables: Vec<&str> = text.split("\n\n").filter(|part| part.starts_with('|')).collect();
        assert_eq!(tables.len(), 2, "{text}");
        for table in tables {
            let cells = |line: &str| line.replace("\\|", "").matches('|').count();
            let widths: Vec<usize> = table.lines().map(cells).collect();
            assert!(
                widths.len() > 2 && widths.windows(2).all(|pair| pair[0] == pair[1]),
                "{table}"
            );
        }
        assert!(text.contains("Skipped: driver tokio-uring"), "{text}");
        assert!(text.contains("| uring | wss | 20 |"), "{text}");
    }

    #[test]
    fn no_line_is_wider_than_a_terminal_and_no_word_is_lost() {
        let mut document = document();
        document.rows[0].what = "né ".repeat(100);
        document.rows[0].median.insert("jitter_ms".into(), 1.0);
        document.rows[0]
            .settings
            .insert("setting".into(), "x".repeat(300).as_str().into());
        let text = plain(&document);
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");
        assert_eq!(text.matches("né").count(), 100);
    }

    #[test]
    fn the_plain_table_shows_the_answers_only() {
        let mut document = document();
        document.rows[0].median.insert("lost_percent".into(), 7.0);
        document.rows[0].median.insert("copied_bytes".into(), 1.0);
        let text = plain(&document);
        assert!(text.contains(" 7.00") && !text.contains("copied"), "{text}");
        assert!(text.contains("media epoll ws 80 calls / raw-forward"), "{text}");
    }
}
