//! The relay's *setup*: its settings, and the files that they name. With the [key files](super::keys) it is all that a new
//! machine needs besides the data. It is full of secrets, so only an encrypted archive holds it.
//!
//! This file collects it, and names what an archive holds and lacks. [`restore`] puts it in place.

pub(crate) mod restore;

use super::{holdings, keys};
use crate::backup::destination::access::{Access, UnreadableArchive};
use crate::backup::destination::location::Location;
use crate::backup::format::key_names::KeyFile;
use crate::backup::format::manifest::{ChainLink, Holdings, Label};
use crate::backup::format::read_from_end;
use crate::backup::reporter::Reporter;
use crate::config::saved::SavedSettings;
use crate::config::{Config, Key, Storage};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The settings that name files which the operator provides. [`Key::TlsCertDir`] names a folder of such files.
const FILE_SETTINGS: [Key; 10] = [
    Key::TlsCertFile,
    Key::TlsKeyFile,
    Key::TlsCertDir,
    Key::FederationTrustFile,
    Key::FederationCaFile,
    Key::SkaldApnsKeyFile,
    Key::SkaldFcmKeyFile,
    Key::ScyllaCaFile,
    Key::ScyllaCertFile,
    Key::ScyllaKeyFile,
];
/// The limit of the setup's files together, which are held in memory. It is enough for the certificates of tens of thousands
/// of hosts.
const FILES_BYTES_MAX: u64 = 256 << 20;

/// The relay's settings and the files that they name, such as certificates. An archive holds them as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Setup {
    settings: SavedSettings,
    files: Vec<SavedFile>,
    /// What the relay had and the archive lacks, each as a phrase for the operator.
    left_out: Vec<String>,
    /// The settings whose files an export could not read.
    #[serde(skip)]
    unread: Vec<String>,
}

#[derive(Serialize, Deserialize)]
struct SavedFile {
    /// The setting that names the file or its folder.
    setting: String,
    /// The file's path within the folder, if the setting names a folder.
    within: Option<String>,
    base64: String,
}

/// What an export adds to an archive besides the data.
#[derive(Default)]
pub(crate) struct KeysAndSettings {
    pub(crate) keys: Vec<KeyFile>,
    /// The paths of the files that the archive lacks.
    pub(crate) files_left_out: Vec<String>,
    /// The name of the setting whose value is the relay's TrueSeal key, if that key stays behind there because the
    /// archive is not encrypted.
    pub(crate) key_left_in: Option<String>,
    /// See [`Label::unread`].
    pub(crate) unread: Vec<String>,
    pub(crate) holdings: Holdings,
    /// An encoded [`Setup`].
    pub(crate) setup: Option<Vec<u8>>,
}

/// Collects the key files and settings for an archive of the whole relay, which holds them only if it is encrypted, and
/// tells the operator what is left out. Nothing here fails an export, since the messages must still be backed up.
pub(crate) fn collect(
    config: &Config,
    is_encrypted: bool,
    database_only: bool,
    reporter: &dyn Reporter,
) -> KeysAndSettings {
    let found = keys::collect(config, is_encrypted, reporter);
    let mut collected = KeysAndSettings {
        keys: found.files,
        files_left_out: found.left_out,
        holdings: found.holdings,
        ..KeysAndSettings::default()
    };
    if database_only {
        reporter.notice(format_args!("left out the media objects in {}", config.storage()));
    }

    if is_encrypted {
        let setup = Setup::of(config);
        for what in &setup.left_out {
            reporter.notice(format_args!("left out {what}"));
        }

        // `unread` lists key files that are missing or unreadable, and the settings whose files are unreadable.
        let mut unread = keys::lost(config);
        unread.extend_from_slice(&collected.files_left_out);
        unread.extend_from_slice(&setup.unread);
        // The folder of certificates adds its setting's name once for each unreadable file, in adjacent entries.
        unread.dedup();
        collected.holdings.extend(setup.holdings(&unread));
        collected.unread = unread;
        collected.setup = Some(serde_json::to_vec(&setup).expect("a setup consists of strings"));
        return collected;
    }

    let paths = named_paths(config).map(|(_, path)| path.display().to_string());
    collected.files_left_out.extend(paths);

    let mut parts = Vec::new();
    if !collected.files_left_out.is_empty() {
        parts.push(format!("the key files {}", collected.files_left_out.join(", ")));
    }
    // This setting is named apart from the others because clients pin its key, so a new one cannot replace it.
    if keys::is_trueseal_key_stated(config) {
        let setting = Key::TrueSealKeypairHex.name();
        parts.push(format!("the key in {setting}"));
        collected.key_left_in = Some(setting.into());
    }
    parts.push("the settings".into());
    reporter.notice(format_args!(
        "left out {}: copy them to a safe place, or set {} for an encrypted archive that holds them",
        parts.join(" and "),
        Key::BackupKeyFile.name()
    ));
    collected
}

