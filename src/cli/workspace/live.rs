//! The commands of `drover workspace` that ask the running relay (docs/operating/hosting.md): pages with usage, states and limits,
//! connections, and deletion. The relay checks the values, and its JSON is printed as it is.

use super::{Answer, confirmed, see};
use crate::cli::listener::Listener;
use crate::cli::table::{elements, number, plain, size, table};
use crate::config::size::{self, is_unlimited};
use crate::failure::Failure;
use crate::protocols::weald::inspect::{Question, in_a_path, not_understood, tell_summary, utc};
use crate::protocols::weald::workspace;
use drover_engine::weald::tenant::LIMIT_MAX;
use drover_storage::RealmId;
use serde_json::{Map, Value, json};

/// Workspaces in one request of a listing without `--limit`.
const PAGE: u32 = 500;
/// The values of the `sort` parameter of `GET /connections`.
pub(crate) const SORTS: [&str; 4] = ["in", "out", "backlog", "backlog_age"];
/// The values of the `sort` parameter of `GET /workspaces`.
const ORDERS: [&str; 6] = ["name", "size", "traffic", "rate", "refusals", "fullness"];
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

/// `&NAME=VALUE` if there is a value.
fn parameter(name: &str, value: Option<&str>) -> String {
    value.map_or_else(String::new, |value| format!("&{name}={}", in_a_path(value)))
}

fn path_of(name: &str) -> Result<String, Failure> {
    Ok(Question::Show(workspace::realm(name).map_err(Failure::usage)?).path())
}

/// The options of `workspace list`. Each needs a running relay, and adds the usage.
#[derive(Debug, clap::Args)]
pub(crate) struct Listing {
    /// Show the usage. This and the options that select or sort need a running relay
    #[arg(long)]
    usage: bool,
    /// Only names that contain TEXT
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only workspaces in this state
    #[arg(long, value_parser = ["active", "read_only", "suspended", "deleting"])]
    state: Option<String>,
    /// What comes first: the most bytes stored, moved in total, or moved each second now; the most refusals; or the nearest to a limit on storage
    #[arg(long, value_parser = ORDERS)]
    sort: Option<String>,
    /// Only names after NAME. With --sort, the `next` of the previous page
    #[arg(long, value_name = "NAME")]
    after: Option<String>,
    /// One page of at most N workspaces, instead of all
    #[arg(long, value_name = "N")]
    limit: Option<u32>,
}

impl Listing {
    pub(super) fn is_paged(&self) -> bool {
        let texts = [&self.search, &self.state, &self.sort, &self.after];
        self.usage || self.limit.is_some() || texts.iter().any(|text| text.is_some())
    }

    pub(super) fn run(self, relay: &Listener<'_>) -> Result<Answer, Failure> {
        let mut next = self.after;
        let mut workspaces = Vec::new();
        let total = loop {
            let path = format!(
                "/workspaces?limit={}{}{}{}{}",
                self.limit.unwrap_or(PAGE),
                parameter("search", self.search.as_deref()),
                parameter("state", self.state.as_deref()),
                parameter("sort", self.sort.as_deref()),
                parameter("after", next.as_deref())
            );
            let mut page = relay.request("GET", &path, "")?;
            workspaces.append(page["workspaces"].as_array_mut().ok_or_else(not_understood)?);
            next = page["next"].as_str().map(str::to_owned);
            if next.is_none() || self.limit.is_some() {
                break page["total"].take();
            }
        };

        // The columns are the state, the fields of the usage, and the name.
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
        let mut text = table(titles, rows);

        // If the list is sorted by a figure that has no column, add a column for it on the left. The empty second
        // column makes `table` pad the figures and put a gap after them.
        if let Some((title, field)) = self.sort.as_deref().and_then(hidden_figure) {
            let figures = table(
                [title, ""],
                workspaces
                    .iter()
                    .map(|workspace| [sum_of_values(&workspace[field]).to_string(), String::new()]),
            );
            text = figures
                .lines()
                .zip(text.lines())
                .flat_map(|(figure, line)| [figure, line, "\n"])
                .collect();
        }

        let mut document = json!({ "next": next, "total": total });
        document["workspaces"] = workspaces.into();
        Ok(Answer { document, text })
    }
}

