//! Which records share a rewritten segment. The writers mix all tenants, and compaction separates them again, so that a
//! tenant's history ends up in few segments. Erasing or replaying it then touches little else.
//!
//! Each stream has a *path*: a hash of its realm, followed by a hash of its key. The paths form a trie with eight children
//! per [`Node`], and a segment belongs to the deepest node that covers all its streams. New segments belong to the root.
//! When a node holds more than its capacity, its segments are rewritten and divided between its descendants.
//! So a stream lies only in the nodes along its path, each of bounded size, and a record is copied about once per level.
//!
//! None of this is stored. After a start, a segment's node is derived from its index again.

use crate::stream::Stream;
use xxhash_rust::xxh3::xxh3_64;

/// The bits of a path that choose a node's child.
const LEVEL_BITS: u32 = 3;
/// The depth at which a node covers a single realm.
pub(crate) const REALM_DEPTH: u32 = 21;
/// The depth at which a node covers a single stream.
const STREAM_DEPTH: u32 = 2 * REALM_DEPTH;
/// A single realm's sorted records are not divided further if a full segment of them has at most this many streams.
/// Its streams are then in pieces of 64 KiB on average, which are cheap to read.
const FINAL_STREAMS_MAX: u64 = 1024;
/// A segment is *small* if its live records take less than 1/`SMALL_DIVISOR` of the target segment size. A realm gets
/// segments of its own as soon as they would not be small.
pub(crate) const SMALL_DIVISOR: u64 = 4;

/// A node of the trie: the paths that begin with a prefix. Nodes sort from the root downwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Node {
    pub(crate) depth: u32,
    /// The first `depth * LEVEL_BITS` bits of the paths.
    prefix: u128,
}

impl Node {
    /// The leaf of one stream, whose prefix is the stream's whole path.
    pub(crate) fn leaf(realm: &str, stream: Stream) -> Self {
        const BITS: u32 = REALM_DEPTH * LEVEL_BITS;
        let hash = |bytes: &[u8]| u128::from(xxh3_64(bytes) >> (u64::BITS - BITS));
        Self {
            depth: STREAM_DEPTH,
            prefix: (hash(realm.as_bytes()) << BITS) | hash(&stream.key),
        }
    }

    /// This node's ancestor at `depth`.
    pub(crate) fn ancestor(self, depth: u32) -> Self {
        Self {
            depth,
            prefix: self.prefix >> ((self.depth - depth) * LEVEL_BITS),
        }
    }

    /// The deepest node that covers both.
    pub(crate) fn join(self, other: Self) -> Self {
        let depth = self.depth.min(other.depth);
        let difference = self.ancestor(depth).prefix ^ other.ancestor(depth).prefix;
        let differing_bits = u128::BITS - difference.leading_zeros();
        self.ancestor(depth - differing_bits.div_ceil(LEVEL_BITS))
    }
}

/// Where a segment belongs. Only segments of the same node are rewritten together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Placement {
    /// `None` if workspaces own next to none of its live records. Those of queues, inboxes and journals are soon deleted, so
    /// they are kept apart from the workspaces' and are not sorted.
    pub(crate) node: Option<Node>,
    /// Whether dividing the segment would gain nothing. It then does not count against its node's capacity.
    pub(crate) is_final: bool,
}

impl Placement {
    pub(crate) const UNOWNED: Self = Self {
        node: None,
        is_final: true,
    };

    /// The placement of a segment as the writers leave it, with the records of its streams interleaved.
    pub(crate) const UNSORTED: Self = Self {
        node: Some(Node { depth: 0, prefix: 0 }),
        is_final: false,
    };

    /// The placement of this many streams and bytes under `node`, if each stream's records lie together.
    pub(crate) fn sorted(node: Node, streams: u64, bytes: u64, segment_bytes: u64) -> Self {
        // A segment with only a few streams of one realm is placed at the realm's node and no deeper, so that the
        // realm's small segments can be merged.
        let has_few_streams = streams * segment_bytes <= FINAL_STREAMS_MAX * bytes;
        let is_final = node.depth == STREAM_DEPTH || (node.depth >= REALM_DEPTH && has_few_streams);
        Self {
            node: Some(if is_final {
                node.ancestor(REALM_DEPTH)
            } else {
                node
            }),
            is_final,
        }
    }
}
