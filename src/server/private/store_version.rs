//! What the operator's routes show of the store's version (docs/operating/upgrading.md): its part of the readiness report, its metrics,
//! and the warning in the answer to a request that has raised it.

use crate::base::http::sorted;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use drover_storage::Store;
use drover_storage::internal::StoreExt as _;
use drover_storage::internal::formats::{Version, rise_notice};
use drover_storage::prometheus::Page;
use serde_json::{Value, json};
use std::sync::Arc;

const CURRENT: &str = "drover_store_version";
const NEWEST: &str = "drover_store_newest_version";

/// The field `store` of the readiness report.
pub(crate) fn document(version: Version) -> Value {
    let advice = version.gain().map(|gain| {
        format!(
            "drover migrate raises the store to version {}, which {gain}. Run it once you need no way back to a release \
             that does not know that version",
            version.newest
        )
    });
    json!({ "version": version.current, "newest_version": version.newest, "advice": advice })
}

pub(super) fn metrics(store: &dyn Store, page: &mut Page) {
    let Some(version) = store.version() else {
        return;
    };
    page.gauge(
        CURRENT,
        "The version of the store: the embedded store's format, or the keyspace's schema.",
        f64::from(version.current),
    );
    page.gauge(
        NEWEST,
        "The version to which drover migrate would raise the store.",
        f64::from(version.newest),
    );
    page.gauge(
        "drover_store_migration_useful",
        "1 if drover migrate would bring an improvement, which drover status names, otherwise 0.",
        f64::from(version.gain().is_some()),
    );
}

/// Parses the store's version from the text of `/metrics`, to which [`metrics`] has written it.
pub(crate) fn from_metrics(page: &str) -> Option<Version> {
    let value_of = |name: &str| {
        let mut samples = page.lines().filter_map(|line| line.split_once(' '));
        let (_, value) = samples.find(|(sample, _)| *sample == name)?;
        value.parse().ok()
    };
    Some(Version {
        current: value_of(CURRENT)?,
        newest: value_of(NEWEST)?,
    })
}

/// Middleware that tells the operator, by a warning in the answer, if the store's version has risen during the request.
/// Requests with a read-only method, such as GET, are not checked.
pub(super) async fn tell_of_rise(
    State(store): State<Arc<dyn Store>>,
    request: Request,
    next: Next,
) -> Response {
    if request.method().is_safe() {
        return next.run(request).await;
    }

    let before = store.version();
    let response = next.run(request).await;
    match (before, store.version()) {
        (Some(before), Some(after)) if after.current > before.current => {
            with_warning(response, rise_notice(before.current, after.current)).await
        }
        _ => response,
    }
}

/// Adds a warning to a response: as the field `warning` if the body is a JSON object, and otherwise as another line of
/// text.
async fn with_warning(response: Response, warning: String) -> Response {
    let (mut head, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    head.headers.remove(header::CONTENT_LENGTH);

    if let Ok(Value::Object(mut fields)) = serde_json::from_slice(&body) {
        fields.insert("warning".into(), warning.into());
        return (head, sorted(Value::Object(fields))).into_response();
    }
    let text = format!("{}warning: {warning}\n", String::from_utf8_lossy(&body));
    (head, text).into_response()
}
