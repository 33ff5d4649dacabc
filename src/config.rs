//! Settings (docs/reference/configuration.md). The environment overrides relay.toml, which overrides the defaults. Each value is
//! parsed once, then combinations are checked.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`table`] | how a feature declares its settings |
//! | [`sections`] | the settings of each feature |
//! | [`kind`] | the types of values, and their parsers |
//! | [`size`] | sizes with units |
//! | [`handoff_key`] | the operator's public key, to which a new workspace's first invite is encrypted |
//! | [`typed`] | quotes, blanks and comments around a value |
//! | [`environment`] | names in the process environment |
//! | [`mod@file`] | relay.toml |
//! | [`stated`] | which value applies when a setting is given under several names or in several sources |
//! | [`secrets`] | reading secrets from files, and warning of a secret that looks like a path or a variable |
//! | [`hints`] | suggestions in errors: the setting that was probably meant, and the form of its value |
//! | [`rules`] | rules over several settings |
//! | [`store`] | which store the settings name, and what may be assumed of each kind |
//! | [`memory`] | defaults that follow the process's memory |
//! | [`app`] | where the web app is, and the rules for that |
//! | [`tokens`] | lists of bearer tokens |
//! | [`unused`] | settings of features that are off |
//! | [`relative`] | relative paths in the wrong working directory |
//! | [`data`] | loading the settings for commands that only move data, such as `export` |
//! | [`saved`] | the stated settings as text, for a backup |
//! | [`last_start`] | how the relay was last started, for commands and starts in other surroundings |
//! | [`mod@report`] | `--check-config` |
//! | `reference` | generates docs/reference/configuration.md (in tests only) |

pub(crate) mod app;
mod data;
mod environment;
mod file;
#[cfg(test)]
mod forms;
pub(crate) mod handoff_key;
mod hints;
mod kind;
mod last_start;
mod memory;
#[cfg(test)]
mod reference;
mod relative;
mod report;
mod rules;
pub(crate) mod saved;
mod secrets;
pub(crate) mod sections;
pub(crate) mod size;
mod stated;
mod store;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod tokens;
mod typed;
mod unused;

pub use environment::Environment;
pub(crate) use kind::{Database, HostPort, Storage, Value, file_url};
pub(crate) use report::report;
pub(crate) use rules::{other_listeners, readable};
pub(crate) use store::is_store_setting;
pub(crate) use table::Key;
pub(crate) use typed::path_argument;

use crate::failure::Failure;
use drover_client::internal::{Proxy, UnusableProxy};
use handoff_key::HandoffKey;
use stated::SecretFiles;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use table::{SECTIONS, Section};

/// The settings that SIGHUP applies to a running relay.
pub(crate) const RELOADED: &[Key] = &[
    Key::OperatorToken,
    Key::ReadToken,
    Key::LogLevel,
    Key::MaxConnections,
    Key::MaxConcurrentCalls,
    Key::MaxLogGb,
    Key::MaxStorageGb,
    Key::SendFramesPerMinute,
    Key::SendBytesPerMinute,
    Key::LiveFramesPerMinute,
    Key::GroupIngressBytesPerMinute,
    Key::WorkspaceIngressBytesPerMinute,
    Key::WorkspaceConnections,
    Key::WorkspaceCalls,
    Key::WorkspaceControlBytes,
    Key::GroupBacklogBytes,
    Key::HandshakeTimeoutMs,
    Key::IdleTimeoutMs,
    Key::OutboundMib,
    Key::SkaldNamespaceToken,
    Key::SkaldMaxConnections,
    Key::SkaldIpNewConnPerMin,
    Key::SkaldConnMsgPerMin,
    Key::SkaldMaxFrameBytes,
    Key::SkaldMaxLiveFrameBytes,
    Key::SkaldQueueMax,
    Key::SkaldPipeMaxPerNs,
    Key::SkaldPipeMaxBps,
    Key::SkaldPipeMaxFrameBytes,
    Key::TrueSealMaxConnections,
    Key::TrueSealMaxEnvelopeBytes,
    Key::TrueSealMaxInboxBlobs,
    Key::TrueSealMaxInboxBytes,
    Key::TrueSealMaxStoreBytes,
    Key::TrueSealMinFreeBytes,
    Key::TrueSealPushRate,
    Key::TrueSealPushBurst,
    Key::TrueSealMaxReceiveSessions,
    Key::FederationMaxConnections,
    Key::FederationOutboxMaxCount,
    Key::FederationOutboxMaxBytes,
    Key::FederationSubmitRate,
    Key::FederationSubmitBurst,
];

