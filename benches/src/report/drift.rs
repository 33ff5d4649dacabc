//! Says when the end of a run differs from its beginning, so that nobody takes the run's mean for a steady state.

use super::cells::number;
use super::document::RowDocument;
use super::labels;
use crate::figure::series::{FIRST_TENTH, LAST_TENTH};

/// A rate drifts if that of one tenth is more than this many times that of the other.
const RATE_FACTOR: f64 = 1.25;
/// The same factor for the p99, which varies more by chance.
const P99_FACTOR: f64 = 2.0;
/// A p99 that stays below this does not count as drifting, because one late wake-up of a thread can double it.
const P99_MS_MIN: f64 = 2.0;

/// A sentence for each valid row whose rate or p99 drifts.
pub(super) fn remarks(rows: &[RowDocument]) -> Vec<String> {
    let mut remarks = Vec::new();
    for (row, label) in rows.iter().zip(labels::short(rows)) {
        // A sender that adapts is meant to change its rate.
        if super::layout::adapts(row) {
            continue;
        }

        let apart = |first, last, factor: f64| {
            let values = row.median(first).zip(row.median(last));
            values.filter(|(first, last)| first.max(*last) > factor * first.min(*last))
        };

        let mut changes = Vec::new();
        if let Some((first, last)) = apart(FIRST_TENTH.rate, LAST_TENTH.rate, RATE_FACTOR) {
            changes.push(format!(
                "the rate went from {}/s to {}/s",
                number(first, 0),
                number(last, 0)
            ));
        }
        if let Some((first, last)) = apart(FIRST_TENTH.p99, LAST_TENTH.p99, P99_FACTOR)
            && first.max(last) >= P99_MS_MIN
        {
            changes.push(format!(
                "the p99 went from {} ms to {} ms",
                number(first, 1),
                number(last, 1)
            ));
        }

        if row.valid && !changes.is_empty() {
            let changes = changes.join(", and ");
            remarks.push(format!(
                "Drift in {label}: between a run's first and last tenth, {changes}."
            ));
        }
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figure::inflight::{latencies, record};
    use crate::server::measure::{Row, Window};
    use std::time::Duration;

    /// The remarks on a run that does 1000 operations a second in 5 ms each, except in its last two seconds.
    fn remarks_on(seconds: u64, last_rate: usize, last_ms: u64) -> String {
        let mut window = Window::open(None).expect("no server is asked");
        let mut taken = latencies();
        for second in 1..=seconds {
            if second + 2 > seconds {
                record(&mut taken, last_ms * 1_000_000, last_rate);
            } else {
                record(&mut taken, 5_000_000, 1000);
            }
            window.sample([second, seconds].map(Duration::from_secs), taken.len(), &taken);
        }
        let run = window.close(taken.len(), taken).expect("no server is asked");
        remarks(&[RowDocument::new(&Row::new("ingest", String::new(), vec![run]))]).concat()
    }

    #[test]
    fn a_long_run_whose_end_differs_from_its_beginning_gets_a_remark() {
        assert_eq!(remarks_on(20, 900, 8), "");
        assert_eq!(remarks_on(5, 100, 50), "");
        assert!(remarks_on(20, 1000, 20).ends_with("tenth, the p99 went from 5.0 ms to 20.0 ms."));
        assert!(remarks_on(20, 0, 5).ends_with("the rate went from 1 000/s to 0/s."));
        assert!(remarks_on(40, 200, 5).ends_with("the rate went from 1 000/s to 600/s."));
    }
}
