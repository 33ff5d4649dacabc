//! Warns at a relay's start if the database acknowledges writes before it has synced them.
//!
//! The relay cannot be relied on to notice such a loss afterwards: ScyllaDB always syncs conditional writes, so the beats survive a
//! crash that takes acknowledged messages.

use super::fault::decode;
use futures_util::future::join_all;
use scylla::client::session::Session;
use scylla::cluster::Node;
use scylla::policies::load_balancing::{NodeIdentifier, SingleTargetLoadBalancingPolicy};
use scylla::statement::{Consistency, Statement};
use std::sync::Arc;
use std::time::Duration;

/// The tables in which ScyllaDB and Cassandra show a node's settings.
const SETTINGS_TABLES: [&str; 2] = ["system.config", "system_views.settings"];
/// How long a database node may take to report its `commitlog_sync`. The limit is short, because the relay's start
/// waits for the answer, which can only lead to a warning.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Logs a warning if any connected database node has `commitlog_sync` set to `periodic`. A node that does not show the
/// setting, perhaps for lack of a permission, causes no warning.
pub(super) async fn warn_if_periodic(session: &Session) {
    let cluster = session.get_cluster_state();
    let connected = cluster.get_nodes_info().iter().filter(|node| node.is_connected());
    let questions = connected.flat_map(|node| SETTINGS_TABLES.map(|table| sync_mode(session, node, table)));
    let modes = join_all(questions).await;

    let nodes = modes.iter().flatten().filter(|mode| is_periodic(mode)).count();
    if nodes > 0 {
        tracing::warn!(
            nodes,
            "the database's commit log is periodic, so a crash of the database can lose acknowledged messages: set \
             commitlog_sync to batch on every node (see docs/operating/scylladb.md)"
        );
    }
}

/// The value of `commitlog_sync` on one node, if it has this table.
async fn sync_mode(session: &Session, node: &Arc<Node>, table: &str) -> Option<String> {
    let mut statement = Statement::new(format!("SELECT value FROM {table} WHERE name = 'commitlog_sync'"));
    let target = SingleTargetLoadBalancingPolicy::new(NodeIdentifier::Node(node.clone()), None);
    statement.set_load_balancing_policy(Some(target));
    statement.set_consistency(Consistency::One);
    statement.set_request_timeout(Some(TIMEOUT));

    let result = session.query_unpaged(statement, ()).await.ok()?;
    let (mode,) = decode::<(String,)>(result).ok()?.pop()?;
    Some(mode)
}

/// Whether this value of `commitlog_sync` means periodic syncs. ScyllaDB shows its settings as JSON, and so in quotes.
fn is_periodic(mode: &str) -> bool {
    mode.trim_matches('"') == "periodic"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_is_understood_as_either_database_shows_it() {
        assert!(is_periodic("periodic") && is_periodic("\"periodic\""));
        assert!(!is_periodic("batch") && !is_periodic("\"batch\"") && !is_periodic("group"));
    }
}
