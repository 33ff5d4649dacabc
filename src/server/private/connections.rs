//! `/connections`: the busiest or slowest connections, and closing one. Each shard ranks its own; a node merges the answers
//! of its shards, and in a cluster the accepting node merges those of all nodes.

use super::{Surface, peers};
use crate::base::http::body::Refusal;
use crate::base::http::query::Query;
use crate::base::http::sorted;
use crate::protocols::weald::inspect::{self, NO_SUCH};
use crate::protocols::weald::workspace;
use crate::server::running::{Running, TIMEOUT};
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, RawQuery, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get};
use drover_engine::core::{ConnId, Destination, Protocol};
use drover_engine::{federation, skald, weald};
use drover_storage::RealmId;
use drover_storage::cluster::NodeId;
use drover_transport::link::Link;
use drover_transport::{ConnectionQuery, ConnectionReport, Ranking};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The protocols whose connections are shown. TrueSeal is left out, because the relay reveals only totals about it.
const PROTOCOLS: [(Protocol, &str); 3] = [
    (weald::PROTOCOL, "weald"),
    (skald::PROTOCOL, "skald"),
    (federation::PROTOCOL, "federation"),
];
/// The values of `sort`, each with the field that it sorts by. The first is the default.
const SORTS: [(&str, Ranking, &str); 4] = [
    ("in", Ranking::In, "bytes_in_per_second"),
    ("out", Ranking::Out, "bytes_out_per_second"),
    ("backlog", Ranking::Backlog, "backlog_bytes"),
    ("backlog_age", Ranking::BacklogAge, "backlog_age_ms"),
];
const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;
/// The route at which a node lists or closes its own connections for another node.
const PEER_PATH: &str = "/peer/connections";

pub(super) fn routes() -> Router<Arc<Surface>> {
    Router::new()
        .route("/connections", get(list))
        .route("/connections/{id}", delete(close))
}

/// The routes that only other nodes reach.
pub(super) fn peer_routes() -> Router<Arc<Surface>> {
    let list = async |State(surface): State<Arc<Surface>>, RawQuery(query): RawQuery| {
        let (query, _) = parse(query.as_deref())?;
        list_local(&surface.running, &query).await.map(sorted)
    };
    let close = async |State(surface): State<Arc<Surface>>, Path(id): Path<String>| {
        close_local(&surface.running, Id::parse(&id)?).await
    };
    Router::new()
        .route(PEER_PATH, get(list))
        .route(&format!("{PEER_PATH}/{{id}}"), delete(close))
}

/// Identifies a connection across the whole cluster. An id is never reused for a later connection.
#[derive(Clone, Copy)]
struct Id {
    /// The process that has the connection: see [`origin`].
    origin: u64,
    shard: u16,
    conn: ConnId,
}

impl Id {
    fn parse(text: &str) -> Result<Self, Refusal> {
        let part = |from, to| u64::from_str_radix(text.get(from..to)?, 16).ok();
        let parse = || {
            let index = part(20, 28)? as u32;
            let generation = part(28, 36)? as u32;
            Some(Self {
                origin: part(0, 16)?,
                shard: part(16, 20)? as u16,
                conn: ConnId { index, generation },
            })
        };
        parse().filter(|id| id.to_string() == text).ok_or_else(no_such)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ConnId { index, generation } = self.conn;
        write!(
            f,
            "{:016x}{:04x}{index:08x}{generation:08x}",
            self.origin, self.shard
        )
    }
}

fn node(running: &Running) -> Option<NodeId> {
    Some(running.link()?.view()?.me)
}

/// What tells this process from all others: its id in the cluster, or else the time of its start.
fn origin(running: &Running) -> u64 {
    let started = running.started.duration_since(UNIX_EPOCH).unwrap_or_default();
    node(running).map_or(started.as_nanos() as u64, |node| node.0)
}

fn no_such() -> Refusal {
    (StatusCode::NOT_FOUND, "no such connection\n".to_owned())
}

fn unavailable() -> Refusal {
    let text = "a node or one of its shards does not answer; try again\n";
    (StatusCode::SERVICE_UNAVAILABLE, text.to_owned())
}

/// Parses the query string of `/connections`. Also returns the name of the JSON field that the rows are sorted by.
fn parse(query: Option<&str>) -> Result<(ConnectionQuery, &'static str), Refusal> {
    let query = Query::parse(query, &["sort", "limit", "workspace"])?;
    let [(default_sort, ..), ..] = SORTS;
    let sort = query.text("sort").unwrap_or(default_sort);
    let Some((_, ranking, field)) = SORTS.into_iter().find(|(name, ..)| *name == sort) else {
        return Err(Query::refuse("sort", "must be in, out, backlog or backlog_age"));
    };
    let limit = query.number("limit", 1..=LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT);
    let mut parsed = ConnectionQuery::new(protocols(), ranking, limit);
    parsed.realm = workspace_in(&query)?;
    Ok((parsed, field))
}

/// The workspace in a query's parameter `workspace`, if it has one.
pub(super) fn workspace_in(query: &Query) -> Result<Option<RealmId>, Refusal> {
    let realm = query.text("workspace").map(workspace::realm).transpose();
    realm.map_err(|cause| Query::refuse("workspace", &format!("is invalid: {cause}")))
}

fn protocols() -> Vec<Protocol> {
    PROTOCOLS.map(|(protocol, _)| protocol).into()
}

