//! Media routes of the private listener. The caller adds the authorisation.

use super::{Media, orphans};
use crate::workspace;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{Method, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use drover_engine::core::Mail;
use drover_engine::weald::blob::{RESTORE_MARKER_PASSES, set_restore_marker};
use serde::Deserialize;
use serde_json::{Value, json};
use std::num::NonZeroU32;
use std::sync::Arc;
use tokio::task::spawn_blocking;

type Refused = (StatusCode, &'static str);

const NO_DATABASE: Refused = (StatusCode::SERVICE_UNAVAILABLE, "no database\n");

/// Routes for the operator token.
pub(crate) fn operator<S>(media: Arc<Media>) -> Router<S> {
    Router::new()
        .route("/gc/restore-marker", post(restore_marker).delete(restore_marker))
        .route("/media/quota", post(quota))
        .with_state(media)
}

/// The route behind `drover blob orphans`.
pub(crate) fn commands<S>(media: Arc<Media>) -> Router<S> {
    Router::new()
        .route(orphans::PATH, get(find_orphans).delete(find_orphans))
        .with_state(media)
}

async fn restore_marker(
    State(media): State<Arc<Media>>,
    method: Method,
    body: Bytes,
) -> Result<Json<Value>, Refused> {
    #[derive(Deserialize)]
    struct Body {
        passes: Option<NonZeroU32>,
    }
    let passes = match serde_json::from_slice(if body.is_empty() { b"{}" } else { &body }) {
        _ if method == Method::DELETE => 0,
        Ok(Body { passes }) => passes.map_or(RESTORE_MARKER_PASSES, |passes| passes.get().into()),
        Err(_) => {
            return Err((
                StatusCode::BAD_REQUEST,
                "the body may be {\"passes\": a number from 1}\n",
            ));
        }
    };
    match spawn_blocking(move || set_restore_marker(&*media.records, passes)).await {
        Ok(Ok(())) => Ok(Json(json!({ "passes_remaining": passes }))),
        _ => Err(NO_DATABASE),
    }
}

async fn quota(State(media): State<Arc<Media>>, body: Bytes) -> Result<Json<Value>, Refused> {
    #[derive(Deserialize)]
    struct Body {
        workspace: String,
        limit_bytes: Option<u64>,
    }
    let bad = (
        StatusCode::BAD_REQUEST,
        "the body must be {\"workspace\": a name, \"limit_bytes\": a number or null}\n",
    );
    let Body {
        workspace,
        limit_bytes,
    } = serde_json::from_slice(&body).map_err(|_| bad)?;
    let realm = workspace::realm(workspace.strip_prefix("ws:").unwrap_or(&workspace)).map_err(|_| bad)?;
    let (sender, receiver) = tokio::sync::oneshot::channel();
    media.post(Mail::media_quota(
        realm,
        limit_bytes,
        Box::new(|usage| _ = sender.send(usage)),
        media.shards,
    ));
    let usage = receiver.await.map_err(|_| NO_DATABASE)?;
    Ok(Json(json!({
        "workspace": workspace,
        "stored_bytes": usage.stored_bytes,
        "reserved_bytes": usage.reserved_bytes,
        "limit_bytes": limit_bytes,
    })))
}

async fn find_orphans(State(media): State<Arc<Media>>, method: Method) -> Result<String, Refused> {
    match spawn_blocking(move || orphans::report(&*media.records, &media.objects, method == Method::DELETE))
        .await
    {
        Ok(Ok(report)) => Ok(report),
        _ => Err((
            StatusCode::SERVICE_UNAVAILABLE,
            "the database or the object store failed\n",
        )),
    }
}
