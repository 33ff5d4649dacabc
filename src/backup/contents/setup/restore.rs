//! Puts an archive's key files and setup in place, once its data is restored. A [`Plan`] is made before that, so that
//! an import which cannot write the settings changes nothing.
//!
//! - A machine without settings of its own *adopts* the archive's. Any other keeps its own.
//! - The settings that say where the data is are never adopted. A rehearsal would otherwise serve from the original's
//!   database, and its collector would delete the original's objects.
//! - A file goes where this machine's settings say, or into the data folder. No path is taken from the archive.
//! - A key that the relay generated overwrites an existing key file, which a start on the empty machine may have
//!   created. A file that the operator provides never overwrites an existing one, which may be a renewed certificate,
//!   or a trust file from which a revoked edge was removed.
//! - Whatever is not put in place is saved in the data folder, and the operator is told where.

use super::{FILE_SETTINGS, Setup};
use crate::backup::format::key_names::{self, KeyFile};
use crate::backup::reporter::Reporter;
use crate::config::saved::{DEFAULT_FILE, SavedSettings, key_named};
use crate::config::{Config, Database, Environment, Key, Source, is_store_setting};
use crate::failure::{Failure, Kind};
use crate::os::private_file::{create_private, write_private};
use crate::server::remote::a_relay_answers;
use crate::server::transfer::export::last_backup_s;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use drover_common::atomic_file::IfExists;
use drover_storage::embedded::Embedded;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

/// The folder, within the data folder, into which files such as certificates are unpacked when this machine adopts the
/// archive's settings. The settings that name those files are rewritten to point here.
const RESTORED_FOLDER: &str = "restored";
/// The folder, within the data folder, for an archive's files that were not put in place. Nothing reads it.
const NOT_RESTORED_FOLDER: &str = "not-restored";

/// The outcome of restoring an archive's key files and settings on this machine.
pub(crate) struct RestoreOutcome {
    /// A line for each file that was written.
    pub(crate) report: String,
    /// The relay's hostname after the restore, which may come from the archive's settings.
    pub(crate) hostname: String,
    /// The settings file to start the relay with.
    pub(crate) settings_file: Option<PathBuf>,
}

/// A file of an archive.
struct File {
    /// The setting that names the file or its folder. `None` if the file lies in the data folder.
    setting: Option<Key>,
    /// The file's path within the folder that `setting` names or, without a setting, within the data folder. `None` if
    /// the setting names the file itself.
    relative_path: Option<String>,
    content: Vec<u8>,
    /// Whether the file is a key that the relay has made, and not one that the operator provides.
    is_generated_key: bool,
}

/// What an import will do with an archive's key files and setup.
pub(crate) struct Plan<'a> {
    config: &'a Config,
    environment: &'a Environment,
    files: Vec<File>,
    /// The archive's settings that say where the data is.
    places: SavedSettings,
    /// All other settings of the archive.
    serving: SavedSettings,
    /// The file to which the archive's settings are written, if this machine adopts them.
    settings_file: Option<PathBuf>,
}

impl<'a> Plan<'a> {
    /// Changes nothing. Fails if the setup is malformed, or if the settings are to be adopted and cannot be written.
    pub(crate) fn new(
        config: &'a Config,
        environment: &'a Environment,
        key_files: Vec<KeyFile>,
        setup: Option<Setup>,
    ) -> Result<Self, Failure> {
        let setup = setup.unwrap_or_default();
        let files = files_of(key_files, &setup)?;
        let (serving, places) = split_off_places(&setup.settings);

        // Nothing is adopted if this machine has another store, whose relay would read the same settings file.
        let adopts =
            !serving.0.is_empty() && is_unconfigured(config) && !is_second_store(config, environment);
        Ok(Self {
            config,
            environment,
            files,
            places,
            serving,
            settings_file: adopts.then(|| writable_settings_file(config)).transpose()?,
        })
    }

    /// Writes the key files, the files that the settings name, and the adopted settings. If a file cannot be written,
    /// the rest are still restored before this fails.
    pub(crate) fn restore(self, reporter: &dyn Reporter) -> Result<RestoreOutcome, Failure> {
        let config = self.config;
        let mut settings = SavedSettings::of(config);
        if self.settings_file.is_some() {
            settings = adopt(config, &self.serving, settings, &self.files);
        }

        let mut restorer = Restorer {
            config,
            environment: self.environment,
            reporter,
            report: String::new(),
            failures: Vec::new(),
        };
        for file in &self.files {
            restorer.restore_file(file, &settings);
        }

        // The settings are written last. If the import is interrupted before that, a repeated import still finds the
        // machine unconfigured, and takes over the archive's settings again.
        match &self.settings_file {
            Some(path) => restorer.write_settings(path, &settings, &self.places),
            None => restorer.warn_of_differing_settings(&settings, &self.serving, &self.places),
        }

        if !restorer.failures.is_empty() {
            let message = format!("the data is restored, but {}", restorer.failures.join("\nand "));
            return Err(Failure::new(Kind::CannotWrite, message));
        }
        let hostname = settings.get(Key::Hostname).unwrap_or(config.hostname());
        Ok(RestoreOutcome {
            report: restorer.report,
            hostname: hostname.to_owned(),
            settings_file: self.settings_file.or(config.named_file().map(Path::to_owned)),
        })
    }
}

