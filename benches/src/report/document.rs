//! The data model of a report, used by the tables, the HTML page and `compare`. `--json` saves a [`Document`], so
//! these types define the JSON format.

use crate::base::error::Error;
use crate::base::options::Transport;
use crate::figure;
use crate::figure::Figure;
use crate::figure::Figures;
use crate::figure::combine::{Histograms, Parts, combine};
use crate::figure::inflight::{Latencies, buckets, latencies};
use crate::figure::series::Sample;
use crate::figure::settings::{Saturation, Setting, Settings};
use crate::link::recording::Recording;
use crate::report::kind::{self, RowKind};
use crate::report::machine::Machine;
use crate::server::measure::Row;
use crate::server::table::{Role, RowServer};
use clap::ValueEnum as _;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The name of the JSON format. It changes when a field is removed or changes its meaning, but not when one is added.
pub(crate) const SCHEMA: &str = "drover-bench/1";

/// Counts the releases that have corrected how a figure is measured. A report of 0.11.0 or earlier has 0, one of 0.12.0
/// has 1, and one of 0.13.0 has 2.
pub(crate) const REVISION: u32 = 3;

/// The order in which a row's settings are shown. Settings that are not listed here come last.
const SHOWN: [&str; 16] = [
    "store",
    "driver",
    "transport",
    "calls",
    "viewers",
    "participants",
    "senders",
    "traffic",
    "frames_per_s",
    "size_bytes",
    "key_frame",
    "adapt",
    "voice",
    "latency",
    "side",
    "until_p99_ms",
];
/// Quantiles of a latency curve.
const QUANTILES: [f64; 14] = [
    0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 0.99, 0.995, 0.999, 0.9995, 0.9999, 0.99999, 1.0,
];

/// The complete report of one command, as `--json` saves it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Document {
    pub(crate) schema: String,
    /// The [`REVISION`] of the program that measured it.
    #[serde(default)]
    pub(crate) revision: u32,
    /// The result in a few sentences, followed by the remarks on it.
    #[serde(default)]
    pub(crate) answer: String,
    /// The command as a shell takes it, without invites and codes.
    pub(crate) command: String,
    /// When the measurement ended, in ms since 1970.
    pub(crate) measured_at_ms: u64,
    /// The machine that the load generator ran on. A spawned relay ran there too.
    pub(crate) machine: Machine,
    /// Length of one run.
    pub(crate) seconds: f64,
    pub(crate) rows: Vec<RowDocument>,
    /// The requested measurements that could not be made.
    #[serde(default)]
    pub(crate) skipped: Vec<Skipped>,
    /// The variants that ended early, each with its error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) failures: Vec<String>,
    #[serde(default)]
    pub(crate) multiples: Vec<Multiple>,
    /// The ratios between variants: each row divided by the first row that differs from it in one setting, such as the
    /// driver.
    #[serde(default)]
    pub(crate) variants: Vec<Multiple>,
    /// The link's impairments and the relay's transport settings, by name.
    #[serde(default)]
    pub(crate) conditions: BTreeMap<String, String>,
    #[serde(default)]
    pub(crate) must_reach: Vec<Judged>,
}

