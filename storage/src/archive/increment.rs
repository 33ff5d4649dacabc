//! Increments: archives that hold only what the [`State`] before them lacks.
//!
//! The [`Tracker`] compares contents and needs nothing from the store's history, so it works on any store, also across a
//! restore. Nothing records a deletion. Instead, [`Merge`] reads a *chain* (a full archive and the increments that
//! follow it), and takes only what the state after the last archive lists.

use super::state::{Cutter, Receipt, SeqRange, State, StreamState};
use super::{Independent, Item, Promise, Rules, each_item, wait_io};
use crate::log::{IndexEntry, Outline};
use crate::stream::{Kind, Stream};
use crate::{Done, Store};
use drover_wire::cbor::{Reader, Writer};
use std::collections::HashMap;
use std::io;

/// The number of index entries in the first page that is read of an already archived stream. That page is requested for
/// many streams at once. Later pages have [`INDEX_PAGE`] entries.
const FIRST_INDEX_PAGE: usize = 1024;
const INDEX_PAGE: usize = 16_384;

/// Watches the items of a dump, to make the dump incremental. It leaves out the items that the previous [`State`]
/// already lists, and builds the next state.
pub struct Tracker<'a> {
    previous: &'a State,
    cutter: Cutter,
    /// The streams whose records in earlier archives are still valid, so that only newer ones are written. A stream
    /// moves to `current` when its first new record arrives.
    kept: HashMap<Stream, StreamState>,
    /// The stream whose records are arriving.
    current: Option<(Stream, StreamState)>,
    pieces: Pieces,
    /// Which records each completely dumped stream holds, encoded for the `State` that `finish` returns and that the
    /// next increment starts from.
    streams: Vec<u8>,
    /// How many of those streams hold a group's envelopes.
    group_count: u32,
}

/// The first records of a stream, which this archive or earlier ones already hold.
#[derive(Clone, Copy)]
pub(super) struct ArchivedPrefix {
    /// What the stream's protocol promises of it in this dump.
    pub(super) promise: Option<Promise>,
    /// The entry of the last archived record.
    pub(super) newest: Option<IndexEntry>,
    /// The bytes that the archived records count in their realm's usage. It lacks those that an outline has found.
    pub(super) budget_bytes: u64,
    /// The part of `budget_bytes` that belongs to the records which `promise` covers.
    pub(super) promised_bytes: u64,
    /// Whether the index has shown that some records of the earlier archives are deleted.
    pub(super) has_lost_records: bool,
}

impl ArchivedPrefix {
    /// The prefix of a stream of which nothing is archived.
    pub(super) fn new(promise: Option<Promise>) -> Self {
        Self {
            promise,
            newest: None,
            budget_bytes: 0,
            promised_bytes: 0,
            has_lost_records: false,
        }
    }

    /// The number of the last archived record.
    pub(super) fn last(&self) -> Option<u64> {
        self.newest.map(|entry| entry.seq)
    }

    /// The lowest number above those of the archived records.
    pub(super) fn next(&self) -> u64 {
        self.last().map_or(0, |last| last.saturating_add(1))
    }

    /// Adds the record that follows the archived ones.
    pub(super) fn push(&mut self, entry: &IndexEntry) {
        self.newest = Some(*entry);
        self.budget_bytes += u64::from(entry.budget_bytes);
        if self.promise.is_some_and(|promise| entry.seq >= promise.kept_from) {
            self.promised_bytes += u64::from(entry.budget_bytes);
        }
    }
}

/// The archived records of a stream that a [`Receipt`] shows to be unchanged.
#[derive(Clone, Copy)]
pub(super) struct Unchanged {
    /// The lowest number that they can have.
    from: u64,
    newest: IndexEntry,
    budget_bytes: u64,
}

