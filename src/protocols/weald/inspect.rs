//! The queries behind `drover workspace list`, `show` and `log`. A running relay and a stopped store give the same
//! answer.

use crate::failure::Failure;
use crate::protocols::weald::workspace::hex;
use drover_engine::Directory;
use drover_engine::weald::inspect::{self, RealmReport, TransparencyLog};
use drover_engine::weald::tenant::rows::{Row, Unlisted};
use drover_engine::weald::tenant::{Limit, Tenant};
use drover_engine::weald::{transfer, workspace_id, workspace_name};
use drover_storage::{RealmId, Store, StoreError};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// The private listener's response for an unknown workspace.
pub(crate) const NO_SUCH: &str = "no such workspace";
/// The private listener's response for a workspace whose import has not finished.
pub(crate) const IMPORTING: &str = "the import of this workspace has not finished. If it was interrupted, \
    run that `drover import` again, or give the workspace up with `drover workspace delete --yes`";

/// A query about workspaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// All workspaces.
    List,
    /// The statistics, state, limits and usage of one workspace.
    Show(RealmId),
    /// The transparency log of one workspace.
    Log(RealmId),
}

impl Question {
    /// The query's path on the private listener.
    pub(crate) fn path(&self) -> String {
        let of = |realm| format!("/workspaces/{}", in_a_path(name(realm)));
        match self {
            Self::List => "/workspaces".to_owned(),
            Self::Show(realm) => of(realm),
            Self::Log(realm) => of(realm) + "/log",
        }
    }

    /// Runs the query directly on a stopped embedded store, or on a database that may be in use. `None` if there is no
    /// such workspace. Blocks.
    ///
    /// # Errors
    /// If the store fails, or holds unreadable data.
    pub(crate) fn ask_stopped(&self, store: &dyn Store) -> Result<Option<Value>, StoreError> {
        // Only the list needs the directory of all workspaces. A query about one workspace starts with an empty
        // directory, and `find_workspace` looks up just that workspace in the store.
        let directory = match self {
            Self::List => Directory::load(store)?,
            Self::Show(_) | Self::Log(_) => Directory::shared(),
        };

        Ok(match self {
            Self::List => {
                let mut rows = Vec::from_iter(
                    directory
                        .realms()
                        .into_iter()
                        .map(|realm| Row::of(&directory, realm)),
                );
                Row::read(&mut rows, store, &directory)?;
                Some(json!(Summary::with_importing(Summary::of_all(&rows)?, store)?))
            }
            Self::Show(realm) | Self::Log(realm) if !directory.find_workspace(store, realm)? => None,
            Self::Show(realm) => Some(document(&Tenant::read(store, &directory, realm)?)),
            Self::Log(realm) => Some(log(&inspect::read_log(store, realm)?)),
        })
    }

    /// Formats the result for printing.
    ///
    /// # Errors
    /// Exit code 78 if the log's hash chain is broken; 69 if the result does not have the expected form.
    pub(crate) fn tell(&self, answer: &Value) -> Result<String, Failure> {
        let told = match self {
            Self::List => tell_list(answer),
            Self::Show(_) => tell_summary(answer),
            Self::Log(realm) => {
                if let Some(seq) = answer["broken_at"].as_u64() {
                    return Err(Failure::config(format!(
                        "the transparency log of {} is broken: entry {seq} does not follow from the one before it",
                        name(realm)
                    )));
                }
                tell_log(answer)
            }
        };
        told.ok_or_else(not_understood)
    }
}

/// The failure for an answer that does not have the expected form.
pub(crate) fn not_understood() -> Failure {
    Failure::unavailable("the relay answered in a way that is not understood")
}

/// A workspace's name, as it was given to `drover workspace new`.
pub(crate) fn name(realm: &RealmId) -> &str {
    workspace_name(&realm.0).unwrap_or(&realm.0)
}

/// Percent-encodes a name as a path segment or a query value.
pub(crate) fn in_a_path(name: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
    utf8_percent_encode(name, ESCAPED).to_string()
}

/// One workspace's entry in the list of all workspaces. The fields are declared in alphabetical order, so that the JSON
/// keys are sorted as in every other response.
#[derive(Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) entries: u32,
    founded: bool,
    groups: u32,
    log_bytes: u64,
    pub(crate) name: String,
    /// The workspace's state, such as suspended. `None` in the answer of a node of an earlier release, which does not
    /// report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    state: Option<String>,
}

