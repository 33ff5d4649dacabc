//! Lists all workspaces, or a page of them, for `/workspaces` and `/admitted`. In a cluster, the node that accepted the
//! request lists the workspaces' names, and asks the owner of each slot for their details. A workspace that is removed
//! meanwhile is left out.

use super::Surface;
use super::peers::{self, NoAnswer};
use super::ranking::{Ranking, Selection, Sort};
use crate::base::http::body::Refusal;
use crate::protocols::weald::inspect::{self, IMPORTING, Summary};
use crate::server::rows::{self, ROWS_MAX};
use crate::server::running::Running;
use axum::body::Bytes;
use axum::extract::{RawQuery, State};
use axum::http::{Method, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use drover_engine::core::Destination;
use drover_engine::weald::tenant::rows::{FULL, Row};
use drover_engine::weald::tenant::{Refused, Tenant};
use drover_engine::weald::workspace_id;
use drover_storage::RealmId;
use drover_storage::cluster::{NodeId, Owner, Slot, SlotSet};
use drover_transport::link::Link;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The route at which a node reports the version of its list of workspace names, by which other nodes notice that a
/// workspace was created or removed.
const VERSION_PATH: &str = "/peer/names-version";
/// The route at which a node filters and sorts the workspaces that it serves. It takes the same query string as a page
/// of `/workspaces`.
const RANKING_PATH: &str = "/peer/ranking";
/// How long a node works on one request at [`RANKING_PATH`] before it tells the caller to ask again. It is shorter than
/// the timeout of requests between nodes. The next request starts over, but finds the figures read so far in a cache.
const RANKING_CALL: Duration = Duration::from_secs(10);
/// How often a node is asked at [`RANKING_PATH`] while it answers that it needs more time. Then the ranking fails.
const RANKING_CALLS_MAX: usize = 30;
/// The most workspaces whose details are asked for in one request to another node.
const PER_CALL: usize = 256;
/// The most requests to other nodes that one listing has in flight.
const CALLS_MAX: usize = 16;
/// The most workspaces that are loaded concurrently for one request from another node, or for a listing on a single
/// relay.
const LOADS_MAX: usize = 4;
/// The most attempts at a request to a slot's owner. A failed request is repeated because the slot may have moved to
/// another node while it ran.
const ATTEMPTS: usize = 2;
/// The workspace names are read from the database again after this long, even if no node's version of them has changed.
/// A creation whose commit had an unknown outcome may have added a workspace without changing any version.
const NAMES_AGE_MAX: Duration = Duration::from_secs(60);

/// What a listing shows of each workspace: a short summary, or its whole JSON document.
trait Detail: Serialize + DeserializeOwned + Send + 'static {
    /// The route at which other nodes ask for this kind of detail. It takes a JSON array of realm ids.
    const PATH: &str;

    /// The details of workspaces that this node serves, in any order, without those that have been removed.
    fn local(
        running: &Running,
        realms: Vec<RealmId>,
    ) -> impl Future<Output = anyhow::Result<Vec<Self>>> + Send;
}

impl Detail for Summary {
    const PATH: &str = "/peer/summaries";

    async fn local(running: &Running, realms: Vec<RealmId>) -> anyhow::Result<Vec<Self>> {
        let mut all = Vec::with_capacity(realms.len());
        for realms in realms.chunks(ROWS_MAX) {
            let mut summaries = Self::of_all(&read_rows(running, realms).await?);
            if summaries.is_err() {
                // A workspace looks damaged from the last commit of its deletion until its shard has heard of that
                // commit. A second reading asks the shard first, and so comes after that.
                summaries = Self::of_all(&read_rows(running, realms).await?);
            }
            all.extend(summaries?);
        }
        Ok(all)
    }
}

/// Collects the figures of these workspaces from the cache, their shards and the store.
async fn read_rows(running: &Running, realms: &[RealmId]) -> anyhow::Result<Vec<Row>> {
    let rows = Vec::from_iter(
        realms
            .iter()
            .map(|realm| Row::of(&running.directory, realm.clone())),
    );
    rows::read(running, rows::ask_shards(running, rows).await?).await
}

/// The detail is the workspace's whole JSON document, as built by [`document`].
impl Detail for Value {
    const PATH: &str = "/peer/workspaces";

    async fn local(running: &Running, realms: Vec<RealmId>) -> anyhow::Result<Vec<Self>> {
        let asked = stream::iter(realms).map(|realm| async move {
            match running.show(&realm).await {
                Err(Refused::Gone) => Ok(None),
                shown => anyhow::Ok(Some(document(running, &realm, &shown?))),
            }
        });
        let found: Vec<Option<Value>> = asked.buffered(LOADS_MAX).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }
}

/// A workspace's JSON document, including its clients' failures and the fields that the services add, such as its
/// certificate.
pub(super) fn document(running: &Running, realm: &RealmId, tenant: &Tenant) -> Value {
    let mut document = inspect::document(tenant);
    document["failures"] = super::failures::of_workspace(running, realm);
    for service in running.services() {
        service.describe_workspace(realm, &mut document);
    }
    document
}

