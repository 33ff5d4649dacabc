//! Checks whether the database syncs writes before it acknowledges them. If most nodes do not, a relay refuses to start, and
//! no store is created. Any other doubt is a warning. So is everything for a command on an existing store, because the repair
//! after a crash needs the commands. A running relay repeats the check, but only for its metric and the warning.
//!
//! The relay cannot be relied on to notice such a loss afterwards: ScyllaDB always syncs conditional writes, so the beats survive a
//! crash that takes acknowledged messages.

use super::fault::{decode, is_unauthorized};
use super::schema::Schema;
use crate::scylla::error::ConnectError;
use crate::scylla::options::Options;
use drover_common::prometheus::{Page, by, gauge};
use futures_util::future::join_all;
use scylla::client::session::Session;
use scylla::cluster::Node;
use scylla::policies::load_balancing::{NodeIdentifier, SingleTargetLoadBalancingPolicy};
use scylla::statement::{Consistency, Statement};
use std::sync::Arc;
use std::time::Duration;

/// The table in which ScyllaDB shows a node's settings, including its secrets. Cassandra lacks it.
const SCYLLA_SETTINGS: &str = "system.config";
/// The table in which Cassandra shows a node's settings. ScyllaDB lacks it.
const CASSANDRA_SETTINGS: &str = "system_views.settings";
/// How long a database node may take to report its `commitlog_sync`. The limit is short, because the relay's start
/// waits for the answer, and can go on without it.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The risk and its cure, for both the refusal and the warning.
const IS_PERIODIC: &str = "commit log is periodic, so a crash of the database can lose acknowledged messages: set \
                           commitlog_sync to batch on every node. ScyllaDB treats any other value as periodic";

/// What a database node has answered when it was asked for its `commitlog_sync`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Answer {
    /// The node syncs a write before it acknowledges it.
    Synced,
    Periodic,
    /// The role may not read this table of settings.
    Refused(&'static str),
    /// The node is down, has not answered in time, has failed, or shows no such setting.
    Unknown,
}

impl Answer {
    /// Interprets a value of `commitlog_sync` from this table. ScyllaDB shows its settings as JSON, and so in quotes.
    fn of(table: &str, mode: &str) -> Self {
        match (table, mode.trim_matches('"')) {
            (_, "batch") | (CASSANDRA_SETTINGS, "group") => Self::Synced,
            // ScyllaDB accepts any value, and treats all but `batch` as `periodic`.
            (_, "periodic") | (SCYLLA_SETTINGS, _) => Self::Periodic,
            _ => Self::Unknown,
        }
    }
}

/// The answers of the database nodes on which the relay's writes depend.
#[derive(Default)]
pub(crate) struct Survey(Vec<Answer>);

impl Survey {
    /// Asks every node that can be part of a write's quorum.
    pub(super) async fn take(session: &Session, options: &Options) -> Result<Self, ConnectError> {
        let datacenters = Schema::new(session, options).datacenters_of_quorum().await?;
        let cluster = session.get_cluster_state();

        // ScyllaDB's arbiter nodes hold no data, and are not in the ring.
        let with_data = cluster.replica_locator().unique_nodes_in_global_ring().iter();
        let nodes =
            with_data.filter(|node| datacenters.contains(&node.datacenter.clone().unwrap_or_default()));
        Ok(Self(join_all(nodes.map(|node| ask_node(session, node))).await))
    }

    fn count(&self, answer: Answer) -> usize {
        self.0.iter().filter(|given| **given == answer).count()
    }

    /// How many nodes have not told their setting.
    fn unchecked(&self) -> usize {
        self.0.len() - self.count(Answer::Synced) - self.count(Answer::Periodic)
    }

    /// Whether most of the nodes that have answered are periodic. They can then be a quorum, which acknowledges a write
    /// that no disk has.
    fn is_mostly_periodic(&self) -> bool {
        let answered = self.0.len() - self.count(Answer::Unknown);
        2 * self.count(Answer::Periodic) > answered
    }

    /// Warns if more nodes have a periodic commit log than had one in the `earlier` survey.
    pub(super) fn warn_of_periodic_since(&self, earlier: &Self) {
        let nodes = self.count(Answer::Periodic);
        if nodes > earlier.count(Answer::Periodic) {
            tracing::warn!(
                nodes,
                "the database's {IS_PERIODIC} (see docs/operating/scylladb.md)"
            );
        }
    }

    /// Adds the metric that shows the answers.
    pub(crate) fn metrics(&self, page: &mut Page) {
        let nodes = [
            ("synced", self.count(Answer::Synced) as u64),
            ("periodic", self.count(Answer::Periodic) as u64),
            ("unchecked", self.unchecked() as u64),
        ];
        #[rustfmt::skip]
        page.add([
            gauge("drover_database_nodes", by("commit_log", nodes), "Database nodes that can acknowledge this relay's writes, by their commit log: synced, periodic or unchecked."),
        ]);
    }
}