impl Summary {
    /// Converts the rows of the workspace list to summaries. The rows must have been filled by `Row::read`; one without
    /// statistics is left out.
    ///
    /// # Errors
    /// If a row is damaged, since a partial list or sum would mislead.
    pub(crate) fn of_all(rows: &[Row]) -> Result<Vec<Self>, StoreError> {
        if rows.iter().any(|row| row.unlisted == Some(Unlisted::Damaged)) {
            return Err(StoreError::Damaged);
        }

        let summary = |row: &Row| {
            let (contents, _) = row.figures()?;
            Some(Self {
                entries: contents.entries.unwrap_or_default(),
                founded: contents.entries.is_some(),
                groups: contents.groups,
                log_bytes: contents.log_bytes,
                name: name(&row.realm).to_owned(),
                state: Some(contents.state.as_str().to_owned()),
            })
        };
        Ok(rows.iter().filter_map(summary).collect())
    }

    /// Adds the workspaces whose import has not finished to the summaries of `all` others, and orders them by name.
    /// Blocks.
    ///
    /// # Errors
    /// Those of the store.
    pub(crate) fn with_importing(mut all: Vec<Self>, store: &dyn Store) -> Result<Vec<Self>, StoreError> {
        let whole = all.iter().map(|it| workspace_id(&it.name)).collect();
        let importing = transfer::unfinished(store, whole)?;

        all.extend(importing.iter().map(|realm| Self {
            entries: 0,
            // This is unknown. A script that deletes unclaimed workspaces must not take this for one.
            founded: true,
            groups: 0,
            log_bytes: 0,
            name: name(realm).to_owned(),
            state: Some("importing".to_owned()),
        }));
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(all)
    }
}

/// The statistics of one workspace, as JSON.
fn summary(report: &RealmReport) -> Value {
    json!({
        "name": name(&report.realm),
        "founded": report.entries.is_some(),
        "entries": report.entries.unwrap_or_default(),
        "groups": report.groups,
        "log_bytes": report.log_bytes,
    })
}

/// A workspace's [`summary`], extended by its state, limits and usage (docs/reference/hosting.md).
pub(crate) fn document(tenant: &Tenant) -> Value {
    let mut document = summary(&tenant.report);
    let totals = tenant.totals;
    let limits = Limit::ALL
        .iter()
        .map(|limit| (limit.as_str(), tenant.limit(*limit)));

    document["state"] = tenant.state().as_str().into();
    document["id"] = hex(&tenant.id).into();
    document["created"] = tenant.created_ms.into();
    document["invite_expires"] = tenant.invite_expires_ms.into();
    document["limits"] = limits.collect();
    document["refusals"] = totals.refusals().collect();
    document["usage"] = json!({
        "log_bytes": tenant.report.log_bytes,
        "control_bytes": tenant.control_bytes,
        // Media objects that are stored, or reserved for an upload.
        "media_bytes": tenant.media_bytes,
        "devices": tenant.devices,
        "connections": tenant.connections,
        "last_active": (totals.last_active_ms > 0).then_some(totals.last_active_ms),
        "envelopes": totals.envelopes,
        "bytes_in": totals.bytes_in,
        "bytes_out": totals.bytes_out,
        // The lengths of the objects for which signed URLs were issued. They estimate the transfers to and from a
        // bucket, which the relay does not see.
        "url_bytes_in": totals.url_bytes_in,
        "url_bytes_out": totals.url_bytes_out,
        "call_seconds": totals.call_ms / 1000,
    });
    document
}

/// A transparency log, as JSON.
pub(crate) fn log(log: &TransparencyLog) -> Value {
    let entries: Vec<Value> = log
        .entries
        .iter()
        .map(|entry| {
            json!({
                "seq": entry.seq,
                "kind": entry.kind,
                "recorded_ms": entry.recorded_ms,
                "entry_hash": hex(&entry.entry_hash.0),
            })
        })
        .collect();
    json!({ "entries": entries, "broken_at": log.broken_at })
}

/// The columns of a summary: name, founded, entries, groups, log bytes.
fn columns(summary: &Value) -> Option<[String; 5]> {
    let number = |field: &str| summary[field].as_u64().map(|number| number.to_string());
    let founded = if summary["founded"].as_bool()? {
        "yes"
    } else {
        "no"
    };
    Some([
        summary["name"].as_str()?.to_owned(),
        founded.to_owned(),
        number("entries")?,
        number("groups")?,
        number("log_bytes")?,
    ])
}

const TITLES: [&str; 5] = ["NAME", "FOUNDED", "ENTRIES", "GROUPS", "LOG_BYTES"];

