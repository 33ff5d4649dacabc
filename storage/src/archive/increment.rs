//! Increments: archives that hold only what the [`State`] before them lacks.
//!
//! The [`Tracker`] compares contents and needs nothing from the store's history, so it works on any store, also across a
//! restore. Nothing records a deletion. Instead, [`Merge`] takes from a chain only what its last state lists.

use super::state::{Cutter, State, StreamState};
use super::{Independent, Item, each_item, wait_io};
use crate::Store;
use crate::log::IndexEntry;
use crate::stream::Stream;
use drover_wire::cbor::Writer;
use std::collections::HashMap;
use std::io;

/// Index entries in a stream's first page, which is read ahead, and in each later one.
pub(super) const FIRST_INDEX_PAGE: usize = 1024;
const INDEX_PAGE: usize = 16_384;

/// Follows a dump: leaves out what the previous state has, and notes the next state.
pub struct Tracker<'a> {
    previous: &'a State,
    cutter: Cutter,
    /// The streams that continue from earlier archives. A stream moves to `current` when its first new record arrives.
    kept: HashMap<Stream, StreamState>,
    /// The stream whose records are arriving.
    current: Option<(Stream, StreamState)>,
    /// The hashes of the pieces so far, encoded for the next state.
    pieces: Vec<u8>,
    /// The finished streams, encoded for the next state.
    streams: Vec<u8>,
}

/// The first records of a stream, which this archive or earlier ones already hold.
#[derive(Default)]
pub(super) struct ArchivedPrefix {
    /// The number of the last archived record.
    pub(super) last: Option<u64>,
    /// The bytes that the archived records count in their realm's usage.
    pub(super) budget_bytes: u64,
}

impl<'a> Tracker<'a> {
    /// A tracker for the archive that follows `previous`.
    pub fn new(previous: &'a State, independent: Independent) -> Self {
        Self {
            previous,
            cutter: Cutter::new(previous.key, independent),
            kept: HashMap::new(),
            current: None,
            pieces: Vec::new(),
            streams: Vec::new(),
        }
    }

    pub(super) fn is_increment(&self) -> bool {
        self.previous.archives > 0
    }

    /// What the stream held at the time of the previous archive.
    pub(super) fn before(&self, stream: Stream) -> Option<&'a StreamState> {
        let previous = self.is_increment().then_some(self.previous)?;
        previous.streams.get(&previous.key.stream(stream))
    }

    /// Compares a stream's index, which begins with `page`, with what it held before. Nothing is kept unless the stream
    /// still has the record that was its newest, and none below it that it lacked.
    pub(super) fn resume(
        &mut self,
        store: &dyn Store,
        stream: Stream,
        before: &StreamState,
        mut page: Vec<IndexEntry>,
    ) -> io::Result<ArchivedPrefix> {
        let mut held = StreamState {
            since: before.since,
            ..StreamState::default()
        };
        let mut budget_bytes = 0;
        let mut max = FIRST_INDEX_PAGE;
        loop {
            for entry in page.iter().take_while(|entry| Some(entry.seq) <= before.last()) {
                if !before.contains(entry.seq) {
                    return Ok(ArchivedPrefix::default());
                }
                held.push(stream.kind, entry.seq, &entry.id);
                budget_bytes += u64::from(entry.budget_bytes);
            }

            // Another page is needed only if this one is full and ends before the newest archived record.
            let Some(last) = page.get(max - 1).filter(|last| Some(last.seq) < before.last()) else {
                break;
            };
            let from = last.seq + 1;
            max = INDEX_PAGE;
            page = wait_io(store, |done| store.index(stream, from, max, done))?;
        }

        let last = held.last();
        if last != before.last() || held.check != before.check {
            return Ok(ArchivedPrefix::default());
        }
        self.kept.insert(stream, held);
        Ok(ArchivedPrefix { last, budget_bytes })
    }

    /// Notes a chunk's items. For an increment, appends those that belong in it to `out`.
    ///
    /// # Errors
    /// If the chunk is malformed.
    pub fn note(&mut self, chunk: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        each_item(chunk, |item| {
            let previous = self.previous;
            let pieces = &mut self.pieces;
            self.cutter.push(item, &mut |hash, piece| {
                note_piece(previous, pieces, hash, piece, out)
            });

            match item {
                // Control records and names reach `out` only as whole pieces.
                Item::Control { .. } | Item::Name { .. } => return Ok(()),
                Item::Record { stream, seq, id, .. } => self.held(stream).push(stream.kind, seq, &id),
                _ => {}
            }
            if self.is_increment() {
                item.write(out);
            }
            Ok(())
        })
    }

    /// Makes `stream` the current one and returns its state. The stream that was current before is finished.
    fn held(&mut self, stream: Stream) -> &mut StreamState {
        if let Some((ended, held)) = self.current.take_if(|(current, _)| *current != stream) {
            held.write(self.previous.key.stream(ended), &mut self.streams);
        }

        let new = || StreamState {
            since: self.previous.archives,
            ..StreamState::default()
        };
        let start = || (stream, self.kept.remove(&stream).unwrap_or_else(new));
        let (_, held) = self.current.get_or_insert_with(start);
        held
    }

    /// Appends an increment's last items to `out`. Returns the encoding of the next state, without objects.
    pub fn finish(mut self, out: &mut Vec<u8>) -> Vec<u8> {
        let previous = self.previous;
        let pieces = &mut self.pieces;
        self.cutter
            .cut(&mut |hash, piece| note_piece(previous, pieces, hash, piece, out));
        for (stream, held) in self.kept.into_iter().chain(self.current) {
            held.write(previous.key.stream(stream), &mut self.streams);
        }

        let mut state = Vec::new();
        let mut writer = Writer::new(&mut state);
        writer.bytes(previous.key.0).uint(previous.archives + 1);
        writer.bytes(&self.pieces).bytes(&self.streams);
        state
    }
}

