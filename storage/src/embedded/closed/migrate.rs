//! Migrates format 1, a single fjall database, to format 2.
//!
//! The old database's records are not changed. Its data is copied into new folders beside it, a segment at a time, and
//! an interrupted migration resumes after the last complete segment. Writing the new version to `FORMAT` is the commit
//! point. Only then is the old database removed.

use crate::embedded::control::fjall_control::FjallControl;
use crate::embedded::control::open::{open_guarded, open_tables};
use crate::embedded::layout::format::{self, CONTROL, Format, LOG, RESTORE, io};
use crate::embedded::layout::synced::{self, Synced};
use crate::embedded::layout::tables::{Tables, copy_records};
use crate::embedded::parts::{SEGMENT_BYTES, create_parts};
use crate::report::OpenError;
use crate::segments::closed::import::{Origin, Records, import};
use crate::segments::layout::disk::System;
use crate::space::RESERVE_BYTES;
use crate::stream::{Append, Kind, Stream};
use crate::{RealmId, StoreError};
use drover_common::pace::Pace;
use drover_common::process::pools::Pools;
use drover_wire::id::Hash;
use fjall::config::{BlockSizePolicy, CompressionPolicy, FilterPolicy};
use fjall::{CompressionType, Keyspace, KeyspaceCreateOptions, KvSeparationOptions};
use std::fs::{self, File};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

/// `STEPS[v - 1]` upgrades version `v` to `v + 1`. Versions start at 1.
const STEPS: [format::Step; format::VERSION as usize - 1] = [to_2];

/// A marker file that is written once the new control store and log exist, still empty. If it is there, an interrupted
/// migration can resume filling them.
const MIGRATING: &str = "MIGRATING";
/// Number of keyspaces in the old database: fjall's own, `log` and `control`.
const OLD_KEYSPACES: usize = 3;
/// Key prefix of realm usages in the old database.
const OLD_USAGE: u8 = 1;

/// The old log's keys: kind (1) ‖ group (32) ‖ seq (8, BE) ‖ id (32) ‖ length (4, BE) ‖ budget bytes (4, BE).
const SEQ_AT: usize = 1 + 32;
const ID_AT: usize = SEQ_AT + 8;
const LENGTH_AT: usize = ID_AT + Hash::LEN;
const BUDGET_AT: usize = LENGTH_AT + 4;
const KEY_BYTES: usize = BUDGET_AT + 4;

/// Like [`format::enter`], but also migrates a store of an older format.
pub(crate) fn enter(folder: &Path) -> Result<format::Folder, OpenError> {
    let mut entered = format::enter(folder)?;
    if entered.is_new {
        return Ok(entered);
    }

    entered.format = format::migrate(folder, entered.format, &STEPS)?;
    // A migration leaves its old database behind, and a crash just after `FORMAT` was written leaves `CREATING`.
    clean(folder)?;
    format::remove_creating(folder)?;
    Ok(entered)
}

/// The format 1 database that is being migrated, which holds both the log and the control records.
struct Old<'a> {
    folder: &'a Path,
    // The fields' order is their drop order: keyspaces keep the database alive.
    log: Keyspace,
    tables: Tables,
}

impl<'a> Old<'a> {
    fn open(folder: &'a Path, store: &[u8; 16]) -> Result<Self, OpenError> {
        let (_, synced) = Synced::open(folder)?;
        let (tables, _) = open_guarded(folder, store, synced, OLD_KEYSPACES)?;
        let log = tables
            .db
            .keyspace("log", || {
                KeyspaceCreateOptions::default()
                    .max_memtable_size(32 << 20)
                    .manual_journal_persist(true)
                    .data_block_size_policy(BlockSizePolicy::all(16 * 1024))
                    .data_block_compression_policy(CompressionPolicy::disabled())
                    .filter_policy(FilterPolicy::disabled())
                    .with_kv_separation(Some(
                        KvSeparationOptions::default()
                            .separation_threshold(8 * 1024)
                            .compression(CompressionType::None),
                    ))
            })
            .map_err(|e| damaged(folder, &e))?;
        Ok(Self { folder, log, tables })
    }
}

fn damaged(folder: &Path, error: &dyn std::fmt::Display) -> OpenError {
    OpenError::Unusable {
        file: folder.join(format::DB),
        reason: format!("the store can't be brought to the next format: {error}. {RESTORE}"),
    }
}

