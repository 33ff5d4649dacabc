//! What the operator's routes show of the store's version and of the need to migrate (docs/operating/upgrading.md): their part
//! of the readiness report, their metrics, and the warning in the answer to a request that has raised the version.

use crate::base::http::sorted;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use drover_common::prometheus::{Page, gauge};
use drover_storage::Store;
use drover_storage::formats::{Version, rise_notice};
use serde_json::{Value, json};
use std::sync::Arc;

const CURRENT: &str = "drover_store_version";
const NEWEST: &str = "drover_store_newest_version";
const DICTIONARIES: &str = "drover_store_trains_dictionaries";

/// What decides whether `drover migrate` would improve a store.
pub(crate) struct StoreState {
    version: Version,
    trains_dictionaries: bool,
}

impl StoreState {
    /// `None` if the store has no version.
    pub(super) fn of(store: &dyn Store) -> Option<Self> {
        Some(Self {
            version: store.version()?,
            trains_dictionaries: store.trains_dictionaries(),
        })
    }

    /// Parses the text of `/metrics`, to which [`metrics`] has written the state.
    pub(crate) fn from_metrics(page: &str) -> Option<Self> {
        let value_of = |name: &str| {
            let mut samples = page.lines().filter_map(|line| line.split_once(' '));
            let (_, value) = samples.find(|(sample, _)| *sample == name)?;
            value.parse().ok()
        };
        Some(Self {
            version: Version {
                current: value_of(CURRENT)?,
                newest: value_of(NEWEST)?,
            },
            // A relay of an earlier release lacks this metric.
            trains_dictionaries: value_of(DICTIONARIES) == Some(1),
        })
    }

    /// The field `store` of the readiness report.
    pub(crate) fn document(&self) -> Value {
        json!({ "version": self.version.current, "newest_version": self.version.newest, "advice": self.advice() })
    }

    /// What `drover migrate` would bring, if anything.
    fn advice(&self) -> Option<String> {
        let mut sentences = Vec::new();
        if self.trains_dictionaries {
            sentences.push(
                "drover migrate turns off the database's compression dictionaries, which can keep deleted text".to_owned(),
            );
        }
        if let Some(gain) = self.version.gain() {
            sentences.push(format!(
                "drover migrate raises the store to version {}, which {gain}. Run it once you need no way back to a \
                 release that does not know that version",
                self.version.newest
            ));
        }
        (!sentences.is_empty()).then(|| sentences.join(". "))
    }
}

pub(super) fn metrics(store: &dyn Store, page: &mut Page) {
    let Some(state) = StoreState::of(store) else {
        return;
    };

    #[rustfmt::skip]
    page.add([
        gauge(CURRENT, f64::from(state.version.current), "The version of the store: the embedded store's format, or the keyspace's schema."),
        gauge(NEWEST, f64::from(state.version.newest), "The version to which drover migrate would raise the store."),
        gauge(DICTIONARIES, state.trains_dictionaries, "1 if ScyllaDB trains compression dictionaries on the store's tables, which drover migrate turns off, otherwise 0."),
        gauge("drover_store_migration_useful", state.advice().is_some(), "1 if drover migrate would bring an improvement, which drover status names, otherwise 0."),
    ]);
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