/// What has to be compared of a stream's index and `before`, its state at the previous archive.
pub(super) struct Comparison<'a> {
    stream: Stream,
    before: &'a StreamState,
    /// The records whose entries need not be read.
    unchanged: Option<Unchanged>,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(stream: Stream, before: &'a StreamState, unchanged: Option<Unchanged>) -> Self {
        Self {
            stream,
            before,
            unchanged,
        }
    }

    /// The highest number whose entry is compared. `None` if no entry is.
    fn last(&self) -> Option<u64> {
        match self.unchanged {
            Some(unchanged) if self.before.count_below(unchanged.from) == 0 => None,
            Some(unchanged) => Some(unchanged.from - 1),
            None => self.before.last(),
        }
    }

    /// The length of the first page. Below unchanged records, one entry more than was archived there reaches them.
    fn first_entries(&self) -> usize {
        let archived = self.unchanged.map(|it| self.before.count_below(it.from));
        archived.unwrap_or(u64::MAX).min(FIRST_INDEX_PAGE as u64 - 1) as usize + 1
    }

    /// Requests the page with which [`Tracker::resume`] begins.
    pub(super) fn request_first_page(&self, store: &dyn Store, done: Done<Vec<IndexEntry>>) {
        if self.last().is_some() {
            store.index(self.stream, 0, self.first_entries(), done);
        } else {
            done(Ok(Vec::new()));
        }
    }
}

impl<'a> Tracker<'a> {
    /// A tracker for the archive that follows `previous`.
    pub fn new(previous: &'a State, rules: &Rules) -> Self {
        Self {
            previous,
            cutter: Cutter::new(previous.key, rules.independent),
            kept: HashMap::new(),
            current: None,
            pieces: Pieces {
                hashes: Vec::new(),
                is_mark: rules.is_mark,
                has_marks: false,
            },
            streams: Vec::new(),
            group_count: 0,
        }
    }

    pub(super) fn is_increment(&self) -> bool {
        self.previous.archives > 0
    }

