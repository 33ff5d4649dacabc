//! Media routes of the private listener. The caller adds the authorisation.
//!
//! `/gc/restore-marker` is for use after a restore. It sets or clears the number of garbage collection passes over the
//! object store's listing in which objects without a record are kept instead of deleted. `/media/quota` overrides one
//! workspace's quota. `/media/orphans` lists the objects that no workspace references, and with DELETE removes them.

use super::Media;
use super::orphans::{self, Action};
use crate::base::http::body::{Body, Refusal};
use crate::base::http::peers::{RequestParts, at_owner};
use crate::protocols::weald::workspace;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use drover_engine::core::EngineMessage;
use drover_engine::weald::blob::{RESTORE_MARKER_PASSES, restore_marker_realm};
use drover_engine::weald::tenant::Request;
use drover_engine::weald::workspace_name;
use drover_storage::RealmId;
use serde_json::{Value, json};
use std::num::NonZeroU32;
use std::sync::Arc;
use tokio::task::spawn_blocking;

fn no_database() -> Refusal {
    (StatusCode::SERVICE_UNAVAILABLE, "no database\n".to_owned())
}

/// The media routes that require the operator token. The caller adds that check.
pub(crate) fn operator<S>(media: Arc<Media>) -> Router<S> {
    let marker = post(restore_marker).delete(restore_marker);
    let in_body = |asked: &RequestParts<'_>| quota_realm(&asked.field("workspace")?).ok();
    Router::new()
        .route(
            "/gc/restore-marker",
            at_owner(|_| Some(restore_marker_realm()), marker),
        )
        .route("/media/quota", at_owner(in_body, post(quota)))
        .with_state(media)
}

/// The media routes that commands call on the private listener. The only one serves `drover blob orphans`.
pub(crate) fn commands<S>(media: Arc<Media>) -> Router<S> {
    Router::new()
        .route(orphans::PATH, get(find_orphans).delete(find_orphans))
        .with_state(media)
}

async fn restore_marker(
    State(media): State<Arc<Media>>,
    method: Method,
    body: Bytes,
) -> Result<Json<Value>, Refusal> {
    let sets = method == Method::POST;
    let body = Body::parse(&body, if sets { &["passes"] } else { &[] })?;
    let passes = if sets {
        body.optional::<NonZeroU32>("passes", "a whole number from 1")?
            .map_or(RESTORE_MARKER_PASSES, |passes| passes.get().into())
    } else {
        0
    };

    let (sender, receiver) = tokio::sync::oneshot::channel();
    media.post(EngineMessage::restore_marker(
        passes,
        Box::new(|()| _ = sender.send(())),
    ));
    receiver.await.map_err(|_| no_database())?;
    Ok(body.reply(json!({ "passes_remaining": passes })))
}

/// The realm of the workspace that a quota request names. The name may be given with or without the `ws:` with which a
/// workspace's id begins.
fn quota_realm(workspace: &str) -> Result<RealmId, &'static str> {
    workspace::realm(workspace_name(workspace).unwrap_or(workspace))
}

async fn quota(State(media): State<Arc<Media>>, body: Bytes) -> Result<Json<Value>, Refusal> {
    let body = Body::parse(&body, &["workspace", "limit_bytes"])?;
    let workspace: String = body.required("workspace", "a workspace's name")?;
    let limit_bytes: Option<u64> =
        body.required("limit_bytes", "a whole number from 0, or null for no limit")?;
    let realm = quota_realm(&workspace).map_err(|cause| body.refuse(cause))?;

    let (sender, receiver) = tokio::sync::oneshot::channel();
    let request = Request::SetQuota(limit_bytes, Box::new(|usage| _ = sender.send(usage)));
    media.post(request.into_message(realm, media.shards));
    let usage = receiver.await.ok().and_then(Result::ok).ok_or_else(no_database)?;

    Ok(body.reply(json!({
        "workspace": workspace,
        "stored_bytes": usage.stored_bytes,
        "reserved_bytes": usage.reserved_bytes,
        "limit_bytes": limit_bytes,
    })))
}

async fn find_orphans(
    State(media): State<Arc<Media>>,
    method: Method,
    body: Bytes,
) -> Result<String, Refusal> {
    let deletes = method == Method::DELETE;
    let body = Body::parse(&body, if deletes { &["force"] } else { &[] })?;
    let action = if !deletes {
        Action::List
    } else if body.optional("force", "true or false")? == Some(true) {
        Action::ForceDelete
    } else {
        Action::Delete
    };

    let report = spawn_blocking(move || orphans::report(&*media.records, &media.objects, action));
    match report.await {
        Ok(Ok(report)) => Ok(body.reply_text(report)),
        Ok(Err(orphans::Error::Refused(reason))) => Err((StatusCode::CONFLICT, format!("{reason}\n"))),
        _ => Err((
            StatusCode::SERVICE_UNAVAILABLE,
            "the database or the object store failed\n".to_owned(),
        )),
    }
}
