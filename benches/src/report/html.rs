//! The HTML page of a measurement: the summary sentence, the plot of its main figure, the table of results, and then
//! everything else.

use super::answer::{PLOTTED, lead};
use super::bounds;
use super::chart::{self, Axis, Bar, Series, Tone};
use super::document::{Document, Multiple, RowDocument, SCHEMA};
use super::figures::{CALLS_OVER_TIME, Direction, Figure, GAP, question};
use super::labels::{self, Sweep, marked};
use super::page::{self, Line};
use super::text::{Column, LISTENER, LISTENER_LEGEND, columns, number};
use super::xml::Xml;
use crate::series::Sample;
use crate::settings::Step;

/// The figures that the table begins with, even if all rows agree on them.
const HEADLINE_FIGURES: [&str; 9] = [
    "calls",
    "p50_ms",
    "p99_ms",
    "half_round_trip_p50_ms",
    "half_round_trip_p99_ms",
    "lost_percent",
    "rate_per_s",
    "cpu_ms_per_1000",
    "generator_cpu_ms_per_1000",
];
/// The most columns of figures that fit beside a row's label. Further columns continue in another table.
const COLUMNS_MAX: usize = 11;
/// The most lines in one plot. More would be unreadable and would run out of colours, so they go into another plot.
pub(super) const LINES_MAX: usize = 12;

/// The rows of a document, with their short labels.
pub(super) struct Shown<'a> {
    pub(super) document: &'a Document,
    labels: Vec<String>,
    sweep: Option<Sweep<'a>>,
}

/// The whole HTML page of a measurement.
pub(super) fn page(document: &Document) -> String {
    page::frame(&document.answer, |xml| body(xml, document))
}

/// The page's plots as SVG files, each with a name made of its title.
pub(super) fn plots(document: &Document) -> Vec<(String, String)> {
    let mut xml = Xml::default();
    body(&mut xml, document);

    let mut counts = std::collections::HashMap::new();
    let mut files = Vec::new();
    for (title, drawing) in xml.plots {
        let title = title.to_lowercase().replace('µ', "u");
        let words = title.split(|c: char| !c.is_ascii_alphanumeric());
        let name = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");

        let count = counts.entry(name.clone()).or_insert(0_usize);
        *count += 1;
        let file = if *count == 1 {
            format!("{name}.svg")
        } else {
            format!("{name}-{count}.svg")
        };
        files.push((file, drawing));
    }
    files
}

fn body(xml: &mut Xml, document: &Document) {
    let shown = Shown {
        document,
        labels: labels::short(&document.rows),
        sweep: Sweep::of(document),
    };
    let has_search = document.rows.iter().any(|row| row.saturation.is_some());
    // The plot of a search for the highest load takes the place of the main figure's plot.
    let lead = if has_search { None } else { lead(document) };

    shown.warnings(xml);
    shown.searches(xml);
    // A handover's page begins with the frames played over time, in which its gap can be seen.
    let is_handover = lead.is_some_and(|figure| figure.name == GAP.name);
    let (first_over_time, other_over_time) = CALLS_OVER_TIME.split_at(usize::from(is_handover));
    shown.calls_over_time(xml, first_over_time);
    if let Some(figure) = lead {
        shown.plot(xml, figure, figure.title);
    }

    let mut all: Vec<_> = columns(&document.rows).collect();
    // `question` returns the figures that are specific to a kind of row. They get columns beside the general ones.
    let specific_columns = Vec::from_iter(
        document
            .rows
            .iter()
            .filter_map(question)
            .flatten()
            .map(Column::of),
    );
    for column in specific_columns
        .iter()
        .filter(|column| column.is_in(&document.rows))
    {
        if all.iter().all(|known| known.figure != column.figure) {
            all.push(column);
        }
    }
    all.sort_by_key(|column| {
        HEADLINE_FIGURES
            .iter()
            .position(|first| *first == column.figure)
            .unwrap_or(HEADLINE_FIGURES.len())
    });
    shown.tables(xml, "Results", all);
    super::threads::add_to_page(xml, &document.rows);

    let call_quality: Vec<_> = LISTENER
        .iter()
        .filter(|column| column.is_in(&document.rows))
        .collect();
    if !call_quality.is_empty() {
        shown.tables(xml, "What listeners feel", call_quality);
        xml.words("p", &[("class", &"note")], LISTENER_LEGEND);
    }

    for figure in PLOTTED
        .iter()
        .filter(|figure| lead.is_none_or(|lead| lead.name != figure.name))
    {
        if shown.differs(figure) {
            shown.plot(xml, figure, figure.title);
        }
    }

    shown.calls_over_time(xml, other_over_time);
    for way in Direction::busy(&document.rows) {
        shown.link(xml, way);
    }
    shown.latencies(xml);
    shown.time_series(xml);

    ratio_table(xml, document);
    target_table(xml, document);
    method(xml, document);
}

