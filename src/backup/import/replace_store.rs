//! Replacing the configured store, so that a failure leaves it as it was.
//!
//! A new embedded store is built in a subfolder of the old one, and swapped in once it is complete. A failure during
//! the swap itself leaves a store that does not open until it is replaced again.
//!
//! A ScyllaDB keyspace has to be emptied and refilled, so its contents are first saved to an archive in the data folder.
//! If they cannot be put back after a failure, the error names that archive. A keyspace that is half imported is not
//! saved, and a damaged one is replaced only if the operator says so.

use crate::backup::format::reader::{self, Member};
use crate::backup::format::writer::Writer;
use crate::backup::reporter::Reporter;
use crate::config::Config;
use crate::failure::Failure;
use crate::server::identity::Identity;
use crate::server::opening::{Folder, Located, Place, store_failure};
use drover_backends::scylla::Scylla;
use drover_common::shell::quoted;
use drover_storage::Store;
use drover_storage::archive::{Contents, Loader, Source, contents, dump};
use drover_storage::embedded::{Embedded, OpenError};
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// What the operator lets an import discard.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Consent {
    None,
    /// The store's contents may be discarded, once the import has succeeded.
    Replace,
    /// A damaged keyspace may be discarded too, although it cannot be put back if the import fails.
    DiscardDamaged,
}

/// What a store holds before it is replaced.
enum OldContents {
    Counted(Contents),
    Unreadable(io::Error),
}

/// Counts what a store holds. The record of its identity is not counted, so that a store with nothing else is regarded
/// as empty.
fn count_contents(store: &dyn Store) -> io::Result<Contents> {
    let mut held = contents(store)?;
    if Identity::read(store, None).is_ok_and(|identity| identity.is_some()) {
        held.realms = held.realms.saturating_sub(1);
        held.control_records = held.control_records.saturating_sub(1);
    }
    Ok(held)
}

/// Replaces the store with what `fill` writes into an empty one. `check` is called once the store may be replaced, and
/// before anything changes.
///
/// Every kind of store has to [`confirm`] first, and to keep its contents if `fill` fails. `fill` returns its source's
/// [`Store::first_seq`]. The new store has to save one that is at least as high, or it could give a message a number that
/// clients have seen already.
pub(super) fn replace(
    target: &Located<'_>,
    consent: Consent,
    reporter: &dyn Reporter,
    check: impl FnOnce() -> Result<(), Failure>,
    fill: impl FnOnce(&dyn Store) -> io::Result<u64>,
) -> Result<(), Failure> {
    match &target.place {
        Place::Folder(folder) => replace_embedded(folder, consent, reporter, check, fill),
        Place::Keyspace(keyspace) => {
            let store = keyspace.open()??;
            confirm(&keyspace_contents(&store)?, consent, reporter, check)?;
            replace_keyspace(target.config, &store, consent, reporter, fill)
        }
    }
}

/// Does the work of `replace` for an embedded store.
fn replace_embedded(
    place: &Folder<'_>,
    consent: Consent,
    reporter: &dyn Reporter,
    check: impl FnOnce() -> Result<(), Failure>,
    fill: impl FnOnce(&dyn Store) -> io::Result<u64>,
) -> Result<(), Failure> {
    let folder = place.path();
    let was_missing = !folder.exists();
    let entries_before = entries(folder);
    let had_no_store = !Embedded::is_in(folder);

    let counted = match place.open()? {
        // An unusable store may be the very reason for the import, so it can be replaced like any that is not empty.
        Err(error @ OpenError::Unusable { .. }) => Err(io::Error::other(error)),
        opened => count_contents(&opened.map_err(store_failure)?),
    };
    let old = counted.map_or_else(OldContents::Unreadable, OldContents::Counted);
    let has_created_store = had_no_store && matches!(old, OldContents::Counted(_));

    let failure = match confirm(&old, consent, reporter, check) {
        Err(refusal) => refusal,
        Ok(()) => match Embedded::replace(folder, |store| fill(store)) {
            Ok(()) => return Ok(()),
            // Another process has opened the store meanwhile, so return without the cleanup below.
            Err(error @ OpenError::Locked(_)) => return Err(store_failure(error)),
            Err(error) => store_failure(error),
        },
    };

    // If the folder held no store, opening it created an empty one. Remove it after a failure, or a relay would
    // serve it without a warning.
    if has_created_store {
        for made in entries(folder).iter().filter(|it| !entries_before.contains(it)) {
            let _ = fs::remove_dir_all(made).or_else(|_| fs::remove_file(made));
        }
        if was_missing {
            let _ = fs::remove_dir(folder);
        }
    }
    Err(failure)
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let found = fs::read_dir(folder).into_iter().flatten().flatten();
    found.map(|entry| entry.path()).collect()
}

/// Whether an error of reading a keyspace means that its data is damaged.
fn is_damage(error: &io::Error) -> bool {
    error.kind() == ErrorKind::InvalidData
}

