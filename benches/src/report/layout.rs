//! Chooses which figures of the catalogue the tables, the plots and the summary show for each kind of row, and for the
//! emulated link. The JSON report has them all.

use super::document::RowDocument;
use crate::figure;
use crate::figure::Figure;
use crate::figure::link::{DIRECTIONS, Direction};

/// The figures that are shown for a row unless [`question`] has others for it: throughput, latency, loss and CPU use.
pub(super) static LOAD: [Figure; 15] = [
    figure::RATE_PER_S,
    figure::P50_MS,
    figure::P99_MS,
    figure::ROUND_TRIP_P50_MS,
    figure::ROUND_TRIP_P99_MS,
    figure::LOST_PERCENT,
    figure::SHED,
    figure::CALLS,
    figure::CALLS_PER_CORE,
    figure::VIEWERS,
    figure::VIEWERS_PER_CORE,
    figure::CPU_MS_PER_1000,
    figure::SERVER_CORES,
    figure::SERVER_WAITED_CORES,
    figure::GENERATOR_CORES,
];

/// The lists of figures that are shown in place of [`LOAD`] for rows of several scenarios, and of other servers. A list
/// applies to any row that has its first figure, unless the row's kind has a list of its own.
static BY_MAIN_FIGURE: &[&[Figure]] = &[
    &[figure::KIB_PER_CONNECTION],
    &[
        figure::GAP_MS,
        figure::GAP_TO_PHONE_MS,
        figure::GAP_FROM_PHONE_MS,
        figure::P99_MS,
        figure::LOST_PERCENT,
    ],
    &[figure::TIMES_IDLE, figure::P99_MS, figure::ATTACK_CORES],
    &[figure::P99_ABOVE_MIN_MS, figure::MIN_MS, figure::LOST_PERCENT],
];

/// The figures that the page's table begins with, even if all rows agree on them.
pub(super) fn headline() -> Vec<Figure> {
    let load = [figure::CALLS, figure::VIEWERS];
    let results = [
        figure::P50_MS,
        figure::P99_MS,
        figure::HALF_ROUND_TRIP_P50_MS,
        figure::HALF_ROUND_TRIP_P99_MS,
        figure::LOST_PERCENT,
        figure::RATE_PER_S,
        figure::CPU_MS_PER_1000,
        figure::GENERATOR_CPU_MS_PER_1000,
    ];
    [&load, figure::VIDEO, figure::MEETING, &results].concat()
}

/// The figures that can get a plot which compares the rows. Each gets one only if its value varies between them.
pub(super) static PLOTTED: [Figure; 12] = [
    figure::MOS.titled("Voice quality, MOS"),
    figure::P99_ABOVE_MIN_MS.titled("p99 latency above the minimum, ms"),
    figure::CPU_MS_PER_1000
        .titled("CPU of the server, ms per 1000 operations")
        .called("The CPU per operation"),
    figure::RATE_PER_S.titled("Operations per second"),
    figure::P99_MS.titled("p99 latency, ms"),
    figure::HALF_ROUND_TRIP_P99_MS
        .titled("Half of the p99 round trip, ms")
        .called("Half the p99 round trip"),
    figure::JITTER_MS.titled("Jitter, ms"),
    figure::TOO_LATE_PERCENT
        .titled("Frames too late to play, %")
        .called("The share of late frames"),
    figure::LOST.titled("Frames lost").called("The loss"),
    figure::SHED
        .titled("Frames shed by the relay")
        .called("The number shed"),
    figure::KIB_PER_CONNECTION
        .titled("KiB per idle connection")
        .called("The memory per idle connection"),
    figure::TIMES_IDLE
        .titled("p99 beside an attack, times that without")
        .called("The p99 beside an attack"),
];

/// The figures in a video's time series.
pub(super) const PICTURES_OVER_TIME: [Figure; 3] = [
    figure::PICTURES_SHOWN_PERCENT.worded("shown", 0),
    figure::PICTURE_MAX_MS,
    figure::PACER_WAIT_MS,
];

/// The figures of calls in the emulated link's time series.
pub(super) static CALLS_OVER_TIME: [Figure; 2] = [figure::PLAYED_PERCENT, figure::LATENCY_MAX_MS];

/// Whether a row has scored pictures.
pub(super) fn is_video(row: &RowDocument) -> bool {
    row.median(figure::PICTURES_SHOWN_PERCENT).is_some()
}