/// For a `--sort` value whose figure is not among the usage columns, returns the title of an extra column and the name
/// of a workspace's JSON field. That field is an object, and the figure is the sum of its values.
fn hidden_figure(sort: &str) -> Option<(&'static str, &'static str)> {
    let figures = [
        ("BYTES/S", "rate"),
        ("REFUSALS", "refusals"),
        ("FULL%", "fullness"),
    ];
    figures.into_iter().find(|(_, field)| *field == sort)
}

fn sum_of_values(object: &Value) -> u64 {
    let values = object.as_object().into_iter().flat_map(Map::values);
    values.filter_map(Value::as_u64).sum()
}

fn used(workspace: &Value, field: &str) -> String {
    let value = &workspace["usage"][field];
    match value.as_u64() {
        Some(moment) if field == "last_active" => utc(moment),
        _ => plain(value),
    }
}

/// Formats the relay's JSON description of one workspace as text: its summary, state, usage, limits and identity, and
/// any refusals, failures and certificate.
fn describe_workspace(document: Value) -> Result<Answer, Failure> {
    if let Some(warning) = document["warning"].as_str() {
        crate::base::logging::complain(format_args!("warning: {warning}"));
    }
    let mut text = tell_summary(&document).ok_or_else(not_understood)?;

    text += &format!("state      {}\nusage\n", plain(&document["state"]));
    // `USAGE` has the columns of the table of workspaces. A single workspace is shown with three more fields.
    for field in USAGE
        .into_iter()
        .chain(["url_bytes_in", "url_bytes_out", "control_bytes"])
    {
        text += &format!("  {:<24}  {}\n", field.replace('_', " "), used(&document, field));
    }

    text += "limits\n";
    for (field, limit) in document["limits"].as_object().into_iter().flatten() {
        let limit = match limit.as_u64() {
            None => "default".to_owned(),
            Some(LIMIT_MAX) => "unlimited".to_owned(),
            Some(limit) => limit.to_string(),
        };
        text += &format!("  {:<24}  {limit}\n", field.replace('_', " "));
    }

    text += "identity\n";
    for field in ["id", "created", "invite_expires"] {
        let value = document[field]
            .as_u64()
            .map_or_else(|| plain(&document[field]), utc);
        text += &format!("  {:<24}  {value}\n", field.replace('_', " "));
    }

    if sum_of_values(&document["refusals"]) > 0 {
        text += "refusals\n";
        let counts = document["refusals"].as_object().into_iter().flatten();
        for (limit, count) in counts.filter(|(_, count)| **count != 0) {
            text += &format!("  {:<24}  {count}\n", limit.replace('_', " "));
        }
    }

    for (kind, heading) in [
        ("logins", "failed logins"),
        ("joins", "failed joins"),
        ("other", "other failures"),
    ] {
        if sum_of_values(&document["failures"][kind]) > 0 {
            text += &format!("{heading}\n");
        }
        for (cause, count) in document["failures"][kind].as_object().into_iter().flatten() {
            text += &format!("  {cause:<24}  {count}\n");
        }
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

/// Runs a query about workspaces like [`see`], but asks a running relay first if the store is a database. The database
/// could be read directly, but a relay answers faster, and only it knows the connections and the latest usage.
pub(super) fn see_latest(relay: &Listener<'_>, question: &Question) -> Result<Answer, Failure> {
    let is_beside = !relay.is_remote() && relay.config.is_store_shared();
    if is_beside && let Ok(document) = relay.request("GET", &question.path(), "") {
        let text = question.tell(&document)?;
        return Ok(Answer { document, text });
    }
    see(relay, question)
}

pub(super) fn show(relay: &Listener<'_>, realm: RealmId) -> Result<Answer, Failure> {
    describe_workspace(see_latest(relay, &Question::Show(realm))?.document)
}

/// The options of `workspace set`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "A limit is a whole number, `unlimited`, or `default` for the relay's own. A size may have a unit: 500MB, 1.5GiB."
)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct Change {
    /// Its name
    name: String,
    /// read_only refuses writes; suspended closes and refuses its clients
    #[arg(long, group = "change", value_parser = ["active", "read_only", "suspended"])]
    state: Option<String>,
    /// The most bytes of stored messages
    #[arg(long, group = "change", value_name = "SIZE", value_parser = size_limit)]
    log_bytes: Option<Value>,
    /// The most bytes of stored media
    #[arg(long, group = "change", value_name = "SIZE", value_parser = size_limit)]
    media_bytes: Option<Value>,
    /// The most devices. At this limit, new invites and joins are refused
    #[arg(long, group = "change", value_name = "N", value_parser = count_limit)]
    devices: Option<Value>,
    /// The most connections at once
    #[arg(long, group = "change", value_name = "N", value_parser = count_limit)]
    connections: Option<Value>,
    /// The most calls at once
    #[arg(long, group = "change", value_name = "N", value_parser = count_limit)]
    calls: Option<Value>,
    /// The most bytes of messages accepted in a minute
    #[arg(long, group = "change", value_name = "SIZE", value_parser = size_limit)]
    ingress_bytes_per_minute: Option<Value>,
}

fn size_limit(text: &str) -> Result<Value, &'static str> {
    let limit = size::parse(text)
        .map(Value::from)
        .or_else(|| count_limit(text).ok());
    limit.ok_or("expected bytes, a size such as 10GB or 10GiB, unlimited or default")
}

