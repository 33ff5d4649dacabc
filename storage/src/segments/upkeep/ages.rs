//! Sets apart the records that will probably be dropped next.
//!
//! A DROP deletes a group's oldest records, and erasing them rewrites the segments that also hold its younger ones. A
//! group that has dropped `n` records in one day will probably drop as many on the next. So a compaction writes its next
//! `3 n` records to one segment and the `6 n` after them to another, and the following days rewrite only those two.
//!
//! None of this is stored. After a restart, the first DROPs rewrite more, and the estimates come back with them.

use crate::stream::{Kind, Stream};
use std::collections::HashMap;

/// [`Age::Oldest`] and [`Age::Old`] reach this many days of DROPs ahead. A *day* is the time between two erasure passes
/// that follow a DROP.
const OLDEST_DAYS: u64 = 3;
const OLD_DAYS: u64 = 9;
/// A group that has dropped nothing for this many days is no longer expected to. That covers a weekly DROP.
const QUIET_DAYS_MAX: u32 = 8;
/// For this many days, a segment of old records is neither merged nor sorted with others. It has usually gone by then.
pub(super) const APART_DAYS: u32 = 24;

/// How soon a record is expected to be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Age {
    Oldest,
    Old,
    /// Not soon, or never.
    Young,
}

impl Age {
    pub(super) const ALL: [Self; 3] = [Self::Oldest, Self::Old, Self::Young];
}

/// A set of ages whose records a compaction writes to the same segments.
#[derive(Clone)]
pub(super) struct Cohort {
    pub(super) ages: Vec<Age>,
    /// Whether those segments hold old records, and so are kept apart from others.
    pub(super) is_apart: bool,
}

impl Cohort {
    pub(super) fn everything() -> Self {
        Self {
            ages: Age::ALL.into(),
            is_apart: false,
        }
    }
}

/// Puts each age into exactly one cohort. `bytes` has the amount of each, in the order of [`Age::ALL`].
///
/// An age with less than `bytes_min` joins the next. Too few young records join the old ones instead: they are usually
/// the checkpoints that the DROPs have spared, and a tiny segment of them would make its neighbours merge every day.
pub(super) fn cohorts(bytes: [u64; Age::ALL.len()], bytes_min: u64) -> Vec<Cohort> {
    let mut cohorts: Vec<Cohort> = Vec::new();
    let mut ages = Vec::new();
    let mut gathered_bytes = 0;
    for (age, bytes) in Age::ALL.into_iter().zip(bytes) {
        ages.push(age);
        gathered_bytes += bytes;
        if gathered_bytes >= bytes_min {
            gathered_bytes = 0;
            cohorts.push(Cohort {
                ages: std::mem::take(&mut ages),
                is_apart: age != Age::Young,
            });
        }
    }

    match cohorts.last_mut() {
        Some(last) => last.ages.extend(ages),
        None => cohorts.push(Cohort::everything()),
    }
    cohorts
}

/// The recent DROPs of one stream.
#[derive(Clone, Copy, Default)]
pub(super) struct Drops {
    /// The highest number of the latest DROP.
    through: u64,
    /// How many sequence numbers today's DROPs have covered.
    numbers_today: u64,
    /// How many sequence numbers were covered on the last earlier day that had a DROP.
    numbers_before: u64,
    quiet_days: u32,
}

impl Drops {
    /// The age of the stream's record with this number. Those that a DROP has spared count as young.
    pub(super) fn age_of(self, seq: u64) -> Age {
        let daily = self.numbers_today.max(self.numbers_before);
        match seq.saturating_sub(self.through) {
            0 => Age::Young,
            ahead if ahead <= OLDEST_DAYS * daily => Age::Oldest,
            ahead if ahead <= OLD_DAYS * daily => Age::Old,
            _ => Age::Young,
        }
    }
}

/// The streams that have dropped records lately.
#[derive(Default)]
pub(super) struct Ages(HashMap<Stream, Drops>);

impl Ages {
    /// Notes that a stream has lost this many records, with numbers up to `through`.
    pub(super) fn note(&mut self, stream: Stream, records: u64, through: u64) {
        // The other kinds of stream lose their records within moments, and have segments of their own.
        if records > 0 && [Kind::ENVELOPES, Kind::HANDSHAKES].contains(&stream.kind) {
            let drops = self.0.entry(stream).or_default();
            // A DROP spans more numbers than it deletes records, because it spares the checkpoints between them. If it
            // has advanced by more than twice its records, the gap has another cause, and only the records count.
            let passed = through.saturating_sub(drops.through);
            drops.numbers_today += if passed <= 2 * records {
                passed.max(records)
            } else {
                records
            };
            drops.through = through;
        }
    }

    pub(super) fn of(&self, stream: Stream) -> Drops {
        self.0.get(&stream).copied().unwrap_or_default()
    }

    /// Begins a new day, if anything was dropped on this one. Returns whether it has.
    pub(super) fn end_day(&mut self) -> bool {
        if self.0.values().all(|drops| drops.numbers_today == 0) {
            return false;
        }

        self.0.retain(|_, drops| {
            if drops.numbers_today > 0 {
                drops.numbers_before = std::mem::take(&mut drops.numbers_today);
                drops.quiet_days = 0;
            } else {
                drops.quiet_days += 1;
            }
            drops.quiet_days < QUIET_DAYS_MAX
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segments::tests::stream;

    #[test]
    fn each_age_is_in_one_cohort_whatever_the_amounts() {
        for amounts in 0..27 {
            let cohorts = cohorts([amounts % 3, amounts / 3 % 3, amounts / 9], 2);
            assert!(cohorts.iter().flat_map(|cohort| &cohort.ages).eq(&Age::ALL));
        }
    }

    #[test]
    fn a_group_is_expected_to_drop_as_much_again_until_it_stays_quiet() {
        let [once, daily] = [1, 2].map(|key| stream(Kind::ENVELOPES, key));
        let mut ages = Ages::default();
        ages.note(once, 4, 96);
        ages.note(once, 6, 100);
        assert!(ages.end_day() && !ages.end_day());

        let expected = [Age::Young, Age::Oldest, Age::Old, Age::Old, Age::Young];
        assert_eq!(
            [7, 130, 131, 190, 191].map(|seq| ages.of(once).age_of(seq)),
            expected
        );

        for day in 1..=QUIET_DAYS_MAX {
            ages.note(daily, 1, day.into());
            ages.end_day();
        }
        assert_eq!(ages.of(once).age_of(130), Age::Young);
    }
}