    /// What the stream held at the time of the previous archive.
    pub(super) fn previous_state_of(&self, stream: Stream) -> Option<&'a StreamState> {
        let previous = self.is_increment().then_some(self.previous)?;
        previous.streams.get(&previous.key.stream(stream))
    }

    /// The records that `receipt` shows to be unchanged, if the previous archive has left the same receipt.
    pub(super) fn unchanged(&self, receipt: Receipt) -> Option<Unchanged> {
        let listed = self.previous.streams.get(&self.previous.key.receipt(&receipt))?;
        (receipt.newest.seq >= receipt.promise.kept_from).then(|| Unchanged {
            from: receipt.promise.kept_from,
            newest: receipt.newest,
            budget_bytes: listed.promised_bytes(),
        })
    }

    /// Adds a receipt to the next state, with the bytes that the records which it covers count in their realm's usage.
    pub(super) fn note_receipt(&mut self, receipt: &Receipt, promised_bytes: u64) {
        StreamState::of_receipt(promised_bytes).write(self.previous.key.receipt(receipt), &mut self.streams);
    }

    /// Finds the records of a stream that earlier archives already hold, and adds them to `archived`, which is empty.
    /// `page` is the answer to [`Comparison::request_first_page`].
    ///
    /// The archived records are reused only if the stream still has the record that was its newest, and has gained no
    /// record below that one, as it can when an older backup is restored. Otherwise `archived` stays empty, and the
    /// whole stream is archived again.
    pub(super) fn resume(
        &mut self,
        store: &dyn Store,
        comparison: Comparison<'_>,
        mut page: Vec<IndexEntry>,
        archived: &mut ArchivedPrefix,
    ) -> io::Result<()> {
        let Comparison { stream, before, .. } = comparison;
        let mut held = StreamState {
            // The stream's records still begin in the same archive of the chain.
            since: before.since,
            ..StreamState::default()
        };
        let mut prefix = *archived;
        let last_compared = comparison.last();
        let mut max = comparison.first_entries();
        loop {
            for entry in page.iter().take_while(|entry| Some(entry.seq) <= last_compared) {
                if !before.contains(entry.seq) {
                    return Ok(());
                }
                held.push(stream.kind, entry.seq, &entry.id);
                prefix.push(entry);
            }

            // Another page is needed only if this one is full and ends before the last entry that is compared.
            let Some(last) = page.get(max - 1).filter(|last| Some(last.seq) < last_compared) else {
                break;
            };
            let from = last.seq + 1;
            max = INDEX_PAGE;
            page = wait_io(store, |done| store.index(stream, from, max, done))?;
        }

        if let Some(unchanged) = comparison.unchanged {
            for run in before.runs.iter().filter(|run| run.last >= unchanged.from) {
                held.push_run(SeqRange {
                    first: run.first.max(unchanged.from),
                    last: run.last,
                });
            }
            held.check = before.check;
            prefix.newest = Some(unchanged.newest);
            prefix.budget_bytes += unchanged.budget_bytes;
            prefix.promised_bytes = unchanged.budget_bytes;
        }

        // A restore can give the same number to another record, so the ids are compared too. `check` covers only the
        // newest record's id, except for handshakes. Their numbers allow no gap, so a restored store reuses them, and
        // `check` covers all their ids.
        if held.last() == before.last() && held.check == before.check {
            prefix.has_lost_records = held.runs != before.runs;
            *archived = prefix;
            self.kept.insert(stream, held);
        }
        Ok(())
    }

    /// Finds the records of a stream that earlier archives already hold, like [`Self::resume`], but without reading the
    /// stream's index. `before` is what those archives hold. `outline` says which numbers the store has now, up to the
    /// newest archived one.
    ///
    /// Returns `None` if the outline does not prove that the archived records are still the store's.
    pub(super) fn resume_by_outline(
        &mut self,
        stream: Stream,
        before: &StreamState,
        outline: &Outline,
    ) -> Option<ArchivedPrefix> {
        let newest = outline.newest.filter(|it| Some(it.seq) == before.last())?;
        let runs = Vec::from_iter(outline.runs.iter().map(|run| SeqRange {
            first: *run.start(),
            last: *run.end(),
        }));

        let is_reusable = if stream.kind == Kind::HANDSHAKES {
            // `check` covers all ids. It still holds if no record is gone and no number was given anew.
            let origin = self.previous.key.origin(outline)?;
            runs == before.runs && self.previous.streams.contains_key(&origin)
        } else {
            let mut only_newest = StreamState::default();
            only_newest.push(stream.kind, newest.seq, &newest.id);
            only_newest.check == before.check && runs.iter().all(|run| before.covers(*run))
        };
        if !is_reusable {
            return None;
        }

        self.kept.insert(stream, StreamState { runs, ..*before });
        Some(ArchivedPrefix {
            newest: Some(newest),
            ..ArchivedPrefix::new(None)
        })
    }

    /// Adds the origin of a stream of handshakes to the next state, for [`Self::resume_by_outline`]. It is listed like a
    /// stream without records, which earlier releases accept and ignore.
    pub(super) fn note_origin(&mut self, outline: &Outline) {
        if let Some(origin) = self.previous.key.origin(outline) {
            StreamState::default().write(origin, &mut self.streams);
        }
    }

    /// Adds a chunk's items to the next state. If the archive is an increment, also appends the items that earlier
    /// archives lack to `out`.
    ///
    /// # Errors
    /// If the chunk is malformed.
    pub fn note(&mut self, chunk: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        each_item(chunk, |item| {
            let previous = self.previous;
            let pieces = &mut self.pieces;
            pieces.has_marks |= (pieces.is_mark)(item);
            self.cutter
                .push(item, &mut |hash, piece| pieces.note(previous, hash, piece, out));

            match item {
                // Control records and directory entries were handled above: `self.cutter` groups them into short runs
                // (pieces), and `Pieces::note` appends a whole piece to `out` if the previous state lacks it.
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
            self.note_stream(ended, &held);
        }

        let new = || StreamState {
            since: self.previous.archives,
            ..StreamState::default()
        };
        let start = || (stream, self.kept.remove(&stream).unwrap_or_else(new));
        let (_, held) = self.current.get_or_insert_with(start);
        held
    }

    /// Adds a completely dumped stream to the next state.
    fn note_stream(&mut self, stream: Stream, held: &StreamState) {
        held.write(self.previous.key.stream(stream), &mut self.streams);
        if stream.kind == Kind::ENVELOPES && held.last().is_some() {
            self.group_count += 1;
        }
    }

    /// Ends the dump, and appends an increment's last items to `out`. Returns the encoding of the next [`State`], to
    /// which the caller adds the media objects with [`State::note_object`].
    pub fn finish(mut self, out: &mut Vec<u8>) -> Vec<u8> {
        let previous = self.previous;
        let pieces = &mut self.pieces;
        self.cutter
            .cut(&mut |hash, piece| pieces.note(previous, hash, piece, out));
        for (stream, held) in std::mem::take(&mut self.kept)
            .into_iter()
            .chain(self.current.take())
        {
            self.note_stream(stream, &held);
        }
        // The count serves to notice that a store lacks a group. An import that fails takes its groups back, so the count
        // would then mislead.
        if !self.pieces.has_marks {
            StreamState::of_group_count(self.group_count)
                .write(previous.key.group_count(), &mut self.streams);
        }

        let mut state = Vec::new();
        let mut writer = Writer::new(&mut state);
        writer.bytes(previous.key.0).uint(previous.archives + 1);
        writer.bytes(&self.pieces.hashes).bytes(&self.streams);
        state
    }
}

/// The pieces (short runs of control records or directory entries) that a [`Tracker`] has seen so far.
struct Pieces {
    /// Their hashes, encoded for the next [`State`].
    hashes: Vec<u8>,
    /// See [`Rules::is_mark`].
    is_mark: fn(Item<'_>) -> bool,
    /// Whether the dump has met a mark. Until then, no piece need be searched for one.
    has_marks: bool,
}

impl Pieces {
    /// Notes a piece for the next state. In an increment, also appends it to `out` if `previous` lacks it, or if it
    /// holds a mark.
    fn note(&mut self, previous: &State, hash: u64, piece: &[u8], out: &mut Vec<u8>) {
        self.hashes.extend(hash.to_le_bytes());

        let is_increment = previous.archives > 0;
        if is_increment && (!previous.pieces.contains(&hash) || self.holds_mark(piece)) {
            out.extend_from_slice(piece);
            // Unchanged pieces are omitted, so `Merge` needs a separator to tell where this piece ends. `FirstSeq(0)`
            // can serve as one, because a store's real first sequence number is at least 1.
            Item::FirstSeq(0).write(out);
        }
    }

    fn holds_mark(&self, piece: &[u8]) -> bool {
        let mut reader = Reader::new(piece);
        self.has_marks && std::iter::from_fn(|| Item::read(&mut reader)).any(self.is_mark)
    }
}

/// Merges a full archive and the increments that follow it (a *chain*), which must be read in order. The result is what
/// a full archive would hold if it had been made at the time of the last increment.
pub struct Merge {
    /// The state after the chain's last archive. The hashes of control records and media objects are removed from it as
    /// the merge finds them, so those that remain are still missing.
    last: State,
    cutter: Cutter,
    /// The index of the archive that is being read: 0 for the full archive, 1 for the first increment, and so on.
    position: u32,
    /// The stream of the last record, and the hash of that stream's name.
    current: Option<(Stream, u64)>,
    /// The number of stream records that the merge has taken so far. `is_complete` compares it with the number that
    /// the final state lists.
    records: u128,
}

impl Merge {
    /// Starts a merge. `last` is the state after the chain's last archive.
    pub fn new(last: State, independent: Independent) -> Self {
        Self {
            cutter: Cutter::new(last.key, independent),
            last,
            position: 0,
            current: None,
            records: 0,
        }
    }

    /// Filters a chunk of the archive that is being read. Returns the encoded items that belong in the merged result;
    /// there may be none.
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
                // Control records and directory entries were handled above, where the cutter groups them into pieces.
                // `FirstSeq(0)` is no real item, but the separator that `Pieces::note` writes after each piece.
                Item::Control { .. } | Item::Name { .. } | Item::FirstSeq(0) => false,
                Item::Record { stream, seq, .. } => self.has_record(stream, seq),
                // `FirstSeq`, the streams' heads and the realms' usage are taken only from the last archive.
                _ => self.position + 1 == self.last.archives,
            };
            if is_wanted {
                item.write(&mut out);
            }
            Ok(())
        })?;
        Ok(out)
    }

    /// Whether this record belongs in the merged result, in which case it is counted as found. It does if the chain's
    /// final state lists it, unless a later archive of the chain holds the whole stream anew, as after a restore.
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

    /// Whether the media object with this name and length belongs in the merged result. It does if it is listed in the
    /// `State` that was passed to `new`. A second call for the same object returns `false`.
    pub fn object(&mut self, name: &str, bytes: u64) -> bool {
        let hash = self.last.object(name, bytes);
        self.last.objects.remove(&hash)
    }

    /// Moves on to the chain's next archive. Control records and directory entries are buffered until their piece ends,
    /// and this ends the last piece. Returns its items, encoded as a chunk, if the chain's final state lists the piece.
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
