//! The settings that the operator has configured, as text, so that a backup can hold them and a restore can write them
//! to a settings file.

use super::table::{Key, SECTIONS, keys};
use super::{Config, Database, Value, file};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The settings file that is read if `--config` names none.
pub(crate) const DEFAULT_FILE: &str = file::DEFAULT;

/// The configured settings as text, secrets included. The map's key is a setting's full name, or
/// `TABLE.profile.NAME.SHORT` for the setting with the short name `SHORT` in the table `[TABLE.profile.NAME]`. Both
/// forms are valid keys at the top level of relay.toml.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct SavedSettings(pub(crate) BTreeMap<String, String>);

impl SavedSettings {
    /// Collects the settings that the operator has stated, in the environment, in relay.toml or in a secret's file.
    pub(crate) fn of(config: &Config) -> Self {
        let mut saved = Self::default();
        for section in SECTIONS {
            for &key in section.keys {
                if config.is_stated(key) && !section.not_in_file.contains(&key) {
                    saved.set(key, as_text(config.value(key)));
                }
            }
            for &key in section.profile_keys {
                for (profile, value) in config.overrides(key) {
                    let name = format!("{}.profile.{profile}.{}", section.table, section.short(key));
                    saved.0.insert(name, as_text(value));
                }
            }
        }

        // The variable `PORT` is not a setting, but it can set the address of Skald's listener. The resulting address
        // is therefore saved as `DROVER_SKALD_LISTEN`.
        if let Ok(Some(address)) = super::sections::skald::listen_address(config) {
            saved.set(Key::SkaldListen, address);
        }
        saved
    }

    pub(crate) fn get(&self, key: Key) -> Option<&str> {
        self.0.get(key.name).map(String::as_str)
    }

    pub(crate) fn set(&mut self, key: Key, value: String) {
        self.0.insert(key.name.to_owned(), value);
    }

    /// Renders the settings as lines of TOML, each of which begins with `prefix`. A setting that this release does not
    /// know is commented out, since the relay would refuse it.
    pub(crate) fn to_toml(&self, prefix: &str) -> String {
        let mut text = String::new();
        for (name, value) in &self.0 {
            let line = format!("{} = {}\n", name.escape_debug(), toml::Value::from(&**value));
            let is_known =
                file::parse(line.as_bytes(), &|what| super::ConfigError::of_name(name, what)).is_ok();
            let prefix = if is_known { prefix } else { "# " };

            // A value may have several lines, and each needs the prefix.
            for part in line.lines() {
                text += &format!("{prefix}{part}\n");
            }
        }
        text
    }
}

/// The setting of this full name.
pub(crate) fn key_named(name: &str) -> Option<Key> {
    keys().find(|key| key.name == name)
}

impl Config {
    /// The argument of `--config`.
    pub(crate) fn named_file(&self) -> Option<&Path> {
        self.file.as_deref()
    }
}

/// A text that parses to this value.
fn as_text(value: &Value) -> String {
    match value {
        Value::Unset => String::new(),
        Value::Text(text) | Value::Duration(_, text) => text.clone(),
        Value::Word(word) => (*word).to_owned(),
        Value::Number(number) => number.to_string(),
        Value::Bytes(bytes) => format!("{bytes}B"),
        Value::Unlimited => "unlimited".to_owned(),
        Value::HostPort(address) => address.to_string(),
        Value::Database(Database::Embedded(folder)) => format!("file://{}", folder.display()),
        Value::Database(Database::Scylla(hosts, keyspace)) => format!("scylla://{hosts}/{keyspace}"),
        Value::Storage(storage) => storage.to_string(),
        Value::Key(key) => STANDARD.encode(key.bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::stated::SecretFiles;
    use super::super::{ConfigError, Environment, Source, typed};
    use super::*;

    fn load(pairs: &[(&str, &str)], toml: &str) -> Config {
        let environment =
            Environment::from_iter(pairs.iter().map(|(name, value)| (name.into(), value.into())));
        let stated = file::parse(toml.as_bytes(), &|what| ConfigError::of_name("file", what)).unwrap();
        Config::resolve_with(&environment, stated, SecretFiles::Read).unwrap()
    }

    #[test]
    fn the_text_of_every_default_parses_to_the_same_value() {
        let config = load(&[], "");
        for key in keys().filter(|key| config.is_set(*key)) {
            let parsed = typed::parse(key, &as_text(config.value(key)), Source::File, &mut Vec::new());
            assert_eq!(parsed.as_ref(), Ok(config.value(key)), "{}", key.name);
        }
    }

    #[test]
    fn the_written_file_states_what_variables_aliases_and_profiles_did() {
        let variables = [
            ("WEALD_RELAY_DATABASE_URL", "scylla://a,b:9043/drover"),
            ("WEALD_RELAY_STORAGE_URL", "s3://media/a"),
            ("WEALD_RELAY_MAX_LOG_GB", "1.5GiB"),
            ("WEALD_RELAY_OPERATOR_TOKEN", "with\"quotes'and\\slashes"),
            (
                "WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY",
                "e06Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=",
            ),
            ("WEALD_RELAY_TLS", "dev"),
            ("TRUESEAL_RELAY_KEYPAIR_PATH", "key"),
            ("TRUESEAL_RELAY_LISTEN_PUSH", ":7711"),
        ];
        let old = load(&variables, "[quic.profile.other]\nlisten = '127.0.0.1:4444'");
        let mut saved = SavedSettings::of(&old);
        saved
            .0
            .insert("DROVER_OF_A_LATER_RELEASE".into(), "two\nlines".into());

        let new = load(&[], &saved.to_toml(""));
        for key in keys() {
            assert_eq!(new.value(key), old.value(key), "{}", key.name);
        }
        assert_eq!(new.profiles, old.profiles);
    }
}
