//! Which records share a rewritten segment. The writers mix all tenants, and compaction separates them again, so that a
//! tenant's history ends up in few segments. Erasing or replaying it then touches little else.
//!
//! Each stream has a *path*: a hash of its realm, followed by a hash of its key. The paths form a trie with eight children
//! per [`Node`], and a segment belongs to the deepest node that covers all its streams. New segments belong to the root.
//! When a node holds more than its capacity, its segments are rewritten and [divided](divide) between its descendants.
//! So a stream lies only in the nodes along its path, each of bounded size, and a record is copied about once per level.
//!
//! None of this is stored. After a start, a segment's node is derived from its index again.

use super::compact::Stopped;
use super::compactor::Steps;
use super::renames::Renames;
use super::view::Sealed;
use super::{Core, ManifestStore};
use crate::StoreError;
use crate::stream::{Kind, Stream};
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_64;

/// The bits of a path that choose a node's child.
const LEVEL_BITS: u32 = 3;
/// The depth at which a node covers a single realm.
const REALM_DEPTH: u32 = 21;
/// The depth at which a node covers a single stream.
const STREAM_DEPTH: u32 = 2 * REALM_DEPTH;
/// A single realm's sorted records are not divided further if a full segment of them has at most this many streams.
/// Its streams are then in pieces of 64 KiB on average, which are cheap to read.
const FINAL_STREAMS_MAX: u64 = 1024;
/// A segment is *small* if its live records take less than 1/`SMALL_DIVISOR` of the target segment size. A realm gets
/// segments of its own as soon as they would not be small.
pub(super) const SMALL_DIVISOR: u64 = 4;

/// A node of the trie: the paths that begin with a prefix. Nodes sort from the root downwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Node {
    depth: u32,
    /// The first `depth * LEVEL_BITS` bits of the paths.
    prefix: u128,
}

impl Node {
    /// The leaf of one stream, whose prefix is the stream's whole path.
    fn leaf(realm: &str, stream: Stream) -> Self {
        const BITS: u32 = REALM_DEPTH * LEVEL_BITS;
        let hash = |bytes: &[u8]| u128::from(xxh3_64(bytes) >> (u64::BITS - BITS));
        Self {
            depth: STREAM_DEPTH,
            prefix: (hash(realm.as_bytes()) << BITS) | hash(&stream.key),
        }
    }

    /// This node's ancestor at `depth`.
    fn ancestor(self, depth: u32) -> Self {
        Self {
            depth,
            prefix: self.prefix >> ((self.depth - depth) * LEVEL_BITS),
        }
    }

    /// The deepest node that covers both.
    fn join(self, other: Self) -> Self {
        let depth = self.depth.min(other.depth);
        let difference = self.ancestor(depth).prefix ^ other.ancestor(depth).prefix;
        let differing_bits = u128::BITS - difference.leading_zeros();
        self.ancestor(depth - differing_bits.div_ceil(LEVEL_BITS))
    }
}

/// Where a segment belongs. Only segments of the same node are rewritten together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placement {
    /// `None` if no workspace owns any of its live records. Those of queues, inboxes and journals are soon deleted, so
    /// they are kept apart from the workspaces' and are not sorted.
    pub(super) node: Option<Node>,
    /// Whether dividing the segment would gain nothing. It then does not count against its node's capacity.
    pub(super) is_final: bool,
}

impl Placement {
    const UNOWNED: Self = Self {
        node: None,
        is_final: true,
    };

    /// The placement of a segment as the writers leave it, with the records of its streams interleaved.
    const UNSORTED: Self = Self {
        node: Some(Node { depth: 0, prefix: 0 }),
        is_final: false,
    };

    /// The placement of this many streams and bytes under `node`, if each stream's records lie together.
    fn sorted(node: Node, streams: u64, bytes: u64, segment_bytes: u64) -> Self {
        // A realm's node is not refined by its streams if those are few, so that its small segments can be merged.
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

/// Finds the paths of streams, by the directory's entries for their groups.
pub(super) struct Paths<'a> {
    control: &'a dyn ManifestStore,
    /// Loaded at the first use.
    renames: Option<Renames>,
    known: HashMap<Stream, Option<Node>>,
}

impl<'a> Paths<'a> {
    pub(super) fn new(core: &'a Core) -> Self {
        Self {
            control: &*core.control,
            renames: None,
            known: HashMap::new(),
        }
    }