/// Why the configuration is unusable (exit code 78): one line that names the variable or the file, and contains no
/// secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(String);

impl ConfigError {
    /// An error about a setting.
    pub(crate) fn of_key(key: Key, what: &str) -> Self {
        Self::of_name(key.name(), what)
    }

    /// An error about a file or an unknown name.
    pub(crate) fn of_name(name: &str, what: &str) -> Self {
        Self(format!("{} {what}", name.escape_debug()))
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::config(error.to_string())
    }
}

/// Whether `name` is the name or an alias of a setting, or names an S3 credential or the image's digest, with or
/// without the suffix `_FILE`.
pub(crate) fn is_setting(name: &[u8]) -> bool {
    let without_suffix = name.strip_suffix(secrets::SUFFIX.as_bytes());
    let names = table::keys().flat_map(|key| key.aliases.iter().copied().chain([key.name]));
    let mut names = names.chain(secrets::BUCKET_SECRETS).chain([table::IMAGE_DIGEST]);
    names.any(|known| name == known.as_bytes() || without_suffix == Some(known.as_bytes()))
}

/// Whether `name` is the name of a setting whose value is no secret.
pub(crate) fn is_public_setting(name: &[u8]) -> bool {
    table::keys().any(|key| name == key.name.as_bytes() && !key.is_secret())
}

/// What `--check-config` prints for this environment and this relay.toml, without opening the files that they name. A
/// secret that is given as `NAME_FILE` therefore counts as unset.
///
/// # Errors
/// The one-line error message.
pub fn check_settings(environment: &Environment, relay_toml: &[u8]) -> Result<String, String> {
    let resolve = || {
        let refuse = |what: &str| ConfigError::of_name(file::DEFAULT, what);
        Config::resolve_with(environment, file::parse(relay_toml, &refuse)?, SecretFiles::Skip)
    };
    resolve()
        .map(|config| report(&config))
        .map_err(|error: ConfigError| error.to_string())
}

/// Where a value came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The process environment.
    Environment,
    /// relay.toml.
    File,
    /// A file that holds a secret. Its path was given under the setting's name with the suffix `_FILE`.
    SecretFile,
    /// The built-in default.
    Default,
}

/// The kind of process for which settings are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    WealdRelay,
    /// A command, or a server of another protocol that runs without Weald.
    Other,
}

/// All settings, parsed and validated.
#[derive(Clone)]
pub(crate) struct Config {
    values: Values,
    /// The settings that each table `[TABLE.profile.NAME]` of relay.toml overrides, keyed by `TABLE` and `NAME`. Such a
    /// *profile* is a variant of a section's settings, for example for a further QUIC port.
    profiles: BTreeMap<(&'static str, String), Values>,
    environment: Environment,
    /// The argument of `--config`.
    file: Option<PathBuf>,
    /// The folder at which [`Config::path`] begins a relative path. It is empty for this process's own settings.
    working_dir: PathBuf,
    warnings: Vec<String>,
    image_digest: Option<String>,
    /// The secrets that are unset because their files were not read.
    unread_secrets: Vec<Key>,
}

/// Parsed values and their sources, keyed by the setting's full name.
type Values = BTreeMap<&'static str, (Value, Source)>;

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&report(self))
    }
}

impl Config {
    /// Resolves every setting. `file` is the argument of `--config`. The protocols' key files are not read here.
    ///
    /// # Errors
    /// Returns the first error found. The checks run in this order: the syntax and the setting names in relay.toml, the
    /// names in the environment, each value, the rules that span several settings, and the files that settings name.
    pub(crate) fn load(environment: &Environment, file: Option<&Path>) -> Result<Self, ConfigError> {
        let mut config = Self::resolve(environment, file::read(file)?)?;
        config.file = file.map(Path::to_owned);
        for section in SECTIONS.iter().filter(|section| config.serves(section)) {
            (section.check_files)(&config)?;
        }
        Ok(config)
    }