fn count_limit(text: &str) -> Result<Value, &'static str> {
    match text {
        "default" => Ok(Value::Null),
        _ if is_unlimited(text) => Ok(LIMIT_MAX.into()),
        _ => (text.parse::<u64>().map(Value::from))
            .map_err(|_| "expected a whole number, unlimited or default"),
    }
}

impl Change {
    pub(super) fn run(self, relay: &Listener<'_>) -> Result<Answer, Failure> {
        let given = |(name, value): (&str, Option<Value>)| Some((name.to_owned(), value?));
        let limits = [
            ("log_bytes", self.log_bytes),
            ("media_bytes", self.media_bytes),
            ("devices", self.devices),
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
        describe_workspace(relay.request("PATCH", &path_of(&self.name)?, &body.to_string())?)
    }
}

pub(super) fn delete(relay: &Listener<'_>, name: &str, yes: bool) -> Result<Answer, Failure> {
    let path = path_of(name)?;
    if !yes {
        // Look the workspace up first, so that a wrong name is reported before the operator is asked to confirm.
        relay.request("GET", &path, "")?;
        if !confirmed(name) {
            return Err(Failure::usage("nothing was deleted: confirm, or pass --yes"));
        }
    }
    describe_workspace(relay.request("DELETE", &path, "")?)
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
    pub(super) fn run(self, relay: &Listener<'_>) -> Result<Answer, Failure> {
        let Self { name, sort, limit } = self;
        let path = format!(
            "/connections?sort={sort}&limit={limit}{}",
            parameter("workspace", name.as_deref())
        );
        let document = relay.request("GET", &path, "")?;
        let text = connection_table(elements(&document["connections"]), "id");
        Ok(Answer { document, text })
    }
}

/// Formats the rows of `GET /connections` as a table. The parameter `first` names the JSON field for the first column.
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

pub(super) fn disconnect(relay: &Listener<'_>, id: &str) -> Result<Answer, Failure> {
    relay.request("DELETE", &format!("/connections/{}", in_a_path(id)), "")?;
    Ok(Answer {
        document: json!({ "closed": id }),
        text: format!("closed {id}\n"),
    })
}
