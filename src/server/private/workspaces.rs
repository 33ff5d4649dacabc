//! The routes below `/workspaces` (docs/reference/hosting.md). In a cluster, a request about one workspace is forwarded
//! to that workspace's owner, so its handler runs there. Only a last bill is read from the store by any node.

use super::expected_id::{ExpectedId, NameGuard, check_for_older_owner};
use super::ranking::Selection;
use super::{Surface, listing};
use crate::base::http::body::{Body, Refusal};
use crate::base::http::peers::{RequestParts, at_owner};
use crate::base::http::query::Query;
use crate::base::http::sorted;
use crate::config::size;
use crate::protocols::weald::inspect::{self, IMPORTING, NO_SUCH};
use crate::protocols::weald::workspace;
use crate::server::running::{Mint, Running};
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, patch, post};
use axum::{Json, Router};
use drover_engine::weald::tenant::{self, Change, LIMIT_MAX, Limit, Refused, Request, Tenant};
use drover_storage::RealmId;
use serde_json::{Map, Value, json};
use std::fmt::Display;
use std::sync::Arc;

/// The states that an operator can set.
const STATES: [tenant::State; 3] = [
    tenant::State::Active,
    tenant::State::ReadOnly,
    tenant::State::Suspended,
];

type Answer = Result<Json<Value>, Refusal>;

/// The routes below `/workspaces`. They check no credentials, so the caller must add that middleware.
pub(super) fn routes() -> Router<Arc<Surface>> {
    Router::new()
        .route("/workspaces", get(list).merge(at_owner(in_body, post(create))))
        .route(
            "/workspaces/{name}",
            at_owner(in_path, get(show)).merge(with_id_at_owner(patch(change).delete(delete))),
        )
        .route("/workspaces/{name}/log", at_owner(in_path, get(log)))
        .route(
            "/workspaces/{name}/invite",
            with_id_at_owner(post(replace_invite)),
        )
        .route("/workspaces/{name}/last-bill", get(show_last_bill))
}

/// Makes a route that takes an [`ExpectedId`] run on the owner of the workspace in its path.
fn with_id_at_owner(route: MethodRouter<Arc<Surface>>) -> MethodRouter<Arc<Surface>> {
    at_owner(in_path, route).route_layer(from_fn(check_for_older_owner))
}

/// Turns `/workspaces/-…?workspace=NAME` into `/workspaces/NAME…`. The first form exists because a proxy may decode and
/// normalise a name in the path, but leaves the query as it is.
pub(super) async fn name_from_query(mut request: axum::extract::Request) -> axum::extract::Request {
    let moved = || {
        let rest = request.uri().path().strip_prefix("/workspaces/-")?;
        let query = Query::parse(request.uri().query(), &["workspace"]).ok()?;
        let name = inspect::in_a_path(query.text("workspace")?);
        let is_whole_segment = rest.is_empty() || rest.starts_with('/');
        if !is_whole_segment {
            return None;
        }
        format!("/workspaces/{name}{rest}").parse().ok()
    };
    if let Some(uri) = moved() {
        *request.uri_mut() = uri;
    }
    request
}

/// The workspace that a request is to create.
fn in_body(asked: &RequestParts<'_>) -> Option<RealmId> {
    workspace::new_realm(&asked.field("name")?).ok()
}

/// The workspace that a request is about.
fn in_path(asked: &RequestParts<'_>) -> Option<RealmId> {
    workspace::realm(asked.parameter?).ok()
}

fn unavailable(error: impl Display) -> Refusal {
    tracing::warn!(%error, "a request about a workspace failed");
    (StatusCode::SERVICE_UNAVAILABLE, "no database\n".to_owned())
}

fn refusal(refused: Refused) -> Refusal {
    match refused {
        Refused::Gone => (StatusCode::NOT_FOUND, format!("{NO_SUCH}\n")),
        Refused::Deleting => (StatusCode::CONFLICT, format!("{refused}\n")),
        _ => unavailable(refused),
    }
}

/// The workspace of that name. An invalid name is treated like an unknown one.
async fn existing(running: &Running, name: &str) -> Result<RealmId, Refusal> {
    match workspace::realm(name) {
        Ok(realm) if running.exists(&realm).await.map_err(unavailable)? => Ok(realm),
        _ => Err(refusal(Refused::Gone)),
    }
}

/// Refuses a request whose `id` is not that of the workspace that has the name now, if any has. The name passes to no new
/// workspace until the guard is dropped. A request without an id needs no guard.
async fn check_id(
    surface: &Surface,
    realm: &RealmId,
    id: Option<&ExpectedId>,
) -> Result<Option<NameGuard>, Refusal> {
    let Some(id) = id else {
        return Ok(None);
    };

    let guard = surface.name_locks.lock(realm).await;
    if surface.running.exists(realm).await.map_err(unavailable)? {
        match surface.running.show(realm).await {
            Err(Refused::Gone) => {}
            present => id.check(&inspect::document(&present.map_err(refusal)?))?,
        }
    }
    Ok(Some(guard))
}

