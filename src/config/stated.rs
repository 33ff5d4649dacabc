//! Decides which value applies when a setting is given more than once. The order of precedence is: the setting's full
//! name (or `NAME_FILE`) in the environment, its aliases in the environment, relay.toml, and the default.

use super::table::{Key, Section};
use super::{Config, ConfigError, Source, Value, secrets, typed};
use std::collections::BTreeMap;

/// A setting's value as it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RawValue {
    Value(String),
    /// The path of a file that holds the value.
    File(String),
}

/// The unparsed values from one source, by the setting's full name.
pub(super) type RawValues = BTreeMap<&'static str, RawValue>;

/// Whether the files that `NAME_FILE` names are read. A secret whose file is not read stays unset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretFiles {
    /// Every file is read, and one that cannot be read is an error.
    Read,
    /// For commands that only move data, such as `import`. As `Read`, but a secret that they do not need stays unset if
    /// its file cannot be read.
    ForData,
    /// No file is opened.
    Skip,
}

/// One occurrence of a setting: the name under which it was given, its unparsed value, and its source.
pub(super) struct Place {
    pub(super) name: &'static str,
    pub(super) written: RawValue,
    pub(super) source: Source,
}

impl Place {
    /// Parses this occurrence of the setting `key`. Returns `None` if the value is in a secret's file that `files` says
    /// to skip, or that is unreadable and may be left out.
    pub(super) fn parse(
        &self,
        key: Key,
        files: SecretFiles,
        warnings: &mut Vec<String>,
    ) -> Result<Option<(Value, Source)>, ConfigError> {
        match &self.written {
            RawValue::Value(text) => {
                let value = typed::parse(key, text, self.source, warnings);
                let value = value.map_err(|what| ConfigError::of_name(self.name, &what))?;
                Ok(Some((value, self.source)))
            }
            RawValue::File(_) if files == SecretFiles::Skip => Ok(None),
            RawValue::File(path) => {
                let text = secrets::read(key.name, key.lines(), path, self.source);
                // A command that only moves data, such as `import`, can do without most secrets.
                if text.is_err() && files == SecretFiles::ForData && !key.is_needed_for_data() {
                    return Ok(None);
                }

                // A file holds the bare secret, so `typed::parse` must not strip quotes or a comment from it.
                let value = key.kind.parse(&text?).map_err(|what| {
                    ConfigError(format!(
                        "{}{} names a file whose content {what}",
                        key.name,
                        secrets::SUFFIX
                    ))
                })?;
                Ok(Some((value, Source::SecretFile)))
            }
        }
    }
}

impl Config {
    /// Parses each setting of `section` from the source that takes precedence (the environment before relay.toml), or
    /// else from its default.
    pub(super) fn resolve_section(
        &mut self,
        section: &Section,
        environment: &RawValues,
        file: &RawValues,
        files: SecretFiles,
        warnings: &mut Vec<String>,
    ) -> Result<(), ConfigError> {
        // Stating the setting `implied_by` turns the section on by default. The argument `environment` holds only full
        // names, so the variables are read directly, to find aliases too.
        let is_implied = section.implied_by.is_some_and(|key| {
            let mut names = key.aliases.iter().chain([&key.name]);
            file.contains_key(key.name) || names.any(|name| self.variable(name).is_some())
        });

        // The host name and the two storage URLs are parsed first, so that an error in them is reported before any
        // other. The section's on/off setting is next, since aliases are read only while the section is on.
        let first = [Key::Hostname, Key::DatabaseUrl, Key::StorageUrl]
            .into_iter()
            .chain(section.switch);
        for key in first.chain(section.keys.iter().copied()) {
            if self.values.contains_key(key.name) {
                continue;
            }

            let aliases = if self.serves(section) { key.aliases } else { &[] };
            let mut places = self.places(key, aliases, environment, file);
            let default = if is_implied && section.switch == Some(key) {
                Some("on")
            } else {
                key.default
            };
            places.extend(default.map(|text| Place {
                name: key.name,
                written: RawValue::Value(text.to_owned()),
                source: Source::Default,
            }));
            let Some(place) = places.first() else { continue };

            // An error about a value in relay.toml also gives the setting's spelling in its table.
            let parsed = place.parse(key, files, warnings);
            let parsed = parsed.map_err(|error| match (place.source, &place.written) {
                (Source::File, RawValue::Value(_)) => ConfigError(format!(
                    "{error} ({} under [{}])",
                    section.short(key),
                    section.table
                )),
                _ => error,
            })?;

            if let Some((value, source)) = parsed {
                warnings.extend(conflicts(key, &places, &value));
                self.values.insert(key.name, (value, source));
            } else {
                // The value is in a secret's file, which `files` says to skip or allows to be unreadable.
                self.unread_secrets.push(key);
            }
        }
        Ok(())
    }

    /// Every occurrence of `key`, in order of precedence: under its full name in the environment, under each of
    /// `aliases` there, and in relay.toml.
    fn places(
        &self,
        key: Key,
        aliases: &[&'static str],
        environment: &RawValues,
        file: &RawValues,
    ) -> Vec<Place> {
        let under_name = |texts: &RawValues, source| {
            let written = texts.get(key.name)?.clone();
            Some(Place {
                name: key.name,
                written,
                source,
            })
        };
        let aliases = aliases.iter().filter_map(|&name| {
            let written = RawValue::Value(self.raw_variable(name)?.to_owned());
            Some(Place {
                name,
                written,
                source: Source::Environment,
            })
        });

        let first = under_name(environment, Source::Environment).into_iter();
        first
            .chain(aliases)
            .chain(under_name(file, Source::File))
            .collect()
    }
}

/// A warning for each alias of `key` in the environment whose value differs from `value`, the one in use. Earlier
/// releases accepted such a conflict, so it is not an error.
fn conflicts(key: Key, places: &[Place], value: &Value) -> Vec<String> {
    // Durations are compared by their length and not their spelling: `60s` agrees with `1m`.
    let differs = |place: &&Place| match (place.parse(key, SecretFiles::Skip, &mut Vec::new()), value) {
        (Ok(Some((Value::Duration(theirs, _), _))), Value::Duration(ours, _)) => theirs != *ours,
        (Ok(Some((theirs, _))), ours) => theirs != *ours,
        _ => true,
    };

    let others = places
        .iter()
        .skip(1)
        .filter(|place| place.source == Source::Environment);
    let warning = |other: &Place| {
        format!(
            "{} is ignored: {} is the same setting, and has another value. Remove one of them",
            other.name, places[0].name
        )
    };
    others.filter(differs).map(warning).collect()
}
