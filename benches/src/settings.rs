//! The settings that distinguish the rows of a measurement, and the steps of the search that found a row's
//! load.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The row settings in which variants differ.
pub(crate) const AXES: [&str; 5] = ["build", "setting", "driver", "transport", "workspaces"];

/// Settings by name, which distinguish rows of the same name.
pub(crate) type Settings = BTreeMap<String, Setting>;

/// A number or a word.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Setting {
    /// A number.
    Number(f64),
    /// A word.
    Word(String),
}

impl fmt::Display for Setting {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Setting::Number(number) => write!(out, "{number}"),
            Setting::Word(word) => out.write_str(word),
        }
    }
}

impl From<f64> for Setting {
    fn from(number: f64) -> Self {
        Setting::Number(number)
    }
}

impl From<usize> for Setting {
    fn from(number: usize) -> Self {
        Setting::Number(number as f64)
    }
}

impl From<&str> for Setting {
    fn from(word: &str) -> Self {
        Setting::Word(word.to_owned())
    }
}

/// How the highest load was found.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Saturation {
    pub(crate) until_p99_ms: f64,
    /// What ended the search.
    pub(crate) stopped_by: String,
    /// The loads that were tried, in order.
    pub(crate) steps: Vec<Step>,
}

impl Saturation {
    /// The value of `stopped_by` after an error or a signal.
    pub(crate) const CUT_SHORT: &str = "an error or a signal";

    /// The share of a core from which a thread counts as saturated.
    pub(crate) const BUSY_CORES: f64 = 0.85;

    /// The last failure of the lowest load above `calls` that failed.
    pub(crate) fn limit(&self, calls: usize) -> Option<&Step> {
        let held_later = |at: usize, calls| {
            self.steps[at..]
                .iter()
                .any(|step| step.calls > calls && step.failed_by.is_none())
        };
        let failed = self.steps.iter().enumerate().rev();
        let failed = failed.filter(|(_, step)| step.calls > calls && step.failed_by.is_some());
        // A load that failed once, and was passed afterwards, did not end the search.
        let ending = failed.min_by_key(|(at, step)| (held_later(*at, step.calls), step.calls));
        ending.map(|(_, step)| step)
    }
}

/// One load of a search.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) calls: usize,
    /// Frames delivered per second: the offered rate and the measured one.
    pub(crate) offered_per_s: f64,
    pub(crate) rate_per_s: f64,
    /// The p99 latency. Where round trips are measured, it is half of theirs.
    pub(crate) p99_ms: Option<f64>,
    pub(crate) lost: f64,
    #[serde(default)]
    pub(crate) server_cores: Option<f64>,
    /// The share of a core that the server's busiest thread used. A server is at its limit when one of its threads is.
    #[serde(default)]
    pub(crate) busiest_thread_cores: Option<f64>,
    /// Why the load failed, or `None` if it passed.
    pub(crate) failed_by: Option<String>,
}
