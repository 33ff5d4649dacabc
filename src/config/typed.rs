//! Cleans up values before they are parsed. Programs that load environment files often leave quotes, blanks, carriage
//! returns and comments in a value, and expand no variables. Such leftovers are removed where the meaning is clear, and
//! otherwise the value is refused.

use super::Source;
use super::kind::{self, Kind, Storage, Value};
use super::size;
use super::table::{GIGABYTE, Key};
use drover_storage::embedded::Embedded;
use std::path::{Path, PathBuf};

const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// Parses a setting's value after removing quotes, blanks and comments. Earlier releases did not remove them, and may
/// have stored data under a path that includes them. In that case the path is used as it was written, with a warning.
pub(super) fn parse(
    key: Key,
    text: &str,
    source: Source,
    warnings: &mut Vec<String>,
) -> Result<Value, String> {
    let cleaned = clean(key.kind, text, source).and_then(|text| with_unit(key, text));
    match key.kind.parse(text) {
        Ok(literal) if cleaned.as_ref() != Ok(&literal) && holds_data(key, &literal) => {
            warnings.push(format!("{} is used literally, with its quotes, blanks or unexpanded parts, because data exists under \
                 that name; stop the relay, rename it and correct the setting", key.name));
            Ok(literal)
        }
        _ => cleaned,
    }
}

/// Parses a value from which quotes and comments have been removed. The value of a size setting may have a unit, as in
/// `10GiB`. It is rounded up to the unit in the setting's name, such as `MIB`. Gigabytes are too coarse for that, so a
/// size that is not a whole number of them is returned as `Value::Bytes`.
pub(super) fn with_unit(key: Key, text: String) -> Result<Value, String> {
    let Some(unit) = key.unit_bytes() else {
        return key.kind.parse(&in_seconds(key, text));
    };

    // Only text with a suffix such as `GiB` is converted to bytes. A plain number counts the unit in the setting's
    // name, or bytes if the name has none.
    let has_unit = text.ends_with(char::is_alphabetic);
    let stated_bytes = if has_unit { size::parse(&text) } else { None };
    let value = match stated_bytes {
        Some(bytes) if unit == GIGABYTE && !bytes.is_multiple_of(unit) => Ok(Value::Bytes(bytes)),
        Some(bytes) => key.kind.parse(&bytes.div_ceil(unit).to_string()),
        None => key.kind.parse(&text),
    };

    value.map_err(|what| {
        what.replace(
            kind::PLAIN,
            "or a size in that range with a unit such as MB or GiB",
        )
    })
}

/// Converts a duration of whole seconds, such as `7d`, to a number if the setting counts seconds. Other text is unchanged.
fn in_seconds(key: Key, text: String) -> String {
    match kind::parse_duration(&text) {
        Some(duration)
            if key.name.ends_with("_SECS") && !duration.is_zero() && duration.subsec_nanos() == 0 =>
        {
            duration.as_secs().to_string()
        }
        _ => text,
    }
}

/// Removes quotes and surrounding blanks from the value of a variable that is not a setting, such as `PORT` or
/// `AWS_REGION`.
pub(super) fn bare(text: &str) -> &str {
    unquote(trim(text)).unwrap_or(trim(text))
}

/// Cleans up a path from the command line. A path that exists is taken literally. Otherwise a leading `file://` and a
/// trailing carriage return are removed, and an unexpanded `~/` or `$VARIABLE` at its start is refused.
pub(crate) fn path_argument(path: PathBuf) -> Result<PathBuf, String> {
    let is_suspect = |text: &&str| {
        text.ends_with('\r') || ["~/", "$", "file:/"].iter().any(|start| text.starts_with(start))
    };
    match path.to_str().filter(is_suspect) {
        Some(text) if !path.exists() => clean(Kind::Path, text, Source::File).map(PathBuf::from),
        _ => Ok(path),
    }
}

