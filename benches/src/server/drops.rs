//! The relay's counts of the MEDIA frames that it has dropped, by their reason.

use super::metrics::Metrics;
use crate::figure::{self, Figure};
use std::collections::BTreeMap;

/// One reading of those counts. It is empty for a server that gives no reasons.
#[derive(Default)]
pub(crate) struct DropCounts(BTreeMap<String, f64>);

impl DropCounts {
    pub(crate) fn of(page: &Metrics) -> Self {
        let count = |(labels, frames): (&str, f64)| {
            let reason = labels.strip_prefix("reason=\"")?.strip_suffix('"')?;
            Some((reason.to_owned(), frames))
        };
        let series = page.labelled("drover_media_frames_dropped_total");
        Self(series.filter_map(count).collect())
    }

    /// A figure for each reason, with the frames that were dropped since `before`.
    pub(crate) fn since(&self, before: &Self) -> impl Iterator<Item = (Figure, f64)> {
        self.0.iter().filter_map(|(reason, frames)| {
            Some((figure::SHED_FOR_REASON.of(reason), frames - before.0.get(reason)?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_of_the_page_becomes_a_figure() {
        let counts = |frames: u32| {
            let line = format!("drover_media_frames_dropped_total{{reason=\"window\"}} {frames}\n");
            DropCounts::of(&Metrics::parse(&line))
        };
        let figures = figure::by_key(counts(17).since(&counts(7)));
        assert_eq!(Vec::from_iter(figures), [("shed_for_window".to_owned(), 10.0)]);
    }
}
