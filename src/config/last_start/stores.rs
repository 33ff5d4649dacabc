//! Keeps a start or a command from using another store than the relay's: the default one after the relay has moved, or a
//! new one in the place of a store that is missing.
//!
//! After a move, an export that names no store follows the relay, so that a scheduled backup goes on. A start and every other
//! command are refused: their data folder may be a copy that was made for a trial, whose record still leads to the
//! original's stores.
//!
//! What is there now outranks the record. A path does not say which store lies at it, so a relay that starts on another
//! store leaves the file `FORMER` in the default one. A store that is put in its place has no such file.

use super::{FILE, FOLDER, LastStart, store_name};
use crate::config::table::keys;
use crate::config::{Config, ConfigError, Database, Key, Source, Storage, Value, is_store_setting};
use drover_common::shell::quoted;
use drover_storage::embedded::Embedded;
use std::fs::{self, File};
use std::path::{self, Path};

/// The empty file that marks the folder of a store which the relay has left.
const FORMER: &str = "FORMER";

/// Marks the default store as the former one, unless the relay with `config` or another serves it. Returns `false` if
/// the mark cannot be written, as on a failing disk.
pub(super) fn mark_default(config: &Config) -> bool {
    let folder = config.default_store_dir();
    if config.has_default_store() || !Embedded::is_complete(&folder) || Embedded::is_held(&folder) {
        return true;
    }
    File::create(folder.join(FORMER)).is_ok() && drover_common::folder::sync(&folder).is_ok()
}

/// Removes the mark from the store of `config`, on which a relay has started.
pub(super) fn unmark(config: &Config) {
    if let Some(folder) = config.store_dir() {
        // A mark that stays does no harm while the record names this store.
        let _ = fs::remove_file(folder.join(FORMER));
    }
}

/// Whether a relay holds the store with this [name](store_name). A database is not asked, and counts as held.
pub(super) fn may_be_held(config: &Config, name: &str) -> bool {
    let folder = name.strip_prefix(FOLDER);
    folder.is_none_or(|folder| Embedded::is_held(&config.data_dir().join(folder)))
}

impl LastStart {
    /// Whether the store of `config` is the one that was served, or has since been put in the default place to succeed it.
    fn leads_to(&self, config: &Config) -> bool {
        if self.has_served(config) {
            return true;
        }
        config.has_default_store() && self.is_default_store_new(config) && !may_be_held(config, &self.store)
    }

    /// Whether the relay, or a second one beside it, has served a store in `folder`. The folder need not exist.
    fn has_served_in(&self, config: &Config, folder: &Path) -> bool {
        let names = std::iter::once(&self.store).chain(&self.second_store);
        let mut served = names.filter_map(|name| name.strip_prefix(FOLDER));
        let place = path::absolute(folder).ok();
        served.any(|served| path::absolute(config.data_dir().join(served)).ok() == place)
    }

    /// Whether the default place has a store that the relay has not left: it was put there, or served, after this start.
    fn is_default_store_new(&self, config: &Config) -> bool {
        let folder = config.default_store_dir();
        let is_new_there = if self.has_marked {
            !folder.join(FORMER).exists()
        } else {
            // Without a mark, as after a start of release 0.5.0, the only sign of a move is that the store is gone.
            !self
                .store_dir(config)
                .is_some_and(|served| Embedded::is_complete(&served))
        };
        Embedded::is_complete(&folder) && is_new_there
    }

    /// Whether the relay has left the default store for another that still exists. `config` must name no store.
    ///
    /// Unlike a command, a start does not ask whether that other store is held. A copy of a data folder may have a record
    /// that leads to the original's default store, and must start beside the original.
    fn has_left_default_store(&self, config: &Config) -> bool {
        // A second relay that has served the default store may be the first one's successor.
        if self.has_served(config) || self.second_store == Some(store_name(config)) {
            return false;
        }

        match self.store_dir(config) {
            Some(served) => Embedded::is_complete(&served) && !self.is_default_store_new(config),
            // A database is not asked, since this start lacks its address.
            None => true,
        }
    }
}

impl Config {
    fn has_default_store(&self) -> bool {
        self.database() == Database::Embedded(self.default_store_dir())
    }