/// Each member of the cluster, with the version of its list of workspace names.
type Versions = Vec<(NodeId, Bytes)>;

/// Decides when the cached workspace names must be read from the database again. The database keeps the names in no
/// useful order, so without the cache each page of a listing would have to read them all.
///
/// Each node has a version for its list of names. Creating or removing a workspace changes the version on some node,
/// and versions are cheap to ask for. This struct holds the time of the last read, and all nodes' versions at that time.
#[derive(Default)]
pub(super) struct Names(tokio::sync::Mutex<Option<(Instant, Versions)>>);

impl Names {
    /// Reads the workspace names from the database again, unless the last read is recent and every node still reports
    /// the same version of its list of names. Does nothing on the embedded store.
    pub(super) async fn refresh(&self, running: &Running) -> anyhow::Result<()> {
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

/// Asks every member for the text that changes with its list of workspace names. `None` unless all members answer.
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

/// A text that changes whenever this node's list of workspace names does. It also includes the version of the cluster's
/// map, because another node may have joined, created a workspace, and left again. No remaining node's own version
/// would show that.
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
pub(super) async fn all(running: &Running) -> anyhow::Result<Vec<Summary>> {
    let mut all: Vec<Summary> = gather(running, running.realms().await?).await?;
    all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

/// As [`all`], together with the workspaces whose import has not finished.
pub(super) async fn all_with_importing(running: &Running) -> anyhow::Result<Vec<Summary>> {
    let whole = all(running).await?;
    let store = running.store.clone();
    Ok(tokio::task::spawn_blocking(move || Summary::with_importing(whole, &*store)).await??)
}

/// The JSON documents of one page of workspaces, the number of workspaces that match, and the cursor of the next page.
/// `query` is the query string that `selection` was parsed from, which is passed on to other nodes.
///
/// # Errors
/// As [`all`].
pub(super) async fn page(surface: &Surface, selection: &Selection, query: &str) -> anyhow::Result<Value> {
    let running = &surface.running;
    let mut ranking = match running.link() {
        Some(link) if !selection.needs_only_names() => match rank_cluster(link, query).await {
            Ok(ranking) => ranking,
            // If a slot moves while the nodes sort their workspaces, two nodes or none may cover it, so try once more.
            Err(_) => rank_cluster(link, query).await?,
        },
        _ => {
            surface.names.refresh(running).await?;
            let all_slots = None;
            selection.rank(running, all_slots).await?
        }
    };
    // After the cut, `ranking.first` lists exactly the workspaces of this page.
    let next = selection.cut(&mut ranking);

    let realms = Vec::from_iter(ranking.first.iter().map(|ranked| workspace_id(&ranked.name)));
    let documents: Vec<Value> = match gather(running, realms).await {
        Ok(documents) => documents,
        Err(error) if error.is::<NoAnswer>() => return Err(error),
        Err(error) => return Err(find_importing(running, &ranking).await.map_or(error, Into::into)),
    };
    let named = |document: Value| Some((document["name"].as_str()?.to_owned(), document));
    let mut documents: HashMap<_, _> = documents.into_iter().filter_map(named).collect();

    let mut workspaces = Vec::new();
    for ranked in &ranking.first {
        // A workspace that was removed meanwhile has no document.
        let Some(mut document) = documents.remove(&ranked.name) else {
            continue;
        };
        if selection.sort == Sort::Rate {
            let [bytes_in, bytes_out] = ranked.rates;
            document["rate"] = json!({ "bytes_in_per_second": bytes_in, "bytes_out_per_second": bytes_out });
        }
        if selection.sort == Sort::Fullness {
            document["fullness"] = json!({ "percent": ranked.figure / (FULL / 100) });
        }
        workspaces.push(document);
    }

    let mut page = json!({ "next": next, "total": ranking.total });
    page["workspaces"] = Value::Array(workspaces);
    Ok(page)
}

/// A page has failed because the workspace of this name has no document until its import has finished.
#[derive(Debug, thiserror::Error)]
#[error("workspace {0}: {IMPORTING}")]
struct Importing(String);

/// The first workspace of a page whose import has not finished. A node that knew a workspace before its import began
/// may still have its name. `None` also if the store does not answer.
async fn find_importing(running: &Running, page: &Ranking) -> Option<Importing> {
    for ranked in &page.first {
        if running.is_importing(&workspace_id(&ranked.name)).await.ok()? {
            return Some(Importing(ranked.name.clone()));
        }
    }
    None
}

/// A node's answer at [`RANKING_PATH`]: the slots that it serves, and the ranking of their workspaces.
type NodeRanking = (Vec<usize>, Ranking);

/// Asks every node that owns slots to rank its workspaces, and merges the results. Fails unless the answers cover each
/// slot exactly once.
async fn rank_cluster(link: &Link, query: &str) -> anyhow::Result<Ranking> {
    let view = link.view().ok_or(NoAnswer)?;
    let owners = BTreeSet::from_iter(view.map.slots.iter().filter_map(|slot| slot.node));
    let target = format!("{RANKING_PATH}?{query}");
    let asked = Vec::from_iter(owners.into_iter().map(|node| ranking_of(link, node, &target)));

    let mut covered = Vec::new();
    let mut all = Ranking::default();
    for (slots, ranking) in try_join_all(asked).await? {
        covered.extend(slots);
        all.merge(ranking);
    }

    covered.sort_unstable();
    anyhow::ensure!(covered.into_iter().eq(Slot::all().map(Slot::index)), NoAnswer);
    Ok(all)
}

async fn ranking_of(link: &Link, node: NodeId, target: &str) -> anyhow::Result<NodeRanking> {
    for _ in 0..RANKING_CALLS_MAX {
        let response = peers::ask(link, Destination::Node(node), &Method::GET, target, b"").await;
        match response.status() {
            StatusCode::OK => return Ok(serde_json::from_slice(response.body())?),
            StatusCode::ACCEPTED => {}
            _ if response.extensions().get::<NoAnswer>().is_some() => return Err(NoAnswer.into()),
            _ => break,
        }
    }
    anyhow::bail!("a node cannot rank its workspaces")
}

/// Answers at [`RANKING_PATH`] with the slots that this node serves and the ranking of their workspaces. If reading the
/// workspaces' figures from the store takes too long, status 202 tells the caller to ask again. The figures that were
/// read so far stay cached.
async fn own_ranking(
    State(surface): State<Arc<Surface>>,
    RawQuery(query): RawQuery,
) -> Result<Json<NodeRanking>, Refusal> {
    let running = &surface.running;
    let selection = Selection::parse(&query.unwrap_or_default())?;
    let rank = async {
        let slots = own_slots(running.link().ok_or(NoAnswer)?)?;
        surface.names.refresh(running).await?;
        let ranking = selection.rank(running, Some(&slots)).await?;
        anyhow::Ok((slots.iter().map(Slot::index).collect(), ranking))
    };
    let ranked = tokio::time::timeout(RANKING_CALL, rank).await;
    ranked
        .map_err(|_| (StatusCode::ACCEPTED, String::new()))?
        .map(Json)
        .map_err(refusal)
}

/// The slots that this node serves.
pub(super) fn own_slots(link: &Link) -> Result<SlotSet, NoAnswer> {
    let view = link.view().ok_or(NoAnswer)?;
    let mut slots = SlotSet::default();
    slots.extend(Slot::all().filter(|slot| matches!(view.owner(*slot), Owner::Here(_))));
    Ok(slots)
}

/// The details of these workspaces, from their owners, in any order.
async fn gather<D: Detail>(running: &Running, mut realms: Vec<RealmId>) -> anyhow::Result<Vec<D>> {
    let Some(link) = running.link() else {
        return D::local(running, realms).await;
    };
    realms.sort_by_cached_key(Slot::of);
    let slots = realms.chunk_by(|a, b| Slot::of(a) == Slot::of(b));
    let calls = Vec::from_iter(
        slots
            .flat_map(|slot| slot.chunks(PER_CALL))
            .map(|realms| of_owner::<D>(link, realms)),
    );
    stream::iter(calls).buffer_unordered(CALLS_MAX).try_concat().await
}

/// Asks the owner of a slot for the details of `realms`, which must all be in that slot.
async fn of_owner<D: Detail>(link: &Link, realms: &[RealmId]) -> anyhow::Result<Vec<D>> {
    let ids = json!(Vec::from_iter(realms.iter().map(|realm| &*realm.0))).to_string();
    let mut no_answer = None;
    for _ in 0..ATTEMPTS {
        let response = peers::call(link, &realms[0], &Method::POST, D::PATH, ids.as_bytes()).await;
        if response.status() == StatusCode::OK {
            return Ok(serde_json::from_slice(response.body())?);
        }
        no_answer = response.extensions().get::<NoAnswer>().cloned();
    }
    Err(no_answer.map_or_else(|| anyhow::anyhow!("its owner cannot read its state"), Into::into))
}

/// The answer for a listing that has failed.
pub(super) fn refusal(error: anyhow::Error) -> Refusal {
    // Every restore of a workspace can cause this error, so it gets no warning in the log.
    if error.is::<Importing>() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"));
    }

    tracing::warn!(%error, "a listing of workspaces failed");
    if error.is::<NoAnswer>() {
        let (status, text) = peers::UNREACHED;
        (status, text.to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "no database\n".to_owned())
    }
}

/// The routes that only other nodes reach.
pub(super) fn peer_routes() -> Router<Arc<Surface>> {
    let version = async |State(surface): State<Arc<Surface>>| own_version(&surface.running);
    Router::new()
        .route(VERSION_PATH, get(version))
        .route(RANKING_PATH, get(own_ranking))
        .route(Summary::PATH, post(for_peer::<Summary>))
        .route(Value::PATH, post(for_peer::<Value>))
}

async fn for_peer<D: Detail>(
    State(surface): State<Arc<Surface>>,
    body: Bytes,
) -> Result<Json<Vec<D>>, StatusCode> {
    let ids: Vec<String> = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let realms = ids.into_iter().map(|id| RealmId(id.into())).collect();
    let found = D::local(&surface.running, realms).await;
    found.map(Json).map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
}
