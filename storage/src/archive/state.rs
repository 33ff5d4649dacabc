//! What a store held when an archive was written, in a few bytes for each stream, object and KiB of control records.
//!
//! Control records and directory entries are cut into *pieces*, short runs of consecutive items. Where a piece ends is
//! decided by each item alone, from its key and size, so that a change alters only its own piece. Streams, media
//! objects and pieces are identified by 64-bit hashes under a key that no client knows.

use super::{Independent, Item, Promise};
use crate::log::{IndexEntry, Outline};
use crate::stream::{Kind, Stream};
use crate::{Partition, RealmId};
use drover_wire::cbor::{Reader, Writer};
use drover_wire::id::Hash;
use std::collections::{HashMap, HashSet};

/// The mean size of a piece: a run of control records or directory entries that an increment includes or omits as a
/// whole.
const PIECE_BYTES: u64 = 1024;

/// A summary of what a store held when the newest archive of a *chain* was written. A chain is a full archive and the
/// increments that follow it. The next increment is found by comparing the store with this summary.
pub struct State {
    pub(super) key: Key,
    /// The number of archives in the chain.
    pub(super) archives: u32,
    pub(super) pieces: HashSet<u64>,
    pub(super) streams: HashMap<u64, StreamState>,
    pub(super) objects: HashSet<u64>,
}

/// The secret key of the 64-bit hashes by which a [`State`] identifies what it lists. A full archive and its increments
/// share one key.
#[derive(Clone, Copy)]
pub(super) struct Key(pub(super) [u8; 32]);

impl Key {
    fn hash(&self, parts: &[&[u8]]) -> u64 {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        for part in parts {
            hasher.update(part);
        }
        let hash = hasher.finalize();
        u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
    }

    pub(super) fn stream(&self, stream: Stream) -> u64 {
        self.hash(&[&[stream.kind.0], &stream.key])
    }

    /// The name of the entry that [counts a state's groups](StreamState::of_group_count).
    pub(super) fn group_count(&self) -> u64 {
        self.hash(&[b"groups"])
    }

    /// Names a stream's origin together with its newest record. `None` if it has no record.
    pub(super) fn origin(&self, outline: &Outline) -> Option<u64> {
        let newest = outline.newest?;
        Some(self.hash(&[&outline.origin.0, &newest.seq.to_le_bytes(), &newest.id.0]))
    }

    pub(super) fn receipt(&self, receipt: &Receipt) -> u64 {
        self.hash(&[
            &[receipt.stream.kind.0],
            &receipt.stream.key,
            &receipt.promise.kept_from.to_le_bytes(),
            &receipt.promise.incarnation.0,
            &receipt.newest.seq.to_le_bytes(),
            &receipt.newest.id.0,
            &receipt.origin.0,
        ])
    }
}

/// The circumstances under which a stream of a live store was archived. While they are the same, so are the archived
/// records that the promise covers.
pub(super) struct Receipt {
    pub(super) stream: Stream,
    pub(super) promise: Promise,
    /// The entry of the newest archived record.
    pub(super) newest: IndexEntry,
    /// The [origin](crate::Store::origin_of) of that record.
    pub(super) origin: Hash,
}

impl State {
    /// The state before a full archive. `key` keys the 64-bit hashes by which a state lists the store's contents. It
    /// must be unknown to the relay's clients, or one could craft a collision that keeps data out of an increment.
    pub fn empty(key: [u8; 32]) -> Self {
        Self {
            key: Key(key),
            archives: 0,
            pieces: HashSet::new(),
            streams: HashMap::new(),
            objects: HashSet::new(),
        }
    }

