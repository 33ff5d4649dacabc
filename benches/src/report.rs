//! Reports as text, Markdown, JSON, CSV, HTML and SVG.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`document`] | the model that all of them show, and its file |
//! | [`kind`] | the figures and the performance targets that a scenario declares for its rows |
//! | [`bounds`] | the verdicts on those targets, and ratios to the raw baselines |
//! | [`text`] | tables on standard output, plain or in Markdown |
//! | [`cells`] | the columns and numbers of any table |
//! | [`layout`] | the figures that are shown for a row |
//! | [`contest`] | who is ahead in what, if Drover was measured beside other servers |
//! | [`origin`] | the command, the files and the conditions with which a report can be repeated |
//! | [`traces`] | the stretches of a bandwidth trace that the runs replayed |
//! | [`csv`] | all values, for other programs |
//! | [`labels`] | labels that distinguish rows, and sweeps |
//! | [`answer`] | the result in a few sentences, and the remarks on it |
//! | [`drift`] | remarks on runs that were not steady |
//! | [`limits`] | remarks on windows and buffers that held a row back |
//! | [`held`] | a remark on the frames that a busy relay held back |
//! | [`calls`] | remarks on whose a call's loss is, and on video or voice without a score |
//! | [`threads`] | each kind of thread's share of the CPU time |
//! | [`html`] | the page of a measurement |
//! | [`videos`], [`rates`] | the table and the plots of videos that adapt |
//! | [`page`] | the frame and tables of any page |
//! | [`chart`] | plots |
//! | [`tones`] | the colour of a row |
//! | [`xml`] | elements and text, escaped |
//! | [`machine`] | the hardware and build that a report describes |
//! | [`compare`] | finds regressions between two JSON reports |
//! | [`merge`] | joins the reports of several generators |

mod answer;
mod bounds;
mod calls;
mod cells;
pub(crate) mod chart;
pub(crate) mod compare;
mod contest;
mod csv;
pub(crate) mod document;
mod drift;
mod held;
mod html;
pub(crate) mod kind;
pub(crate) mod labels;
mod layout;
mod limits;
mod link;
pub(crate) mod machine;
pub(crate) mod merge;
mod origin;
pub(crate) mod page;
mod rates;
mod repeats;
pub(crate) mod text;
mod threads;
pub(crate) mod tones;
mod traces;
mod videos;
pub(crate) mod xml;

use crate::base::error::{Doing as _, Error};
use crate::base::interruption;
use crate::base::options::Options;
use crate::base::options::outputs::{Outputs, is_standard_output};
use crate::base::options::tools::RenderArgs;
use crate::figure;
use crate::figure::generator::Generator;
use crate::server::measure::Row;
pub(crate) use document::{Document, RowDocument, Skipped};
use kind::RowKind;
use machine::Machine;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

/// Whether a report's rows are checked against the performance targets of their kinds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Targets {
    Checked,
    Unchecked,
}

/// Collects the results of a command while it runs: the rows in the order they were measured, and what was skipped or
/// failed.
pub(crate) struct Report {
    rows: Vec<RowDocument>,
    skipped: Vec<Skipped>,
    failures: Vec<String>,
    targets: Targets,
    kinds: Vec<RowKind>,
    pictures: Vec<csv::PictureLines>,
}

impl Report {
    /// An empty report for rows of these kinds.
    pub(crate) fn new(targets: Targets, kinds: Vec<RowKind>) -> Self {
        Self {
            rows: Vec::new(),
            skipped: Vec::new(),
            failures: Vec::new(),
            targets,
            kinds,
            pictures: Vec::new(),
        }
    }

    /// Adds rows, each with its runs. If a row has a complete run, its runs that were cut short are discarded.
    pub(crate) fn add(&mut self, rows: impl IntoIterator<Item = Row>) {
        for mut row in rows {
            if row.runs.iter().any(|run| run.cut_short.is_none()) {
                row.runs.retain(|run| run.cut_short.is_none());
            }
            for (run, measured) in (1..).zip(&mut row.runs) {
                if let Some(file) = measured
                    .pictures
                    .as_mut()
                    .and_then(|pictures| pictures.lines.take())
                {
                    let row = self.rows.len();
                    self.pictures.push(csv::PictureLines { row, run, file });
                }
            }
            self.rows.push(RowDocument {
                own_figures: kind::figures_of(&row.name, &self.kinds),
                ..RowDocument::new(&row)
            });
        }
    }

    /// Notes that the measurement of `what` ended early.
    pub(crate) fn fail(&mut self, what: &str, error: &Error) {
        let error = error.to_string();
        self.failures
            .push(format!("{what}: {}", error.lines().next().unwrap_or_default()));
    }

    /// Reports a skipped measurement, both at once and in the report.
    pub(crate) fn skip(&mut self, what: String, why: String) {
        let skipped = Skipped { what, why };
        // Several variants can be skipped for the same reason.
        if !self.skipped.contains(&skipped) {
            crate::tell!("skipped: {}: {}", skipped.what, skipped.why);
            self.skipped.push(skipped);
        }
    }