/// One row of a report: the figures of each run of one measurement, and their medians.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RowDocument {
    pub(crate) name: String,
    /// The figures that the row's [kind](RowKind) shows in place of the general ones. They follow from its name.
    #[serde(skip)]
    pub(crate) own_figures: &'static [Figure],
    #[serde(default)]
    pub(crate) server: RowServer,
    #[serde(default)]
    pub(crate) settings: Settings,
    /// A readable description of one operation.
    pub(crate) what: String,
    /// Whether every run was complete, and the generator kept its schedule.
    #[serde(default = "yes")]
    pub(crate) valid: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) invalid_reason: Option<String>,
    /// Whether the runs replayed different stretches of a trace. They are then no repeats, and `median` has the figures
    /// of all of them together, since a median would hide the bad stretches.
    #[serde(default, rename = "pooled")]
    pub(crate) is_pooled: bool,
    pub(crate) median: Figures,
    pub(crate) runs: Vec<Figures>,
    /// The latency distribution over all runs, as ascending pairs of a quantile and its latency in ms. If the row has
    /// the figure `round_trip_p99_ms`, these are whole round trips and not their halves.
    #[serde(default)]
    pub(crate) latency_curve_ms: Vec<(f64, f64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) saturation: Option<Saturation>,
    /// Each run second by second, in scenarios that take samples.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) series: Vec<Vec<Sample>>,
    /// For each run, samples of the emulated link's figures, such as throughput and queueing delay. A run has about a
    /// hundred, but they are at least 0.1 s apart. Samples of the warm-up, if any, come first and may be closer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) link_series: Vec<Vec<Figures>>,
    /// How often each latency, in ns, occurred in all runs. `merge` adds these up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) histogram_ns: BTreeMap<u64, u64>,
    /// For each run of video, up to a hundred samples of the pictures that were due until `at_s`: the share that was
    /// shown, the longest time until one was, and the seconds for which the mean viewer was frozen.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) picture_series: Vec<Vec<Figures>>,
    /// As `histogram_ns`, for the times until pictures could be shown.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) picture_histogram_ns: BTreeMap<u64, u64>,
}

fn yes() -> bool {
    true
}

/// What could not be measured, and why.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Skipped {
    pub(crate) what: String,
    pub(crate) why: String,
}

/// The rate, CPU time and p99 of one row, each divided by that of another row with the same load: a baseline, another
/// server or another variant.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Multiple {
    /// The label of the row whose figures are the numerators of the ratios.
    pub(crate) row: String,
    /// The name of the baseline, or the label of the variant, whose figures are the divisors.
    pub(crate) baseline: String,
    pub(crate) rate: Option<f64>,
    pub(crate) cpu: Option<f64>,
    pub(crate) p99: Option<f64>,
    /// Which of `rate`, `cpu` and `p99` differ by no more than the spread of either row's runs.
    #[serde(default)]
    pub(crate) within_spread: Vec<String>,
    /// Whether both rows are valid.
    #[serde(default = "yes")]
    pub(crate) valid: bool,
}

impl Multiple {
    /// The legend for the `~` that [`Multiple::cells`] puts before some ratios.
    pub(crate) const LEGEND: &str =
        "~ marks a difference within the spread of the runs, or from a single run.";

    /// Divides the figures of `row` by those of `base`. `baseline` is the name under which `base` is shown.
    pub(crate) fn of(row: &RowDocument, base: &RowDocument, baseline: String) -> Self {
        let mut within_spread = Vec::new();
        let mut ratio = |name: &str, figures: &[Figure]| {
            let figure = figures.iter().find(|figure| row.median(figure).is_some())?;
            let value = row.median(figure)?;
            let divisor = base.median(figure).filter(|median| *median > 0.0)?;
            if !row.differs(base, figure) {
                within_spread.push(name.to_owned());
            }
            Some(value / divisor)
        };

        Self {
            row: row.label(),
            baseline,
            rate: ratio("rate", &[figure::RATE_PER_S]),
            cpu: ratio("cpu", &[figure::CPU_MS_PER_1000]),
            p99: ratio(
                "p99",
                &[
                    figure::P99_ABOVE_MIN_MS,
                    figure::P99_MS,
                    figure::HALF_ROUND_TRIP_P99_MS,
                ],
            ),
            within_spread,
            valid: row.valid && base.valid,
        }
    }

    /// The baseline's name, followed by "(invalid)" if either of the two rows is invalid.
    pub(crate) fn divisor(&self) -> String {
        format!("{}{}", self.baseline, if self.valid { "" } else { " (invalid)" })
    }

    /// The ratios of rate, CPU time and p99 as text, in that order.
    pub(crate) fn cells(&self) -> [String; 3] {
        [("rate", self.rate), ("cpu", self.cpu), ("p99", self.p99)].map(|(name, ratio)| match ratio {
            None => "-".to_owned(),
            Some(ratio) if self.within_spread.iter().any(|within| within == name) => format!("~{ratio:.2}"),
            Some(ratio) => format!("{ratio:.2}"),
        })
    }
}

