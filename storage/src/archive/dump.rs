//! Reads a store or one of its realms, page by page, into the chunks of an archive. The order is control records, streams,
//! directory, usage.
//!
//! A live store is read without a snapshot. Instead, a realm's control records are read into a scratch file until two
//! consecutive readings agree. The dump fails if a realm keeps changing for [`ATTEMPTS_MAX`] readings.
//!
//! | Module | Job |
//! | --- | --- |
//! | `live` | reads each realm's control records as they were at one moment |
//! | `streams` | reads the streams |
//! | `archived` | finds what earlier archives hold of each stream |
//! | `control` | reads ranges of control records |

mod archived;
pub(super) mod control;
mod live;
pub(super) mod streams;

use self::control::{KeyRange, scan_all};
use self::streams::STREAMS_AHEAD;
use super::batch::wait_all;
use super::increment::Tracker;
use super::{Interpreter, Item, Rules, State, floors, io_error, wait_io};
use crate::control::{DirectoryEntry, DirectoryKind};
use crate::stream::{Listed, Stream};
use crate::{Done, Partition, RealmId, Store};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;

pub(super) const PAGE_ITEMS: usize = 1024;
/// A chunk ends with the item that takes it past this size.
pub const CHUNK_BYTES: usize = 2 << 20;
/// The most attempts to read a realm's control records without a commit changing them meanwhile. After that the dump
/// fails.
const ATTEMPTS_MAX: usize = 1000;

/// Whether a store changes while it is read.
pub enum Source {
    /// Nobody writes to the store.
    Frozen,
    /// A relay may be serving from the store. The file is scratch space that holds each realm's control records until
    /// a second reading has shown that they did not change.
    Live(File),
}

/// The partitions, streams and directory entries that belong to one realm, for a dump of only that realm.
#[derive(Default)]
#[non_exhaustive]
pub struct Selection {
    /// The realm's partitions, which may be empty.
    pub partitions: Vec<Partition>,
    /// The realm's streams, which need not exist.
    pub streams: Vec<Stream>,
    /// The realm's directory entries.
    pub names: Vec<DirectoryEntry>,
}

/// What a dump reads.
#[derive(Clone, Copy)]
pub enum Scope<'a> {
    /// The whole store.
    All,
    /// One realm, and a function that finds what belongs to it, in place of listing the whole store. For a live store
    /// the function is called more than once, to notice new partitions.
    Realm(&'a RealmId, &'a dyn Fn() -> io::Result<Selection>),
}

/// Collects items into chunks.
struct Chunks<'a, 't> {
    chunk: Vec<u8>,
    /// The size at which `chunk` is full.
    chunk_bytes: usize,
    sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>,
    tracker: Option<Tracker<'t>>,
    /// For an increment: the items that the previous archives lack, and that have not gone to the sink yet.
    changed: Vec<u8>,
}

impl<'a, 't> Chunks<'a, 't> {
    fn new(sink: &'a mut dyn FnMut(&[u8]) -> io::Result<()>, tracker: Option<Tracker<'t>>) -> Self {
        Self {
            chunk: Vec::new(),
            chunk_bytes: CHUNK_BYTES,
            sink,
            tracker,
            changed: Vec::new(),
        }
    }

    fn push(&mut self, item: Item<'_>) -> io::Result<()> {
        item.write(&mut self.chunk);
        self.flush_if_full()
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        self.flush(self.chunk_bytes)
    }

    fn flush_unless_empty(&mut self) -> io::Result<()> {
        self.flush(1)
    }

    /// Ends the open chunk if it has at least `bytes_min` bytes. In an incremental dump, only the items that earlier
    /// archives lack are passed to the sink.
    fn flush(&mut self, bytes_min: usize) -> io::Result<()> {
        if self.chunk.len() < bytes_min {
            return Ok(());
        }

        if let Some(tracker) = &mut self.tracker {
            tracker.note(&self.chunk, &mut self.changed)?;
        }
        let is_increment = self.tracker.as_ref().is_some_and(Tracker::is_increment);
        if !is_increment {
            (self.sink)(&self.chunk)?;
        } else if self.changed.len() >= self.chunk_bytes {
            (self.sink)(&std::mem::take(&mut self.changed))?;
        }
        self.chunk.clear();
        Ok(())
    }
}

