//! The private listener (docs/reference/monitoring.md): liveness, readiness, metrics and operator routes. It speaks
//! plain HTTP and must not be exposed publicly. Operator routes are served only here and, to other nodes, over the
//! cluster's links.
//!
//! `/healthz`, `/servingz`, `/metrics`, `/openapi.json`, `/console` and the verdict of `/readyz` need no credential. The routes
//! that commands use, and `/quic/connections`, accept a token or the content of `operator.key`. The other operator routes, and
//! the details of `/readyz`, need a token, and do not exist without one. The read token works only for GET and HEAD.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`access`], [`audit`] | who may use a route; the log of changes |
//! | [`connections`] | `/connections` |
//! | [`console`], [`nodes`] | `/console`; the figures that it plots |
//! | [`failures`] | `/failures`, and the failures in a workspace's document |
//! | [`ready`] | `/readyz` and `/servingz` |
//! | [`mod@metrics`] | `/metrics` |
//! | [`workspace_metrics`] | `/metrics/workspaces` |
//! | [`mod@sweep`] | `/gc/sweep` |
//! | [`erase`] | `/erase` |
//! | [`workspaces`] | `/workspaces` |
//! | [`expected_id`] | refusing a change that was meant for an earlier workspace of the same name |
//! | [`listing`], [`ranking`] | listing all workspaces or a page of them; selecting and sorting the workspaces of a page |
//! | [`hostnames`] | `/hostnames` |
//! | [`transfer`] | `/export` and `/import` |
//! | [`store_version`] | what these routes show of the store's version |
//! | [`quic`] | what these routes show of QUIC |
//! | [`link`] | the metrics of the links to other nodes |
//! | [`process`] | process and disk metrics |

mod access;
mod audit;
mod connections;
mod console;
mod erase;
mod expected_id;
mod failures;
mod hostnames;
mod link;
mod listing;
mod metrics;
mod nodes;
mod process;
mod quic;
mod ranking;
mod ready;
pub(crate) mod store_version;
mod sweep;
#[cfg(test)]
mod tests;
pub(super) mod transfer;
mod workspace_metrics;
mod workspaces;

use crate::base::http::body::{Body, Refusal};
use crate::base::http::{peers, sorted};
use crate::base::store_id::StoreId;
use crate::failure::write_hint;
use crate::protocols::weald::blob;
use crate::server::running::Running;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use drover_common::prometheus;
use drover_storage::embedded::OpenError;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;

/// The program name that existing monitoring of `wealdrelay` expects.
const PROGRAM: &str = "wealdrelay";
/// The program name and version.
const BUILD: &str = concat!("wealdrelay ", env!("CARGO_PKG_VERSION"));

/// The response with the OpenAPI description of all routes. Add every new route or field to that file too.
const OPENAPI: ([(&str, &str); 1], &str) = (
    [("content-type", "application/json")],
    include_str!("private/openapi.json"),
);

/// The state shared by all handlers.
struct Surface {
    running: Arc<Running>,
    pending_imports: Arc<transfer::PendingImports>,
    /// The hash of `operator.key`.
    key: blake3::Hash,
    /// Identifies the store for which that key is accepted.
    store_id: Option<StoreId>,
    store_size: nodes::StoreSize,
    names: listing::Names,
    name_locks: expected_id::NameLocks,
}