    /// Whether nothing was measured.
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Prints the report to `out` and writes the requested files, as [`publish`] does.
    pub(crate) fn show(mut self, args: &Options, out: &mut dyn Write) -> Result<(), Error> {
        let pictures = std::mem::take(&mut self.pictures);
        let rows = self.rows.clone();

        // The report comes first, since the pictures may fill the disk.
        let published = publish(self.into_document(args), &args.outputs, out);
        // A command that was refused before it measured anything leaves an earlier file as it is.
        let has_begun = !rows.is_empty() || interruption::check().is_err();
        if let Some(path) = args.call.pictures.as_ref().filter(|_| has_begun) {
            csv::write_pictures(path, &rows, pictures).map_err(|source| Error::Output {
                path: path.clone(),
                source,
            })?;
        }
        published
    }

    fn into_document(self, args: &Options) -> Document {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut conditions = args.shared.conditions().clone();
        conditions.extend(traces::stretches(&self.rows));
        conditions.extend(origin::inputs(args));
        conditions.extend(shard_loads(&self.rows));
        for (row, label) in self.rows.iter().zip(labels::short(&self.rows)) {
            for generator in Generator::all(|name| row.median(name)) {
                let title = format!("Generator {} of {label}", generator.number);
                conditions.insert(title, generator.description(args));
            }
        }

        Document {
            schema: document::SCHEMA.to_owned(),
            revision: document::REVISION,
            answer: String::new(),
            command: origin::command(),
            measured_at_ms: since_1970.as_millis() as u64,
            machine: Machine::this(),
            seconds: args.seconds,
            multiples: bounds::multiples(&self.rows, &self.kinds),
            variants: bounds::variants(&self.rows),
            conditions,
            must_reach: if self.targets == Targets::Checked {
                bounds::judged(&self.rows, &self.kinds)
            } else {
                Vec::new()
            },
            rows: self.rows,
            skipped: self.skipped,
            failures: self.failures,
        }
    }
}

/// Describes the load of each shard and the relay's memory, as a title and a text for each row that has them.
fn shard_loads(rows: &[RowDocument]) -> impl Iterator<Item = (String, String)> {
    rows.iter().zip(labels::short(rows)).filter_map(|(row, label)| {
        let loads = (0..).map_while(|shard| row.median(figure::SHARD_N_CORES.of(shard)));
        let loads = Vec::from_iter(loads.map(|cores| format!("{:.0}%", 100.0 * cores)));
        if loads.is_empty() {
            return None;
        }

        let mut text = format!("busy for {} of the time", loads.join(", "));
        if let Some(mib) = row.median(figure::MEMORY_MIB) {
            text += &format!("; the relay had {} MiB of memory", cells::number(mib, 0));
        }
        Some((format!("Shards of {label}"), text))
    })
}

/// `drover bench render`: [publishes](publish) a saved report again.
pub(crate) fn render(args: &RenderArgs, kinds: &[RowKind], out: &mut dyn Write) -> Result<(), Error> {
    let document = Document::load(&args.report, kinds)?;
    args.outputs.check_apart_from(&args.report)?;
    args.outputs.check()?;
    publish(document, &args.outputs, out)
}

/// Prints the tables to `out` and writes the requested files. The files are written even if `out` is closed.
pub(crate) fn publish(mut document: Document, outputs: &Outputs, out: &mut dyn Write) -> Result<(), Error> {
    document.answer = answer::Summary::of(&document).text();

    let tables = if document.rows.is_empty() {
        String::new()
    } else if outputs.markdown {
        text::markdown(&document)
    } else {
        text::plain(&document)
    };

    let mut files = Vec::new();
    if let Some(path) = &outputs.json {
        files.push((path.clone(), document.to_json()));
    }
    if let Some(path) = &outputs.csv {
        files.push((path.clone(), csv::table(&document)));
    }
    if let Some(path) = &outputs.html {
        files.push((path.clone(), html::page(&document)));
    }
    if let Some(dir) = &outputs.svg {
        for (name, drawing) in html::plots(&document) {
            files.push((dir.join(name), drawing));
        }
    }

    let printed = print(&tables, &files, out);
    write(&files)?;
    printed.doing("print the tables")
}

/// Prints the tables to `out`. If one of the files is named `-`, its text goes there alone, and the tables go to standard
/// error.
pub(crate) fn print(tables: &str, files: &[(PathBuf, String)], out: &mut dyn Write) -> io::Result<()> {
    if let Some((_, text)) = files.iter().find(|(path, _)| is_standard_output(path)) {
        for line in tables.lines() {
            crate::tell!("{line}");
        }
        out.write_all(text.as_bytes())?;
    } else {
        out.write_all(tables.as_bytes())?;
    }
    out.flush()
}