fn database_failure(what: impl std::fmt::Display) -> Failure {
    Failure::unavailable(format!("the database: {what}"))
}

/// What a keyspace holds. It counts as unreadable only if it is damaged or half imported, and not if the database is away.
fn keyspace_contents(store: &Scylla) -> Result<OldContents, Failure> {
    match count_contents(store) {
        Ok(contents) => Ok(OldContents::Counted(contents)),
        Err(error) if is_damage(&error) || store.was_interrupted() => Ok(OldContents::Unreadable(error)),
        Err(error) => Err(database_failure(format!(
            "cannot read what it holds: {error}. Nothing was changed"
        ))),
    }
}

/// Replaces the contents of a ScyllaDB keyspace with what `fill` writes. The keyspace has to be emptied first, so its
/// contents are saved in an archive beforehand, and loaded again if `fill` fails.
fn replace_keyspace(
    config: &Config,
    store: &Scylla,
    consent: Consent,
    reporter: &dyn Reporter,
    fill: impl FnOnce(&dyn Store) -> io::Result<u64>,
) -> Result<(), Failure> {
    let saved = save_unless_lost(config, store, consent, reporter)?;
    let Err(error) = store.refill(fill) else {
        return Ok(());
    };
    let Some(mut saved) = saved else {
        return Err(database_failure(error));
    };

    let put_back = store.refill(|store| load(saved.as_file(), store, reporter));
    let message = match put_back {
        Ok(()) => format!("{error}. The keyspace holds what it held before"),
        Err(again) => {
            // Keep the temporary archive, which is now the only copy of the old contents.
            saved.disable_cleanup(true);
            format!(
                "{error}. What it held could not be put back ({again}). To do that, run: drover import --replace {}",
                quoted(saved.path().display())
            )
        }
    };
    Err(database_failure(message))
}

/// Saves a keyspace's contents in a temporary archive. Returns `None` if there is nothing that could be put back: the
/// keyspace holds an interrupted import, or it is damaged and `--discard-damaged` was given.
fn save_unless_lost(
    config: &Config,
    store: &Scylla,
    consent: Consent,
    reporter: &dyn Reporter,
) -> Result<Option<NamedTempFile>, Failure> {
    if store.was_interrupted() {
        return Ok(None);
    }

    match save(config, store, reporter) {
        Ok(saved) => Ok(Some(saved)),
        Err(error) if !is_damage(&error) => Err(database_failure(format!(
            "cannot save its contents in {} first: {error}. Nothing was changed. Make room there, or import into a new keyspace",
            config.data_dir().display()
        ))),
        Err(_) if consent == Consent::DiscardDamaged => Ok(None),
        Err(error) => Err(Failure::usage(format!(
            "the database: {error}, so its contents cannot be saved first. Nothing was changed. Import into a new keyspace, \
             or add --discard-damaged: they are then lost even if the import fails"
        ))),
    }
}

fn save(config: &Config, store: &dyn Store, reporter: &dyn Reporter) -> io::Result<NamedTempFile> {
    let saved = tempfile::Builder::new()
        .prefix("replaced-")
        .suffix(".tar")
        .tempfile_in(config.data_dir())?;
    let mut archive = Writer::new(BufWriter::new(saved.as_file()), reporter.progress("exporting"));
    dump(store, Source::Frozen, &mut |chunk| archive.add_chunk(chunk))?;
    archive.finish(None)?;
    saved.as_file().sync_all()?;

    // Verify the saved copy. An error is wrapped in another, so that the caller does not mistake a damaged copy for a
    // damaged store.
    reader::read(saved.as_file(), reporter.progress("verifying"), |_| Ok(())).map_err(io::Error::other)?;
    Ok(saved)
}

fn load(saved: &File, store: &dyn Store, reporter: &dyn Reporter) -> io::Result<u64> {
    let mut loader = Loader::new(store);
    reader::read(saved, reporter.progress("putting back"), |member| match member {
        Member::Chunk(chunk) => loader.load(&chunk),
        Member::Object(..) => Ok(()),
    })?;
    Ok(loader.first_seq())
}

/// Fails if the store is not empty and `--replace` was not given, or if the caller's precondition `check` fails. Tells
/// the operator what is about to be replaced.
fn confirm(
    old: &OldContents,
    consent: Consent,
    reporter: &dyn Reporter,
    check: impl FnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let held = match old {
        OldContents::Counted(held) if *held == Contents::default() => return check(),
        OldContents::Counted(Contents {
            realms,
            control_records,
            streams,
            records,
            ..
        }) => {
            format!(
                "{realms} realm(s), {control_records} control record(s) and {records} message(s) in {streams} stream(s)"
            )
        }
        OldContents::Unreadable(error) => format!("data that cannot be read ({error})"),
    };

    if consent == Consent::None {
        return Err(Failure::usage(format!(
            "the store is not empty: it holds {held}. --replace discards that"
        )));
    }
    check()?;
    reporter.notice(format_args!("replacing {held}"));
    Ok(())
}