/// The answer with a workspace's document.
fn document(running: &Running, tenant: Result<Tenant, Refused>) -> Answer {
    let tenant = tenant.map_err(refusal)?;
    Ok(sorted(listing::document(running, &tenant.report.realm, &tenant)))
}

/// Without parameters, the summaries of all workspaces. With any, one page of documents.
async fn list(State(surface): State<Arc<Surface>>, RawQuery(query): RawQuery) -> Result<Response, Refusal> {
    let Some(query) = query.filter(|query| !query.is_empty()) else {
        let all = listing::all_with_importing(&surface.running).await;
        return Ok(Json(all.map_err(listing::refusal)?).into_response());
    };
    let page = listing::page(&surface, &Selection::parse(&query)?, &query).await;
    Ok(sorted(page.map_err(listing::refusal)?).into_response())
}

async fn show(State(surface): State<Arc<Surface>>, Path(name): Path<String>) -> Answer {
    let running = &surface.running;
    let shown = async {
        let realm = existing(running, &name).await?;
        document(running, running.show(&realm).await)
    };
    let shown = shown.await;

    // A workspace whose import is unfinished would otherwise look absent, or like a failure of the store.
    if shown.is_err()
        && let Ok(realm) = workspace::realm(&name)
        && matches!(running.is_importing(&realm).await, Ok(true))
    {
        return Err((StatusCode::NOT_FOUND, format!("{IMPORTING}\n")));
    }
    shown
}

async fn log(State(surface): State<Arc<Surface>>, Path(name): Path<String>) -> Answer {
    let realm = existing(&surface.running, &name).await?;
    let log = surface.running.ask(&realm, Request::Log).await;
    Ok(sorted(inspect::log(&log.map_err(refusal)?)))
}

async fn show_last_bill(State(surface): State<Arc<Surface>>, Path(name): Path<String>) -> Answer {
    let realm = workspace::realm(&name).or(Err(refusal(Refused::Gone)))?;
    Ok(sorted(last_bill(&surface.running, &realm).await?))
}

/// The document, with the final usage totals, of the workspace that was last deleted under this name.
async fn last_bill(running: &Running, realm: &RealmId) -> Result<Value, Refusal> {
    let bill = running.last_bill(realm).await.map_err(unavailable)?;
    let mut bill = bill.ok_or_else(|| refusal(Refused::Gone))?;
    bill["state"] = "deleted".into();
    // The stored bill gets this field only with the erasure. Until then it is shown as null.
    bill["erased"] = bill["erased"].take();
    Ok(bill)
}

/// `{"name": …, "limits": {…}}`: creates a workspace and returns its bootstrap invite. One that exists is not changed.
async fn create(
    State(surface): State<Arc<Surface>>,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    let mut body = Body::parse(&body, &["name", "limits"])?;
    let name: String = body.required("name", "a string")?;
    let realm = workspace::new_realm(&name).map_err(|cause| body.refuse(cause))?;
    let limits = parse_limits(&body)?;

    let _name_guard = surface.name_locks.lock(&realm).await;
    let minted = surface.running.mint(&realm, false, &limits).await;
    match minted.map_err(unavailable)? {
        Mint::Minted(banner) => Ok((StatusCode::CREATED, body.reply(banner.to_json()))),
        Mint::Existed => {
            body.ignore("limits");
            let shown = surface.running.show(&realm).await;
            match shown.map(|tenant| tenant.state()) {
                Ok(tenant::State::Deleting) | Err(Refused::Gone) => Err(refusal(Refused::Deleting)),
                _ => Ok((StatusCode::OK, body.reply(json!({ "existed": true })))),
            }
        }
    }
}

/// `{"id": …, "state": …, "limits": {…}}`: changes the workspace's state and limits together. Whatever the body omits
/// stays as it is.
async fn change(
    State(surface): State<Arc<Surface>>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    body: Bytes,
) -> Answer {
    Query::parse(query.as_deref(), &[])?;
    let running = &surface.running;
    let body = Body::strict(&body, &["id", "state", "limits"])?;
    let id = ExpectedId::of(&body)?;
    let change = parse_change(&body)?;

    let realm = existing(running, &name).await?;
    let _name_guard = check_id(&surface, &realm, id.as_ref()).await?;
    document(
        running,
        running.ask(&realm, |reply| Request::Change(change, reply)).await,
    )
}

fn parse_change(body: &Body) -> Result<Change, Refusal> {
    let mut change = Change::default();
    if body.has("state") {
        let form = format!("one of {:?}", STATES.map(tenant::State::as_str));
        let word: String = body.required("state", &form)?;
        let state = STATES.into_iter().find(|state| state.as_str() == word);
        change.state = Some(state.ok_or_else(|| body.refuse(format_args!("\"state\" must be {form}")))?);
    }
    change.limits = parse_limits(body)?;
    Ok(change)
}

