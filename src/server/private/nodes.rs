//! `/nodes`: the figures of every node, for the console, `drover top` (docs/operating/hosting.md) and `drover bench`. They are
//! polled, so unlike `/metrics` they probe nothing, wake no shard, and cost the same with any number of workspaces and connections.

use super::access::Role;
use super::metrics::sum;
use super::{Surface, peers, process};
use crate::base::http::sorted;
use crate::config::{Config, Key};
use crate::protocols::weald::inspect;
use crate::server::running::Running;
use axum::extract::State;
use axum::http::Method;
use axum::{Extension, Json};
use drover_engine::core::Destination;
use drover_engine::weald::tenant::Limit;
use drover_storage::Health;
use drover_storage::cluster::NodeId;
use drover_transport::Relay;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The route at which other nodes ask for this node's figures.
pub(super) const PATH: &str = "/peer/figures";
/// How long to wait for another node's figures. A slower node is reported as unreachable, so that the others are still
/// shown.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Adding up the store's files takes time in proportion to its size, so the sum is reused for this long.
const STORE_BYTES_KEPT: Duration = Duration::from_secs(5);

/// The size of the embedded store, and when it was read.
#[derive(Default)]
pub(super) struct StoreSize(Mutex<Option<(Instant, u64)>>);

impl StoreSize {
    /// The size of the store's files, read again if the last sum is too old. Blocks.
    fn bytes(&self, running: &Running) -> u64 {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.take_if(|(at, _)| at.elapsed() > STORE_BYTES_KEPT);
        let read = || (Instant::now(), process::folder_bytes(&running.store_dir()));
        let (_, bytes) = known.get_or_insert_with(read);
        *bytes
    }
}

pub(super) async fn all(
    State(surface): State<Arc<Surface>>,
    Extension(role): Extension<Role>,
) -> Json<Value> {
    let member = surface.running.member.as_ref();
    let nodes = match member.and_then(|member| member.node.view()) {
        None => vec![local(surface.clone()).await],
        Some(view) => {
            // A node that is joining, or was fenced, is not among the map's members, so this node's id is added
            // explicitly.
            let mut ids = Vec::from_iter(view.map.members.iter().map(|member| member.id).chain([view.me]));
            ids.sort();
            ids.dedup();
            let nodes = ids.into_iter().map(async |id| {
                let mut node = if id == view.me {
                    local(surface.clone()).await
                } else {
                    remote(&surface.running, id).await.unwrap_or_else(unreachable)
                };

                let member = view.map.members.iter().find(|member| member.id == id);
                node["id"] = id.to_string().into();
                node["address"] = member.and_then(|it| Some(it.address?.to_string())).into();
                let slots = view.map.slots.iter().enumerate();
                let owned = slots.filter(|(_, slot)| slot.node == Some(id));
                let numbers = Vec::from_iter(owned.map(|(number, _)| number));
                node["slots"] = numbers.len().into();
                node["slot_numbers"] = numbers.into();
                node
            });
            join_all(nodes).await
        }
    };
    sorted(json!({
        "hostname": surface.running.config.hostname(),
        "first_workspace": surface.running.first().as_ref().map(inspect::name),
        "may_change": role.may_change(),
        "default_limits": default_limits(&surface.running.current()),
        "nodes": nodes,
    }))
}

/// The default limits by name. JSON `null` means no limit.
fn default_limits(config: &Config) -> Value {
    let named = |limit: &Limit| (limit.as_str(), default_limit(config, *limit));
    Limit::ALL.iter().map(named).collect()
}

/// The limit that applies to a workspace that has none of its own. `None` means no limit.
pub(super) fn default_limit(config: &Config, limit: Limit) -> Option<u64> {
    match limit {
        Limit::LogBytes => config.bytes(Key::MaxLogGb),
        Limit::MediaBytes => config.bytes(Key::MaxStorageGb),
        Limit::IngressBytesPerMinute => config.bytes(Key::WorkspaceIngressBytesPerMinute),
        Limit::Connections => config.limit(Key::WorkspaceConnections),
        Limit::Calls => config.limit(Key::WorkspaceCalls),
        _ => None,
    }
}

