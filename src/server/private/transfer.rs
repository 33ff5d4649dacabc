//! `POST /export` and `POST /import`, through which the commands of those names reach a running relay.

use super::access::Role;
use super::{Surface, peers};
use crate::base::http::body::{Body, Refusal};
use crate::os::priority::yield_to_shards;
use crate::protocols::weald::workspace;
use crate::server::identity::Identity;
use crate::server::running::Running;
use crate::server::transfer::receiver::{Receiver, remove_abandoned};
use crate::server::transfer::steps::{self, Action, Ended, Step};
use crate::server::transfer::stream::{self as records, Wanted};
use crate::server::transfer::{Tenant, export};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use drover_engine::core::Destination;
use drover_engine::core::blocking::Problem;
use drover_engine::weald::tenant::Incarnations;
use drover_storage::RealmId;
use futures_util::future::{BoxFuture, FutureExt as _, join_all};
use futures_util::stream::{self, StreamExt as _};
use serde_json::json;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The route at which a node accepts an import step from another node, for a realm that it owns.
pub(super) const PEER_PATH: &str = "/peer/import-step";
/// How long a request waits for an import step before it answers that the step is still running. It is well below the
/// timeout of requests between nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How many import steps of one request run concurrently on a relay with clients. If the request writes a workspace,
/// its steps run one by one instead.
const CONCURRENCY: usize = 8;
/// How many import steps of one request run concurrently on an idle relay, so that their writes share disk syncs.
const IDLE_CONCURRENCY: usize = 32;
/// How often to look for temporary files that a killed `drover import` has left behind.
const SWEEP: Duration = Duration::from_secs(300);

/// For each realm, the import step (`Add` or `Abandon`) that is still running, or whose outcome has not been fetched
/// yet.
#[derive(Default)]
pub(super) struct PendingImports(Mutex<HashMap<String, PendingStep>>);

struct PendingStep {
    /// The [`Step::id`] of the tenant's steps.
    id: u64,
    ended: watch::Receiver<Ended>,
}

impl PendingStep {
    /// Whether the step has no outcome yet, and its thread is still alive.
    fn is_running(&self) -> bool {
        self.ended.borrow().is_none() && self.ended.has_changed().is_ok()
    }
}