/// Passes everything in `store` to `sink`, in at least one chunk.
///
/// In the dump of a live store, each realm's control records are from one moment. The streams are read afterwards and
/// to their end, so they hold every record that the control records rely on.
///
/// # Errors
/// Those of the store and of `sink`.
pub fn dump(
    store: &dyn Store,
    source: Source,
    sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let rules = Rules::new(|_| &[]);
    write(store, source, rules, Scope::All, &mut Chunks::new(sink, None))
}

/// Like [`dump`], but writes an incremental archive: only what is within `scope` and is missing from `previous`, the
/// state after the last archive. Returns the encoding of the next [`State`]. For a stream that `previous` knows, only
/// the new records are read. Its index is read too, unless the store or the `rules` show that it is unchanged.
///
/// In a live store, a realm's control records are read repeatedly, until two readings agree. Those that are
/// independent are read only once, afterwards. So they cannot keep the readings from agreeing, however many they are and
/// however often they change.
///
/// A chunk has about `chunk_bytes`. No more of the streams is read at a time, so a `sink` that pauses divides the work into
/// steps of that size. Chunks that follow each other can be joined.
///
/// # Errors
/// Those of the store, of `scope` and of `sink`.
pub fn dump_since(
    store: &dyn Store,
    source: Source,
    rules: Rules,
    scope: Scope<'_>,
    previous: &State,
    chunk_bytes: usize,
    sink: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let mut out = Chunks::new(sink, Some(Tracker::new(previous, &rules)));
    out.chunk_bytes = chunk_bytes;
    write(store, source, rules, scope, &mut out)?;

    let state = match out.tracker.take() {
        Some(tracker) => tracker.finish(&mut out.changed),
        None => Vec::new(),
    };
    if !out.changed.is_empty() {
        (out.sink)(&out.changed)?;
    }
    Ok(state)
}

/// Writes everything within `scope`: first the control records, then the streams, names and usage.
fn write(
    store: &dyn Store,
    source: Source,
    mut rules: Rules,
    scope: Scope<'_>,
    out: &mut Chunks<'_, '_>,
) -> io::Result<()> {
    let is_live = matches!(source, Source::Live(_));
    out.push(Item::FirstSeq(store.first_seq()))?;

    // The partitions of a live store are listed more than once. For a single realm, each listing replaces `selection`,
    // and the last one decides which streams and directory entries are written.
    let selection = RefCell::new(Selection::default());
    let list = || match scope {
        Scope::All => realms(store),
        Scope::Realm(realm, select) => {
            selection.replace(select()?);
            let partitions = selection.borrow().partitions.iter().cloned().collect();
            Ok(Realms::from([(realm.clone(), partitions)]))
        }
    };
    let mut realms = list()?;

    match source {
        Source::Live(scratch) => {
            live::write_consistent_control(store, &list, &mut realms, &mut rules, scratch, out)?;
        }
        Source::Frozen => rules.interpreter = None,
    }
    let mut ranges = Vec::new();
    for partition in realms.values().flatten() {
        // For a live store, only the records that may be from a later moment are left to write. For a frozen store all
        // are left, and the empty prefix selects them all.
        let prefixes = if is_live {
            (rules.independent)(partition)
        } else {
            &[&[][..]]
        };
        ranges.extend(prefixes.iter().map(|prefix| KeyRange::within(partition, prefix)));
    }
    scan_all(store, &ranges, out.chunk_bytes, |at, key, value| {
        out.push(Item::Control {
            partition: &ranges[at].partition.name().0,
            key,
            value,
        })
    })?;

    let selection = selection.take();
    if let Some(interpreter) = &mut rules.interpreter {
        let groups = match scope {
            Scope::All => &directory(store, DirectoryKind::Group)?,
            Scope::Realm(..) => &selection.names,
        };
        for entry in groups {
            interpreter.note(name_item(entry));
        }
    }

    let reader = Reader {
        store,
        pinned: store,
        is_live,
        interpreter: rules.interpreter.as_deref(),
    };
    match scope {
        Scope::All if is_live => {
            let usage_by_group = write_all_streams(reader, out)?;
            let directory = write_live_directory(store, reader.interpreter, &realms, out)?;
            write_live_usages(store, &realms, &directory, &usage_by_group, out)?;
        }
        Scope::All => {
            write_all_streams(reader, out)?;
            write_frozen_directory_and_usages(store, out)?;
        }
        Scope::Realm(realm, _) => write_selection(reader, realm, selection, out)?,
    }
    out.flush_unless_empty()
}