/// The verdict on one performance target: the measured value, the bound, and whether it was met.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Judged {
    /// Label of the row.
    pub(crate) row: String,
    pub(crate) figure: String,
    pub(crate) what: String,
    pub(crate) value: f64,
    pub(crate) bound: String,
    /// Whether the value is within the bound. This is always false for an invalid row.
    pub(crate) met: bool,
    #[serde(default = "yes")]
    pub(crate) valid: bool,
}

impl Document {
    /// Reads a report from a file, and looks its rows up in `kinds`.
    pub(crate) fn load(path: &Path, kinds: &[RowKind]) -> Result<Self, Error> {
        let text = std::fs::read_to_string(path).map_err(|source| Error::File {
            path: path.to_owned(),
            source,
        })?;
        let mut document =
            Self::parse(&text).map_err(|what| Error::Usage(format!("{}: {what}", path.display())))?;

        for row in &mut document.rows {
            row.own_figures = kind::figures_of(&row.name, kinds);
        }
        Ok(document)
    }

    /// Parses a report. The schema is read first, so that a report in another version of the format gets a different
    /// error from a file that is not a report at all.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Head {
            schema: String,
        }
        let Head { schema } = serde_json::from_str(text)
            .map_err(|error| format!("not written by `drover bench --json`: {error}"))?;
        if schema != SCHEMA {
            return Err(format!(
                "written as {schema:?}, and this program reads {SCHEMA:?}"
            ));
        }

        let mut document: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if document.revision == 0 {
            for row in &mut document.rows {
                row.server = RowServer::of_old_row(&row.name);
            }
        }
        Ok(document)
    }

    /// What the rows' figures are of their runs, in a word or two.
    pub(crate) fn statistic(&self) -> &'static str {
        if self.rows.iter().any(|row| row.is_pooled) {
            "the pooled results"
        } else {
            "medians"
        }
    }

    /// The comparisons with baselines, then those between variants.
    pub(crate) fn ratios(&self) -> impl Iterator<Item = &Multiple> {
        self.multiples.iter().chain(&self.variants)
    }

    /// Whether a row is a reference for comparison: a baseline, a peer, or one of Drover's that others are divided by.
    pub(crate) fn is_yardstick(&self, row: &RowDocument) -> bool {
        row.server.role != Role::Drover
            || self
                .multiples
                .iter()
                .any(|multiple| multiple.baseline == row.name)
    }

    /// The end time in readable form.
    pub(crate) fn date(&self) -> String {
        let time = jiff::Timestamp::from_millisecond(self.measured_at_ms as i64).unwrap_or_default();
        time.strftime("%Y-%m-%d %H:%M UTC").to_string()
    }

    /// The report as JSON.
    pub(crate) fn to_json(&self) -> String {
        let text = serde_json::to_string_pretty(self);
        text.expect("names are strings, and figures are finite") + "\n"
    }
}

impl RowDocument {
    /// Converts a measured row. Figures that are not numbers are left out.
    pub(crate) fn new(row: &Row) -> Self {
        let all = row.runs.iter().fold(latencies(), |all, run| all + &run.latencies);
        let mut invalid = (1..)
            .zip(&row.runs)
            .filter_map(|(number, run)| Some((number, run.invalid()?)));
        let invalid_reason = invalid.next().map(|(number, why)| match row.runs.len() {
            1 => why,
            runs => format!(
                "{why} (run {number}; {} of {runs} runs are invalid)",
                1 + invalid.count()
            ),
        });

        let pictures = || row.runs.iter().filter_map(|run| run.pictures.as_ref());
        let all_pictures = pictures().fold(latencies(), |all, run| all + &run.latencies);
        let runs = Vec::from_iter(row.runs.iter().map(|run| figure::by_key(run.figures())));
        let links = Vec::from_iter(row.runs.iter().filter_map(|run| run.link.as_ref()));
        let pooled = Recording::pooled(&links).map(|link| {
            let histograms = Histograms {
                frames: &all,
                pictures: &all_pictures,
            };
            let mut figures = combine(&Vec::from_iter(&runs), Parts::Stretches, &histograms);
            figures.extend(figure::by_key(link.figures()));
            figures
        });

        let sampled = row.runs.iter().filter(|run| !run.series.is_empty());
        Self {
            valid: invalid_reason.is_none(),
            invalid_reason,
            series: sampled.map(|run| run.series.clone()).collect(),
            link_series: links.iter().map(|link| link.samples.clone()).collect(),
            histogram_ns: buckets(&all),
            picture_series: pictures().map(|run| run.samples.clone()).collect(),
            picture_histogram_ns: buckets(&all_pictures),
            name: row.name.clone(),
            own_figures: &[],
            server: row.server.clone(),
            settings: row.settings.clone(),
            what: row.what.clone(),
            is_pooled: pooled.is_some(),
            median: pooled.unwrap_or_else(|| figure::by_key(row.medians())),
            runs,
            latency_curve_ms: curve(&all),
            saturation: row.saturation.clone(),
        }
    }