fn decode(key: &[u8], value: fjall::Slice) -> Option<Append> {
    let key: &[u8; KEY_BYTES] = key.try_into().ok()?;
    let kind = match key[0] {
        1 => Kind::ENVELOPES,
        2 => Kind::HANDSHAKES,
        _ => return None,
    };
    let length = u32::from_be_bytes(key[LENGTH_AT..BUDGET_AT].try_into().ok()?);
    (length as usize == value.len()).then_some(Append {
        stream: Stream {
            kind,
            key: key[1..SEQ_AT].try_into().ok()?,
        },
        seq: u64::from_be_bytes(key[SEQ_AT..ID_AT].try_into().ok()?),
        id: Hash::from_slice(&key[ID_AT..LENGTH_AT])?,
        bytes: value.into(),
        budget_bytes: u32::from_be_bytes(key[BUDGET_AT..].try_into().ok()?),
    })
}

impl Origin for Old<'_> {
    fn records(&self, cursor: Option<&[u8]>) -> Records<'_> {
        let from = cursor.map_or(Bound::Unbounded, |cursor| Bound::Excluded(cursor.to_vec()));
        let items = self.log.range((from, Bound::Unbounded));
        Box::new(items.map(|item| {
            let (key, value) = item.into_inner().map_err(|e| damaged(self.folder, &e))?;
            let append = decode(&key, value).ok_or_else(|| damaged(self.folder, &StoreError::Damaged))?;
            Ok((append, key.to_vec()))
        }))
    }

    fn usage(&self) -> Result<Vec<(RealmId, u64)>, OpenError> {
        let items = self.tables.control.prefix([OLD_USAGE]);
        items
            .map(|item| {
                let (key, value) = item.into_inner().map_err(|e| damaged(self.folder, &e))?;
                let decoded = || {
                    let realm = std::str::from_utf8(&key[1..]).ok()?;
                    Some((
                        RealmId(realm.into()),
                        u64::from_be_bytes(value[..].try_into().ok()?),
                    ))
                };
                decoded().ok_or_else(|| damaged(self.folder, &StoreError::Damaged))
            })
            .collect()
    }
}

/// The migration step from format 1 to 2. Idempotent.
fn to_2(folder: &Path, format: &Format) -> Result<(), OpenError> {
    let store = format.store;
    let old = Old::open(folder, &store)?;
    let control_folder = folder.join(CONTROL);
    let log_folder = folder.join(LOG);

    // The marker is written after the empty control store and log are created. Without it they may be half created.
    let mark = folder.join(MIGRATING);
    if !mark.try_exists().map_err(|e| io(&mark, e))? {
        for part in [&control_folder, &log_folder] {
            format::remove_folder(part)?;
        }
        create_parts(folder, &store)?;
        File::create(&mark)
            .and_then(|f| f.sync_all())
            .map_err(|e| io(&mark, e))?;
        format::sync_folder(folder)?;
    }

    let total = old.log.disk_space();
    tracing::info!(
        mib = total >> 20,
        "migrating the store to format 2 by copying its log; an interrupted migration resumes at the next start"
    );
    // The block closes the new control store, whose database `copy_control` opens again.
    {
        let control = FjallControl::open(&control_folder, &store, RESERVE_BYTES, Pools::smallest())?;
        import(
            Arc::new(System::Plain),
            &log_folder,
            store,
            &control,
            SEGMENT_BYTES,
            &old,
            |copied| tracing::info!("copied {} of about {} MiB", copied >> 20, total >> 20),
        )?;
    }
    copy_control(&old, &control_folder)
}

/// Copies the old database's control records and directory. A retry copies them all again; they cannot have changed.
fn copy_control(old: &Old<'_>, folder: &Path) -> Result<(), OpenError> {
    let new = open_tables(folder)?;
    let snapshot = old.tables.db.snapshot();
    copy_records(&old.tables, &snapshot, &new, None, &|| Pace::Idle)
        .map_err(|error| damaged(old.folder, &error))
}

/// Removes the old database and the marker, after the new version has been written.
fn clean(folder: &Path) -> Result<(), OpenError> {
    let mut is_changed = false;
    let db = folder.join(format::DB);
    let synced = folder.join(synced::NAME);
    if db.try_exists().map_err(|e| io(&db, e))? {
        format::remove_folder(&db)?;
        is_changed = true;
    }
    for path in [synced, folder.join(MIGRATING)] {
        match fs::remove_file(&path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            removed => {
                removed.map_err(|e| io(&path, e))?;
                is_changed = true;
            }
        }
    }

    if is_changed {
        format::sync_folder(folder)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_zero_never_existed_and_is_refused() {
        let folder = tempfile::tempdir().expect("temporary folder");
        let format = Format {
            version: 0,
            store: [7; 16],
        };
        format::write(folder.path(), &format).expect("writable");
        let Err(OpenError::Unusable { file, reason }) = enter(folder.path()).map(|_| ()) else {
            panic!("must be refused")
        };
        assert!(file.ends_with(format::FORMAT));
        assert!(reason.contains("format 0"), "{reason}");
    }
}