/// Whether the setting of this name is one of the `FILE_SETTINGS`.
pub(crate) fn names_files(name: &str) -> bool {
    FILE_SETTINGS.iter().any(|key| key.name() == name)
}

/// Those of the `FILE_SETTINGS` that are in use, with their paths. A default path counts only if it exists.
fn named_paths(config: &Config) -> impl Iterator<Item = (Key, PathBuf)> {
    FILE_SETTINGS.into_iter().filter_map(|key| {
        let path = std::path::absolute(config.path(key)?).ok()?;
        (config.is_stated(key) || path.exists()).then_some((key, path))
    })
}

impl Setup {
    fn of(config: &Config) -> Self {
        let mut setup = Self {
            settings: SavedSettings::of(config),
            ..Self::default()
        };

        let mut room_bytes = FILES_BYTES_MAX;
        for (key, path) in named_paths(config) {
            // A default path is saved too, because a restore points only saved settings at the restored files.
            if !config.is_stated(key) {
                setup.settings.set(key, path.display().to_string());
            }
            if key != Key::TlsCertDir {
                setup.add_file(key, &path, None, &mut room_bytes);
                continue;
            }
            match certificates_in(&path) {
                Ok(names) => {
                    for name in names {
                        setup.add_file(key, &path.join(&name), Some(name), &mut room_bytes);
                    }
                }
                Err(error) => setup.note_unreadable(key, &path, &error),
            }
        }

        // `unread` is for the pruning of old chains, and `left_out` is for the operator.
        for key in config.unread_secrets() {
            setup.unread.push(key.name().into());
            setup.left_out.push(format!(
                "{}, whose file or variable the export cannot read",
                key.name()
            ));
        }
        if matches!(config.storage(), Storage::S3 { .. }) {
            setup
                .left_out
                .push("the AWS_* variables of the media bucket".into());
        }
        setup
    }

    fn add_file(&mut self, key: Key, path: &Path, within: Option<String>, room_bytes: &mut u64) {
        match read_at_most(path, *room_bytes) {
            Ok(content) => {
                *room_bytes = room_bytes.saturating_sub(content.len() as u64);
                self.files.push(SavedFile {
                    setting: key.name().into(),
                    within,
                    base64: STANDARD.encode(content),
                });
            }
            Err(error) => self.note_unreadable(key, path, &error),
        }
    }

    fn note_unreadable(&mut self, key: Key, path: &Path, error: &io::Error) {
        let what = format!(
            "{} ({}), which cannot be read: {error}",
            path.display(),
            key.name()
        );
        self.left_out.push(what);
        self.unread.push(key.name().into());
    }

    /// The settings that a new machine would get from this setup, without those whose files are `unread`. The settings
    /// that describe a machine are left out too, since they may differ from one export to the next.
    fn holdings(&self, unread: &[String]) -> Holdings {
        let is_held = |name: &&String| !unread.contains(name) && !restore::is_of_the_machine(name);
        self.settings.0.keys().filter(is_held).cloned().collect()
    }

    /// Takes the saved settings and files out of `link`, the part of a manifest that describes the archive as a whole.
    fn read(link: &mut ChainLink) -> io::Result<Option<Self>> {
        let setup = link.setup()?.map(|bytes| serde_json::from_slice(&bytes));
        Ok(setup.transpose()?)
    }

