//! Reads a secret from the file that `NAME_FILE` names, and warns if a secret's value looks like a path or an
//! unexpanded variable. Messages quote neither the value nor the path, since the operator may have put the secret
//! itself where the path belongs.

use super::table::{Key, Kind, Shown};
use super::{Config, ConfigError, Source, Storage, typed};
use std::fs::{self, File};
use std::io::{self, Read as _};

/// The suffix that turns a secret's name into the name of the variable that holds the path of its file.
pub(super) const SUFFIX: &str = "_FILE";
/// The environment variables that hold the credentials of an S3 bucket. They are not settings of Drover, but they too
/// can be read from a file, whose path is then given in the variable `NAME_FILE`.
pub(super) const BUCKET_SECRETS: [&str; 3] =
    ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// The size limit of a secret's file. It is far above any secret, and keeps a wrong file out of memory.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The lines that a secret's file may have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lines {
    One,
    /// The file holds a list, whose items are joined with commas.
    OnePerItem,
}

impl Key {
    /// Whether `--check-config` withholds this setting's value, or a part of it.
    pub(super) fn is_secret(self) -> bool {
        self.shown != Shown::Plain || self == Key::PushUrl
    }

    /// How many lines this setting's file may have: several if its value is a list.
    pub(super) fn lines(self) -> Lines {
        let is_list =
            matches!(self.kind, Kind::List(..)) || self == Key::OperatorToken || self == Key::ReadToken;
        if is_list { Lines::OnePerItem } else { Lines::One }
    }

    /// The name `NAME_FILE`, which takes the path of a file with this setting's value. `None` if the setting is no secret.
    pub(super) fn file_name(self) -> Option<String> {
        self.is_secret().then(|| format!("{}{SUFFIX}", self.name))
    }
}

/// Reads the secret `name` from the file at `path`, without surrounding blanks and line ends.
pub(super) fn read(name: &str, allowed: Lines, path: &str, source: Source) -> Result<String, ConfigError> {
    let refuse = |what: &str| ConfigError::of_name(&format!("{name}{SUFFIX}"), what);
    let path = typed::clean(Kind::Path, path, source).map_err(|what| refuse(&what))?;

    let read = || {
        // The file's type is checked first, since opening a named pipe would block.
        let file = fs::metadata(&path)?;
        if !file.is_file() || file.len() > FILE_BYTES_MAX {
            return Err(io::Error::other("not a regular file of at most 64 KiB"));
        }
        io::read_to_string(File::open(&path)?.take(FILE_BYTES_MAX))
    };
    let text = read().map_err(|error| {
        let owner = crate::os::owner::owner_hint(path.as_ref(), &error);
        refuse(&format!("names a file that can't be read: {error}{owner}"))
    })?;

    let lines = Vec::from_iter(text.lines().map(typed::trim).filter(|line| !line.is_empty()));
    match lines.len() {
        0 => Err(refuse("names an empty file")),
        2.. if allowed == Lines::One => Err(refuse(
            "names a file with several lines: it must hold only the value",
        )),
        _ => Ok(lines.join(",")),
    }
}

/// Reads one of a bucket's credentials from the file that the environment names for it.
pub(super) fn read_bucket_secret(name: &str, path: &str) -> Result<String, ConfigError> {
    read(name, Lines::One, path, Source::Environment)
}

/// Describes a value that seems to be a path or an unexpanded variable instead of a secret. `None` for any other value.
fn mistake(value: &str) -> Option<&'static str> {
    let is_name =
        |name: &str| name.len() > 1 && name.chars().all(|c| matches!(c, 'A'..='Z' | '0'..='9' | '_'));
    let between = |sign| value.strip_prefix(sign)?.strip_suffix(sign);
    let is_unexpanded = ["${", "$(", "{{"].iter().any(|sign| value.contains(sign))
        || value
            .strip_prefix('$')
            .is_some_and(|rest| rest.split('/').next().is_some_and(is_name))
        || between('%').is_some_and(is_name)
        || between('`').is_some();
    if is_unexpanded {
        return Some("a variable or a command that was not expanded");
    }

    // A secret in base64 may contain slashes and so resemble a path. It is told apart by its many capitals, and by
    // having none of the characters `.`, `-`, `_` and `~`.
    let is_base64 =
        !value.contains(['.', '-', '_', '~']) && value.matches(char::is_uppercase).count() * 8 >= value.len();
    let is_url = value.contains("://") && !value.starts_with("file:");
    (value.contains('/') && !is_base64 && !is_url).then_some("a path")
}