    /// The stream's leaf, or `None` if no workspace owns the stream.
    pub(super) fn leaf(&mut self, stream: Stream) -> Result<Option<Node>, StoreError> {
        if ![Kind::ENVELOPES, Kind::HANDSHAKES].contains(&stream.kind) {
            return Ok(None);
        }
        if let Some(leaf) = self.known.get(&stream) {
            return Ok(*leaf);
        }

        // A stream that was reset has another key in the log than in the directory.
        let renames = match &self.renames {
            Some(renames) => renames,
            None => self.renames.insert(Renames::load(self.control)?),
        };
        let owner = self.control.group_owner(&renames.other(stream).key)?;
        let leaf = owner.map(|realm| Node::leaf(&realm.0, stream));
        self.known.insert(stream, leaf);
        Ok(leaf)
    }
}

/// A segment's placement. Unless a compaction of this process has written the segment, the first call reads its index.
pub(super) fn of(
    core: &Core,
    segment: &Sealed,
    paths: &mut Paths<'_>,
    steps: &Steps<'_>,
) -> Result<Placement, Stopped> {
    if let Some(placement) = segment.placement.get() {
        return Ok(*placement);
    }
    let placement = match derive(core, segment, paths, steps) {
        // Such a segment cannot be rewritten either, and must not keep the others from it.
        Err(Stopped::Store(StoreError::Damaged)) => Placement::UNOWNED,
        derived => derived?,
    };
    Ok(*segment.placement.get_or_init(|| placement))
}

fn derive(
    core: &Core,
    segment: &Sealed,
    paths: &mut Paths<'_>,
    steps: &Steps<'_>,
) -> Result<Placement, Stopped> {
    let mut node: Option<Node> = None;
    let mut has_unowned = false;
    let mut streams = 0;
    for (stream, row) in core.reader.ask(|_| segment.table())?.records {
        steps.tick()?;
        let deleted = core
            .reader
            .with_stream(stream, |found| found.deleted_from(row.first));
        if deleted.count_outside(row.first, row.last()) == 0 {
            continue;
        }

        streams += 1;
        match paths.leaf(stream)? {
            Some(leaf) => node = Some(node.map_or(leaf, |node| node.join(leaf))),
            None => has_unowned = true,
        }
        let is_interleaved = !segment.is_rewritten && streams > 1;
        if node.is_some() && (has_unowned || is_interleaved) {
            return Ok(Placement::UNSORTED);
        }
    }

    Ok(match node {
        Some(node) => Placement::sorted(node, streams, segment.live_bytes(), core.options.segment_bytes),
        None => Placement::UNOWNED,
    })
}

/// What the inputs of a compaction hold of one stream that a workspace owns.
#[derive(Clone, Copy)]
pub(super) struct Piece {
    pub(super) stream: Stream,
    pub(super) leaf: Node,
    /// The length of its live records.
    pub(super) bytes: u64,
}

/// Streams that are written in this order, to segments that hold no others.
pub(super) struct Output {
    pub(super) placement: Placement,
    pub(super) streams: Vec<Stream>,
}

impl Output {
    pub(super) fn unowned(streams: Vec<Stream>) -> Self {
        Self {
            placement: Placement::UNOWNED,
            streams,
        }
    }
}

/// Divides a compaction's pieces into outputs, each of which is final or fits a node of this `capacity` in bytes.
pub(super) fn divide(mut pieces: Vec<Piece>, capacity: u64, segment_bytes: u64) -> Vec<Output> {
    pieces.sort_unstable_by_key(|piece| piece.leaf);

    // Large realms are set apart first. Otherwise their neighbours would be cut off in tiny segments, level by level.
    let mut pending = Vec::new();
    let mut of_small_realms = Vec::new();
    for realm in by_ancestor(&pieces, REALM_DEPTH) {
        if total_bytes(realm) * SMALL_DIVISOR >= segment_bytes {
            pending.push(realm);
        } else {
            of_small_realms.extend_from_slice(realm);
        }
    }
    pending.push(&of_small_realms);

    let mut outputs = Vec::new();
    while let Some(pieces) = pending.pop() {
        let (Some(first), Some(last)) = (pieces.first(), pieces.last()) else {
            continue;
        };
        let node = first.leaf.join(last.leaf);
        let bytes = total_bytes(pieces);
        let placement = Placement::sorted(node, pieces.len() as u64, bytes, segment_bytes);
        if placement.is_final || bytes <= capacity {
            let streams = pieces.iter().map(|piece| piece.stream).collect();
            outputs.push(Output { placement, streams });
        } else {
            pending.extend(by_ancestor(pieces, node.depth + 1));
        }
    }
    outputs
}

/// Splits sorted pieces into those of each node at `depth`.
fn by_ancestor(pieces: &[Piece], depth: u32) -> impl Iterator<Item = &[Piece]> {
    pieces.chunk_by(move |a, b| a.leaf.ancestor(depth) == b.leaf.ancestor(depth))
}

fn total_bytes(pieces: &[Piece]) -> u64 {
    pieces.iter().map(|piece| piece.bytes).sum()
}
