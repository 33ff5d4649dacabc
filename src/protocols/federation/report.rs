//! What the operator routes and the commands show of a hub.

use drover_client::clock::now_ms;
use drover_engine::federation::routing_log;
use drover_storage::{Store, StoreError};
use drover_wire::federation::text::format_time;
use drover_wire::federation::{Peer, Uuid};
use serde_json::{Value, json};

/// Whether a peer is trusted now, in a word.
pub(crate) fn standing(peer: &Peer) -> &'static str {
    match (peer.revoked, peer.is_current(now_ms())) {
        (true, _) => "revoked",
        (_, false) => "expired",
        _ => "active",
    }
}

/// Reads one page of the hub's routing log, starting after the sequence number `after`, as JSON. `rows` has the entries
/// that are younger than `retention_ms`. `next` is the `after` for the next page, or null at the end.
pub(crate) fn log_page(store: &dyn Store, after: u64, retention_ms: u64) -> Result<Value, StoreError> {
    let page = routing_log(store, after)?;
    let since_ms = now_ms().saturating_sub(retention_ms);

    let rows = page
        .iter()
        .filter(|(_, route)| route.logged_ms > since_ms)
        .map(|(_, route)| {
            json!({
                "event_id": Uuid(route.event_id).to_string(),
                "origin_edge": route.origin_edge,
                "target_edge": route.target_edge,
                "created_at": route.created_at,
                "logged_at": format_time(route.logged_ms),
            })
        });
    let next = page.last().map(|(seq, _)| *seq);
    Ok(json!({ "rows": rows.collect::<Value>(), "next": next }))
}