/// The bytes that the streams with each key count in their realm's usage.
type UsageByKey = HashMap<[u8; 32], u64>;

/// The store whose streams are written, and what is known of it.
#[derive(Clone, Copy)]
struct Reader<'a> {
    store: &'a dyn Store,
    /// The [pinned](Store::pinned) handle through which the streams were listed, or else `store` again.
    pinned: &'a dyn Store,
    is_live: bool,
    interpreter: Option<&'a dyn Interpreter>,
}

/// Writes every stream. Their usage is returned only for a live store.
fn write_all_streams(reader: Reader<'_>, out: &mut Chunks<'_, '_>) -> io::Result<UsageByKey> {
    let store = reader.store;
    let mut usage = UsageByKey::new();
    let mut floors = BTreeMap::new();
    let mut after = None;
    loop {
        // Each page has a handle of its own, which bounds what the handle remembers.
        let pinned = store.pinned();
        let pinned = pinned.as_deref().unwrap_or(store);
        let mut page = wait_io(store, |done| pinned.streams(None, after, PAGE_ITEMS, done))?;
        // A page that is not full ends the listing.
        after = page.get(PAGE_ITEMS - 1).map(|last| last.stream);
        // Empty queues and inboxes are not archived one by one. Only the highest number that they have used, the
        // floor of their kind, is written after the loop.
        page.retain(|listed| !floors::absorb(&mut floors, listed));
        streams::write(Reader { pinned, ..reader }, &page, out, |stream, bytes| {
            if reader.is_live && bytes > 0 {
                *usage.entry(stream.key).or_default() += bytes;
            }
        })?;
        if after.is_none() {
            break;
        }
    }

    for item in floors::items(store, floors)? {
        out.push(item)?;
    }
    Ok(usage)
}

fn directory(store: &dyn Store, kind: DirectoryKind) -> io::Result<Vec<DirectoryEntry>> {
    store.directory(kind).map_err(|error| io_error(store, error))
}

fn write_frozen_directory_and_usages(store: &dyn Store, out: &mut Chunks<'_, '_>) -> io::Result<()> {
    for kind in DirectoryKind::ALL {
        for entry in directory(store, kind)? {
            out.push(name_item(&entry))?;
        }
    }

    let usages = |after: Option<&(RealmId, u64)>, done| {
        store.usages(after.map(|(realm, _)| realm.clone()), PAGE_ITEMS, done)
    };
    each(store, usages, |(realm, bytes)| {
        out.push(Item::Usage(&realm.0, *bytes))
    })
}

/// Writes and returns the directory entries of the `realms` whose control records are in the archive. A live store may
/// have gained other realms since they were listed.
fn write_live_directory(
    store: &dyn Store,
    interpreter: Option<&dyn Interpreter>,
    realms: &Realms,
    out: &mut Chunks<'_, '_>,
) -> io::Result<Vec<DirectoryEntry>> {
    let mut entries = Vec::new();
    for kind in DirectoryKind::ALL {
        entries.extend(directory(store, kind)?);
    }
    // An entry's `realm` is really the name of the partition that owns it.
    entries.retain(|entry| realms.contains_key(&Partition::from_name(entry.realm.clone()).realm));

    // This follows the last read that a rewrite of a realm could spoil.
    if let Some(interpreter) = interpreter {
        let marks = interpreter.withhold_rewritten(store, &mut entries);
        for (realm, write) in marks.map_err(|error| io_error(store, error))? {
            out.push(Item::Control {
                partition: &realm.0,
                key: &write.key,
                value: &write.value.unwrap_or_default(),
            })?;
        }
    }

    for entry in &entries {
        out.push(name_item(entry))?;
    }
    Ok(entries)
}