/// Whether the value names a file or folder that exists and, for a data folder or a store, already holds Drover's data.
fn holds_data(key: Key, value: &Value) -> bool {
    match value {
        Value::Text(path) if key == Key::DataDir => {
            let folder = Path::new(path);
            let mut entries = folder.read_dir().into_iter().flatten().flatten();
            Embedded::is_in(&folder.join("store"))
                || folder.join("operator.key").exists()
                // A federation gateway keeps its journal in a subfolder.
                || entries.any(|entry| entry.path().join("journal").exists())
        }
        Value::Text(path) => matches!(key.kind, Kind::Path) && Path::new(path).exists(),
        Value::Database(database) => database.is_on_disk(),
        Value::Storage(Storage::Folder(folder)) => folder.is_dir(),
        _ => false,
    }
}

/// Removes surrounding whitespace, byte order marks and zero-width spaces.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'))
}

/// If `text` is a quoted string that is followed by nothing or by a comment, returns what is between the quotes.
fn unquote(text: &str) -> Option<&str> {
    QUOTES.iter().find_map(|(open, close)| {
        let (inside, after) = text.strip_prefix(*open)?.split_once(*close)?;
        (after.is_empty() || after.trim_start().starts_with(['#', ';'])).then(|| trim(inside))
    })
}

/// Whether a value of this kind is a path, or a URL that may hold one.
fn may_hold_path(kind: Kind) -> bool {
    matches!(kind, Kind::Path | Kind::Database | Kind::Storage)
}

/// Removes the blanks, the quotes and the trailing comment from a value in the environment. An ambiguous comment is refused.
fn strip_quotes_and_comment(kind: Kind, text: &str) -> Result<&str, String> {
    let is_path = may_hold_path(kind);
    let is_after_blank = text.starts_with([' ', '\t']);
    let text = trim(text);

    // Refuse a value that is only a comment. A secret token may itself begin with `#` or `;`, so the sign starts a
    // comment only if a blank comes before or after it. In a path it always starts one.
    if let Some(rest) = text.strip_prefix(['#', ';'])
        && (is_after_blank || is_path || rest.starts_with([' ', '\t']))
    {
        return Err("holds only a comment: give it a value, or remove the line".to_owned());
    }
    if let Some(inside) = unquote(text) {
        return Ok(inside);
    }

    let comment_signs = [" #", "\t#", " ;", "\t;"];
    let Some(at) = comment_signs.iter().filter_map(|sign| text.find(sign)).min() else {
        return Ok(text);
    };

    // An apparent comment is refused where it is ambiguous: `#` or `;` may be part of a path or of free text, and a
    // list may have been written with semicolons.
    let is_list = matches!(kind, Kind::List(..)) && trim(&text[at..]).starts_with(';');
    if is_path || is_list || matches!(kind, Kind::Text) {
        return Err("seems to end in a comment: move it to its own line, or quote the value".to_owned());
    }
    Ok(trim(&text[..at]))
}

/// Whether a path holds something that a shell or systemd was meant to expand.
fn is_unexpanded(path: &str) -> bool {
    path.starts_with(['~', '$', '`'])
        || path.starts_with("/~/")
        || path.contains("/$")
        || path.contains("/`")
        || path.contains("${")
        // A specifier of systemd, such as %S, is expanded only in unit files.
        || matches!(path.as_bytes(), [b'%', letter, b'/', ..] if letter.is_ascii_alphabetic())
}