    /// As [`Config::load`], without relay.toml.
    ///
    /// # Errors
    /// As [`Config::load`].
    #[cfg(any(test, feature = "bench"))]
    pub(crate) fn without_file(environment: &Environment) -> Result<Self, ConfigError> {
        Self::resolve(environment, file::FileSettings::default())
    }

    fn resolve(environment: &Environment, file: file::FileSettings) -> Result<Self, ConfigError> {
        Self::resolve_with(environment, file, SecretFiles::Read)
    }

    /// Parses every setting from the environment, `file` and the defaults. `secret_files` says whether the files that
    /// `NAME_FILE` settings name are opened.
    fn parse(
        environment: &Environment,
        mut file: file::FileSettings,
        secret_files: SecretFiles,
    ) -> Result<Self, ConfigError> {
        let stated = environment::read(environment)?;
        let mut config = Self {
            values: Values::new(),
            profiles: BTreeMap::new(),
            environment: environment.clone(),
            // The callers that take a `--config` argument fill this in.
            file: None,
            working_dir: PathBuf::new(),
            warnings: Vec::new(),
            image_digest: stated.image_digest,
            unread_secrets: Vec::new(),
        };

        let mut warnings = Vec::new();
        for key in SECTIONS.iter().flat_map(|section| section.not_in_file) {
            if file.values.remove(key.name).is_some() {
                warnings.push(format!(
                    "{} has no effect in a settings file: set it in the environment",
                    key.name
                ));
            }
        }

        for section in SECTIONS {
            config.resolve_section(section, &stated.values, &file.values, secret_files, &mut warnings)?;
        }
        sections::quic::apply_dependent_defaults(&mut config);
        // The S3 credentials are not settings, so no section has read their files.
        if secret_files != SecretFiles::Skip {
            config.read_bucket_secrets()?;
        }

        for ((table, profile), stated) in file.profiles {
            let mut values = Values::new();
            for (key, text) in stated {
                let name = format!("{} in [{table}.profile.{profile}]", key.name);
                let value = typed::parse(key, &text, Source::File, &mut warnings);
                let value = value.map_err(|what| ConfigError::of_name(&name, &what))?;
                values.insert(key.name, (value, Source::File));
            }
            config.profiles.insert((table, profile), values);
        }
        config.warnings = warnings;
        Ok(config)
    }

    /// As [`Config::parse`], and then checks that the settings agree with each other.
    fn resolve_with(
        environment: &Environment,
        file: file::FileSettings,
        secret_files: SecretFiles,
    ) -> Result<Self, ConfigError> {
        let config = Self::parse(environment, file, secret_files)?;

        // The checks below are skipped if a command that only moves data could not read a secret's file. They concern a
        // serving relay, and would treat the unread secret as one that the operator has not set.
        if secret_files == SecretFiles::ForData && !config.unread_secrets.is_empty() {
            return Ok(config);
        }
        for section in SECTIONS {
            (section.check)(&config)?;
            // Misspelt aliases are refused only while their feature is on, since aliases are not read otherwise.
            if config.serves(section) {
                environment::check_aliases(environment, section)?;
            }
        }
        Ok(config)
    }

    /// Reads relay.toml and the files of secrets again, with the same environment. Returns the settings, and those that have changed.
    pub(crate) fn reload(&self) -> Result<(Self, Vec<Key>), ConfigError> {
        let mut new = Self::resolve(&self.environment, file::read(self.file.as_deref())?)?;
        if !self.is_stated(Key::Listen) {
            // If no listen address is configured, the running relay may have taken it from a socket that systemd passed
            // in. That address is carried over, so that it is not reported as a changed setting.
            new.listen_by_default(self.address(Key::Listen).clone());
        }

        let changed = table::keys()
            .filter(|key| {
                self.value(*key) != new.value(*key) || !self.overrides(*key).eq(new.overrides(*key))
            })
            .collect();
        Ok((new, changed))
    }