/// Whether a row's senders adapt their rates. A run that was cut short has those rates, but no scored pictures.
pub(super) fn adapts(row: &RowDocument) -> bool {
    row.median(figure::TARGET_KBIT_PER_S).is_some()
}

/// Whether a row has figures of call quality that are worth showing. Those of a video without a voice count the pieces of
/// its pictures against a playout buffer, which no viewer has.
pub(super) fn is_heard(row: &RowDocument) -> bool {
    let is_mute_video = row.median(figure::PICTURES_EXPECTED).is_some() && row.setting("voice").is_none();
    row.median(figure::JITTER_MS).is_some() && !is_mute_video
}

/// Whether a row has participants on good links besides those on bad ones. Otherwise the latter's figures are those of all.
pub(super) fn has_good_links(row: &RowDocument) -> bool {
    let good = [figure::GOOD_SHOWN_PERCENT, figure::GOOD_UNPLAYED_PERCENT];
    good.iter().any(|figure| row.median(figure).is_some())
}

/// Returns the figures that are specific to this kind of row, with its main result first. `None` means that the general
/// figures of [`LOAD`] apply.
pub(super) fn question(row: &RowDocument) -> Option<&'static [Figure]> {
    let has_main_figure =
        |figures: &&[Figure]| figures.first().is_some_and(|main| row.median(main).is_some());
    [&row.own_figures]
        .into_iter()
        .chain(BY_MAIN_FIGURE)
        .copied()
        .find(has_main_figure)
}

/// The figure as this kind of row understands it, which may be with another direction than the catalogue's.
pub(super) fn meaning(row: &RowDocument, figure: Figure) -> Figure {
    let own = question(row)
        .unwrap_or_default()
        .iter()
        .find(|own| **own == figure);
    own.copied().unwrap_or(figure)
}

impl Direction {
    /// Returns the directions of the emulated link that are worth showing. One is left out if it carries at most a
    /// fifth of the busier direction's throughput and uses at most half of its capacity, as when it carries little but
    /// acknowledgements.
    pub(super) fn busy(rows: &[RowDocument]) -> impl Iterator<Item = &'static Self> {
        let most = |figure: &Figure| {
            rows.iter()
                .filter_map(|row| row.median(figure))
                .fold(0.0, f64::max)
        };
        let busiest = most(&DIRECTIONS[0].throughput).max(most(&DIRECTIONS[1].throughput));
        DIRECTIONS
            .iter()
            .filter(move |way| most(&way.throughput) > busiest / 5.0 || most(&way.used) > 50.0)
    }

    pub(super) fn figures(&self) -> [&Figure; 12] {
        [
            &self.throughput,
            &self.capacity,
            &self.used,
            &self.competing,
            &self.share,
            &self.median_queue,
            &self.queue,
            &self.dropped,
            &self.marked,
            &self.retransmitted,
            &self.rtt,
            &self.window,
        ]
    }

    /// The figures besides the throughput and the queue's delay that are worth a plot over time.
    pub(super) fn details_over_time(&self) -> [&Figure; 5] {
        [
            &self.dropped,
            &self.marked,
            &self.retransmitted,
            &self.rtt,
            &self.window,
        ]
    }

    /// The figures that get a plot which compares the report's rows.
    pub(super) fn plotted(&self) -> [&Figure; 5] {
        [
            &self.used,
            &self.share,
            &self.queue,
            &self.dropped,
            &self.retransmitted,
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figure::Better;
    use crate::scenario::table::row_kinds;

    /// Every list of figures that can take the place of [`LOAD`].
    fn lists() -> impl Iterator<Item = &'static [Figure]> {
        let own = row_kinds().into_iter().map(|kind| kind.figures);
        own.filter(|figures| !figures.is_empty())
            .chain(BY_MAIN_FIGURE.iter().copied())
    }

    #[test]
    fn the_main_figure_of_every_kind_of_row_has_a_direction() {
        let general = [LOAD[0], figure::VIDEO[0]].into_iter().chain(PLOTTED);
        for main in lists().map(|figures| figures[0]).chain(general) {
            assert_ne!(main.better, Better::Neither, "{}", main.key);
        }
    }

    #[test]
    fn no_title_is_a_path_of_the_source() {
        let figures = lists().flatten().chain(&LOAD).chain(&PLOTTED);
        for title in figures.map(|figure| figure.title()) {
            assert!(!title.contains("::"), "{title}");
        }
    }
}
