//! The HTML page of a measurement. It leads with the result in a few sentences and one plot. The tables follow, and then the
//! further plots that show what the tables cannot.

use super::answer::{Summary, lead};
use super::bounds;
use super::cells::{Column, LISTENER_LEGEND, PATH_LEGEND, columns, listener_columns, number, path_columns};
use super::chart::{self, Axis, Bar, Group, LINES_MAX, Plots, Series, section};
use super::contest::Contest;
use super::document::{Document, Multiple, RowDocument, SCHEMA};
use super::labels::{self, Sweep, marked};
use super::layout::{self, CALLS_OVER_TIME, PICTURES_OVER_TIME, PLOTTED, is_video, question};
use super::page::{self, Line};
use super::tones::Tone;
use super::xml::Xml;
use super::{origin, threads, videos};
use crate::figure;
use crate::figure::Figure;
use crate::figure::link::Direction;
use crate::figure::series::Sample;
use crate::figure::settings::Step;

/// The most columns of figures that fit beside a row's label. Further columns continue in another table.
const COLUMNS_MAX: usize = 10;
/// The most plots that follow the tables. The reader can unfold the others.
const PLOTS_MAX: usize = 9;
/// The plots that stand side by side in a wide window.
const PLOTS_ABREAST: usize = 3;
/// The fewest values of a swept setting that make a curve. With fewer, a plot only repeats the table.
const CURVE_POINTS_MIN: usize = 3;

/// The rows of a document, with their short labels.
pub(super) struct Shown<'a> {
    pub(super) document: &'a Document,
    labels: Vec<String>,
    sweep: Option<Sweep<'a>>,
}

/// The whole HTML page of a measurement.
pub(super) fn page(document: &Document) -> String {
    let shown = Shown::new(document);
    let summary = Summary::of(document);
    let mut plots = Plots::default();
    shown.plots(&mut plots);
    let (first_plot, further_plots) = plots.all.split_at(plots.all.len().min(1));

    // A meeting can have three further tables. Beyond the first, each takes the room of one line of plots.
    let rows = &document.rows;
    let has_tables = [
        videos::table(rows).is_some(),
        rows.iter().any(layout::has_good_links),
        rows.iter().any(layout::is_heard),
    ];
    let tables = has_tables.into_iter().filter(|has| *has).count();
    let open_max = PLOTS_MAX - PLOTS_ABREAST * tables.saturating_sub(1);
    let (open_plots, folded_plots) = further_plots.split_at(further_plots.len().min(open_max));

    page::frame(&summary.lead[0], |xml| {
        if summary.lead.len() > 1 {
            xml.words("p", &[("class", &"lead")], summary.lead[1..].join(" "));
        }
        if let [plot] = first_plot {
            xml.append(&plot.inline);
        }
        shown.warnings(xml);
        if !summary.remarks.is_empty() {
            xml.element("ul", &[], |xml| {
                summary
                    .remarks
                    .iter()
                    .for_each(|remark| xml.words("li", &[], remark));
            });
        }

        shown.all_tables(xml);
        ratio_table(xml, document);
        target_table(xml, document);

        if !open_plots.is_empty() {
            xml.words("h2", &[], "Plots");
            page::side_by_side(xml, open_plots);
        }
        if !folded_plots.is_empty() {
            xml.element("details", &[], |xml| {
                xml.words("summary", &[], "More plots");
                page::side_by_side(xml, folded_plots);
            });
        }
        method(xml, document);
    })
}

/// The page's plots and those that it leaves out, as SVG files, each with a name made of its title.
pub(super) fn plots(document: &Document) -> Vec<(String, String)> {
    let mut plots = Plots {
        keeps_dull: true,
        ..Plots::default()
    };
    Shown::new(document).plots(&mut plots);

    let mut counts = std::collections::HashMap::new();
    let mut files = Vec::new();
    for plot in plots.all {
        let title = plot.title.to_lowercase().replace('µ', "u");
        let words = title.split(|c: char| !c.is_ascii_alphanumeric());
        let name = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");

        let count = counts.entry(name.clone()).or_insert(0_usize);
        *count += 1;
        let file = if *count == 1 {
            format!("{name}.svg")
        } else {
            format!("{name}-{count}.svg")
        };
        files.push((file, plot.file));
    }
    files
}

