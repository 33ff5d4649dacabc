//! The hub as a service of the process: listeners, trust reload, metrics and operator routes.

use super::reload::Watcher;
use super::report;
use crate::base::http::peers::{at_owner, first_slot};
use crate::base::logging::Safe;
use crate::base::random;
use crate::config::Key;
use crate::config::sections::federation as settings;
use crate::failure::Failure;
use crate::protocols::disks::{self, Held};
use crate::protocols::service::{Service, Setup, unraised};
use arc_swap::ArcSwap;
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use drover_common::process::threads::needed_task;
use drover_common::prometheus::{Page, by, counter, gauge};
use drover_engine::core::Counter;
use drover_engine::federation::{Config, EdgeMetrics, Hub, Metrics, reconfigure, trust_update};
use drover_storage::Store;
use drover_transport::{ConnectionLimit, Relay, federation as front_end};
use drover_wire::federation::Trust;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// A per-edge metric: name, Prometheus type, accessor and help text.
type Figure = (
    &'static str,
    &'static str,
    fn(&EdgeMetrics) -> &Counter,
    &'static str,
);

#[rustfmt::skip]
const FIGURES: [Figure; 10] = [
    ("connected", "gauge", |e| &e.connected, "1 while the edge is connected."),
    ("outbox_entries", "gauge", |e| &e.outbox_count, "Envelopes waiting for the edge."),
    ("outbox_bytes", "gauge", |e| &e.outbox_bytes, "Bytes waiting for the edge."),
    ("accepted", "counter", |e| &e.accepted, "Envelopes from the edge that were stored durably."),
    ("duplicate", "counter", |e| &e.duplicate, "Envelopes from the edge that had been accepted before."),
    ("refused", "counter", |e| &e.refused, "Envelopes from the edge that were refused."),
    ("verifications", "counter", |e| &e.verifications, "Envelope signatures checked."),
    ("delivered", "counter", |e| &e.delivered, "Deliveries sent, including repeats."),
    ("rejected", "counter", |e| &e.rejected, "Deliveries that the edge rejected."),
    ("dropped", "counter", |e| &e.dropped, "Entries expired, replaced, damaged or from a revoked origin."),
];

struct Shared {
    config: Arc<Config>,
    metrics: Arc<Metrics>,
    trust: ArcSwap<Trust>,
    /// Whether the latest reload of the trust file succeeded.
    trust_valid: AtomicBool,
}

struct HubService {
    shared: Arc<Shared>,
    store: Arc<dyn Store>,
    limit: Arc<ConnectionLimit>,
    watcher: Mutex<Option<Watcher>>,
}

/// Adds the hub to a relay that is about to start.
pub(crate) fn attach(setup: &mut Setup<'_>) -> Result<Box<dyn Service>, Failure> {
    let settings = setup.config;
    let store = setup.store.clone();
    let config = Arc::new(settings::hub(settings, store.first_seq())?);
    let (watcher, trust) = Watcher::new(settings)?;

    let address = settings.address(Key::FederationListen).to_string();
    let key = settings::max_connections_key(settings);
    // The limit is given its setting's name for the log line about a refused connection.
    let limit = ConnectionLimit::new(settings.limit(key)).set_by(key.name());
    let mut websocket = front_end::websocket(address, setup.tls.clone(), &config);
    for route in &mut websocket.routes {
        route.limit = Some(limit.clone());
    }
    let listen = setup.listen(Key::FederationListen.name, websocket)?;

    let quic = match settings::quic_address(settings) {
        Some(address) => {
            let mut quic = front_end::quic(address, setup.tls.clone(), &config);
            quic.application.limit = Some(limit.clone());
            setup.listen(Key::FederationListenQuic.name, quic)?.to_string()
        }
        None => "off".into(),
    };

    let id = Safe(config.identity.edge_id());
    tracing::info!(%id, listen = %Safe(listen), quic = %Safe(quic), "federation hub listening; it can read envelope bodies");

    let shared = Arc::new(Shared {
        config,
        metrics: Arc::default(),
        trust: ArcSwap::from_pointee(trust),
        trust_valid: true.into(),
    });

    // A hub that runs alone has no neighbour to leave room for.
    let mut disk_budget = None;
    if setup.alone.is_none() {
        let metrics = shared.metrics.clone();
        disk_budget = disks::budget_for_queues(settings, move || held(&metrics))?;
    }

    let hub = shared.clone();
    setup.relay.add_protocol(move |shard| {
        let rules = Hub::new(
            hub.config.clone(),
            hub.trust.load_full(),
            hub.metrics.clone(),
            shard,
            random(),
        );
        Box::new(rules.with_disk_budget(disk_budget.clone()))
    });

    Ok(Box::new(HubService {
        shared,
        store,
        limit,
        watcher: Mutex::new(Some(watcher)),
    }))
}

