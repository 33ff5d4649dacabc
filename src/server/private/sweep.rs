//! `POST /gc/sweep`: runs one garbage collection pass, after the current one if there is any, and returns its counts. By
//! default it is a *listing* pass, which also looks through the object store for objects without a record.

use super::Surface;
use crate::base::http::body::{Body, Refusal};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use drover_engine::weald::collector::Collected;
use serde_json::{Value, json};
use std::sync::Arc;

/// Runs a garbage collection pass. It also searches the object store for objects without a record, unless the body has
/// `"storage_listing": false`.
pub(super) async fn sweep(State(surface): State<Arc<Surface>>, body: Bytes) -> Result<Response, Refusal> {
    let body = Body::parse(&body, &["storage_listing"])?;
    let listing = body.optional("storage_listing", "true or false")?.unwrap_or(true);
    Ok(match surface.running.collect(listing).await {
        Ok(collected) => body.reply(summary(&collected)).into_response(),
        Err(error) => {
            tracing::warn!(%error, "a pass of the collector that was asked for did not end");
            (StatusCode::SERVICE_UNAVAILABLE, "no database\n").into_response()
        }
    })
}

/// The counts of a garbage collection pass as JSON, under the field names of the published API.
fn summary(collected: &Collected) -> Value {
    let overdue = &collected.retention_overdue;
    json!({
        "scopes": collected.scopes,
        "blobs_deleted": collected.blobs_deleted,
        "bytes_released": collected.bytes_released,
        "multipart_aborted": collected.multipart_aborted,
        "push_handles_dropped": collected.push_handles_dropped,
        "recovery_wraps_dropped": collected.recovery_wraps_dropped,
        "handoffs_dropped": collected.handoffs_dropped,
        "key_packages_expired": collected.key_packages_expired,
        "invite_seats_released": collected.invite_seats_released,
        "invites_expired": collected.invites_expired,
        "storage_listings": collected.storage_listings,
        "storage_listing_suppressed": collected.storage_listing_suppressed,
        "unrecorded_bytes": collected.unrecorded_bytes,
        "retention_overdue": {
            "envelopes": overdue.envelopes,
            "workspaces": overdue.workspaces,
            "oldest_days": overdue.oldest_days,
        },
        "steps_failed": collected.steps_failed,
    })
}