/// Chooses the file for the adopted settings: the one in use or, if that cannot be written, the one in the working
/// directory. The file that a system package installs belongs to root, and the packaged service prefers a file in its
/// working directory.
fn writable_settings_file(config: &Config) -> Result<PathBuf, Failure> {
    let mut problem = String::new();
    for path in config.named_file().into_iter().chain([Path::new(DEFAULT_FILE)]) {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
        // The file is replaced by renaming, which must not happen to a device such as /dev/null.
        if path.exists() && !path.is_file() {
            continue;
        }
        match tempfile::tempfile_in(path.with_file_name("")) {
            Ok(_) => return Ok(path),
            Err(error) => problem = format!("{} cannot be written: {error}", path.display()),
        }
    }

    let message = format!(
        "the settings file {problem}. Nothing was changed.\n\
         Run the import in the folder in which the relay is to run, or name an empty file in a writable folder with --config"
    );
    Err(Failure::new(Kind::CannotWrite, message))
}

/// Merges the key files and the files that the saved settings name into one list. A file of the second kind is
/// skipped if this release does not know its setting.
fn files_of(key_files: Vec<KeyFile>, setup: &Setup) -> Result<Vec<File>, Failure> {
    let mut files = Vec::new();
    for (name, content) in key_files {
        // A key file that no setting names lies in the data folder, and its name is its path there.
        let setting = key_names::setting(&name);
        files.push(File {
            setting,
            relative_path: setting.is_none().then_some(name),
            content,
            is_generated_key: true,
        });
    }

    let malformed = || Failure::bad_input("the archive's setup is malformed");
    for saved in &setup.files {
        let Some(key) = FILE_SETTINGS.into_iter().find(|key| key.name() == saved.setting) else {
            continue;
        };
        let mut parts = saved
            .within
            .iter()
            .flat_map(|within| Path::new(within).components());
        if !parts.all(|part| matches!(part, Component::Normal(_))) {
            return Err(malformed());
        }
        files.push(File {
            setting: Some(key),
            relative_path: saved.within.clone(),
            content: STANDARD.decode(&saved.base64).map_err(|_| malformed())?,
            is_generated_key: false,
        });
    }
    Ok(files)
}

/// Whether the setting of this name says where the data or the backup key is, or how to reach it.
fn is_place(name: &str) -> bool {
    let places = [
        Key::DataDir,
        Key::StorageUrl,
        Key::S3PublicEndpoint,
        Key::RedisUrl,
        Key::BackupKeyFile,
    ];
    places.iter().any(|key| key.name() == name) || is_store_setting(name) || name.starts_with("DROVER_NODE_")
}

/// Splits the settings in two: first those that say how the relay serves, then those that say [where its data
/// is](is_place).
fn split_off_places(settings: &SavedSettings) -> (SavedSettings, SavedSettings) {
    let (places, serving) = settings
        .0
        .clone()
        .into_iter()
        .partition(|(name, _)| is_place(name));
    (SavedSettings(serving), SavedSettings(places))
}

/// Whether the setting of this name describes a machine rather than the relay on it: where the data is, listen
/// addresses, logging, the I/O driver and the number of shards.
pub(super) fn is_of_the_machine(name: &str) -> bool {
    let is_basic =
        |key: Key| key.is_address() || [Key::LogLevel, Key::LogFormat, Key::Io, Key::Shards].contains(&key);
    is_place(name) || key_named(name).is_some_and(is_basic)
}

/// Whether this machine has no settings except those that an operator gives a new machine before a restore: [its
/// own](is_of_the_machine), and the hostname.
fn is_unconfigured(config: &Config) -> bool {
    let states_only_basics = SavedSettings::of(config)
        .0
        .keys()
        .all(|name| name == Key::Hostname.name() || is_of_the_machine(name));

    // A machine that has made backups was already in service, so its settings are the operator's choice, even if they
    // are few.
    let is_new = last_backup_s(&config.data_dir()) == 0;
    states_only_basics && is_new && config.unread_secrets().is_empty()
}