/// Writes each text to its file, except for the one that is printed.
pub(crate) fn write(files: &[(PathBuf, String)]) -> Result<(), Error> {
    for (path, text) in files.iter().filter(|(path, _)| !is_standard_output(path)) {
        std::fs::write(path, text).map_err(|source| Error::Output {
            path: path.clone(),
            source,
        })?;
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::figure::inflight::{latencies, record};
    use crate::figure::settings::{Saturation, Step};
    use crate::scenario::table::row_kinds;
    use crate::server::measure::MeasuredRun;
    use crate::server::process::CpuTime;

    /// A run that lasted one second.
    pub(crate) fn run(ops: u64, cpu_ms: u64, p99_ms: f64) -> MeasuredRun {
        let mut latencies = latencies();
        record(&mut latencies, (p99_ms * 1e6) as u64, 1000);
        MeasuredRun {
            ops,
            ops_in_time: None,
            elapsed_ns: 1_000_000_000,
            server: Some(CpuTime {
                ran_ns: cpu_ms * 1_000_000,
                waited_ns: 0,
            }),
            switches: None,
            generator_ran_ns: 0,
            generator_waited_ns: 0,
            load_average: None,
            latencies,
            is_round_trip: false,
            extra: vec![(figure::LOST, 0.0)],
            series: Vec::new(),
            tenths: Vec::new(),
            bound_ms: 0.0,
            cut_short: None,
            division: crate::server::process::Division::default(),
            link: None,
            pictures: None,
        }
    }

    /// A media row for tests. Each element of `cpu_ms` becomes a run that took so many ms of CPU per 1000 operations.
    pub(crate) fn media(driver: &str, transport: &str, calls: usize, cpu_ms: &[f64]) -> Row {
        let runs = cpu_ms
            .iter()
            .map(|ms| run(80_000, (ms * 80.0) as u64, 0.9))
            .collect();
        let mut row = Row::new("media", "MEDIA of <calls> & \"others\"".into(), runs);
        row.settings.insert("driver".into(), driver.into());
        row.settings.insert("transport".into(), transport.into());
        row.settings.insert("calls".into(), calls.into());
        row
    }

    /// A report that uses every feature. Each media row is given by its driver, transport, number of calls, and CPU
    /// time in each run.
    pub(crate) fn document() -> Document {
        // This search for the highest load began with 80 calls, and found 100.
        let mut search = media("epoll", "ws", 80, &[3.0]);
        search.name = "media-saturated".into();
        search.runs[0].extra.push((figure::CALLS, 100.0));
        let step = |calls, failed_by: Option<&str>| Step {
            calls,
            viewers: None,
            offered_per_s: calls as f64 * 1000.0,
            rate_per_s: calls as f64 * 999.0,
            p99_ms: Some(calls as f64 / 10.0),
            lost: 0.0,
            server_cores: Some(calls as f64 / 125.0),
            busiest_thread_cores: None,
            failed_by: failed_by.map(str::to_owned),
        };
        search.saturation = Some(Saturation {
            until_p99_ms: 10.0,
            stopped_by: "p99".into(),
            steps: vec![step(80, None), step(120, Some("p99")), step(100, None)],
        });

        let ops = 80_000;
        let cpu_ms = 160;
        let p99_ms = 0.4;
        let mut baseline = Row::of(
            crate::server::table::RAW.doing("forward"),
            "raw".into(),
            vec![run(ops, cpu_ms, p99_ms)],
        );
        baseline.settings.insert("calls".into(), 80usize.into());

        let mut report = Report::new(Targets::Checked, row_kinds());
        report.add([
            media("epoll", "ws", 80, &[3.0, 3.25, 3.5]),
            media("uring", "wss", 20, &[4.0]),
            search,
            baseline,
            Row::new("ingest", "SEND".into(), vec![run(70_000, 700, 8.0)]),
        ]);
        report.skipped.push(Skipped {
            what: "driver tokio-uring".into(),
            // The angle brackets test the page's escaping.
            why: "Operation not permitted <os error 1>".into(),
        });
        report.into_document(&crate::base::options::tests::parse("media --spawn").expect("arguments"))
    }

    #[test]
    fn people_get_a_verdict_only_on_what_was_compared_in_the_same_run() {
        let mut document = document();
        assert!(document.must_reach.iter().any(|judged| !judged.met));
        assert!(document.to_json().contains("durable SENDs per second"));
        for shown in [text::plain(&document), html::page(&document)] {
            for words in [
                "durable SENDs per second",
                "FAIL",
                "Missed",
                "must reach",
                "targets are",
            ] {
                assert!(!shown.contains(words), "{words} in {shown}");
            }
        }

        let mut slowed = run(1000, 10, 8.0);
        slowed.extra.push((figure::P99_RATIO, 4.0));
        document.rows.push(RowDocument::new(&Row::new(
            "join-send",
            "SEND".into(),
            vec![slowed],
        )));
        document.must_reach = bounds::judged(&document.rows, &row_kinds());
        let (text, page) = (text::plain(&document), html::page(&document));
        assert!(text.contains("  FAIL p99 of SEND beside 8 hashes"), "{text}");
        assert!(
            page.contains("Missed") && !page.contains("durable SENDs per second"),
            "{page}"
        );
        let answer = answer::Summary::of(&document).text();
        assert!(answer.contains(" 0 of 1 targets are reached."), "{answer}");
    }
}
