//! Why clients fail (docs/operating/troubleshooting.md): `/failures`, which the console shows, and the counts in a workspace's
//! document. In a cluster, the node that is asked adds up what every node knows.

use super::connections::workspace_in;
use super::{Surface, peers};
use crate::base::http::body::Refusal;
use crate::base::http::query::Query;
use crate::base::http::sorted;
use crate::protocols::weald::inspect::{self, NO_SUCH};
use crate::server::running::Running;
use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::Json;
use axum::routing::get;
use drover_engine::Cause;
use drover_engine::core::{ConnPhase, Destination};
use drover_engine::weald::removal::is_placeholder;
use drover_engine::weald::workspace_name;
use drover_storage::RealmId;
use drover_transport::link::Link;
use drover_transport::{RecentFailure, Relay};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// The route at which a node reports its own clients' failures to another node.
const PEER_PATH: &str = "/peer/failures";
/// How long to wait for another node to report its clients' failures. A slower node is left out instead of failing the
/// request, because the reports of the other nodes matter most while one is down.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1000;

/// The failures of one node, or of several.
#[derive(Default, Serialize, Deserialize)]
struct Failures {
    /// Each cause that has occurred.
    causes: Vec<CauseCount>,
    recent: Vec<Recent>,
}

/// How often one cause has occurred. It carries its own texts, since another node's release may know causes that this
/// one lacks.
#[derive(Serialize, Deserialize)]
struct CauseCount {
    cause: String,
    count: u64,
    is_failure: bool,
    meaning: String,
    advice: String,
}

#[derive(Serialize, Deserialize)]
struct Recent {
    cause: String,
    phase: String,
    conn: u64,
    node: Option<String>,
    protocol: Option<String>,
    workspace: Option<String>,
    /// Whether the client has asked for a deleted workspace, whose name the relay no longer knows. A node of release
    /// 0.11.0 does not report this.
    #[serde(default)]
    is_workspace_deleted: bool,
    frame: Option<String>,
    code: Option<String>,
    at_ms: u64,
    age_seconds: u64,
    times: u64,
}

impl Recent {
    fn new(failure: &RecentFailure, node: Option<String>) -> Self {
        let realm = failure.tenant.as_ref();
        Self {
            cause: failure.cause.name().into(),
            phase: failure.phase.name().into(),
            conn: failure.conn,
            node,
            protocol: failure.protocol.map(Into::into),
            workspace: realm.and_then(|realm| workspace_name(&realm.0)).map(Into::into),
            is_workspace_deleted: realm.is_some_and(is_placeholder),
            frame: failure.frame.map(Into::into),
            code: failure.code.map(Into::into),
            at_ms: failure
                .at
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_millis() as u64,
            age_seconds: failure.at.elapsed().unwrap_or_default().as_secs(),
            times: failure.times,
        }
    }
}

impl Failures {
    /// The failures that this node has recorded. With a `realm`, the recent ones are all of that workspace's.
    fn local(running: &Running, realm: Option<&RealmId>) -> Self {
        let Some(log) = running.with_relay(Relay::causes) else {
            return Self::default();
        };
        let node = running
            .link()
            .and_then(Link::view)
            .map(|view| view.me.to_string());

        // Every recent failure's cause needs an entry in `causes`, which holds the advice for it. A failure is recorded
        // just before it is counted, so a cause may be among the recent ones while its count is still 0.
        let recent = match realm {
            Some(realm) => log.recent_of_tenant(realm),
            None => log.recent(),
        };
        let has_occurred =
            |cause: &&Cause| log.count(**cause) > 0 || recent.iter().any(|failure| failure.cause == **cause);
        let causes = Cause::ALL.iter().filter(has_occurred).map(|&cause| CauseCount {
            cause: cause.name().into(),
            count: log.count(cause),
            is_failure: cause.is_failure(),
            meaning: cause.meaning().into(),
            advice: cause.advice().into(),
        });

        Self {
            causes: causes.collect(),
            recent: recent
                .iter()
                .map(|failure| Recent::new(failure, node.clone()))
                .collect(),
        }
    }

    fn add(&mut self, other: Self) {
        for theirs in other.causes {
            match self.causes.iter_mut().find(|ours| ours.cause == theirs.cause) {
                Some(ours) => ours.count = ours.count.saturating_add(theirs.count),
                None => self.causes.push(theirs),
            }
        }
        self.recent.extend(other.recent);
    }

    /// Keeps only one workspace's failures, and counts the causes from them. The node that was asked does this for all
    /// nodes, because one of release 0.13.0 answers with the recent failures of every workspace.
    fn keep_only(&mut self, name: &str) {
        self.recent
            .retain(|failure| failure.workspace.as_deref() == Some(name));
        for cause in &mut self.causes {
            let of_cause = self.recent.iter().filter(|failure| failure.cause == cause.cause);
            cause.count = of_cause.map(|failure| failure.times).sum();
        }
        self.causes.retain(|cause| cause.count > 0);
    }
}

