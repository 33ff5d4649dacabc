//! The background work of a writer's connection: replacing the session after an outage, and watching the schema.

use super::schema::Schema;
use super::session::Cql;
use super::{RETRY_EVERY, connect};
use futures_util::future::select_ok;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the schema is read again after the database has rejected a statement, until no table or column is found
/// missing.
const SCHEMA_EVERY: Duration = Duration::from_millis(500);
/// How long a contact point may take to accept a connection. A probe gives up early and starts afresh, because TCP
/// repeats a lost SYN at ever longer intervals and would notice the end of an outage late.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// Watches the schema and replaces the session after an outage. Never ends.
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
        () = watch_schema(cql) => {}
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
