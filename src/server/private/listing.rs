//! All workspaces, for `/workspaces` and `/admitted`, or a page of them. In a cluster, the accepting node lists the names
//! and asks the owner of each slot. A workspace that is removed meanwhile is left out.

use super::Surface;
use super::peers::{self, NoAnswer};
use crate::base::http::body::Refusal;
use crate::protocols::weald::inspect;
use crate::server::running::Running;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use drover_engine::core::Destination;
use drover_engine::internal::{Request, workspace_id};
use drover_engine::weald::tenant::{Refused, Tenant};
use drover_storage::RealmId;
use drover_storage::cluster::{NodeId, Slot};
use drover_transport::link::Link;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The route at which a node tells others the version of its list of names.
const VERSION_PATH: &str = "/peer/names-version";
/// Workspaces in one call.
const PER_CALL: usize = 256;
/// Calls in flight for one listing.
const CALLS_MAX: usize = 16;
/// Workspaces that are loaded at once for one call, or for a listing on a single relay.
const LOADS_MAX: usize = 4;
/// A call is repeated, because its slot may have moved while it ran.
const ATTEMPTS: usize = 2;
/// The names are read again after this long, since a creation with an unknown outcome changes no version.
const NAMES_AGE_MAX: Duration = Duration::from_secs(60);

/// How much is told of each workspace.
#[derive(Clone, Copy)]
enum Detail {
    Summary,
    Document,
}

impl Detail {
    /// The route that only other nodes reach. It takes a JSON array of realm ids.
    fn path(self) -> &'static str {
        match self {
            Self::Summary => "/peer/summaries",
            Self::Document => "/peer/workspaces",
        }
    }

    /// `None` if the workspace has been removed.
    async fn of(self, running: &Running, realm: &RealmId) -> anyhow::Result<Option<Value>> {
        match self {
            Self::Summary => match running.report(realm).await {
                Ok(report) => Ok(Some(inspect::summary(&report))),
                Err(_) if !running.exists(realm).await? => Ok(None),
                Err(error) => Err(error),
            },
            Self::Document => match running.ask(realm, Request::Show).await {
                Err(Refused::Gone) => Ok(None),
                shown => Ok(Some(document(running, realm, &shown?))),
            },
        }
    }
}

/// A workspace's document, with what the services know of it.
pub(super) fn document(running: &Running, realm: &RealmId, tenant: &Tenant) -> Value {
    let mut document = inspect::document(tenant);
    for service in running.services() {
        service.describe_workspace(realm, &mut document);
    }
    document
}

/// Each member, with the version of its list of names.
type Versions = Vec<(NodeId, Bytes)>;

/// When the names were last read from a database. It keeps them in no useful order, so a page would have to read them
/// all. But every creation or removal changes some node's version, and asking for those is cheap.
#[derive(Default)]
pub(super) struct Names(tokio::sync::Mutex<Option<(Instant, Versions)>>);

impl Names {
    /// Brings the directory's list up to date.
    async fn refresh(&self, running: &Running) -> anyhow::Result<()> {
        if !running.directory.is_shared() {
            return Ok(());
        }
        let versions = versions(running).await;
        let mut last = self.0.lock().await;
        let recent = last.as_ref().filter(|(at, _)| at.elapsed() < NAMES_AGE_MAX);
        if versions.is_none() || recent.map(|(_, known)| known) != versions.as_ref() {
            running.realms().await?;
            *last = versions.map(|versions| (Instant::now(), versions));
        }
        Ok(())
    }
}

/// `None` unless all members answer.
async fn versions(running: &Running) -> Option<Versions> {
    let view = running.member.as_ref()?.node.view()?;
    let Some(link) = running.link() else {
        return Some(vec![(view.me, own_version(running).into())]);
    };
    let asked = Vec::from_iter(view.map.members.iter().map(|member| version_of(link, member.id)));
    join_all(asked).await.into_iter().collect()
}

async fn version_of(link: &Link, node: NodeId) -> Option<(NodeId, Bytes)> {
    let response = peers::ask(link, Destination::Node(node), &Method::GET, VERSION_PATH, b"").await;
    (response.status() == StatusCode::OK).then(|| (node, response.into_body()))
}

/// With the map's version, since a node that has come and gone may have created a workspace.
fn own_version(running: &Running) -> String {
    format!(
        "{:?} {}",
        running.map_version(),
        running.directory.realms_version()
    )
}