    /// The absolute path at which the settings file is looked for.
    pub(crate) fn settings_path(&self) -> PathBuf {
        let path = self.file.as_deref().unwrap_or(Path::new(file::DEFAULT));
        std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
    }

    /// Whether `--config` names a file, or the working directory has the default one.
    pub(crate) fn has_settings_file(&self) -> bool {
        self.file.is_some() || Path::new(file::DEFAULT).exists()
    }

    /// Replaces the default of `WEALD_RELAY_LISTEN`, the address to which clients connect. Does nothing if the operator
    /// has configured that address.
    pub(crate) fn listen_by_default(&mut self, address: HostPort) {
        if !self.is_stated(Key::Listen) {
            let value = (Value::HostPort(address), Source::Default);
            self.values.insert(Key::Listen.name, value);
        }
    }

    /// Whether a listener other than the clients' is set to this port.
    pub(crate) fn is_other_port(&self, port: u16) -> bool {
        let served = SECTIONS.iter().filter(|section| self.serves(section));
        let mut others = served.flat_map(|section| section.keys).filter(|key| {
            // QUIC may share the clients' port number, since it uses UDP.
            ![Key::Listen, Key::QuicListen].contains(key)
        });

        // The environment variable `PORT` is not one of Drover's settings, but it can set the port of Skald's listener.
        let is_skalds = self.on(Key::Skald) && self.variable("PORT") == Some(&port.to_string());
        is_skalds || others.any(|key| matches!(self.value(*key), Value::HostPort(it) if it.port == port))
    }

    /// Returns a copy of these settings in which each of `keys` has the value and the source that it has in `new`.
    pub(crate) fn with_values_of(&self, new: &Self, keys: &[Key]) -> Self {
        let mut config = self.clone();
        for key in keys {
            config
                .values
                .insert(key.name, (new.value(*key).clone(), new.source(*key)));
        }
        config
    }

    /// The name of each `[TABLE.profile.NAME]` in relay.toml that overrides `key`, with the value that it gives.
    fn overrides(&self, key: Key) -> impl Iterator<Item = (&str, &Value)> {
        self.profiles.iter().filter_map(move |((_, name), values)| {
            let (value, _) = values.get(key.name)?;
            Some((name.as_str(), value))
        })
    }

