//! Reads relay.toml (docs/reference/configuration.md). A setting is written either at top level under its full name
//! (`DROVER_SHARDS`), or in its table under its short name (`shards` in `[relay]`). A file may use both styles, but may
//! state each setting only once. The default file may be absent. Errors name the file and the key, and never quote a
//! line, since it may hold a secret.

use super::ConfigError;
use super::hints::{distance, nearest, removed, wanted};
use super::secrets::SUFFIX;
use super::stated::{RawValue, RawValues};
use super::table::{Key, Kind, PREFIXES, SECTIONS, Section, keys};
use drover_common::small_file;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

/// The file looked for in the working directory when none is named.
pub(crate) const DEFAULT: &str = "relay.toml";

/// The table name by which `not_a_setting` refers to the file's top level.
const TOP_LEVEL: &str = "";

/// The settings found in a file, with their values still unparsed.
#[derive(Debug, Default)]
pub(crate) struct FileSettings {
    pub(super) values: RawValues,
    /// The unparsed settings in each table `[TABLE.profile.NAME]`, keyed by `TABLE` and `NAME`. Such a table describes
    /// a variant of a section's settings, for example for a further QUIC port.
    pub(crate) profiles: BTreeMap<(&'static str, String), Vec<(Key, String)>>,
}

/// Reads the settings file. `named` is the argument of `--config`; that file must exist. Without it, `relay.toml` in
/// the working directory is read if it exists.
///
/// # Errors
/// If the file is unreadable or not TOML, or holds an unknown name, a value of the wrong type or a setting twice.
pub(crate) fn read(named: Option<&Path>) -> Result<FileSettings, ConfigError> {
    let path = named.unwrap_or(Path::new(DEFAULT));
    let refuse = |what: &str| ConfigError::of_name(&path.display().to_string(), what);
    match small_file::read(path) {
        Ok(bytes) => parse(&bytes, &refuse),
        Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => Ok(FileSettings::default()),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => {
            Err(refuse(&format!("cannot be read: {error}")))
        }
        Err(error) => Err(refuse(&format!("cannot be read: {}", error.kind()))),
    }
}

/// Parses the contents of a settings file.
///
/// # Errors
/// As [`read`]. `refuse` builds the error from the message.
pub(super) fn parse(bytes: &[u8], refuse: &dyn Fn(&str) -> ConfigError) -> Result<FileSettings, ConfigError> {
    let text = std::str::from_utf8(bytes).map_err(|_| refuse("is not UTF-8"))?;
    let table: toml::Table = text
        .parse()
        .map_err(|error: toml::de::Error| refuse(&describe_syntax_error(text, &error)))?;

    let mut stated = FileSettings::default();
    for (name, value) in &table {
        stated.top_level(name, value).map_err(|what| refuse(&what))?;
    }

    // Some features are turned on by the mere presence of their table, unless the file sets `enabled` itself.
    for section in SECTIONS {
        if section.on_with_table
            && table.contains_key(section.table)
            && let Some(switch) = section.switch
        {
            stated
                .values
                .entry(switch.name)
                .or_insert(RawValue::Value("on".into()));
        }
    }
    Ok(stated)
}

/// Describes a syntax error in `text` by its line number and cause. The error's own text quotes the line, which may hold a
/// secret.
fn describe_syntax_error(text: &str, error: &toml::de::Error) -> String {
    let at = error.span().map_or(0, |span| span.start.min(text.len()));
    let line = 1 + text.as_bytes()[..at].iter().filter(|b| **b == b'\n').count();

    let mut cause = error.message().replace(char::is_control, " ");
    if cause.starts_with("duplicate key")
        && let Some(name) = error.span().and_then(|span| text.get(span))
    {
        cause = format!("{} is stated twice", name.escape_debug());
    } else if ["quoted", "float", "number", "boolean"]
        .iter()
        .any(|word| cause.contains(word))
    {
        cause.push_str(" (text needs quotes)");
    }
    format!("is not TOML, see line {line}: {cause}")
}

impl FileSettings {
    /// Reads one entry at the file's top level, which is a section's table or a setting under its full name.
    fn top_level(&mut self, name: &str, value: &toml::Value) -> Result<(), String> {
        if SECTIONS.iter().any(|section| section.table == name) {
            self.read_table(name, value)
        } else {
            self.read_full_name(name, value)
        }
    }

