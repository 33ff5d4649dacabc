//! Checks the database before fjall opens it, because fjall recovers by truncating.
//!
//! Left to itself, fjall 3.1.14 behaves as follows:
//!
//! - it **silently truncates a journal after the last batch that parses**, whether the cause is a torn tail or one flipped
//!   bit with thousands of good batches after it;
//! - a batch that parses but fails its checksum prevents opening, even if it is a torn, unacknowledged last one;
//! - it deletes a keyspace folder that has no `current` file, and all keyspaces if the folder with their names is gone;
//! - it does not notice a missing journal, or one truncated at a batch boundary;
//! - a batch's checksum does not cover its sequence number, and a number that is too low makes the batch look flushed;
//! - a missing or unreadable table, blob file or manifest prevents opening, and a damaged block or blob fails the read that
//!   meets it (each has a checksum). Entry counts are trusted, see [`contents`].
//!
//! So this module first parses all journals strictly, to tell a torn tail from damage. Each batch is a commit group that
//! begins with its number, and starts only after the previous one was synced. Unparsable bytes in the last journal are
//! therefore a torn tail only if no intact group follows, and the last group before them is not below the number in
//! [`crate::embedded::layout::synced`]. Such a tail was never acknowledged, and is truncated here, which fjall cannot
//! always do. Anything else is damage: nothing is changed and the store does not open.
//!
//! An intact but unacknowledged group is rewritten in place and synced: if its sync failed, it may exist only in the page
//! cache. After opening, the database's last group is compared with `SYNCED` too, which detects missing and shortened
//! journals.
//!
//! One case cannot be decided and is refused: the first batch of a new journal, if its start did not reach the disk but a
//! later part did.

