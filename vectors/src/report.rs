//! The results of a conformance run, one [`Line`] for each rule and wire form, and their output as a text table, JSON
//! or JUnit XML. A failed rule of [`Level::Drover`], which the protocol does not require, is shown and counted as
//! failed, but is among [`Report::failures`] only in strict mode. JUnit marks it as skipped.

use crate::frames::Form;
use crate::script::{Level, Script};
use serde_json::json;
use std::fmt::Write;
use std::time::Duration;

/// The start of every Skald rule's name.
pub(crate) const SKALD_RULE_PREFIX: &str = "skald/";

/// The result of one rule in one wire form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The relay passed.
    Kept,
    /// The relay failed, with the reason.
    Failed(String),
    /// The rule was skipped, with the reason.
    Skipped(String),
    /// The relay went away or reached its connection limit during the rule. Holds the error that was seen.
    CutOff(String),
    /// The rule was not started, because the relay had gone away or was full.
    NotRun,
}

/// The number of lines with each verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Lines with [`Verdict::Kept`].
    pub kept: usize,
    /// Lines with [`Verdict::Failed`].
    pub failed: usize,
    /// Lines with [`Verdict::Skipped`].
    pub skipped: usize,
    /// Lines with [`Verdict::CutOff`] or [`Verdict::NotRun`].
    pub not_run: usize,
}

/// One line of the report: the result of checking one rule in one wire form.
#[derive(Clone, Debug)]
pub struct Line {
    pub(crate) index: usize,
    /// The rule's name.
    pub rule: String,
    /// What the relay has to do.
    pub text: String,
    /// Where the rule is specified.
    pub spec: String,
    /// Whether the protocol requires the rule, or only Drover.
    pub level: Level,
    /// The form that the rule was checked in.
    pub form: Form,
    /// The result.
    pub verdict: Verdict,
    /// How long the check took.
    pub took: Duration,
}

impl Line {
    pub(crate) fn new(index: usize, script: &Script, form: Form, verdict: Verdict) -> Self {
        Self {
            index,
            rule: script.rule.clone(),
            text: script.text.clone(),
            spec: script.spec.clone(),
            level: script.level,
            form,
            verdict,
            took: Duration::ZERO,
        }
    }
}

/// The results of a whole conformance run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The results, in the order of the files, form by form.
    pub lines: Vec<Line>,
    /// The capabilities that the relay lacks, each with the reason why the script that tests for it failed.
    pub missing: Vec<(String, String)>,
    /// The error that was seen, if the relay went away or reached its connection limit before the run ended.
    pub gone: Option<String>,
    /// The time from the first connection to the last.
    pub took: Duration,
}

/// How a report names the protocol that was tested, and one of its wire forms.
struct Label {
    protocol: &'static str,
    /// The name of the wire form (the encoding of frames). Skald has only one, so its name for [`Form::Map`] is empty.
    form: &'static str,
}

/// Which rules can fail a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Only those of [`Level::Required`].
    Lenient,
    /// Those of [`Level::Drover`] too.
    Strict,
}

impl Report {
    /// The names under which the report shows the tested protocol and the wire form `form`. Skald has only one wire
    /// form, and its results are recorded as [`Form::Array`].
    fn label(&self, form: Form) -> Label {
        let is_skald = self
            .lines
            .first()
            .is_some_and(|line| line.rule.starts_with(SKALD_RULE_PREFIX));
        let (protocol, form) = match (is_skald, form) {
            (false, _) => ("weald", form.name()),
            (true, Form::Array) => ("skald", "proto"),
            (true, Form::Map) => ("skald", ""),
        };
        Label { protocol, form }
    }

