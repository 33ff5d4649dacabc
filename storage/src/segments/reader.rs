//! Finding and reading records, on the reader threads.
//!
//! A stream's records can be spread over any number of segments. A read merges their index entries by sequence number and
//! skips deleted ones. Neighbouring records are then fetched with one file read, and returned as slices of its buffer.
//! Where a stream lies in the sealed segments (its *route*) is cached until the set of those segments changes. Every
//! record's checksum is verified. A damaged index is rebuilt and the read retried; a damaged record is never returned.

use super::ahead::{self, Ahead};
use super::disk::DiskFile;
use super::format::Entry;
use super::index::{Row, read_failed};
use super::ranges::Ranges;
use super::view::{Sealed, Shared, View};
use crate::StoreError;
use crate::log::{IndexEntry, Record};
use crate::stream::Stream;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// Records at most this far apart are fetched together, since reading the gap costs less than another read.
const GAP_BYTES: u64 = 16 * 1024;
/// Limit on a combined read, so that a caller who keeps one record pins little other memory.
const PIECE_BYTES: u64 = 256 * 1024;
/// Index blocks read at once during a scan.
const BLOCKS_AHEAD: usize = 4;
/// The route cache is cleared when it exceeds this many rows, deleted ranges and streams in total.
///
/// That refuses nothing: the next read of a stream builds its route again.
const ROUTE_ROWS_MAX: usize = 256 * 1024;
/// Routes that stay cached only because a listing has passed them. It is more than a page of any caller.
pub(super) const LISTED_ROUTES_MAX: usize = 8192;

/// A stream's index rows and deletions in the sealed segments.
pub(super) struct Route {
    pub(super) rows: Vec<(Arc<Sealed>, Row)>,
    pub(super) deleted: Ranges,
}

impl Route {
    /// Builds a route from all of a stream's rows, reading its deleted ranges.
    pub(super) fn of(mut rows: Vec<(Arc<Sealed>, Row)>) -> Result<Self, StoreError> {
        let mut deleted = Ranges::default();
        for (segment, row) in rows.extract_if(.., |(_, row)| row.is_deletion()) {
            deleted.add_all(&segment.read_index(|index| row.ranges(index))?);
        }
        rows.shrink_to_fit();
        Ok(Self { rows, deleted })
    }

    /// What it counts against [`ROUTE_ROWS_MAX`].
    fn weight(&self) -> usize {
        self.rows.len() + self.deleted.as_slice().len() + 1
    }
}

/// A cache of the routes of recently read streams, valid for one generation of the view.
#[derive(Default)]
struct Routes {
    generation: u64,
    rows: usize,
    routes: HashMap<Stream, Arc<Route>>,
    /// Those that listings have added, oldest first.
    listed: VecDeque<Stream>,
}

/// The read path, shared by the reader threads and by compaction.
#[derive(Default)]
pub(super) struct Reader {
    pub(super) view: Arc<Shared>,
    routes: Mutex<Routes>,
    /// Number of indexes rebuilt so far. Locked during a rebuild.
    mended: Mutex<u64>,
    is_damaged: AtomicBool,
    /// Number of streams that listings have visited.
    #[cfg(test)]
    pub(super) visited: std::sync::atomic::AtomicU64,
}

/// An iterator over a stream's index entries in one segment, hot or sealed (`Cold`).
pub(super) enum Source {
    Hot {
        /// The segment's number.
        number: u64,
        file: Arc<dyn DiskFile>,
        entries: Vec<Entry>,
        at: usize,
    },
    Cold {
        sealed: Arc<Sealed>,
        row: Row,
        /// The entries of the blocks read last.
        entries: Vec<Entry>,
        at: usize,
        /// The first block after `entries`.
        next_block: usize,
    },
}

impl Source {
    /// A source for one row of a sealed segment.
    pub(super) fn cold(sealed: &Arc<Sealed>, row: Row) -> Self {
        Self::Cold {
            sealed: sealed.clone(),
            row,
            entries: Vec::new(),
            at: 0,
            next_block: 0,
        }
    }