use super::contents;
use super::errors::{damaged, unexpected_folder};
use crate::embedded::layout::format::{DB, io};
use crate::embedded::layout::tables::{GROUP_KEY, GroupMark};
use crate::report::OpenError;
use crate::zeros::is_zero;
use std::fs::{self, File};
use std::io::{Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

const TAG_START: u8 = 1;
const TAG_ITEM: u8 = 2;
const TAG_END: u8 = 3;
const TAG_CLEAR: u8 = 4;
const TRAILER: &[u8] = b"FJL\x03";
/// Advice that ends a message about a damaged or shortened newest journal. A repair keeps the commits before the
/// damage.
pub(crate) const TRY_REPAIR: &str = " (`drover repair` can save the commits before that)";

/// Checks the database in `folder`, which has `keyspaces` keyspaces, and truncates an unacknowledged torn tail of its
/// journal. `store` is the store's id, and `synced` the number of the last commit group that is known to be durable.
pub(crate) fn before_open(
    folder: &Path,
    store: &[u8; 16],
    synced: u64,
    keyspaces: usize,
) -> Result<(), OpenError> {
    let db = folder.join(DB);
    let mut needed = vec![db.clone(), db.join("version"), db.join("lock")];
    needed.extend((0..keyspaces).map(|n| db.join("keyspaces").join(n.to_string()).join("current")));
    for path in needed {
        if !path.try_exists().map_err(|e| io(&path, e))? {
            return Err(damaged(path, "this is missing"));
        }
    }
    refuse_unexpected_entries(&db.join("keyspaces"))?;
    contents::check(&db, keyspaces)?;

    let journals = journals(&db)?;
    // fjall's sequence numbers must rise from batch to batch, also from one journal to the next.
    let mut last_seqno = None;
    let last = journals.len().saturating_sub(1);
    for (n, (_, path)) in journals.iter().enumerate() {
        let bytes = read(path).map_err(|e| io(path, e))?;
        let scan = scan(&bytes, store, synced, &mut last_seqno);

        if let Some(at) = scan.broken_at {
            if n != last || !scan.is_torn(&bytes[at..], store, synced) {
                // A repair truncates only the newest journal, so it cannot help with an older one.
                let advice = if n == last { TRY_REPAIR } else { "" };
                return Err(damaged(
                    path.clone(),
                    format_args!("this journal is damaged at byte {at}{advice}"),
                ));
            }
            tracing::warn!(
                journal = %path.display(),
                bytes = bytes.len() - at,
                "cutting off a commit that was interrupted before it was acknowledged"
            );
            File::options()
                .write(true)
                .open(path)
                .and_then(|f| f.set_len(at as u64).and_then(|()| f.sync_all()))
                .map_err(|e| io(path, e))?;
        }

        // An unacknowledged commit group whose sync failed may exist only in the page cache, so write it again.
        if let Some(at) = scan.unacknowledged_at {
            File::options()
                .write(true)
                .open(path)
                .and_then(|f| {
                    f.write_all_at(&bytes[at..scan.intact_end], at as u64)
                        .and_then(|()| f.sync_all())
                })
                .map_err(|e| io(path, e))?;
        }
    }
    Ok(())
}

/// Where [`cut_at_damage`] has cut a journal.
pub(crate) struct Cut {
    pub(crate) journal: PathBuf,
    pub(crate) offset: u64,
    /// The number of the last commit group (batch of requests) that is left in any journal after the cut.
    pub(crate) last_kept: Option<u64>,
    /// The number of the last intact commit group after the damage. That group was cut off too.
    pub(crate) last_dropped: Option<u64>,
}

/// Cuts the newest journal off at its first damaged byte, if it has one. This discards acknowledged commits, so it is only
/// for a repair's copy of the database. `store` is the store's id, with which each of its commit groups is marked.
pub(crate) fn cut_at_damage(folder: &Path, store: &[u8; 16]) -> Result<Option<Cut>, OpenError> {
    // This function rewrites no unacknowledged commit groups, so the scan may treat all as synced.
    let all_synced = u64::MAX;
    // The scan needs this to check that fjall's sequence numbers also rise from one journal to the next.
    let mut last_seqno = None;
    let mut last_kept = None;
    let mut cut = None;
    for (_, journal) in journals(&folder.join(DB))? {
        let bytes = read(&journal).map_err(|e| io(&journal, e))?;
        let scan = scan(&bytes, store, all_synced, &mut last_seqno);
        last_kept = scan.last_group.or(last_kept);

        // Only the newest journal may be truncated, so each pass of the loop overwrites `cut`. Damage in an older
        // journal is left as it is, and makes the database fail to open.
        cut = scan.broken_at.map(|at| Cut {
            journal,
            offset: at as u64,
            last_kept,
            last_dropped: intact_groups(&bytes[at..], store).max(),
        });
    }

    if let Some(cut) = &cut {
        let file = File::options().write(true).open(&cut.journal);
        file.and_then(|file| file.set_len(cut.offset))
            .map_err(|e| io(&cut.journal, e))?;
    }
    Ok(cut)
}

/// Refuses folders whose name is not a number, since fjall parses every name here as one.
fn refuse_unexpected_entries(keyspaces: &Path) -> Result<(), OpenError> {
    for entry in fs::read_dir(keyspaces).map_err(|e| io(keyspaces, e))? {
        let path = entry.map_err(|e| io(keyspaces, e))?.path();
        let number = path
            .file_name()
            .and_then(|name| name.to_str()?.parse::<u64>().ok());
        if number.is_none() && path.is_dir() {
            return Err(unexpected_folder(path));
        }
    }
    Ok(())
}

/// Reads a journal up to the end of its data. The preallocated hole after that would be 64 MiB of zeros in memory.
fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    use rustix::fs::{SeekFrom, seek};
    let mut file = File::open(path)?;
    let mut end = 0;
    // The loop ends with ENXIO: no more data. A file system without holes reports the whole file as data.
    while let Ok(data) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(data))?;
    }

    file.rewind()?;
    let mut bytes = Vec::with_capacity(end as usize);
    file.take(end).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Lists the journals in order of their numbers.
