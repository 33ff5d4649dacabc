//! What a protocol exchanges with shards of other nodes: calls, which get exactly one outcome each, and sessions. Both
//! are bytes in an encoding of the protocol's own, which consecutive releases share.

use drover_storage::cluster::{NodeId, Slot};

/// A shard of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// On the owner of `slot`, the shard with the index `shard_key` modulo its number of shards. If the map is stale or
    /// the slot is changing hands, the host tries again for up to a second.
    Owner {
        /// The realm's slot.
        slot: Slot,
        /// The realm's [`shard_key`](super::shard_key).
        shard_key: u64,
    },
    /// The first shard of this member.
    Node(NodeId),
}

/// Where the reply to a call goes. Only the host interprets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Caller(pub u64);

/// Why a call got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallError {
    /// No protocol has seen the call, and none will.
    NotDelivered,
    /// The call may have had its effect.
    Unknown,
}
