//! Opens the embedded store, which belongs to one process at a time.

use crate::base::folder::make_private;
use crate::base::store_id::StoreId;
use crate::base::store_lock::{self, Wait};
use crate::config::{Config, Key, file_url};
use crate::failure::Failure;
use crate::os::owner::owner_hint;
use drover_common::shell::quoted;
use drover_storage::embedded::Embedded;
use drover_storage::report::OpenError;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The folder of an embedded store, which need not exist yet.
pub(crate) struct Folder<'a> {
    config: &'a Config,
    path: PathBuf,
}

impl<'a> Folder<'a> {
    pub(super) fn new(config: &'a Config, path: PathBuf) -> Self {
        Self { config, path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Opens the store, and creates it if there is none. The inner error lets callers handle a store that a relay holds,
    /// or that is unusable.
    pub(crate) fn open(&self) -> Result<Result<Embedded, OpenError>, Failure> {
        let config = self.config;
        self.create()?;

        // A command that holds the store usually ends soon, and a relay soon shows itself by its token or its listener.
        let is_relays =
            || StoreId::find(config).is_some_and(|id| id.has_token()) || store_lock::is_listening(config);
        let mut wait = Wait::begin();
        let opened = loop {
            match Embedded::open_for_shards(&self.path, config.shards()) {
                Err(error @ OpenError::Locked(_)) if !is_relays() => {
                    if !wait.pause() {
                        return Err(store_failure(error));
                    }
                }
                opened => break opened,
            }
        };

        if let Ok(store) = &opened {
            store.set_erase_interval(config.duration(Key::EraseInterval));
            let mib_per_s = config.limit(Key::DirectIoMibPerS);
            store.set_direct_io_rate(mib_per_s.map_or(u64::MAX, |mib| mib << 20));
        }
        Ok(opened)
    }

    /// Creates the data folder and the store's folder, unless that would make a second store by mistake.
    fn create(&self) -> Result<(), Failure> {
        let config = self.config;
        let data_dir = config.data_dir();
        let is_in_data_dir = !config.is_stated(Key::DatabaseUrl);

        if is_in_data_dir {
            if Embedded::is_in(&data_dir) {
                return Err(Failure::config(format!(
                    "{}: {} is itself a store, such as a snapshot or a repair makes: start on it with {}={}",
                    Key::DataDir.name(),
                    data_dir.display(),
                    Key::DatabaseUrl.name(),
                    quoted(file_url(&data_dir)),
                )));
            }
            // A relative data folder that is missing here, but exists beside the settings file, shows a wrong working
            // directory.
            config.refuse_duplicate(Key::DataDir)?;
        }

        // The data folder holds files such as `operator.key`, so it is created even if the store lies elsewhere.
        make_private(Key::DataDir, &data_dir)?;
        let named_by = if is_in_data_dir {
            Key::DataDir
        } else {
            Key::DatabaseUrl
        };
        make_private(named_by, &self.path)
    }
}

/// Converts an error of opening the embedded store to a failure. Its exit code is 69 if another process holds the store or
/// I/O fails, and 78 if access is denied or the contents are unusable.
pub(crate) fn store_failure(error: OpenError) -> Failure {
    if let OpenError::Io { file, error: cause } = &error
        && cause.kind() == ErrorKind::PermissionDenied
    {
        return Failure::config(format!("the store: {error}{}", owner_hint(file, cause)));
    }
    match &error {
        OpenError::Locked(_) => Failure::unavailable(format!("the store: {error}")),
        OpenError::Io { error: cause, .. } => {
            Failure::unavailable(format!("the store: {error}")).writing(cause)
        }
        OpenError::Unusable { .. } => Failure::config(format!("the store: {error}")),
    }
}