    /// Reads what [`Tracker::finish`](super::Tracker::finish) and [`Self::note_object`] wrote. `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let hashes = |bytes: &[u8]| match bytes.as_chunks() {
            (hashes, []) => Some(hashes.iter().copied().map(u64::from_le_bytes).collect()),
            _ => None,
        };

        let mut reader = Reader::new(bytes);
        let hash_key = *reader.fixed().ok()?;
        let mut state = Self::empty(hash_key);
        // The next increment adds one to the chain's count of archives, which must not overflow.
        state.archives = reader.u32().ok().filter(|count| *count < u32::MAX)?;
        state.pieces = hashes(reader.bytes().ok()?)?;

        let mut streams = Reader::new(reader.bytes().ok()?);
        while !streams.rest().is_empty() {
            let name = streams.uint().ok()?;
            if state
                .streams
                .insert(name, StreamState::read(&mut streams)?)
                .is_some()
            {
                return None;
            }
        }

        state.objects = hashes(reader.rest())?;
        Some(state)
    }

    /// Returns an encoded state without its pieces. An increment that starts from the result repeats all control records
    /// and directory entries. `None` if `bytes` is malformed.
    pub fn without_pieces(bytes: &[u8]) -> Option<Vec<u8>> {
        let mut reader = Reader::new(bytes);
        let hash_key = reader.bytes().ok()?;
        let archives = reader.u32().ok()?;
        let _pieces = reader.bytes().ok()?;

        let mut state = Vec::new();
        Writer::new(&mut state).bytes(hash_key).uint(archives).bytes([]);
        state.extend_from_slice(reader.rest());
        Some(state)
    }

    /// Whether the state lists any media object.
    pub fn has_objects(&self) -> bool {
        !self.objects.is_empty()
    }

    /// The number of the newest envelope that the state lists in this group.
    pub fn last_envelope(&self, group: [u8; 32]) -> Option<u64> {
        let stream = Stream {
            kind: Kind::ENVELOPES,
            key: group,
        };
        self.streams.get(&self.key.stream(stream))?.last()
    }

    /// The number of groups in which the state lists an envelope. It is `None` if release 0.12.0 or an earlier one has
    /// read the store, or if a realm [was not whole](super::Rules::is_mark).
    pub fn group_count(&self) -> Option<u32> {
        self.streams.get(&self.key.group_count()).map(|entry| entry.check)
    }

    /// Appends a media object, given by its name and length, to `next`: the encoded `State` after the archive that is
    /// being written. Returns `true` if `self`, the state before that archive, does not list the object.
    pub fn note_object(&self, name: &str, bytes: u64, next: &mut Vec<u8>) -> bool {
        let hash = self.object(name, bytes);
        next.extend(hash.to_le_bytes());
        !self.objects.contains(&hash)
    }

    pub(super) fn object(&self, name: &str, bytes: u64) -> u64 {
        self.key.hash(&[name.as_bytes(), &bytes.to_le_bytes()])
    }
}

/// Which records one stream held.
#[derive(Clone, Default)]
pub(super) struct StreamState {
    /// The index, within the chain, of the newest archive that holds a full copy of this stream and not just its new
    /// records. The stream's records in earlier archives are obsolete.
    pub(super) since: u32,
    /// A checksum of the newest record's id. Handshake numbers allow no gap, so a restored store gives used numbers to
    /// other records. For a stream of handshakes the checksum therefore covers all ids, to notice any such record.
    pub(super) check: u32,
    /// The sequence numbers of the records, as ascending ranges.
    pub(super) runs: Vec<SeqRange>,
}

/// Consecutive record numbers, including both ends.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct SeqRange {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl StreamState {
    pub(super) fn push(&mut self, kind: Kind, seq: u64, id: &Hash) {
        let earlier = if kind == Kind::HANDSHAKES { self.check } else { 0 };
        self.check = xxhash_rust::xxh3::xxh3_64_with_seed(&id.0, earlier.into()) as u32;
        self.push_run(SeqRange {
            first: seq,
            last: seq,
        });
    }

    /// Adds numbers above all that the stream holds so far.
    pub(super) fn push_run(&mut self, next: SeqRange) {
        match self.runs.last_mut() {
            Some(run) if run.last.checked_add(1) == Some(next.first) => run.last = next.last,
            _ => self.runs.push(next),
        }
    }

    /// The entry that lists a [`Receipt`] like a stream without records, which earlier releases accept and ignore. Its
    /// two numbers hold the bytes that the promised records count in their realm's usage.
    pub(super) fn of_receipt(promised_bytes: u64) -> Self {
        Self {
            since: (promised_bytes >> u32::BITS) as u32,
            check: promised_bytes as u32,
            runs: Vec::new(),
        }
    }

    /// The inverse of [`Self::of_receipt`].
    pub(super) fn promised_bytes(&self) -> u64 {
        u64::from(self.since) << u32::BITS | u64::from(self.check)
    }

    /// The entry that holds [`State::group_count`]. Like a receipt, it looks like a stream without records.
    pub(super) fn of_group_count(count: u32) -> Self {
        Self {
            check: count,
            ..Self::default()
        }
    }

    /// How many of the records have a number below `end`.
    pub(super) fn count_below(&self, end: u64) -> u64 {
        let below = self.runs.iter().take_while(|run| run.first < end);
        below.map(|run| run.last.min(end - 1) - run.first + 1).sum()
    }

    pub(super) fn last(&self) -> Option<u64> {
        self.runs.last().map(|run| run.last)
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.covers(SeqRange {
            first: seq,
            last: seq,
        })
    }

    pub(super) fn covers(&self, range: SeqRange) -> bool {
        let at = self.runs.partition_point(|run| run.last < range.last);
        self.runs.get(at).is_some_and(|run| run.first <= range.first)
    }

    pub(super) fn write(&self, name: u64, out: &mut Vec<u8>) {
        let mut writer = Writer::new(out);
        writer.uint(name).uint(self.since).uint(self.check);
        writer.uint(self.runs.len() as u64);

        // Each number is written as its distance from the one before.
        let mut end = 0;
        for &SeqRange { first, last } in &self.runs {
            writer.uint(first.wrapping_sub(end)).uint(last - first);
            end = last;
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let since = reader.u32().ok()?;
        let check = reader.u32().ok()?;

        let mut runs = Vec::new();
        let mut end = 0_u64;
        for _ in 0..reader.uint().ok()? {
            let first = end.checked_add(reader.uint().ok()?)?;
            end = first.checked_add(reader.uint().ok()?)?;
            runs.push(SeqRange { first, last: end });
        }
        Some(Self { since, check, runs })
    }
}

