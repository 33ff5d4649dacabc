//! Relative paths start at the working directory. In the wrong one, a key or a store seems to be missing, and creating
//! it would give the relay a second identity. So before a missing relative path is created, it is looked for beside the
//! file that `--config` names, and in and beside the data folder. If it is there, the command fails.

use super::{Config, ConfigError, Key};
use std::path::{self, Path, PathBuf};

impl Config {
    /// The setting's path, if it is relative and does not exist.
    fn missing(&self, key: Key) -> Option<&Path> {
        let path = Path::new(self.text(key)?);
        (path.is_relative() && !path.exists()).then_some(path)
    }

    /// The folder of the file that `--config` names.
    fn file_folder(&self) -> Option<PathBuf> {
        Some(path::absolute(self.file.as_ref()?).ok()?.parent()?.to_owned())
    }

    /// Looks for a setting's relative path, if it is missing in the working directory, in three other folders: that of
    /// the settings file, the data folder, and the data folder's parent. Returns the first path that exists.
    pub(super) fn found_elsewhere(&self, key: Key) -> Option<PathBuf> {
        let missing = self.missing(key)?;
        let data = self.data_dir();

        // The data folder's parent is searched only if the folder has the default name, since the parent is then
        // probably the relay's working directory. A key file beside any other folder may be another relay's.
        let default = Path::new(Key::DataDir.default.unwrap_or_default());
        let has_default_name = data.file_name() == default.file_name();
        let home = if has_default_name { data.parent() } else { None };

        let found = [self.file_folder().as_deref(), Some(&data), home]
            .into_iter()
            .flatten()
            .map(|folder| folder.join(missing))
            .find(|path| path.exists())?;
        Some(found.components().collect())
    }

    /// Guards against creating a second key file or data folder in the wrong working directory. Call it before creating
    /// the path that the setting `key` names.
    ///
    /// # Errors
    /// The path is missing in the working directory, but exists relative to the settings file or the data folder. The
    /// error names both paths.
    pub(crate) fn refuse_duplicate(&self, key: Key) -> Result<(), ConfigError> {
        let Some(found) = self.found_elsewhere(key) else {
            return Ok(());
        };
        let meant = path::absolute(self.text(key).unwrap_or_default()).unwrap_or_default();
        let what = format!(
            "is relative: {meant:?} does not exist, but {found:?} does. Nothing was created: run in the relay's \
             working directory, or write the full path"
        );
        Err(ConfigError::of_key(key, &what))
    }
}
