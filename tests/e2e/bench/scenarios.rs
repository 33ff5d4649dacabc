//! Runs every scenario of the bench at a tiny size.
//!
//! The scenarios and their flags come from the program's help, which is made from their table. A new scenario is
//! therefore run without a change here.

use super::{Files, bench, command, figure, read, rows};
use serde_json::Value;
use std::sync::Mutex;
use std::thread;

/// Each scenario gets those of these flags that it takes.
const TINY: [(&str, &str); 13] = [
    ("--spawn", ""),
    ("--runs", "1"),
    ("--seconds", "0.3"),
    ("--connections", "3"),
    ("--groups", "1"),
    ("--window", "2"),
    ("--size", "1024"),
    ("--envelopes", "50"),
    ("--workspaces", "1"),
    ("--shards", "1"),
    ("--calls", "1"),
    ("--participants", "2"),
    ("--frames", "10"),
];
/// The scenarios that run at once. At this size, they mostly wait for their ramps.
const AT_ONCE: usize = 3;
const DATABASE_URL: &str = "WEALD_RELAY_DATABASE_URL";

struct Scenario {
    name: String,
    help: String,
}

impl Scenario {
    fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            help: String::from_utf8(bench(&format!("{name} --help"), 0).stdout).unwrap(),
        }
    }

    fn all() -> Vec<Self> {
        let overview = String::from_utf8(bench("--help", 0).stdout).unwrap();
        let (_, list) = overview.split_once("<COMMAND>\n").unwrap();
        let (list, _) = list.split_once("\nCommands:\n").unwrap();

        // A heading is not indented, and a line that is indented further continues a description.
        list.lines()
            .filter(|line| line.starts_with("  ") && !line.starts_with("   "))
            .map(|line| line.split_whitespace().next().unwrap())
            .map(Self::named)
            .collect()
    }

    /// Whether the example in the scenario's help names a database.
    fn needs_database(&self) -> bool {
        self.help.contains(&format!("{DATABASE_URL}="))
    }

    /// The arguments that the scenario needs besides [`TINY`], or in its place.
    fn own_arguments(&self) -> &'static str {
        match self.name.as_str() {
            // The search ends at the relay's limit, however busy the machine is.
            "capacity" => "--until-p99 60000 --no-baselines --env WEALD_RELAY_MAX_CONCURRENT_CALLS=2",
            // Some other attacks use up the machine's ports for a minute.
            "hostile" => "pings",
            // Each path takes 5 to 13 s, however few seconds count. The speaker's side has a test of its own.
            "call-paths" => "--parts listener --transports quic-datagrams",
            "cluster" => "--lease 4 --workspaces 3",
            _ => "",
        }
    }

    /// Runs the scenario with these further arguments, and returns its report or what went wrong.
    fn run(&self, further: &str) -> Result<Value, String> {
        let mut line = format!("{} {} {further}", self.name, self.own_arguments());
        for (flag, value) in TINY {
            if self.help.contains(&format!("\n  {flag} ")) && !line.contains(flag) {
                line += &format!(" {flag} {value}");
            }
        }

        let files = Files::new();
        let json = files.path("a.json");
        let done = command(&line).arg("--json").arg(&json).output().unwrap();
        if !done.status.success() {
            return Err(format!("{line}: {}", String::from_utf8_lossy(&done.stderr)));
        }

        let report = read(&json);
        let is_empty = |list: &str| report[list].as_array().unwrap().is_empty();
        if is_empty("rows") || !is_empty("skipped") {
            return Err(format!("{line}: something was not measured: {report:#}"));
        }
        Ok(report)
    }
}

#[test]
#[ignore = "needs the emulated link"]
fn every_scenario_runs_at_a_tiny_size() {
    let mut scenarios = Scenario::all();
    scenarios.retain(|scenario| !scenario.needs_database());
    assert!(!scenarios.is_empty());

    let waiting = Mutex::new(scenarios);
    let next = || waiting.lock().unwrap().pop();
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(scenario) = next() {
                    if let Err(why) = scenario.run("") {
                        failures.lock().unwrap().push(why);
                    }
                }
            });
        }
    });

    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
#[ignore = "needs DROVER_TEST_CQL"]
fn those_on_a_database_run_at_a_tiny_size() {
    let hosts = std::env::var("DROVER_TEST_CQL").expect("DROVER_TEST_CQL is set");
    let mut scenarios = Scenario::all();
    scenarios.retain(Scenario::needs_database);
    assert!(!scenarios.is_empty());

    for scenario in scenarios {
        scenario
            .run(&format!("--env {DATABASE_URL}=scylla://{hosts}/{{name}}"))
            .unwrap();
    }
}

#[test]
fn archives_and_objects_have_the_stated_size() {
    let archive = Scenario::named("archive").run("--envelopes 512").unwrap();
    assert_eq!(figure(rows(&archive, "export-200m")[0], "ops"), 2.0);
    assert_eq!(figure(rows(&archive, "import-2g")[0], "ops"), 4.0);

    let blob = Scenario::named("blob").run("--size 3000000").unwrap();
    assert_eq!(figure(rows(&blob, "blob-download")[0], "ops"), 3.0);
}
