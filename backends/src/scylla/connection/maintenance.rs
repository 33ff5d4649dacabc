//! The background work of a writer's connection: replacing the session when it is of no more use, and watching the schema
//! and the commit logs.

use super::commit_log::Survey;
use super::schema::Schema;
use super::session::Cql;
use super::{RETRY_EVERY, connect, dictionaries};
use futures_util::future::select_ok;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the schema is read again after the database has rejected a statement, until no table or column is found
/// missing.
const SCHEMA_EVERY: Duration = Duration::from_millis(500);
/// How often tables with compression dictionaries are checked again, so that the advice to migrate ends soon after that.
const DICTIONARIES_EVERY: Duration = Duration::from_secs(2);
/// How often the database's nodes are asked for their commit log. That setting changes only when a node restarts.
const COMMIT_LOGS_EVERY: Duration = Duration::from_secs(60);
/// How long a contact point may take to accept a connection. A probe gives up early and starts afresh, because TCP
/// repeats a lost SYN at ever longer intervals and would notice the end of an outage late.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// The session is replaced once this many of its requests were given up without any answer. The driver closes a
/// connection on which it has waited a second longer for 1024 such answers, and so fails the requests of all tenants.
const ABANDONED_MAX: usize = 512;

/// Watches the schema, and replaces the session after an outage or after many unanswered requests. Never ends.
pub(crate) async fn maintain(cql: &Cql) {
    if cql.options.simulated.is_some() {
        return std::future::pending().await;
    }

    let reconnect = async {
        loop {
            reconnect_after_outage(cql).await;
            cql.lease.reconnected.notify_waiters();
            cql.lease.beat_now.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = reconnect => {}
        () = replace_worn_sessions(cql) => {}
        () = watch_schema(cql) => {}
        () = watch_dictionaries(cql) => {}
        () = watch_commit_logs(cql) => {}
    }
}

/// Opens a new session before the driver closes the connections of the present one for its unanswered requests. The
/// requests in flight end on the old session, so the change fails none. Never ends.
async fn replace_worn_sessions(cql: &Cql) {
    loop {
        sleep(RETRY_EVERY).await;
        let is_worn = cql.abandoned.load(Relaxed) >= ABANDONED_MAX;
        // During an outage, `reconnect_after_outage` finds the moment at which a new session can be opened.
        if is_worn && !cql.lease.suggests_outage(|| cql.time.boot_ms()) {
            let _ = timeout(3 * cql.options.timeout, cql.reconnect()).await;
        }
    }
}

/// After the database has rejected a statement, checks whether a table or a column is missing, and keeps checking until
/// none is. Never ends.
async fn watch_schema(cql: &Cql) {
    loop {
        sleep(SCHEMA_EVERY).await;
        if !cql.lease.needs_schema_check() {
            continue;
        }

        let connection = cql.connection();
        if let Ok(is_complete) = Schema::new(&connection.session, &cql.options).is_complete().await {
            cql.lease.note_schema(is_complete);
        }
    }
}

/// Notices when another process has turned off the compression dictionaries that the start has found. Never ends.
async fn watch_dictionaries(cql: &Cql) {
    while cql.trains_dictionaries.load(Relaxed) {
        sleep(DICTIONARIES_EVERY).await;
        if let Ok(are_trained) = dictionaries::are_trained(&cql.connection().session, &cql.options).await {
            cql.trains_dictionaries.store(are_trained, Relaxed);
        }
    }
    std::future::pending().await
}

/// Keeps the metric of the commit logs current, so that its alerts end once the database is mended, and warns of a node
/// that has become periodic. Never ends.
async fn watch_commit_logs(cql: &Cql) {
    loop {
        sleep(COMMIT_LOGS_EVERY).await;
        if let Ok(survey) = Survey::take(&cql.connection().session, &cql.options).await {
            survey.warn_of_periodic_since(&cql.commit_logs.load());
            cql.commit_logs.store(Arc::new(survey));
        }
    }
}

/// Waits for an outage of the database to end, replaces the driver's session, and returns. The session is replaced even
/// if it looks connected, because after an outage that only dropped packets its dead connections still look open.
async fn reconnect_after_outage(cql: &Cql) {
    let mut was_unreachable = false;
    loop {
        sleep(RETRY_EVERY).await;
        let is_suspect = cql.lease.suggests_outage(|| cql.time.boot_ms());
        if !is_suspect {
            was_unreachable = false;
        } else if !is_reachable(cql).await {
            was_unreachable = true;
        } else {
            let is_connected = connect::is_connected(&cql.connection().session);
            if (was_unreachable || !is_connected)
                && let Ok(Ok(())) = timeout(3 * cql.options.timeout, cql.reconnect()).await
            {
                return;
            }
        }
    }
}

/// Whether any contact point accepts a TCP connection.
async fn is_reachable(cql: &Cql) -> bool {
    let attempts = cql.options.hosts.iter().map(|host| {
        Box::pin(async move {
            connect::first_to_accept(&connect::resolve(host).await)
                .await
                .ok_or(())
        })
    });
    matches!(timeout(PROBE_TIMEOUT, select_ok(attempts)).await, Ok(Ok(_)))
}
