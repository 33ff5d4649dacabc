//! The plots of the emulated link, and of calls over time.

use super::chart::{self, Axis, LINES_MAX, Plots, Series, section};
use super::document::RowDocument;
use super::html::{Shown, axis};
use super::tones::Tone;
use crate::figure;
use crate::figure::Figure;
use crate::figure::Figures;
use crate::figure::link::Direction;
use crate::link::shape::COMPETITORS_MAX;

pub(super) const TIME_TITLE: &str = "time in the first run, s (the measurement begins at 0)";

impl Shown<'_> {
    /// Plots what became of the frames of calls, by the time at which they were spoken.
    pub(super) fn calls_over_time(&self, plots: &mut Plots, figures: &[Figure]) {
        for figure in figures {
            let title = format!("Calls over time: {}", figure.title());
            plot_with_handovers(plots, &title, &self.lines_over_time(figure), &self.handovers_s());
        }
    }

    /// Plots a figure of the pictures of videos, by the time at which they were due.
    pub(super) fn pictures_over_time(&self, plots: &mut Plots, figure: &Figure) {
        let title = format!("Pictures over time: {}", figure.title());
        plot_with_handovers(
            plots,
            &title,
            &self.lines_of_pictures(figure),
            &self.handovers_s(),
        );
    }

    /// A line for each row whose pictures have this figure over time.
    pub(super) fn lines_of_pictures(&self, figure: &Figure) -> Vec<Series> {
        let lines = self
            .rows()
            .map(|(row, label)| self.series(row, label, first_run(&row.picture_series, figure.key)));
        lines.filter(|line| line.points.len() > 1).collect()
    }

    /// The times of the rows' handovers.
    fn handovers_s(&self) -> Vec<f64> {
        let rows = self.document.rows.iter();
        let mut handovers_s = Vec::from_iter(rows.filter_map(|row| row.median(figure::HANDOVER_S)));
        handovers_s.sort_by(f64::total_cmp);
        handovers_s.dedup();
        handovers_s
    }

    /// The main plots of one direction.
    pub(super) fn link(&self, plots: &mut Plots, way: &Direction) {
        // Two points show no more than the table does.
        if plots.keeps_dull || self.document.rows.len() > 2 {
            self.throughput_against_delay(plots, way);
        }
        for figure in way.plotted() {
            self.further_plot(plots, figure, &format!("{} {}", way.title, figure.title()));
        }

        self.throughput_over_time(plots, way);
        self.link_over_time(plots, way, &[&way.queue]);
    }

    /// Plots these figures of one direction over time.
    pub(super) fn link_over_time(&self, plots: &mut Plots, way: &Direction, figures: &[&Figure]) {
        for figure in figures {
            let title = format!("{} over time: {}", way.title, figure.title());
            plot_over_time(plots, &title, &self.lines_over_time(figure));
        }
    }

    /// Whether one line can stand for the capacities of all rows in a direction. The plots show each row's first run, and
    /// their mean capacities have to be within 5 % of the first row's.
    pub(super) fn has_one_capacity(&self, way: &Direction) -> bool {
        let first_runs = self.document.rows.iter().filter_map(|row| row.runs.first());
        let means = Vec::from_iter(first_runs.filter_map(|run| run.get(way.capacity.key)));
        means
            .iter()
            .all(|mean| (*mean - means[0]).abs() <= 0.05 * means[0])
    }

    /// Plots a point for each row, with the range of its runs on both axes.
    fn throughput_against_delay(&self, plots: &mut Plots, way: &Direction) {
        let points = self.rows().filter_map(|(row, label)| {
            let delay = row.median(way.median_queue)?;
            let throughput = row.median(way.throughput)?;
            Some(Series {
                spreads: vec![(delay, row.spread(way.throughput)?)],
                x_spreads: vec![(throughput, row.spread(way.median_queue)?)],
                ..self.series(row, label, vec![(delay, throughput)])
            })
        });
        let title = format!("{} throughput against queueing delay", way.title);
        let x_title = "median queueing delay, ms (up and to the left is better)";
        let titles = [x_title, &format!("{title}, kbit/s")];
        section(plots, titles, [Axis::Linear; 2], &Vec::from_iter(points));
    }

    /// Plots throughput over time. One plot compares the measured connections of all rows, and each row with competing
    /// flows gets a further plot that shows those flows beside its own connections.
    fn throughput_over_time(&self, plots: &mut Plots, way: &Direction) {
        let title = format!("{} over time: {}", way.title, way.throughput.title());
        if let [row] = &self.document.rows[..] {
            plot_over_time(plots, &title, &flows(row, way));
            return;
        }

        let mut capacities = self.lines_over_time(&way.capacity);
        for line in &mut capacities {
            line.label += ", capacity";
            line.tone = Tone::Baseline;
        }

        if self.has_one_capacity(way) && !capacities.is_empty() {
            capacities.truncate(1);
            capacities[0].label = "capacity".to_owned();
        }

        let mut lines = self.lines_over_time(&way.throughput);
        lines.extend(capacities);
        plot_over_time(plots, &title, &lines);

        for (row, label) in self.rows().filter(|(row, _)| row.median(way.competing).is_some()) {
            let title = format!("{} flows with {label}, kbit/s", way.title);
            plot_over_time(plots, &title, &flows(row, way));
        }
    }

    /// A line for each row that has this figure.
    fn lines_over_time(&self, figure: &Figure) -> Vec<Series> {
        let lines = self
            .rows()
            .map(|(row, label)| self.series(row, label, over_time(row, figure.key)));
        lines.filter(|line| line.points.len() > 1).collect()
    }
}