/// The settings with which this node refuses load, by name. A limit is a number, or `null` if it is off, and a switch is
/// a boolean. `drover bench` compares them with what a run needs.
fn limits(config: &Config) -> Value {
    let numbers = [
        Key::MaxConnections,
        Key::MaxConcurrentCalls,
        Key::SendFramesPerMinute,
        Key::SendBytesPerMinute,
        Key::GroupIngressBytesPerMinute,
        Key::GroupBacklogBytes,
        Key::LiveFramesPerMinute,
    ];
    let numbers = numbers.map(|key| (key.name(), json!(config.limit(key))));
    let switches = [Key::Calls, Key::Live, Key::Lab].map(|key| (key.name(), json!(config.on(key))));
    Value::from_iter(numbers.into_iter().chain(switches))
}

/// The handler of [`PATH`]: returns this node's figures to another node, as JSON.
pub(super) async fn for_peer(State(surface): State<Arc<Surface>>) -> Json<Value> {
    Json(local(surface).await)
}

fn unreachable() -> Value {
    json!({ "id": null, "state": "unreachable" })
}

async fn remote(running: &Running, id: NodeId) -> Option<Value> {
    let asked = peers::ask(running.link()?, Destination::Node(id), &Method::GET, PATH, b"");
    let response = tokio::time::timeout(TIMEOUT, asked).await.ok()?;
    let figures: Value = serde_json::from_slice(response.body()).ok()?;
    figures.is_object().then_some(figures)
}

async fn local(surface: Arc<Surface>) -> Value {
    let read = tokio::task::spawn_blocking(move || figures(&surface));
    read.await.ok().flatten().unwrap_or_else(unreachable)
}

/// This node's figures. `None` while the shards do not run. Blocks.
fn figures(surface: &Surface) -> Option<Value> {
    let running = &*surface.running;
    let store_bytes = running
        .config
        .store_dir()
        .map(|_| surface.store_size.bytes(running));
    let counters = running.counters()?;
    let transport = &counters.transport;
    let engines = &counters.engines;

    let shards = running.with_relay(Relay::busy_seconds)?.into_iter().zip(engines);
    let shards =
        shards.map(|(busy, engine)| json!({ "busy_seconds": busy, "connections": engine.ready.get() }));
    let (uploaded, downloaded) = running.media.get().map_or((0, 0), |media| media.moved());
    // The infinite upper bound of the histogram's last bucket becomes `null` in JSON.
    let commits = running.with_relay(Relay::commit_durations)?.buckets.into_iter();
    let commits = commits.map(|(bound, count)| json!({ "up_to_seconds": bound, "count": count }));

    Some(json!({
        // In a cluster, the handler that collects all nodes' figures fills in the id.
        "id": null,
        "state": state(running),
        "release": env!("CARGO_PKG_VERSION"),
        "started_ms": running.started.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        "uptime_seconds": running.started.elapsed().unwrap_or_default().as_secs_f64(),
        "connections": transport.connections,
        "calls": running.calls_open(),
        "envelopes": sum(engines, |engine| &engine.envelopes_accepted),
        "fanout_frames": sum(engines, |engine| &engine.fanout_frames),
        "media_frames": sum(engines, |engine| &engine.media_forwarded),
        "bytes_in": transport.bytes_in + uploaded,
        "bytes_out": transport.bytes_out + downloaded,
        "log_bytes": sum(engines, |engine| &engine.log_bytes),
        "store_bytes": store_bytes,
        "store_free_bytes": store_bytes.and_then(|_| process::free_bytes(&running.store_dir())),
        "memory_bytes": process::resident_bytes(),
        "cpu_seconds": process::cpu_seconds(),
        "cores": std::thread::available_parallelism().map_or(1, usize::from),
        "open_files_max": process::open_files_max(),
        "limits": limits(&running.current()),
        "shards": Vec::from_iter(shards),
        "commits": Vec::from_iter(commits),
    }))
}

fn state(running: &Running) -> &'static str {
    match (&running.member, running.store.health()) {
        _ if running.is_stopping() => "stopping",
        (Some(member), _) if !member.is_ready() => member.state(),
        (_, Health::Failed(_)) => "failed",
        (_, Health::Degraded(_)) => "degraded",
        _ if !running.writes() => "read_only",
        _ => "live",
    }
}