    /// Whether the row was measured without a relay.
    pub(crate) fn is_baseline(&self) -> bool {
        self.server.role == Role::Baseline
    }

    /// The median of a figure, or its pooled value. It is given as a [`Figure`] or by its key.
    pub(crate) fn median(&self, figure: impl AsRef<str>) -> Option<f64> {
        self.median.get(figure.as_ref()).copied()
    }

    /// The minimum and maximum of a figure over the runs. A pooled row counts as one long run.
    pub(crate) fn spread(&self, figure: impl AsRef<str>) -> Option<(f64, f64)> {
        if self.is_pooled {
            return self.median(figure).map(|value| (value, value));
        }

        let values = self
            .runs
            .iter()
            .filter_map(|run| run.get(figure.as_ref()).copied());
        values.fold(None, |spread, value| {
            let (least, most) = spread.unwrap_or((value, value));
            Some((value.min(least), value.max(most)))
        })
    }

    /// Whether the row has several runs that repeat each other, and so show how much its figures vary.
    pub(crate) fn has_repeats(&self) -> bool {
        self.runs.len() > 1 && !self.is_pooled
    }

    /// The largest minus the smallest value of a figure, if the row has repeats.
    fn range(&self, figure: impl AsRef<str>) -> Option<f64> {
        if !self.has_repeats() {
            return None;
        }
        let (least, most) = self.spread(figure)?;
        Some(most - least)
    }

    /// Whether the two rows' medians of a figure differ by more than the range of either row's runs. Always `false` if
    /// a row has no repeats, since its range is then unknown.
    pub(crate) fn differs(&self, other: &Self, figure: impl AsRef<str> + Copy) -> bool {
        let gap = self
            .median(figure)
            .zip(other.median(figure))
            .map_or(0.0, |(a, b)| (a - b).abs());
        [self, other]
            .iter()
            .all(|row| row.range(figure).is_some_and(|range| gap > range))
    }

    /// Half the range of a figure relative to its median, such as `±3%`.
    pub(crate) fn plus_minus(&self, figure: impl AsRef<str> + Copy) -> Option<String> {
        let median = self.median(figure).filter(|median| *median != 0.0)?;
        Some(format!("±{:.0}%", 50.0 * self.range(figure)? / median.abs()))
    }

    /// The transport of one of Drover's rows, if its settings name one.
    pub(crate) fn transport(&self) -> Option<Transport> {
        Transport::from_str(&self.setting("transport")?, false).ok()
    }

    /// A setting as text.
    pub(crate) fn setting(&self, name: &str) -> Option<String> {
        self.settings.get(name).map(Setting::to_string)
    }

    /// The settings by which rows of different reports are matched. `viewers` only repeats `participants`, and reports of
    /// earlier releases lack it.
    pub(crate) fn matching_settings(&self) -> Settings {
        let mut settings = self.settings.clone();
        settings.remove("viewers");
        settings
    }

    /// Whether a label leaves this setting out, because the row's viewers say the same.
    pub(crate) fn implies(&self, setting: &str) -> bool {
        self.settings.contains_key("viewers") && ["participants", "senders"].contains(&setting)
    }

