//! `drover bench merge`: one report from those of several generators that loaded a relay at the same time.
//!
//! Rows are joined if their names and settings agree, apart from the number of calls. The catalogue has the rule for
//! each figure. Baselines are left out, since each generator had a forwarder of its own.

use crate::base::error::Error;
use crate::base::options::tools::MergeArgs;
use crate::figure::combine::{Histograms, Parts, combine};

use crate::figure::inflight::{buckets, latencies};
use crate::figure::settings::Setting;
use crate::report::compare::corrections;
use crate::report::document::{Document, RowDocument, curve};
use crate::report::kind::RowKind;
use crate::report::{origin, publish};

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

/// If the generators ended further apart than this fraction of their measuring time, the report warns that they did not
/// load the relay together.
const APART_FRACTION_MAX: f64 = 0.2;

/// Prints the joined report to `out`, and writes its files.
///
/// # Errors
/// [`Error::Usage`] if the reports cannot be joined; [`Error::File`] and [`Error::Output`].
pub(crate) fn run(args: &MergeArgs, kinds: &[RowKind], out: &mut dyn Write) -> Result<(), Error> {
    let reports = args
        .reports
        .iter()
        .map(|path| Ok((path.display().to_string(), Document::load(path, kinds)?)));
    let merged = merge(&reports.collect::<Result<Vec<_>, Error>>()?).map_err(Error::Usage)?;
    args.outputs.check()?;
    publish(merged, &args.outputs, out)
}

/// Refuses a report that would count twice, and reports that define a figure differently.
fn check_pairs(reports: &[(String, Document)]) -> Result<(), String> {
    for (number, (file, report)) in reports.iter().enumerate() {
        if let Some((earlier, _)) = reports[..number].iter().find(|(_, other)| other == report) {
            return Err(format!("{file}: is the same report as {earlier}"));
        }
        let differs = |other: &Document| {
            let mut rows = report.rows.iter().chain(&other.rows);
            other.revision > report.revision
                && rows.any(|row| corrections::concern_row(row, [report.revision, other.revision]))
        };
        if let Some((newer, _)) = reports.iter().find(|(_, other)| differs(other)) {
            return Err(format!(
                "{file}: an earlier release wrote it than {newer}, and defined some figures differently"
            ));
        }
    }
    Ok(())
}

/// Joins reports, which come with the names of their files.
fn merge(reports: &[(String, Document)]) -> Result<Document, String> {
    let (_, first_report) = &reports[0];
    // A group becomes one merged row. It holds a row of each report, with the report's number, and all are alike.
    let mut groups: Vec<Vec<(usize, &RowDocument)>> = Vec::new();
    let mut conditions = first_report.conditions.clone();
    for (number, (file, report)) in reports.iter().enumerate() {
        // Leave out the rows that serve only for comparison: raw baselines, and other servers.
        for row in report.rows.iter().filter(|row| !report.is_yardstick(row)) {
            let is_search_for_most_calls = row.saturation.is_some();
            if is_search_for_most_calls {
                return Err(format!(
                    "{file}: a search cannot be merged; give each generator a number of --calls"
                ));
            }
            if row.histogram_ns.is_empty() && !row.latency_curve_ms.is_empty() {
                return Err(format!(
                    "{file}: has no histograms, since an earlier release wrote it"
                ));
            }

            let fits = |group: &&mut Vec<(usize, &RowDocument)>| {
                group
                    .iter()
                    .all(|(of, other)| *of != number && is_alike(row, other))
            };
            match groups.iter_mut().find(fits) {
                Some(group) => group.push((number, row)),
                None => groups.push(vec![(number, row)]),
            }
        }
        let source = format!("{}; {}; {}", report.command, report.date(), report.machine.line());
        conditions.insert(format!("Generator {}", number + 1), source);
    }

    if let Some(group) = groups.iter().find(|group| group.len() < reports.len()) {
        let (number, row) = group[0];
        let (file, _) = &reports[number];
        return Err(format!("{file}: not every report has a row like {}", row.label()));
    }

    check_pairs(reports)?;

    let (_, first_row) = groups.first().ok_or("the reports have no rows to merge")?[0];
    let runs = first_row.runs.len();

    let ends = || reports.iter().map(|(_, report)| report.measured_at_ms);
    let first_ms = ends().min().unwrap_or(0);
    let last_ms = ends().max().unwrap_or(0);
    let apart_s = (last_ms - first_ms) as f64 / 1e3;
    if apart_s > APART_FRACTION_MAX * first_report.seconds * runs as f64 {
        let warning =
            format!("the generators ended {apart_s:.1} s apart, so their loads did not fully add up");
        conditions.insert("Warning".into(), warning);
    }

    let mut rows = Vec::new();
    let mut left_out = BTreeSet::new();
    for group in &groups {
        let parts = Vec::from_iter(group.iter().map(|(_, row)| *row));
        let joined = join(&parts);
        let keys = parts.iter().flat_map(|part| part.median.keys());
        left_out.extend(keys.filter(|key| !joined.median.contains_key(*key)).cloned());
        rows.push(joined);
    }
    if !left_out.is_empty() {
        let keys = Vec::from_iter(left_out).join(", ");
        conditions.insert(
            "Left out".into(),
            format!("{keys}, which only the single reports have"),
        );
    }

    Ok(Document {
        command: origin::command(),
        measured_at_ms: last_ms,
        rows,
        // The first report's ratios to baselines, ratios between variants and verdicts on targets describe its own
        // rows, and do not hold for the merged ones.
        multiples: Vec::new(),
        variants: Vec::new(),
        must_reach: Vec::new(),
        failures: reports
            .iter()
            .flat_map(|(_, report)| report.failures.clone())
            .collect(),
        conditions,
        ..first_report.clone()
    })
}

