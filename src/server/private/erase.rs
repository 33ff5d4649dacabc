//! `POST /erase`: runs the embedded store's erasure pass now, and answers when it has ended.

use super::Surface;
use crate::base::http::body::{Body, Refusal};
use crate::server::erasure::{self, Incomplete, ONLY_EMBEDDED};
use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) async fn erase(State(surface): State<Arc<Surface>>, body: Bytes) -> Result<Json<Value>, Refusal> {
    let body = Body::parse(&body, &[])?;
    if surface.running.member.is_some() {
        return Err((StatusCode::CONFLICT, format!("{ONLY_EMBEDDED}\n")));
    }

    // The erasure has a task of its own, so that it goes on if the client or a proxy hangs up.
    let erased = tokio::spawn(erasure::erase(surface.running.clone())).await;
    match erased.unwrap_or(Err(Incomplete::Stopping)) {
        Ok(erased_ms) => Ok(body.reply(json!({ "erased": erased_ms }))),
        Err(incomplete) => Err((StatusCode::SERVICE_UNAVAILABLE, format!("{incomplete}\n"))),
    }
}