/// The range of keys or the kind of directory entry that an item belongs to. The [`Cutter`] starts a new piece whenever
/// the section changes.
#[derive(Clone, Copy, PartialEq)]
enum Section {
    /// A range of a partition's keys, given by the index that [`range_of`] returns for it.
    Keys(usize),
    /// The directory's names of one kind.
    Names(u8),
}

/// Numbers the ranges into which ascending `prefixes` divide all keys: 0 is below the first prefix, 1 is within it, 2 is
/// between it and the second, and so on.
fn range_of(key: &[u8], prefixes: &[&[u8]]) -> usize {
    let mut range = 0;
    for &prefix in prefixes {
        if key.starts_with(prefix) {
            range += 1;
        } else if key > prefix {
            range += 2;
        }
    }
    range
}

/// Cuts a sequence of control records and directory entries into *pieces*: short runs of items that an increment
/// includes or omits as a whole. A piece stays within one partition. It also never crosses the edge of an
/// [`Independent`] key prefix, because the dump of a live store writes those records after all others instead of in
/// key order, and both orders must give the same pieces.
pub(super) struct Cutter {
    key: Key,
    independent: Independent,
    piece: Vec<u8>,
    partition: String,
    prefixes: &'static [&'static [u8]],
    /// The range of keys, or the kind of directory entry, to which the items collected in `piece` belong.
    section: Section,
}

impl Cutter {
    pub(super) fn new(key: Key, independent: Independent) -> Self {
        Self {
            key,
            independent,
            piece: Vec::new(),
            partition: String::new(),
            prefixes: &[],
            section: Section::Keys(0),
        }
    }

    /// Adds a control record or directory entry to the open piece (the run of items being collected). Any other kind of
    /// item ends the piece without being added. Calls `ended` with the hash and the bytes of each piece that ends.
    pub(super) fn push(&mut self, item: Item<'_>, ended: &mut impl FnMut(u64, &[u8])) {
        let (key, section) = match item {
            Item::Control { partition, key, .. } => {
                if partition != self.partition {
                    self.cut(ended);
                    // `independent` gives the key prefixes whose records the dump of a live store writes last, out of
                    // key order. Ending pieces at their edges gives the same pieces as for a frozen store.
                    self.prefixes = (self.independent)(&Partition::from_name(RealmId(partition.into())));
                    partition.clone_into(&mut self.partition);
                }
                (key, Section::Keys(range_of(key, self.prefixes)))
            }
            Item::Name { kind, name, .. } => (name, Section::Names(kind as u8)),
            _ => {
                self.cut(ended);
                return;
            }
        };
        if section != self.section {
            self.section = section;
            self.cut(ended);
        }

        let before = self.piece.len();
        item.write(&mut self.piece);
        let item_bytes = (self.piece.len() - before) as u64;

        // An item ends its piece with a chance in proportion to its size, so pieces have about `PIECE_BYTES` on average.
        if self.key.hash(&[key]) % PIECE_BYTES < item_bytes {
            self.cut(ended);
        }
    }

    /// Ends the open piece, if there is one, and passes its hash and bytes to `ended`.
    pub(super) fn cut(&mut self, ended: &mut impl FnMut(u64, &[u8])) {
        if !self.piece.is_empty() {
            ended(self.key.hash(&[&self.piece]), &self.piece);
            self.piece.clear();
        }
    }
}