    /// A lower bound on the next sequence number, without I/O. `None` if the source is exhausted.
    fn next_seq(&self) -> Option<u64> {
        match self {
            Self::Hot { entries, at, .. } => entries.get(*at).map(|e| e.seq),
            Self::Cold {
                entries,
                at,
                next_block,
                row,
                ..
            } => match entries.get(*at) {
                Some(entry) => Some(entry.seq),
                None if *next_block == 0 => Some(row.first),
                // A lower bound: the caller reads the next block when this source has the lowest number.
                None if *next_block < row.blocks() => entries.last().map(|e| e.seq.saturating_add(1)),
                None => None,
            },
        }
    }

    /// Advances to the first record numbered `seq` or higher.
    fn seek(&mut self, seq: u64) -> Result<(), StoreError> {
        match self {
            Self::Hot { entries, at, .. } => {
                *at += entries[*at..].partition_point(|e: &Entry| e.seq < seq);
                Ok(())
            }
            Self::Cold {
                sealed,
                row,
                entries,
                at,
                next_block,
            } => {
                *at += entries[*at..].partition_point(|e| e.seq < seq);
                if *at < entries.len()
                    || *next_block >= row.blocks()
                    || (*next_block == 0 && seq <= row.first)
                {
                    return Ok(());
                }
                if seq > row.last {
                    (*at, *next_block) = (0, row.blocks());
                    entries.clear();
                    return Ok(());
                }
                // Find the last block that begins at or below `seq`.
                let (mut low, mut high) = match row.block_of(seq) {
                    Some(block) if block >= *next_block => (block, block),
                    _ => (*next_block, row.blocks()),
                };
                while high - low > 1 {
                    let middle = low + (high - low) / 2;
                    let block = sealed.read_index(|index| row.entries(index, middle, middle + 1))?;
                    match block.first() {
                        Some(first) if first.seq <= seq => low = middle,
                        _ => high = middle,
                    }
                }
                let to = (low + BLOCKS_AHEAD).min(row.blocks());
                *entries = sealed.read_index(|index| row.entries(index, low, to))?;
                (*at, *next_block) = (entries.partition_point(|e| e.seq < seq), to);
                if *at == entries.len() {
                    // `seq` falls between two blocks.
                    return self.fill();
                }
                Ok(())
            }
        }
    }

    /// Loads the next entry into memory, if there is one.
    fn fill(&mut self) -> Result<(), StoreError> {
        if let Self::Cold {
            sealed,
            row,
            entries,
            at,
            next_block,
        } = self
            && *at >= entries.len()
            && *next_block < row.blocks()
        {
            let to = (*next_block + BLOCKS_AHEAD).min(row.blocks());
            *entries = sealed.read_index(|index| row.entries(index, *next_block, to))?;
            (*at, *next_block) = (0, to);
        }
        Ok(())
    }

    fn peek(&self) -> Option<Entry> {
        match self {
            Self::Hot { entries, at, .. } | Self::Cold { entries, at, .. } => entries.get(*at).copied(),
        }
    }

    fn advance(&mut self) {
        match self {
            Self::Hot { at, .. } | Self::Cold { at, .. } => *at += 1,
        }
    }

    /// The segment's number and file.
    fn file(&self) -> Result<(u64, Arc<dyn DiskFile>), StoreError> {
        match self {
            Self::Hot { number, file, .. } => Ok((*number, file.clone())),
            Self::Cold { sealed, .. } => Ok((sealed.of.number, sealed.segment()?)),
        }
    }
}

/// The records that a read requests.
#[derive(Clone, Copy)]
enum Selection<'a> {
    /// A first sequence number and a maximum count.
    From(u64, usize),
    /// These sequence numbers, in ascending order.
    Exactly(&'a [u64]),
}

/// A merging iterator over a point-in-time view of a stream.
pub(super) struct Cursor {
    pub(super) sources: Vec<Source>,
    pub(super) deleted: Ranges,
}

impl Cursor {
    pub(super) fn seek(&mut self, seq: u64) -> Result<(), StoreError> {
        self.sources.iter_mut().try_for_each(|source| source.seek(seq))
    }

