//! The plots of videos whose senders adapt: their rates over time, beside the capacity that each has.

use super::chart::{self, Axis, Series};
use super::document::RowDocument;
use super::html::Shown;
use super::link::{TIME_TITLE, first_run};
use super::tones::Tone;
use super::xml::Xml;
use crate::figure;
use crate::figure::Figure;
use std::collections::BTreeSet;

impl Shown<'_> {
    /// Plots the rates of each row whose senders adapt. A single video has one plot. Several have one for what is delivered and
    /// one for their targets, with a line for each video. If there are too many for that, their mean is shown.
    pub(super) fn rates_over_time(&self, xml: &mut Xml) {
        for (row, label) in self.rows() {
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
                plot(xml, row, &title("Rates"), lines.collect());
            } else {
                plot(xml, row, &title("Delivered rates"), delivered);
                let targets = each_video(row, figure::VIDEO_N_TARGET_KBIT_PER_S);
                plot(xml, row, &title("Target rates"), targets);
            }
        }
    }
}

/// A line for each video that has this figure in the row's first run.
fn each_video(row: &RowDocument, figure: Figure) -> Vec<Series> {
    let keys = row.runs.first().into_iter().flat_map(|run| run.keys());
    let numbers = BTreeSet::from_iter(keys.filter_map(|key| figure.member(key)?.parse::<usize>().ok()));
    let lines = numbers.into_iter().enumerate().map(|(tone, number)| {
        let points = first_run(&row.picture_series, figure.of(number).key);
        Series::new(format!("video {number}"), Tone::Result(tone), points)
    });
    lines.collect()
}

/// Plots `lines` beside the row's capacity, unless they show nothing.
fn plot(xml: &mut Xml, row: &RowDocument, title: &str, mut lines: Vec<Series>) {
    let capacity = figure::VIDEO_CAPACITY_KBIT_PER_S;
    let points = first_run(&row.link_series, capacity.key);
    lines.push(Series::new(capacity.words.to_owned(), Tone::Baseline, points));
    lines.retain(|line| line.points.len() > 1);

    if !lines.is_empty() {
        xml.words("h2", &[], title);
        chart::lines(xml, [TIME_TITLE, title], [Axis::Linear; 2], &lines, None);
    }
}