    /// The failed rules.
    pub fn failures(&self, mode: Mode) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(move |line| {
            matches!(line.verdict, Verdict::Failed(_))
                && (mode == Mode::Strict || line.level == Level::Required)
        })
    }

    /// The failed rules of [`Level::Required`].
    pub(crate) fn required_failures(&self) -> impl Iterator<Item = &Line> {
        self.failures(Mode::Lenient)
    }

    /// The number of lines with each verdict.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts::default();
        for line in &self.lines {
            match &line.verdict {
                Verdict::Kept => counts.kept += 1,
                Verdict::Failed(_) => counts.failed += 1,
                Verdict::Skipped(_) => counts.skipped += 1,
                Verdict::CutOff(_) | Verdict::NotRun => counts.not_run += 1,
            }
        }
        counts
    }

    /// If the relay went away or was full, a message with the symptom, the interrupted rules and the number of unfinished
    /// lines.
    pub fn ended_early(&self) -> Option<String> {
        let gone = self.gone.as_ref()?;
        let cut_off = self
            .lines
            .iter()
            .filter(|line| matches!(line.verdict, Verdict::CutOff(_)));
        let mut rules: Vec<&str> = cut_off.map(|line| line.rule.as_str()).collect();
        rules.dedup();
        let during = match rules[..] {
            [] => String::new(),
            _ => format!(" during {}", rules.join(", ")),
        };

        let not_run = self.counts().not_run;
        let of = self.lines.len();
        let what = if gone == crate::connection::FULL {
            "the run was cut short"
        } else {
            "the relay went away"
        };
        Some(format!(
            "{what}{during} ({gone}): {not_run} of {of} lines were not run to their end"
        ))
    }

    /// A text table with a row for each rule and its verdict in each form. The reason for a failure or skip follows its
    /// row.
    pub fn table(&self) -> String {
        let mut out = String::new();
        let mut rules: Vec<&str> = Vec::new();
        for line in &self.lines {
            if !rules.contains(&line.rule.as_str()) {
                rules.push(&line.rule);
            }
        }

        let _ = writeln!(
            out,
            "{:<44} {:<7} {:<7} {:<8} what",
            "rule",
            self.label(Form::Array).form,
            self.label(Form::Map).form,
            ""
        );

        for rule in rules {
            let lines: Vec<&Line> = self.lines.iter().filter(|line| line.rule == rule).collect();
            let word = |form: Form| match lines
                .iter()
                .find(|line| line.form == form)
                .map(|line| &line.verdict)
            {
                None => "",
                Some(Verdict::Kept) => "ok",
                Some(Verdict::Failed(_)) => "FAILED",
                Some(Verdict::Skipped(_)) => "skipped",
                Some(Verdict::CutOff(_) | Verdict::NotRun) => "not run",
            };
            let first = lines[0];
            let level = match first.level {
                Level::Required => "",
                Level::Drover => "drover",
            };
            let array = word(Form::Array);
            let map = word(Form::Map);
            let _ = writeln!(
                out,
                "{rule:<44} {array:<7} {map:<7} {level:<8} {} ({})",
                first.text, first.spec
            );

            for line in lines {
                match &line.verdict {
                    Verdict::Failed(why) | Verdict::Skipped(why) | Verdict::CutOff(why) => {
                        let _ = writeln!(out, "    {}: {why}", self.label(line.form).form);
                    }
                    Verdict::Kept | Verdict::NotRun => {}
                }
            }
        }

        for (what, why) in &self.missing {
            let _ = writeln!(out, "not offered: {what}: {why}");
        }

        let Counts {
            kept,
            failed,
            skipped,
            not_run,
        } = self.counts();
        // These failures are of rules that only Drover sets, so they fail the run only in strict mode.
        let lenient = failed - self.required_failures().count();
        let not_run = match not_run {
            0 => String::new(),
            not_run => format!(", {not_run} not run"),
        };
        let _ = writeln!(
            out,
            "{kept} kept, {failed} failed ({lenient} of them drover's own), {skipped} skipped{not_run}, in {:.1} s",
            self.took.as_secs_f64()
        );
        out
    }

    /// A JSON document with the totals, and an object for each rule and form. Rules that were cut off count under
    /// `not_run`. `gone` has the error if the relay went away or was full, and `missing` the features it lacks.
    pub fn json(&self) -> serde_json::Value {
        let lines: Vec<_> = self
            .lines
            .iter()
            .map(|line| {
                let (verdict, why) = match &line.verdict {
                    Verdict::Kept => ("kept", None),
                    Verdict::Failed(why) => ("failed", Some(why)),
                    Verdict::Skipped(why) => ("skipped", Some(why)),
                    Verdict::CutOff(why) => ("cut_off", Some(why)),
                    Verdict::NotRun => ("not_run", None),
                };
                json!({
                    "rule": line.rule, "text": line.text, "spec": line.spec, "form": self.label(line.form).form,
                    "level": match line.level { Level::Required => "required", Level::Drover => "drover" },
                    "verdict": verdict, "why": why, "ms": line.took.as_millis() as u64,
                })
            })
            .collect();

        let Counts {
            kept,
            failed,
            skipped,
            not_run,
        } = self.counts();
        let mut document = json!({
            "kept": kept, "failed": failed, "failed_required": self.required_failures().count(),
            "skipped": skipped, "not_run": not_run, "gone": self.gone,
            "seconds": self.took.as_secs_f64(), "missing": self.missing.iter().map(|(what, _)| what).collect::<Vec<_>>(),
            "rules": lines,
        });
        document.sort_all_objects();
        document
    }

    /// JUnit XML with a suite for each form. A failed [`Level::Drover`] rule counts as skipped, as does a rule that was
    /// not started. A rule that was cut off counts as an error.
    pub fn junit(&self) -> String {
        let mut out = String::from(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites name=\"drover conform\">\n",
        );
        for form in Form::ALL {
            let Label { protocol, form: name } = self.label(form);
            let protocol_has_form = !name.is_empty();
            if !protocol_has_form {
                continue;
            }

            let lines: Vec<&Line> = self.lines.iter().filter(|line| line.form == form).collect();
            let fails =
                |line: &Line| matches!(line.verdict, Verdict::Failed(_)) && line.level == Level::Required;
            let failures = lines.iter().filter(|line| fails(line)).count();
            let is_error = |line: &Line| matches!(line.verdict, Verdict::CutOff(_));
            let errors = lines.iter().filter(|line| is_error(line)).count();
            let kept = lines.iter().filter(|line| line.verdict == Verdict::Kept).count();
            let skipped = lines.len() - kept - failures - errors;

            let _ = writeln!(
                out,
                "  <testsuite name=\"{name}\" tests=\"{}\" failures=\"{failures}\" errors=\"{errors}\" \
                 skipped=\"{skipped}\">",
                lines.len(),
            );

            for line in lines {
                let _ = write!(
                    out,
                    "    <testcase classname=\"{protocol}.{name}\" name=\"{}\" time=\"{:.3}\"",
                    escaped(&line.rule),
                    line.took.as_secs_f64()
                );
                let _ = match &line.verdict {
                    Verdict::Kept => writeln!(out, "/>"),
                    Verdict::Failed(why) if fails(line) => {
                        writeln!(out, "><failure message=\"{}\"/></testcase>", escaped(why))
                    }
                    Verdict::Failed(why) | Verdict::Skipped(why) => {
                        writeln!(out, "><skipped message=\"{}\"/></testcase>", escaped(why))
                    }
                    Verdict::CutOff(why) => {
                        writeln!(out, "><error message=\"{}\"/></testcase>", escaped(why))
                    }
                    Verdict::NotRun => {
                        writeln!(
                            out,
                            "><skipped message=\"not run: the relay had gone\"/></testcase>"
                        )
                    }
                };
            }
            out.push_str("  </testsuite>\n");
        }
        out.push_str("</testsuites>\n");
        out
    }
}

fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for symbol in text.chars() {
        match symbol {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            symbol if symbol.is_control() => out.push(' '),
            symbol => out.push(symbol),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script;
    use serde_json::json;

    fn report(verdicts: Vec<(&str, Option<&str>, Verdict)>) -> Report {
        let line = |(index, (rule, level, verdict)): (usize, (&str, Option<&str>, Verdict))| {
            let mut json = json!({"rule": rule, "text": "is done", "spec": "docs/protocol/session.md", "steps": [["a", "opens"]]});
            if let Some(level) = level {
                json["level"] = level.into();
            }
            let scripts = script::parse(&json!({"scripts": [json]})).unwrap();
            Line::new(index, &scripts[0], Form::Array, verdict)
        };
        Report {
            lines: verdicts.into_iter().enumerate().map(line).collect(),
            missing: Vec::new(),
            gone: None,
            took: Duration::from_secs(1),
        }
    }

    /// A failed Drover-specific rule is reported, but fails the run only in strict mode.
    #[test]
    fn drovers_own_rules_fail_only_drover() {
        let failed = || Verdict::Failed("got <this> & \"that\"".into());
        let report = report(vec![
            ("a", None, Verdict::Kept),
            ("b", Some("drover"), failed()),
            ("c", None, Verdict::Skipped("no calls".into())),
        ]);
        assert_eq!(
            (
                report.failures(Mode::Lenient).count(),
                report.failures(Mode::Strict).count()
            ),
            (0, 1)
        );
        let counts = report.counts();
        assert_eq!(
            (counts.kept, counts.failed, counts.skipped, counts.not_run),
            (1, 1, 1, 0)
        );
        assert_eq!(report.ended_early(), None);
        let table = report.table();
        assert!(
            table.contains("FAILED") && table.contains("array: got <this>") && table.contains("no calls")
        );
        let xml = report.junit();
        assert!(
            xml.contains("failures=\"0\" errors=\"0\" skipped=\"2\"")
                && xml.contains("&lt;this&gt; &amp; &quot;that&quot;")
        );
        assert_eq!(report.json()["failed_required"], 0);

        let report = super::tests::report(vec![("a", None, failed())]);
        assert_eq!(report.failures(Mode::Lenient).count(), 1);
        assert!(report.junit().contains("<failure "));
    }

    /// Rules that did not finish are not failures, but every format must show them.
    #[test]
    fn rules_after_a_relay_became_unreachable_do_not_fail() {
        let mut report = report(vec![
            ("a", None, Verdict::Kept),
            ("b", None, Verdict::CutOff("the connection ended".into())),
            ("c", None, Verdict::NotRun),
        ]);
        report.gone = Some("no connection: refused".into());
        assert_eq!(
            (report.failures(Mode::Strict).count(), report.counts().not_run),
            (0, 2)
        );
        let said = report.ended_early().unwrap();
        assert_eq!(
            said,
            "the relay went away during b (no connection: refused): 2 of 3 lines were not run to their end"
        );
        let table = report.table();
        assert!(
            table.contains("0 failed") && table.contains("2 not run") && !table.contains("FAILED"),
            "{table}"
        );
        let json = report.json();
        let verdicts: Vec<_> = (0..3).map(|n| json["rules"][n]["verdict"].clone()).collect();
        assert_eq!(verdicts, ["kept", "cut_off", "not_run"]);
        assert_eq!(
            (&json["not_run"], &json["gone"]),
            (&json!(2), &json!("no connection: refused"))
        );
        let xml = report.junit();
        assert!(xml.contains("failures=\"0\" errors=\"1\" skipped=\"1\""), "{xml}");
        assert!(
            xml.contains("<error message=\"the connection ended\"") && xml.contains("not run"),
            "{xml}"
        );
    }
}
