//! The verdicts on the performance targets for the default options, and ratios between rows.
//!
//! The JSON has the verdict on every target. Reports for people show only the [`comparisons`], because an absolute
//! figure says as much about the machine as about the relay.

use super::document::{Document, Judged, Multiple, RowDocument};
use super::kind::{Drivers, RowKind, Target};
use crate::figure;
use crate::figure::Figure;
use crate::figure::settings::AXES;
use crate::server::table::Role;

/// Checks `rows` against the performance targets of their `kinds`, and returns a verdict for each figure that has one.
pub(super) fn judged(rows: &[RowDocument], kinds: &[RowKind]) -> Vec<Judged> {
    let mut judged = Vec::new();
    for kind in kinds {
        for target in kind.targets {
            let of_kind = rows.iter().filter(|row| kind.names.contains(&&*row.name));
            judged.extend(of_kind.filter_map(|row| verdict(target, row)));
        }
    }
    judged
}

/// The verdict on a row. `None` if it lacks the figure, or if the target is stated for another transport or driver.
fn verdict(target: &Target, row: &RowDocument) -> Option<Judged> {
    let is_of_transport = row
        .setting("transport")
        .is_none_or(|transport| transport == target.transport.name());
    let is_uring = row.setting("driver").is_some_and(|driver| driver == "uring");
    let is_of_driver = match target.drivers {
        Drivers::All => true,
        Drivers::Uring => is_uring,
        Drivers::Others => !is_uring,
    };
    if !is_of_transport || !is_of_driver {
        return None;
    }

    let value = row.median(target.figure)?;
    Some(Judged {
        row: row.label(),
        figure: target.figure.key.to_owned(),
        what: target.what.to_owned(),
        value,
        bound: target.bound.to_string(),
        met: row.valid && target.bound.met(value),
        valid: row.valid,
    })
}

/// The figures that compare two measurements of the relay in the same run.
const COMPARING_FIGURES: [Figure; 7] = [
    figure::CPU_RATIO,
    figure::P99_ADDED_MS,
    figure::P99_RATIO,
    figure::P99_TIMES,
    figure::RATE_RATIO,
    figure::TIMES_CREATING,
    figure::TIMES_IDLE,
];

/// The verdicts on what was compared in the same run.
pub(super) fn comparisons(document: &Document) -> Vec<&Judged> {
    let is_comparison = |judged: &&Judged| COMPARING_FIGURES.iter().any(|figure| figure.key == judged.figure);
    document.must_reach.iter().filter(is_comparison).collect()
}

/// The rate, CPU and p99 of Drover's rows as multiples of those that stand beside them: the rows of baselines and peers,
/// and those that their `kinds` are compared with.
pub(super) fn multiples(rows: &[RowDocument], kinds: &[RowKind]) -> Vec<Multiple> {
    let mut pairs: Vec<(&str, &str)> = Vec::new();
    for kind in kinds {
        if let Some(base_name) = kind.compared_with {
            pairs.extend(kind.names.iter().map(|name| (*name, base_name)));
        }
    }
    for other in rows.iter().filter(|row| row.server.role != Role::Drover) {
        let pair = other.server.beside.as_deref().map(|own| (own, &*other.name));
        pairs.extend(pair.filter(|pair| !pairs.contains(pair)));
    }

    let mut multiples = Vec::new();
    for (name, base_name) in pairs {
        for row in rows.iter().filter(|row| row.name == name) {
            let base = rows
                .iter()
                .find(|base| base.name == base_name && has_load_of(row, base));
            multiples.extend(base.map(|base| Multiple::of(row, base, base_name.to_owned())));
        }
    }
    multiples
}

/// Whether one of Drover's rows has the same value for each setting of another server's row.
pub(super) fn has_load_of(row: &RowDocument, other: &RowDocument) -> bool {
    let mut settings = other.settings.iter();
    settings.all(|(name, value)| row.settings.get(name) == Some(value))
}

/// Compares variants with each other. For each setting in [`AXES`], such as the driver, a row's rate, CPU time and
/// p99 are divided by those of the earliest row that agrees with it in all other settings.
pub(super) fn variants(rows: &[RowDocument]) -> Vec<Multiple> {
    let mut multiples = Vec::new();
    for axis in AXES {
        let other_settings = |row: &RowDocument| {
            let mut settings = row.settings.clone();
            settings.remove(axis);
            settings
        };
        for (at, row) in rows.iter().enumerate() {
            let first = rows[..at]
                .iter()
                .find(|first| first.name == row.name && other_settings(first) == other_settings(row));
            if let Some(first) = first
                && let Some(baseline) = first.setting(axis)
            {
                multiples.push(Multiple::of(row, first, baseline));
            }
        }
    }
    multiples
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::kind::Bound;
    use crate::report::tests::{media, run};
    use crate::scenario::table::row_kinds;
    use crate::server::measure::Row;
    use crate::server::table::{Identity, RAW};

    #[test]
    fn bounds_are_inclusive() {
        assert!(Bound::AtMost(3.0).met(3.0) && !Bound::AtMost(3.0).met(3.1));
        assert!(Bound::AtLeast(3.0).met(3.0) && !Bound::AtLeast(3.0).met(2.9));
    }

    #[test]
    fn targets_and_multiples_of_what_was_measured_only() {
        let row = |name, ops, ms| {
            let mut run = run(ops, ms, 1.0);
            run.latencies.reset();
            RowDocument::new(&Row::of(name, String::new(), vec![run]))
        };
        let rows = [
            row(Identity::drover("ingest"), 300_000, 900),
            row(RAW.doing("durable"), 600_000, 450),
        ];
        let judged = judged(&rows, &row_kinds());
        assert_eq!(judged.len(), 2);
        assert!(judged.iter().all(|judged| judged.met));
        let multiples = multiples(&rows, &row_kinds());
        assert_eq!(multiples.len(), 1);
        assert_eq!(
            (multiples[0].rate, multiples[0].cpu, multiples[0].p99),
            (Some(0.5), Some(4.0), None)
        );
    }

    #[test]
    fn media_is_judged_by_its_driver_and_only_plain() {
        let row = |driver, transport| RowDocument::new(&media(driver, transport, 80, &[3.7]));
        let rows = [row("epoll", "ws"), row("uring", "ws"), row("epoll", "wss")];
        let cpu: Vec<Judged> = judged(&rows, &row_kinds())
            .into_iter()
            .filter(|judged| judged.figure == figure::CPU_MS_PER_1000.key)
            .collect();
        let met: Vec<bool> = cpu.iter().map(|judged| judged.met).collect();
        assert_eq!(met, [true, false], "{cpu:?}");
        assert!(cpu[1].row.contains("uring"));
    }

    #[test]
    fn a_baseline_counts_for_its_own_load_only() {
        let raw = |calls: usize| {
            let mut row = Row::of(RAW.doing("forward"), String::new(), vec![run(1000, 2, 1.0)]);
            row.settings.insert("calls".into(), calls.into());
            RowDocument::new(&row)
        };
        let row = |calls| RowDocument::new(&media("epoll", "ws", calls, &[3.0]));
        let multiples = multiples(&[row(20), row(80), row(7), raw(20), raw(80)], &row_kinds());
        let rows: Vec<&str> = multiples.iter().map(|multiple| multiple.row.as_str()).collect();
        assert_eq!(rows.len(), 2, "{rows:?}");
        assert!(
            rows[0].contains("20 calls") && rows[1].contains("80 calls"),
            "{rows:?}"
        );
        assert_eq!(multiples[0].cpu, Some(1.5));
    }
}