    /// Reads a setting, or the path of a secret's file, that is written under its full name.
    fn read_full_name(&mut self, name: &str, value: &toml::Value) -> Result<(), String> {
        // A secret's `file_name` is its `NAME_FILE` variant.
        if let Some(key) = keys().find(|key| key.file_name().as_deref() == Some(name)) {
            return self.insert_path(key, value);
        }

        // `distance` returns `None` for names that differ by more than a typo.
        let is_typo_of = |table: &&str| distance(&name.to_ascii_lowercase(), table).is_some();
        if value.is_table()
            && let Some(table) = SECTIONS.iter().map(|section| section.table).find(is_typo_of)
        {
            return Err(format!(
                "has a table [{}]; did you mean [{table}]?",
                name.escape_debug()
            ));
        }

        // `own_names` yields the setting's full name, and its aliases that have one of Drover's own prefixes.
        if let Some(key) = keys().find(|key| key.own_names().any(|own| own == name)) {
            return self.insert(key, value);
        }

        // The name is unknown. For the error's suggestion, `cert_file` in a table `[tls]` is taken as `tls_cert_file`.
        let joined = value
            .as_table()
            .and_then(|table| table.keys().next())
            .map(|short| format!("{name}_{short}"));
        let joined = joined.filter(|joined| {
            SECTIONS
                .iter()
                .any(|section| find(section, section.keys, joined).is_some())
        });
        Err(not_a_setting(TOP_LEVEL, joined.as_deref().unwrap_or(name)))
    }