fn journals(db: &Path) -> Result<Vec<(u64, PathBuf)>, OpenError> {
    let mut journals = Vec::new();
    for entry in fs::read_dir(db).map_err(|e| io(db, e))? {
        let path = entry.map_err(|e| io(db, e))?.path();
        if path.extension().is_some_and(|e| e.eq_ignore_ascii_case("jnl")) {
            if path.is_dir() {
                return Err(unexpected_folder(path));
            }
            let number = path
                .file_stem()
                .and_then(|s| s.to_str())
                .and_then(|s| s.parse::<u64>().ok());
            match number {
                Some(number) => journals.push((number, path)),
                None => return Err(damaged(path, "this is not a valid journal file name")),
            }
        }
    }

    if journals.is_empty() {
        // Report this as damage, because fjall would silently start a new, empty journal.
        return Err(damaged(db.to_owned(), "its journals (*.jnl) are missing"));
    }
    journals.sort();
    Ok(journals)
}

/// Whether the commit group with this number was completely written to the newest journal. An unreadable journal counts
/// as true, which is the cautious answer: the caller then treats the commit's outcome as unknown.
pub(crate) fn is_written(folder: &Path, store: &[u8; 16], group: u64) -> bool {
    let newest = || {
        let journals = journals(&folder.join(DB)).ok()?;
        read(&journals.last()?.1).ok()
    };
    newest().is_none_or(|bytes| scan(&bytes, store, group, &mut None).last_group >= Some(group))
}

/// The result of parsing a journal.
#[derive(Debug, PartialEq, Eq)]
struct Scan {
    /// The number of the last intact commit group.
    last_group: Option<u64>,
    /// The offset of the first batch that is torn or damaged. `None` if only preallocated zeros follow the intact ones.
    broken_at: Option<usize>,
    /// The offset of the first intact commit group that was not acknowledged.
    unacknowledged_at: Option<usize>,
    /// The offset at which intact batches end.
    intact_end: usize,
}

impl Scan {
    /// Whether the unparsable `tail` is a commit group whose write was interrupted, and which was therefore never
    /// acknowledged. `synced` is the number of the last group that is known to be durable.
    fn is_torn(&self, tail: &[u8], store: &[u8; 16], synced: u64) -> bool {
        let begun = match self.last_group {
            Some(last) => Some(last + 1),
            // The torn batch is the journal's first, and earlier journals may have been flushed to tables and
            // deleted. So take the group number from the batch's first item. No checksum confirms that number, but the
            // store's id beside it must match.
            None => Batch::group_of_torn_batch(tail, store),
        };
        begun.is_some_and(|begun| begun > synced) && intact_groups(&tail[1..], store).next().is_none()
    }
}

/// Parses a journal. On entry, `seqno` holds fjall's sequence number of the last batch in earlier journals. It is
/// advanced to that of this journal's last intact batch.
fn scan(bytes: &[u8], store: &[u8; 16], synced: u64, seqno: &mut Option<u64>) -> Scan {
    let mut scan = Scan {
        last_group: None,
        broken_at: None,
        unacknowledged_at: None,
        intact_end: 0,
    };

    let mut at = 0;
    while at < bytes.len() {
        // No checksum covers a batch's sequence number. A batch therefore counts as damaged unless its number is higher
        // than that of the batch before it.
        let batch =
            Batch::parse(&bytes[at..], store).filter(|batch| seqno.is_none_or(|last| last < batch.seqno));
        let Some(batch) = batch else {
            let is_unused = is_zero(&bytes[at..]);
            scan.broken_at = (!is_unused).then_some(at);
            break;
        };

        // The batches that fill a copy of a database have no group number. They are synced before the copy is used.
        if batch.group.is_some_and(|group| group > synced) {
            scan.unacknowledged_at.get_or_insert(at);
        }
        at += batch.bytes;
        scan.intact_end = at;
        *seqno = Some(batch.seqno);
        scan.last_group = batch.group.or(scan.last_group);
    }
    scan
}

