//! The one way from a command to its store. The command states its [`Intent`], which decides the checks that it gets.
//!
//! Most commands call [`open`], and get either the store or the news that a relay holds it. One that needs a certain
//! kind of store calls [`locate`], and matches on the [`Place`]. Nothing else makes a `Place`, so no command can open a
//! store without its checks.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`checks`] | the intents, the table of their checks, and those checks |
//! | [`folder`] | opening the embedded store |
//! | [`keyspace`] | opening a keyspace on ScyllaDB or Cassandra |

mod checks;
mod folder;
mod keyspace;

pub(crate) use checks::Intent;
pub(crate) use folder::{Folder, store_failure};
pub(crate) use keyspace::Keyspace;

use crate::config::{Config, Database};
use crate::failure::Failure;
use checks::Access;
use drover_backends::scylla::ConnectError;
use drover_storage::Store;
use drover_storage::embedded::Embedded;
use drover_storage::report::OpenError;
use std::sync::Arc;

/// The result of opening a store.
pub(crate) enum Opened {
    /// The store, to which no other process can write.
    Exclusive(Arc<dyn Store>),
    /// The store, only for reading, while relays may be writing to it.
    Shared(Arc<dyn Store>),
    /// Another process holds the store. The command may send its request to that running relay instead.
    InUse,
}

impl Opened {
    /// The store, unless another process holds it.
    pub(crate) fn store(&self) -> Option<&dyn Store> {
        match self {
            Self::Exclusive(store) | Self::Shared(store) => Some(&**store),
            Self::InUse => None,
        }
    }
}

/// Where a store is, with the means to open a store of that kind.
pub(crate) enum Place<'a> {
    Folder(Folder<'a>),
    Keyspace(Keyspace<'a>),
}

/// A store that has passed the checks that come before opening it.
pub(crate) struct Located<'a> {
    pub(crate) config: &'a Config,
    pub(crate) place: Place<'a>,
    intent: Intent,
}

/// Opens the store of `config`, with the checks of `intent`. A missing store is created, unless one of them refuses that.
pub(crate) fn open(config: &Config, intent: Intent) -> Result<Opened, Failure> {
    locate(config, intent)?.open()
}

/// Finds the store of `config`, and runs the checks of `intent` that come before opening it. Nothing is created.
pub(crate) fn locate(config: &Config, intent: Intent) -> Result<Located<'_>, Failure> {
    if let Some(folder) = config.store_dir() {
        for check in intent.rules().of_folder {
            check(config, &folder)?;
        }
    }

    let place = match config.database() {
        Database::Embedded(path) => Place::Folder(Folder::new(config, path)),
        Database::Scylla(hosts, name) => Place::Keyspace(Keyspace::new(config, hosts, name)),
    };
    Ok(Located {
        config,
        place,
        intent,
    })
}

impl Located<'_> {
    /// Whether opening is known to create the store, of which a command then warns.
    pub(crate) fn is_missing(&self) -> bool {
        match &self.place {
            Place::Folder(folder) => Embedded::is_vacant(folder.path()),
            // Only the database could tell, and it has not been asked yet.
            Place::Keyspace(_) => false,
        }
    }

    /// Opens the store, and runs the rest of the intent's checks.
    ///
    /// No check has looked for a store that has no [folder](Config::store_dir). With [`Access::Read`], such a store must
    /// fail if it is missing, or an export under a misspelt name would take an empty one and succeed.
    pub(crate) fn open(&self) -> Result<Opened, Failure> {
        let opened = match &self.place {
            Place::Folder(folder) => match folder.open()? {
                Err(OpenError::Locked(_)) => Opened::InUse,
                opened => Opened::Exclusive(Arc::new(opened.map_err(store_failure)?)),
            },
            Place::Keyspace(keyspace) => match self.intent.rules().access {
                Access::Read => Opened::Shared(keyspace.read()?),
                Access::Write => match keyspace.open()? {
                    Err(ConnectError::InUse) => Opened::InUse,
                    opened => Opened::Exclusive(keyspace::complete(opened?)?),
                },
            },
        };

        if let Opened::Exclusive(_) = opened {
            self.check_once_held()?;
        }
        Ok(opened)
    }

    /// Runs the checks that are valid only once this process has held the store, which shows that no relay runs on it.
    /// [`Self::open`] calls this itself.
    pub(crate) fn check_once_held(&self) -> Result<(), Failure> {
        for check in self.intent.rules().once_held {
            check(self.config)?;
        }
        Ok(())
    }
}