impl Shown<'_> {
    pub(super) fn rows(&self) -> impl Iterator<Item = (&RowDocument, &String)> {
        self.document.rows.iter().zip(&self.labels)
    }

    /// The colour of a row, which is the same in every plot. Baselines and other servers are grey.
    fn tone(&self, row: &RowDocument) -> Tone {
        let mut results = self
            .document
            .rows
            .iter()
            .filter(|other| !self.document.is_yardstick(other));
        results
            .position(|other| std::ptr::eq(other, row))
            .map_or(Tone::Baseline, Tone::Result)
    }

    pub(super) fn series(&self, row: &RowDocument, label: &str, points: Vec<(f64, f64)>) -> Series {
        Series::new(marked(row, label), self.tone(row), points)
    }

    fn warnings(&self, xml: &mut Xml) {
        let invalid = self.document.rows.iter().filter(|row| !row.valid).count();
        if invalid > 0 {
            let text = format!(
                "{invalid} of {} rows are invalid. The table says why.",
                self.labels.len()
            );
            xml.words("p", &[("class", &"bad")], text);
        }
        for skipped in &self.document.skipped {
            let text = format!("Skipped: {}: {}", skipped.what, skipped.why);
            xml.words("p", &[("class", &"bad")], text);
        }
    }

    /// Whether the largest median of `figure` among the rows exceeds the smallest by more than 1%.
    pub(super) fn differs(&self, figure: &Figure) -> bool {
        let values = || {
            self.document
                .rows
                .iter()
                .filter_map(|row| row.median(figure.name))
        };
        values().fold(0.0, f64::max) > 1.01 * values().fold(f64::INFINITY, f64::min)
    }

    /// Plots one figure: as lines if the rows form a sweep over a numeric setting, and otherwise as one bar for each
    /// row.
    pub(super) fn plot(&self, xml: &mut Xml, figure: &Figure, title: &str) {
        let swept = self
            .sweep
            .iter()
            .flat_map(|sweep| &sweep.lines)
            .enumerate()
            .filter_map(|(number, line)| {
                let rows = &line.points;
                // Other servers get colours here, because crosses and error bars have no dashes to tell them apart.
                let tone = if line.first_row().is_baseline() {
                    Tone::Baseline
                } else {
                    Tone::Result(number)
                };
                let points = |valid| {
                    let rows = rows.iter().filter(|(_, row)| row.valid == valid);
                    Vec::from_iter(rows.filter_map(|(x, row)| Some((*x, row.median(figure.name)?))))
                };
                let series = Series {
                    failed: points(false),
                    spreads: rows
                        .iter()
                        .filter_map(|(x, row)| Some((*x, row.spread(figure.name)?)))
                        .collect(),
                    ..Series::new(line.label.clone(), tone, points(true))
                };
                // A single point makes no line. Its row is still in the table.
                (series.points.len() + series.failed.len() > 1).then_some(series)
            });
        let series: Vec<Series> = swept.collect();

        if let Some(sweep) = &self.sweep
            && !series.is_empty()
        {
            xml.words("h2", &[], format!("{}, by {}", figure.noun, sweep.title));
            let points = || series.iter().flat_map(|one| one.points.iter().chain(&one.failed));
            let axes = [
                axis(points().map(|point| point.0)),
                axis(points().map(|point| point.1)),
            ];
            let no_bound = None;
            for part in series.chunks(LINES_MAX) {
                chart::lines(xml, [&sweep.title, title], axes, part, no_bound);
            }
            return;
        }

        xml.words("h2", &[], title);
        let bars = self.rows().filter_map(|(row, label)| {
            Some(Bar {
                label: marked(row, label),
                tone: if row.valid { self.tone(row) } else { Tone::Bad },
                value: row.median(figure.name)?,
                spread: row.spread(figure.name)?,
            })
        });
        chart::bars(xml, title, figure.digits, &Vec::from_iter(bars));
    }

    /// Writes tables of the headline figures and of the columns in which the rows differ. The other columns follow in a
    /// sentence.
    pub(super) fn tables(&self, xml: &mut Xml, title: &str, columns: Vec<&Column>) {
        xml.words("h2", &[], title);

        let cells = |column: &Column| {
            let all = self.document.rows.iter().map(|row| column.cell(row));
            Vec::from_iter(all.filter(|cell| !cell.is_empty()))
        };
        // Only the rows that have a figure are compared. If just one has it, the table must show which.
        let (same, differing): (Vec<_>, Vec<_>) = columns.into_iter().partition(|column| {
            let cells = cells(column);
            !HEADLINE_FIGURES.contains(&column.figure)
                && cells.len() > 1
                && cells.iter().all(|cell| *cell == cells[0])
        });

        for (part, columns) in differing.chunks(COLUMNS_MAX).enumerate() {
            // Why a row is invalid is said only once on the page, in the first table of headline figures.
            let is_main = part == 0
                && columns
                    .iter()
                    .any(|column| HEADLINE_FIGURES.contains(&column.figure));
            let lines = self.rows().map(|(row, label)| Line {
                label: label.clone(),
                warning: row.invalid_reason.as_ref().map(|why| {
                    if is_main {
                        format!("Invalid: {why}")
                    } else {
                        "Invalid".to_owned()
                    }
                }),
                cells: columns.iter().map(|column| column.cell(row)).collect(),
            });
            let lines = lines.filter(|line| line.cells.iter().any(|cell| !cell.is_empty()));
            page::table(
                xml,
                &Vec::from_iter(columns.iter().map(|column| column.title)),
                lines,
            );
        }

        if !same.is_empty() {
            let each = same
                .iter()
                .map(|column| format!("{} {}", column.title, cells(column)[0]));
            let text = format!("The same in all rows: {}.", Vec::from_iter(each).join(", "));
            xml.words("p", &[("class", &"note")], text);
        }
    }

    /// Plots latency by quantile. Round trips are plotted separately.
    fn latencies(&self, xml: &mut Xml) {
        let is_round_trip = |row: &RowDocument| row.median("round_trip_p99_ms").is_some();
        for (title, round_trip) in [("Latency by quantile", false), ("Round trips by quantile", true)] {
            let series: Vec<Series> = self
                .rows()
                .filter(|(row, _)| !row.latency_curve_ms.is_empty() && is_round_trip(row) == round_trip)
                .map(|(row, label)| self.series(row, label, row.latency_curve_ms.clone()))
                .collect();
            let quantiles = series
                .iter()
                .flat_map(|one| one.points.iter().map(|point| point.0));
            let last = quantiles.filter(|&quantile| quantile < 1.0).fold(0.0, f64::max);
            section(
                xml,
                title,
                ["quantile", &format!("{title}, ms")],
                [Axis::Nines { last }, Axis::Log],
                &series,
            );
        }
    }

    /// Plots the p99 and the rate over time, with the runs of each row one after the other.
    fn time_series(&self, xml: &mut Xml) {
        let mut draw = |title, unit, axis, value: fn(&Sample) -> Option<f64>| {
            // One or two samples show no course over time, so a row needs a run with more.
            let long = self
                .rows()
                .filter(|(row, _)| row.series.iter().any(|run| run.len() > 2));
            let series = long.filter_map(|(row, label)| {
                let mut points = Vec::new();
                let mut from_s = 0.0;
                for run in &row.series {
                    points.extend(
                        run.iter()
                            .filter_map(|sample| Some((from_s + sample.at_s, value(sample)?))),
                    );
                    from_s += run.last().map_or(0.0, |sample| sample.at_s);
                }
                (!points.is_empty()).then(|| self.series(row, label, points))
            });
            let titles = ["time, s, run after run", unit];
            section(xml, title, titles, [Axis::Linear, axis], &Vec::from_iter(series));
        };

        draw(
            "p99 over time",
            "p99 latency over time, ms",
            Axis::Log,
            |sample| sample.p99_ms,
        );
        draw(
            "Rate over time",
            "Operations per second over time",
            Axis::Linear,
            |sample| Some(sample.rate_per_s),
        );
    }

    /// Plots the searches for the highest load.
    fn searches(&self, xml: &mut Xml) {
        let mut bound = None;
        let mut series = Vec::new();
        for (row, label) in self.rows() {
            let Some(saturation) = &row.saturation else {
                continue;
            };
            bound = Some(saturation.until_p99_ms);

            let points = |is_sustained: bool| {
                let steps = saturation
                    .steps
                    .iter()
                    .filter(|step| step.failed_by.is_none() == is_sustained);
                let mut points =
                    Vec::from_iter(steps.filter_map(|step: &Step| Some((step.calls as f64, step.p99_ms?))));
                points.sort_by(|(a, _), (b, _)| a.total_cmp(b));
                points
            };
            let failed = points(false);
            let sustained = points(true);
            series.push(Series {
                failed,
                ..self.series(row, label, sustained)
            });
        }

        if !series.is_empty() {
            chart::lines(
                xml,
                ["calls", "p99 latency, ms"],
                [Axis::Linear, Axis::Log],
                &series,
                bound,
            );
            xml.words("p", &[("class", &"note")], "The dashed line is the bound.");
        }
    }
}

