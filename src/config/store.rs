//! Which store the settings name, and what the program may assume of each kind of store.
//!
//! Code whose answer depends on the kind either asks one of the questions here, or matches on [`Config::database`]
//! without a wildcard. So the compiler finds every place that a new kind has to handle.

use super::{Config, Database, Key, Value};
use drover_storage::embedded::Embedded;
use std::path::PathBuf;

/// Whether the setting of this name says which store to open, or how to reach it. An export takes these settings from the
/// relay's last start, and an import never takes them from an archive.
pub(crate) fn is_store_setting(name: &str) -> bool {
    name == Key::DatabaseUrl.name || name.starts_with("DROVER_SCYLLA_")
}

impl Database {
    /// Whether the store has been created, as its files on this machine show. `false` for one that has no files here.
    pub(crate) fn is_on_disk(&self) -> bool {
        match self {
            Self::Embedded(folder) => Embedded::is_in(folder),
            Self::Scylla(..) => false,
        }
    }
}

impl Config {
    /// The store that the settings name, or else the default one.
    pub(crate) fn database(&self) -> Database {
        match self.value(Key::DatabaseUrl) {
            Value::Database(database) => database.clone(),
            _ => Database::Embedded(self.default_store_dir()),
        }
    }

    /// The folder of the embedded store that is used if the settings name none.
    pub(crate) fn default_store_dir(&self) -> PathBuf {
        self.data_dir().join("store")
    }

    /// Whether the operator configured the store's location.
    pub(crate) fn names_store(&self) -> bool {
        self.is_stated(Key::DataDir) || self.is_stated(Key::DatabaseUrl)
    }

    /// The folder on this machine that holds the store's files, whatever their format. The relay watches its disk and
    /// checks its owner, and commands refuse a wrong folder. `None` for a store that is reached over the network, and so may
    /// be away for a time.
    pub(crate) fn store_dir(&self) -> Option<PathBuf> {
        match self.database() {
            Database::Embedded(folder) => Some(folder),
            Database::Scylla(..) => None,
        }
    }

    /// Whether several processes can have the store open at once, such as a relay and a command that reads.
    pub(crate) fn is_store_shared(&self) -> bool {
        match self.database() {
            Database::Embedded(_) => false,
            Database::Scylla(..) => true,
        }
    }

    /// Whether the store deletes a whole stream with one small write. Otherwise a workspace is deleted page by page.
    pub(crate) fn store_deletes_ranges(&self) -> bool {
        match self.database() {
            Database::Embedded(_) => true,
            Database::Scylla(..) => false,
        }
    }

    /// The hosts and the keyspace of a `scylla://` database. `None` for any other store.
    pub(crate) fn keyspace(&self) -> Option<(String, String)> {
        match self.database() {
            Database::Embedded(_) => None,
            Database::Scylla(hosts, keyspace) => Some((hosts, keyspace)),
        }
    }

    /// Where the store is, for a message to the operator. It has no secret.
    pub(crate) fn store_location(&self) -> String {
        match self.database() {
            Database::Embedded(folder) => folder.display().to_string(),
            Database::Scylla(_hosts, keyspace) => format!("keyspace {keyspace}"),
        }
    }
}