    /// Reads the settings and the profiles in the table `name`, which several sections may share.
    fn read_table(&mut self, name: &str, value: &toml::Value) -> Result<(), String> {
        let sections = || SECTIONS.iter().filter(|section| section.table == name);
        for (short, value) in as_table(name, value)? {
            match sections().find(|section| !section.profile_keys.is_empty()) {
                Some(section) if short == "profile" => {
                    for (profile, value) in as_table(&format!("{name}.profile.NAME"), value)? {
                        self.profile(section, profile, value)?;
                    }
                }
                _ => {
                    let key = |short| sections().find_map(|section| find(section, section.keys, short));
                    let file_of = short.strip_suffix("_file").and_then(key);
                    if let Some(secret) = file_of.filter(|key| key.is_secret()) {
                        self.insert_path(secret, value)?;
                    } else {
                        let setting = key(short).ok_or_else(|| not_a_setting(name, short))?;
                        self.insert(setting, value)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Records a setting's value. An empty array for a list setting is treated as if the setting were absent.
    fn insert(&mut self, key: Key, value: &toml::Value) -> Result<(), String> {
        if matches!(key.kind, Kind::List(..)) && value.as_array().is_some_and(Vec::is_empty) {
            return Ok(());
        }
        self.insert_once(key, RawValue::Value(as_text(key, value)?))
    }

    /// Records the path of the file that holds a secret.
    fn insert_path(&mut self, key: Key, value: &toml::Value) -> Result<(), String> {
        let path = value.as_str();
        let path = path.ok_or_else(|| format!("must give {}{SUFFIX} as a path, in quotes", key.name))?;
        self.insert_once(key, RawValue::File(path.to_owned()))
    }

    fn insert_once(&mut self, key: Key, written: RawValue) -> Result<(), String> {
        match self.values.insert(key.name, written) {
            None => Ok(()),
            Some(_) => Err(format!("states {} twice", key.name)),
        }
    }

    /// Reads the overrides in the section's table `[TABLE.profile.NAME]`.
    fn profile(&mut self, section: &Section, name: &str, value: &toml::Value) -> Result<(), String> {
        let table = format!("{}.profile.{}", section.table, name.escape_debug());
        // A profile's name is restricted because it becomes a metric label.
        if name.is_empty()
            || !name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
        {
            return Err(format!("must name [{table}] with letters, digits, - and _"));
        }

        let overrides = self.profiles.entry((section.table, name.to_owned())).or_default();
        for (short, value) in as_table(&table, value)? {
            let key = find(section, section.profile_keys, short).ok_or_else(|| {
                let known: Vec<_> = section
                    .profile_keys
                    .iter()
                    .map(|key| section.short(*key))
                    .collect();
                format!(
                    "names {} in [{table}], which takes only {}",
                    short.escape_debug(),
                    known.join(", ")
                )
            })?;
            overrides.push((key, as_text(key, value)?));
        }
        Ok(())
    }
}

/// Finds the setting in `among` that is spelt `short` in the section's table.
fn find(section: &Section, among: &[Key], short: &str) -> Option<Key> {
    among
        .iter()
        .copied()
        .find(|key| key.own_names().any(|name| section.shorten(name) == short))
}

fn as_table<'a>(name: &str, value: &'a toml::Value) -> Result<&'a toml::Table, String> {
    value
        .as_table()
        .ok_or_else(|| format!("must have {name} as a table: [{name}]"))
}

/// Converts a TOML value to the text that would state it in the environment.
fn as_text(key: Key, value: &toml::Value) -> Result<String, String> {
    match value {
        toml::Value::Array(items) if matches!(key.kind, Kind::List(..)) => {
            let items: Result<Vec<_>, _> = items.iter().map(|item| as_text(key, item)).collect();
            Ok(items?.join(","))
        }
        toml::Value::Array(_) => Err(format!(
            "must give {} as one value, not as an array: it {}",
            key.name,
            wanted(key)
        )),
        toml::Value::String(text) => Ok(text.clone()),
        toml::Value::Integer(number) => Ok(number.to_string()),
        toml::Value::Float(number) if matches!(key.kind, Kind::Fraction) => Ok(number.to_string()),
        toml::Value::Boolean(truth) => Ok(truth.to_string()),
        _ => Err(format!(
            "has a wrong value for {}, which {}",
            key.name,
            wanted(key)
        )),
    }
}

/// Builds the error message for the unknown `name` in `table`, which may be `TOP_LEVEL`. If a setting is
/// similar, the message gives both its short name within its table and its full name.
fn not_a_setting(table: &str, name: &str) -> String {
    let shown = name.escape_debug();
    if let Some(advice) = removed(name) {
        return format!("names {shown}, which {advice}");
    }

    let elsewhere = SECTIONS
        .iter()
        .find_map(|section| find(section, section.keys, name));

    // Also suggest a setting of this table that ends with the name: `tls_cert_file` for `cert_file` in `[relay]`.
    let here = || SECTIONS.iter().filter(|section| section.table == table);
    let longer = here().find_map(|section| {
        section
            .keys
            .iter()
            .map(|key| section.short(*key))
            .find(|short| short.ends_with(&format!("_{name}")))
    });

    // If the name could mean several settings, the error lists them all.
    let tables: Vec<_> = SECTIONS
        .iter()
        .filter(|section| find(section, section.keys, name).is_some())
        .map(|section| format!("[{}]", section.table))
        .collect();
    if tables.len() > 1 || (longer.is_some() && !tables.is_empty()) {
        let or_here = longer
            .map(|short| format!("; or did you mean {short}?"))
            .unwrap_or_default();
        return format!(
            "has {shown} in the wrong place: it belongs under {}{or_here}",
            tables.join(" or ")
        );
    }

    // A name that belongs to several tables has been handled above. If it belongs to exactly one, the error suggests
    // that table's setting. Otherwise it suggests the setting whose full name is most similar.
    let full = match (elsewhere, table) {
        (Some(key), _) => Some(key.name.to_owned()),
        (None, _) if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) => nearest(name),
        // Unlike those of other tables, the full names of the settings in `[relay]` do not include the table's name.
        (None, TOP_LEVEL | "relay") => nearest(&name.to_ascii_uppercase()),
        (None, _) => nearest(&format!("{table}_{name}").to_ascii_uppercase()),
    };
    let Some(full) = full else {
        return format!("names {shown}, which is not a setting");
    };

    let spellings = SECTIONS.iter().find_map(|section| {
        // `full` may also be the `NAME_FILE` variant of a secret.
        let is_meant = |key: &Key| key.name == full || key.file_name().as_ref() == Some(&full);
        let short = section.shorten(&full);
        let table = section.table;
        let right = || format!("{short} under [{table}], or {full} above the first table");
        section.keys.iter().any(is_meant).then(right)
    });
    let is_misplaced = elsewhere.is_some() || full == name;
    match spellings {
        None => format!("names {shown}; {full} is read from the environment only"),
        Some(right) if is_misplaced => format!("has {shown} in the wrong place: write {right}"),
        Some(right) => format!("names {shown}, which is not a setting; did you mean {right}?"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_text(text: &str) -> Result<FileSettings, String> {
        parse(text.as_bytes(), &|what| ConfigError::of_name(DEFAULT, what)).map_err(|e| e.to_string())
    }

    #[test]
    fn both_spellings_may_be_mixed() {
        let values = parse_text(
            "WEALD_RELAY_HOSTNAME = \"a\"\nDROVER_SHARDS = 2\n[relay]\nmax_connections = 4\ncalls = true\ndata_dir = \"/d\"\n",
        )
        .unwrap();
        for (key, text) in [
            (Key::Hostname, "a"),
            (Key::Shards, "2"),
            (Key::MaxConnections, "4"),
            (Key::Calls, "true"),
            (Key::DataDir, "/d"),
        ] {
            assert_eq!(values.values[key.name], RawValue::Value(text.into()));
        }
    }

    #[test]
    fn what_has_no_place_in_it_is_refused_by_name() {
        for (text, mention) in [
            ("[relay]\nbogus_key = \"x\"\n", "bogus_key"),
            ("WEALD_RELAY_BOGUS = \"x\"\n", "WEALD_RELAY_BOGUS"),
            (
                "[relay]\nbare_refresh = true\n",
                "bare_refresh, which was removed",
            ),
            ("hostname = \"x\"\n", "WEALD_RELAY_HOSTNAME"),
            ("[relay]\nimage_digest = \"x\"\n", "image_digest"),
            ("WEALD_RELAY_IMAGE_DIGEST = \"x\"\n", "WEALD_RELAY_IMAGE_DIGEST"),
            ("[relay]\nWEALD_RELAY_LIVE = \"on\"\n", "WEALD_RELAY_LIVE"),
            ("[relay]\nmin_enc = [1]\n", "WEALD_RELAY_MIN_ENC"),
            ("[relay.min_enc]\nx = 1\n", "WEALD_RELAY_MIN_ENC"),
            (
                "[relay]\nmax_log_gb = 1.5\n",
                "WEALD_RELAY_MAX_LOG_GB, which must be a whole number",
            ),
            ("[relay]\nping_interval = 0.5\n", "must be a positive duration"),
            ("[relay]\ndata_dir = 0.5\n", "must be text, in quotes"),
            (
                "[relay]\nread_token_file = 1\n",
                "DROVER_READ_TOKEN_FILE as a path",
            ),
            (
                "[node]\nsecret_path = 'a'\n",
                "did you mean secret_file under [node]",
            ),
            ("[relay]\nhostname = 2024-01-01\n", "WEALD_RELAY_HOSTNAME"),
            ("[relay]\nhostname = relay.example\n", "needs quotes"),
            ("[relay]\nlisten = 0.0.0.0:1\n", "needs quotes"),
            (
                "[relay]\nlive = 'on'\nlive = 'on'\n",
                "line 3: live is stated twice",
            ),
            ("[relay]\nDROVER_IO = 'auto'\n", "write io under [relay]"),
            ("relay = 3\n", "relay as a table"),
            ("[other]\n", "other"),
            (
                "[relay]\nhostname = \"a\"\n\"WEALD_RELAY_HOSTNAME\" = \"b\"\n",
                "WEALD_RELAY_HOSTNAME",
            ),
            (
                "WEALD_RELAY_HOSTNAME = \"a\"\n[relay]\nhostname = \"a\"\n",
                "states WEALD_RELAY_HOSTNAME twice",
            ),
        ] {
            let refusal = parse_text(text).unwrap_err();
            assert!(
                refusal.starts_with("relay.toml") && refusal.contains(mention),
                "{text:?}: {refusal}"
            );
        }
    }

    #[test]
    fn a_line_that_is_not_toml_is_numbered_and_not_shown() {
        let refusal = parse_text("[relay]\nhostname = \"a\"\noperator_token = \"hunter2\n").unwrap_err();
        assert!(
            refusal.contains("line 3") && !refusal.contains("hunter2") && !refusal.contains('\n'),
            "{refusal}"
        );
    }

    /// A file named by `--config` must exist.
    #[test]
    fn a_named_file_must_exist() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("other.toml");
        assert!(read(Some(&path)).unwrap_err().to_string().contains("other.toml"));
        std::fs::write(&path, "[relay]\nshards = 3\n").unwrap();
        assert_eq!(
            read(Some(&path)).unwrap().values[Key::Shards.name],
            RawValue::Value("3".into())
        );
        assert!(read(Some(folder.path())).is_err(), "a folder is not a file");
    }
}
