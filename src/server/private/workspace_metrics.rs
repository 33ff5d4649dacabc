//! `/metrics/workspaces`: the workspaces that are nearest to a limit on storage, and those that were refused most in the
//! last minutes, for Prometheus (docs/reference/monitoring.md).
//!
//! These series name tenants, so the route needs a credential and lists a bounded number of them. It goes through the
//! same rows as a sorted list, and loads no workspace. In a cluster, each node lists the workspaces that it serves, so
//! that a node which is down hides only its own.

use super::nodes::default_limit;
use super::ranking::storage_limits;
use super::{Surface, listing};
use crate::base::http::body::Refusal;
use crate::base::http::query::Query;
use crate::config::Config;
use crate::protocols::weald::inspect;
use crate::server::rows::{self, ROWS_MAX};
use axum::extract::{RawQuery, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use drover_common::prometheus::{self, Page, Samples, gauge};
use drover_engine::weald::metrics;
use drover_engine::weald::tenant::rows::{Activity, Contents, Row};
use drover_engine::weald::tenant::{self, LIMIT_MAX, Limit};
use drover_engine::weald::workspace_id;
use drover_storage::RealmId;
use drover_storage::cluster::Slot;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most workspaces that are listed for their fullness, and as many again for their refusals, unless the request says
/// otherwise. A workspace has about a dozen series.
const LISTED_DEFAULT: usize = 100;
/// The most that a request may ask for.
const LISTED_MAX: usize = 1000;

/// What the page shows of one workspace.
#[derive(Clone)]
struct Workspace {
    realm: RealmId,
    contents: Contents,
    activity: Activity,
    recent_refusals: Vec<(metrics::Limit, u64)>,
}

impl Workspace {
    /// `None` if the workspace is absent, damaged or being deleted.
    fn of(row: Row) -> Option<Self> {
        let (contents, _) = row.figures()?;
        if row.unlisted.is_some() || contents.state == tenant::State::Deleting {
            return None;
        }
        Some(Self {
            realm: row.realm,
            contents,
            activity: row.activity,
            recent_refusals: row.recent_refusals,
        })
    }

    /// The recent refusals, apart from those at the limit on devices. A workspace whose seats are all taken is not in
    /// trouble, so it must not push one that is off the page.
    fn troubling_refusals(&self) -> u64 {
        let refusals = self.recent_refusals.iter();
        let troubling = refusals.filter(|(limit, _)| *limit != metrics::Limit::WorkspaceDevices);
        troubling.map(|(_, count)| *count).fold(0, u64::saturating_add)
    }

    /// The workspace's use of each limit that the operator can set.
    fn uses(&self) -> [(Limit, u64); Limit::ALL.len()] {
        [
            (Limit::LogBytes, self.contents.log_bytes),
            (Limit::MediaBytes, self.contents.media_bytes),
            (Limit::Devices, self.contents.devices.into()),
            (Limit::Connections, self.activity.connections),
            (Limit::Calls, self.activity.calls),
            (Limit::IngressBytesPerMinute, self.activity.ingress_bytes),
        ]
    }
}

/// The workspaces with the highest figures so far. Ties are ordered by name.
struct Highest {
    count_max: usize,
    workspaces: BTreeMap<(Reverse<u64>, RealmId), Workspace>,
}

impl Highest {
    fn new(count_max: usize) -> Self {
        Self {
            count_max,
            workspaces: BTreeMap::new(),
        }
    }

    fn offer(&mut self, figure: u64, workspace: &Workspace) {
        let place = (Reverse(figure), workspace.realm.clone());
        if self.workspaces.len() == self.count_max {
            if self
                .workspaces
                .last_key_value()
                .is_some_and(|(last, _)| *last < place)
            {
                return;
            }
            self.workspaces.pop_last();
        }
        self.workspaces.insert(place, workspace.clone());
    }
}

/// `GET /metrics/workspaces`.
pub(super) async fn page(
    State(surface): State<Arc<Surface>>,
    RawQuery(query): RawQuery,
) -> Result<Response, Refusal> {
    let query = Query::parse(query.as_deref(), &["limit"])?;
    let count_max = query.number("limit", 1..=LISTED_MAX)?.unwrap_or(LISTED_DEFAULT);

    let workspaces = select(&surface, count_max).await.map_err(listing::refusal)?;
    let page = render(&workspaces, &surface.running.current());
    Ok(([(header::CONTENT_TYPE, prometheus::CONTENT_TYPE)], page.0).into_response())
}

/// The `count_max` fullest workspaces that this node serves, and as many of its most refused ones, ordered by name.
///
/// # Errors
/// If the store does not answer, or a slot leaves this node meanwhile.
async fn select(surface: &Surface, count_max: usize) -> anyhow::Result<Vec<Workspace>> {
    let running = &surface.running;
    let limits = storage_limits(&running.current());
    surface.names.refresh(running).await?;
    let slots = running.link().map(listing::own_slots).transpose()?;

    let mut fullest = Highest::new(count_max);
    let mut most_refused = Highest::new(count_max);
    let mut last = workspace_id("");
    loop {
        let mut rows = Row::after(&running.directory, &last, ROWS_MAX);
        let Some(end) = rows.last() else { break };
        last = end.realm.clone();
        if let Some(slots) = &slots {
            rows.retain(|row| slots.contains(Slot::of(&row.realm)));
        }

        let rows = rows::read(running, rows::ask_shards(running, rows).await?).await?;
        for workspace in rows.into_iter().filter_map(Workspace::of) {
            fullest.offer(workspace.contents.fullness(&limits), &workspace);
            if !workspace.recent_refusals.is_empty() {
                most_refused.offer(workspace.troubling_refusals(), &workspace);
            }
        }
        tokio::task::yield_now().await;
    }

    // A workspace may be among both, and Prometheus refuses a series that appears twice.
    let mut selected = Vec::from_iter(fullest.workspaces.into_values());
    selected.extend(most_refused.workspaces.into_values());
    selected.sort_by(|a, b| a.realm.cmp(&b.realm));
    selected.dedup_by(|a, b| a.realm == b.realm);
    Ok(selected)
}

fn render(workspaces: &[Workspace], config: &Config) -> Page {
    let mut used = Samples::default();
    let mut limits = Samples::default();
    let mut refusals = Samples::default();
    for workspace in workspaces {
        let contents = &workspace.contents;
        let labels = |limit| [("workspace", inspect::name(&workspace.realm)), ("limit", limit)];
        let mut add = |name, amount: Option<u64>, limit: Option<u64>| {
            if let Some(amount) = amount {
                used.push(&labels(name), amount as f64);
            }
            if let Some(limit @ ..LIMIT_MAX) = limit {
                limits.push(&labels(name), limit as f64);
            }
        };

        for (limit, amount) in workspace.uses() {
            let in_force = contents.own_limit(limit).or(default_limit(config, limit));
            add(limit.as_str(), Some(amount), in_force);
        }
        let control_limit = contents.control_limit(&storage_limits(config));
        add("control_bytes", contents.control_bytes, Some(control_limit));

        for (limit, count) in &workspace.recent_refusals {
            refusals.push(&labels(limit.label()), *count as f64);
        }
    }

    let mut page = Page::default();
    #[rustfmt::skip]
    page.add([
        gauge("drover_workspace_used", used, "A workspace's use of each limit, in that limit's unit."),
        gauge("drover_workspace_limit", limits, "Each limit that is in force for a workspace, unless it is unlimited."),
        gauge("drover_workspace_recent_refusals", refusals, "How often a limit has refused a workspace's clients in the last five to six minutes."),
    ]);
    page
}