impl PendingImports {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, PendingStep>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// `POST /export`: serves the export of the store, or of the one workspace that `"workspace"` names. A boolean field
/// selects the action:
///
/// - `"stream"` outranks the others, and makes the response carry the [`records`].
/// - `"save_totals"` has every node save its usage totals.
/// - `"identity"` returns the [`Identity`] of the store or workspace.
/// - `"claims"`, together with `"detailed"`, returns a page of the media objects that workspaces refer to. That page
///   follows the object that `"after"` names.
/// - `"groups"` returns a page of an embedded store's groups, with the numbers of their next envelopes. That page follows
///   the group that `"after"` names.
/// - `"timelines"` returns an embedded store's [timelines](drover_storage::Timelines).
/// - `"importing"` returns whether the import of any workspace is unfinished.
/// - `"incarnations"` returns the [`Incarnations`], which show whether a workspace was deleted or replaced during an
///   export.
pub(super) async fn export(
    State(surface): State<Arc<Surface>>,
    Extension(role): Extension<Role>,
    body: Bytes,
) -> Result<Response, Refusal> {
    let body = Body::parse(
        &body,
        &[
            "workspace",
            "incarnations",
            "identity",
            "claims",
            "groups",
            "timelines",
            "importing",
            "detailed",
            "after",
            "save_totals",
            "stream",
            "chain_key",
        ],
    )?;
    let name: Option<String> = body.optional("workspace", "a string")?;
    let realm = name.as_deref().map(workspace::realm).transpose();
    let realm = realm.map_err(|cause| body.refuse(cause))?;

    let running = surface.running.clone();
    let is_on = |field| body.optional(field, "a boolean").map(|it| it == Some(true));
    let wants_identity = is_on("identity")?;
    let wants_claims = is_on("claims")?;
    let wants_groups = is_on("groups")?;
    let wants_timelines = is_on("timelines")?;
    let wants_importing = is_on("importing")?;
    let wants_incarnations = is_on("incarnations")?;
    let is_detailed = is_on("detailed")?;
    let after: Option<String> = body.optional("after", "a string")?;

    if is_on("stream")? {
        let wanted = Wanted {
            workspace: realm,
            chain_key: body.optional("chain_key", "32 bytes")?,
        };
        return send_records(running, role, wanted).await;
    }

    if is_on("save_totals")? {
        let is_saved = save_totals_everywhere(&running).await;
        return Ok(body.reply(json!({ "totals_saved": is_saved })).into_response());
    }

    if wants_claims && !is_detailed {
        return Err(too_old());
    }

    if wants_identity
        || wants_claims
        || wants_groups
        || wants_timelines
        || wants_importing
        || wants_incarnations
    {
        let read = tokio::task::spawn_blocking(move || {
            let store = &*running.store;
            let realm = realm.as_ref();
            if wants_identity {
                Identity::read(store, realm).map(|it| json!({ "identity": it }))
            } else if wants_claims {
                export::claims(store, realm, after.as_deref()).map(|it| json!({ "claims": it }))
            } else if wants_groups {
                yield_to_shards();
                export::groups(&*store.freeze()?, realm, after.as_deref()).map(|it| json!({ "groups": it }))
            } else if wants_timelines {
                store.timelines().map(|it| json!({ "timelines": it }))
            } else if wants_importing {
                export::is_importing(store).map(|it| json!({ "importing": it }))
            } else {
                Incarnations::read(store, realm).map(|it| json!({ "incarnations": it }))
            }
        });
        return match read.await {
            Ok(Ok(answer)) => Ok(body.reply(answer).into_response()),
            _ => Err((StatusCode::CONFLICT, "the store did not answer\n".into())),
        };
    }

    Err(too_old())
}

/// The refusal of a request that only the export command of release 0.5.0 or earlier makes.
fn too_old() -> Refusal {
    let advice = "this relay does not serve the export command of release 0.5.0 or earlier: use the relay's own program\n";
    (StatusCode::CONFLICT, advice.into())
}

async fn send_records(running: Arc<Running>, role: Role, wanted: Wanted) -> Result<Response, Refusal> {
    // The store's contents go only to somebody who can read the data folder anyway.
    if role != Role::Key {
        return Err((
            StatusCode::FORBIDDEN,
            "only operator.key may read the store\n".into(),
        ));
    }

    // The export goes on even if the totals cannot be saved, since a relay whose disk is full needs a copy most.
    running.save_totals().await;
    let must_wait = running.exports.available_permits() == 0;
    let parts = stream::once(records::start(running, wanted))
        .flat_map(|mut parts| stream::poll_fn(move |cx| parts.poll_recv(cx)));
    let body = axum::body::Body::from_stream(parts.map(Ok::<_, Infallible>));
    let waits = must_wait.then_some([(records::WAITS_HEADER, "1")]);
    Ok(([(header::CONTENT_TYPE, records::CONTENT_TYPE)], waits, body).into_response())
}

/// The route at which another node asks this one to save its workspaces' usage totals.
pub(super) const SAVE_PATH: &str = "/peer/save-totals";

/// Has every node save its workspaces' usage totals to the store. Returns whether all have done so.
async fn save_totals_everywhere(running: &Running) -> bool {
    let view = running.member.as_ref().and_then(|it| it.node.view());
    let (Some(link), Some(view)) = (running.link(), view) else {
        return running.save_totals().await;
    };
    let nodes = view.map.members.iter().map(|member| Destination::Node(member.id));
    let asked = Vec::from_iter(nodes.map(|node| peers::ask(link, node, &Method::POST, SAVE_PATH, b"")));
    join_all(asked)
        .await
        .iter()
        .all(|answer| answer.status() == StatusCode::OK)
}

pub(super) async fn save_for_peer(State(surface): State<Arc<Surface>>) -> StatusCode {
    if surface.running.save_totals().await {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

fn malformed(cause: String) -> Refusal {
    (
        StatusCode::BAD_REQUEST,
        format!("the body must hold steps of an import: {cause}\n"),
    )
}

/// `POST /import`: runs each step in the request's body on the node that owns the step's realm, and answers how each
/// has ended.
pub(super) async fn import(
    State(surface): State<Arc<Surface>>,
    body: Bytes,
) -> Result<Json<Vec<Ended>>, Refusal> {
    let mut steps = steps::decode(&body).map_err(malformed)?;
    let writes_workspace =
        |step: &Step| step.action != Action::Check && Tenant::of(&step.realm()) == Some(Tenant::Workspace);
    // The concurrency is limited only to spare active clients. Writing a workspace is the heaviest kind of step.
    let at_once = if surface.running.is_idle() {
        IDLE_CONCURRENCY
    } else if steps.iter().any(writes_workspace) {
        1
    } else {
        CONCURRENCY
    };

    let running = surface.running.clone();
    let imports = surface.pending_imports.clone();
    let run = move |step| on_owner(running.clone(), imports.clone(), step);
    // The steps run in their own task, which continues if the command is interrupted. The last step may be a note that
    // records the import's progress, and it must not be skipped once the steps before it have added their tenants.
    let ended = tokio::spawn(async move {
        let note = steps.pop_if(|step| step.is_note());
        let futures = Vec::from_iter(steps.into_iter().map(&run));
        let mut ended: Vec<Ended> = stream::iter(futures).buffered(at_once).collect().await;
        if let Some(note) = note {
            // The note would record progress that was not made, unless all other steps have succeeded.
            let last = match note.withheld_after(&ended) {
                Some(withheld) => withheld,
                None => run(note).await,
            };
            ended.push(last);
        }
        ended
    });
    let ended = ended.await.map(Json);
    ended.map_err(|_| {
        (
            StatusCode::INTERNAL_SERVER_ERROR,
            "the steps ended early\n".into(),
        )
    })
}

pub(super) async fn for_peer(
    State(surface): State<Arc<Surface>>,
    body: Bytes,
) -> Result<Json<Ended>, Refusal> {
    let step = steps::decode_one(&body).map_err(malformed)?;
    Ok(Json(
        here(surface.running.clone(), surface.pending_imports.clone(), step).await,
    ))
}

fn failed(cause: &str) -> Ended {
    Some(Err(Problem::Failed(cause.trim().into())))
}

/// Runs a step on the node that owns its realm, which may be this one.
fn on_owner(running: Arc<Running>, imports: Arc<PendingImports>, step: Step) -> BoxFuture<'static, Ended> {
    let run = async move {
        let realm = step.realm();
        let is_here = running.member.as_ref().is_none_or(|member| member.owns(&realm));
        let link = match running.link() {
            Some(link) if !is_here => link,
            _ => return here(running, imports, step).await,
        };

        let body = steps::encode(std::slice::from_ref(&step));
        let answer = peers::call(link, &realm, &Method::POST, PEER_PATH, &body).await;
        serde_json::from_slice(answer.body())
            .unwrap_or_else(|_| failed(&String::from_utf8_lossy(answer.body())))
    };
    run.boxed()
}

/// Calls `work` with a [`Receiver`] for the running relay, on a thread that may block. The work continues even if the
/// returned handle is dropped.
fn with_receiver<T: Send + 'static>(
    running: Arc<Running>,
    imports: Arc<PendingImports>,
    work: impl FnOnce(Receiver<'_>) -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || {
        yield_to_shards();
        let to_owner = |step| {
            let ended = runtime.block_on(on_owner(running.clone(), imports.clone(), step));
            ended.unwrap_or_else(|| Err(Problem::Failed("another node did not answer".into())))
        };
        work(Receiver::running(&running, &to_owner))
    })
}