    /// The record of the last start, if it has the settings of the relay on the store of these settings.
    pub(super) fn last_start_on_store(&self) -> Option<LastStart> {
        LastStart::read(self)
            .filter(|last| last.leads_to(self) && last.second_store != Some(store_name(self)))
    }

    /// The record of the last start, if these settings name no store and the default one is not the relay's.
    ///
    /// # Errors
    /// If two relays have shared the data folder, and only the second may still be running.
    fn start_on_other_store(&self) -> Result<Option<LastStart>, ConfigError> {
        if self.is_stated(Key::DatabaseUrl) {
            return Ok(None);
        }
        let Some(last) = LastStart::read(self) else {
            return Ok(None);
        };
        if Embedded::is_held(&self.default_store_dir()) {
            return Ok(None);
        }

        if let Some(second) = &last.second_store
            && last
                .store_dir(self)
                .is_none_or(|first| !Embedded::is_held(&first) && may_be_held(self, second))
        {
            return Err(self.unnamed_store(&last, &format!(", and a second relay there served the {second}")));
        }
        Ok((!last.leads_to(self)).then_some(last))
    }

    /// The error for a start or a command that names no store. `problem` continues the sentence about the relay's store.
    fn unnamed_store(&self, last: &LastStart, problem: &str) -> ConfigError {
        let served = match last.store_dir(self) {
            Some(folder) => format!("file://{}", folder.display()),
            None => format!("the {}", last.store),
        };
        let what = format!(
            "is not set, but the relay in {} last served {served}{problem}. Set it to the store that you mean. The \
             default one is file://{}",
            self.data_dir().display(),
            self.default_store_dir().display()
        );
        ConfigError::of_key(Key::DatabaseUrl, &what)
    }

    /// Guards a start, which follows the `last` one. Returns a warning if it names no store, and will not serve one that
    /// has been served since.
    ///
    /// # Errors
    /// If it names no store, and the relay last served another than the default one, which still exists. The default
    /// store would lack the messages that the relay has acknowledged there. Also if its store
    /// [is missing](Self::refuse_missing_store).
    pub(super) fn check_store_of_start(&self, last: &LastStart) -> Result<Option<String>, ConfigError> {
        self.refuse_missing_store()?;
        if self.is_stated(Key::DatabaseUrl) {
            return Ok(None);
        }
        if last.has_left_default_store(self) {
            return Err(self.unnamed_store(last, ", whose messages the default store may lack"));
        }

        let folder = self.default_store_dir();
        if !last.has_served(self) {
            return Ok(Some(format!(
                "the last start served {}, but this one serves the store in {}, and exports will take that",
                last.store_shown(self),
                folder.display()
            )));
        }
        Ok(last.second_store.as_ref().map(|second| {
            format!(
                "a second relay in {} has served the {second}, but this one serves the store in {}. Unless that relay \
                 was a trial, stop this one and set {}",
                self.data_dir().display(),
                folder.display(),
                Key::DatabaseUrl.name
            )
        }))
    }

    /// Guards a start or a command that would create the store of these settings if there is none.
    ///
    /// # Errors
    /// If the relay last served a store in that folder, and the folder is missing or empty now. Its disk may only be
    /// unmounted, and whatever a new store has acknowledged would vanish once that disk is back.
    pub(crate) fn refuse_missing_store(&self) -> Result<(), ConfigError> {
        let Some(folder) = self.store_dir().filter(|folder| Embedded::is_vacant(folder)) else {
            return Ok(());
        };
        if !LastStart::read(self).is_some_and(|last| last.has_served_in(self, &folder)) {
            return Ok(());
        }

        let setting = if self.is_stated(Key::DatabaseUrl) {
            Key::DatabaseUrl
        } else {
            Key::DataDir
        };
        let record = self.data_dir().join(FILE);
        let record = path::absolute(&record).unwrap_or(record);
        let what = format!(
            "leads to {}, where the store that the relay last served is missing. Mount its disk, name the place to \
             which you have moved it, or restore it with drover import. To begin anew with an empty store, run: rm {}",
            folder.display(),
            quoted(record.display())
        );
        Err(ConfigError::of_key(setting, &what))
    }