fn held(metrics: &Metrics) -> Held {
    let edges = metrics.edges();
    Held {
        messages: edges.values().map(|edge| edge.outbox_count.get()).sum(),
        bytes: edges.values().map(|edge| edge.outbox_bytes.get()).sum(),
    }
}

impl Shared {
    fn status(&self) -> Value {
        let trust = self.trust.load();
        let mut edges = self.metrics.edges();
        let hub_id = self.config.identity.edge_id();
        for id in trust.peers.keys().filter(|id| *id != hub_id) {
            edges.entry(id.as_str().into()).or_default();
        }

        let edges = edges.iter().map(|(id, metrics)| {
            let mut edge: Value = FIGURES
                .iter()
                .map(|(name, _, figure, _)| (*name, figure(metrics).get()))
                .collect();
            edge["edge_id"] = json!(**id);
            edge["trust"] = json!(trust.peers.get(&**id).map_or("removed", report::standing));
            edge["connected"] = json!(metrics.connected.get() == 1);
            edge
        });

        json!({
            "hub": self.config.identity.edge_id(),
            "ready": self.metrics.ready.get() == 1,
            "trust_file_valid": self.trust_valid.load(Relaxed),
            "edges": edges.collect::<Value>(),
        })
    }
}

impl Service for HubService {
    fn started(&self, relay: &Relay) {
        let Some(watcher) = self.watcher.lock().ok().and_then(|mut watcher| watcher.take()) else {
            return;
        };

        let post = relay.poster();
        let shared = self.shared.clone();
        let watch = watcher.run(move |trust| {
            shared.trust_valid.store(trust.is_ok(), Relaxed);
            let trust = match trust {
                Ok(trust) => Arc::new(trust),
                Err(error) => return std::future::ready(Err(error)),
            };
            shared.trust.store(trust.clone());
            post(shared.config.home(), trust_update(trust));
            std::future::ready(Ok(()))
        });
        tokio::spawn(needed_task("hub-trust", watch));
    }

    fn reconfigure(&self, relay: &Relay, config: &crate::config::Config) -> Vec<Key> {
        let hub = settings::with_reloaded(Config::clone(&self.shared.config), config);
        relay.post(hub.home(), reconfigure(Arc::new(hub)));
        let ceiling = config.limit(settings::max_connections_key(config));
        Vec::from_iter(unraised(
            Key::FederationMaxConnections,
            relay.set_ceiling(&self.limit, ceiling),
        ))
    }

    fn is_ready(&self) -> bool {
        self.shared.metrics.is_node_ready()
    }

    fn metrics(&self, page: &mut Page) {
        let hub = &self.shared.metrics;
        #[rustfmt::skip]
        page.add([
            gauge("drover_federation_ready", hub.ready.get() == 1, "1 while the hub can accept envelopes."),
            gauge("drover_federation_trust_file_valid", self.shared.trust_valid.load(Relaxed), "1 if the last load of the trust file succeeded, otherwise 0."),
            counter("drover_federation_auth_failures_total", hub.auth_failures.get(), "Handshakes refused."),
            counter("drover_federation_commit_failures_total", hub.commit_failures.get(), "Commits that failed."),
            gauge("drover_federation_connections", self.limit.taken(), "Open connections to the hub."),
            counter("drover_federation_connections_refused_total", self.limit.refused(), "Connections refused at the hub's limit."),
        ]);

        let edges = hub.edges();
        for (name, kind, figure, help) in FIGURES {
            let samples = by("edge", edges.iter().map(|(id, edge)| (&**id, figure(edge).get())));
            if kind == "counter" {
                page.add([counter(&format!("drover_federation_{name}_total"), samples, help)]);
            } else {
                page.add([gauge(&format!("drover_federation_{name}"), samples, help)]);
            }
        }
    }

    fn operator_routes(&self) -> Option<Router> {
        let shared = self.shared.clone();
        let store = self.store.clone();
        let retention_ms = shared.config.routing_log_retention_ms;
        let log = async move |Path(after)| {
            let read = tokio::task::spawn_blocking(move || report::log_page(&*store, after, retention_ms));
            match read.await {
                Ok(Ok(page)) => Ok(Json(page)),
                _ => Err((
                    StatusCode::SERVICE_UNAVAILABLE,
                    "the routing log cannot be read\n",
                )),
            }
        };

        let metrics = shared.metrics.clone();
        let only_here = from_fn(move |request: Request, next: Next| {
            let is_here = metrics.is_served_here();
            async move {
                if is_here {
                    next.run(request).await
                } else {
                    let text = "this node does not serve the hub; try again\n";
                    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
                }
            }
        });

        // The hub runs on the node that owns the first slot. `only_here` is still needed, because the slot may move
        // while a request is forwarded, and no request is forwarded twice.
        let at_hub = |route: MethodRouter| at_owner(first_slot, route.route_layer(only_here.clone()));
        let router = Router::new()
            .route("/federation/log/{after}", at_hub(get(log)))
            .route(
                "/federation/status",
                at_hub(get(async move || Json(shared.status()))),
            );
        Some(router)
    }
}