/// Logs one warning if any database node syncs its commit log only periodically, and one if any does not tell its setting.
/// `is_relay` says whether a relay is starting, and not a command.
///
/// # Errors
/// If `options` require a synced commit log, most nodes have a periodic one, and either a relay is starting or the
/// keyspace holds no store yet. The latter is the last chance to refuse if the relay's own role may not make the check.
pub(super) async fn check(
    session: &Session,
    options: &Options,
    is_relay: bool,
) -> Result<Survey, ConnectError> {
    let survey = Survey::take(session, options).await?;

    let is_unsafe = options.needs_synced_commit_log && survey.is_mostly_periodic();
    if is_unsafe && (is_relay || !Schema::new(session, options).holds_store().await?) {
        return Err(ConnectError::Unusable(format!(
            "its {IS_PERIODIC}. If you cannot change that, accept the risk with \
             DROVER_SCYLLA_ALLOW_PERIODIC_COMMIT_LOG=on (see docs/operating/scylladb.md)"
        )));
    }

    survey.warn_of_periodic_since(&Survey::default());

    let nodes = survey.unchecked();
    if nodes > 0 {
        let role = options.credentials.as_ref().map(|(user, _)| user.as_str());
        tracing::warn!(
            nodes,
            "the database's commit log could not be checked. Unless commitlog_sync is batch on every node, a crash of the \
             database can lose acknowledged messages{} (see docs/operating/scylladb.md)",
            grant_advice(&survey.0, role).unwrap_or_default()
        );
    }
    Ok(survey)
}

/// If a node has refused to tell its setting, sentences with the statement that lets `role` read it, and with the
/// other way to make the check.
fn grant_advice(answers: &[Answer], role: Option<&str>) -> Option<String> {
    let table = answers.iter().find_map(|answer| match answer {
        Answer::Refused(table) => Some(*table),
        _ => None,
    })?;

    // With a client certificate and no user, only the database knows the role's name.
    let role = role.unwrap_or("ROLE").replace('\'', "''");
    let secrets = if table == SCYLLA_SETTINGS {
        "the database's own secrets, such as an LDAP password or KMS keys"
    } else {
        "the passwords in the database's settings, on Cassandra before 5.0.6 and 4.1.11"
    };
    Some(format!(
        ". To allow the check, run GRANT SELECT ON {table} TO '{role}', which also lets that role read {secrets}. Or \
         run drover migrate with an administrator's login, which makes the same check"
    ))
}

/// Asks a node for its setting in both tables, one of which it lacks.
async fn ask_node(session: &Session, node: &Arc<Node>) -> Answer {
    if !node.is_connected() {
        return Answer::Unknown;
    }

    let tables = [SCYLLA_SETTINGS, CASSANDRA_SETTINGS];
    let answers = join_all(tables.map(|table| ask_table(session, node, table))).await;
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
            Ok([(mode,)]) => Answer::of(table, mode),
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
    fn the_mode_is_understood_as_each_database_understands_it() {
        for (table, mode, answer) in [
            (CASSANDRA_SETTINGS, "periodic", Answer::Periodic),
            (CASSANDRA_SETTINGS, "batch", Answer::Synced),
            (CASSANDRA_SETTINGS, "group", Answer::Synced),
            (CASSANDRA_SETTINGS, "", Answer::Unknown),
            (SCYLLA_SETTINGS, "\"periodic\"", Answer::Periodic),
            (SCYLLA_SETTINGS, "\"batch\"", Answer::Synced),
            (SCYLLA_SETTINGS, "\"group\"", Answer::Periodic),
            (SCYLLA_SETTINGS, "\"Batch\"", Answer::Periodic),
        ] {
            assert_eq!(Answer::of(table, mode), answer, "{table}: {mode}");
        }
    }

    #[test]
    fn the_nodes_that_answer_decide_whether_most_are_periodic() {
        use Answer::{Periodic, Refused, Synced, Unknown};
        for (answers, expected) in [
            (&[Periodic][..], true),
            (&[Periodic, Unknown, Periodic], true),
            (&[Periodic, Periodic, Synced], true),
            (&[Periodic, Synced, Synced], false),
            (&[Periodic, Unknown, Synced], false),
            (&[Periodic, Refused(SCYLLA_SETTINGS)], false),
            (&[Unknown], false),
            (&[], false),
        ] {
            assert_eq!(
                Survey(answers.to_vec()).is_mostly_periodic(),
                expected,
                "{answers:?}"
            );
        }
    }

    #[test]
    fn only_a_refusal_gets_a_grant() {
        let answers = [Answer::Synced, Answer::Unknown, Answer::Refused("system.config")];
        let advice = grant_advice(&answers, Some("Team's relay")).expect("a node has refused");
        assert!(
            advice.contains("GRANT SELECT ON system.config TO 'Team''s relay'"),
            "{advice}"
        );
        assert_eq!(grant_advice(&answers[..2], Some("relay")), None);
    }
}
