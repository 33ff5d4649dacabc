//! The values of `--parts`.

use crate::base::options::Options;
use clap::ValueEnum;

/// A measurement that `--parts` selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Database requests of an idle node, with a hundredth of --workspaces and with all
    Idle,
    /// kill -9 of the owner of one workspace
    Failover,
    /// kill -9 of the owner of --workspaces busy workspaces
    Busy,
    /// A rolling restart of three nodes under load
    Rolling,
    /// Durable SENDs on one node, and on the binary of --against
    Send,
    /// SEND and MEDIA through a second node, beside local ones
    Forward,
    /// One SEND in flight in each of --workspaces, beside the binary of --against
    Unbatched,
    /// The traffic of `hosted` on three nodes, with clients on their owner and on any node
    Mix,
    /// hosted: CPU with the console open, beside that without it and that of --against
    Console,
    /// hosted: a page of workspaces and one of connections, beside the same with a tenth of --workspaces
    Pages,
    /// hosted: chat latency while one workspace floods against its limit
    Flood,
    /// hosted: chat latency while a workspace of --envelopes is deleted
    Delete,
    /// hosted: 100 000 devices in 10 000 --workspaces, beside a tenth of them with the same traffic
    Scale,
    /// peers: durable SENDs, beside Redis streams
    Ingest,
    /// peers: saturated fan-out, beside Redis pub/sub and NATS
    Fanout,
    /// peers: fan-out at --rate, beside Redis pub/sub and NATS
    FanoutPaced,
    /// peers: calls, beside coturn, NATS and moq-relay
    Media,
    /// peers: of those calls, only the rows beside moq-relay, and only over the --transports that are stated
    Moq,
    /// call-paths: the listener is behind the link
    Listener,
    /// call-paths: the speaker is behind the link, and uses the Rust client library
    Speaker,
    /// shards: the load of `ingest`
    Sends,
    /// shards: the load of `replay`
    Replays,
    /// shards: the load of `media`
    Calls,
    /// shards: the load of `open`
    Logins,
    /// shards: on the embedded store
    Embedded,
    /// shards: on the database that --env names
    Database,
    /// shards: on that database, through a second node
    Forwarding,
}

impl Part {
    pub(crate) fn is_selected(self, args: &Options) -> bool {
        args.parts.is_empty() || args.parts.contains(&self)
    }
}
