//! Finding and reading records, on the reader threads.
//!
//! A stream's records can be spread over any number of segments. A read finds those, and opens a [`Cursor`] on them.
//! Where a stream lies in the sealed segments (its *route*) is cached until the set of those segments changes. If a read
//! meets a damaged index, the index is rebuilt and the read retried.

use super::ahead::Ahead;
use super::cursor::{Cursor, Location, Source};
use super::format::Entry;
use super::index::Row;
use super::ranges::Ranges;
use super::view::{Sealed, Shared, View};
use crate::StoreError;
use crate::log::{IndexEntry, Record};
use crate::stream::Stream;
use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

/// The cache of [`Route`]s is cleared when its weight exceeds this. Each cached stream counts as one, and so does each
/// of its index rows and each of its deleted ranges.
///
/// Clearing it makes no read fail: the next read of a stream builds its route again.
const ROUTE_ROWS_MAX: usize = 256 * 1024;
/// The most [`Route`]s that listings of streams may keep in the cache. Routes that reads have added are limited only by
/// `ROUTE_ROWS_MAX`. The value exceeds any caller's page size, so a caller that reads the streams of a page still finds
/// their routes.
pub(super) const LISTED_ROUTES_MAX: usize = 8192;

/// Where one stream's records are in the sealed segments: its index rows there, and the numbers that those segments
/// record as deleted.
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

    /// The amount that this route counts against [`ROUTE_ROWS_MAX`].
    fn weight(&self) -> usize {
        self.rows.len() + self.deleted.as_slice().len() + 1
    }
}

/// A cache of the [`Route`]s of recently read streams. It is valid until the set of sealed segments changes, which
/// `generation` detects.
#[derive(Default)]
struct Routes {
    generation: u64,
    /// A measure of the cache's memory: the total number of streams, index rows and deleted ranges in `routes`.
    weight: usize,
    routes: HashMap<Stream, Arc<Route>>,
    /// The streams whose routes were added by `Reader::streams`, oldest first. They are evicted in this order, so that
    /// listing all streams does not fill the cache.
    listed: VecDeque<Stream>,
}

/// What a [`Route`] was built for, which decides how long it stays cached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteUse {
    Read,
    Listing,
}