/// The throughput of a row's measured connections and of each competing flow, and the capacity that they share.
fn flows(row: &RowDocument, way: &Direction) -> Vec<Series> {
    let line = |label: &str, tone, figure: &str| Series::new(label.to_owned(), tone, over_time(row, figure));
    let mut lines = vec![line("measured connections", Tone::Result(0), way.throughput.key)];
    for number in 1..=COMPETITORS_MAX {
        let figure = way.flow.of(number);
        lines.push(line(
            &format!("competing flow {number}"),
            Tone::Result(number),
            figure.key,
        ));
    }
    lines.push(line("capacity", Tone::Baseline, way.capacity.key));
    lines.retain(|line| line.points.len() > 1);
    lines
}

/// The link's samples of a figure in the row's first run.
fn over_time(row: &RowDocument, figure: &str) -> Vec<(f64, f64)> {
    first_run(&row.link_series, figure)
}

/// A figure's samples in the first of these runs.
pub(super) fn first_run(runs: &[Vec<Figures>], figure: &str) -> Vec<(f64, f64)> {
    let samples = runs.first().into_iter().flatten();
    let points = samples.filter_map(|sample| Some((*sample.get("at_s")?, *sample.get(figure)?)));
    points.collect()
}

fn plot_over_time(plots: &mut Plots, title: &str, lines: &[Series]) {
    plot_with_handovers(plots, title, lines, &[]);
}

/// Plots `lines` over time, with an upright line at each handover.
fn plot_with_handovers(plots: &mut Plots, title: &str, lines: &[Series], handovers_s: &[f64]) {
    // `axis` chooses a logarithmic scale if the values span a wide range. The delay of an empty queue is recorded as a
    // fraction of a microsecond, so the values are rounded first to keep it from widening the range.
    let points = lines.iter().flat_map(|line| &line.points);
    let values = points.map(|point| (point.1 * 100.0).round() / 100.0);
    if lines.is_empty() || !(plots.keeps_dull || chart::vary(values.clone())) {
        return;
    }
    let axes = [Axis::Linear, axis(values.clone())];

    let top = values.clone().fold(0.0, f64::max);
    let bottom = match axes[1] {
        Axis::Log => values.fold(top, f64::min),
        _ => 0.0,
    };
    let marks = Vec::from_iter(handovers_s.iter().map(|&at_s| {
        let label = format!("handover at {at_s} s");
        Series::new(label, Tone::Baseline, vec![(at_s, bottom), (at_s, top)])
    }));

    for part in lines.chunks(LINES_MAX) {
        chart::lines(plots, [TIME_TITLE, title], axes, &[part, &marks].concat(), None);
    }
}