/// Chooses a logarithmic axis if the values span a wide range.
pub(super) fn axis(values: impl Iterator<Item = f64>) -> Axis {
    let (least, most) = values.fold((f64::INFINITY, 0.0), |(least, most): (f64, f64), value| {
        (least.min(value), most.max(value))
    });
    if least > 0.0 && most > 50.0 * least {
        Axis::Log
    } else {
        Axis::Linear
    }
}

/// Writes a heading and plots `series` below it, with at most [`LINES_MAX`] lines in each plot. Writes nothing if
/// `series` is empty.
pub(super) fn section(xml: &mut Xml, title: &str, titles: [&str; 2], axes: [Axis; 2], series: &[Series]) {
    if !series.is_empty() {
        xml.words("h2", &[], title);
    }
    for part in series.chunks(LINES_MAX) {
        chart::lines(xml, titles, axes, part, None);
    }
}

fn ratio_table(xml: &mut Xml, document: &Document) {
    if document.ratios().next().is_none() {
        return;
    }
    xml.words("h2", &[], "In multiples of baselines");
    let lines = document.ratios().map(|multiple| Line {
        label: format!("{} / {}", multiple.row, multiple.divisor()),
        warning: None,
        cells: multiple.cells().to_vec(),
    });
    page::table(xml, &["rate", "CPU", "p99"], lines);
    xml.words("p", &[("class", &"note")], Multiple::LEGEND);
}