    /// As [`Self::read`], for an import. Also tells the operator what a new machine would need that the archive lacks.
    pub(crate) fn take(
        config: &Config,
        link: &mut ChainLink,
        reporter: &dyn Reporter,
    ) -> io::Result<Option<Self>> {
        let setup = Self::read(link)?;

        // A file converted from another relay implementation has no archive id, and does not count as a whole relay.
        let is_of_whole_relay = !link.label.id.is_empty() && link.workspace.is_none();
        let is_from_earlier_release = link.label.time_ms.is_none();
        if is_of_whole_relay && is_from_earlier_release {
            // Such an archive does not list the key files that it lacks, so name those that this machine needs.
            keys::warn_of(&keys::configured(config), reporter);
        } else {
            keys::warn_of(&link.keys_left_out, reporter);
        }

        // A key that was a setting's value, and not a file, may have stayed behind in that setting.
        if let Some(setting) = &link.label.key_left_in {
            reporter.notice(format_args!(
                "warning: the archive does not hold the key in {setting}. On a new machine, set it before the relay \
                 starts: clients refuse new keys"
            ));
        }

        if !link.label.lost.is_empty() {
            reporter.notice(format_args!(
                "warning: the archive lacks {}, which an earlier backup of this relay held",
                holdings::describe(&link.label.lost)
            ));
        }

        match &setup {
            Some(setup) => {
                for what in &setup.left_out {
                    reporter.notice(format_args!("the archive does not hold {what}"));
                }
            }
            None if is_of_whole_relay => reporter.notice(format_args!(
                "the archive does not hold the settings. On a new machine, bring them and the files that they name, \
                 such as certificates and the hub's trust file"
            )),
            None => {}
        }

        if let Some(storage) = &link.label.objects_left_in
            && *storage != config.storage().to_string()
        {
            reporter.notice(format_args!(
                "warning: the archive does not hold the media objects, which were in {storage}. {} must name that place \
                 or a copy of it. For a rehearsal, use a copy or an empty object store, because a relay may delete objects there",
                Key::StorageUrl.name()
            ));
        }
        Ok(setup)
    }
}

/// The holdings of the archive with this label. Earlier releases did not put them in the label, so the manifest of
/// their archives is read. `bytes` is the archive's length, if a listing has told it.
pub(crate) fn holdings_of(
    access: &Access<'_>,
    at: &Location,
    bytes: Option<u64>,
    label: &Label,
) -> Result<Holdings, UnreadableArchive> {
    if let Some(held) = &label.holds {
        return Ok(held.clone());
    }
    if at.is_stream() {
        return Ok(Holdings::new());
    }

    access.read(at, bytes, |archive| {
        // No release has put keys or settings into an unencrypted archive.
        if !archive.is_encrypted {
            return Ok(Holdings::new());
        }

        let mut manifest = read_from_end::manifest(archive.content, access.reporter)?;
        let setup = Setup::read(&mut manifest.link)?.unwrap_or_default();
        let mut held = setup.holdings(&label.unread);
        for entry in manifest.entries.read()? {
            held.extend(
                entry?
                    .name
                    .strip_prefix(holdings::KEY_PREFIX)
                    .map(holdings::of_key_file),
            );
        }
        Ok(held)
    })
}

fn read_at_most(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // Check the file's type first, because opening a named pipe would block.
    let meta = fs::metadata(path)?;
    if !meta.is_file() || meta.len() > bytes_max {
        return Err(io::Error::other("it is not a regular file, or too large"));
    }
    fs::read(path)
}

/// The paths of the certificates and keys within a folder of certificates.
fn certificates_in(folder: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name().display().to_string();
        // Skip hidden entries. Kubernetes keeps the real files of a mounted secret in hidden folders.
        if name.starts_with('.') {
            continue;
        }
        if folder.join(&name).is_dir() {
            let pair = ["fullchain.pem", "privkey.pem"].map(|file| format!("{name}/{file}"));
            // A file that cannot be examined is listed, so that its error is reported.
            let may_exist = |file: &String| folder.join(file).try_exists().unwrap_or(true);
            found.extend(pair.into_iter().filter(may_exist));
        } else if name.ends_with(".pem") {
            found.push(name);
        }
    }
    found.sort();
    Ok(found)
}
