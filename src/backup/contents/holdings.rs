//! An archive's *holdings*: the names of the keys and settings that it holds. An export compares its own with those of
//! the archive before it and says what it lacks, and pruning keeps the last chain that holds a lost one.
//!
//! A key is named `keys/NAME`, where the ACME folder counts as one key. A setting has its full name, and is held only if
//! the files that it names are held too. A key that clients pin is listed once more with its fingerprint, because a relay
//! that has lost such a key makes a new one under the same name.

use crate::backup::format::manifest::Holdings;
use crate::backup::reporter::Reporter;

/// What the name of a key begins with, both here and among an archive's members.
pub(crate) const KEY_PREFIX: &str = "keys/";

/// What stands between a key's name and its fingerprint.
const FINGERPRINT_MARK: &str = " with the fingerprint ";

/// The holding to which a key file belongs, given the file's name within `keys/`.
pub(crate) fn of_key_file(name: &str) -> String {
    let (key, _within) = name.split_once('/').unwrap_or((name, ""));
    format!("{KEY_PREFIX}{key}")
}

/// The holding that stands for exactly this content of a key file.
pub(crate) fn of_key_content(name: &str, content: &[u8]) -> String {
    let fingerprint = blake3::hash(content.trim_ascii()).to_hex();
    format!("{}{FINGERPRINT_MARK}{fingerprint:.8}", of_key_file(name))
}

/// Whether the holding is one of the relay's own keys, which clients pin.
pub(crate) fn is_key(holding: &str) -> bool {
    holding.starts_with(KEY_PREFIX)
}

/// Lists holdings for the operator, separated by commas.
pub(crate) fn describe(holdings: &Holdings) -> String {
    let mut shown = Vec::new();
    for holding in holdings {
        // A pinned key has two holdings: `keys/NAME`, and the same with its fingerprint. If both are here, one is enough.
        if let Some((key, _fingerprint)) = holding.split_once(FINGERPRINT_MARK)
            && holdings.contains(key)
        {
            continue;
        }
        shown.push(holding.as_str());
    }
    shown.join(", ")
}

/// Whose settings an export has used to find the keys and settings that it archives.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SettingsOf {
    /// The relay's own, from the record of its last start.
    Relay,
    /// Only the command's, which may lack some of the relay's.
    Command,
}

/// Warns of the `expected` keys and settings that a new archive has not `held`, and returns those that count as
/// [lost](crate::backup::format::manifest::Label::lost). `unread` names the settings whose files or variables the
/// export could not read.
pub(crate) fn find_lost(
    expected: &Holdings,
    held: &Holdings,
    unread: &[String],
    settings: SettingsOf,
    reporter: &dyn Reporter,
) -> Holdings {
    let mut lacking = expected - held;
    if lacking.is_empty() {
        return lacking;
    }

    let warning = format!(
        "warning: this archive lacks {}, which an earlier one held",
        describe(&lacking)
    );
    if settings == SettingsOf::Relay {
        reporter.notice(format_args!("{warning}"));
        // A relay that runs without a setting does not need it back. It may need a key back, which clients have pinned.
        lacking.retain(|name| is_key(name) || unread.contains(name));
    } else {
        reporter.notice(format_args!(
            "{warning}. Run the export in the relay's folder and with its variables"
        ));
    }
    lacking
}