/// Whether this machine has a store besides the one being imported into. That is the case if a relay is running, or if
/// the settings file or the defaults name another store, which environment variables have overridden for this import.
/// The archive's settings are then not taken over, because the other store's relay would read them too.
fn is_second_store(config: &Config, environment: &Environment) -> bool {
    // An import needs its store's relay to be stopped, so a relay that answers must be using another store.
    if a_relay_answers(config) {
        return true;
    }

    let mut others = environment.clone();
    others.retain(|(name, _)| {
        // Compare by prefix, so that the `_FILE` variant of a variable is removed too.
        let name = name.to_string_lossy();
        !name.starts_with(Key::DataDir.name()) && !name.starts_with(Key::DatabaseUrl.name())
    });
    let Ok(usual) = Config::load_for_data(&others, config.named_file()) else {
        return false;
    };

    match usual.database() {
        Database::Embedded(folder) => {
            let own_folder = config.store_dir().and_then(|own| own.canonicalize().ok());
            own_folder != folder.canonicalize().ok() && Embedded::is_in(&folder)
        }
        // A database is not asked whether it has the store.
        database @ Database::Scylla(..) => database != config.database(),
    }
}

/// Builds the settings for a machine that takes over the archive's settings. `serving` holds the archive's settings,
/// without those that say where the data is. The settings that name `files` are changed to point into the data folder.
/// This machine's `own` settings override the result.
fn adopt(config: &Config, serving: &SavedSettings, own: SavedSettings, files: &[File]) -> SavedSettings {
    let mut settings = serving.clone();

    // The folder of certificates is moved and created even if the archive has no file in it, because the relay does not
    // start if that folder is missing.
    let moved = files
        .iter()
        .filter_map(|file| file.setting)
        .chain([Key::TlsCertDir]);
    for key in moved {
        let Some(old_path) = serving.get(key) else {
            continue;
        };
        // A file keeps its name, because the name of an APNs key file contains the key's id.
        let mut path = config.data_dir().join(RESTORED_FOLDER).join(key.name());
        path.push(Path::new(old_path).file_name().unwrap_or("file".as_ref()));
        if key == Key::TlsCertDir {
            // If this fails, so does the writing of the files, which reports it.
            let _ = create_private(&path);
        }
        settings.set(key, path.display().to_string());
    }

    settings.0.extend(own.0);
    settings
}

/// Writes restored files, and collects the lines of the report and the failures.
struct Restorer<'a> {
    config: &'a Config,
    environment: &'a Environment,
    reporter: &'a dyn Reporter,
    report: String,
    failures: Vec<String>,
}

