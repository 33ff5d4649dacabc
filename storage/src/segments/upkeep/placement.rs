//! Places streams and segments in the [trie](crate::segments::layout::trie), and divides a compaction's records between
//! its nodes.

use super::steps::{Steps, Stopped};
use crate::StoreError;
use crate::segments::layout::manifest_store::ManifestStore;
use crate::segments::layout::renames::Renames;
use crate::segments::layout::trie::{Node, Placement, REALM_DEPTH, SMALL_DIVISOR};
use crate::segments::read::view::Sealed;
use crate::segments::state::Core;
use crate::stream::{Kind, Stream};
use std::collections::HashMap;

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
        // A segment with a damaged index cannot be rewritten. It counts as unowned, so that its error does not keep the
        // other segments from being rewritten.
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