impl<'a> Shown<'a> {
    fn new(document: &'a Document) -> Self {
        Self {
            document,
            labels: labels::short(&document.rows),
            sweep: Sweep::of(document),
        }
    }

    /// Draws the plots, the most telling first.
    fn plots(&self, plots: &mut Plots) {
        let rows = &self.document.rows;
        let has_video = rows.iter().any(|row| is_video(row) || layout::adapts(row));
        // The plot of a search for the highest load takes the place of the main figure's plot.
        let has_search = rows.iter().any(|row| row.saturation.is_some());
        let lead = if has_search { None } else { lead(self.document) };

        if let Some(contest) = Contest::of(self.document) {
            contest.freezes(plots);
        }
        self.searches(plots);
        // A handover's page begins with the frames played over time, in which its gap can be seen.
        let is_handover = lead.is_some_and(|figure| *figure == figure::GAP_MS);
        let (first_over_time, other_over_time) = CALLS_OVER_TIME.split_at(usize::from(is_handover));
        self.calls_over_time(plots, first_over_time);
        self.videos(plots);

        // The main figure gets its plot on the page only if no other plot leads.
        if let Some(figure) = lead {
            if plots.keeps_dull || (plots.all.is_empty() && self.differs(figure)) {
                self.plot(plots, figure, &figure.title());
            } else {
                self.further_plot(plots, figure, &figure.title());
            }
        }
        if plots.keeps_dull {
            self.frozen_by_path(plots);
        }

        // Without a voice, a video's frames are the pieces of its pictures, which have been plotted already.
        let shows_listeners = plots.keeps_dull || !has_video || rows.iter().any(layout::is_heard);
        let of_video = figure::VIDEO.iter().chain(figure::PAYLOAD).filter(|_| has_video);
        for figure in of_video.chain(&PLOTTED).filter(|figure| lead != Some(*figure)) {
            if shows_listeners || !figure::LISTENERS.contains(figure) {
                self.further_plot(plots, figure, &figure.title());
            }
        }
        if shows_listeners {
            self.calls_over_time(plots, other_over_time);
        }

        for way in Direction::busy(rows) {
            self.link(plots, way);
        }
        self.latencies(plots);
        self.time_series(plots);
        for way in Direction::busy(rows) {
            self.link_over_time(plots, way, &way.details_over_time());
        }
    }

    /// Plots the videos over time. Senders that adapt begin with their rates, and the delay that they answer follows. Otherwise
    /// the delay leads only if no picture is missing.
    fn videos(&self, plots: &mut Plots) {
        let rows = &self.document.rows;
        let adapts = rows.iter().any(layout::adapts);
        if rows.len() == 1 {
            self.rates_over_time(plots);
        } else {
            self.rates_of_all_rows(plots);
        }

        let mut figures = PICTURES_OVER_TIME;
        let mut shown_percents = rows
            .iter()
            .filter_map(|row| row.median(figure::PICTURES_SHOWN_PERCENT));
        if adapts || shown_percents.all(|percent| percent == 100.0) {
            figures.rotate_left(1);
        }
        for figure in &figures {
            self.pictures_over_time(plots, figure);
        }
        if rows.len() > 1 {
            self.rates_over_time(plots);
        }
    }