impl Restorer<'_> {
    /// Writes `file` where `settings` say, or sets it aside. `settings` are this machine's own or the adopted ones, in
    /// which `adopt` has already redirected the files' paths into the data folder.
    fn restore_file(&mut self, file: &File, settings: &SavedSettings) {
        // Skip the TrueSeal key file if a setting holds the same key. The relay then needs no file, and the file's path
        // may not be writable.
        let stated_key = settings.get(Key::TrueSealKeypairHex).map(str::as_bytes);
        if file.setting == Some(Key::TrueSealKeypairPath) && stated_key == Some(file.content.trim_ascii()) {
            return;
        }

        // Only key files that lie in the data folder have no setting.
        let name = file.setting.map_or("keys", Key::name);
        let with_inner_path = |mut path: PathBuf| {
            path.extend(&file.relative_path);
            path
        };
        let aside = with_inner_path(name.into());

        let base = match file.setting {
            Some(key) => settings.get(key).or(self.config.text(key)).map(PathBuf::from),
            None => Some(self.config.data_dir()),
        };
        let Some(path) = base.map(with_inner_path) else {
            let saved = self.set_aside(&aside, &file.content);
            self.reporter.notice(format_args!(
                "warning: the archive holds a file for {name}, which is not set here. {saved}"
            ));
            return;
        };

        // An existing file that cannot be read is not overwritten either, because `put` fails on it.
        let is_another_there = fs::read(&path).is_ok_and(|there| there != file.content);
        if is_another_there && !file.is_generated_key {
            let saved = self.set_aside(&aside, &file.content);
            self.reporter.notice(format_args!(
                "warning: kept {} ({name}), which differs from the file in the archive. {saved}",
                path.display()
            ));
            return;
        }

        let what = if file.is_generated_key { "key file" } else { "file" };
        match put(what, &path, &file.content) {
            Ok(line) => self.report += &line,
            Err(error) => {
                let saved = self.set_aside(&aside, &file.content);
                let failure = format!(
                    "the {what} {} cannot be written: {error}. {saved}",
                    path.display()
                );
                self.failures.push(failure);
            }
        }
    }

    /// Writes the settings that this machine has taken over from the archive to the file at `path`. `places` holds
    /// the archive's settings that say where the data is, which are written only as comments. `settings` has such a
    /// setting only if this machine states it.
    fn write_settings(&mut self, path: &Path, settings: &SavedSettings, places: &SavedSettings) {
        let text = settings_text(settings, places);
        for key in [Key::DatabaseUrl, Key::StorageUrl] {
            if places.get(key).is_some() && settings.get(key).is_none() {
                self.reporter.notice(format_args!(
                    "warning: the old relay had {}, and this one keeps that data in its data folder. To use another place, \
                     set it and import again",
                    key.name()
                ));
            }
        }

        match put("settings file", path, text.as_bytes()) {
            Ok(line) => {
                self.report += &line;
                self.warn_if_shared(path);
                self.record(path);
            }
            Err(error) => {
                let saved = self.set_aside(Path::new(DEFAULT_FILE), text.as_bytes());
                self.failures.push(format!(
                    "the settings file {} cannot be written: {error}. {saved}",
                    path.display()
                ));
            }
        }
    }

    /// Records the restored settings `file` in the data folder, so that a start in another folder does not miss it.
    fn record(&self, file: &Path) {
        let is_second = false;
        let recorded = match Config::load_for_data(self.environment, Some(file)) {
            Ok(restored) => restored.record_start(is_second),
            // The import goes on to say why the relay will not start with these settings.
            Err(_) => return,
        };
        if let Err(error) = recorded {
            self.reporter.notice(format_args!(
                "warning: the data folder has no record of {}, so be sure to start the relay with that file: {error}",
                file.display()
            ));
        }
    }

    /// Warns that another relay on this machine might read the settings `file` too. The warning is given if environment
    /// variables chose this import's store and the file is outside the data folder.
    ///
    /// The import cannot detect such a relay if it is stopped and only its own environment names its store. At its next
    /// start, that relay would pick up the archive's settings.
    fn warn_if_shared(&self, file: &Path) {
        let is_variable = |key| self.config.source(key) == Source::Environment;
        let folder = file.parent().and_then(|folder| folder.canonicalize().ok());
        let is_in_data_folder = folder == self.config.data_dir().canonicalize().ok();
        if (is_variable(Key::DataDir) || is_variable(Key::DatabaseUrl)) && !is_in_data_folder {
            self.reporter.notice(format_args!(
                "{} now names the restored store and has the archive's settings. If a relay on another store reads that \
                 file too, move it away, and start the restored relay with --config",
                file.display()
            ));
        }
    }

    /// Warns of the archive's `serving` settings that are missing or different in this machine's `own`. If there are
    /// any, saves the archive's settings, `serving` and `places`, in the data folder.
    fn warn_of_differing_settings(
        &self,
        own: &SavedSettings,
        serving: &SavedSettings,
        places: &SavedSettings,
    ) {
        let differing = serving
            .0
            .iter()
            .filter(|(name, value)| own.0.get(*name) != Some(*value));
        let names = Vec::from_iter(differing.map(|(name, _)| name.as_str()));
        if names.is_empty() {
            return;
        }

        let saved = self.set_aside(Path::new(DEFAULT_FILE), settings_text(serving, places).as_bytes());
        self.reporter.notice(format_args!(
            "warning: kept this machine's settings, which differ from those in the archive in {}. {saved}",
            names.join(", ")
        ));
    }

    /// Saves a file that is not put in place. Returns a sentence that says where it is.
    fn set_aside(&self, name: &Path, content: &[u8]) -> String {
        let path = self.config.data_dir().join(NOT_RESTORED_FOLDER).join(name);
        match write_private(&path, content, IfExists::Replace) {
            Ok(()) => format!("The archive's version is in {}", path.display()),
            Err(error) => format!(
                "The archive's version could not be saved as {}: {error}",
                path.display()
            ),
        }
    }
}

fn settings_text(settings: &SavedSettings, places: &SavedSettings) -> String {
    format!(
        "# The settings from a backup, written by drover import. They may include secrets.\n{}\n\
         # Where the old relay kept its data. Only one relay or cluster may use each of these places.\n{}",
        settings.to_toml(""),
        places.to_toml("# ")
    )
}

/// Writes `content` to `path`, and returns a line for the report. The line is empty if the file already had this
/// content. An existing file with other content is saved under another name first.
fn put(what: &str, path: &Path, content: &[u8]) -> io::Result<String> {
    let mut line = format!("restored the {what} {}", path.display());
    match fs::read(path) {
        Ok(old) if old == content => return Ok(String::new()),
        Ok(old) => {
            let kept = path.with_added_extension(format!("replaced-{}", &blake3::hash(&old).to_hex()[..8]));
            write_private(&kept, &old, IfExists::Replace)?;
            line += &format!("; the one that was there is now {}", kept.display());
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    write_private(path, content, IfExists::Replace).map(|()| line + "\n")
}