/// Writes the usage of the archived `realms`. A live store's saved usage may have changed since its streams were read, so
/// that of a realm with groups is summed from the archived records instead.
fn write_live_usages(
    store: &dyn Store,
    realms: &Realms,
    directory: &[DirectoryEntry],
    usage_by_group: &UsageByKey,
    out: &mut Chunks<'_, '_>,
) -> io::Result<()> {
    let mut usages = BTreeMap::<&RealmId, u64>::new();
    for entry in directory.iter().filter(|it| it.key.kind == DirectoryKind::Group) {
        // A group belongs to its realm's main partition, which has the realm's name.
        *usages.entry(&entry.realm).or_default() += usage_by_group.get(&entry.key.name[..]).unwrap_or(&0);
    }

    let uncounted = Vec::from_iter(realms.keys().filter(|realm| !usages.contains_key(realm)));
    for some in uncounted.chunks(STREAMS_AHEAD) {
        let saved = wait_all(store, some, |&realm, done| store.usage(realm.clone(), done))?;
        usages.extend(some.iter().copied().zip(saved));
    }

    for (realm, bytes) in usages.into_iter().filter(|(_, bytes)| *bytes > 0) {
        out.push(Item::Usage(&realm.0, bytes))?;
    }
    Ok(())
}

/// Writes the streams, names and usage of one realm.
fn write_selection(
    reader: Reader<'_>,
    realm: &RealmId,
    mut selection: Selection,
    out: &mut Chunks<'_, '_>,
) -> io::Result<()> {
    let store = reader.store;
    let mut usage = 0;
    for some in selection.streams.chunks(STREAMS_AHEAD) {
        let pinned = store.pinned();
        let pinned = pinned.as_deref().unwrap_or(store);
        let heads = wait_all(store, some, |stream, done| pinned.head(*stream, done))?;
        let listed = Vec::from_iter(some.iter().zip(heads).filter_map(|(&stream, head)| {
            Some(Listed {
                stream,
                head: head?,
                is_empty: false,
            })
        }));
        streams::write(Reader { pinned, ..reader }, &listed, out, |_, bytes| {
            usage += bytes
        })?;
    }
    if !reader.is_live && out.tracker.as_ref().is_some_and(Tracker::is_increment) {
        usage = wait_io(store, |done| store.usage(realm.clone(), done))?;
    }

    selection.names.sort_by(|a, b| a.key.cmp(&b.key));
    for entry in &selection.names {
        out.push(name_item(entry))?;
    }
    out.push(Item::Usage(&realm.0, usage))
}

fn name_item(entry: &DirectoryEntry) -> Item<'_> {
    Item::Name {
        kind: entry.key.kind,
        name: &entry.key.name,
        owner: &entry.realm.0,
        value: &entry.value,
    }
}

/// Visits every item of a paged listing.
fn each<T: Send + 'static>(
    store: &dyn Store,
    list: impl Fn(Option<&T>, Done<Vec<T>>),
    mut visit: impl FnMut(&T) -> io::Result<()>,
) -> io::Result<()> {
    let mut page = Vec::new();
    loop {
        page = wait_io(store, |done| list(page.last(), done))?;
        page.iter().try_for_each(&mut visit)?;
        if page.len() < PAGE_ITEMS {
            return Ok(());
        }
    }
}

type Realms = BTreeMap<RealmId, BTreeSet<Partition>>;

/// Lists the partitions of all realms at once, because a database cannot list those of one realm more cheaply.
pub(super) fn realms(store: &dyn Store) -> io::Result<Realms> {
    let mut realms = Realms::new();
    let list =
        |after: Option<&Partition>, done| store.partitions(String::new(), after.cloned(), PAGE_ITEMS, done);
    each(store, list, |partition| {
        realms
            .entry(partition.realm.clone())
            .or_default()
            .insert(partition.clone());
        Ok(())
    })?;
    Ok(realms)
}