    /// Writes the tables of the rows' figures.
    fn all_tables(&self, xml: &mut Xml) {
        let rows = &self.document.rows;
        let legend = |xml: &mut Xml, text: &str| xml.words("p", &[("class", &"note")], text);
        if let Some(contest) = Contest::of(self.document) {
            contest.add_to_page(xml);
        }

        let mut all = columns(rows);
        // `question` returns the figures that are specific to a kind of row. They get columns beside the general ones.
        for column in rows.iter().filter_map(question).flatten().map(Column::of) {
            if column.is_in(rows) && all.iter().all(|known| known.figure != column.figure) {
                all.push(column);
            }
        }
        let headline = layout::headline();
        all.sort_by_key(|column| {
            let position = headline.iter().position(|first| *first == column.figure);
            position.unwrap_or(headline.len())
        });
        self.tables(xml, "Results", all);

        for (cells, text) in [
            (videos::table(rows), videos::LEGEND),
            (threads::table(rows), threads::LEGEND),
        ] {
            if let Some(cells) = cells {
                page::titled_table(xml, &cells);
                legend(xml, text);
            }
        }
        for (title, columns, text) in [
            ("Good and bad links", path_columns(rows), PATH_LEGEND),
            ("What listeners feel", listener_columns(rows), LISTENER_LEGEND),
        ] {
            if !columns.is_empty() {
                self.tables(xml, title, columns);
                legend(xml, text);
            }
        }
        for way in Direction::busy(rows) {
            let columns = way.figures().map(Column::of).into_iter();
            self.tables(
                xml,
                way.title,
                columns.filter(|column| column.is_in(rows)).collect(),
            );
        }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (&RowDocument, &String)> {
        self.document.rows.iter().zip(&self.labels)
    }

    /// The colour of a row, which is the same in every plot.
    fn tone(&self, row: &RowDocument) -> Tone {
        let position = self.rows().position(|(other, _)| std::ptr::eq(other, row));
        super::tones::of(self.document, row, position.unwrap_or(0))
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

    /// Whether the rows' medians of `figure` [vary](chart::vary).
    fn differs(&self, figure: &Figure) -> bool {
        chart::vary(self.document.rows.iter().filter_map(|row| row.median(figure)))
    }

    /// [Plots](Self::plot) a figure in which the rows differ. A page gets it only as the curves of a sweep, since bars would
    /// repeat its tables.
    pub(super) fn further_plot(&self, plots: &mut Plots, figure: &Figure, title: &str) {
        let mut lines = self.sweep.iter().flat_map(|sweep| &sweep.lines);
        let has_curves = lines.any(|line| line.points.len() >= CURVE_POINTS_MIN);
        if self.differs(figure) && (plots.keeps_dull || has_curves) {
            self.plot(plots, figure, title);
        }
    }

    /// Plots one figure: as lines if the rows form a sweep over a numeric setting, and otherwise as one bar for each
    /// row.
    fn plot(&self, plots: &mut Plots, figure: &Figure, title: &str) {
        let swept = self
            .sweep
            .iter()
            .flat_map(|sweep| &sweep.lines)
            .enumerate()
            .filter_map(|(number, line)| {
                let rows = &line.points;
                let tone = super::tones::of(self.document, line.first_row(), number);
                let points = |valid| {
                    let rows = rows.iter().filter(|(_, row)| row.valid == valid);
                    Vec::from_iter(rows.filter_map(|(x, row)| Some((*x, row.median(figure)?))))
                };
                let series = Series {
                    failed: points(false),
                    spreads: rows
                        .iter()
                        .filter_map(|(x, row)| Some((*x, row.spread(figure)?)))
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
            let points = || series.iter().flat_map(|one| one.points.iter().chain(&one.failed));
            let axes = [
                axis(points().map(|point| point.0)),
                axis(points().map(|point| point.1)),
            ];
            let no_bound = None;
            for part in series.chunks(LINES_MAX) {
                chart::lines(plots, [&sweep.title, title], axes, part, no_bound);
            }
            return;
        }

        let bar = |(row, label): (&RowDocument, String)| self.bar(row, &label, figure);
        let workloads = labels::by_workload(self.document).into_iter();
        let bars = Vec::from_iter(
            workloads.map(|(name, rows)| (name, Vec::from_iter(rows.into_iter().filter_map(bar)))),
        );
        let groups = Vec::from_iter(bars.iter().map(|(heading, bars)| Group { heading, bars }));
        chart::grouped_bars(plots, title, figure.digits, &groups);
    }

    /// Plots the frozen time of the viewers on good links above that of those on bad ones.
    fn frozen_by_path(&self, plots: &mut Plots) {
        let bars = |figure: Figure| {
            let bars = self
                .rows()
                .filter_map(|(row, label)| self.bar(row, label, &figure));
            Vec::from_iter(bars)
        };
        let [good, bad] = [figure::GOOD_FROZEN_PERCENT, figure::BAD_FROZEN_PERCENT].map(bars);
        if bad.is_empty() {
            return;
        }

        let title = "Time frozen on good and bad links, %";
        let groups =
            [("Good links", &good), ("Bad links", &bad)].map(|(heading, bars)| Group { heading, bars });
        chart::grouped_bars(plots, title, figure::FROZEN_PERCENT.digits, &groups);
    }

    /// A row's bar, if it has the figure.
    fn bar(&self, row: &RowDocument, label: &str, figure: &Figure) -> Option<Bar> {
        Some(Bar {
            label: marked(row, label),
            tone: if row.valid { self.tone(row) } else { Tone::Bad },
            value: row.median(figure)?,
            spread: row.spread(figure)?,
        })
    }

    /// Writes tables of the headline figures and of the columns in which the rows differ. The other columns follow in a
    /// sentence.
    fn tables(&self, xml: &mut Xml, title: &str, columns: Vec<Column>) {
        xml.words("h2", &[], title);
        let headline = layout::headline();

        let cells = |column: &Column| {
            let all = self.document.rows.iter().map(|row| column.cell(row));
            Vec::from_iter(all.filter(|cell| !cell.is_empty()))
        };
        // Only the rows that have a figure are compared. If just one has it, the table must show which.
        let (same, differing): (Vec<_>, Vec<_>) = columns.into_iter().partition(|column| {
            let cells = cells(column);
            !headline.contains(&column.figure)
                && cells.len() > 1
                && cells.iter().all(|cell| *cell == cells[0])
        });

        for (part, columns) in differing.chunks(COLUMNS_MAX).enumerate() {
            // Why a row is invalid is said only once on the page, in the first table of headline figures.
            let is_main = part == 0 && columns.iter().any(|column| headline.contains(&column.figure));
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
                &Vec::from_iter(columns.iter().map(|column| &*column.title)),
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
    fn latencies(&self, plots: &mut Plots) {
        let is_round_trip = |row: &RowDocument| row.median(figure::ROUND_TRIP_P99_MS).is_some();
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
                plots,
                ["quantile", &format!("{title}, ms")],
                [Axis::Nines { last }, Axis::Log],
                &series,
            );
        }
    }

    /// Plots the p99 and the rate over time, with the runs of each row one after the other.
    fn time_series(&self, plots: &mut Plots) {
        let mut draw = |title, axis, value: fn(&Sample) -> Option<f64>| {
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
            let titles = ["time, s, run after run", title];
            section(plots, titles, [Axis::Linear, axis], &Vec::from_iter(series));
        };

        draw("p99 latency over time, ms", Axis::Log, |sample| sample.p99_ms);
        draw("Operations per second over time", Axis::Linear, |sample| {
            Some(sample.rate_per_s)
        });
    }

    /// Plots the searches for the highest load.
    fn searches(&self, plots: &mut Plots) {
        let mut bound = None;
        let mut unit = "calls";
        let mut series = Vec::new();
        for (row, label) in self.rows() {
            let Some(saturation) = &row.saturation else {
                continue;
            };
            bound = Some(saturation.until_p99_ms);
            if row.median(figure::VIEWERS).is_some() {
                unit = "viewers";
            }

            let points = |is_sustained: bool| {
                let steps = saturation
                    .steps
                    .iter()
                    .filter(|step| step.failed_by.is_none() == is_sustained);
                let mut points =
                    Vec::from_iter(steps.filter_map(|step: &Step| Some((step.load() as f64, step.p99_ms?))));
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

        let is_drawn = |one: &Series| plots.keeps_dull || one.points.len() + one.failed.len() > 1;
        if series.iter().any(is_drawn) {
            chart::lines(
                plots,
                [unit, "p99 latency, ms"],
                [Axis::Linear, Axis::Log],
                &series,
                bound,
            );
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
    let statistic = document.statistic();
    let text = format!(
        "On {}, with {}. Figures are {statistic} of {runs} run(s) of {} s. ± is half the range of repeated runs, which the \
         error bars show too. A median of 0 has that range beside it. Baselines are grey. Data: {SCHEMA}.",
        document.date(),
        document.machine.line(),
        document.seconds,
    );
    xml.words("p", &[], text);
    for (name, value) in origin::shown_conditions(document) {
        xml.words("p", &[("class", &"note")], format!("{name}: {value}"));
    }
    xml.element("ul", &[("class", &"note")], |xml| {
        for row in &document.rows {
            xml.words("li", &[], format!("{}: {}", row.label(), row.what));
        }
    });
}

#[cfg(test)]
mod tests;