async fn list(State(surface): State<Arc<Surface>>, RawQuery(text): RawQuery) -> Result<Response, Refusal> {
    let running = &surface.running;
    let (query, field) = parse(text.as_deref())?;
    if let Some(realm) = &query.realm {
        let exists = running.exists(realm).await;
        if !exists.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "no database\n".to_owned()))? {
            return Err((StatusCode::NOT_FOUND, format!("{NO_SUCH}\n")));
        }
    }

    let page = match running.link() {
        Some(link) => list_cluster(link, &query, &text.unwrap_or_default(), field).await?,
        None => list_local(running, &query).await?,
    };
    Ok(sorted(page).into_response())
}

/// Asks every node for its connections and merges the answers. If the query names a workspace, only its owner is asked,
/// since that node serves all of the workspace's connections. `query` was parsed from `query_string`.
async fn list_cluster(
    link: &Link,
    query: &ConnectionQuery,
    query_string: &str,
    sort_field: &str,
) -> Result<Value, Refusal> {
    let view = link.view().ok_or_else(unavailable)?;
    let nodes = match &query.realm {
        Some(realm) => vec![Destination::owner(realm)],
        None => Vec::from_iter(view.map.members.iter().map(|member| Destination::Node(member.id))),
    };
    let target = &format!("{PEER_PATH}?{query_string}");
    let pages = try_join_all(nodes.into_iter().map(|node| async move {
        let response = peers::ask(link, node, &Method::GET, target, b"").await;
        let page = serde_json::from_slice::<Value>(response.body()).ok();
        page.filter(|page| page["connections"].is_array())
            .ok_or_else(unavailable)
    }));

    let mut total = 0;
    let mut rows = Vec::new();
    for mut page in pages.await? {
        total += page["total"].as_u64().unwrap_or(0);
        if let Value::Array(more) = page["connections"].take() {
            rows.extend(more);
        }
    }

    rows.sort_by_cached_key(|row| Reverse(row[sort_field].as_u64()));
    rows.truncate(query.limit);
    Ok(page(total, rows))
}

async fn list_local(running: &Running, query: &ConnectionQuery) -> Result<Value, Refusal> {
    let (sender, mut pages) = mpsc::unbounded_channel();
    running.with_relay(|relay| relay.connections(query, move |page| drop(sender.send(page))));

    let mut total = 0;
    let mut reports = Vec::new();
    for _ in 0..running.config.shards() {
        let page = timeout(TIMEOUT, pages.recv()).await;
        let page = page.ok().flatten().ok_or_else(unavailable)?;
        total += page.total;
        reports.extend(page.connections.into_iter().map(|report| (page.shard, report)));
    }

    reports.sort_by_key(|(shard, report)| (Reverse(report.traffic.figure(query.ranking)), *shard, report.id));
    let origin = origin(running);
    let node = node(running).map(|node| node.to_string());
    let rows = reports.iter().take(query.limit).map(|(shard, report)| {
        let shard = *shard as u16;
        let conn = report.id;
        row(Id { origin, shard, conn }, node.as_deref(), report)
    });
    Ok(page(total, rows.collect()))
}

fn page(total: u64, rows: Vec<Value>) -> Value {
    Value::from_iter([("connections", Value::Array(rows)), ("total", total.into())])
}

fn row(id: Id, node: Option<&str>, report: &ConnectionReport) -> Value {
    let protocol = PROTOCOLS
        .iter()
        .find(|(protocol, _)| *protocol == report.protocol);
    json!({
        "id": id.to_string(),
        "node": node,
        "protocol": protocol.map(|(_, name)| *name),
        "workspace": report.realm.as_ref().map(inspect::name),
        "transport": report.carrier.name(),
        "age_seconds": report.age_s,
        "bytes_in_per_second": report.traffic.bytes_in_per_s,
        "bytes_out_per_second": report.traffic.bytes_out_per_s,
        "backlog_bytes": report.traffic.backlog_bytes,
        "backlog_age_ms": report.traffic.backlog_age_ms,
    })
}

async fn close(
    State(surface): State<Arc<Surface>>,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
) -> Result<Response, Refusal> {
    Query::parse(query.as_deref(), &[])?;
    let running = &surface.running;
    let id = Id::parse(&id)?;
    let Some(link) = running.link() else {
        return close_local(running, id).await;
    };

    let node = NodeId(id.origin);
    let view = link.view().ok_or_else(unavailable)?;
    if !view.map.members.iter().any(|member| member.id == node) {
        return Err(no_such());
    }

    let target = format!("{PEER_PATH}/{id}");
    let response = peers::ask(link, Destination::Node(node), &Method::DELETE, &target, b"").await;
    Ok(response.map(Body::from))
}

async fn close_local(running: &Running, id: Id) -> Result<Response, Refusal> {
    if id.origin != origin(running) {
        return Err(no_such());
    }

    let (sender, closed) = oneshot::channel();
    let reply = move |is_closed: bool| _ = sender.send(is_closed);
    running.with_relay(|relay| relay.close_connection(id.shard.into(), id.conn, protocols(), reply));
    match timeout(TIMEOUT, closed).await {
        Ok(Ok(true)) => Ok(sorted(json!({ "closed": true })).into_response()),
        Ok(Ok(false)) => Err(no_such()),
        _ => Err(unavailable()),
    }
}