/// All routes. `key` is the content of `operator.key`, which is accepted only in requests for the store `store_id`.
pub(crate) fn router(running: Arc<Running>, key: &str, store_id: Option<StoreId>) -> Router {
    let surface = Arc::new(Surface {
        store_id,
        running,
        pending_imports: Arc::default(),
        key: blake3::hash(key.as_bytes()),
        store_size: nodes::StoreSize::default(),
        names: listing::Names::default(),
        name_locks: expected_id::NameLocks::default(),
    });
    let for_token_or_key = token_or_key_routes(&surface.running);
    let for_token_only = token_only_routes(&surface.running);

    // Requests from other nodes need no credential, since the link admits only nodes that know the node secret.
    let for_peers = surface.running.link().map(|link| {
        let routes = for_token_or_key.clone().merge(for_token_only.clone());
        let routes = routes.merge(listing::peer_routes());
        let routes = routes.merge(connections::peer_routes());
        let routes = routes.merge(failures::peer_routes());
        let routes = routes.route(transfer::PEER_PATH, post(transfer::for_peer));
        let routes = routes.route(transfer::SAVE_PATH, post(transfer::save_for_peer));
        let routes = routes.route(nodes::PATH, get(nodes::for_peer));
        peers::serve(link, routes.with_state(surface.clone()))
    });

    let token_only = middleware::from_fn_with_state(surface.clone(), access::token_only);
    // A `route_layer` guards only the routes that were added before it.
    let routes = for_token_or_key
        .merge(connections::routes())
        .route("/nodes", get(nodes::all))
        .route("/failures", get(failures::list))
        .route("/metrics/workspaces", get(workspace_metrics::page))
        .route("/hostnames", get(hostnames::list))
        .route("/quic/connections", get(quic_connections))
        .route("/snapshot", post(snapshot))
        .route("/erase", post(erase::erase))
        .route("/export", post(transfer::export))
        .route("/import", post(transfer::import))
        .route_layer(middleware::from_fn_with_state(
            surface.clone(),
            access::token_or_key,
        ))
        .route("/healthz", get(healthz))
        .route("/servingz", get(servingz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/openapi.json", get(async || OPENAPI))
        .route("/console", get(console::page))
        .route("/console/", get(console::to_page))
        .route("/console/{file}", get(console::file))
        .merge(for_token_only.route_layer(token_only))
        .fallback(failures::not_found)
        .layer(Extension(surface.running.link().cloned()))
        // No handler reads this extension. Other nodes are answered only while it is kept alive.
        .layer(Extension(for_peers))
        .with_state(surface);

    // A router's layers run after it has chosen the route. `name_from_query` rewrites the path, so it goes on an outer
    // router, where it runs before the route is chosen.
    Router::new()
        .fallback_service(routes)
        .layer(middleware::map_request(workspaces::name_from_query))
}

/// The routes about the whole cluster that accept a token or `operator.key`.
fn token_or_key_routes(running: &Running) -> Router<Arc<Surface>> {
    let tell_of_rise = middleware::from_fn_with_state(running.store.clone(), store_version::tell_of_rise);
    let mut router = workspaces::routes().route_layer(tell_of_rise);
    if let Some(media) = running.media.get() {
        router = router.merge(blob::routes::commands(media.clone()));
    }
    for routes in running.services().filter_map(|service| service.operator_routes()) {
        router = router.merge(routes.with_state(()));
    }
    router
}

/// The routes that require the operator token or the read token, and do not accept `operator.key`.
fn token_only_routes(running: &Running) -> Router<Arc<Surface>> {
    let media = running.media.get().cloned();
    Router::new()
        .route("/version", get(version))
        .route("/admitted", get(admitted))
        .route(
            "/gc/sweep",
            peers::at_owner(peers::first_slot, post(sweep::sweep)),
        )
        .merge(media.map(blob::routes::operator).unwrap_or_default())
}

async fn healthz(State(surface): State<Arc<Surface>>) -> (StatusCode, &'static str) {
    if surface.running.has_failed() {
        (StatusCode::SERVICE_UNAVAILABLE, "failed\n")
    } else {
        (StatusCode::OK, "ok\n")
    }
}

async fn servingz(State(surface): State<Arc<Surface>>) -> (StatusCode, &'static str) {
    if ready::is_serving(&surface.running) {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not serving\n")
    }
}

async fn readyz(State(surface): State<Arc<Surface>>, headers: HeaderMap) -> Response {
    let ready = ready::Readiness::probe(&surface.running).await;
    let status = if ready.verdict {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let document = if surface.token_role(&headers).is_some() {
        ready.document(&surface.running).await
    } else {
        json!({ "ok": ready.verdict, "ready": ready.verdict })
    };
    (status, sorted(document)).into_response()
}

async fn metrics(State(surface): State<Arc<Surface>>) -> Response {
    let ready = ready::Readiness::probe(&surface.running).await;
    let running = surface.running.clone();
    let frozen_groups = running.frozen(ready.database.is_ok()).await.len();
    // Rendering the page reads files, which blocks.
    match tokio::task::spawn_blocking(move || metrics::page(&running, &ready, frozen_groups)).await {
        Ok(page) => ([(header::CONTENT_TYPE, prometheus::CONTENT_TYPE)], page).into_response(),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

async fn quic_connections(State(surface): State<Arc<Surface>>) -> Response {
    match tokio::task::spawn_blocking(move || quic::connections(&surface.running)).await {
        Ok(connections) => sorted(connections).into_response(),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

async fn version(State(surface): State<Arc<Surface>>) -> Json<Value> {
    let running = &surface.running;
    sorted(json!({
        "name": PROGRAM,
        "version": env!("CARGO_PKG_VERSION"),
        "digest": running.digest,
        "comparable": running.config.image_digest().is_some(),
    }))
}

/// `GET /admitted`: the number of entries in each workspace's newest access set, summed over all workspaces.
async fn admitted(State(surface): State<Arc<Surface>>) -> Response {
    match listing::all(&surface.running).await {
        Ok(all) => {
            let admitted: u64 = all.iter().map(|summary| u64::from(summary.entries)).sum();
            sorted(json!({ "admitted": admitted })).into_response()
        }
        Err(error) => listing::refusal(error).into_response(),
    }
}

/// `{"folder": …}`: copies the store into a folder on this machine, which must be missing or empty.
async fn snapshot(State(surface): State<Arc<Surface>>, body: Bytes) -> Result<Response, Refusal> {
    let body = Body::parse(&body, &["folder"])?;
    let folder: PathBuf = body.required("folder", "an absolute path")?;
    if !folder.is_absolute() {
        return Err(body.refuse("\"folder\" must be an absolute path"));
    }
    Ok(match surface.running.snapshot(folder).await {
        Ok(Some(Ok(copied))) => (StatusCode::CREATED, body.reply(copied)).into_response(),
        Ok(Some(Err(error))) => {
            let hint = match &error {
                OpenError::Io { error, .. } => write_hint(error),
                _ => "",
            };
            (StatusCode::CONFLICT, format!("{error}{hint}\n")).into_response()
        }
        Ok(None) => (StatusCode::CONFLICT, "a copy is being made\n").into_response(),
        Err(error) => {
            tracing::error!(%error, "copying the store ended early");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    })
}
