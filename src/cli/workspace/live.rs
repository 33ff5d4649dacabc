//! The commands of `drover workspace` that ask the running relay (docs/hosting.md): pages with usage, states and limits,
//! connections, and deletion. The relay checks the values, and its JSON is printed as it is.

use super::{Answer, confirmed, see};
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::cli::remote::{ask, ask_as_operator, unexpected};
use crate::cli::table::{elements, number, parse_size, plain, size, table};
use crate::protocols::weald::inspect::{Question, in_a_path, not_understood, tell_summary, utc};
use crate::protocols::weald::workspace;
use crate::server::operator_key;
use drover_storage::RealmId;
use serde_json::{Map, Value, json};

/// Workspaces in one request of a listing without `--limit`.
const PAGE: u32 = 500;
/// The orders of `GET /connections`.
pub(crate) const SORTS: [&str; 4] = ["in", "out", "backlog", "backlog_age"];
const USAGE: [&str; 9] = [
    "log_bytes",
    "media_bytes",
    "devices",
    "connections",
    "last_active",
    "envelopes",
    "bytes_in",
    "bytes_out",
    "call_seconds",
];

/// The running relay's JSON answer.
///
/// # Errors
/// 64 if it refuses the request as wrong; otherwise 69.
pub(crate) fn request(config: &Config, method: &str, path: &str, body: &str) -> Result<Value, Failure> {
    if operator_key::read(&config.data_dir()).is_err() {
        ask(config, "GET", "/healthz", None, "").map_err(|failure| {
            Failure::unavailable(format!("this command needs a running relay: {failure}"))
        })?;
    }
    let answer = ask_as_operator(config, method, path, body)?;
    match answer.status {
        200 | 202 => serde_json::from_str(&answer.body).map_err(|_| unexpected(&answer)),
        400 | 404 if !answer.body.is_empty() => Err(Failure::usage(answer.body.trim())),
        _ => Err(unexpected(&answer)),
    }
}

/// `&NAME=VALUE` if there is a value.
fn parameter(name: &str, value: Option<&str>) -> String {
    value.map_or_else(String::new, |value| format!("&{name}={}", in_a_path(value)))
}

fn path_of(name: &str) -> Result<String, Failure> {
    Ok(Question::Show(workspace::realm(name).map_err(Failure::usage)?).path())
}

/// The options of `workspace list`. Each needs a running relay, and adds the states and the usage.
#[derive(Debug, clap::Args)]
pub(crate) struct Listing {
    /// Show the states and the usage. This and the next three options need a running relay
    #[arg(long)]
    usage: bool,
    /// Only names that contain TEXT
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only names after NAME
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// One page of at most N workspaces, instead of all
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
}

impl Listing {
    pub(super) fn is_paged(&self) -> bool {
        self.usage || self.search.is_some() || self.after.is_some() || self.limit.is_some()
    }

    pub(super) fn run(self, config: &Config) -> Result<Answer, Failure> {
        let (mut next, mut workspaces) = (self.after, Vec::new());
        loop {
            let path = format!(
                "/workspaces?limit={}{}{}",
                self.limit.unwrap_or(PAGE),
                parameter("search", self.search.as_deref()),
                parameter("after", next.as_deref())
            );
            let page = request(config, "GET", &path, "")?;
            workspaces.extend_from_slice(elements(&page["workspaces"]));
            next = page["next"].as_str().map(str::to_owned);
            if next.is_none() || self.limit.is_some() {
                break;
            }
        }
        let titles = USAGE.map(str::to_uppercase);
        let titles: [&str; USAGE.len() + 2] = std::array::from_fn(|at| match at {
            0 => "STATE",
            _ => titles.get(at - 1).map_or("NAME", String::as_str),
        });
        let rows = workspaces.iter().map(|workspace| {
            std::array::from_fn(|at| match at {
                0 => plain(&workspace["state"]),
                _ => (USAGE.get(at - 1))
                    .map_or_else(|| plain(&workspace["name"]), |field| used(workspace, field)),
            })
        });
        Ok(Answer {
            text: table(titles, rows),
            document: json!({ "workspaces": workspaces, "next": next }),
        })
    }
}

fn used(workspace: &Value, field: &str) -> String {
    let value = &workspace["usage"][field];
    let moment = value.as_u64().filter(|_| field == "last_active");
    moment.map_or_else(|| plain(value), utc)
}

/// Adds the state, the usage and the limits to a workspace's counts.
fn told(document: Value) -> Result<Answer, Failure> {
    let mut text = tell_summary(&document).ok_or_else(not_understood)?;
    text += &format!("state      {}\nusage\n", plain(&document["state"]));
    for field in USAGE {
        text += &format!("  {:<24}  {}\n", field.replace('_', " "), used(&document, field));
    }
    text += "limits\n";
    for (field, limit) in document["limits"].as_object().into_iter().flatten() {
        let limit = limit.as_u64().map_or("default".into(), |limit| limit.to_string());
        text += &format!("  {:<24}  {limit}\n", field.replace('_', " "));
    }
    if let Some(certificate) = document.get("certificate") {
        text += "certificate\n";
        for field in ["hostname", "state", "error"] {
            if let Some(value) = certificate[field].as_str() {
                text += &format!("  {field:<24}  {value}\n");
            }
        }
    }
    Ok(Answer { document, text })
}