/// Runs an import step on this node. If an `Add` or `Abandon` takes longer than [`STEP_TIMEOUT`], this returns `None`,
/// and the step continues in the background. A later `Wait` step with the same id fetches its outcome.
async fn here(running: Arc<Running>, imports: Arc<PendingImports>, step: Step) -> Ended {
    if !matches!(step.action, Action::Add | Action::Wait | Action::Abandon) {
        let ended = with_receiver(running, imports, move |receiver| receiver.run(&step)).await;
        return ended.map_or_else(|_| failed("the step ended early"), Some);
    }

    let realm = step.realm.clone();
    let mut ended = {
        let mut all = imports.lock();
        match (step.action, all.get(&realm)) {
            (Action::Wait, Some(pending)) if pending.id == step.id => pending.ended.clone(),
            // Pending steps are known only in memory, so this one began on an earlier owner of the realm or before a
            // restart.
            (Action::Wait, _) => return failed("its owner has changed or restarted"),
            (_, Some(pending)) if pending.is_running() => return failed("another import is writing it"),
            _ => {
                let still_running = None;
                let (sender, ended) = watch::channel(still_running);
                let pending = PendingStep {
                    id: step.id,
                    ended: ended.clone(),
                };
                all.insert(realm.clone(), pending);
                let run_and_report =
                    move |receiver: Receiver<'_>| drop(sender.send(Some(receiver.run(&step))));
                // Dropping the join handle leaves the step running. Its outcome arrives through the channel.
                drop(with_receiver(running, imports.clone(), run_and_report));
                ended
            }
        }
    };

    let waited = tokio::time::timeout(STEP_TIMEOUT, ended.wait_for(Option::is_some));
    let outcome = match waited.await.ok()? {
        Ok(outcome) => outcome.clone(),
        Err(_) => failed("the step ended early"),
    };

    // The outcome has been fetched, so the realm's entry is removed, unless another import has replaced it with its own
    // meanwhile.
    let mut all = imports.lock();
    if all
        .get(&realm)
        .is_some_and(|pending| pending.ended.same_channel(&ended))
    {
        all.remove(&realm);
    }
    outcome
}