fn warning(name: &str, value: &str) -> Option<String> {
    let mistake = value.split(',').map(str::trim).find_map(mistake)?;
    Some(format!(
        "{name} looks like {mistake}, and that text itself is used as the secret. To read a file, set {name}{SUFFIX} instead"
    ))
}

impl Config {
    /// If media are stored in S3, reads each credential for which `NAME_FILE` is set, and adds it to `self.environment`
    /// as `NAME`. If `NAME` is already set, its file is ignored.
    pub(super) fn read_bucket_secrets(&mut self) -> Result<(), ConfigError> {
        for name in BUCKET_SECRETS {
            if matches!(self.storage(), Storage::S3 { .. })
                && self.variable(name).is_none()
                && let Some(path) = self.raw_variable(&format!("{name}{SUFFIX}"))
            {
                let secret = read_bucket_secret(name, path)?;
                self.environment.push((name.into(), secret.into()));
            }
        }
        Ok(())
    }

    /// A warning for each secret whose value looks like a path or an unexpanded variable.
    pub(super) fn secret_warnings(&self) -> impl Iterator<Item = String> {
        let settings = super::table::keys().filter(|key| key.is_secret());
        let settings = settings.map(|key| (key.name, self.text(key)));

        let mut bucket = Vec::new();
        if matches!(self.storage(), Storage::S3 { .. }) {
            bucket.extend(BUCKET_SECRETS.map(|name| (name, self.variable(name))));
        }

        settings
            .chain(bucket)
            .filter_map(|(name, value)| warning(name, value?))
    }
}

#[cfg(test)]
mod tests {
    use super::super::table::{SECTIONS, keys};
    use super::super::{Environment, Value, check_settings, is_setting, report};
    use super::*;
    use std::path::Path;

    const SECRET: &str = "00112233445566778899aabbccddeeff";

    fn environment(pairs: &[(&str, &str)]) -> Environment {
        pairs
            .iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    fn load(folder: &Path, pairs: &[(&str, &str)], toml: &str) -> Result<Config, String> {
        fs::write(folder.join("relay.toml"), toml).unwrap();
        Config::load(&environment(pairs), Some(&folder.join("relay.toml"))).map_err(|error| error.to_string())
    }

    #[test]
    fn every_secret_is_the_same_from_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret").display().to_string();
        for section in SECTIONS {
            for key in section.keys.iter().filter(|key| key.is_secret()) {
                let forms = [
                    SECRET,
                    "https://a.example/b",
                    "file:///srv/a",
                    "127.0.0.1",
                    "e06Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=",
                ];
                let value = forms
                    .into_iter()
                    .find(|form| key.kind.parse(form).is_ok())
                    .expect(key.name);
                fs::write(&path, format!("\u{feff}{value}\r\n")).unwrap();
                // Some are refused without other settings, which must not depend on the source either.
                let outcome = |pairs: &[(&str, &str)], toml: &str| {
                    load(folder.path(), pairs, toml).map(|config| config.value(*key).clone())
                };
                let (expected, name) = (outcome(&[(key.name, value)], ""), key.file_name().unwrap());
                let in_table = format!("[{}]\n{}_file = {path:?}", section.table, section.short(*key));
                assert_ne!(expected, Ok(Value::Unset));
                assert_eq!(outcome(&[(&name, &path)], ""), expected, "{name}");
                assert_eq!(outcome(&[], &format!("{name} = {path:?}")), expected, "{name}");
                assert_eq!(outcome(&[], &in_table), expected, "{name}");
                assert!(is_setting(name.as_bytes()) && keys().all(|other| other.name != name));
            }
        }
    }

