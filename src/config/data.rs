//! The settings of commands that only move data, such as `export`, `import` and `repair`.
//!
//! These commands need no certificate, key or token. On a new machine such files do not exist yet, because the import is
//! about to restore them.

use super::secrets::{self, BUCKET_SECRETS, SUFFIX};
use super::stated::SecretFiles;
use super::{Config, ConfigError, Environment, Key, file};
use std::path::Path;

/// The prefix of the `AWS_*` variables that apply to the bucket of the backups, as in `BACKUP_AWS_REGION`.
const BACKUP_PREFIX: &str = "BACKUP_";

impl Key {
    /// Whether commands that only move data, such as `import`, need this secret, and so must fail if its file cannot
    /// be read. These secrets decide which store the commands open, how they log in, and how data is stored.
    pub(super) fn is_needed_for_data(self) -> bool {
        [Key::DatabaseUrl, Key::ScyllaPassword, Key::BootstrapHandoffPubkey].contains(&self)
    }
}

impl Config {
    /// As [`Config::load`], but the files that only serving needs may be missing.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub(crate) fn load_for_data(environment: &Environment, file: Option<&Path>) -> Result<Self, ConfigError> {
        let mut config = Self::resolve_with(environment, file::read(file)?, SecretFiles::ForData)?;
        config.file = file.map(Path::to_owned);
        Ok(config)
    }

    /// The secrets whose files [`Config::load_for_data`] could not read, or that [`Config::of_relay`] could not find.
    pub(crate) fn unread_secrets(&self) -> &[Key] {
        &self.unread_secrets
    }

    /// The environment variables that configure the S3 bucket for backups, under their `AWS_*` names. If any
    /// `BACKUP_AWS_*` variable is set, only the variables with the prefix `BACKUP_` are used, so that one provider's
    /// credentials are never sent to another.
    ///
    /// # Errors
    /// If the file of a credential is unusable.
    pub(crate) fn backup_bucket_variables(&self) -> Result<Vec<(String, String)>, ConfigError> {
        let own = format!("{BACKUP_PREFIX}AWS_");
        let has_own = self.variables().any(|(name, _)| name.starts_with(&own));
        let prefix = if has_own { BACKUP_PREFIX } else { "" };

        let mut variables = Vec::new();
        for (name, value) in self.variables() {
            if let Some(name) = name.strip_prefix(prefix) {
                variables.push((name.to_owned(), value));
            }
        }

        for secret in BUCKET_SECRETS {
            let name = format!("{prefix}{secret}");
            if self.variable(&name).is_none()
                && let Some(path) = self.raw_variable(&format!("{name}{SUFFIX}"))
            {
                let value = secrets::read_bucket_secret(&name, path)?;
                variables.push((secret.to_owned(), value));
            }
        }
        Ok(variables)
    }
}