    /// Returns a warning if `WEALD_RELAY_HOSTNAME` is not configured, since invite links then point to `localhost`.
    pub(crate) fn hostname_warning(&self) -> Option<&'static str> {
        (!self.is_stated(Key::Hostname)).then_some(
            "WEALD_RELAY_HOSTNAME is not set: invitations point to localhost (systemd ignores the first line of an \
             environment file that starts with a byte order mark)",
        )
    }

    /// Warnings about settings that are valid but probably unintended.
    pub(crate) fn warnings(&self, role: Role) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        warnings.extend(self.proxy().err().map(|unusable| unusable.to_string()));
        warnings.extend(self.secret_warnings());
        warnings.extend(self.token_warnings());
        warnings.extend(unused::warnings(self, role));
        if role == Role::WealdRelay {
            warnings.extend(self.hostname_warning().map(str::to_owned));
        }

        if self.push_register_url().is_some_and(|url| url.contains('?'))
            && !self.is_stated(Key::PushRegisterUrl)
        {
            warnings.push("WEALD_RELAY_PUSH_URL has a query, which devices get as part of the derived registration URL: set WEALD_RELAY_PUSH_REGISTER_URL".to_owned());
        }

        // The colons within the brackets of an IPv6 address do not begin a port.
        let after_address = self.hostname().rsplit(']').next().unwrap_or_default();
        if let Some((_, port)) = after_address.split_once(':')
            && !matches!(port.parse::<u16>(), Ok(1..))
        {
            warnings.push(
                "WEALD_RELAY_HOSTNAME has no valid port (1 to 65535) after its colon: links will not work"
                    .to_owned(),
            );
        }
        warnings
    }

    /// The settings for listen addresses that the operator has configured, as opposed to left at their default.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = Key> {
        table::keys().filter(|key| self.is_stated(*key) && matches!(self.value(*key), Value::HostPort(_)))
    }

    /// The hostname and the configured paths, also those of the last start, which log lines may show.
    pub(crate) fn public_names(&self) -> Vec<String> {
        let keys = table::keys().filter(|key| matches!(key.kind, kind::Kind::Path | kind::Kind::Host));
        let store = self.store_dir().unwrap_or_else(|| self.default_store_dir());
        let folders = [
            self.data_dir(),
            store.clone(),
            store.components().as_path().into(),
        ]
        .map(|folder| folder.display().to_string());
        let blob_folder = match self.storage() {
            Storage::Folder(folder) => Some(folder.display().to_string()),
            Storage::S3 { .. } => None,
        };

        keys.filter_map(|key| self.text(key).map(str::to_owned))
            .chain(folders)
            .chain(blob_folder)
            .chain(self.file.iter().map(|file| file.display().to_string()))
            .chain(self.paths_of_last_start())
            .collect()
    }

    /// Whether the section's feature is on. A section that has no on/off setting (`switch`) always counts as on.
    fn serves(&self, section: &Section) -> bool {
        section
            .switch
            .is_none_or(|key| !matches!(self.value(key), Value::Unset | Value::Word("off")))
    }

    /// For each table `[TABLE.profile.NAME]` of relay.toml whose `TABLE` is `table`, returns `NAME` and a copy of the
    /// settings with that table's overrides applied. The result is sorted by name.
    pub(crate) fn profiles(&self, table: &str) -> Vec<(&str, Self)> {
        let profiles = self.profiles.iter().filter(|((of, _), _)| *of == table);
        profiles
            .map(|((_, name), overrides)| {
                let mut config = self.clone();
                config.values.extend(overrides.clone());
                sections::quic::apply_dependent_defaults(&mut config);
                (name.as_str(), config)
            })
            .collect()
    }

    /// An environment variable that is not a setting, such as `HOME`. Empty counts as unset.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.raw_variable(name)
            .map(typed::bare)
            .filter(|value| !value.is_empty())
    }

    /// The proxy for outgoing TLS connections, if the environment names one.
    pub(crate) fn proxy(&self) -> Result<Option<Proxy>, UnusableProxy> {
        Proxy::from_variables(|name| self.variable(name).map(str::to_owned))
    }

    /// As [`Config::variable`], but quotes and surrounding blanks are kept.
    fn raw_variable(&self, name: &str) -> Option<&str> {
        let (_, value) = self.environment.iter().rfind(|(other, _)| other == name)?;
        value.to_str().filter(|value| !value.is_empty())
    }

    /// Every variable of the environment that is text and not empty.
    pub(crate) fn variables(&self) -> impl Iterator<Item = (String, String)> {
        let names = self.environment.iter().filter_map(|(name, _)| name.to_str());
        names.filter_map(|name| Some((name.to_owned(), self.variable(name)?.to_owned())))
    }

    /// The setting's value, of whatever kind.
    pub(crate) fn value(&self, key: Key) -> &Value {
        self.values
            .get(key.name)
            .map_or(&Value::Unset, |(value, _)| value)
    }

    /// Where the setting's value comes from.
    pub(crate) fn source(&self, key: Key) -> Source {
        self.values
            .get(key.name)
            .map_or(Source::Default, |(_, source)| *source)
    }

    /// The value of a duration setting that has a default.
    pub(crate) fn duration(&self, key: Key) -> Duration {
        match self.value(key) {
            Value::Duration(duration, _) => *duration,
            value => unreachable!("{key:?} is a duration with a default, not {value:?}"),
        }
    }

    /// Whether the operator has stated the setting, in the environment or in relay.toml.
    pub(crate) fn is_stated(&self, key: Key) -> bool {
        self.source(key) != Source::Default
    }

    /// Whether the setting has a value, stated or by default.
    pub(crate) fn is_set(&self, key: Key) -> bool {
        self.value(key) != &Value::Unset
    }

    fn is_default_value(&self, key: Key) -> bool {
        key.default.and_then(|text| key.kind.parse(text).ok()).as_ref() == Some(self.value(key))
    }

    /// A text setting; `None` if unset.
    pub(crate) fn text(&self, key: Key) -> Option<&str> {
        match self.value(key) {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The path that a setting names, as this process can open it; `None` if unset.
    pub(crate) fn path(&self, key: Key) -> Option<PathBuf> {
        Some(self.working_dir.join(self.text(key)?))
    }

    /// The value of a setting that takes one of several words.
    pub(crate) fn word(&self, key: Key) -> &'static str {
        match self.value(key) {
            Value::Word(word) => word,
            value => unreachable!("{key:?} is a word with a default, not {value:?}"),
        }
    }

    /// Whether an on/off setting is on.
    pub(crate) fn on(&self, key: Key) -> bool {
        self.word(key) == "on"
    }

    /// The value of a limit, in the unit that the setting's name gives, such as `MS` or `GB`. `None` if the limit is
    /// unset or `unlimited`.
    pub(crate) fn limit(&self, key: Key) -> Option<u64> {
        match self.value(key) {
            Value::Number(number) => Some(*number),
            Value::Bytes(bytes) => Some(bytes.div_ceil(table::GIGABYTE)),
            _ => None,
        }
    }

    /// The value of a size limit in bytes, whichever unit its name states. `None` if the limit is off.
    pub(crate) fn bytes(&self, key: Key) -> Option<u64> {
        match self.value(key) {
            Value::Bytes(bytes) => Some(*bytes),
            _ => Some(self.limit(key)?.saturating_mul(key.unit_bytes()?)),
        }
    }

    /// The value of a numeric setting that has a default and can't be turned off.
    pub(crate) fn number(&self, key: Key) -> u64 {
        match self.value(key) {
            Value::Number(number) => *number,
            value => unreachable!("{key:?} is a number with a default, not {value:?}"),
        }
    }

    /// The value of a setting of kind `Fraction`, which is a positive number that need not be whole.
    pub(crate) fn fraction(&self, key: Key) -> f64 {
        let number = self.text(key).and_then(|text| text.parse().ok());
        number.unwrap_or_else(|| unreachable!("{key:?} is a fraction with a default"))
    }

    /// The value of a setting that holds a listen address. Panics if the setting is unset.
    pub(crate) fn address(&self, key: Key) -> &HostPort {
        match self.value(key) {
            Value::HostPort(address) => address,
            value => unreachable!("{key:?} is an address with a default, not {value:?}"),
        }
    }

    /// The relay's public host name, with its port if one was stated.
    pub(crate) fn hostname(&self) -> &str {
        self.text(Key::Hostname).unwrap_or_default()
    }

    /// The data folder, absolute.
    pub(crate) fn data_dir(&self) -> PathBuf {
        let path = Path::new(self.text(Key::DataDir).unwrap_or_default());
        std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
    }

    /// Where blobs are stored.
    pub(crate) fn storage(&self) -> Storage {
        match self.value(Key::StorageUrl) {
            Value::Storage(storage) => storage.clone(),
            _ => Storage::Folder(self.data_dir().join("blobs")),
        }
    }

    /// The number of shards: as configured, or one per core.
    pub(crate) fn shards(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        self.limit(Key::Shards)
            .and_then(|n| usize::try_from(n).ok())
            .unwrap_or_else(cores)
    }

    /// Where devices register for push: as stated, or derived from the push URL. `None` with push off.
    pub(crate) fn push_register_url(&self) -> Option<String> {
        if !self.on(Key::Push) {
            return None;
        }
        let stated = self.text(Key::PushRegisterUrl).map(str::to_owned);
        stated.or_else(|| {
            let url = self.text(Key::PushUrl)?.trim_end_matches('/');
            let base = url.strip_suffix("/v1/wake").unwrap_or(url);
            Some(format!("{}/v1/handles", base.trim_end_matches('/')))
        })
    }

    /// The operator's public key, if one is configured. The first invite of a new workspace is then encrypted to this
    /// key instead of being printed.
    pub(crate) fn handoff_key(&self) -> Option<&HandoffKey> {
        match self.value(Key::BootstrapHandoffPubkey) {
            Value::Key(key) => Some(key),
            _ => None,
        }
    }

    /// The container image's digest from `WEALD_RELAY_IMAGE_DIGEST`, if that is set.
    pub(crate) fn image_digest(&self) -> Option<&str> {
        self.image_digest.as_deref()
    }
}
