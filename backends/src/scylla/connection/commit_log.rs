//! Warns at a writer's start if the database acknowledges writes before it has synced them, or does not say whether it does.
//!
//! The relay cannot be relied on to notice such a loss afterwards: ScyllaDB always syncs conditional writes, so the beats survive a
//! crash that takes acknowledged messages.

use super::fault::{decode, is_unauthorized};
use crate::scylla::options::Options;
use futures_util::future::join_all;
use scylla::client::session::Session;
use scylla::cluster::Node;
use scylla::policies::load_balancing::{NodeIdentifier, SingleTargetLoadBalancingPolicy};
use scylla::statement::{Consistency, Statement};
use std::sync::Arc;
use std::time::Duration;

/// The tables in which ScyllaDB and Cassandra show a node's settings. Each database has only its own.
const SETTINGS_TABLES: [&str; 2] = ["system.config", "system_views.settings"];
/// How long a database node may take to report its `commitlog_sync`. The limit is short, because the relay's start
/// waits for the answer, which can only lead to a warning.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What a database node has answered when it was asked for its `commitlog_sync`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Answer {
    /// The node syncs a write before it acknowledges it.
    Synced,
    Periodic,
    /// The role may not read this table of settings.
    Refused(&'static str),
    /// The node has not answered in time, has failed, or shows no such setting.
    Unknown,
}

impl Answer {
    /// Interprets a value of `commitlog_sync`. ScyllaDB shows its settings as JSON, and so in quotes.
    fn of(mode: &str) -> Self {
        match mode.trim_matches('"') {
            "batch" | "group" => Self::Synced,
            "periodic" => Self::Periodic,
            _ => Self::Unknown,
        }
    }
}

/// Logs one warning if any connected database node has `commitlog_sync` set to `periodic`, and one if any does not tell
/// that setting.
pub(super) async fn check(session: &Session, options: &Options) {
    let cluster = session.get_cluster_state();
    let connected = cluster.get_nodes_info().iter().filter(|node| node.is_connected());
    let answers = join_all(connected.map(|node| ask_node(session, node))).await;

    let nodes = answers.iter().filter(|it| **it == Answer::Periodic).count();
    if nodes > 0 {
        tracing::warn!(
            nodes,
            "the database's commit log is periodic, so a crash of the database can lose acknowledged messages: set \
             commitlog_sync to batch on every node (see docs/operating/scylladb.md)"
        );
    }

    let is_unchecked = |answer: &&Answer| matches!(answer, Answer::Refused(_) | Answer::Unknown);
    let nodes = answers.iter().filter(is_unchecked).count();
    if nodes > 0 {
        let role = options.credentials.as_ref().map(|(user, _)| user.as_str());
        tracing::warn!(
            nodes,
            "the database's commit log could not be checked. Unless commitlog_sync is batch on every node, a crash of the \
             database can lose acknowledged messages{} (see docs/operating/scylladb.md)",
            grant_advice(&answers, role).unwrap_or_default()
        );
    }
}

/// If a node has refused to tell its setting, a sentence with the statement that lets `role` read it.
fn grant_advice(answers: &[Answer], role: Option<&str>) -> Option<String> {
    let table = answers.iter().find_map(|answer| match answer {
        Answer::Refused(table) => Some(table),
        _ => None,
    })?;

    // With a client certificate and no user, only the database knows the role's name.
    let role = role.unwrap_or("ROLE").replace('\'', "''");
    Some(format!(
        ". To allow the check, run GRANT SELECT ON {table} TO '{role}'"
    ))
}

/// Asks a node for its setting in both tables, one of which it lacks.
async fn ask_node(session: &Session, node: &Arc<Node>) -> Answer {
    let answers = join_all(SETTINGS_TABLES.map(|table| ask_table(session, node, table))).await;
    let known = answers.into_iter().find(|answer| *answer != Answer::Unknown);
    known.unwrap_or(Answer::Unknown)
}

async fn ask_table(session: &Session, node: &Arc<Node>, table: &'static str) -> Answer {
    let mut statement = Statement::new(format!("SELECT value FROM {table} WHERE name = 'commitlog_sync'"));
    let target = SingleTargetLoadBalancingPolicy::new(NodeIdentifier::Node(node.clone()), None);
    statement.set_load_balancing_policy(Some(target));
    statement.set_consistency(Consistency::One);
    statement.set_request_timeout(Some(TIMEOUT));

    match session.query_unpaged(statement, ()).await {
        Ok(result) => match decode::<(String,)>(result).as_deref() {
            Ok([(mode,)]) => Answer::of(mode),
            _ => Answer::Unknown,
        },
        // Both databases call a missing table invalid, whatever the role. So a refusal is about the table that exists.
        Err(error) if is_unauthorized(&error) => Answer::Refused(table),
        Err(_) => Answer::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mode_is_understood_as_either_database_shows_it() {
        for (mode, answer) in [
            ("periodic", Answer::Periodic),
            ("\"periodic\"", Answer::Periodic),
            ("batch", Answer::Synced),
            ("\"batch\"", Answer::Synced),
            ("group", Answer::Synced),
            ("", Answer::Unknown),
        ] {
            assert_eq!(Answer::of(mode), answer, "{mode}");
        }
    }

    #[test]
    fn only_a_refusal_gets_a_grant() {
        let answers = [Answer::Synced, Answer::Unknown, Answer::Refused("system.config")];
        let advice = grant_advice(&answers, Some("Team's relay")).expect("a node has refused");
        assert!(
            advice.ends_with("GRANT SELECT ON system.config TO 'Team''s relay'"),
            "{advice}"
        );
        assert_eq!(grant_advice(&answers[..2], Some("relay")), None);
    }
}