/// The routes that only other nodes reach.
pub(super) fn peer_routes() -> Router<Arc<Surface>> {
    Router::new().route(PEER_PATH, get(for_peer))
}

async fn for_peer(
    State(surface): State<Arc<Surface>>,
    RawQuery(query): RawQuery,
) -> Result<Json<Failures>, Refusal> {
    let realm = workspace_in(&Query::parse(query.as_deref(), &["workspace"])?)?;
    Ok(Json(Failures::local(&surface.running, realm.as_ref())))
}

/// The failures of every other node. `None` stands for one that has not answered.
async fn of_peers(link: &Link, realm: Option<&RealmId>) -> Vec<Option<Failures>> {
    let Some(view) = link.view() else {
        return Vec::new();
    };
    let others = view
        .map
        .members
        .iter()
        .map(|member| member.id)
        .filter(|id| *id != view.me);

    let target = &match realm {
        Some(realm) => format!(
            "{PEER_PATH}?workspace={}",
            inspect::in_a_path(inspect::name(realm))
        ),
        None => PEER_PATH.to_owned(),
    };
    join_all(others.map(|id| async move {
        let asked = peers::ask(link, Destination::Node(id), &Method::GET, target, b"");
        let response = tokio::time::timeout(PEER_TIMEOUT, asked).await.ok()?;
        serde_json::from_slice(response.body()).ok()
    }))
    .await
}

pub(super) async fn list(
    State(surface): State<Arc<Surface>>,
    RawQuery(query): RawQuery,
) -> Result<Json<Value>, Refusal> {
    let query = Query::parse(query.as_deref(), &["limit", "workspace"])?;
    let limit = query.number("limit", 1..=LIMIT_MAX)?.unwrap_or(LIMIT_DEFAULT);
    let realm = workspace_in(&query)?;
    // A mistyped name must not look like a healthy workspace. If the store cannot tell, the failures matter all the more.
    if let Some(realm) = &realm
        && matches!(surface.running.exists(realm).await, Ok(false))
    {
        return Err((StatusCode::NOT_FOUND, format!("{NO_SUCH}\n")));
    }

    let mut all = Failures::local(&surface.running, realm.as_ref());
    let mut missing_nodes = 0;
    if let Some(link) = surface.running.link() {
        for answer in of_peers(link, realm.as_ref()).await {
            match answer {
                Some(failures) => all.add(failures),
                None => missing_nodes += 1,
            }
        }
    }

    if let Some(realm) = &realm {
        all.keep_only(inspect::name(realm));
    }
    all.causes.sort_by_key(|cause| Reverse(cause.count));
    let recent = newest_of_each_cause_first(all.recent, limit);
    Ok(sorted(
        json!({ "causes": all.causes, "recent": recent, "missing_nodes": missing_nodes }),
    ))
}

/// Chooses `limit` failures and orders them by time, newest first. The newest failure of every cause is chosen before
/// the second of any, so that a flood with one cause hides no other.
fn newest_of_each_cause_first(mut recent: Vec<Recent>, limit: usize) -> Vec<Recent> {
    recent.sort_by_key(|failure| Reverse(failure.at_ms));

    let mut places_taken: BTreeMap<String, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for failure in recent {
        let taken = places_taken.entry(failure.cause.clone()).or_default();
        *taken += 1;
        ranked.push((*taken, failure));
    }
    ranked.sort_by_key(|(place, _)| *place);

    let mut chosen = Vec::from_iter(ranked.into_iter().take(limit).map(|(_, failure)| failure));
    chosen.sort_by_key(|failure| Reverse(failure.at_ms));
    chosen
}

/// The field `failures` of a workspace's JSON document: how often each cause has occurred in logins, in joins and
/// elsewhere.
pub(super) fn of_workspace(running: &Running, realm: &RealmId) -> Value {
    let counts = running.with_relay(|relay| relay.causes().of_tenant(realm));

    let mut failures = json!({ "logins": {}, "joins": {}, "other": {} });
    for (phase, cause, count) in counts.unwrap_or_default() {
        let kind = match phase {
            ConnPhase::Login => "logins",
            ConnPhase::Join => "joins",
            _ => "other",
        };
        let sum = &mut failures[kind][cause.name()];
        *sum = (sum.as_u64().unwrap_or(0) + count).into();
    }
    failures
}

/// Answers 404 for an unknown path. A WebSocket upgrade comes from a client that was given the private port by mistake,
/// so it is also recorded as a client failure.
pub(super) async fn not_found(State(surface): State<Arc<Surface>>, headers: HeaderMap) -> StatusCode {
    if headers.contains_key(header::SEC_WEBSOCKET_KEY)
        && let Some(log) = surface.running.with_relay(Relay::causes)
    {
        log.turned_away(ConnPhase::Handshake, Cause::ClientOnPrivatePort);
    }
    StatusCode::NOT_FOUND
}
