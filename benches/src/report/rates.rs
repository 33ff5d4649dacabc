//! The rates of videos whose senders adapt, plotted over time beside the capacity that each has.

use super::chart::{self, Axis, LINES_MAX, Plots, Series};
use super::document::RowDocument;
use super::html::Shown;
use super::link::{TIME_TITLE, first_run};
use super::tones::Tone;
use super::videos;
use crate::figure;
use crate::figure::Figure;
use crate::figure::link::DIRECTIONS;

impl Shown<'_> {
    /// Plots the delivered rates of all rows together.
    pub(super) fn rates_of_all_rows(&self, plots: &mut Plots) {
        let lines = self.lines_of_pictures(&figure::VIDEO_KBIT_PER_S);

        // The first row's capacity stands for all, unless a sweep has changed it.
        let are_alike = DIRECTIONS.iter().all(|way| self.has_one_capacity(way));
        let with_capacity = self.document.rows.first().filter(|_| are_alike);
        for part in lines.chunks(LINES_MAX) {
            plot(
                plots,
                with_capacity,
                "Delivered rate over time, kbit/s",
                part.to_vec(),
            );
        }
    }

    /// Plots the rates of each row whose senders adapt. A single video has one plot. Several have one for what is delivered and
    /// one for their targets, with a line for each video. If there are too many for that, their mean is shown.
    pub(super) fn rates_over_time(&self, plots: &mut Plots) {
        for (row, label) in self.rows().filter(|(row, _)| super::layout::adapts(row)) {
            let title = |rates: &str| match self.document.rows.len() {
                1 => format!("{rates} over time, kbit/s"),
                _ => format!("{rates} over time with {label}, kbit/s"),
            };

            let delivered = each_video(row, figure::VIDEO_N_DELIVERED_KBIT_PER_S);
            if delivered.is_empty() {
                let means = [figure::TARGET_KBIT_PER_S, figure::VIDEO_KBIT_PER_S];
                let lines = (0..).zip(means).map(|(tone, mean)| {
                    let points = first_run(&row.picture_series, mean.key);
                    Series::new(mean.words.to_owned(), Tone::Result(tone), points)
                });
                plot(plots, Some(row), &title("Rates"), lines.collect());
            } else {
                plot(plots, Some(row), &title("Delivered rates"), delivered);
                let targets = each_video(row, figure::VIDEO_N_TARGET_KBIT_PER_S);
                plot(plots, Some(row), &title("Target rates"), targets);
            }
        }
    }
}

/// A line for each video that has this figure in the row's first run.
fn each_video(row: &RowDocument, figure: Figure) -> Vec<Series> {
    let lines = videos::numbers(row)
        .into_iter()
        .enumerate()
        .map(|(tone, number)| {
            let points = first_run(&row.picture_series, figure.of(number).key);
            Series::new(format!("video {number}"), Tone::Result(tone), points)
        });
    lines.collect()
}

/// Plots `lines` beside the capacity of a row, unless they show nothing.
fn plot(plots: &mut Plots, row: Option<&RowDocument>, title: &str, mut lines: Vec<Series>) {
    let capacity = figure::VIDEO_CAPACITY_KBIT_PER_S;
    let points = row.map_or_else(Vec::new, |row| first_run(&row.link_series, capacity.key));
    lines.push(Series::new(capacity.words.to_owned(), Tone::Baseline, points));
    lines.retain(|line| line.points.len() > 1);

    if !lines.is_empty() {
        chart::lines(plots, [TIME_TITLE, title], [Axis::Linear; 2], &lines, None);
    }
}
