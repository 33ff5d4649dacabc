//! `/hostnames`: which node serves each workspace whose name is a DNS name. A load balancer that follows it sends clients
//! straight to their owner (docs/operating/load-balancer.md). It needs only the map and the list of names, so it loads no workspace.

use super::{Surface, listing};
use crate::base::config::sections::tls::dns_name;
use crate::base::http::body::Refusal;
use crate::base::http::query::Query;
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
/// How often a request that waits looks for a change.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// What a list is made of.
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

    /// The list's ETag. Under one version of the map a node can only stop more slots, so their number is enough.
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
        // A node that has died holds up the names, and must not hold up the news of its successor.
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