/// The summary of every workspace, ordered by name.
///
/// # Errors
/// If any workspace cannot be read, since a partial list or sum would mislead.
pub(super) async fn all(running: &Running) -> anyhow::Result<Vec<Value>> {
    gather(running, running.realms().await?, Detail::Summary).await
}

/// The documents of the first `limit` workspaces whose names follow `after` and contain `search`, and where the next page
/// begins.
///
/// # Errors
/// As [`all`].
pub(super) async fn page(
    surface: &Surface,
    after: &str,
    limit: usize,
    search: &str,
) -> anyhow::Result<Value> {
    let running = &surface.running;
    surface.names.refresh(running).await?;
    let after = workspace_id(after);
    let is_wanted = |realm: &RealmId| inspect::name(realm).contains(search);
    let mut realms = running.directory.realms_after(&after, limit + 1, is_wanted);
    let next = (realms.len() > limit).then(|| inspect::name(&realms[limit - 1]).to_owned());
    realms.truncate(limit);
    let workspaces = gather(running, realms, Detail::Document).await?;
    Ok(json!({ "workspaces": workspaces, "next": next }))
}

/// `realms` must be ordered by name, and so is the result.
async fn gather(running: &Running, mut realms: Vec<RealmId>, detail: Detail) -> anyhow::Result<Vec<Value>> {
    let Some(link) = running.link() else {
        return local(running, realms, detail).await;
    };
    realms.sort_by_cached_key(Slot::of);
    let slots = realms.chunk_by(|a, b| Slot::of(a) == Slot::of(b));
    let calls = Vec::from_iter(
        slots
            .flat_map(|slot| slot.chunks(PER_CALL))
            .map(|realms| of_owner(link, realms, detail)),
    );
    let mut all: Vec<Value> = stream::iter(calls)
        .buffer_unordered(CALLS_MAX)
        .try_concat()
        .await?;
    all.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    Ok(all)
}

async fn local(running: &Running, realms: Vec<RealmId>, detail: Detail) -> anyhow::Result<Vec<Value>> {
    let asked = stream::iter(realms).map(|realm| async move { detail.of(running, &realm).await });
    let found: Vec<Option<Value>> = asked.buffered(LOADS_MAX).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Asks for some workspaces of one slot.
async fn of_owner(link: &Link, realms: &[RealmId], detail: Detail) -> anyhow::Result<Vec<Value>> {
    let ids = json!(Vec::from_iter(realms.iter().map(|realm| &*realm.0))).to_string();
    let mut no_answer = None;
    for _ in 0..ATTEMPTS {
        let response = peers::call(link, &realms[0], &Method::POST, detail.path(), ids.as_bytes()).await;
        if response.status() == StatusCode::OK {
            return Ok(serde_json::from_slice(response.body())?);
        }
        no_answer = response.extensions().get::<NoAnswer>().cloned();
    }
    Err(no_answer.map_or_else(|| anyhow::anyhow!("its owner cannot read its state"), Into::into))
}

/// The answer for a listing that has failed.
pub(super) fn refusal(error: anyhow::Error) -> Refusal {
    tracing::warn!(%error, "a listing of workspaces failed");
    match error.is::<NoAnswer>() {
        true => (peers::UNREACHED.0, peers::UNREACHED.1.to_owned()),
        false => (StatusCode::SERVICE_UNAVAILABLE, "no database\n".to_owned()),
    }
}

/// The routes that only other nodes reach.
pub(super) fn peer_routes() -> Router<Arc<Surface>> {
    let version = async |State(surface): State<Arc<Surface>>| own_version(&surface.running);
    let mut routes = Router::new().route(VERSION_PATH, get(version));
    for detail in [Detail::Summary, Detail::Document] {
        let answer = move |State(surface): State<Arc<Surface>>, body: Bytes| for_peer(surface, body, detail);
        routes = routes.route(detail.path(), post(answer));
    }
    routes
}

async fn for_peer(
    surface: Arc<Surface>,
    body: Bytes,
    detail: Detail,
) -> Result<Json<Vec<Value>>, StatusCode> {
    let ids: Vec<String> = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let realms = ids.into_iter().map(|id| RealmId(id.into())).collect();
    let found = local(&surface.running, realms, detail).await;
    found.map(Json).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}
