//! Equivalent workloads on Redis and coturn. A server that is not installed is reported and skipped.
//!
//! | Row | Work |
//! | --- | --- |
//! | `redis-streams` | XADD to as many streams as there are groups, `appendfsync always`: durable before the answer, as a SEND is |
//! | `redis-pubsub` | PUBLISH to every subscriber, nothing stored: the transport half of a PUSH |
//! | `redis-pubsub-paced` | the same at a fixed rate |
//! | `coturn` | calls over TURN channels |

pub(crate) mod coturn;
mod redis;
pub(crate) mod server;

use crate::error::Error;
use crate::measure::Row;
use crate::options::Options;
use redis::Work;

/// Connections and subscribers of the reference settings.
const CONNECTIONS: usize = 64;
const SUBSCRIBERS: usize = 200;
const SIZE_BYTES: usize = 256;

/// The counterpart of durable ingest.
pub(crate) fn ingest(args: &Options) -> Result<Vec<Row>, Error> {
    let connections = args.connections.unwrap_or(CONNECTIONS).max(1);
    let streams = args.groups.unwrap_or(connections).max(1);
    run(args, "redis-streams", Work::Streams { streams }, connections)
}

/// The counterpart of fan-out.
pub(crate) fn fanout(args: &Options) -> Result<Vec<Row>, Error> {
    let subscribers = args.connections.unwrap_or(SUBSCRIBERS).max(1);
    let name = if args.rate.is_some() {
        "redis-pubsub-paced"
    } else {
        "redis-pubsub"
    };
    run(args, name, Work::PubSub, 1 + subscribers)
}

fn run(args: &Options, name: &'static str, work: Work, connections: usize) -> Result<Vec<Row>, Error> {
    let Some(server) = redis::start(args)? else {
        crate::tell!(
            "NOT MEASURED: {name}; there is no redis-server here (Debian: apt-get install redis-server)"
        );
        return Ok(Vec::new());
    };
    let size_bytes = args.size_or(SIZE_BYTES);
    let runs = redis::measure(&server, args, work, connections, size_bytes)?;
    let pace = match (work, args.rate) {
        (Work::PubSub, Some(rate)) => format!("{rate} per s"),
        _ => format!("window {}", args.window),
    };
    let what = format!(
        "Redis {}, {connections} connections, {size_bytes} B, {pace}",
        server.version
    );
    Ok(vec![Row::new(name, what, runs)])
}