/// If an import has left this workspace unfinished, marks the workspace as being deleted. This node must own it. Fails
/// while an import is still writing it.
pub(super) async fn abandon(surface: &Surface, realm: &RealmId) -> Result<(), Refusal> {
    if matches!(surface.running.is_importing(realm).await, Ok(false)) {
        return Ok(());
    }

    let step = Step::new(realm, Action::Abandon, Bytes::new());
    match here(surface.running.clone(), surface.pending_imports.clone(), step).await {
        Some(Ok(())) => Ok(()),
        Some(Err(Problem::Failed(cause) | Problem::Refused(cause))) => {
            Err((StatusCode::SERVICE_UNAVAILABLE, format!("{cause}\n")))
        }
        _ => Err((StatusCode::SERVICE_UNAVAILABLE, "no database\n".into())),
    }
}

/// Finishes the workspaces whose import a crash interrupted. Then starts a task that periodically removes the temporary
/// files of import commands that were killed.
pub(in crate::server) async fn resume(running: &Arc<Running>) {
    let _ = with_receiver(running.clone(), Arc::default(), |receiver| receiver.resume()).await;

    let data_dir = running.config.data_dir();
    let running = Arc::downgrade(running);
    tokio::spawn(async move {
        while running.strong_count() > 0 {
            tokio::time::sleep(SWEEP).await;
            let data_dir = data_dir.clone();
            let _ = tokio::task::spawn_blocking(move || remove_abandoned(&data_dir)).await;
        }
    });
}
