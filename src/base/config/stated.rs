//! Chooses among the places that state one setting: its name or its file in the environment, its other names there, and
//! then relay.toml.

use super::table::Key;
use super::{Config, ConfigError, Source, Value, secrets, typed};
use std::collections::BTreeMap;

/// A setting's value as it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Value(String),
    /// The path of a file that holds it.
    File(String),
}

/// By the setting's full name.
pub(super) type Texts = BTreeMap<&'static str, Written>;

/// Whether the files of secrets are opened. If not, those settings stay unset.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretFiles {
    Read,
    /// As `Read`, but a secret that only serving needs stays unset if its file cannot be read.
    ForData,
    Skip,
}

/// One place that states a setting.
pub(super) struct Place {
    pub(super) name: &'static str,
    pub(super) written: Written,
    pub(super) source: Source,
}

impl Place {
    pub(super) fn parse(
        &self,
        key: Key,
        files: SecretFiles,
        warnings: &mut Vec<String>,
    ) -> Result<Option<(Value, Source)>, ConfigError> {
        match &self.written {
            Written::Value(text) => {
                let value = typed::parse(key, text, self.source, warnings);
                Ok(Some((
                    value.map_err(|what| ConfigError::of_name(self.name, &what))?,
                    self.source,
                )))
            }
            Written::File(_) if files == SecretFiles::Skip => Ok(None),
            Written::File(path) => {
                let value = match secrets::read(key.name, key.is_list(), path, self.source) {
                    Err(_) if files == SecretFiles::ForData && !key.is_needed_for_data() => return Ok(None),
                    text => key.kind.parse(&text?),
                };
                let value = value.map_err(|what| {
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
    /// The places that state `key`, the one that counts first.
    pub(super) fn places(
        &self,
        key: Key,
        aliases: &[&'static str],
        environment: &Texts,
        file: &Texts,
    ) -> Vec<Place> {
        let under_name = |texts: &Texts, source| {
            let written = texts.get(key.name)?.clone();
            Some(Place {
                name: key.name,
                written,
                source,
            })
        };
        let aliases = aliases.iter().filter_map(|&name| {
            let written = Written::Value(self.raw_variable(name)?.to_owned());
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

/// A warning for each further name of `key` in the environment whose value differs from the one in use. Earlier releases
/// accepted that, so it is no error.
pub(super) fn conflicts(key: Key, places: &[Place], value: &Value) -> Vec<String> {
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