    /// Settings in the order they are shown.
    pub(crate) fn shown_settings(&self) -> impl Iterator<Item = (&str, &Setting)> {
        let rest = self
            .settings
            .keys()
            .map(String::as_str)
            .filter(|name| !SHOWN.contains(name));
        // An option of calls that `--vary` has set is shown only as part of that combination.
        let varied = self.setting("setting").unwrap_or_default().replace('-', "_");
        let is_varied = move |name: &str| {
            varied
                .split(' ')
                .any(|pair| pair.starts_with(&format!("{name}=")))
        };

        let names = SHOWN.into_iter().chain(rest);
        let names = names
            .filter(move |name| !(["adapt", "key_frame", "report_ms"].contains(name) && is_varied(name)));
        names.filter_map(|name| {
            let (name, setting) = self.settings.get_key_value(name)?;
            Some((name.as_str(), setting))
        })
    }

    /// The row's name and its distinguishing settings, in one line.
    pub(crate) fn label(&self) -> String {
        let settings = self
            .shown_settings()
            .filter(|(name, _)| !self.implies(name))
            .filter_map(|(name, setting)| phrase(name, setting));
        Vec::from_iter(std::iter::once(self.name.clone()).chain(settings)).join(" ")
    }
}

/// A setting as part of a label, or `None` if it is not worth mentioning.
pub(crate) fn phrase(name: &str, setting: &Setting) -> Option<String> {
    Some(match name {
        "calls" | "viewers" | "workspaces" | "envelopes" | "shards" => format!("{setting} {name}"),
        "participants" => format!("of {setting}"),
        "senders" => format!("{setting} sending"),
        "frames_per_s" => format!("{setting}/s"),
        "size_bytes" => format!("{setting} B"),
        "key_frame" => format!("key frames of {setting}"),
        "report_ms" => format!("reports every {setting} ms"),
        "start_s" => format!("starting at {setting} s"),
        "voice" => format!("beside {setting}"),
        "playout_ms" => format!("buffer {setting} ms"),
        "until_p99_ms" => format!("p99 <= {setting} ms"),
        "latency" if *setting == Setting::from("one-way") => return None,
        "side" => format!("{setting} side"),
        _ => setting.to_string(),
    })
}

/// Returns the latency in ms at each of [`QUANTILES`] for which there are enough samples, as pairs of quantile and
/// latency.
pub(crate) fn curve(all: &Latencies) -> Vec<(f64, f64)> {
    if all.is_empty() {
        return Vec::new();
    }

    // With n samples, any quantile above 1 - 1/n equals the maximum, so such quantiles are left out.
    let highest_distinct = 1.0 - 1.0 / all.len() as f64;
    QUANTILES
        .into_iter()
        .filter(|&quantile| quantile <= highest_distinct || quantile == 1.0)
        .map(|quantile| (quantile, all.value_at_quantile(quantile) as f64 / 1e6))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::tests::document;

    #[test]
    fn what_is_written_is_read_back() {
        let document = document();
        let text = document.to_json();
        assert_eq!(Document::parse(&text).expect("its own text"), document);
        // Programs in other languages rely on these fields.
        let value: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(value["schema"], SCHEMA);
        let row = &value["rows"][0];
        assert_eq!(row["name"], "media");
        assert_eq!(row["settings"]["transport"], "ws");
        assert_eq!(row["settings"][figure::CALLS.key], 80.0);
        assert!(
            row["median"][figure::CPU_MS_PER_1000.key].is_f64()
                && row["runs"][0][figure::P99_MS.key].is_f64()
        );
        assert!(row["latency_curve_ms"][1][0].is_f64());
    }

    #[test]
    fn other_files_are_told_apart() {
        let mut other = document();
        other.schema = "drover-bench/2".into();
        let said = Document::parse(&other.to_json()).expect_err("another schema");
        assert!(said.contains("drover-bench/2"), "{said}");
        assert!(Document::parse("{}").is_err() && Document::parse("nonsense").is_err());
        // A newer program may add fields.
        let mut value: serde_json::Value = serde_json::from_str(&document().to_json()).expect("JSON");
        value["more"] = 1.into();
        assert!(Document::parse(&value.to_string()).is_ok());
    }

    #[test]
    fn figures_that_are_no_numbers_are_left_out() {
        let mut row = Row::new("x", String::new(), vec![crate::report::tests::run(10, 10, 1.0)]);
        row.runs[0].extra.push((figure::TIMES_IDLE, f64::NAN));
        let row = RowDocument::new(&row);
        assert!(row.median(figure::OPS).is_some() && row.median(figure::TIMES_IDLE).is_none());
    }
}
