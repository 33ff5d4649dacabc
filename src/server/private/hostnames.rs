//! `/hostnames`: which node serves each workspace whose name is a DNS name. A load balancer that follows this list
//! sends clients straight to their workspace's owner (docs/operating/cluster.md). The list needs only the
//! cluster's map and the workspaces' names, so no workspace is loaded for it.

use super::{Surface, listing};
use crate::base::http::body::Refusal;
use crate::base::http::query::Query;
use crate::config::sections::tls::dns_name;
use crate::server::running::Running;
use axum::extract::{RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use drover_storage::cluster::{NodeId, Owner, Slot, View};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const WAIT_S_MAX: usize = 60;
/// How often a long-polling request checks whether the list has changed.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The state that the `/hostnames` list depends on: this node's view of the cluster, and the version of the list of
/// workspaces.
struct Source {
    view: Option<Arc<View>>,
    names_version: u64,
}

impl Source {
    fn now(running: &Running) -> Self {
        Self {
            view: running.member.as_ref().and_then(|member| member.node.view()),
            names_version: running.directory.realms_version(),
        }
    }

    /// The list's ETag. It changes with the workspaces' names, the cluster's map, and the slots that this node has
    /// stopped serving, whose workspaces it no longer lists as its own. Under one version of the map such slots are
    /// only ever added, so their number is enough to detect a change.
    fn tag(&self) -> String {
        let view = self.view.as_ref();
        let (node, map_version, stopped) = view.map_or((0, 0, 0), |view| {
            (view.me.0, view.map.version, view.stopped.iter().count())
        });
        format!("\"{node:x}-{map_version}-{stopped}-{}\"", self.names_version)
    }

    fn owner(&self, slot: Slot, only_here: bool) -> Option<NodeId> {
        let view = self.view.as_ref()?;
        match view.owner(slot) {
            Owner::Here(_) => Some(view.me),
            Owner::There(node) if !only_here => Some(node),
            _ => None,
        }
    }

    fn list(&self, running: &Running, only_here: bool) -> String {
        let mut list = String::new();
        for realm in running.directory.realms() {
            if let Some(node) = self.owner(Slot::of(&realm), only_here)
                && let Some(name) = dns_name(&running.config, &realm)
            {
                let _ = writeln!(list, "{name} {node}");
            }
        }
        list
    }
}

/// `GET /hostnames`. With `If-None-Match`, the request waits up to `wait` seconds for the list to change.
pub(super) async fn list(
    State(surface): State<Arc<Surface>>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, Refusal> {
    let query = Query::parse(query.as_deref(), &["node", "wait"])?;
    let only_here = query.word("node", [("self", ())])?.is_some();
    let wait = Duration::from_secs(query.number("wait", 0..=WAIT_S_MAX)?.unwrap_or(0) as u64);
    let running = surface.running.clone();
    let deadline = Instant::now() + wait;
    let refreshed = tokio::spawn(async move { surface.names.refresh(&surface.running).await });

    match headers.get(header::IF_NONE_MATCH) {
        // A long poll does not wait for the refresh of the workspace names. A dead node delays that refresh, and the
        // client must learn promptly which node has taken over from it.
        Some(known) => {
            while Source::now(&running).tag() == *known {
                if Instant::now() >= deadline || running.is_stopping() {
                    return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, known.clone())]).into_response());
                }
                sleep(LOOK_EVERY).await;
            }
        }
        None => refreshed
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(listing::refusal)?,
    }

    let source = Source::now(&running);
    let tag = source.tag();
    let list = tokio::task::spawn_blocking(move || source.list(&running, only_here)).await;
    let list = list.map_err(|error| listing::refusal(error.into()))?;
    Ok(([(header::ETAG, tag)], list).into_response())
}
