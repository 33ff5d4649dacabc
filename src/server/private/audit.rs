//! The audit log: one line for each request that has a credential and may change something, on the node that accepted it.
//!
//! A refused request may hold anything, such as a token pasted in the wrong place, so its line names only the route.
//! Otherwise the line also has the path and the body's fields. Most string fields are logged by name only, without
//! their value.

use crate::base::http::listener::RefusedBody;
use crate::base::logging::{AUDIT, Safe};
use crate::server::transfer::steps::{self, Action, Step};
use crate::server::transfer::{IDLE, Tenant};
use axum::body::to_bytes;
use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use drover_engine::weald::workspace_name;
use serde_json::Value;
use std::collections::BTreeMap;

/// The largest request body that is read for the audit log. The handlers have the same limit.
const BODY_BYTES_MAX: usize = 2 << 20;
/// The body fields whose string values may appear in the audit log.
const PUBLIC_FIELDS: [&str; 4] = ["name", "workspace", "state", "hostname"];
/// The most body fields in one line of the audit log. No route takes this many.
const FIELDS_MAX: usize = 16;
/// The longest name of a field, and the longest string, that are logged.
const NAME_BYTES_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 256;

/// One line of the audit log. It is written on drop, so that a request is logged even if the client hangs up: that
/// cancels the handler, but the change may still be made.
struct Entry {
    /// The name of the request's role.
    by: &'static str,
    method: Method,
    /// The path without its parameters.
    route: String,
    path: String,
    fields: Vec<String>,
    status: Option<StatusCode>,
    /// Whether the request only asks if the relay has clients, as a running command does several times a second.
    asks_if_idle: bool,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let is_refused = self.status.is_some_and(|status| status.is_client_error());
        let outcome = match self.status {
            Some(status) if status.is_success() && self.asks_if_idle => return,
            Some(status) if status.is_success() => "done",
            _ if is_refused => "refused",
            _ => "unknown",
        };
        let fields = self.fields.join(" ");
        tracing::info!(
            target: AUDIT,
            by = self.by,
            method = %self.method,
            path = %Safe(if is_refused { &self.route } else { &self.path }),
            change = %Safe(if is_refused { "" } else { &fields }),
            status = self.status.map(|status| status.as_u16()),
            outcome,
            "audit"
        );
    }
}

/// Passes the request to `handle`, and logs it with its outcome. `by` is the name of the request's role.
pub(super) async fn record<F: Future<Output = Response>>(
    by: &'static str,
    request: Request,
    handle: impl FnOnce(Request) -> F,
) -> Response {
    // Only requests that have matched a route get here, so a path without parameters has no text of the client's own.
    let (mut head, body) = request.into_parts();
    let parameters = RawPathParams::from_request_parts(&mut head, &()).await;
    let has_no_parameters = parameters.is_ok_and(|parameters| parameters.iter().next().is_none());
    let route = if has_no_parameters {
        head.uri.path().to_owned()
    } else {
        format!("/{}/*", head.uri.path().split('/').nth(1).unwrap_or_default())
    };
    // The entry logs itself when it is dropped.
    let mut entry = Entry {
        by,
        method: head.method.clone(),
        route,
        path: head.uri.path().to_owned(),
        fields: Vec::new(),
        status: None,
        asks_if_idle: false,
    };

    // If the listener has refused the body as too large or too slow, it still passes the request on, to have it logged.
    let body = match head.extensions.get() {
        Some(RefusedBody(status)) => Err(*status),
        None => to_bytes(body, BODY_BYTES_MAX)
            .await
            .or(Err(StatusCode::PAYLOAD_TOO_LARGE)),
    };
    let response = match body {
        Ok(body) => {
            if entry.path == "/import" {
                // The body of an import is a list of steps, in CBOR instead of JSON.
                let steps = steps::decode(&body).unwrap_or_default();
                entry.fields = describe_steps(&steps);
                entry.asks_if_idle =
                    matches!(&steps[..], [step] if step.action == Action::Check && step.realm == IDLE);
            } else {
                // The handlers skip a byte order mark, so it must not hide the fields from the log.
                let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
                let no_prefix = "";
                describe(
                    no_prefix,
                    &serde_json::from_slice(json).unwrap_or_default(),
                    &mut entry.fields,
                );
            }
            handle(Request::from_parts(head, body.into())).await
        }
        Err(status) => status.into_response(),
    };
    entry.status = Some(response.status());

    // Below `/workspaces`, only a workspace itself can be deleted.
    let is_deletion = entry.method == Method::DELETE && entry.route == "/workspaces/*";
    if !is_deletion || !response.status().is_success() {
        return response;
    }

    // The answer to a deletion has the workspace's final usage totals and may be lost on its way, so the log gets a
    // copy. That answer is small and already in memory, so reading it does not fail.
    let (head, body) = response.into_parts();
    let body = to_bytes(body, BODY_BYTES_MAX).await.unwrap_or_default();
    let document: Value = serde_json::from_slice(&body).unwrap_or_default();
    entry
        .fields
        .extend(document["id"].as_str().map(|id| format!("id={id}")));
    describe("usage.", &document["usage"], &mut entry.fields);
    Response::from_parts(head, body.into())
}

/// The audit log's fields for an import: `ACTION.workspace=NAME` for each step about a workspace. Namespaces and
/// inboxes are named after keys, so they are only counted.
fn describe_steps(steps: &[Step]) -> Vec<String> {
    let mut fields = Vec::new();
    let mut counts = BTreeMap::<_, usize>::new();
    for step in steps.iter().filter(|step| step.realm.len() <= TEXT_BYTES_MAX) {
        let action = match step.action {
            Action::Add if step.replace => "replace",
            action => action.name(),
        };
        match (Tenant::of(&step.realm()), workspace_name(&step.realm)) {
            (_, Some(name)) => fields.push(format!("{action}.workspace={name}")),
            (Some(Tenant::Namespace), _) => *counts.entry((action, "namespaces")).or_default() += 1,
            (Some(Tenant::Inbox(_)), _) => *counts.entry((action, "inboxes")).or_default() += 1,
            _ => {}
        }
    }

    fields.extend(
        counts
            .iter()
            .map(|((action, kind), count)| format!("{action}.{kind}={count}")),
    );
    fields
}

/// Adds `name=value` for each field of a JSON object, or only `name` if the value is not to be logged. The fields of a
/// nested object are named `outer.inner`.
fn describe(prefix: &str, object: &Value, fields: &mut Vec<String>) {
    for (name, value) in object.as_object().into_iter().flatten() {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        if !is_plain || name.len() > NAME_BYTES_MAX || fields.len() >= FIELDS_MAX {
            continue;
        }
        match value {
            Value::Object(_) if prefix.is_empty() => describe(&format!("{name}."), value, fields),
            Value::String(text)
                if (prefix == "limits." || PUBLIC_FIELDS.contains(&name.as_str()))
                    && text.len() <= TEXT_BYTES_MAX =>
            {
                fields.push(format!("{prefix}{name}={text}"));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => fields.push(format!("{prefix}{name}={value}")),
            _ => fields.push(format!("{prefix}{name}")),
        }
    }
}
