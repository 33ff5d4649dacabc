//! Equivalent workloads on Redis and coturn. A server that is not installed is reported and skipped.
//!
//! | Row | Work |
//! | --- | --- |
//! | `redis-streams` | XADD to as many streams as there are groups, `appendfsync always`: durable before the answer, as a SEND is |
//! | `redis-pubsub` | PUBLISH to every subscriber, nothing stored: the transport half of a PUSH |
//! | `redis-pubsub-paced` | the same at a fixed rate |
//! | these three with `-tls` | the same over TLS, if one of the relay's transports has it |
//! | `coturn` | calls over TURN channels |

pub(crate) mod coturn;
mod redis;
pub(crate) mod server;

use crate::error::Error;
use crate::measure::Row;
use crate::options::{Options, Transport};
use redis::Work;

/// The default number of writers, as in the `ingest` scenario.
const CONNECTIONS: usize = 64;
/// The default number of subscribers, as in the `fanout` scenario.
const SUBSCRIBERS: usize = 200;
const SIZE_BYTES: usize = 256;

/// Measures Redis's counterpart of the `ingest` scenario: durable appends to Redis streams.
pub(crate) fn ingest(args: &Options) -> Result<Vec<Row>, Error> {
    let connections = args.connections.unwrap_or(CONNECTIONS).max(1);
    let streams = args.groups.unwrap_or(connections).max(1);
    run(
        args,
        ["redis-streams", "redis-streams-tls"],
        Work::Streams { streams },
        connections,
    )
}

/// Measures Redis's counterpart of the `fanout` scenario: one publisher and many subscribers.
pub(crate) fn fanout(args: &Options) -> Result<Vec<Row>, Error> {
    let subscribers = args.connections.unwrap_or(SUBSCRIBERS).max(1);
    let names = if args.rate.is_some() {
        ["redis-pubsub-paced", "redis-pubsub-paced-tls"]
    } else {
        ["redis-pubsub", "redis-pubsub-tls"]
    };
    run(args, names, Work::PubSub, 1 + subscribers)
}

/// Measures Redis without TLS, and then with TLS if one of the transports selected for the relay uses it. `names` are
/// the names of those two rows in the report.
fn run(args: &Options, names: [&'static str; 2], work: Work, connections: usize) -> Result<Vec<Row>, Error> {
    let size_bytes = args.size_or(SIZE_BYTES);
    let pace = match (work, args.rate) {
        (Work::PubSub, Some(rate)) => format!("{rate} per s"),
        _ => format!("window {}", args.window),
    };

    let mut rows = Vec::new();
    for (name, has_tls) in names.into_iter().zip([false, true]) {
        if has_tls && !args.has_transport(|transport| transport != Transport::Ws) {
            break;
        }
        let tls = if has_tls { " with TLS" } else { "" };
        let Some(server) = redis::start(args, has_tls)? else {
            tell!(
                "NOT MEASURED: {name}; there is no redis-server{tls} here (Debian: apt-get install redis-server)"
            );
            break;
        };

        let runs = redis::measure(&server, has_tls, args, work, connections, size_bytes)?;
        let what = format!(
            "Redis {}{tls}, {connections} connections, {size_bytes} B, {pace}",
            server.version
        );
        rows.push(Row::new(name, what, runs));
    }
    Ok(rows)
}