fn target_table(xml: &mut Xml, document: &Document) {
    let comparisons = bounds::comparisons(document);
    if comparisons.is_empty() {
        return;
    }
    xml.words("h2", &[], "Figures that must be reached");
    let lines = comparisons.into_iter().map(|judged| Line {
        label: format!("{} ({})", judged.what, judged.row),
        warning: (!judged.met).then(|| if judged.valid { "Missed" } else { "Invalid" }.to_owned()),
        cells: vec![number(judged.value, 3), judged.bound.clone()],
    });
    page::table(xml, &["measured", "bound"], lines);
}

fn method(xml: &mut Xml, document: &Document) {
    xml.words("h2", &[], "How it was measured");
    xml.element("p", &[], |xml| xml.words("code", &[], &document.command));
    let runs = document.rows.iter().map(|row| row.runs.len()).max().unwrap_or(0);
    let text = format!(
        "On {}, with {}. Figures are medians of {runs} run(s) of {} s, and ± is half their range, which the error \
         bars show too. Baselines are grey. Data: {SCHEMA}.",
        document.date(),
        document.machine.line(),
        document.seconds,
    );
    xml.words("p", &[], text);
    for (name, value) in &document.conditions {
        xml.words("p", &[], format!("{name}: {value}"));
    }
    xml.element("ul", &[("class", &"note")], |xml| {
        for row in &document.rows {
            xml.words("li", &[], format!("{}: {}", row.label(), row.what));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::document;

    /// The page as an XML parser reads it.
    fn parsed(page: &str) -> roxmltree::Document<'_> {
        let options = roxmltree::ParsingOptions {
            allow_dtd: true,
            ..Default::default()
        };
        roxmltree::Document::parse_with_options(page, options).expect("well-formed")
    }

    #[test]
    fn it_is_well_formed_and_shows_every_row_and_plot() {
        let document = document();
        let text = page(&document);
        let page = parsed(&text);
        let count = |name: &str| {
            page.descendants()
                .filter(|node| node.tag_name().name() == name)
                .count()
        };
        let all: String = page.descendants().filter_map(|node| node.text()).collect();
        for row in &document.rows {
            assert!(
                all.contains(&row.label()) && all.contains(&row.what),
                "{}",
                row.label()
            );
        }
        // A search, CPU, rate and p99, and the latencies, each in two widths.
        assert_eq!(count("svg"), 10);
        assert!(!all.contains("1970") && all.contains(" UTC"));
        assert!(all.contains("Skipped: driver tokio-uring: Operation not permitted <os error 1>"));
    }

    #[test]
    fn every_plot_is_a_file_with_a_name_of_its_own() {
        let plots = plots(&document());
        let names: std::collections::BTreeSet<_> = plots.iter().map(|(name, _)| &**name).collect();
        assert!(
            names.len() == 5 && names.contains("p99-latency-ms-2.svg"),
            "{names:?}"
        );
        for (_, drawing) in &plots {
            assert!(
                parsed(drawing)
                    .root_element()
                    .has_tag_name(("http://www.w3.org/2000/svg", "svg"))
            );
        }
    }

    #[test]
    fn it_runs_nothing_and_fetches_nothing() {
        let mut document = document();
        let evil = "</style><script src=\"http://evil.example/x.js\">alert(1)</script>";
        document.rows[0].what = evil.into();
        document.rows[0].name = evil.into();
        document.command = evil.into();
        document.machine.cpu = evil.into();
        document.skipped[0].why = evil.into();
        let text = page(&document);
        let page = parsed(&text);
        for node in page.descendants() {
            let name = node.tag_name().name();
            let forbidden = [
                "script", "link", "iframe", "object", "embed", "img", "image", "use", "a", "base",
            ];
            assert!(!forbidden.contains(&name), "{name}");
            for attribute in node.attributes() {
                let name = attribute.name();
                let value = attribute.value();
                assert!(
                    !name.starts_with("on") && !["src", "href", "style"].contains(&name),
                    "{name}"
                );
                assert!(!value.contains("url("), "{value}");
            }
        }
        assert!(!text.contains("url(") && !text.contains("@import"));
        // HTML and XML parsers can disagree on what is a script element, so check the raw text too.
        assert!(!text.to_lowercase().contains("<script"));
    }

    #[test]
    fn a_sweep_is_drawn_as_lines_and_equal_columns_are_left_out() {
        let mut document = document();
        let rows = [
            ("ws", 20, 5.0),
            ("ws", 80, 3.0),
            ("wss", 20, 6.0),
            ("wss", 80, 4.0),
        ];
        let rows = rows
            .map(|(transport, calls, cpu)| crate::report::tests::media("epoll", transport, calls, &[cpu]));
        document.rows = rows.iter().map(RowDocument::new).collect();
        let text = page(&document);
        assert!(!text.contains("<rect") && text.contains(">calls</text>") && text.contains(">wss</text>"));
        assert!(
            text.contains(">wss 80 calls</th>") && text.contains(">p99 ms</th>"),
            "{text}"
        );
        assert!(!text.contains(">lost</th>") && text.contains("lost 0."), "{text}");
    }

    #[test]
    fn a_link_gets_a_point_for_each_row_and_a_colour_for_each_flow() {
        let figures = |pairs: &[(&str, f64)]| {
            pairs
                .iter()
                .map(|(name, value)| (name.to_string(), *value))
                .collect()
        };
        let mut document = document();
        document.rows.truncate(2);
        for (row, delay_ms) in document.rows.iter_mut().zip([10.0, 80.0]) {
            let run = |kbit: f64| {
                figures(&[
                    ("up_kbit_per_s", kbit),
                    ("up_queue_p50_ms", delay_ms + kbit / 100.0),
                    ("up_competing_kbit_per_s", 9.0),
                ])
            };
            row.runs = vec![run(800.0), run(900.0), run(1000.0)];
            row.median = run(900.0);
            let sample = |at_s| {
                figures(&[
                    ("at_s", at_s),
                    ("up_kbit_per_s", 5.0),
                    ("up_flow1_kbit_per_s", 4.0),
                    ("up_flow2_kbit_per_s", 3.0),
                ])
            };
            row.link_series = vec![vec![sample(-0.5), sample(1.0)]];
        }

        let plots = plots(&document);
        let plot = |start: &str| {
            &plots
                .iter()
                .find(|(name, _)| name.starts_with(start))
                .expect(start)
                .1
        };
        let colours = |drawing: &str| {
            let drawing = parsed(drawing);
            let dots = drawing.descendants().filter(|node| node.has_tag_name("circle"));
            std::collections::BTreeSet::from_iter(dots.filter_map(|dot| dot.attribute("fill"))).len()
        };
        assert_eq!(colours(plot("uplink-throughput-against-queueing-delay")), 2);
        assert_eq!(colours(plot("uplink-flows-with")), 3);
        assert!(plot("uplink-over-time-throughput").contains(">-0."));
    }

    #[test]
    fn a_handover_begins_with_the_frames_played_over_time_and_marks_its_moment() {
        let mut document = document();
        document.rows.truncate(2);
        for row in &mut document.rows {
            row.median
                .extend([("gap_ms".into(), 40.0), ("handover_s".into(), 1.5)]);
            let sample = |at_s| [("at_s".into(), at_s), ("played_percent".into(), 100.0)].into();
            row.link_series = vec![vec![sample(1.0), sample(2.0)]];
        }

        let plots = plots(&document);
        let (name, drawing) = &plots[0];
        assert_eq!(name, "calls-over-time-frames-played.svg");
        assert_eq!(drawing.matches(">handover at 1.5 s<").count(), 1, "{drawing}");
        assert_eq!(
            plots
                .iter()
                .filter(|(name, _)| name.contains("frames-played"))
                .count(),
            1
        );
    }

    #[test]
    fn a_page_of_nothing_is_a_page() {
        let mut document = document();
        document.rows.clear();
        document.multiples.clear();
        document.must_reach.clear();
        parsed(&page(&document));
    }
}