/// Whether two rows agree in their names and settings, apart from the number of calls.
fn is_alike(row: &RowDocument, other: &RowDocument) -> bool {
    let rest = |row: &RowDocument| {
        let mut settings = row.matching_settings();
        settings.remove("calls");
        settings
    };
    row.name == other.name && rest(row) == rest(other)
}

/// Joins the corresponding rows of all generators into one row with a single run, from their medians and histograms.
fn join(rows: &[&RowDocument]) -> RowDocument {
    let sum = |histogram: fn(&RowDocument) -> &BTreeMap<u64, u64>| {
        let mut all = latencies();
        for (latency_ns, count) in rows.iter().flat_map(|row| histogram(row)) {
            all.saturating_record_n(*latency_ns, *count);
        }
        all
    };
    let all = sum(|row| &row.histogram_ns);
    let pictures = sum(|row| &row.picture_histogram_ns);

    let histograms = Histograms {
        frames: &all,
        pictures: &pictures,
    };
    let parts = Vec::from_iter(rows.iter().map(|row| &row.median));
    let figures = combine(&parts, Parts::Generators, &histograms);

    let mut settings = rows[0].settings.clone();
    let mut what = rows[0].what.clone();
    if let Some(Setting::Number(calls)) = settings.get_mut("calls") {
        let sum = rows
            .iter()
            .filter_map(|row| row.setting("calls")?.parse::<f64>().ok())
            .sum();
        what = what.replacen(&format!(" {calls} calls"), &format!(" {sum} calls"), 1);
        *calls = sum;
    }

    let why = |(number, row): (usize, &&RowDocument)| {
        Some(format!("{} (generator {number})", row.invalid_reason.as_ref()?))
    };
    RowDocument {
        name: rows[0].name.clone(),
        own_figures: rows[0].own_figures,
        server: rows[0].server.clone(),
        is_pooled: false,
        settings,
        what: format!("{what}, from {} generators", rows.len()),
        valid: rows.iter().all(|row| row.valid),
        invalid_reason: (1..).zip(rows).find_map(why),
        median: figures.clone(),
        runs: vec![figures],
        latency_curve_ms: curve(&all),
        saturation: None,
        series: Vec::new(),
        link_series: Vec::new(),
        histogram_ns: buckets(&all),
        picture_series: Vec::new(),
        picture_histogram_ns: buckets(&pictures),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figure;
    use crate::figure::emodel;
    use crate::figure::inflight::record;
    use crate::report::tests::{document, media};

    /// The report of a generator whose frames all had this latency.
    fn report(transport: &str, frames: usize, ms: u64) -> (String, Document) {
        let mut row = media("epoll", transport, 10, &[3.0]);
        row.runs[0].latencies.reset();
        record(&mut row.runs[0].latencies, ms * 1_000_000, frames);
        let rows = vec![RowDocument::new(&row)];
        let text = Document { rows, ..document() }.to_json();
        (
            transport.to_owned(),
            Document::parse(&text).expect("its own text"),
        )
    }

    #[test]
    fn quantiles_are_those_of_all_frames() {
        let mut late = report("ws", 5, 90);
        (late.1.rows[0].valid, late.1.measured_at_ms) = (false, 0);
        let merged = merge(&[report("ws", 995, 2), late]).expect("merged");
        let row = &merged.rows[0];
        let figures = [figure::P99_MS, figure::P999_MS, figure::RATE_PER_S]
            .map(|name| row.median(name).map(f64::round));
        assert_eq!(figures, [2.0, 90.0, 160_000.0].map(Some));
        assert_eq!((row.setting("calls"), row.valid), (Some("20".into()), false));
        assert!(merged.conditions["Warning"].contains("apart"));
    }

    #[test]
    fn shares_are_those_of_all_frames_and_the_score_follows_from_them() {
        let generator = |lost: f64, bursts: f64| {
            let mut report = report("ws", 1, 1);
            let figures = [
                (figure::OPS, 1000.0 - lost),
                (figure::LOST, lost),
                (figure::LOST_PERCENT, lost / 10.0),
                (figure::TOO_LATE_PERCENT, 0.0),
                (figure::BURSTS, bursts),
                (figure::BURST_MEAN, lost / bursts),
                (figure::MOUTH_TO_EAR_MS, 80.0),
            ];
            report.1.rows[0]
                .median
                .extend(figures.map(|(name, value)| (name.key.to_owned(), value)));
            report
        };
        let merged = merge(&[generator(20.0, 20.0), generator(400.0, 50.0)]).expect("merged");
        let figures = [figure::LOST_PERCENT, figure::BURST_MEAN, figure::R_FACTOR]
            .map(|name| merged.rows[0].median(name));
        assert_eq!(figures, [21.0, 6.0, emodel::rating(80.0, 21.0, 6.0)].map(Some));
    }

    #[test]
    fn pictures_are_those_of_all_viewers() {
        let generator = |expected: f64, shown: u64, ms: u64| {
            let mut report = report("ws", 1, 1);
            let row = &mut report.1.rows[0];
            row.picture_histogram_ns.insert(ms * 1_000_000, shown);
            row.median.extend([
                ("pictures_expected".into(), expected),
                ("pictures_shown_percent".into(), 100.0 * shown as f64 / expected),
                ("delivered_mbit_per_s".into(), 12.0),
            ]);
            report
        };
        let merged = merge(&[generator(300.0, 300, 5), generator(100.0, 20, 90)]).expect("merged");
        let names = [
            figure::PICTURES_SHOWN_PERCENT,
            figure::PICTURE_P50_MS,
            figure::PICTURE_P99_MS,
            figure::MBIT_PER_S_PER_CORE,
        ];
        let figures = names.map(|name| merged.rows[0].median(name).map(f64::round));
        assert_eq!(figures, [80.0, 5.0, 90.0, 100.0].map(Some));
    }

    #[test]
    fn a_figure_is_merged_by_its_rule_or_named_as_left_out() {
        let generator = |gap_ms: f64| {
            let mut report = report("ws", 1, 1);
            let figures = [(figure::GAP_MS, gap_ms), (figure::CPU_RATIO, 1.0)];
            report.1.rows[0].median.extend(figure::by_key(figures));
            report
        };
        let merged = merge(&[generator(40.0), generator(380.0)]).expect("merged");
        assert_eq!(merged.rows[0].median(figure::GAP_MS), Some(380.0));
        assert!(merged.conditions["Left out"].starts_with("cpu_ratio,"));
    }

    #[test]
    fn reports_that_define_figures_differently_are_refused() {
        let [old, new] = [("old.json", 0), ("new.json", 1)].map(|(file, revision)| {
            let (_, report) = report("ws", 1, 1);
            (file.to_owned(), Document { revision, ..report })
        });
        for reports in [[old.clone(), new.clone()], [new, old]] {
            let error = merge(&reports).map(drop).expect_err("two revisions");
            assert!(error.starts_with("old.json: an earlier release"), "{error}");
            assert!(error.contains("new.json"), "{error}");
        }
    }

    #[test]
    fn an_older_report_is_refused_only_if_a_correction_concerns_its_rows() {
        for (revisions, name, value, is_refused) in [
            ([1, 2], "adapt", "nada", true),
            ([1, 3], "voice", "steady", false),
            ([2, 3], "adapt", "nada", false),
            ([2, 3], "voice", "opus.txt", true),
        ] {
            let reports = revisions.map(|revision| {
                let (file, mut report) = report("ws", 1, 1);
                report.rows[0].settings.insert(name.into(), value.into());
                (file, Document { revision, ..report })
            });
            assert_eq!(
                check_pairs(&reports).is_err(),
                is_refused,
                "{revisions:?} {value}"
            );
        }
    }

    #[test]
    fn a_report_that_is_given_twice_is_refused() {
        let (_, twice) = report("ws", 1, 1);
        let reports = [
            ("a.json".into(), twice.clone()),
            report("ws", 2, 1),
            ("copy.json".into(), twice),
        ];
        let error = merge(&reports).map(drop).expect_err("a copy");
        assert!(
            error.starts_with("copy.json: is the same report as a.json"),
            "{error}"
        );
    }

    #[test]
    fn other_loads_searches_and_old_reports_are_refused() {
        let mut old = report("ws", 1, 1);
        old.1.rows[0].histogram_ns.clear();
        for (other, said) in [
            (report("wss", 1, 1), "not every report"),
            (old, "no histograms"),
            (("f".into(), document()), "a search"),
        ] {
            let error = merge(&[report("ws", 1, 1), other]).expect_err(said);
            assert!(error.contains(said), "{error}");
        }
    }
}
