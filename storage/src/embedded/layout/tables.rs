//! The control store's database: its key layout, its fjall settings, and copying its records.
//!
//! | Key | Value |
//! | --- | --- |
//! | 0 ‖ `drover.group` | the last [`GroupMark`]: group number (8, BE) ‖ store id (16) ‖ lowest seqno (8, BE) |
//! | 2 ‖ length of realm (2, BE) ‖ realm ‖ key | a control record |
//! | 3 ‖ kind ‖ name | length of realm (2, BE) ‖ realm ‖ value |

use crate::control::{DirectoryKey, DirectoryKind};
use crate::{RealmId, StoreError};
use bytes::Bytes;
use drover_common::pace::Pace;
use drover_common::process::pools::Pools;
use fjall::config::CompressionPolicy;
use fjall::{CompressionType, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable as _};
use rustix::process::{Resource, getrlimit};
use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Memtable size, which bounds the journal replay after a crash. Two can be in memory while a full one is flushed.
const MEMTABLE_BYTES: u64 = 8 << 20;
/// Limit on the total size of the journals.
const JOURNAL_BYTES_MAX: u64 = 64 << 20;
/// The most table files that fjall keeps open.
/// fjall's default of 900, with its other files and the sockets, exceeds the usual limit of 1024. The transport leaves
/// up to 512 descriptors unused by client sockets. They are for these files, the 128 that the segment log keeps open,
/// and others.
const CACHED_FILES: u64 = 128;
/// Open table files also take at most 1/`DESCRIPTOR_DIVISOR` of the process's descriptor limit. That equals
/// `CACHED_FILES` at the usual limit of 1024, and leaves most descriptors to sockets at a lower one.
const DESCRIPTOR_DIVISOR: u64 = 8;
/// Size of the block cache.
///
/// The cache is not divided between workspaces, because their state is in the shards' memory, and a miss costs only one
/// read of a file.
const CACHE_BYTES: u64 = 32 << 20;
/// The most control records that are copied in one batch.
const BATCH_RECORDS: usize = 1024;
/// While clients are being served, a batch of copied control records ends at this many bytes, because their commits
/// wait behind its sync.
const BATCH_BYTES: usize = 256 << 10;

/// The length of the longest key. fjall panics on longer ones.
pub(crate) const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// The key of the first item in every commit group.
pub(crate) const GROUP_KEY: &[u8] = b"\0drover.group";
pub(crate) const RECORD: u8 = 2;
pub(crate) const DIRECTORY: u8 = 3;

/// Number of keyspaces: fjall's own and `control`.
pub(crate) const KEYSPACES: usize = 2;

/// The open database.
pub(crate) struct Tables {
    // The fields' order is their drop order: keyspaces keep the database alive.
    pub(crate) control: Keyspace,
    pub(crate) db: Database,
    /// A token that is created anew each time the database is opened. Each store snapshot holds a clone of it, and is
    /// no longer valid once the database has been reopened with another token.
    pub(crate) opening: Arc<()>,
    changed: Mutex<Option<HashSet<Vec<u8>>>>,
}

impl Tables {
    /// Opens or creates the database. fjall panics on some kinds of damage; the caller catches that.
    pub(crate) fn open(folder: &Path) -> fjall::Result<Self> {
        // Under a low limit on open files, fewer table files are kept open, to leave most descriptors to sockets.
        let open_files = getrlimit(Resource::Nofile).current;
        let cached_files =
            open_files.map_or(CACHED_FILES, |limit| CACHED_FILES.min(limit / DESCRIPTOR_DIVISOR));
        let db = Database::builder(folder)
            .cache_size(CACHE_BYTES)
            .max_journaling_size(JOURNAL_BYTES_MAX)
            // Ciphertext does not compress; trying costs more than writing it.
            .journal_compression(CompressionType::None)
            // Each batch asks for its own sync when it is committed.
            .manual_journal_persist(true)
            .worker_threads(Pools::of_process().control_workers)
            .max_cached_files(Some(cached_files as usize))
            .open()?;

        // fjall stores these options with the keyspace, so an existing store keeps those it was created with.
        let control = db.keyspace("control", || {
            KeyspaceCreateOptions::default()
                .max_memtable_size(MEMTABLE_BYTES)
                .manual_journal_persist(true)
                .data_block_compression_policy(CompressionPolicy::disabled())
        })?;
        Ok(Self {
            control,
            db,
            // Snapshots compare this token's address to notice that the database was reopened.
            opening: Arc::new(()),
            changed: Mutex::default(),
        })
    }

    /// Reads one key of the control keyspace.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self
            .control
            .get(key)
            .map_err(|e| read_failed(&e))?
            .map(Bytes::from))
    }

    /// The bytes of the database's records, including deleted and overwritten ones that it still has.
    pub(crate) fn bytes(&self) -> u64 {
        self.control.disk_space() + self.db.write_buffer_size()
    }

    /// Locks the set of keys that were written since a [rewrite](crate::embedded::control::rewrite) took its snapshot
    /// of the database. It is `None` unless a rewrite is in progress.
    pub(crate) fn changed(&self) -> MutexGuard<'_, Option<HashSet<Vec<u8>>>> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Copies the control records and the directory from a snapshot, except the control records of the realm
