//! What a protocol exchanges with shards of other nodes: *RPCs*, which are requests that get exactly one outcome each,
//! and the sessions of forwarded connections. Both are bytes in an encoding of the protocol's own, which consecutive
//! releases share.

use drover_storage::cluster::{NodeId, Slot};

/// A shard of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// A shard of the node that owns `slot`. The shard's index is `shard_key` modulo that node's number of shards. If
    /// the cluster map is stale or the slot is changing hands, the transport tries again for up to a second.
    Owner {
        /// The realm's slot.
        slot: Slot,
        /// The realm's [`shard_key`](super::shard_key).
        shard_key: u64,
    },
    /// The first shard of this member.
    Node(NodeId),
}

/// Identifies a request from another node, so that the reply can be sent back. Only the implementation of `Effects`
/// interprets the number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Caller(pub u64);

/// Why a request to another node got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcError {
    /// No protocol has seen the RPC, and none will.
    NotDelivered,
    /// The RPC may have had its effect.
    Unknown,
}