    /// Returns the next live entry, with the index of its source.
    pub(super) fn next(&mut self) -> Result<Option<(usize, Entry)>, StoreError> {
        loop {
            let nearest = self
                .sources
                .iter()
                .enumerate()
                .filter_map(|(n, source)| Some((source.next_seq()?, n)))
                .min();
            let Some((_, n)) = nearest else { return Ok(None) };
            let source = &mut self.sources[n];
            let Some(entry) = source.peek() else {
                source.fill()?;
                continue;
            };
            source.advance();
            match self.deleted.end_of(entry.seq) {
                None => return Ok(Some((n, entry))),
                Some(last) => source.seek(last.saturating_add(1))?,
            }
        }
    }

    /// Reads the records of the entries in `found`, in the order given.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] if any record is damaged.
    pub(super) fn fetch(&self, found: &[(usize, Entry)]) -> Result<Vec<Record>, StoreError> {
        let records = self.fetch_each(found)?.into_iter().collect();
        Option::ok_or(records, StoreError::Damaged)
    }

    /// What follows the entries in `found`, in the segment of the last one.
    fn ahead_of(&self, found: &[(usize, Entry)]) -> Option<Ahead> {
        let (last, _) = *found.last()?;
        let page = found.iter().filter(|(source, _)| *source == last);
        Some(Ahead {
            range: ahead::following(page.map(|(_, entry)| entry))?,
            file: self.sources[last].file().ok()?.1,
        })
    }

    /// Like [`Self::fetch`], but returns `None` for each damaged record.
    fn fetch_each(&self, found: &[(usize, Entry)]) -> Result<Vec<Option<Record>>, StoreError> {
        let mut order: Vec<usize> = (0..found.len()).collect();
        let is_sorted = found
            .windows(2)
            .all(|w| w[0].0 == w[1].0 && w[0].1.offset <= w[1].1.offset);
        if !is_sorted {
            order.sort_by_key(|at| (found[*at].0, found[*at].1.offset));
        }
        let mut records: Vec<Option<Record>> = vec![None; found.len()];
        let mut rest = &order[..];
        while let Some(first) = rest.first() {
            let (source, begin) = (found[*first].0, u64::from(found[*first].1.offset));
            let mut end = found[*first].1.end();
            let mut count = 1;
            for at in &rest[1..] {
                let (next_source, next) = &found[*at];
                if *next_source != source
                    || u64::from(next.offset) > end + GAP_BYTES
                    || next.end().max(end) - begin > PIECE_BYTES
                {
                    break;
                }
                end = end.max(next.end());
                count += 1;
            }
            let (part, later) = rest.split_at(count);
            rest = later;
            let (number, file) = self.sources[source].file()?;
            let read = |begin: u64, end: u64| {
                let mut piece = vec![0; (end - begin) as usize];
                file.read_at(&mut piece, begin).map_err(read_failed)?;
                Ok(Bytes::from(piece))
            };
            let piece = match read(begin, end) {
                // Part of the range is unreadable, so read each record separately.
                Err(StoreError::Damaged) => None,
                piece => Some(piece?),
            };
            for at in part {
                let entry = &found[*at].1;
                let from = u64::from(entry.offset);
                let bytes = match &piece {
                    Some(piece) => {
                        let from = (from - begin) as usize;
                        piece.slice(from..from + entry.bytes as usize)
                    }
                    None => read(from, entry.end()).unwrap_or_default(),
                };
                match crc32c::crc32c(&bytes) == entry.crc {
                    true => {
                        records[*at] = Some(Record {
                            seq: entry.seq,
                            bytes,
                        });
                    }
                    false => log_damage(number, entry.offset),
                }
            }
        }
        Ok(records)
    }
}

/// Logs the location of a damaged record, unless it is the one logged last.
fn log_damage(segment: u64, offset: u32) {
    static LAST: Mutex<(u64, u32)> = Mutex::new((0, 0));
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if std::mem::replace(&mut *last, (segment, offset)) != (segment, offset) {
        let file = format!("{segment:016x}.seg");
        tracing::error!(
            file,
            offset,
            "a record of the log is damaged: drover verify lists all damage"
        );
    }
}