/// Parses the body's field `limits` into the limits to change. A value of `None` restores the relay's default.
fn parse_limits(body: &Body) -> Result<Vec<(Limit, Option<u64>)>, Refusal> {
    let Some(limits) = body.optional::<Map<String, Value>>("limits", "an object or null")? else {
        if !body.has("limits") {
            return Ok(Vec::new());
        }
        // `"limits": null` restores every default.
        return Ok(Limit::ALL.iter().map(|limit| (*limit, None)).collect());
    };

    let mut named = Vec::new();
    let names = Vec::from_iter(Limit::ALL.iter().map(|limit| limit.as_str()));
    // Parsing the object as a body of its own refuses unknown names.
    let limits = Body::strict(Value::Object(limits).to_string().as_bytes(), &names)?;
    for limit in Limit::ALL.iter().filter(|limit| limits.has(limit.as_str())) {
        let name = limit.as_str();
        let is_size = name.contains("bytes");
        let sizes = if is_size { "a size such as \"10GiB\", " } else { "" };
        let form = format!(
            "a whole number from 0 to {LIMIT_MAX}, {sizes}\"unlimited\", or null for the relay's default"
        );
        let wrong = || limits.refuse(format_args!("{name:?} must be {form}"));

        let value: Option<u64> = match limits.required::<String>(name, &form) {
            Ok(text) if size::is_unlimited(&text) => Some(LIMIT_MAX),
            Ok(text) if is_size => Some(size::parse(&text).ok_or_else(wrong)?),
            Ok(_) => return Err(wrong()),
            // The value is no string, so it must be a number or null.
            Err(_) => limits.required(name, &form)?,
        };
        if value > Some(LIMIT_MAX) {
            return Err(wrong());
        }
        named.push((*limit, value));
    }
    Ok(named)
}

/// `{"id": …}`: begins the deletion of a workspace, and answers with its final usage totals. A repeated request gets the
/// same totals.
async fn delete(
    State(surface): State<Arc<Surface>>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    // The route takes no query parameter, so this call refuses any.
    Query::parse(query.as_deref(), &[])?;
    let id = ExpectedId::of(&Body::strict(&body, &["id"])?)?;
    if let Some(why) = surface.running.why_no_deletion() {
        return Err((StatusCode::CONFLICT, format!("{why}\n")));
    }

    let running = &surface.running;
    let realm = workspace::realm(&name).or(Err(refusal(Refused::Gone)))?;
    let _name_guard = check_id(&surface, &realm, id.as_ref()).await?;
    // A workspace that an import has left unfinished is invisible to `exists`, but must be deleted too. It shows no id,
    // so a request with one means another workspace.
    if id.is_none() {
        super::transfer::abandon(&surface, &realm).await?;
    }
    let deleted = if running.exists(&realm).await.map_err(unavailable)? {
        running.delete(&realm).await
    } else {
        Err(Refused::Gone)
    };
    if deleted != Err(Refused::Gone) {
        return Ok((StatusCode::ACCEPTED, sorted(deleted.map_err(refusal)?)));
    }

    // The workspace is gone, but a repeated request still gets its last bill, which has the final usage totals.
    let bill = last_bill(running, &realm).await?;
    if id.is_some_and(|id| !id.is_in(&bill)) {
        return Err(refusal(Refused::Gone));
    }
    Ok((StatusCode::OK, sorted(bill)))
}

/// `{"id": …}`: replaces the bootstrap invite of a workspace that nobody has claimed by redeeming it yet, and answers
/// with the new invite.
async fn replace_invite(
    State(surface): State<Arc<Surface>>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), Refusal> {
    Query::parse(query.as_deref(), &[])?;
    let id = ExpectedId::of(&Body::strict(&body, &["id"])?)?;

    let running = &surface.running;
    let realm = existing(running, &name).await?;
    let _name_guard = check_id(&surface, &realm, id.as_ref()).await?;
    let (minted, banner) = running.new_invite(&realm, false).await.map_err(unavailable)?;
    let replaced = running.ask(&realm, |reply| Request::ReplaceInvite(Box::new(minted), reply));
    match replaced.await.map_err(refusal)? {
        Some(_) => Ok((StatusCode::CREATED, sorted(banner.to_json()))),
        None => Err((
            StatusCode::CONFLICT,
            "the workspace has been claimed, so only its administrators can invite\n".into(),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_goes_to_the_realm_that_its_route_would_use() {
        let asked = |parameter, body: &'static str| RequestParts {
            parameter,
            body: body.as_bytes(),
        };
        let realm = |id: &str| Some(RealmId(id.into()));
        assert_eq!(in_body(&asked(None, r#"{"name":" a "}"#)), realm("ws:a"));
        assert_eq!(in_body(&asked(None, r#"{"name":1}"#)), None);
        assert_eq!(in_path(&asked(Some("a/b"), r#"{"name":"c"}"#)), realm("ws:a/b"));
        assert_eq!(in_path(&asked(None, "")), None);
    }
}