fn tell_list(answer: &Value) -> Option<String> {
    let mut rows = vec![(TITLES.map(str::to_owned), "STATE")];
    for summary in answer.as_array()? {
        rows.push((columns(summary)?, summary["state"].as_str().unwrap_or("-")));
    }

    let widest = rows.iter().map(|([name, ..], _)| name.chars().count()).max()?;
    let mut told = String::new();
    for ([name, founded, entries, groups, log_bytes], state) in &rows {
        let _ = writeln!(
            told,
            "{name:<widest$}  {founded:<7}  {entries:>7}  {groups:>6}  {log_bytes:>14}  {state}"
        );
    }
    Some(told)
}

/// The lines of a [`summary`].
pub(crate) fn tell_summary(answer: &Value) -> Option<String> {
    let mut told = String::new();
    for (title, value) in TITLES.iter().zip(columns(answer)?) {
        let title = title.to_lowercase().replace('_', " ");
        let _ = writeln!(told, "{title:<9}  {value}");
    }
    Some(told)
}

fn tell_log(answer: &Value) -> Option<String> {
    let entries = answer["entries"].as_array()?;
    let mut told = String::new();
    for entry in entries {
        let seq = entry["seq"].as_u64()?;
        let kind = entry["kind"].as_str()?;
        let at = utc(entry["recorded_ms"].as_u64()?);
        let hash = entry["entry_hash"].as_str()?;
        let _ = writeln!(told, "{seq:>6}  {kind:<17}  {at}  {hash}");
    }
    let noun = if entries.len() == 1 { "entry" } else { "entries" };
    let _ = writeln!(told, "chain verified: {} {noun}", entries.len());
    Some(told)
}

/// Formats Unix milliseconds as RFC 3339 in UTC, to the second.
pub(crate) fn utc(ms: u64) -> String {
    // This is Howard Hinnant's `civil_from_days`. It counts years from March, so that the leap day comes last.
    // 0000-03-01 is 719 468 days before 1970.
    let days = ms / 86_400_000 + 719_468;

    // An era is 400 years, after which the calendar repeats.
    let era = days / 146_097;
    let day_of_era = days % 146_097;
    // The divisors correct for the leap days of every 4, 100 and 400 years.
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // From March on, every five months have 153 days. Adding 2 rounds their lengths to 31, 30, 31, 30 and 31.
    let months_since_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months_since_march + 2) / 5 + 1;

    // January and February belong to the next calendar year.
    let year_from_march = era * 400 + year_of_era;
    let (year, month) = if months_since_march < 10 {
        (year_from_march, months_since_march + 3)
    } else {
        (year_from_march + 1, months_since_march - 9)
    };

    let second_of_day = ms / 1_000 % 86_400;
    let hour = second_of_day / 3_600;
    let minute = second_of_day / 60 % 60;
    let second = second_of_day % 60;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399_999, "2000-02-28T23:59:59Z"),
            (951_868_799_000, "2000-02-29T23:59:59Z"),
            (951_868_800_000, "2000-03-01T00:00:00Z"),
            (1_700_000_000_000, "2023-11-14T22:13:20Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(utc(ms), text);
        }
    }

    #[test]
    fn names_in_paths() {
        let realm = |name: &str| RealmId(format!("ws:{name}").into());
        for (asked, path) in [
            (Question::List, "/workspaces"),
            (Question::Show(realm("team.example")), "/workspaces/team.example"),
            (
                Question::Log(realm("a/b ?é")),
                "/workspaces/a%2Fb%20%3F%C3%A9/log",
            ),
        ] {
            assert_eq!(asked.path(), path);
        }
    }

    #[test]
    fn answers_are_told() {
        let summary = json!({ "name": "team.example", "founded": true, "entries": 5, "groups": 2, "log_bytes": 1234, "state": "active" });
        let told = Question::List.tell(&json!([summary])).unwrap();
        let words: Vec<Vec<&str>> = told
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(
            words,
            [
                [&TITLES[..], &["STATE"]].concat(),
                vec!["team.example", "yes", "5", "2", "1234", "active"]
            ]
        );
        let realm = RealmId("ws:team.example".into());
        let told = Question::Show(realm.clone()).tell(&summary).unwrap();
        assert!(told.ends_with("log bytes  1234\n"), "{told}");
        let entry = json!({ "seq": 0, "kind": "genesis", "recorded_ms": 0, "entry_hash": "ab" });
        let told = Question::Log(realm.clone()).tell(&json!({ "entries": [entry], "broken_at": null }));
        assert_eq!(
            told.unwrap(),
            "     0  genesis            1970-01-01T00:00:00Z  ab\nchain verified: 1 entry\n"
        );
        let broken = Question::Log(realm).tell(&json!({ "entries": [entry], "broken_at": 0 }));
        assert!(broken.unwrap_err().to_string().contains("entry 0"));
        assert!(Question::List.tell(&json!({})).is_err());
    }
}