/// Removes surrounding blanks from a value, and also quotes and a trailing comment if it comes from the environment.
/// For `Kind::Path`, a `file://` URL is converted to a path.
///
/// # Errors
/// If the value is ambiguous or holds an unexpanded variable. The caller puts the setting's name in front of the
/// message.
pub(super) fn clean(kind: Kind, text: &str, source: Source) -> Result<String, String> {
    // TOML has its own quotes and comments, so only a value from the environment can still have them.
    let text = if source == Source::Environment {
        strip_quotes_and_comment(kind, text)?
    } else {
        trim(text)
    };

    if may_hold_path(kind) {
        let path = text.strip_prefix("file://").unwrap_or(text);
        // A database or storage URL names a local path only with the scheme `file`.
        let is_file_url = path != text;
        let is_local = matches!(kind, Kind::Path) || is_file_url;
        if is_local && is_unexpanded(path) {
            return Err(
                "holds ~, a $VARIABLE, a `command` or a %specifier, which is not expanded: write the full path".to_owned(),
            );
        }
        if QUOTES
            .iter()
            .any(|(open, close)| path.starts_with(*open) || path.ends_with(*close))
        {
            return Err("has a stray quote".to_owned());
        }
    }

    match (kind, text.split_once("://")) {
        (Kind::Path, Some(("file", path))) => Ok(kind::absolute(path)?.display().to_string()),
        (Kind::Path, None) if text.starts_with("file:") => {
            Err("must be a path, or start with file:///".to_owned())
        }
        (Kind::Path, Some(_)) => Err("must be a path, not a URL".to_owned()),
        _ => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(key: Key, text: &str) -> Result<Value, String> {
        parse(key, text, Source::Environment, &mut Vec::new())
    }

    #[test]
    fn every_setting_is_cleaned() {
        let defaults = super::super::table::keys().filter_map(|key| Some((key, key.default?)));
        for (key, value) in
            defaults.chain([(Key::OperatorToken, "a#$b"), (Key::DatabaseUrl, "file:///srv/x")])
        {
            for form in ["\"@\"", "'@'", "“@”", " @ ", "@\r", "\"@\" # why\r", "@\u{a0}"] {
                assert_eq!(
                    typed(key, &form.replace('@', value)),
                    key.kind.parse(value),
                    "{} {form}",
                    key.name
                );
            }
        }
        assert_eq!(typed(Key::MaxConnections, "7  # few"), Ok(Value::Number(7)));
        assert_eq!(
            typed(Key::DataDir, "file:///a%20b"),
            Ok(Value::Text("/a b".into()))
        );
    }

    #[test]
    fn ambiguous_values_are_refused_with_the_cause() {
        for (key, text, cause) in [
            (Key::DataDir, "~/relay", "not expanded"),
            (Key::DataDir, "`pwd`/data", "not expanded"),
            (Key::DataDir, "# default", "only a comment"),
            (Key::OperatorToken, " #set me", "only a comment"),
            (Key::ProxyProtocolFrom, "10.0.0.1 ; 10.0.0.2", "comment"),
            (Key::DataDir, "%S/drover", "not expanded"),
            (Key::TlsKeyFile, "$HOME/key", "not expanded"),
            (Key::DatabaseUrl, "file:///${HOME}/x", "not expanded"),
            (Key::DataDir, "/srv/a # here", "comment"),
            (Key::DataDir, "/srv/a ; here", "comment"),
            (Key::DataDir, "file:/srv/a", "file:///"),
            (Key::OperatorToken, "abc # ours", "comment"),
            (Key::DataDir, "\"/srv", "quote"),
            (Key::DataDir, "\"\"", "blank"),
            (Key::Hostname, "$HOST", "host name"),
            (Key::Hostname, "a.example, b.example", "host name"),
            (Key::Listen, "*:8443", "0.0.0.0:8443"),
            (Key::Listen, "http://0.0.0.0:8443", "scheme"),
            (Key::Listen, "10.0.0.300:1", "IP address"),
            (Key::Listen, "0.0.0.0:1,[::]:1", "IP address"),
            (Key::Listen, "8443:8443", "IP address"),
        ] {
            assert!(typed(key, text).unwrap_err().contains(cause), "{text}");
        }
    }

    #[test]
    fn a_store_under_the_literal_name_stays_in_use() {
        let parent = tempfile::tempdir().unwrap();
        let literal = format!("{}/data ", parent.path().display());
        let store = Path::new(&literal).join("store");
        std::fs::create_dir_all(&store).unwrap();
        drop(Embedded::open(&store).unwrap());
        let mut warnings = Vec::new();
        assert_eq!(
            parse(Key::DataDir, &literal, Source::Environment, &mut warnings),
            Ok(Value::Text(literal))
        );
        assert!(warnings[0].starts_with("DROVER_DATA_DIR "));

        let literal = format!("{}/gateway ", parent.path().display());
        let edge = Path::new(&literal).join("edge-alpha");
        std::fs::create_dir_all(&edge).unwrap();
        std::fs::write(edge.join("journal"), "").unwrap();
        assert_eq!(typed(Key::DataDir, &literal), Ok(Value::Text(literal)));
    }
}
