//! An archive's *holdings*: the names of the keys and settings that it holds. An export compares its own with those of
//! the archive before it and says what it lacks, and pruning keeps the last chain that holds a lost one.
//!
//! A key is named `keys/NAME`, where the ACME folder counts as one key. A setting has its full name, and is held only if
//! the files that it names are held too.

use super::manifest::Label;
use super::setup::{Collected, Setup};
use super::stored::{Access, Unreadable};
use super::{Location, tail};
use crate::base::logging::complain;
use std::collections::BTreeSet;

pub(super) type Holdings = BTreeSet<String>;

const KEY_PREFIX: &str = "keys/";

/// The holding to which a key file belongs, given the file's name within `keys/`.
pub(super) fn of_key_file(name: &str) -> String {
    let (key, _within) = name.split_once('/').unwrap_or((name, ""));
    format!("{KEY_PREFIX}{key}")
}

/// Whether the holding is one of the relay's own keys, which clients pin.
pub(super) fn is_key(holding: &str) -> bool {
    holding.starts_with(KEY_PREFIX)
}

/// Lists holdings for the operator.
pub(super) fn describe(holdings: &Holdings) -> String {
    Vec::from_iter(holdings.iter().map(String::as_str)).join(", ")
}

/// The holdings of the archive with this label. Earlier releases did not put them in the label, so the manifest of
/// their archives is read. `bytes` is the archive's length, if a listing has told it.
pub(super) fn of_archive(
    access: &Access<'_>,
    at: &Location,
    bytes: Option<u64>,
    label: &Label,
) -> Result<Holdings, Unreadable> {
    if let Some(holdings) = &label.holds {
        return Ok(holdings.clone());
    }
    if at.is_stream() {
        return Ok(Holdings::new());
    }

    access.read(at, bytes, |archive| {
        // No release has put keys or settings into an unencrypted archive.
        if !archive.is_encrypted {
            return Ok(Holdings::new());
        }

        let mut manifest = tail::manifest(archive.content)?;
        let setup = Setup::read(&mut manifest.link)?.unwrap_or_default();
        let mut holdings = setup.holdings(&label.unread);
        for entry in manifest.entries.read()? {
            holdings.extend(entry?.name.strip_prefix(KEY_PREFIX).map(of_key_file));
        }
        Ok(holdings)
    })
}

/// Warns of the `expected` keys and settings that an export has not `collected`, and returns those that count as
/// [lost](Label::lost). `knows_relay` says that the export had the relay's own settings, and not just the command's.
pub(super) fn find_lost(expected: &Holdings, collected: &Collected, knows_relay: bool) -> Holdings {
    let mut lacking = expected - &collected.holdings;
    if lacking.is_empty() {
        return lacking;
    }

    let warning = format!(
        "warning: this archive lacks {}, which an earlier one held",
        describe(&lacking)
    );
    if knows_relay {
        complain(warning);
        // A relay that runs without a setting does not need it back. It may need a key back, which clients have pinned.
        lacking.retain(|name| is_key(name) || collected.unread.contains(name));
    } else {
        complain(format_args!(
            "{warning}. Run the export in the relay's folder and with its variables"
        ));
    }
    lacking
}