/// Adds a piece's hash to `pieces`. For an increment, also appends the piece to `out` if the previous state lacks it.
fn note_piece(previous: &State, pieces: &mut Vec<u8>, hash: u64, piece: &[u8], out: &mut Vec<u8>) {
    pieces.extend(hash.to_le_bytes());
    if previous.archives > 0 && !previous.pieces.contains(&hash) {
        out.extend_from_slice(piece);
        // This item separates the piece from the next one in `out`, which need not have been its neighbour in the store.
        Item::FirstSeq(0).write(out);
    }
}

/// Turns the archives of a chain, in order, into what a full archive of the last one's moment holds.
pub struct Merge {
    /// The state after the chain's last archive. Pieces and objects are removed from it as they are found.
    last: State,
    cutter: Cutter,
    /// The position in the chain of the archive that is being read.
    position: u32,
    /// The stream of the last record, and the hash of that stream's name.
    current: Option<(Stream, u64)>,
    /// The number of wanted records that were found so far.
    records: u128,
}

impl Merge {
    /// A merge that ends in this state.
    pub fn new(last: State, independent: Independent) -> Self {
        Self {
            cutter: Cutter::new(last.key, independent),
            last,
            position: 0,
            current: None,
            records: 0,
        }
    }

    /// The items of a chunk that are wanted. There may be none.
    ///
    /// # Errors
    /// If the chunk is malformed.
    pub fn chunk(&mut self, chunk: &[u8]) -> io::Result<Vec<u8>> {
        let mut out = Vec::with_capacity(chunk.len());
        each_item(chunk, |item| {
            self.cutter.push(item, &mut |hash, piece| {
                if self.last.pieces.remove(&hash) {
                    out.extend_from_slice(piece);
                }
            });

            let is_wanted = match item {
                // Control records and names were taken above, as whole pieces. `FirstSeq(0)` only separates pieces.
                Item::Control { .. } | Item::Name { .. } | Item::FirstSeq(0) => false,
                Item::Record { stream, seq, .. } => self.has_record(stream, seq),
                // The first number, the heads and the usage come from the last archive alone.
                _ => self.position + 1 == self.last.archives,
            };
            if is_wanted {
                item.write(&mut out);
            }
            Ok(())
        })?;
        Ok(out)
    }

    /// Whether the last state lists this record, and the current archive's copy of it is valid. If so, it is counted.
    fn has_record(&mut self, stream: Stream, seq: u64) -> bool {
        self.current.take_if(|(current, _)| *current != stream);
        let (_, name) = self
            .current
            .get_or_insert_with(|| (stream, self.last.key.stream(stream)));
        let held = self.last.streams.get(name);
        let is_wanted = held.is_some_and(|held| held.since <= self.position && held.contains(seq));
        if is_wanted {
            self.records += 1;
        }
        is_wanted
    }

    /// Whether the last state lists this object. Returns `true` only the first time that the object is offered.
    pub fn object(&mut self, name: &str, bytes: u64) -> bool {
        let hash = self.last.object(name, bytes);
        self.last.objects.remove(&hash)
    }

    /// Ends an archive, and returns its last wanted items.
    pub fn end_archive(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        self.cutter.cut(&mut |hash, piece| {
            if self.last.pieces.remove(&hash) {
                out.extend_from_slice(piece);
            }
        });
        self.position += 1;
        out
    }

    /// Whether the archives held everything that the state lists.
    pub fn is_complete(&self) -> bool {
        let runs = self.last.streams.values().flat_map(|held| &held.runs);
        let records: u128 = runs.map(|run| u128::from(run.last - run.first) + 1).sum();
        self.position == self.last.archives
            && self.records == records
            && self.last.pieces.is_empty()
            && self.last.objects.is_empty()
    }
}
