//! Where a command finds its settings.

use crate::base::{file_user, logging};
use crate::config::{Config, Environment, Key, Role, Storage};
use crate::failure::Failure;
use crate::os::inodes;
use crate::server::services::load_config;
use std::path::{Path, PathBuf};

/// The sources of the settings.
pub(crate) struct Context<'a> {
    /// The process environment.
    pub(crate) environment: &'a Environment,
    /// The argument of `--config`.
    pub(crate) file: Option<&'a Path>,
}

impl Context<'_> {
    /// Loads and checks the settings, for a command that only sends requests to a running relay.
    pub(crate) fn config_for_requests(&self) -> Result<Config, Failure> {
        Ok(load_config(self.environment, self.file)?)
    }

    /// Loads and checks the settings, for a command that may write into the data folder.
    pub(crate) fn config(&self) -> Result<Config, Failure> {
        Ok(prepare_for(load_config(self.environment, self.file)?))
    }

    /// As [`Context::config`], for a command on the relay's data. Prints the warnings that a start would log.
    pub(crate) fn config_with_warnings(&self) -> Result<Config, Failure> {
        let config = self.config()?;
        print_warnings(&config);
        Ok(config)
    }

    /// Like [`Context::config_with_warnings`], for a command that only moves data. Files that are needed only for
    /// serving, such as certificates, may be missing.
    pub(crate) fn config_for_data(&self) -> Result<Config, Failure> {
        let config = prepare_for(Config::load_for_data(self.environment, self.file)?);
        print_warnings(&config);
        Ok(config)
    }
}

/// Prepares the process for work on the data that `config` names, and returns `config`.
pub(super) fn prepare_for(config: Config) -> Config {
    file_user::adopt(&config);
    inodes::watch(data_folders(&config));
    config
}

/// The folders that hold the relay's data, each with the words that stand for it in a message.
fn data_folders(config: &Config) -> Vec<(&'static str, PathBuf)> {
    let mut folders = Vec::new();
    if let Some(folder) = config.store_dir() {
        folders.push(("the store", folder));
    }
    if let Storage::Folder(folder) = config.storage() {
        folders.push(("the blob folder", folder));
    }
    folders.push(("the data folder", config.data_dir()));
    folders
}

fn print_warnings(config: &Config) {
    for warning in config.warnings(Role::Other) {
        logging::complain(format_args!("warning: {warning}"));
    }
}

/// Loads the settings with each of `switches` forced to `on`. A protocol's own commands use this to enable that
/// protocol.
pub(crate) fn config_with(context: &Context<'_>, switches: &[Key]) -> Result<Config, Failure> {
    let mut environment = context.environment.clone();
    environment.extend(switches.iter().map(|key| (key.name().into(), "on".into())));
    Ok(prepare_for(load_config(&environment, context.file)?))
}
