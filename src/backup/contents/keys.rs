//! The relay's key files in an archive. Clients pin these keys, so a restored relay needs them. Only an encrypted archive
//! holds them, under `keys/`.

use super::holdings;
use crate::backup::format::key_names::{ACME, BY_SETTING, DEV_KEY, KeyFile, TRUESEAL, is_name, setting};
use crate::backup::format::manifest::Holdings;
use crate::backup::reporter::Reporter;
use crate::config::{Config, Key};
use crate::protocols::weald::blob;
use crate::server::operator_key;
use drover_common::small_file;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The key files whose content must stay the same for the relay's clients and peers.
const PINNED: [&str; 3] = [TRUESEAL, "federation", "acme/privkey.pem"];
/// The number of path components in the longest name of a key file, `acme/hosts/HOST/FILE`.
const NAME_PARTS_MAX: usize = 4;

/// Where a key file lies. `None` if its setting is unset.
fn path(config: &Config, name: &str) -> Option<PathBuf> {
    match setting(name) {
        Some(key) => config.path(key),
        None => Some(config.data_dir().join(name)),
    }
}

/// The names of all kinds of key files. The ACME folder counts as one.
fn all_names() -> impl Iterator<Item = &'static str> {
    [DEV_KEY, ACME]
        .into_iter()
        .chain(BY_SETTING.map(|(name, _)| name))
}

/// The names and paths of this machine's key files.
fn present(config: &Config) -> impl Iterator<Item = (&'static str, PathBuf)> {
    all_names()
        .filter_map(|name| Some((name, path(config, name)?)))
        .filter(|(_, path)| path.try_exists().unwrap_or(true))
}

/// The paths at which the relay keeps single keys, including the two that no archive holds.
pub(crate) fn paths(config: &Config) -> impl Iterator<Item = PathBuf> {
    let data_dir = config.data_dir();
    let unarchived = [operator_key::path(&data_dir), data_dir.join(blob::KEY_FILE)];
    present(config).map(|(_, path)| path).chain(unarchived)
}

/// Adds to `files` the key file at `path`, or the key files within that folder.
fn read(name: &str, path: &Path, files: &mut Vec<KeyFile>) -> io::Result<()> {
    if is_name(name) {
        files.push((name.into(), small_file::read(path)?));
    } else if name.split('/').count() < NAME_PARTS_MAX && path.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            read(
                &format!("{name}/{}", entry.file_name().display()),
                &entry.path(),
                files,
            )?;
        }
    }
    Ok(())
}

/// The relay's keys, as an export has found them.
pub(crate) struct KeyFiles {
    /// The files that go into the archive.
    pub(crate) files: Vec<KeyFile>,
    /// The keys that are whole in `files`.
    pub(crate) holdings: Holdings,
    /// The paths of the files that are left out.
    pub(crate) left_out: Vec<String>,
}

/// Reads the relay's key files. An unreadable file is left out, and so are all files if the archive is not encrypted.
pub(crate) fn collect(config: &Config, is_encrypted: bool, reporter: &dyn Reporter) -> KeyFiles {
    let mut files = Vec::new();
    let mut unreadable = Holdings::new();
    let mut left_out = Vec::new();
    for (name, path) in present(config) {
        if is_encrypted {
            match read(name, &path, &mut files) {
                Ok(()) => continue,
                // An unreadable key file only causes a warning, since the messages must still be backed up.
                Err(error) => reporter.notice(format_args!("warning: left out {}: {error}", path.display())),
            }
        }
        unreadable.insert(holdings::of_key_file(name));
        left_out.push(std::path::absolute(&path).unwrap_or(path).display().to_string());
    }

    // The TrueSeal key may be given in a setting instead of a file. Devices pin it all the same, so it is archived as a
    // key file.
    if is_encrypted
        && let Some(hex) = config.text(Key::TrueSealKeypairHex)
        && !files.iter().any(|(name, _)| name == TRUESEAL)
    {
        files.push((TRUESEAL.into(), format!("{hex}\n").into()));
    }

    // A key file that the settings call for may have been lost, or not yet created. Only encrypted archives hold key
    // files, so only they could bring it back.
    if is_encrypted {
        for path in lost(config) {
            reporter.notice(format_args!(
                "warning: the key file {path} does not exist. If it was lost, restore it before the archives that hold it are deleted"
            ));
        }
    }

    let begun = Holdings::from_iter(files.iter().map(|(name, _)| holdings::of_key_file(name)));
    let mut held = &begun - &unreadable;
    for (name, content) in &files {
        if PINNED.contains(&name.as_str()) {
            held.insert(holdings::of_key_content(name, content));
        }
    }
    KeyFiles {
        files,
        holdings: held,
        left_out,
    }
}

/// The paths of the key files that the relay needs with these settings, whether or not the files exist. An import lists
/// them in its warning about an archive from a release that neither archived key files nor listed them.
pub(crate) fn configured(config: &Config) -> Vec<String> {
    let tls = match config.word(Key::Tls) {
        "acme" => Some(ACME),
        "dev" => Some(DEV_KEY),
        _ => None,
    };
    let is_stated = |name: &&str| *name == TRUESEAL && is_trueseal_key_stated(config);
    let names = tls.into_iter().chain(BY_SETTING.map(|(name, _)| name));
    let paths = names
        .filter(|name| !is_stated(name))
        .flat_map(|name| path(config, name));
    paths.map(|path| path.display().to_string()).collect()
}

/// The paths of the key files that the settings call for, and that do not exist.
pub(crate) fn lost(config: &Config) -> Vec<String> {
    let mut paths = configured(config);
    paths.retain(|path| !Path::new(path).exists());
    paths
}

/// Whether the TrueSeal key is a setting's value instead of a file, even if this command cannot read that value.
pub(crate) fn is_trueseal_key_stated(config: &Config) -> bool {
    config.is_set(Key::TrueSealKeypairHex) || config.unread_secrets().contains(&Key::TrueSealKeypairHex)
}

/// Gives a warning that lists the key files which an archive lacks, if there are any.
pub(crate) fn warn_of(left_out: &[String], reporter: &dyn Reporter) {
    if !left_out.is_empty() {
        reporter.notice(format_args!(
            "warning: the archive does not hold the key files {}. On a new machine, put them in place before the relay starts: \
             clients refuse new keys",
            left_out.join(", ")
        ));
    }
}