/// A database can be read beside its relays, but only they know the connections and the latest totals.
pub(super) fn show(config: &Config, realm: RealmId) -> Result<Answer, Failure> {
    let question = Question::Show(realm);
    let live = (!config.is_embedded()).then(|| request(config, "GET", &question.path(), ""));
    match live {
        Some(Ok(document)) => told(document),
        _ => told(see(config, &question)?.document),
    }
}

/// The options of `workspace set`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A limit is a whole number, or `default` for the relay's own. A size may end in KiB, MiB, GiB or TiB."
)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct Change {
    /// Its name
    name: String,
    /// read_only refuses writes; suspended closes and refuses its clients
    #[arg(long, group = "change", value_parser = ["active", "read_only", "suspended"])]
    state: Option<String>,
    /// The most stored messages
    #[arg(long, group = "change", value_name = "SIZE", value_parser = size_limit)]
    log_bytes: Option<Value>,
    /// The most stored media
    #[arg(long, group = "change", value_name = "SIZE", value_parser = size_limit)]
    media_bytes: Option<Value>,
    /// The most connections at once
    #[arg(long, group = "change", value_name = "N", value_parser = count_limit)]
    connections: Option<Value>,
    /// The most calls at once
    #[arg(long, group = "change", value_name = "N", value_parser = count_limit)]
    calls: Option<Value>,
    /// The most messages accepted in a minute
    #[arg(long, group = "change", value_name = "SIZE", value_parser = size_limit)]
    ingress_bytes_per_minute: Option<Value>,
}

fn size_limit(text: &str) -> Result<Value, &'static str> {
    let limit = parse_size(text)
        .map(Value::from)
        .or_else(|| count_limit(text).ok());
    limit.ok_or("expected bytes, a size such as 10GiB, or default")
}

fn count_limit(text: &str) -> Result<Value, &'static str> {
    match text {
        "default" => Ok(Value::Null),
        _ => (text.parse::<u64>().map(Value::from)).map_err(|_| "expected a whole number, or default"),
    }
}

impl Change {
    pub(super) fn run(self, config: &Config) -> Result<Answer, Failure> {
        let given = |(name, value): (&str, Option<Value>)| Some((name.to_owned(), value?));
        let limits = [
            ("log_bytes", self.log_bytes),
            ("media_bytes", self.media_bytes),
            ("connections", self.connections),
            ("calls", self.calls),
            ("ingress_bytes_per_minute", self.ingress_bytes_per_minute),
        ];
        let limits = Map::from_iter(limits.into_iter().filter_map(given));
        let fields = [
            ("state", self.state.map(Value::from)),
            ("limits", (!limits.is_empty()).then_some(Value::Object(limits))),
        ];
        let body = Value::Object(fields.into_iter().filter_map(given).collect());
        told(request(
            config,
            "PATCH",
            &path_of(&self.name)?,
            &body.to_string(),
        )?)
    }
}

pub(super) fn delete(config: &Config, name: &str, yes: bool) -> Result<Answer, Failure> {
    let path = path_of(name)?;
    if !yes {
        // A wrong name is reported before the question.
        request(config, "GET", &path, "")?;
        if !confirmed(name) {
            return Err(Failure::usage("nothing was deleted: confirm, or pass --yes"));
        }
    }
    told(request(config, "DELETE", &path, "")?)
}

/// The options of `workspace connections`.
#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// Only those of this workspace
    name: Option<String>,
    /// What comes first: the most bytes in or out, or the largest or oldest backlog
    #[arg(long, default_value = "in", value_parser = SORTS)]
    sort: String,
    /// The most connections to list
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: u32,
}

impl Selection {
    pub(super) fn run(self, config: &Config) -> Result<Answer, Failure> {
        let Self { name, sort, limit } = self;
        let path = format!(
            "/connections?sort={sort}&limit={limit}{}",
            parameter("workspace", name.as_deref())
        );
        let document = request(config, "GET", &path, "")?;
        let text = connection_table(elements(&document["connections"]), "id");
        Ok(Answer { document, text })
    }
}

/// Rows of `GET /connections`, each beginning with the field `first`.
pub(crate) fn connection_table(connections: &[Value], first: &str) -> String {
    let title = first.to_uppercase();
    let titles = [&*title, "AGE", "IN/S", "OUT/S", "BACKLOG", "WAITING", "WORKSPACE"];
    let rows = connections.iter().map(|row| {
        let workspace = row["workspace"].as_str().map(str::to_owned);
        [
            plain(&row[first]),
            format!("{:.0} s", number(&row["age_seconds"])),
            size(number(&row["bytes_in_per_second"])),
            size(number(&row["bytes_out_per_second"])),
            size(number(&row["backlog_bytes"])),
            format!("{:.0} ms", number(&row["backlog_age_ms"])),
            workspace.unwrap_or_else(|| format!("({})", plain(&row["protocol"]))),
        ]
    });
    table(titles, rows)
}

pub(super) fn disconnect(config: &Config, id: &str) -> Result<Answer, Failure> {
    request(config, "DELETE", &format!("/connections/{}", in_a_path(id)), "")?;
    Ok(Answer {
        document: json!({ "closed": id }),
        text: format!("closed {id}\n"),
    })
}