    #[test]
    fn a_file_is_read_again_by_a_reload_and_never_printed() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret").display().to_string();
        fs::write(&path, SECRET).unwrap();
        let pairs = [
            ("WEALD_RELAY_OPERATOR_TOKEN_FILE", &*path),
            ("WEALD_RELAY_STORAGE_URL", "s3://media"),
            ("AWS_SECRET_ACCESS_KEY_FILE", &path),
        ];
        let config = load(folder.path(), &pairs, "[relay]\noperator_token = 'overridden'").unwrap();
        assert_eq!(config.text(Key::OperatorToken), Some(SECRET));
        assert!(
            config
                .variables()
                .any(|(name, value)| name == "AWS_SECRET_ACCESS_KEY" && value == SECRET)
        );
        assert!(!report(&config).contains(SECRET));
        fs::write(&path, "another").unwrap();
        assert_eq!(config.reload().unwrap().1, [Key::OperatorToken]);
        fs::remove_file(&path).unwrap();
        assert!(config.reload().is_err());
        assert!(
            check_settings(&environment(&pairs), b"").is_ok(),
            "it opens no file"
        );
    }

    #[test]
    fn an_unusable_file_is_refused_with_the_cause() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &[u8]| {
            fs::write(folder.path().join(name), content).unwrap();
            folder.path().join(name).display().to_string()
        };
        let name = "DROVER_NODE_SECRET_FILE";
        for (name, path, cause) in [
            (name, SECRET.to_owned(), "No such file"),
            (name, folder.path().display().to_string(), "not a regular file"),
            (name, file("large", &[b'a'; 70_000]), "64 KiB"),
            (name, file("empty", b" \n"), "empty"),
            (name, file("binary", &[0xff; 32]), "UTF-8"),
            (
                name,
                file("short", format!("{SECRET}\nshort").as_bytes()),
                "32 characters",
            ),
            (name, "$HOME/secret".to_owned(), "not expanded"),
            (
                "DROVER_SCYLLA_PASSWORD_FILE",
                file("lines", b"a\nb"),
                "several lines",
            ),
            ("DROVER_SHARDS_FILE", file("shards", b"1"), "is not a setting"),
        ] {
            let refusal = load(folder.path(), &[(name, &path)], "").unwrap_err();
            assert!(
                refusal.starts_with(name) && refusal.contains(cause) && !refusal.contains(SECRET),
                "{refusal}"
            );
        }
        let both = [("DROVER_NODE_SECRET", SECRET), (name, "a")];
        assert!(load(folder.path(), &both, "").unwrap_err().contains("both"));
        assert!(
            load(folder.path(), &[], "[node]\nsecret = 'a'\nsecret_file = 'b'")
                .unwrap_err()
                .contains("twice")
        );
    }

    #[test]
    fn paths_and_variables_are_warned_of_and_random_secrets_are_not() {
        let warnings = |value| {
            let config = Config::without_file(&environment(&[("DROVER_SKALD_NAMESPACE_TOKEN", value)]));
            Vec::from_iter(config.unwrap().secret_warnings())
        };
        for value in [
            "/run/secrets/token",
            "/run/secrets/DROVER_TOKEN",
            "./token",
            "secrets/token.txt",
            "file:///token",
            "%d/token",
            "$TOKEN",
            "${TOKEN}",
            "$(cat token)",
            "`cat token`",
            "%TOKEN%",
            "{{ .Values.token }}",
            "abc,/run/token",
        ] {
            let warnings = warnings(value);
            assert!(
                warnings.len() == 1 && warnings[0].contains("_TOKEN_FILE") && !warnings[0].contains(value),
                "{value}"
            );
        }
        for value in [
            SECRET,
            "/6Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=",
            "$uper-secret",
            "https://a.example/b",
        ] {
            assert_eq!(warnings(value), [""; 0], "{value}");
        }
    }
}
