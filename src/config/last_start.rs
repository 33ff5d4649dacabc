//! The file `last-start.json` in the data folder, which says how the relay was last started.
//!
//! Settings come from a process's surroundings: its variables and its working directory. A cron job or a start in another
//! folder has other surroundings than the relay had. With this record, an export still finds the relay's settings and
//! keys, a command notices that the relay's [`stores`] have changed or are missing, and a start knows what it has [`dropped`].
//!
//! The record holds no secret, only where each one came from.

mod dropped;
mod stores;
#[cfg(test)]
mod tests;

use super::file::{self, FileSettings};
use super::kind::Kind;
use super::saved::{SavedSettings, key_named};
use super::stated::{Place, RawValue, SecretFiles};
use super::table::keys;
use super::{Config, ConfigError, Database, Environment, Key, Source, Value, environment, typed};
use crate::os::private_file::write_private;
use drover_common::atomic_file::IfExists;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{self, Path, PathBuf};
use std::{env, fs, io};

const FILE: &str = "last-start.json";
/// What precedes the folder in the [name](store_name) of an embedded store.
const FOLDER: &str = "folder ";

/// The settings of the relay that last ran on a data folder.
#[derive(Serialize, Deserialize)]
struct LastStart {
    /// See [`store_name`].
    store: String,
    /// The store of a second relay that was started on this data folder while the first ran. It may have been a trial,
    /// or the first one's successor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    second_store: Option<String>,
    /// Whether the default store has been [marked](stores) as the former one, if it was that.
    #[serde(default)]
    has_marked: bool,
    /// The folder at which the relay's relative paths begin.
    working_dir: PathBuf,
    /// The absolute path of the settings file, if the relay had one.
    settings_file: Option<PathBuf>,
    /// The stated settings that are no secrets.
    settings: SavedSettings,
    /// Where each stated secret came from, by the setting's name.
    secrets: BTreeMap<String, SecretSource>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SecretSource {
    /// A variable held the value, which another process cannot read.
    Variable,
    /// The variable `NAME_FILE` named this path.
    Path(String),
    /// The settings file held the value, or the path of its file.
    SettingsFile,
}

/// Tells apart the stores that may share a data folder. The name stays the same if the folder is moved or mounted
/// elsewhere, or if a database is reached through other hosts. It is written to the data folder, so it has no secret.
/// Only the name of an embedded store begins with [`FOLDER`].
fn store_name(config: &Config) -> String {
    match config.database() {
        Database::Embedded(folder) => {
            let within = folder.strip_prefix(config.data_dir()).unwrap_or(&folder);
            format!("{FOLDER}{}", within.display())
        }
        Database::Scylla(_hosts, keyspace) => format!("keyspace {keyspace}"),
    }
}

impl LastStart {
    fn of(config: &Config) -> io::Result<Self> {
        let variables = environment::read(&config.environment).unwrap_or_default();
        let mut settings = SavedSettings::of(config);
        let mut secrets = BTreeMap::new();
        for key in keys().filter(|key| key.is_secret()) {
            if settings.0.remove(key.name).is_none() {
                continue;
            }
            let source = match variables.values.get(key.name) {
                Some(RawValue::File(path)) => SecretSource::Path(path.clone()),
                _ if config.source(key) == Source::Environment => SecretSource::Variable,
                _ => SecretSource::SettingsFile,
            };
            secrets.insert(key.name.to_owned(), source);
        }

        // A pipe, as in `--config <(...)`, cannot be read again.
        let file = config.named_file().unwrap_or(Path::new(file::DEFAULT));
        let settings_file = file.is_file().then(|| path::absolute(file)).transpose()?;
        Ok(Self {
            store: store_name(config),
            second_store: None,
            has_marked: false,
            working_dir: env::current_dir()?,
            settings_file,
            settings,
            secrets,
        })
    }