/// The numbers of this store's intact commit groups that begin anywhere in `bytes`.
fn intact_groups(bytes: &[u8], store: &[u8; 16]) -> impl Iterator<Item = u64> {
    let starts = (0..bytes.len()).filter(|at| bytes[*at] == TAG_START);
    starts.filter_map(|at| {
        // Most of these offsets start no batch. Looking for a group mark first avoids hashing what follows them.
        Batch::group_of_torn_batch(&bytes[at..], store)?;
        Batch::parse(&bytes[at..], store)?.group
    })
}

/// An intact journal batch.
struct Batch {
    bytes: usize,
    seqno: u64,
    /// The number of the commit group that the batch holds. `None` unless it begins with this store's `GroupMark`.
    group: Option<u64>,
}

impl Batch {
    /// Parses the batch at the start of `bytes`, if it is complete and its checksum matches.
    fn parse(bytes: &[u8], store: &[u8; 16]) -> Option<Self> {
        let mut rest = Cursor(bytes);
        let (count, seqno) = rest.start()?;

        let mut hasher = Xxh3::new();
        let mut mark = None;
        for n in 0..count {
            let before = rest.0;
            let item = rest.item()?;
            hasher.update(&before[..before.len() - rest.0.len()]);
            if n == 0 {
                mark = item.mark(store);
            }
        }

        if rest.byte()? != TAG_END {
            return None;
        }
        let checksum = u64::from_le_bytes(rest.array()?);
        if rest.take(TRAILER.len())? != TRAILER || checksum != hasher.digest() {
            return None;
        }
        // The checksum does not cover the batch's sequence number, so that number is checked against its lower bound
        // in the group mark, which the checksum does cover.
        if mark.is_some_and(|mark| seqno < mark.seqno_min) {
            return None;
        }

        Some(Self {
            bytes: bytes.len() - rest.0.len(),
            seqno,
            group: mark.map(|mark| mark.group),
        })
    }

    /// The group number in a batch's first item, even if the rest of the batch is torn.
    fn group_of_torn_batch(bytes: &[u8], store: &[u8; 16]) -> Option<u64> {
        let mut rest = Cursor(bytes);
        rest.start()?;
        rest.item()?.mark(store).map(|mark| mark.group)
    }
}

/// A journal item's key and value. Both are empty in an item that clears a keyspace.
struct Item<'a> {
    key: &'a [u8],
    value: &'a [u8],
}

impl Item<'_> {
    fn mark(&self, store: &[u8; 16]) -> Option<GroupMark> {
        if self.key != GROUP_KEY {
            return None;
        }
        GroupMark::decode(self.value, store)
    }
}

/// The unparsed rest of a buffer.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(bytes)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn byte(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Parses a batch's start marker: the number of items and fjall's sequence number.
    fn start(&mut self) -> Option<(u32, u64)> {
        if self.byte()? != TAG_START {
            return None;
        }
        let count = u32::from_le_bytes(self.array()?);
        Some((count, u64::from_le_bytes(self.array()?)))
    }

    /// Parses one item of a batch: a write, a deletion, or the clearing of a whole keyspace.
    fn item(&mut self) -> Option<Item<'a>> {
        match self.byte()? {
            TAG_ITEM => {
                let [value_type, compression] = self.array()?;
                // The valid types are a value, a tombstone and a weak tombstone. This store never compresses its journal.
                if value_type > 2 || compression != 0 {
                    return None;
                }

                let _keyspace: [u8; 8] = self.array()?;
                let key_bytes = u16::from_le_bytes(self.array()?).into();
                let value_bytes = u32::from_le_bytes(self.array()?);
                let stored_bytes = u32::from_le_bytes(self.array()?);
                if value_bytes != stored_bytes {
                    return None;
                }
                Some(Item {
                    key: self.take(key_bytes)?,
                    value: self.take(value_bytes as usize)?,
                })
            }
            TAG_CLEAR => {
                let _keyspace: [u8; 8] = self.array()?;
                // Callers look at an item's contents only to find a group mark, which this cannot be.
                Some(Item { key: &[], value: &[] })
            }
            _ => None,
        }
    }
}