    /// Guards a command that is about to use the store of these settings.
    ///
    /// # Errors
    /// If they name no store, and the relay last served another than the default one.
    pub(crate) fn refuse_former_store(&self) -> Result<(), ConfigError> {
        match self.start_on_other_store()? {
            Some(last) => Err(self.unnamed_store(&last, "")),
            None => Ok(()),
        }
    }

    /// Guards a command that is about to use the object store of these settings.
    ///
    /// # Errors
    /// If they name no object store, and the relay on their store last used another than the default one.
    pub(crate) fn refuse_former_object_store(&self) -> Result<(), ConfigError> {
        let last = self.last_start_on_store();
        let Some(Value::Storage(used)) = last.and_then(|last| last.value(Key::StorageUrl)) else {
            return Ok(());
        };
        // A folder that is not here may be the default one, which is mounted at another path for this command.
        if self.is_stated(Key::StorageUrl) || used == self.storage() || !is_reachable(&used) {
            return Ok(());
        }

        let what = format!(
            "is not set, but the relay in {} last kept its objects in {used}. Set it to the object store that you \
             mean. The default one is {}",
            self.data_dir().display(),
            self.storage()
        );
        Err(ConfigError::of_key(Key::StorageUrl, &what))
    }

    /// These settings with the store that the relay last served. `None` if they name a store, or if the default one is
    /// the relay's.
    ///
    /// # Errors
    /// If this command cannot find that store.
    pub(crate) fn with_store_of_relay(&self) -> Result<Option<Self>, ConfigError> {
        let Some(last) = self.start_on_other_store()? else {
            return Ok(None);
        };

        if let Some(folder) = last.store_dir(self) {
            if !Embedded::is_in(&folder) {
                return Err(self.unnamed_store(&last, ", where this command finds no store"));
            }
            let mut config = self.clone();
            let url = Value::Database(Database::Embedded(folder));
            config.values.insert(Key::DatabaseUrl.name, (url, Source::File));
            return Ok(Some(config));
        }

        // The database's URL is read from the relay's files, where it may have been changed since the start.
        let Some(relay) = last.settings_for(self).filter(|relay| last.has_served(relay)) else {
            return Err(self.unnamed_store(&last, ", whose address is in no file that this command can read"));
        };
        let of_database = keys().filter(|key| is_store_setting(key.name));
        let unstated = Vec::from_iter(of_database.filter(|key| !self.is_stated(*key)));
        Ok(Some(self.with_values_of(&relay, &unstated)))
    }

    /// A warning for an export, if no relay holds the store of these settings and the record names another. A settings
    /// file may still name the store from before a move that was made with a variable.
    pub(crate) fn former_store_warning(&self) -> Option<String> {
        let last = LastStart::read(self)?;
        let is_held = match self.database() {
            Database::Embedded(folder) => Embedded::is_held(&folder),
            // A database is not asked.
            Database::Scylla(..) => false,
        };
        if is_held {
            return None;
        }

        let data_dir = self.data_dir();
        if last.has_served(self) {
            let second = last.second_store?;
            return Some(format!(
                "a second relay in {} has served the {second}, which is not exported",
                data_dir.display()
            ));
        }
        let subject = if self.is_stated(Key::DatabaseUrl) {
            format!("{} names another store than", Key::DatabaseUrl.name)
        } else {
            format!("exporting {} in the place of", self.store_location())
        };
        Some(format!(
            "{subject} {}, which the relay in {} last served",
            last.store_shown(self),
            data_dir.display()
        ))
    }

    /// These settings with the object store and the private listener of `relay`, where they name none themselves. An
    /// object store that is a folder is taken only if it is here.
    pub(crate) fn with_addresses_of(&self, relay: &Self) -> Self {
        let mut keys = vec![Key::ObservabilityListen];
        if is_reachable(&relay.storage()) {
            keys.push(Key::StorageUrl);
        }
        keys.retain(|key| !self.is_stated(*key));
        self.with_values_of(relay, &keys)
    }
}

fn is_reachable(storage: &Storage) -> bool {
    match storage {
        Storage::Folder(folder) => folder.is_dir(),
        Storage::S3 { .. } => true,
    }
}