/// `except`. A repair uses that to leave out the log's manifest. Directory entries are always copied.
/// Each batch is a step of the `pace`.
pub(crate) fn copy_records(
    from: &Tables,
    snapshot: &fjall::Snapshot,
    to: &Tables,
    except: Option<&RealmId>,
    pace: &dyn Fn() -> Pace,
) -> Result<(), fjall::Error> {
    let skipped_prefix = except.map(realm_prefix);
    let kept = [RECORD, DIRECTORY];
    let mut items = kept
        .iter()
        .flat_map(|kind| snapshot.prefix(&from.control, [*kind]))
        .peekable();

    while items.peek().is_some() {
        let pace = pace();
        pace.step(|| {
            let mut batch = to.db.batch().durability(Some(PersistMode::SyncAll));
            let mut bytes = 0;
            for item in items.by_ref().take(BATCH_RECORDS) {
                let (key, value) = item.into_inner()?;
                bytes += key.len() + value.len();
                if skipped_prefix
                    .as_ref()
                    .is_none_or(|prefix| !key.starts_with(prefix))
                {
                    batch.insert(&to.control, key, value);
                }
                if bytes >= pace.step_bytes(BATCH_BYTES) {
                    break;
                }
            }
            batch.commit()
        })?;
    }
    Ok(())
}

/// Logs a read error and classifies it. fjall's errors contain no record content.
pub(crate) fn read_failed(error: &fjall::Error) -> StoreError {
    tracing::error!(%error, "reading from the store failed");
    crate::health::LAST_FAILURE.note(error);
    match error {
        fjall::Error::Io(e) if e.kind() != std::io::ErrorKind::UnexpectedEof => StoreError::Unknown,
        fjall::Error::Storage(fjall::LsmError::Io(e)) if e.kind() != std::io::ErrorKind::UnexpectedEof => {
            StoreError::Unknown
        }
        _ => StoreError::Damaged,
    }
}

/// The key prefix of a realm's control records: `RECORD`, the name's length in two bytes, and the name. The length
/// keeps one realm's prefix from being the start of another's. It is clamped to `u16::MAX`, but never stored that way,
/// because the committer refuses such long keys.
pub(crate) fn realm_prefix(realm: &RealmId) -> Vec<u8> {
    names_prefix(realm.0.len(), &realm.0)
}

/// The key prefix of the control records of all realms whose names have this length and begin with `start`.
pub(crate) fn names_prefix(length: usize, start: &str) -> Vec<u8> {
    let length = u16::try_from(length).unwrap_or(u16::MAX);
    [&[RECORD], &length.to_be_bytes()[..], start.as_bytes()].concat()
}

/// The first key after all of a realm's records.
pub(crate) fn realm_end(realm: &RealmId) -> Vec<u8> {
    let mut end = realm_prefix(realm);
    if let Some(last) = end.last_mut() {
        // This cannot overflow: the prefix ends with the realm's name, which is UTF-8 and so has no byte 0xff.
        *last += 1;
    }
    end
}

/// A control record's key.
pub(crate) fn record_key(realm: &RealmId, key: &[u8]) -> Vec<u8> {
    let mut full = realm_prefix(realm);
    full.extend_from_slice(key);
    full
}

/// A directory entry's key.
pub(crate) fn directory_key(key: &DirectoryKey) -> Vec<u8> {
    [&[DIRECTORY, key.kind as u8], key.name.as_slice()].concat()
}

/// The key prefix of the directory entries of a kind.
pub(crate) fn directory_prefix(kind: DirectoryKind) -> [u8; 2] {
    [DIRECTORY, kind as u8]
}

/// A directory entry's value.
pub(crate) fn directory_value(realm: &RealmId, value: &[u8]) -> Bytes {
    let length = u16::try_from(realm.0.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes()[..], realm.0.as_bytes(), value]
        .concat()
        .into()
}

/// Decodes the owner and value of a directory entry.
pub(crate) fn directory_entry(stored: &Bytes) -> Result<(RealmId, Bytes), StoreError> {
    let entry = || {
        let (length, rest) = stored.split_first_chunk::<2>()?;
        let (realm, value) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
        Some((
            RealmId(std::str::from_utf8(realm).ok()?.into()),
            stored.slice_ref(value),
        ))
    };
    entry().ok_or(StoreError::Damaged)
}

/// The value of [`GROUP_KEY`]. It is the first item of each commit group (the requests that share one fjall batch and
/// one sync), and so marks the group's start in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupMark {
    /// The commit group's number.
    pub(crate) group: u64,
    /// The store's id. The audit searches a damaged journal's raw bytes for marks, and the id keeps it from accepting
    /// one that another store wrote, or bytes in a client's ciphertext that look like one.
    pub(crate) store: [u8; 16],
    /// A lower bound on the batch's fjall sequence number. The batch's checksum does not cover that number, and if damage
    /// lowered it, fjall would treat the batch as already flushed.
    pub(crate) seqno_min: u64,
}

impl GroupMark {
    pub(crate) fn encode(&self) -> Bytes {
        let group = self.group.to_be_bytes();
        let seqno_min = self.seqno_min.to_be_bytes();
        [&group[..], &self.store[..], &seqno_min[..]].concat().into()
    }

    /// Decodes a mark. Returns `None` if it is malformed or belongs to another store.
    pub(crate) fn decode(value: &[u8], store: &[u8; 16]) -> Option<Self> {
        let (group, rest) = value.split_first_chunk::<8>()?;
        let (id, seqno_min) = rest.split_first_chunk::<16>()?;
        let seqno_min = u64::from_be_bytes(seqno_min.try_into().ok()?);
        (id == store).then(|| Self {
            group: u64::from_be_bytes(*group),
            store: *store,
            seqno_min,
        })
    }
}