impl Reader {
    pub(super) fn new(view: Arc<Shared>) -> Self {
        Self {
            view,
            ..Self::default()
        }
    }

    /// Whether any read since the start has met damage that could not be repaired.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Runs a read. If it meets a damaged index, rebuilds the index and retries.
    pub(super) fn ask<T>(&self, read: impl Fn(&Self) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let mut before = *self.mended.lock().unwrap_or_else(PoisonError::into_inner);
        let mut result = read(self);
        while matches!(result, Err(StoreError::Damaged)) {
            let mended = self.rebuild_indexes();
            if mended == before {
                break;
            }
            before = mended;
            result = read(self);
        }
        if matches!(result, Err(StoreError::Damaged)) {
            self.is_damaged.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Rebuilds the indexes that reads found damaged. Returns the number rebuilt since the start, by any thread.
    pub(super) fn rebuild_indexes(&self) -> u64 {
        let mut mended = self.mended.lock().unwrap_or_else(PoisonError::into_inner);
        let sealed = self.view.read().sealed.clone();
        for segment in sealed.iter().filter(|segment| segment.wants_index()) {
            *mended += u64::from(segment.rebuild_index());
        }
        *mended
    }

    /// Keeps the intact records: those before the first damaged one if `is_prefix`, otherwise all. Fails if damage leaves
    /// none.
    fn intact(&self, records: Vec<Option<Record>>, is_prefix: bool) -> Result<Vec<Record>, StoreError> {
        let asked = records.len();
        let intact: Vec<Record> = match is_prefix {
            true => records.into_iter().map_while(|record| record).collect(),
            false => records.into_iter().flatten().collect(),
        };
        if intact.len() < asked {
            self.is_damaged.store(true, Ordering::Relaxed);
        }
        match intact.is_empty() && asked > 0 {
            true => Err(StoreError::Damaged),
            false => Ok(intact),
        }
    }

    /// [`crate::Store::index`].
    pub(super) fn index(&self, stream: Stream, from: u64, max: usize) -> Result<Vec<IndexEntry>, StoreError> {
        let mut cursor = self.open(stream, Selection::From(from, max))?;
        cursor.seek(from)?;
        let mut page = Vec::new();
        while page.len() < max
            && let Some((source, entry)) = cursor.next()?
        {
            page.push(entry.index_entry());
            // No other source can come between consecutive numbers.
            let source = &mut cursor.sources[source];
            let (Source::Hot { entries, at, .. } | Source::Cold { entries, at, .. }) = source;
            let rest = entries[*at..].iter().zip(1..).take(max - page.len());
            let count = rest
                .take_while(|(next, step)| {
                    next.seq - entry.seq == *step && !cursor.deleted.contains(next.seq)
                })
                .count();
            page.extend(entries[*at..][..count].iter().map(Entry::index_entry));
            *at += count;
        }
        Ok(page)
    }

    /// [`crate::Store::read`], and what to read ahead if a limit ended the page.
    pub(super) fn read(
        &self,
        stream: Stream,
        from: u64,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Record>, Option<Ahead>), StoreError> {
        let mut stream = self.open(stream, Selection::From(from, records_max))?;
        stream.seek(from)?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        while found.len() < records_max
            && let Some((source, entry)) = stream.next()?
        {
            bytes += entry.bytes as usize;
            found.push((source, entry));
            if bytes >= bytes_max {
                break;
            }
        }
        let records = self.intact(stream.fetch_each(&found)?, true)?;
        let is_full = found.len() == records_max || bytes >= bytes_max;
        Ok((records, is_full.then(|| stream.ahead_of(&found)).flatten()))
    }

    /// [`crate::Store::read_seqs`].
    pub(super) fn read_seqs(
        &self,
        stream: Stream,
        seqs: &[u64],
        bytes_max: usize,
    ) -> Result<Vec<Record>, StoreError> {
        let mut ascending = seqs.to_vec();
        ascending.sort_unstable();
        ascending.dedup();
        if ascending.is_empty() {
            return Ok(Vec::new());
        }
        let mut stream = self.open(stream, Selection::Exactly(&ascending))?;
        let mut at: HashMap<u64, (usize, Entry)> = HashMap::with_capacity(ascending.len());
        let mut ahead = None;
        for seq in ascending {
            // The last seek may already have passed this number.
            if ahead.is_some_and(|(_, entry): (usize, Entry)| entry.seq > seq) {
                continue;
            }
            if ahead.is_none_or(|(_, entry)| entry.seq < seq) {
                stream.seek(seq)?;
                ahead = stream.next()?;
            }
            match ahead {
                Some(found) if found.1.seq == seq => {
                    at.insert(seq, found);
                }
                Some(_) => {}
                None => break,
            }
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        for place in seqs.iter().filter_map(|seq| at.get(seq)) {
            bytes += place.1.bytes as usize;
            found.push(*place);
            if bytes >= bytes_max {
                break;
            }
        }
        self.intact(stream.fetch_each(&found)?, false)
    }

    /// Opens a cursor on the stream's current state, which covers at least the `wanted` records.
    fn open(&self, stream: Stream, wanted: Selection<'_>) -> Result<Cursor, StoreError> {
        let from = match wanted {
            Selection::From(from, _) => from,
            Selection::Exactly(seqs) => seqs.first().copied().unwrap_or_default(),
        };
        self.with_route(stream, |route, view| {
            let rows = route.rows.iter().filter(|(_, row)| row.last >= from);
            let mut sources = rows.map(|(sealed, row)| Source::cold(sealed, *row)).collect();
            let deleted = add_hot(view, stream, wanted, &route.deleted, &mut sources);
            Cursor { sources, deleted }
        })
    }

    /// Calls `f` with the stream's route and a view of the same generation.
    pub(super) fn with_route<T>(
        &self,
        stream: Stream,
        f: impl FnOnce(&Route, &View) -> T,
    ) -> Result<T, StoreError> {
        loop {
            let (generation, sealed) = {
                let view = self.view.read();
                (view.generation, view.sealed.clone())
            };
            let route = self.route(stream, generation, &sealed)?;
            let view = self.view.read();
            // Otherwise a segment was sealed or rewritten meanwhile, and may be missing from both: retry.
            if view.generation == generation {
                return Ok(f(&route, &view));
            }
        }
    }

    fn route(
        &self,
        stream: Stream,
        generation: u64,
        sealed: &[Arc<Sealed>],
    ) -> Result<Arc<Route>, StoreError> {
        {
            let routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
            if routes.generation == generation
                && let Some(route) = routes.routes.get(&stream)
            {
                return Ok(route.clone());
            }
        }
        let mut rows = Vec::new();
        for segment in sealed {
            let found = segment.read_index(|index| segment.summary.lookup(index, stream))?;
            rows.extend(found.into_iter().map(|row| (segment.clone(), row)));
        }
        Ok(self.remember(stream, generation, Route::of(rows)?, false))
    }

    /// Caches a route, unless its generation is outdated. One that `is_listed` soon makes room for the next, so that a pass
    /// over all streams neither fills the cache nor displaces the busy ones.
    pub(super) fn remember(
        &self,
        stream: Stream,
        generation: u64,
        route: Route,
        is_listed: bool,
    ) -> Arc<Route> {
        let route = Arc::new(route);
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        if routes.generation < generation || routes.rows > ROUTE_ROWS_MAX {
            *routes = Routes {
                generation,
                ..Routes::default()
            };
        }
        if routes.generation == generation && routes.routes.insert(stream, route.clone()).is_none() {
            routes.rows += route.weight();
            routes.listed.extend(is_listed.then_some(stream));
            if routes.listed.len() > LISTED_ROUTES_MAX
                && let Some(oldest) = routes.listed.pop_front()
                && let Some(evicted) = routes.routes.remove(&oldest)
            {
                routes.rows -= evicted.weight();
            }
        }
        route
    }

    /// The number of cached routes.
    #[cfg(test)]
    pub(super) fn cached_routes(&self) -> usize {
        self.routes.lock().expect("not poisoned").routes.len()
    }

    /// The stream's route in the current view.
    pub(super) fn current_route(&self, stream: Stream) -> Result<Arc<Route>, StoreError> {
        let (generation, sealed) = {
            let view = self.view.read();
            (view.generation, view.sealed.clone())
        };
        self.route(stream, generation, &sealed)
    }

    /// All of a stream's deletions, in sealed and hot segments.
    pub(super) fn deleted(&self, stream: Stream, route: &Route) -> Ranges {
        let mut deleted = route.deleted.clone();
        for hot in &self.view.read().hot {
            if let Some(ranges) = hot.held.deletes.get(&stream) {
                deleted.add_all(ranges);
            }
        }
        deleted
    }

    /// Whether a segment outside `except` holds records of the stream in `from..=to`, deleted or not.
    pub(super) fn has_elsewhere(
        &self,
        stream: Stream,
        route: &Route,
        (from, to): (u64, u64),
        except: &[u64],
    ) -> Result<bool, StoreError> {
        for hot in &self.view.read().hot {
            if let Some(entries) = hot.held.streams.get(&stream) {
                let at = entries.partition_point(|e| e.seq < from);
                if entries.get(at).is_some_and(|e| e.seq <= to) {
                    return Ok(true);
                }
            }
        }
        for (sealed, row) in &route.rows {
            if !except.contains(&sealed.of.number) && row.first <= to && from <= row.last {
                let mut source = Source::cold(sealed, *row);
                source.seek(from)?;
                source.fill()?;
                if source.peek().is_some_and(|e| e.seq <= to) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Clears the route cache, which would keep replaced segments alive.
    pub(super) fn forget(&self) {
        // Setting the generation prevents a read in progress from caching an old route again.
        let generation = self.view.read().generation;
        *self.routes.lock().unwrap_or_else(PoisonError::into_inner) = Routes {
            generation,
            ..Routes::default()
        };
    }
}

/// Adds the hot segments to `sources`. Returns `deleted` together with their deletions.
fn add_hot(
    view: &View,
    stream: Stream,
    wanted: Selection<'_>,
    deleted: &Ranges,
    sources: &mut Vec<Source>,
) -> Ranges {
    let mut deleted = deleted.clone();
    let hot = || view.hot.iter().filter(|hot| hot.concerns(stream));
    for ranges in hot().filter_map(|hot| hot.held.deletes.get(&stream)) {
        deleted.add_all(ranges);
    }
    // If one sealed segment covers the whole request, the hot entries need not be copied.
    if let Selection::From(from, count) = wanted
        && deleted.last() < Some(from)
    {
        let has_all = |row: &Row| row.block_of(from).is_some() && row.last - from >= count as u64;
        if sources
            .iter()
            .any(|source| matches!(source, Source::Cold { row, .. } if has_all(row)))
        {
            return deleted;
        }
    }
    for hot in hot() {
        if let Some(entries) = hot.held.streams.get(&stream) {
            let entries = match wanted {
                Selection::From(from, count) => {
                    let kept = deleted.gaps(from, u64::MAX).flat_map(|gap| within(entries, gap));
                    kept.take(count).copied().collect()
                }
                Selection::Exactly(seqs) => {
                    let find = |seq| entries.binary_search_by_key(seq, |e: &Entry| e.seq);
                    seqs.iter()
                        .filter_map(|seq| Some(entries[find(seq).ok()?]))
                        .collect()
                }
            };
            sources.push(Source::Hot {
                number: hot.of.number,
                file: hot.file.clone(),
                entries,
                at: 0,
            });
        }
    }
    deleted
}

/// The entries with numbers in `from..=to`.
pub(super) fn within(entries: &[Entry], (from, to): (u64, u64)) -> &[Entry] {
    &entries[entries.partition_point(|e| e.seq < from)..entries.partition_point(|e| e.seq <= to)]
}