/// Which records a read returns if some of them are damaged.
#[derive(Clone, Copy)]
enum OnDamage {
    /// The read returns the records before the first damaged one.
    ReturnPrefix,
    /// The read leaves out the damaged records and returns all others.
    SkipDamaged,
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

/// The records that a read requests.
#[derive(Clone, Copy)]
enum Selection<'a> {
    /// A first sequence number and a maximum count.
    From(u64, usize),
    /// These sequence numbers, in ascending order.
    Exactly(&'a [u64]),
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
            if segment.rebuild_index() {
                *mended += 1;
            }
        }
        *mended
    }

    /// Removes the damaged records, which are `None`. With `ReturnPrefix`, it also removes all records after the first
    /// damaged one. Fails if that leaves none.
    fn intact(&self, records: Vec<Option<Record>>, on_damage: OnDamage) -> Result<Vec<Record>, StoreError> {
        let asked = records.len();
        let intact: Vec<Record> = match on_damage {
            OnDamage::ReturnPrefix => records.into_iter().map_while(|record| record).collect(),
            OnDamage::SkipDamaged => records.into_iter().flatten().collect(),
        };

        if intact.len() < asked {
            self.is_damaged.store(true, Ordering::Relaxed);
        }
        if intact.is_empty() && asked > 0 {
            return Err(StoreError::Damaged);
        }
        Ok(intact)
    }

    /// [`crate::Store::index`].
    pub(super) fn index(&self, stream: Stream, from: u64, max: usize) -> Result<Vec<IndexEntry>, StoreError> {
        let mut cursor = self.open(stream, Selection::From(from, max))?;
        cursor.seek(from)?;

        let mut page = Vec::new();
        while page.len() < max
            && let Some(Location { source, entry }) = cursor.next()?
        {
            page.push(entry.index_entry());

            // No other segment can hold a record between two consecutive numbers, so a run of consecutive entries is
            // taken from this segment without merging.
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

    /// Implements [`crate::Store::read`]. If a limit ended the page, also returns the file range to read ahead for the
    /// next page.
    pub(super) fn read(
        &self,
        stream: Stream,
        from: u64,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Record>, Option<Ahead>), StoreError> {
        let mut cursor = self.open(stream, Selection::From(from, records_max))?;
        cursor.seek(from)?;

        let mut found = Vec::new();
        let mut bytes = 0;
        while found.len() < records_max
            && let Some(location) = cursor.next()?
        {
            bytes += location.entry.bytes as usize;
            found.push(location);
            if bytes >= bytes_max {
                break;
            }
        }

        let records = self.intact(cursor.fetch_each(&found)?, OnDamage::ReturnPrefix)?;
        // Reading ahead is only a hint to the kernel, so it does not matter here if damage has shortened the page.
        let is_full = found.len() == records_max || bytes >= bytes_max;
        let ahead = if is_full { cursor.ahead_of(&found) } else { None };
        Ok((records, ahead))
    }

    /// Implements [`crate::Store::read_seqs`], whose contract is to leave out damaged records like missing ones. The
    /// damage still shows in `is_damaged`.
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

        // A cursor only moves forwards, so the records are located in ascending order.
        let mut cursor = self.open(stream, Selection::Exactly(&ascending))?;
        let mut locations: HashMap<u64, Location> = HashMap::with_capacity(ascending.len());
        let mut current: Option<Location> = None;
        for seq in ascending {
            // The last seek may already have reached or passed this number.
            if current.is_none_or(|location| location.entry.seq < seq) {
                cursor.seek(seq)?;
                current = cursor.next()?;
            }
            let Some(location) = current else { break };
            if location.entry.seq == seq {
                locations.insert(seq, location);
            }
        }

        // The records are returned in the order of `seqs`, until their total size reaches `bytes_max`.
        let mut found = Vec::new();
        let mut bytes = 0;
        for location in seqs.iter().filter_map(|seq| locations.get(seq)) {
            bytes += location.entry.bytes as usize;
            found.push(*location);
            if bytes >= bytes_max {
                break;
            }
        }
        self.intact(cursor.fetch_each(&found)?, OnDamage::SkipDamaged)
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

    /// Calls `f` with the stream's [`Route`] and the locked [`View`], and ensures that both describe the same set of
    /// sealed segments.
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
            // If a segment was sealed or rewritten meanwhile, its records may be missing from both the route and the
            // view's unsealed segments. In that case, try again.
            if view.generation == generation {
                return Ok(f(&route, &view));
            }
        }
    }

    /// Returns the stream's cached route, or builds it from the indexes of `sealed`.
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
        Ok(self.remember(stream, generation, Route::of(rows)?, RouteUse::Read))
    }

    /// Caches a stream's route (its place in the sealed segments), unless those have changed since `generation`. Of the
    /// routes that listings have built, only the newest [`LISTED_ROUTES_MAX`] are kept, so that listing all streams
    /// neither fills the cache nor displaces the routes of busy streams.
    pub(super) fn remember(
        &self,
        stream: Stream,
        generation: u64,
        route: Route,
        used_by: RouteUse,
    ) -> Arc<Route> {
        let route = Arc::new(route);
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);

        // An outdated or oversized cache is cleared as a whole. If that sets its generation back, no read gets a wrong
        // route, because a lookup requires an equal generation.
        let is_outdated = routes.generation < generation;
        let is_oversized = routes.weight > ROUTE_ROWS_MAX;
        if is_outdated || is_oversized {
            *routes = Routes {
                generation,
                ..Routes::default()
            };
        }

        if routes.generation == generation && routes.routes.insert(stream, route.clone()).is_none() {
            routes.weight += route.weight();
            if used_by == RouteUse::Listing {
                routes.listed.push_back(stream);
            }
            if routes.listed.len() > LISTED_ROUTES_MAX
                && let Some(oldest) = routes.listed.pop_front()
                && let Some(evicted) = routes.routes.remove(&oldest)
            {
                routes.weight -= evicted.weight();
            }
        }
        route
    }

    /// The number of cached routes.
    #[cfg(test)]
    pub(super) fn cached_routes(&self) -> usize {
        self.routes.lock().expect("not poisoned").routes.len()
    }

    /// The stream's [`Route`] through the segments that are sealed now.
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

    /// Whether a segment outside `except` holds records of the stream in `from..=to`, deleted or not. `except` may
    /// name only sealed segments: the hot (unsealed) ones are always searched.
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
        // The empty cache takes the view's current generation, so that `remember` rejects a route that a read in
        // progress has built from the replaced segments.
        let generation = self.view.read().generation;
        *self.routes.lock().unwrap_or_else(PoisonError::into_inner) = Routes {
            generation,
            ..Routes::default()
        };
    }
}

/// Adds the stream's `wanted` entries in each unsealed segment to `sources`. Returns the union of the stream's
/// deletions in those segments and `deleted`, its deletions in the sealed ones.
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

    // The entries of the unsealed segments need not be copied if one sealed segment can answer the whole request. That
    // is so if it holds all the wanted numbers without a gap, and all deletions lie below `from`. A deletion of a
    // higher number could make the read skip records and continue into the unsealed segments.
    if let Selection::From(from, count) = wanted
        && deleted.last() < Some(from)
    {
        // A row locates the stream's entries in a sealed segment, and `block_of` answers only if they have no gaps. The
        // second test is stricter than necessary by one number, which at worst causes a needless copy.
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