    /// The record in the data folder of `config`. `None` if there is none that this process can use.
    fn read(config: &Config) -> Option<Self> {
        let text = fs::read(config.data_dir().join(FILE)).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// Writes the record to the data folder of `config`.
    fn write(&self, config: &Config) -> io::Result<()> {
        let path = config.data_dir().join(FILE);
        let text = serde_json::to_vec_pretty(self)?;

        // An unchanged record is not written again, so that a restart on a full disk has nothing to warn of.
        if fs::read(&path).is_ok_and(|old| old == text) {
            return Ok(());
        }
        write_private(&path, &text, IfExists::Replace)
    }

    /// The folder of the relay's store, as seen from the data folder of `config`. `None` for a database.
    fn store_dir(&self, config: &Config) -> Option<PathBuf> {
        Some(config.data_dir().join(self.store.strip_prefix(FOLDER)?))
    }

    /// The relay's store, for a message.
    fn store_shown(&self, config: &Config) -> String {
        match self.store_dir(config) {
            Some(folder) => format!("the store in {}", folder.display()),
            None => format!("the {}", self.store),
        }
    }

    /// Whether the store of `config` is the one that the relay served.
    fn has_served(&self, config: &Config) -> bool {
        if self.store == store_name(config) {
            return true;
        }

        // Two paths may lead to one folder.
        let canonical = |folder: Option<PathBuf>| folder?.canonicalize().ok();
        let served = canonical(self.store_dir(config));
        served.is_some() && served == canonical(config.store_dir())
    }

    /// The value that the relay had for a setting that is no secret. `None` if it was not stated.
    fn value(&self, key: Key) -> Option<Value> {
        key.kind.parse(self.settings.get(key)?).ok()
    }

    /// Reads a secret from where the relay had it. `file` is what the relay's settings file says now.
    fn secret(&self, key: Key, source: &SecretSource, file: &FileSettings) -> Option<Value> {
        let mut written = match source {
            SecretSource::Variable => return None,
            SecretSource::Path(path) => RawValue::File(path.clone()),
            SecretSource::SettingsFile => file.values.get(key.name)?.clone(),
        };
        if let RawValue::File(path) = &mut written {
            *path = self.working_dir.join(typed::bare(path)).display().to_string();
        }

        let place = Place {
            name: key.name,
            written,
            source: Source::File,
        };
        let (value, _source) = place.parse(key, SecretFiles::Read, &mut Vec::new()).ok()??;
        Some(value)
    }

    /// The settings of a command, without those of a `relay.toml` that merely lies in its working directory and may be
    /// another relay's.
    fn without_stray_file(&self, command: &Config) -> Option<Config> {
        // If the relay's folder is gone, it may have been moved to where the command runs.
        let runs_elsewhere =
            self.working_dir.is_dir() && env::current_dir().is_ok_and(|here| here != self.working_dir);
        if !runs_elsewhere || command.named_file().is_some() {
            return Some(command.clone());
        }
        Config::parse(
            &command.environment,
            FileSettings::default(),
            SecretFiles::ForData,
        )
        .ok()
    }

    /// The recorded settings, completed by those of a `command`: see [`Config::of_relay`].
    fn settings_for(&self, command: &Config) -> Option<Config> {
        let own = self.without_stray_file(command)?;

        let mut settings = SavedSettings::of(&own);
        settings.0.extend(self.settings.0.clone());
        let refuse = |what: &str| ConfigError::of_name(FILE, what);
        let stated = file::parse(settings.to_toml("").as_bytes(), &refuse).ok()?;
        let relay = Config::parse(&Environment::new(), stated, SecretFiles::Skip).ok()?;

        // The data folder may have been moved, or be mounted at another path for this command.
        let mut relay = relay.with_values_of(command, &[Key::DataDir]);
        relay.working_dir = self.working_dir.clone();
        for key in keys().filter(|key| matches!(key.kind, Kind::Path) && *key != Key::DataDir) {
            let is_there = |config: &Config| config.path(key).is_some_and(|path| path.exists());
            if own.is_stated(key) && is_there(&own) && !is_there(&relay) {
                let path = path::absolute(own.path(key)?).ok()?;
                let value = Value::Text(path.display().to_string());
                relay.values.insert(key.name, (value, own.source(key)));
            }
        }

        let file = self.settings_file.as_deref();
        let file = file.and_then(|path| file::read(Some(path)).ok());
        let file = file.unwrap_or_default();
        let mut unread = own.unread_secrets.clone();
        for (name, source) in &self.secrets {
            // A later release may have written the record.
            let Some(key) = key_named(name) else { continue };
            if let Some(value) = self.secret(key, source, &file) {
                relay.values.insert(key.name, (value, Source::File));
            } else if !unread.contains(&key) {
                unread.push(key);
            }
        }
        unread.retain(|key| !relay.is_stated(*key));
        relay.unread_secrets = unread;
        Some(relay)
    }
}

impl Config {
    /// Records these settings as those of the relay on their data folder. Blocks.
    ///
    /// `is_second` says that another relay was already running there. While that one has another store, its record stays
    /// and only gets a note of this one.
    pub(crate) fn record_start(&self, is_second: bool) -> io::Result<()> {
        stores::unmark(self);
        let mut start = LastStart::of(self)?;
        match LastStart::read(self) {
            // A reload or a restart must not make the record forget a second relay that is still running.
            Some(own) if own.has_served(self) => {
                start.second_store = own
                    .second_store
                    .filter(|name| name.starts_with(FOLDER) && stores::may_be_held(self, name));
            }
            Some(mut first) if is_second && stores::may_be_held(self, &first.store) => {
                first.second_store = Some(start.store);
                return first.write(self);
            }
            _ => {}
        }

        start.has_marked = stores::mark_default(self);
        start.write(self)
    }

    /// The settings file and the stores of the last start on this data folder, as its warnings show them.
    pub(super) fn paths_of_last_start(&self) -> Vec<String> {
        let Some(last) = LastStart::read(self) else {
            return Vec::new();
        };
        let paths = [last.store_dir(self), last.settings_file].into_iter().flatten();
        let paths = paths.map(|path| path.display().to_string());
        paths.chain(last.second_store).collect()
    }

    /// The settings of the relay whose store this command has opened, as of its last start or reload. The command's own
    /// settings add to them, and replace only a secret or a path that cannot be reached from here.
    ///
    /// Returns `None` if the data folder has no record of a relay on that store.
    pub(crate) fn of_relay(&self) -> Option<Self> {
        self.last_start_on_store()?.settings_for(self)
    }
}
